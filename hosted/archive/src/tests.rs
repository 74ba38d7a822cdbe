//! Tests of the policy on a model of the volume and the target, and of the formats.
#![allow(clippy::unwrap_used, reason = "tests")]

mod clocks;
mod faults;
mod formats;
mod histories;
mod model;
mod obstacles;
mod proofs;
mod recall;
mod recovery;
mod refusals;
mod stories;
mod transfers;
mod users;
