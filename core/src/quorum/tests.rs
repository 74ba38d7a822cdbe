//! Tests of a small cluster of voters on one simulated disk: scripted scenarios and random
//! schedules.

extern crate std;

mod corruption;
mod members;
mod random;
mod scripted;
mod sim;
mod super_copies;
mod units;
