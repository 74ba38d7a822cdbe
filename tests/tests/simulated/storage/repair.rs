//! Repair of the structures that hold the items, its interruption, and its reversal.
#![allow(clippy::unwrap_used, reason = "tests")]

pub(crate) mod disk;
mod journals;
mod power_cuts;
mod structures;
