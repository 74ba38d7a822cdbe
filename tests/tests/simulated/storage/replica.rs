//! Replicas in memory, whose sources are images of a simulated cluster.
#![allow(clippy::unwrap_used, reason = "tests")]

mod bad_copies;
mod bad_data;
mod failover;
mod findings;
mod full_disk;
#[cfg(debug_assertions)]
mod mutants;
mod power_cuts;
mod site;
mod source;
pub(crate) mod streams;
mod updates;
