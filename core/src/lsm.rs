//! The log-structured merge (LSM) tree that stores a volume's items.
//!
//! Clients write sorted runs of items into level 0. Compaction moves the items down through levels
//! of non-overlapping runs, each level eight times as large as the one above. The manifest, a
//! btree, lists the runs.
//!
//! ```text
//!   a transaction's items ---> build ---> blocks, and a manifest entry in level 0
//!   manifest ---> read ---> window: all items in a range around a key
//!   manifest ---> picker ---> merge ---> blocks, and a change of the manifest
//! ```
//!
//! All operations use a [block cache](crate::block) and space supplied by the caller. They run both
//! on a server and on a client, whose cache is read-only. Transactions, locks and the scheduling of
//! compactions are the caller's concern.
//!
//! # Invariants
//!
//! * Runs are immutable. A lookup goes from newer to older runs and stops at the first that has the
//!   key, as a value or as a tombstone.
//! * In level 0, the run with the greater `order` is newer; the server assigns that number when it
//!   records the run. Each level is newer than the next.
//! * In every level but 0, runs are disjoint and sorted by key.

pub mod build;
pub mod manifest;
pub mod merge;
pub mod picker;
pub mod range;
pub mod read;
mod search;
pub mod window;

pub use range::KeyRange;

#[cfg(test)]
pub(crate) mod tests;
