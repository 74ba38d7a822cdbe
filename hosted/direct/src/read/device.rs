//! The synchronous block device that repair works on.

use outrider_core::format::extent::Extent;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, IoError};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::slice::{from_mut, from_ref};
use std::time::Duration;

/// The largest request that repair issues, in blocks.
pub const REQUEST_BLOCKS: u64 = 256;

/// What stands for the contents of an unreadable block. No verification accepts it, and it is not
/// blank, because a blank block of a ring is no sign of a lost root.
pub(crate) const UNREADABLE: Block = Block([0xee; BLOCK_BYTES]);

/// A block device, or the file that holds an [`Overlay`](crate::Overlay). A file grows when it is
/// written past its end.
pub trait Device {
    /// The size in whole blocks.
    fn blocks(&self) -> u64;

    /// Reads consecutive blocks. After an error the contents of all of them are unspecified.
    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError>;

    /// Writes consecutive blocks. Until the next flush, each of them may be lost or torn.
    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError>;

    /// Makes all completed writes durable.
    fn flush(&mut self) -> Result<(), IoError>;

    /// Enlarges it to this many blocks, which only a file can.
    fn grow(&mut self, _blocks: u64) -> Result<(), IoError> {
        Err(IoError::OutOfRange)
    }

    /// Lets time pass before a failed request is repeated.
    fn pause(&mut self, duration: Duration) {
        std::thread::sleep(duration);
    }

    /// Whether another reader in this process has given this block up.
    fn is_given_up(&self, _: BlockNo) -> bool {
        false
    }

    /// Records that for the other readers, or takes it back.
    fn mark_given_up(&mut self, _: BlockNo, _is_given_up: bool) {}
}

impl<D: Device + ?Sized> Device for &mut D {
    fn blocks(&self) -> u64 {
        (**self).blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        (**self).read(start, blocks)
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        (**self).write(start, blocks)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        (**self).flush()
    }

    fn grow(&mut self, blocks: u64) -> Result<(), IoError> {
        (**self).grow(blocks)
    }

    fn pause(&mut self, duration: Duration) {
        (**self).pause(duration);
    }

    fn is_given_up(&self, blkno: BlockNo) -> bool {
        (**self).is_given_up(blkno)
    }

    fn mark_given_up(&mut self, blkno: BlockNo, is_given_up: bool) {
        (**self).mark_given_up(blkno, is_given_up);
    }
}

/// Reads one block.
pub(crate) fn read_one(device: &mut dyn Device, blkno: BlockNo) -> Result<Box<Block>, IoError> {
    let mut block = Box::new(Block::ZERO);
    device.read(blkno, from_mut(&mut block))?;
    Ok(block)
}

/// Reads consecutive blocks in one request or, if that fails, one by one. Returns the indexes of
/// the unreadable blocks, and fills those with [`UNREADABLE`].
pub(crate) fn read_each(
    device: &mut dyn Device,
    start: BlockNo,
    blocks: &mut [Block],
) -> Vec<usize> {
    let mut unreadable = Vec::new();
    if blocks.len() > 1 && device.read(start, blocks).is_ok() {
        return unreadable;
    }
    for (index, block) in blocks.iter_mut().enumerate() {
        if device.read(start.plus(index as u64), from_mut(block)).is_err() {
            block.0 = UNREADABLE.0;
            unreadable.push(index);
        }
    }
    unreadable
}

/// Writes consecutive blocks in one request or, if that fails, one by one. Returns the blocks that
/// cannot be written.
pub(crate) fn write_each(
    device: &mut dyn Device,
    start: BlockNo,
    blocks: &[Block],
) -> Vec<(BlockNo, IoError)> {
    if blocks.len() > 1 && device.write(start, blocks).is_ok() {
        return Vec::new();
    }
    let failure = |(blkno, block)| Some((blkno, device.write(blkno, from_ref(block)).err()?));
    (start.0..).map(BlockNo).zip(blocks).filter_map(failure).collect()
}

/// Splits an extent into requests.
pub(crate) fn requests(extent: Extent) -> impl Iterator<Item = Extent> {
    let starts = (extent.start().0..extent.end().0).step_by(REQUEST_BLOCKS as usize);
    starts.map(move |start| Extent::between(BlockNo(start), extent.end()).split(REQUEST_BLOCKS).0)
}

fn offset(blkno: BlockNo) -> Result<u64, IoError> {
    blkno.0.checked_mul(BLOCK_BYTES as u64).ok_or(IoError::OutOfRange)
}

/// A regular file that was opened without `O_DIRECT`.
impl Device for File {
    fn blocks(&self) -> u64 {
        self.metadata().map_or(0, |metadata| metadata.len() / BLOCK_BYTES as u64)
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        let mut bytes = vec![0; blocks.len() * BLOCK_BYTES];
        self.read_exact_at(&mut bytes, offset(start)?).map_err(|error| match error.kind() {
            std::io::ErrorKind::UnexpectedEof => IoError::OutOfRange,
            _ => IoError::Device,
        })?;
        for (block, bytes) in blocks.iter_mut().zip(bytes.as_chunks::<BLOCK_BYTES>().0) {
            block.0.copy_from_slice(bytes);
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        let bytes = blocks.iter().map(|block| &block.0[..]).collect::<Vec<_>>().concat();
        self.write_all_at(&bytes, offset(start)?).map_err(|_| IoError::Device)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.sync_data().map_err(|_| IoError::Device)
    }
}

/// A sparse device in memory. It grows when it is written past its end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Memory {
    blocks: u64,
    /// The blocks that are not all zeroes.
    written: BTreeMap<BlockNo, Box<[u8; BLOCK_BYTES]>>,
}

impl Memory {
    /// A device of `blocks` blocks of zeroes.
    #[must_use]
    pub fn new(blocks: u64) -> Memory {
        Memory { blocks, written: BTreeMap::new() }
    }

    /// The blocks that are not all zeroes, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (BlockNo, &[u8; BLOCK_BYTES])> {
        self.written.iter().map(|(blkno, bytes)| (*blkno, &**bytes))
    }
}

impl Device for Memory {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        if start.plus(blocks.len() as u64).0 > self.blocks {
            return Err(IoError::OutOfRange);
        }
        for (index, block) in blocks.iter_mut().enumerate() {
            let bytes = self.written.get(&start.plus(index as u64));
            block.0.copy_from_slice(bytes.map_or(&Block::ZERO.0[..], |bytes| &bytes[..]));
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        self.blocks = self.blocks.max(start.plus(blocks.len() as u64).0);
        for (index, block) in blocks.iter().enumerate() {
            let blkno = start.plus(index as u64);
            match block.0 == Block::ZERO.0 {
                true => self.written.remove(&blkno),
                false => self.written.insert(blkno, Box::new(block.0)),
            };
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}
