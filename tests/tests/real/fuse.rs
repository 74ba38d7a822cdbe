//! The FUSE protocol and the mount's dispatcher, with a model or a fake core behind them.

pub(crate) mod dispatch;
pub(crate) mod protocol;
