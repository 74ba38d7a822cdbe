//! Tests of the real program on this machine's kernel, with processes, sockets and mounts. They
//! spend most of their time waiting.

/// The path of the folder `tests`.
macro_rules! tests_dir {
    () => {
        concat!(env!("CARGO_MANIFEST_DIR"), "/../..")
    };
}

#[path = "../common/beside.rs"]
mod beside;
#[path = "../common/faulty_device.rs"]
mod faulty_device;

mod bad_data;
mod checksums;
mod cli;
mod clones;
mod cluster;
mod coherence;
mod compat;
mod conditions;
mod device_costs;
mod exports;
mod failure;
mod fuse;
mod garbage;
mod harness;
mod posix;
mod replicas;
mod snapshots;

use outrider_cluster::{loop_device, namespace, needs, process, teardown, volume};

outrider_cluster::isolate_mounts!();
