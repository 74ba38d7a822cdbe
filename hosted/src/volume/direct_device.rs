//! The synchronous device on which a volume is repaired, with direct I/O where possible.
//!
//! # Invariants
//!
//! * Only the part of the device that holds the volume is accessible.
//! * A server writes its quorum block before anything else. Those blocks are read again before each
//!   write, and once one has changed, all I/O fails. So a plan is not applied to a volume that was
//!   used since the device was opened, as when a fenced host reboots during a long scan.

use super::device::system_error;
use crate::failure::Failure;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{SLOTS, Slot};
use outrider_core::format::super_block::Super;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, IoError};
use outrider_hosted::platform::disk::{Access, open_file, transfer_error};
use outrider_repair::Device;
use rustix::io::{preadv, pwritev};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(crate) struct DirectDevice {
    file: File,
    blocks: u64,
    /// The last known contents of the quorum blocks; `None` for one that is unreadable.
    quorum: [Option<Box<Block>>; SLOTS],
    /// The slot whose block another process has written.
    started: Option<Slot>,
}

impl DirectDevice {
    /// Opens the device. The proof that no server is running must come after this.
    pub(crate) fn open(path: &Path, volume: &Super, access: Access) -> Result<Self, Failure> {
        let file = open_file(path, access).map_err(|error| system_error(path, "open", &error))?;
        Ok(DirectDevice::new(file, volume.blocks()))
    }

    fn new(file: File, blocks: u64) -> DirectDevice {
        let quorum = Slot::ALL.map(|slot| read_quorum_block(&file, slot));
        DirectDevice { file, blocks, quorum, started: None }
    }

    /// The failure to report in place of an I/O error, if a server that has started caused it.
    pub(crate) fn interruption(&self, path: &Path) -> Option<Failure> {
        let (slot, name) = (self.started?, path.display());
        Some(Failure::new(format!(
            "a server has started in slot {slot} of {name}, so nothing more was written; stop and \
             disable the servers on all hosts, then run the command again"
        )))
    }

    fn watch_quorum(&mut self) {
        for (slot, known) in Slot::ALL.into_iter().zip(&mut self.quorum) {
            let Some(block) = read_quorum_block(&self.file, slot) else { continue };
            if known.get_or_insert_with(|| block.clone()).0 != block.0 {
                self.started = Some(slot);
            }
        }
    }

    /// The byte offset of `start`, if `count` blocks from there may be accessed.
    fn offset(&self, start: BlockNo, count: usize) -> Result<u64, IoError> {
        match start.0.checked_add(count as u64) {
            _ if self.started.is_some() => Err(IoError::Device),
            Some(end) if end <= self.blocks => Ok(start.0 * BLOCK_BYTES as u64),
            Some(_) | None => Err(IoError::OutOfRange),
        }
    }
}

fn read_quorum_block(file: &File, slot: Slot) -> Option<Box<Block>> {
    let (mut block, at) = (Box::new(Block::ZERO), slot.blkno(QUORUM_BLKNO).0 * BLOCK_BYTES as u64);
    file.read_exact_at(&mut block.0, at).ok().map(|()| block)
}

/// The offsets of consecutive blocks.
fn offsets(first: u64) -> impl Iterator<Item = u64> {
    (first..).step_by(BLOCK_BYTES)
}

impl Device for DirectDevice {
    fn blocks(&self) -> u64 {
        self.blocks
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        let at = self.offset(start, blocks.len())?;
        let mut parts: Vec<_> = blocks.iter_mut().map(|it| IoSliceMut::new(&mut it.0)).collect();
        let read = preadv(&self.file, &mut parts, at).map_err(io::Error::from).and_then(|bytes| {
            let mut rest = blocks.iter_mut().zip(offsets(at)).skip(bytes / BLOCK_BYTES);
            rest.try_for_each(|(block, at)| self.file.read_exact_at(&mut block.0, at))
        });
        read.map_err(|error| transfer_error(&error))
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        self.watch_quorum();
        let at = self.offset(start, blocks.len())?;
        let parts: Vec<_> = blocks.iter().map(|block| IoSlice::new(&block.0)).collect();
        let written = pwritev(&self.file, &parts, at).map_err(io::Error::from).and_then(|bytes| {
            let mut rest = blocks.iter().zip(offsets(at)).skip(bytes / BLOCK_BYTES);
            rest.try_for_each(|(block, at)| self.file.write_all_at(&block.0, at))
        });
        for (slot, known) in Slot::ALL.into_iter().zip(&mut self.quorum) {
            let index = slot.blkno(QUORUM_BLKNO).0.checked_sub(start.0);
            if let Some(block) = index.and_then(|index| blocks.get(index as usize)) {
                *known = written.is_ok().then(|| Box::new(block.clone()));
            }
        }
        written.map_err(|error| transfer_error(&error))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.file.sync_data().map_err(|error| transfer_error(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, Block, BlockNo, Device, DirectDevice, QUORUM_BLKNO};
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    #[test]
    fn nothing_is_written_after_another_writer_of_a_quorum_block() {
        let (file, block) = (tempfile::tempfile().unwrap(), BLOCK_BYTES as u64);
        file.set_len(300 * block).unwrap();
        let mut device = DirectDevice::new(file.try_clone().unwrap(), 300);
        let ones = vec![Block([1; BLOCK_BYTES]); 3];
        device.write(BlockNo(QUORUM_BLKNO.0 - 1), &ones).unwrap();
        device.write(BlockNo(256), &ones).unwrap();
        assert!(device.interruption(Path::new("v")).is_none());

        file.write_all_at(&[2], (QUORUM_BLKNO.0 + 1) * block).unwrap();
        assert!(device.write(BlockNo(280), &ones).is_err());
        assert!(device.interruption(Path::new("v")).unwrap().what.contains("slot 1 of v"));
        let mut byte = [9];
        file.read_exact_at(&mut byte, 280 * block).unwrap();
        assert_eq!(byte, [0]);
    }
}
