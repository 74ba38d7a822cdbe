//! Transfers of file data between request buffers and the device.
//!
//! # Invariants
//!
//! * Only whole blocks are transferred, using memory that is aligned for direct I/O. Unaligned data
//!   and partial blocks go through the worker's bounce buffer.
//! * No access goes outside the device, whatever a range contains: it may come from a corrupt item.
//! * A transfer without epochs neither uses nor fills the cache. Every write invalidates it.

use super::cache::{Area, CHUNK_BLOCKS, DataCache};
use crate::fuse::Buffer;
use crate::platform::async_writes::{AsyncWriter, WriteProbe};
use crate::platform::disk::{Access, count_blocks, open_file, transfer_error};
use crate::platform::write_barrier::WriteBarrier;
use crate::platform::write_behind::WriteBehind;
use outrider_core::client::op::{IoRange, Place, Transfer};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BLOCK_BYTES, BlockNo, IoError};
use outrider_repair::SharedOverlay;
use rustix::io::{preadv, pwritev};
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

const BLOCK: usize = BLOCK_BYTES;
/// Beyond this offset of a file, only small transfers are cached.
const CACHED_FILE_BYTES: u64 = 4 << 20;
const SMALL_BYTES: u32 = 64 << 10;
/// Size of a bounce buffer. Unaligned data is written in pieces of this size.
const BOUNCE_BYTES: usize = 256 << 10;

/// The device, opened for file data.
#[derive(Debug)]
pub struct DataDevice {
    pub(in crate::mount) file: File,
    /// The largest size that was measured.
    blocks: AtomicU64,
    pub(in crate::mount) cache: DataCache,
    /// Writes that were acknowledged but have not reached the device.
    pub(in crate::mount) write_behind: Option<Arc<WriteBehind>>,
    overlay: Option<Arc<SharedOverlay>>,
    barrier: Arc<WriteBarrier>,
    /// Set once writes may go through io_uring.
    pub(in crate::mount) async_writer: OnceLock<Arc<AsyncWriter>>,
}

/// One thread's aligned buffer, for data that cannot be transferred in place.
#[derive(Debug)]
pub(in crate::mount) struct Bounce(Buffer);

impl Bounce {
    pub(in crate::mount) fn new() -> Bounce {
        Bounce(Buffer::new(BOUNCE_BYTES))
    }
}

/// Rounds a file offset down to a block boundary. A read buffer starts with the whole block that
/// holds the first requested byte.
pub(in crate::mount) const fn block_start(at: u64) -> u64 {
    at - at % BLOCK as u64
}

/// The area of the cache for what is read ahead of this range.
pub(in crate::mount) fn area(range: &IoRange) -> Area {
    if range.at < CACHED_FILE_BYTES { Area::Main } else { Area::Streaming }
}

/// Whether the blocks of this range are worth caching.
fn is_kept(range: &IoRange) -> bool {
    area(range) == Area::Main || range.len <= SMALL_BYTES
}

impl DataDevice {
    /// Opens the device, in the same mode as its other users on this host. It caches up to
    /// `cache_bytes` of file data, besides its readahead.
    pub fn open(path: &Path, access: Access, cache_bytes: usize) -> io::Result<DataDevice> {
        let file = open_file(path, access)?;
        let blocks = count_blocks(&file)?.into();
        let cache = DataCache::new(cache_bytes)?;
        Ok(DataDevice {
            file,
            blocks,
            cache,
            write_behind: None,
            overlay: None,
            barrier: Arc::default(),
            async_writer: OnceLock::new(),
        })
    }

    /// Reads the overlay's blocks from it. Only for a read-only mount.
    #[must_use]
    pub fn with_overlay(self, overlay: Option<Arc<SharedOverlay>>) -> DataDevice {
        DataDevice { overlay, ..self }
    }

    /// Sends its writes through the barrier of the mount's other handle on the device.
    #[must_use]
    pub fn with_barrier(self, barrier: Arc<WriteBarrier>) -> DataDevice {
        DataDevice { barrier, ..self }
    }

    /// Opens the device for asynchronous writes, which stay off until the dispatcher
    /// [gets the writer](crate::mount::Dispatcher::allow_async_writes).
    pub fn open_async_writer(&self) -> io::Result<(AsyncWriter, WriteProbe)> {
        AsyncWriter::open(&self.file, Arc::clone(&self.barrier))
    }

