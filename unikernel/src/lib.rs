//! The hardware-independent parts of the bare-metal server, which are tested on the build host: the
//! command line, time, the memory map, the TCP stack and the trace ring.
//!
//! # Architecture invariants
//!
//! * No file-system logic, here or in the image: it drives a node through its public interface.
//! * No allocation.
#![no_std]

pub mod console_ring;
pub mod disk;
pub mod firmware;
pub mod kvmclock;
pub mod metrics;
pub mod net;
pub mod options;
pub mod ring;
pub mod selftest;
pub mod sizing;
#[cfg(test)]
mod tests;
pub mod time;
pub mod trace_ring;
