//! Tests of the simulator itself, and of the crash explorer.

pub(crate) mod crash;
pub(crate) mod determinism;
pub(crate) mod disk;
pub(crate) mod net;
pub(crate) mod node;
