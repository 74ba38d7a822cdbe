//! Tests that need nothing of this machine: simulated clusters, volumes in memory, the sources.
//! One program, because linking it takes as long as compiling most of them.

#[path = "../common/process.rs"]
mod process;
#[path = "../common/puppets.rs"]
mod puppets;

mod cluster;
mod documents;
mod fuzz;
mod selftest;
mod storage;
