//! Exclusive use of a device: acquiring it, and finding out what else uses it.

pub(crate) mod acquire;
pub(crate) mod holders;
pub(crate) mod in_use;
pub(crate) mod offline;
pub(crate) mod open;
mod original;
