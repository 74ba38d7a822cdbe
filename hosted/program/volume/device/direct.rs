//! The synchronous device on which a volume is repaired, with direct I/O where possible.
//!
//! # Invariants
//!
//! * Only the part of the device that holds the volume is accessible.
//! * A server writes its quorum block before anything else, and an offline command changes the
//!   super block. Those blocks are read again before each write, and once one has changed, all I/O
//!   fails with [`IoError::Unsupported`], which is not retried. So a plan is not applied to a
//!   volume that was used since the device was opened, as when a fenced host reboots during a scan.
//! * Every failed read is an [`IoError::Device`], whatever its errno. A device that has shrunk, or
//!   that denies access, may still hold the data.
//! * A write fails with [`IoError::Device`] while one of them, which was readable, cannot be read.
//! * One that was unreadable and becomes readable counts as changed, unless it was written here.

use crate::failure::Failure;
use crate::volume::device::unreadable_blocks::GivenUp;
use crate::volume::device::{DeviceReader, system_error};
use outrider_core::format::layout::{QUORUM_BLKNO, SUPER_BLKNO};
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_direct::{Device, Retrying};
use outrider_hal::{BLOCK_BYTES, Block, BlockNo, IoError};
use outrider_hosted::platform::disk::{Access, open_file, transfer_error};
use rustix::io::{preadv, pwritev};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::slice::from_mut;

/// The unit in which a failed write may have taken effect.
const SECTOR_BYTES: usize = 512;

pub(crate) struct DirectDevice {
    file: File,
    blocks: u64,
    given_up: GivenUp,
    watched: Vec<Watched>,
    /// The index of a watched block that another process has written, or may have.
    changed: Option<usize>,
    /// The last write or flush has failed for lack of space.
    is_full: bool,
}

/// A block that shows the use of the volume.
struct Watched {
    /// The slot of a quorum block; `None` for the super block.
    slot: Option<Slot>,
    /// Its last known contents, and those of the failed writes since.
    versions: Vec<Box<Block>>,
    /// It has been read, and no write of it has failed since.
    was_readable: bool,
}

impl Watched {
    fn blkno(&self) -> BlockNo {
        self.slot.map_or(SUPER_BLKNO, |slot| slot.blkno(QUORUM_BLKNO))
    }

    /// Whether each sector is that of a known version.
    fn expects(&self, block: &Block) -> bool {
        let mut sectors = (0..BLOCK_BYTES).step_by(SECTOR_BYTES).map(|at| at..at + SECTOR_BYTES);
        sectors.all(|at| self.versions.iter().any(|it| it.0[at.clone()] == block.0[at.clone()]))
    }

    fn name(&self) -> String {
        let quorum_block = |slot| format!("the quorum block of slot {slot}");
        self.slot.map_or_else(|| "the super block".to_owned(), quorum_block)
    }
}

impl DirectDevice {
    /// Opens the device. The proof that no server is running must come after this.
    pub(crate) fn open(path: &Path, volume: &Super, access: Access) -> Result<Self, Failure> {
        let device = open_file(path, access).and_then(|it| DirectDevice::new(it, volume.blocks()));
        device.map_err(|error| system_error(path, "open", &error))
    }

    /// Opens the whole device of a replica. Only its super block is watched: no server accepts it.
    pub(crate) fn of_replica(path: &Path, access: Access) -> Result<Self, Failure> {
        let blocks = DeviceReader::open(path)?.blocks();
        let slots: &[_] = if blocks > SUPER_BLKNO.0 { &[None] } else { &[] };
        let device = open_file(path, access).and_then(|it| Self::watching(it, blocks, slots));
        device.map_err(|error| system_error(path, "open", &error))
    }

    fn new(file: File, blocks: u64) -> io::Result<DirectDevice> {
        let slots = Vec::from_iter(Slot::ALL.map(Some).into_iter().chain([None]));
        DirectDevice::watching(file, blocks, &slots)
    }

    fn watching(file: File, blocks: u64, slots: &[Option<Slot>]) -> io::Result<DirectDevice> {
        let slots = slots.iter().copied();
        let watched = slots.map(|slot| Watched { slot, versions: Vec::new(), was_readable: true });
        let (given_up, watched) = (GivenUp::of(&file)?, watched.collect());
        let mut device =
            DirectDevice { file, blocks, given_up, watched, changed: None, is_full: false };
        let found = device.read_watched();
        for (watched, block) in device.watched.iter_mut().zip(found) {
            watched.was_readable = block.is_some();
            watched.versions.extend(block);
        }
        Ok(device)
    }

