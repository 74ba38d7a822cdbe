//! Tests of the real program on this machine's kernel, with processes, sockets and mounts. They
//! spend most of their time waiting.

#[path = "../common/beside.rs"]
mod beside;
#[path = "../common/faulty_device.rs"]
mod faulty_device;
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
mod harness;
mod posix;
