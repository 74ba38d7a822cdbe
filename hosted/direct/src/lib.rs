//! All that works directly on a volume's device, without a server.
//!
//! * [`read`] has the readers of btrees, runs and manifests.
//! * [`repair`](mod@repair) writes a new state from what is intact.
//! * [`replica`] keeps a passive copy on another device. Its promotion is a repair.
//!
//! The [`Device`] is synchronous, so tests run all of this in memory.

pub mod read;
pub mod repair;
pub mod replica;

pub use read::device::{Device, Memory, REQUEST_BLOCKS};
pub use repair::error::{Error, OUTAGE_MAX};
pub use repair::operations::{Enabled, Survey, enable_redundancy, plan, repair, salvage, survey};
pub use repair::options::{Options, Phase, Progress};
pub use repair::overlay::{Overlay, SharedOverlay, View};
pub use repair::publish::Undo;
pub use repair::retry::{Kept, Retrying};
pub use repair::revert::revert;
