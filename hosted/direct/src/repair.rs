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
//! The caller must ensure that the volume is not in use: see [`survey`](crate::survey).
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

pub(crate) mod block_map;
pub(crate) mod build;
mod checker;
mod context;
pub(crate) mod error;
mod extent_versions;
mod fixed;
mod holdings;
mod items;
mod journals;
mod levels;
mod lost_roots;
mod lost_runs;
pub(crate) mod operations;
pub(crate) mod options;
mod order;
pub(crate) mod overlay;
pub(crate) mod plan;
mod protection;
pub(crate) mod publish;
mod reader;
pub mod report;
pub(crate) mod retry;
pub(crate) mod revert;
pub(crate) mod run;
mod scan;
mod shared;
mod snapshot_data;
mod snapshot_extents;
mod snapshots;
mod space;
pub(crate) mod state;
mod tree;
mod writer;
