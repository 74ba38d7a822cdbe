//! Tests of two endpoints in virtual time, connected by a pair of byte queues with injected faults.

extern crate std;

mod cuts;
mod encryption;
mod greeting;
mod hostile;
mod interleavings;
mod known_answers;
mod raw;
mod reach_probes;
mod world;
