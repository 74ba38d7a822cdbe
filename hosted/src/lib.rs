//! Outrider on Linux: the `outrider-hal` platform and the FUSE client.
//!
//! # Architecture invariants
//!
//! * `outrider-core` decides what an operation does. [`mount`] moves file data and keeps the
//!   kernel's caches coherent with the core's locks.
//! * The thread that drives a node never blocks on I/O: [`platform::disk`] has its own threads, and
//!   [`platform::net`] is non-blocking. The thread sleeps only in [`platform::wait`].

pub mod duration;
pub mod fuse;
pub mod mount;
pub mod platform;
pub mod size;
pub mod sync;
pub mod sys;
pub mod table;
