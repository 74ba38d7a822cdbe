//! Readers of a volume's structures, for repair, replicas and every command that reads a device.
//!
//! Each layer builds on the one before: the device, the [walk] of a btree, the [reader](run_reader)
//! of one run, the [merge] of several, the items of a [manifest], and the [diff] of two.

pub(crate) mod device;
pub mod diff;
pub mod manifest;
pub mod merge;
pub mod run_reader;
pub mod walk;
