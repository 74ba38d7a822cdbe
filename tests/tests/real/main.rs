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

mod acls;
mod atime;
mod changes;
mod check_live;
mod cluster;
mod conclusions;
mod copies;
mod dead_mount;
mod debug_log;
mod feeds;
mod fencing;
mod file_locks;
mod first_format;
mod fuse_front;
mod given_away;
mod handles;
mod health;
mod host_locks;
mod journals;
mod json;
mod limits;
mod metrics;
mod mistakes;
mod mount_front_end;
mod mount_helpers;
mod mount_process;
mod named_volume;
mod no_server;
mod odd_names;
mod outrider_program;
mod outrider_server;
mod pages;
mod permissions;
mod pid_namespace;
mod preallocation;
mod protection;
mod remount;
mod shared_directory;
mod shutdown;
mod snapshots;
mod syncfs;
mod taken_device;
mod tune;
mod unnamed;
mod voting_mount;
mod whiteouts;
