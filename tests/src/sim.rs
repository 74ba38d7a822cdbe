//! The simulator: virtual time, machines, a disk and a network, and the faults of each.
//!
//! [`cluster`] puts Outrider's servers and mounts on those machines.

pub mod cluster;
pub mod disk;
pub mod disk_image;
pub mod fake_node;
pub mod faults;
pub mod net;
pub mod node;
pub mod platform;
pub mod region;
pub mod reservations;
pub mod rng;
pub mod time;
pub mod trace;
pub mod world;
