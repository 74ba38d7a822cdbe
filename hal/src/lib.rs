//! The platform interface of an Outrider node: block I/O, byte streams, time, entropy and a
//! console.
//!
//! The traits are small so that three very different platforms can implement them: Linux (files,
//! block devices and sockets), a virtual machine without an operating system (virtio), and a
//! simulator.
//!
//! # Invariants
//!
//! * No call blocks. A device with a full queue returns the request, and a stream with no data
//!   reports that it is not ready.
//! * A buffer has one owner. It is passed *by value* with the request and returned with the
//!   completion, so a device may transfer directly into it, and neither side can access it while
//!   the other owns it.
//! * Every accepted request completes exactly once, successfully or not, in any order.
//!
//! Requests in flight are unordered, except for the guarantee of a [`Flush`](BlockOp::Flush). The
//! caller must enforce any other dependency.
#![no_std]

mod block;
mod net;
mod platform;

pub use block::{
    BLOCK_BYTES, Block, BlockDevice, BlockNo, BlockOp, BlockRequest, BlockResult, Completion,
    IoError, Tag,
};
pub use net::{Endpoint, NetError, Network, Stream, StreamId};
pub use platform::{Clock, Console, Entropy, Instant};