    /// The failure to report in place of an I/O error, if another user of the volume caused it.
    pub(crate) fn interruption(&self, path: &Path) -> Option<Failure> {
        let (watched, name) = (&self.watched[self.changed?], path.display());
        let what = match watched.slot {
            _ if !watched.was_readable => format!(
                "{} of {name} was unreadable for a time, in which a server may have started",
                watched.name()
            ),
            Some(slot) => format!("a server has started in slot {slot} of {name}"),
            None => format!("another command has changed {name}"),
        };
        Some(Failure::new(format!(
            "{what}, so nothing more was written; stop and disable the servers on all hosts, then \
             run the command again"
        )))
    }

    /// Whether the last write or flush has failed because the storage below is full.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    fn note_result(&mut self, result: io::Result<()>) -> Result<(), IoError> {
        let kind = result.as_ref().err().map(io::Error::kind);
        self.is_full = matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        result.map_err(|error| transfer_error(&error))
    }

    /// Fails if the volume may have been used since the device was opened. This is for a command
    /// that goes on through another descriptor.
    pub(crate) fn check_unused(&mut self, path: &Path) -> Result<(), Failure> {
        let unreadable = self.watch();
        self.interruption(path).map_or(Ok(()), Err)?;
        let Some(index) = unreadable else { return Ok(()) };
        Err(Failure::new(format!(
            "{} of {} has become unreadable, so the volume may be in use; see the system log, then \
             run the command again",
            self.watched[index].name(),
            path.display()
        )))
    }

    /// Reads the watched blocks; `None` for one that is unreadable. Only the reads of those that
    /// were readable are repeated.
    fn read_watched(&mut self) -> Vec<Option<Box<Block>>> {
        let read = |device: &mut dyn Device, blkno| {
            let mut block = Box::new(Block::ZERO);
            device.read(blkno, from_mut(&mut block)).ok().map(|()| block)
        };
        let wanted: Vec<_> = self.watched.iter().map(|it| (it.blkno(), it.was_readable)).collect();
        let first: Vec<_> = wanted.iter().map(|(blkno, _)| read(self, *blkno)).collect();
        let mut retrying = Retrying::new(self);
        let again = |(block, (blkno, was_readable)): (Option<_>, (BlockNo, bool))| {
            block.or_else(|| was_readable.then(|| read(&mut retrying, blkno))?)
        };
        first.into_iter().zip(wanted).map(again).collect()
    }

    /// Looks for a change. Returns the index of a block that is no longer readable, if any.
    fn watch(&mut self) -> Option<usize> {
        let (found, mut unreadable) = (self.read_watched(), None);
        for (index, (watched, block)) in self.watched.iter_mut().zip(found).enumerate() {
            match block {
                Some(block) if watched.expects(&block) => {
                    (watched.versions, watched.was_readable) = (vec![block], true);
                }
                Some(_) => self.changed = self.changed.or(Some(index)),
                None if watched.was_readable => unreadable = Some(index),
                None => {}
            }
        }
        unreadable
    }

    /// The byte offset of `start`, if `count` blocks from there may be accessed.
    fn offset(&self, start: BlockNo, count: usize) -> Result<u64, IoError> {
        match start.0.checked_add(count as u64) {
            _ if self.changed.is_some() => Err(IoError::Unsupported),
            Some(end) if end <= self.blocks => Ok(start.0 * BLOCK_BYTES as u64),
            Some(_) | None => Err(IoError::OutOfRange),
        }
    }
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
        read.map_err(|_| IoError::Device)
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        let unreadable = self.watch();
        let at = self.offset(start, blocks.len())?;
        if unreadable.is_some() {
            return Err(IoError::Device);
        }
        let parts: Vec<_> = blocks.iter().map(|block| IoSlice::new(&block.0)).collect();
        let written = pwritev(&self.file, &parts, at).map_err(io::Error::from).and_then(|bytes| {
            let mut rest = blocks.iter().zip(offsets(at)).skip(bytes / BLOCK_BYTES);
            rest.try_for_each(|(block, at)| self.file.write_all_at(&block.0, at))
        });
        for watched in &mut self.watched {
            let index = watched.blkno().0.checked_sub(start.0);
            if let Some(block) = index.and_then(|index| blocks.get(index as usize)) {
                match written {
                    Ok(()) => watched.versions.clear(),
                    Err(_) => watched.was_readable = false,
                }
                watched.versions.push(Box::new(block.clone()));
            }
        }
        self.note_result(written)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.note_result(self.file.sync_data())
    }

    fn grow(&mut self, blocks: u64) -> Result<(), IoError> {
        let bytes = blocks.checked_mul(BLOCK_BYTES as u64).ok_or(IoError::OutOfRange)?;
        if !self.file.metadata().is_ok_and(|it| it.is_file() && it.len() < bytes) {
            return Err(IoError::OutOfRange);
        }
        self.file.set_len(bytes).map_err(|error| transfer_error(&error))?;
        self.blocks = blocks;
        self.flush()
    }

    fn is_given_up(&self, blkno: BlockNo) -> bool {
        self.given_up.contains(blkno)
    }

    fn mark_given_up(&mut self, blkno: BlockNo, is_given_up: bool) {
        self.given_up.mark(blkno, is_given_up);
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK_BYTES, Block, BlockNo, Device, DirectDevice, IoError};
    use super::{QUORUM_BLKNO, SUPER_BLKNO};
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    #[test]
    fn nothing_is_written_after_another_writer_of_a_quorum_block() {
        let (file, block) = (tempfile::tempfile().unwrap(), BLOCK_BYTES as u64);
        file.set_len(300 * block).unwrap();
        let mut device = DirectDevice::new(file.try_clone().unwrap(), 300).unwrap();
        let ones = vec![Block([1; BLOCK_BYTES]); 3];
        device.write(BlockNo(QUORUM_BLKNO.0 - 1), &ones).unwrap();
        device.write(BlockNo(256), &ones).unwrap();
        assert!(device.interruption(Path::new("v")).is_none());

        file.write_all_at(&[2], (QUORUM_BLKNO.0 + 1) * block).unwrap();
        assert_eq!(device.write(BlockNo(280), &ones), Err(IoError::Unsupported));
        assert!(device.interruption(Path::new("v")).unwrap().what.contains("slot 1 of v"));
        let mut byte = [9];
        file.read_exact_at(&mut byte, 280 * block).unwrap();
        assert_eq!(byte, [0]);
    }

    /// Makes the file end before this block, so that the blocks from there on are unreadable.
    fn end_at(file: &File, blkno: u64) {
        file.set_len(blkno * BLOCK_BYTES as u64).unwrap();
    }

    fn device_of(blocks: u64) -> (tempfile::NamedTempFile, DirectDevice) {
        let file = tempfile::NamedTempFile::new().unwrap();
        end_at(file.as_file(), blocks);
        let device = DirectDevice::new(file.reopen().unwrap(), 300).unwrap();
        (file, device)
    }

    #[test]
    fn every_failed_read_counts_as_unreadable() {
        let (_file, mut shrunk) = device_of(280);
        let (file, mut denied) = device_of(300);
        denied.file = File::options().write(true).open(file.path()).unwrap();
        for device in [&mut shrunk, &mut denied] {
            assert_eq!(device.read(BlockNo(290), &mut [Block::ZERO]), Err(IoError::Device));
        }
    }

    #[test]
    fn write_waits_for_a_quorum_block_that_was_readable() {
        let (file, mut device) = device_of(300);
        end_at(file.as_file(), QUORUM_BLKNO.0 + 6);
        assert_eq!(device.write(BlockNo(0), &[Block::ZERO]), Err(IoError::Device));
        assert!(device.check_unused(Path::new("v")).unwrap_err().what.contains("unreadable"));
        end_at(file.as_file(), 300);
        assert_eq!(device.write(BlockNo(0), &[Block::ZERO]), Ok(()));
    }

    #[test]
    fn quorum_block_that_becomes_readable_hides_no_server() {
        let (file, mut device) = device_of(QUORUM_BLKNO.0 + 6);
        assert_eq!(device.write(BlockNo(0), &[Block::ZERO]), Ok(()));
        end_at(file.as_file(), 300);
        assert_eq!(device.write(BlockNo(0), &[Block::ZERO]), Err(IoError::Unsupported));
        assert!(device.interruption(Path::new("v")).unwrap().what.contains("was unreadable"));
    }

    #[test]
    fn torn_write_of_a_quorum_block_is_no_server() {
        let (file, mut device) = device_of(300);
        let ones = [Block([1; BLOCK_BYTES])];
        let writable = std::mem::replace(&mut device.file, File::open(file.path()).unwrap());
        assert!(device.write(QUORUM_BLKNO, &ones).is_err());
        writable.write_all_at(&[1; 512], QUORUM_BLKNO.0 * BLOCK_BYTES as u64).unwrap();
        device.file = writable;
        assert_eq!(device.write(QUORUM_BLKNO, &ones), Ok(()));
    }

    #[test]
    fn changed_super_block_is_noticed() {
        let (file, mut device) = device_of(300);
        file.as_file().write_all_at(&[1], SUPER_BLKNO.0 * BLOCK_BYTES as u64).unwrap();
        assert!(device.check_unused(Path::new("v")).unwrap_err().what.contains("has changed v"));
    }
}
