//! Repair of the structures that hold the items, its interruption, and its reversal.
#![allow(clippy::unwrap_used, reason = "tests")]

mod bad_sectors;
mod clone_history;
mod clones;
pub(crate) mod disk;
mod full;
mod io_errors;
mod journals;
#[cfg(debug_assertions)]
mod mutants;
pub(crate) mod power_cuts;
mod several_blocks;
mod snapshots;
mod stale_undo;
mod structures;
mod zeroed_ranges;
