//! The shared block device: 4 KiB blocks, requests in flight, completions in any order.

use core::fmt;

/// Size of a block in bytes: the unit of all I/O and of all addresses on the device.
pub const BLOCK_BYTES: usize = 4096;

/// One block of memory, aligned for direct I/O and virtio.
#[derive(Clone)]
#[repr(C, align(4096))]
pub struct Block(pub [u8; BLOCK_BYTES]);

impl Block {
    /// A block of zeroes.
    pub const ZERO: Block = Block([0; BLOCK_BYTES]);
}

impl fmt::Debug for Block {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Block({:02x?}..)", &self.0[..16])
    }
}

/// Address of a block on the device, counted in blocks from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct BlockNo(pub u64);

impl BlockNo {
    /// Returns the address `count` blocks later. Saturates, so that the device rejects an
    /// overflowing address as out of range.
    #[must_use]
    pub const fn plus(self, count: u64) -> BlockNo {
        BlockNo(self.0.saturating_add(count))
    }
}

impl fmt::Display for BlockNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An opaque request id chosen by the submitter and returned with the completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u64);

/// A block operation. It owns its buffer.
#[derive(Debug)]
pub enum BlockOp<'m> {
    /// Read the block from the device. After an error the buffer's contents are unspecified.
    Read(BlockNo, &'m mut Block),
    /// Write the block. It is durable once a [`Flush`](BlockOp::Flush) submitted after this
    /// request's completion has completed; until then it may be lost, and may be torn at any
    /// sector.
    Write(BlockNo, &'m mut Block),
    /// Make every write that had completed when this was submitted durable.
    Flush,
    /// Tell the device that this many blocks, from this one on, hold nothing of value. Their
    /// contents are unspecified afterwards. It is a write in all other respects, and may take
    /// effect as late as one.
    Discard(BlockNo, u64),
}

/// A block operation and the tag that its completion will carry.
#[derive(Debug)]
pub struct BlockRequest<'m> {
    /// Returned in [`Completion::tag`].
    pub tag: Tag,
    /// The operation.
    pub op: BlockOp<'m>,
}

/// The result of a request.
pub type BlockResult = Result<(), IoError>;

/// A completed request. It includes the operation, which returns the buffer to the submitter.
#[derive(Debug)]
pub struct Completion<'m> {
    /// The tag of the request.
    pub tag: Tag,
    /// The operation of the request, with its buffer.
    pub op: BlockOp<'m>,
    /// The result of the request.
    pub result: BlockResult,
}

/// The reason why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoError {
    /// The address lies at or past the end of the device.
    OutOfRange,
    /// The device reported an error, or is gone.
    Device,
    /// The device does not support the operation, such as a write to a read-only device.
    Unsupported,
    /// A write has changed nothing, because the old contents of a block that it covers in part do
    /// not match their checksum.
    Mismatch,
}

impl fmt::Display for IoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoError::OutOfRange => "beyond the end of the device",
            IoError::Device => "device error",
            IoError::Unsupported => "not supported by the device",
            IoError::Mismatch => "checksum mismatch",
        })
    }
}

/// A block device with several requests in flight.
pub trait BlockDevice<'m> {
    /// Returns the size of the device in whole blocks.
    fn blocks(&self) -> u64;

    /// Measures the device again, and returns its size in whole blocks. Later requests are checked
    /// against that size.
    fn measure(&mut self) -> u64 {
        self.blocks()
    }

    /// Submits the request, or returns it if the device's queue is full. An accepted request
    /// completes through [`poll`](Self::poll).
    fn submit(&mut self, request: BlockRequest<'m>) -> Result<(), BlockRequest<'m>>;

    /// Returns the next completion, if there is one.
    fn poll(&mut self) -> Option<Completion<'m>>;
}
