//! The device of a replica, with the errors that its operations report.

use super::error::Error;
use crate::read::device::{Device, read_each};
use outrider_core::format::extent::Extent;
use outrider_core::format::replica::{STATE_BLKNOS, STATE_BLOCKS};
use outrider_core::format::{Block, BlockNo};
use outrider_hal::IoError;
use std::cell::RefCell;
use std::rc::Rc;
use std::slice::from_ref;
use std::time::Duration;

/// The block after the state. Its copy of the super block locates the spare on a larger device.
pub(super) const SIZE_BLKNO: BlockNo = BlockNo(STATE_BLKNOS[1].0 + STATE_BLOCKS);

/// The replica's device, which the steps of an operation share.
#[derive(Clone)]
pub(super) struct Disk<'d>(Rc<RefCell<&'d mut dyn Device>>);

impl<'d> Disk<'d> {
    pub(super) fn new(device: &'d mut dyn Device) -> Disk<'d> {
        Disk(Rc::new(RefCell::new(device)))
    }

    pub(super) fn put(&self, blkno: BlockNo, blocks: &[Block]) -> Result<(), Error> {
        let written = self.0.borrow_mut().write(blkno, blocks);
        written.map_err(|error| crate::Error::Write { blkno, error }.into())
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        self.0.borrow_mut().flush().map_err(|error| crate::Error::Flush(error).into())
    }

    /// Reads blocks. No verification accepts what it returns for an unreadable one.
    pub(super) fn get(&self, extent: Extent) -> Vec<Block> {
        let mut blocks = vec![Block::ZERO; extent.len() as usize];
        read_each(&mut self.clone(), extent.start(), &mut blocks);
        blocks
    }

    /// Reads the blocks from `start` on, and returns those of `others` that differ from them, each
    /// with its address.
    pub(super) fn differing<'b>(
        &self,
        start: BlockNo,
        others: &'b [Block],
    ) -> Vec<(u64, &'b Block)> {
        let found = self.get(Extent::new(start, others.len() as u64));
        let mut differing = Vec::new();
        for (blkno, (own, other)) in (start.0..).zip(found.iter().zip(others)) {
            if own.0 != other.0 {
                differing.push((blkno, other));
            }
        }
        differing
    }

    /// Writes those blocks that differ from the device's, durably.
    pub(super) fn replace(&self, start: BlockNo, blocks: &[Block]) -> Result<(), Error> {
        let differing = self.differing(start, blocks);
        for (blkno, block) in &differing {
            self.put(BlockNo(*blkno), from_ref(block))?;
        }
        if differing.is_empty() { Ok(()) } else { self.sync() }
    }

    pub(super) fn erase_state(&self) -> Result<(), Error> {
        let blank = vec![Block::ZERO; STATE_BLOCKS as usize];
        for start in STATE_BLKNOS {
            self.replace(start, &blank)?;
        }
        self.replace(SIZE_BLKNO, &blank[..1])
    }
}

impl Device for Disk<'_> {
    fn blocks(&self) -> u64 {
        self.0.borrow().blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        self.0.borrow_mut().read(start, blocks)
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        self.0.borrow_mut().write(start, blocks)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.0.borrow_mut().flush()
    }

    fn grow(&mut self, blocks: u64) -> Result<(), IoError> {
        self.0.borrow_mut().grow(blocks)
    }

    fn pause(&mut self, duration: Duration) {
        self.0.borrow_mut().pause(duration);
    }
}

/// The contents of `part`, out of consecutive `blocks` whose first has the address `start`.
pub(super) fn part_of(blocks: &[Block], start: BlockNo, part: Extent) -> &[Block] {
    let offset = (part.start().0 - start.0) as usize;
    &blocks[offset..][..part.len() as usize]
}
