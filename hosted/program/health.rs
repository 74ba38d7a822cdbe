//! A volume's health: one list of conditions for `status`, `doctor`, the gauge and the alerts.
//!
//! An operator must get the same answer from each of them. A *condition* is a named kind of
//! problem with its remedy, and a function that finds its *cases* in what was observed. See
//! `docs/reference/conditions.md`.
//!
//! ```text
//! Observations --> CONDITIONS --> Verdict --> status, doctor, outrider_condition
//!                      +--------------------> alerts.yaml, conditions.md
//! ```
//!
//! To add a condition, write a function that describes its cases, add an entry to
//! [`conditions::CONDITIONS`], and run `OUTRIDER_BLESS=1 cargo test --bin outrider health`. Then
//! give it a row in the real tests' table of conditions. A fault that cannot be observed later
//! needs no condition of its own: a node [reports](outrider_hosted::sys::fault) it as an incident.

#[cfg(test)]
mod alerts;
pub(crate) mod bad_blocks;
pub(crate) mod bad_data;
mod clients;
pub(crate) mod conditions;
pub(crate) mod evidence;
mod exports;
pub(crate) mod fstab;
pub(crate) mod incidents;
mod mounts;
pub(crate) mod names;
pub(crate) mod observations;
pub(crate) mod policy;
pub(crate) mod replicas;
pub(crate) mod retained;
mod schedule;
pub(crate) mod servers;
pub(crate) mod silence;
mod space;
pub(crate) mod trouble;
pub(crate) mod verdict;
pub(crate) mod version;
pub(crate) mod wait_paths;
