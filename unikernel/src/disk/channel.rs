//! The interface between a disk's driver and its device's request queue.

use outrider_core::reservation::scsi::KEYS_BYTES;
use outrider_hal::BlockOp;

/// Requests in flight at most. Each takes three of the 256 descriptors that QEMU gives by default.
pub const DEPTH: usize = 85;
/// The longest request header, which is virtio-scsi's.
pub const HEADER_BYTES: usize = 51;
/// The longest response, which is virtio-scsi's.
pub const RESPONSE_BYTES: usize = 108;
/// The most data that a command can return.
pub const DATA_BYTES: u16 = KEYS_BYTES;
/// A response that the device has not written. Both protocols read it as a failure.
pub const NO_RESPONSE: Response = [0xff; RESPONSE_BYTES];

/// What the device writes at the end of a request.
pub type Response = [u8; RESPONSE_BYTES];

/// The data of a request.
#[derive(Debug)]
pub enum Payload {
    /// The block of this operation, if it has one.
    Block(BlockOp<'static>),
    /// The device writes up to this many bytes of [`Channel::data`], which are zeroed first.
    In(u16),
    /// The device reads this parameter list.
    Out([u8; 24]),
}

/// A request queue. Only one request at a time has a payload other than a block.
pub trait Channel {
    /// The most requests in flight.
    fn depth(&self) -> usize {
        DEPTH
    }

    /// Sends a request. `id` is below the depth, and is not in flight.
    fn send(&mut self, id: u8, header: &[u8], payload: Payload);

    /// Returns a request that has ended. Each is returned once.
    fn receive(&mut self) -> Option<(u8, Payload, Response)>;

    /// The data of the last [`Payload::In`], which has ended.
    fn data(&self) -> &[u8];

    /// The capacity of a virtio-blk device, in sectors of 512 bytes.
    fn sectors(&self) -> Option<u64>;
}
