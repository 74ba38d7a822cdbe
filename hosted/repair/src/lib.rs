//! Offline repair of a volume.
//!
//! Repair never edits a structure. It reads what is intact, writes a new state into unused blocks,
//! and publishes that with one root. `docs/internals/storage/repair.md` describes the method.
//!
//! ```text
//!   fixed --> state ----------------> items ------> build -------> checker --> publish
//!   super     manifest, runs, holes,  corrections   runs, trees,   on the      to the
//!   block,    journals; scan for                    root: into     overlay     device
//!   roots     what is lost                          the overlay
//! ```
//!
//! The caller must ensure that the volume is not in use: see [`survey`]. The crate also keeps
//! [replicas](replica), whose promotion is a repair.
//!
//! # Invariants
//!
//! * Until the new root is durable, no block of the old state is written, except for the mark of a
//!   closed volume. An interrupted repair can be run again.
//! * No root is written before the new blocks that it refers to have been read back.
//! * A read error never costs data without the caller's consent.
//! * After a repair the checker finds nothing but the lost items of snapshots that were kept, and
//!   a second repair writes nothing.
//! * A file that no bad block describes keeps its path, number, attributes and contents.
//! * No number is assigned twice.

mod block_map;
mod build;
mod checker;
mod context;
mod device;
pub mod diff;
mod error;
mod extent_versions;
mod fixed;
mod holdings;
mod items;
mod journals;
mod levels;
mod lost_roots;
mod lost_runs;
pub mod manifest;
pub mod merge;
mod operations;
mod options;
mod order;
mod overlay;
mod plan;
mod protection;
mod publish;
mod reader;
pub mod replica;
pub mod report;
mod retry;
mod revert;
mod run;
pub mod run_reader;
mod scan;
mod shared;
mod snapshot_data;
mod snapshot_extents;
mod snapshots;
mod space;
mod state;
mod tree;
pub mod walk;
mod writer;

pub use device::{Device, Memory, REQUEST_BLOCKS};
pub use error::{Error, OUTAGE_MAX};
pub use operations::{Enabled, Survey, enable_redundancy, plan, repair, salvage, survey};
pub use options::{Options, Phase, Progress};
pub use overlay::{Overlay, SharedOverlay, View};
pub use publish::Undo;
pub use retry::{Kept, Retrying};
pub use revert::revert;
