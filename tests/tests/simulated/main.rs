//! Tests that need nothing of this machine: simulated clusters, volumes in memory, the sources.
//! One program, because linking it takes as long as compiling most of them.

#[path = "../common/process.rs"]
mod process;
#[path = "../common/puppets.rs"]
mod puppets;

mod corruption;
mod crash;
mod crash_volume;
mod crowd;
mod debug_trace;
mod disk;
mod documents;
mod feed_stability;
mod frame;
mod full_volume;
mod fuzz;
mod leaving;
mod mount;
mod mount_ops;
mod net;
mod node;
mod outage;
mod permission_races;
mod planted;
mod second_reader;
mod server;
mod stories;
mod storm;
mod traps;
mod voters;
