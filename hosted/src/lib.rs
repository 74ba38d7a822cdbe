//! Outrider on Linux: what `outrider-hal` asks of a platform, from files, sockets and clocks.
//!
//! # Architecture invariants
//!
//! * `outrider-core` decides what an operation does. Keeping the kernel's caches coherent with it
//!   is done here, in [`mount`].
//! * The thread that drives a node never blocks in a transfer: [`platform::disk`] has threads of its own, and
//!   [`platform::net`] only does what is ready. It sleeps in one place, [`platform::wait`].

pub mod fuse;
pub mod mount;
pub mod platform;
pub mod sync;
pub mod sys;
