//! The repetition of failed reads, for the commands that judge or change a volume offline.
//!
//! # Invariants
//!
//! * Only a read that has failed comes here. So a block that another host has rewritten is read
//!   again, although [`Retrying`] has given it up.
//! * Once the device is down, read errors say nothing about blocks. The command must then end with
//!   [`failing`], whatever it has concluded.

use crate::failure::Failure;
use crate::volume::device::unreadable_blocks::GivenUp;
use outrider_direct::{Device, OUTAGE_MAX, Retrying};
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, IoError};
use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::slice::from_mut;

/// What to do about unreadable blocks.
pub(in crate::volume) const UNREADABLE_REMEDY: &str =
    "see the system log, and if the device is failing, copy it with ddrescue and use the copy";

/// Repeats the failed reads of one device.
pub(in crate::volume) struct Rereads(RefCell<Retrying<ReadOnly>>);

impl Rereads {
    pub(in crate::volume) fn new(file: File, blocks: u64) -> io::Result<Rereads> {
        let given_up = GivenUp::of(&file)?;
        Ok(Rereads(RefCell::new(Retrying::new(ReadOnly { file, blocks, given_up }))))
    }

    /// Repeats a failed read, and returns whether it has succeeded.
    pub(in crate::volume) fn read(&self, blkno: BlockNo, block: &mut Block) -> bool {
        self.0.borrow_mut().read(blkno, from_mut(block)).is_ok()
    }

    pub(in crate::volume) fn is_down(&self) -> bool {
        self.0.borrow().is_down()
    }
}

/// A message about these unreadable blocks of a device, with the remedy; `None` if there are none.
pub(crate) fn describe_unreadable(name: &str, blknos: &[BlockNo]) -> Option<String> {
    let what = match blknos {
        [] => return None,
        [only] => format!("block {only} of {name} is"),
        [first, rest @ ..] => format!("block {first} and {} more of {name} are", rest.len()),
    };
    Some(format!("{what} unreadable; {UNREADABLE_REMEDY}"))
}

/// The failure for a device that is down.
pub(in crate::volume) fn failing(name: &str) -> Failure {
    Failure::new(format!(
        "{name} is failing: no block could be read for {} s. That says nothing about the volume; \
         see the system log, check the paths to the device, then run the command again",
        OUTAGE_MAX.as_secs()
    ))
}

struct ReadOnly {
    file: File,
    blocks: u64,
    given_up: GivenUp,
}

impl Device for ReadOnly {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        let read = |(block, blkno): (&mut Block, u64)| {
            self.file.read_exact_at(&mut block.0, blkno * BLOCK_BYTES as u64)
        };
        blocks.iter_mut().zip(start.0..).try_for_each(read).map_err(|_| IoError::Device)
    }

    fn write(&mut self, _: BlockNo, _: &[Block]) -> Result<(), IoError> {
        Err(IoError::Unsupported)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }

    fn is_given_up(&self, blkno: BlockNo) -> bool {
        self.given_up.contains(blkno)
    }

    fn mark_given_up(&mut self, blkno: BlockNo, is_given_up: bool) {
        self.given_up.mark(blkno, is_given_up);
    }
}