    /// Whether any of these blocks must not be read from the device.
    fn is_overlaid(&self, blknos: Range<u64>) -> bool {
        self.overlay.as_ref().is_some_and(|overlay| overlay.overlaps(blknos))
    }

    /// Enables write-behind. All of the mount's handles on the device must share this state.
    #[must_use]
    pub fn with_write_behind(self, write_behind: Arc<WriteBehind>) -> DataDevice {
        DataDevice { write_behind: Some(write_behind), ..self }
    }

    /// The size in blocks, as last measured.
    pub(in crate::mount) fn blocks(&self) -> u64 {
        self.blocks.load(Ordering::Relaxed)
    }

    /// Whether the device has at least `end` blocks. It may have grown since it was last measured.
    fn reaches(&self, end: u64) -> bool {
        if end > self.blocks()
            && let Ok(blocks) = count_blocks(&self.file)
        {
            self.blocks.fetch_max(blocks, Ordering::Relaxed);
        }
        end <= self.blocks()
    }

    /// The byte offset of `block`, if `bytes` from there are within the device.
    fn offset(&self, block: BlockNo, bytes: usize) -> Result<u64, IoError> {
        let count = bytes.div_ceil(BLOCK) as u64;
        let end = block.0.checked_add(count).ok_or(IoError::OutOfRange)?;
        if self.reaches(end) { Ok(block.0 * BLOCK as u64) } else { Err(IoError::OutOfRange) }
    }

    fn read_blocks(&self, block: BlockNo, bytes: &mut [u8]) -> Result<(), IoError> {
        let at = self.offset(block, bytes.len())?;
        let read = match &self.overlay {
            Some(overlay) => overlay.read(&self.file, block, bytes),
            None => self.file.read_exact_at(bytes, at),
        };
        read.map_err(|error| transfer_error(&error))
    }

