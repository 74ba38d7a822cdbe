//! Tests of the program as people run it, on this machine's kernel: processes, sockets, mounts.
//! They wait more than they compute.

#[path = "../common/beside.rs"]
mod beside;
#[path = "../common/loop_device.rs"]
mod loop_device;
#[path = "../common/namespace.rs"]
mod namespace;
#[path = "../common/process.rs"]
mod process;
#[path = "../common/volume.rs"]
mod volume;

mod cli;
mod cluster;
mod coherence;
mod compat;
mod failure;
mod fuse;
mod posix;
