//! Outrider on Linux: what `outrider-hal` asks of a platform, from files, sockets and clocks.
//!
//! # Architecture invariants
//!
//! * `outrider-core` decides what an operation does. Keeping the kernel's caches coherent with it
//!   is done here, in [`mount`].
//! * The thread that drives a node never blocks in a transfer: [`disk`] has threads of its own, and
//!   [`net`] only does what is ready. It sleeps in one place, [`wait`].

pub mod behind;
pub mod clock;
pub mod disk;
pub mod fuse;
pub mod host;
pub mod late_writes;
pub mod log;
pub mod memory;
pub mod mount;
pub mod mounts;
pub mod net;
pub mod node;
pub mod pause;
pub mod report;
pub mod service_manager;
pub mod signals;
pub mod sys;
pub mod text;
pub mod wait;