    /// Writes whole blocks from several buffers. Returns `false` if the write failed or was short.
    pub(in crate::mount) fn write_parts(&self, block: BlockNo, parts: &[IoSlice<'_>]) -> bool {
        let bytes = parts.iter().map(|part| part.len()).sum();
        let Ok(at) = self.offset(block, bytes) else { return false };
        let written = self.barrier.pass(|| Ok(pwritev(&self.file, parts, at)?));
        self.cache.invalidate(block, bytes);
        written.is_ok_and(|written| written == bytes)
    }

    /// Writes whole blocks from aligned memory.
    fn write_blocks(
        &self,
        block: BlockNo,
        bytes: &[u8],
        epochs: Option<Epochs>,
    ) -> Result<(), IoError> {
        let at = self.offset(block, bytes.len())?;
        let written = self.barrier.pass(|| self.file.write_all_at(bytes, at));
        self.cache.invalidate(block, bytes.len());
        written.map_err(|error| transfer_error(&error))?;
        self.keep(block, bytes, epochs);
        Ok(())
    }

    /// Caches whole blocks that a transfer has just read or written.
    pub(in crate::mount) fn keep(&self, block: BlockNo, bytes: &[u8], epochs: Option<Epochs>) {
        epochs.into_iter().for_each(|epochs| self.cache.keep(block, bytes, epochs.now));
    }

    /// Whether the extent is within the device.
    pub(in crate::mount) fn contains(&self, extent: &Extent) -> bool {
        self.reaches(extent.end().0)
    }

    /// The device offset and length of a transfer, if it is one contiguous range of blocks.
    pub(in crate::mount) fn contiguous_range(&self, transfer: &Transfer) -> Option<(u64, usize)> {
        let [range @ IoRange { place: Place::Blocks(first), .. }] = transfer.ranges[..] else {
            return None;
        };
        let len = range.blocks() as usize * BLOCK;
        Some((self.ring_offset(first, len)?, len))
    }

    /// The device offset of whole blocks, if a ring may transfer them.
    pub(in crate::mount) fn ring_offset(&self, first: BlockNo, bytes: usize) -> Option<u64> {
        let at = self.offset(first, bytes).ok()?;
        (!self.is_overlaid(first.0..first.0 + (bytes / BLOCK) as u64)).then_some(at)
    }

    /// Loads chunks into the cache.
    pub(in crate::mount) fn read_ahead(&self, chunks: Range<u64>, into: (Epochs, Area)) {
        let chunks = chunks.start..chunks.end.min(self.blocks() / CHUNK_BLOCKS);
        if self.is_overlaid(chunks.start * CHUNK_BLOCKS..chunks.end * CHUNK_BLOCKS) {
            return;
        }
        self.cache.fetch(chunks, into, |first, parts| {
            let bytes = parts.iter().map(|part| part.len()).sum();
            preadv(&self.file, parts, first.0 * BLOCK as u64) == Ok(bytes)
        });
    }

    /// Reads the blocks of these ranges, from the cache where `epochs` allows it. `buf`
    /// starts at [`block_start`] of `base`, a file offset at or before the first range.
    pub(in crate::mount) fn read(
        &self,
        ranges: &[IoRange],
        epochs: Option<Epochs>,
        base: u64,
        buf: &mut [u8],
    ) -> Result<(), IoError> {
        self.fill(ranges, base, buf, |range, block, bytes| {
            let done = epochs.map_or(0, |at| self.cache.copy(block, bytes, at.since, true));
            let (block, rest) = (block.plus((done / BLOCK) as u64), &mut bytes[done..]);
            self.read_blocks(block, rest)?;
            self.keep(block, rest, epochs.filter(|_| is_kept(range)));
            Ok(())
        })
    }

    /// Serves a read from the cache without blocking. Returns whether all of it was cached.
    pub(in crate::mount) fn read_cached(
        &self,
        transfer: &Transfer,
        base: u64,
        buf: &mut [u8],
    ) -> bool {
        let copied = self.fill(&transfer.ranges, base, buf, |_, block, bytes| {
            let done = transfer.epochs.map(|at| self.cache.copy(block, bytes, at.since, false));
            if done == Some(bytes.len()) { Ok(()) } else { Err(IoError::Device) }
        });
        copied.is_ok()
    }

    fn fill(
        &self,
        ranges: &[IoRange],
        base: u64,
        buf: &mut [u8],
        read: impl Fn(&IoRange, BlockNo, &mut [u8]) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        for range in ranges {
            let from = block_start(range.at).checked_sub(block_start(base));
            let from = from.ok_or(IoError::OutOfRange)? as usize;
            let to = from + range.blocks() as usize * BLOCK;
            let bytes = buf.get_mut(from..to).ok_or(IoError::OutOfRange)?;
            match range.place {
                Place::Blocks(block) => {
                    self.offset(block, to - from).and_then(|_| read(range, block, bytes))?;
                }
                Place::Hole | Place::Unwritten(_) => bytes.fill(0),
            }
        }
        Ok(())
    }

    /// Writes `data`, which starts at file offset `base`, to these ranges.
    pub(in crate::mount) fn write(
        &self,
        ranges: &[IoRange],
        epochs: Option<Epochs>,
        base: u64,
        data: &[u8],
        bounce: &mut Bounce,
    ) -> Result<(), IoError> {
        for range in ranges {
            let from = range.at.checked_sub(base).ok_or(IoError::OutOfRange)? as usize;
            let to = from + range.len as usize;
            let data = data.get(from..to).ok_or(IoError::OutOfRange)?;
            self.write_range(range, epochs.filter(|_| is_kept(range)), data, bounce)?;
        }
        Ok(())
    }

    fn write_range(
        &self,
        range: &IoRange,
        epochs: Option<Epochs>,
        mut data: &[u8],
        bounce: &mut Bounce,
    ) -> Result<(), IoError> {
        let (mut block, fresh) = match range.place {
            Place::Blocks(block) => (block, false),
            Place::Unwritten(block) => (block, true),
            Place::Hole => return Err(IoError::OutOfRange),
        };
        let start = (range.at % BLOCK as u64) as usize;
        if start > 0 || data.len() < BLOCK {
            let (head, rest) = data.split_at(data.len().min(BLOCK - start));
            self.write_part((block, fresh), epochs, start, head, bounce)?;
            (data, block) = (rest, block.plus(1));
        }
        let (whole, tail) = data.split_at(data.len() - data.len() % BLOCK);
        self.write_whole(block, epochs, whole, bounce)?;
        if tail.is_empty() {
            return Ok(());
        }
        let block = block.plus((whole.len() / BLOCK) as u64);
        self.write_part((block, fresh), epochs, 0, tail, bounce)
    }

    /// Writes part of a block. The rest is zeroed if the block is `fresh`, and otherwise preserved.
    fn write_part(
        &self,
        (block, fresh): (BlockNo, bool),
        epochs: Option<Epochs>,
        start: usize,
        part: &[u8],
        bounce: &mut Bounce,
    ) -> Result<(), IoError> {
        self.offset(block, BLOCK)?;
        let whole = &mut bounce.0[..BLOCK];
        if fresh {
            whole.fill(0);
        } else if epochs.is_none_or(|at| self.cache.copy(block, whole, at.since, false) == 0) {
            self.read_blocks(block, whole)?;
        }
        whole[start..start + part.len()].copy_from_slice(part);
        self.write_blocks(block, whole, epochs)
    }

    /// Writes whole blocks.
    fn write_whole(
        &self,
        block: BlockNo,
        epochs: Option<Epochs>,
        data: &[u8],
        bounce: &mut Bounce,
    ) -> Result<(), IoError> {
        if data.is_empty() {
            return Ok(());
        }
        if data.as_ptr().addr().is_multiple_of(BLOCK) {
            return self.write_blocks(block, data, epochs);
        }
        self.offset(block, data.len())?;
        for (skip, piece) in (0..).step_by(BOUNCE_BYTES / BLOCK).zip(data.chunks(BOUNCE_BYTES)) {
            let aligned = &mut bounce.0[..piece.len()];
            aligned.copy_from_slice(piece);
            self.write_blocks(block.plus(skip), aligned, epochs)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCK, Bounce, DataDevice, block_start};
    use crate::fuse::Buffer;
    use crate::platform::disk::Access;
    use outrider_core::client::op::{IoRange, Place};
    use outrider_core::lock::client::epochs::{Epoch, Epochs};
    use outrider_hal::{BlockNo, IoError};
    use proptest::prelude::*;

    const BLOCKS: u64 = 64;

    fn device() -> (DataDevice, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volume");
        std::fs::write(&path, vec![0xee; BLOCKS as usize * BLOCK]).unwrap();
        (DataDevice::open(&path, Access::ReadWrite, 0).unwrap(), dir)
    }

    /// Maps the blocks of a file to every second block of the device.
    fn place(kind: u8, block: u64) -> Place {
        match kind {
            0 => Place::Hole,
            1 => Place::Unwritten(BlockNo(2 * block)),
            _ => Place::Blocks(BlockNo(2 * block)),
        }
    }

    fn io_ranges(kinds: &[u8], at: u64, len: u64) -> Vec<IoRange> {
        let mut ranges = Vec::new();
        let mut from = at;
        while from < at + len {
            let block = from / BLOCK as u64;
            let to = ((block + 1) * BLOCK as u64).min(at + len);
            let place = place(kinds[block as usize], block);
            ranges.push(IoRange { at: from, len: (to - from) as u32, place });
            from = to;
        }
        ranges
    }

    fn read(device: &DataDevice, kinds: &[u8], at: u64, len: u64) -> Vec<u8> {
        let mut buf = Buffer::new(20 * BLOCK);
        device.read(&io_ranges(kinds, at, len), None, at, &mut buf).unwrap();
        let from = (at - block_start(at)) as usize;
        buf[from..from + len as usize].to_vec()
    }

    #[test]
    fn unaligned_write_larger_than_the_bounce_buffer_is_whole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), vec![0; 200 * BLOCK]).unwrap();
        let device = DataDevice::open(file.path(), Access::ReadWrite, 0).unwrap();
        let bytes: Vec<u8> = (0..150 * BLOCK).map(|at| (at % 251) as u8 + 1).collect();
        let range = IoRange { at: 100, len: bytes.len() as u32, place: Place::Blocks(BlockNo(3)) };
        device.write(&[range], None, 100, &Buffer::copy(&bytes), &mut Bounce::new()).unwrap();
        let mut wanted = vec![0; 200 * BLOCK];
        wanted[3 * BLOCK + 100..][..bytes.len()].copy_from_slice(&bytes);
        assert!(std::fs::read(file.path()).unwrap() == wanted);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
        #[test]
        fn reads_return_written_data(
            mut kinds in prop::collection::vec(1..3u8, 16),
            writes in prop::collection::vec((0..15 * BLOCK as u64, 1..3 * BLOCK as u64), 1..6),
            reads in prop::collection::vec((0..12 * BLOCK as u64, 1..4 * BLOCK as u64), 3),
        ) {
            let (device, _dir) = device();
            let mut bounce = Bounce::new();
            let mut file: Vec<u8> =
                (0..16 * BLOCK).map(|at| if kinds[at / BLOCK] == 1 { 0 } else { 0xee }).collect();
            for (round, (at, len)) in writes.into_iter().enumerate() {
                let len = len.min(16 * BLOCK as u64 - at);
                let bytes: Vec<u8> = (0..len).map(|byte| (byte as u8) ^ round as u8).collect();
                let mut data = Buffer::new(len as usize);
                data.copy_from_slice(&bytes);
                let ranges = io_ranges(&kinds, at, len);
                device.write(&ranges, None, at, &data, &mut bounce).unwrap();
                file[at as usize..(at + len) as usize].copy_from_slice(&bytes);
                let (first, last) = (at as usize / BLOCK, (at + len - 1) as usize / BLOCK);
                kinds[first..=last].fill(2);
            }
            for (at, len) in reads {
                prop_assert_eq!(
                    &read(&device, &kinds, at, len)[..], &file[at as usize..(at + len) as usize]
                );
            }
            // Nothing else was touched.
            let mut between = Buffer::new(BLOCK);
            for block in 0..16 {
                device.read_blocks(BlockNo(2 * block + 1), &mut between).unwrap();
                prop_assert!(between.iter().all(|byte| *byte == 0xee));
            }
        }
    }

    #[test]
    fn multi_block_range_round_trips_and_holes_read_as_zeros() {
        let (device, _dir) = device();
        let at = 7;
        let data = Buffer::copy(&vec![b'x'; 10 * BLOCK]);
        let range = IoRange { at, len: data.len() as u32, place: Place::Unwritten(BlockNo(20)) };
        device.write(&[range], None, at, &data, &mut Bounce::new()).unwrap();
        let mut buf = Buffer::new(13 * BLOCK);
        let range = IoRange { place: Place::Blocks(BlockNo(20)), ..range };
        let hole = IoRange { at: 11 * BLOCK as u64, len: 9, place: Place::Hole };
        device.read(&[range, hole], None, at, &mut buf).unwrap();
        let (zeros, rest) = buf.split_at(7);
        assert!(zeros.iter().all(|byte| *byte == 0));
        assert!(rest[..10 * BLOCK].iter().all(|byte| *byte == b'x'));
        assert!(rest[10 * BLOCK..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn access_outside_device_or_buffer_is_rejected() {
        let (device, _dir) = device();
        let mut buf = Buffer::new(2 * BLOCK);
        let range = |len: usize, place| IoRange { at: 0, len: len as u32, place };
        let far = [BlockNo(BLOCKS), BlockNo(BLOCKS - 1), BlockNo(u64::MAX)];
        for block in far {
            let range = range(BLOCK + 1, Place::Blocks(block));
            assert_eq!(device.read(&[range], None, 0, &mut buf), Err(IoError::OutOfRange));
            let written = device.write(&[range], None, 0, &buf, &mut Bounce::new());
            assert_eq!(written, Err(IoError::OutOfRange));
        }
        let part = range(1, Place::Blocks(BlockNo(u64::MAX)));
        let epochs = Some(Epochs { since: Epoch(1), now: Epoch(1) });
        let written = device.write(&[part], epochs, 0, &buf, &mut Bounce::new());
        assert_eq!(written, Err(IoError::OutOfRange));
        let large = range(3 * BLOCK, Place::Hole);
        assert_eq!(device.read(&[large], None, 0, &mut buf), Err(IoError::OutOfRange));
        let large = range(3 * BLOCK, Place::Unwritten(BlockNo(0)));
        let written = device.write(&[large], None, 0, &buf, &mut Bounce::new());
        assert_eq!(written, Err(IoError::OutOfRange));
        assert_eq!(device.file.metadata().unwrap().len(), BLOCKS * BLOCK as u64);
    }
}
