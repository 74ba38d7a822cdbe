//! Transfers of file data between request buffers and the device.
//!
//! # Invariants
//!
//! * Only whole blocks are transferred, using memory that is aligned for direct I/O. Every write
//!   goes to the device as [images](crate::platform::write_behind::image).
//! * A read takes the images of its pending blocks first. A block that has none then is current in
//!   the cache and on the device, since a write updates those before it ends.
//! * The device reads of one transfer are in flight together.
//! * No access goes outside the device, whatever a range contains: it may come from a corrupt item.
//! * A transfer without epochs neither uses nor fills the cache. Every write invalidates it, and so
//!   does a read that [drops its copies](Transfer::drops_copies).

use super::cache::{Area, DataCache, Destination};
use crate::fuse::Buffer;
use crate::platform::async_writes::{AsyncWriter, WriteProbe};
use crate::platform::disk::{Access, count_blocks, open_file, transfer_error};
use crate::platform::io_ring::batch::{BatchRead, BatchReader};
use crate::platform::write_barrier::WriteBarrier;
use crate::platform::write_behind::WriteBehind;
use crate::platform::write_behind::blocks::Caching;
use crate::platform::write_behind::image::{Image, Memory, WriteData, slices};
use outrider_core::client::op::{IoRange, Place, Transfer};
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_core::mutant;
use outrider_direct::SharedOverlay;
use outrider_hal::{BLOCK_BYTES, BlockNo, IoError};
use partial::OldBlocks;
use rustix::io::{Errno, pwritev};
use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

pub(super) mod partial;
mod redirect;

const BLOCK: usize = BLOCK_BYTES;
/// Beyond this offset of a file, only small transfers are cached, repeated reads, and reads of a
/// file that the cache [admits](DataCache::admits).
const CACHED_FILE_BYTES: u64 = 4 << 20;
const SMALL_BYTES: u32 = 64 << 10;

/// The device, opened for file data.
#[derive(Debug)]
pub struct DataDevice {
    pub(in crate::mount) file: File,
    /// The largest size that was measured.
    blocks: AtomicU64,
    pub(in crate::mount) cache: DataCache,
    /// Writes that were acknowledged but have not reached the device.
    pub(in crate::mount) write_behind: Arc<WriteBehind>,
    /// Whether any are accepted.
    pub(in crate::mount) has_write_behind: bool,
    /// For the images that exist only during a write to the device.
    memory: Memory,
    batches: BatchReader,
    overlay: Option<Arc<SharedOverlay>>,
    barrier: Arc<WriteBarrier>,
    /// Set once writes may go through io_uring.
    pub(in crate::mount) async_writer: OnceLock<Arc<AsyncWriter>>,
}

/// Consecutive blocks of a read that must come from the device.
struct Uncached<'a> {
    first: BlockNo,
    bytes: &'a mut [u8],
    is_kept: bool,
}

/// Rounds a file offset down to a block boundary. A read buffer starts with the whole block that
/// holds the first requested byte.
pub(in crate::mount) const fn block_start(at: u64) -> u64 {
    at - at % BLOCK as u64
}

/// Whether the blocks of this range are worth caching, however large their file is.
fn is_kept(range: &IoRange) -> bool {
    range.at < CACHED_FILE_BYTES || range.len <= SMALL_BYTES
}

/// How the cache treats the blocks of a write.
pub(in crate::mount) fn caching(transfer: &Transfer) -> Caching {
    Caching { epochs: transfer.epochs, is_kept: transfer.ranges.iter().all(is_kept) }
}

/// The extents of these ranges, without holes and without extents whose end overflows.
pub(in crate::mount) fn extents(ranges: &[IoRange]) -> impl Iterator<Item = Extent> {
    let extent = |range: &IoRange| match range.place {
        Place::Hole => None,
        Place::Blocks(first) | Place::Unwritten(first) => Some(Extent::new(first, range.blocks())),
    };
    ranges.iter().filter_map(extent).filter(|extent| extent.checked_end().is_some())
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
            write_behind: Arc::default(),
            has_write_behind: false,
            memory: Memory::default(),
            batches: BatchReader::default(),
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
    fn is_masked(&self, blknos: Range<u64>) -> bool {
        self.overlay.as_ref().is_some_and(|overlay| overlay.overlaps(blknos))
    }

    /// Enables write-behind. All of the mount's handles on the device must share this state.
    #[must_use]
    pub fn with_write_behind(self, write_behind: Arc<WriteBehind>) -> DataDevice {
        DataDevice { write_behind, has_write_behind: true, ..self }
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

    /// Whether a write to any block of the transfer is pending.
    pub(in crate::mount) fn has_pending(&self, transfer: &Transfer) -> bool {
        let copied = transfer.copy.map(|copy| copy.to).filter(|to| to.checked_end().is_some());
        let mut all = extents(&transfer.ranges).chain(copied);
        all.any(|at| self.write_behind.overlaps(at.start().0..at.end().0))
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
        (!self.is_masked(first.0..first.0 + (bytes / BLOCK) as u64)).then_some(at)
    }

    /// The area of the cache for what is read ahead of this read.
    pub(in crate::mount) fn area(&self, transfer: &Transfer, to: Destination) -> Area {
        let is_early = transfer.ranges.first().is_some_and(|it| it.at < CACHED_FILE_BYTES);
        match to {
            Destination::PageCache if transfer.file_bytes <= CACHED_FILE_BYTES => Area::Spare,
            Destination::PageCache => Area::Transit,
            Destination::Caller if is_early || self.cache.admits(transfer.file_bytes) => Area::Main,
            Destination::Caller => Area::Streaming,
        }
    }

    /// Loads extents into the cache.
    pub(in crate::mount) fn read_ahead(&self, mut extents: Vec<Extent>, into: (Epochs, Area)) {
        extents.retain(|it| self.ring_offset(it.start(), it.len() as usize * BLOCK).is_some());
        extents.sort_unstable_by_key(Extent::start);
        self.cache.fetch(&extents, into, |fetches| {
            let reads = fetches
                .iter_mut()
                .map(|it| BatchRead::new(it.first.0 * BLOCK as u64, it.buffers()));
            self.batches.read(&self.file, self.blocks(), reads.collect())
        });
    }

    /// Reads the blocks of a transfer, from the cache where its epochs allow it. `buf`
    /// starts at [`block_start`] of `base`, a file offset at or before the first range.
    pub(in crate::mount) fn read(
        &self,
        transfer: &Transfer,
        base: u64,
        buf: &mut [u8],
        to: Destination,
    ) -> Result<(), IoError> {
        let (epochs, is_admitted) = (transfer.epochs, self.cache.admits(transfer.file_bytes));
        let usable = epochs.filter(|_| !transfer.drops_copies);
        let mut missing = Vec::new();
        self.fill(&transfer.ranges, base, buf, |range, block, bytes| {
            let done = usable.map_or(0, |at| self.cache.copy_to(to, block, bytes, at.since, true));
            if done < bytes.len() {
                let (first, bytes) = (block.plus((done / BLOCK) as u64), &mut bytes[done..]);
                missing.push(Uncached { first, bytes, is_kept: is_admitted || is_kept(range) });
            }
            Ok(())
        })?;
        self.read_together(&mut missing)?;

        if transfer.drops_copies {
            // This also voids what was read ahead meanwhile.
            missing.iter().for_each(|part| self.cache.invalidate(part.first, part.bytes.len()));
        }
        if let Some(epochs) = epochs {
            for part in &missing {
                self.cache.keep_read(to, part.first, part.bytes, epochs, part.is_kept);
            }
        }
        Ok(())
    }

    /// Reads parts that are within the device.
    fn read_together(&self, parts: &mut [Uncached<'_>]) -> Result<(), IoError> {
        let suits = |it: &Uncached<'_>| self.ring_offset(it.first, it.bytes.len()).is_some();
        if parts.len() <= 1 || !parts.iter().all(suits) {
            return parts.iter_mut().try_for_each(|it| self.read_blocks(it.first, it.bytes));
        }
        let reads =
            parts.iter_mut().map(|it| BatchRead::new(it.first.0 * BLOCK as u64, [&mut *it.bytes]));
        let results = self.batches.read(&self.file, self.blocks(), reads.collect());
        mutant!(FailedRangeIgnored => return Ok(()));
        // A blocking read completes a short read, or reports the error.
        let mut failed = parts.iter_mut().zip(results).filter(|(_, is_complete)| !is_complete);
        failed.try_for_each(|(it, _)| self.read_blocks(it.first, it.bytes))
    }

    /// Serves a read from the cache without blocking. Returns whether all of it was cached.
    pub(in crate::mount) fn read_cached(
        &self,
        transfer: &Transfer,
        base: u64,
        buf: &mut [u8],
        to: Destination,
    ) -> bool {
        let usable = transfer.epochs.filter(|_| !transfer.drops_copies);
        let copied = self.fill(&transfer.ranges, base, buf, |_, block, bytes| {
            let done = usable.map(|at| self.cache.copy_to(to, block, bytes, at.since, false));
            if done == Some(bytes.len()) { Ok(()) } else { Err(IoError::Device) }
        });
        copied.is_ok()
    }

    /// Fills a read buffer with zeros and pending images, and passes each other part to `read`.
    fn fill<'a>(
        &self,
        ranges: &[IoRange],
        base: u64,
        mut buf: &'a mut [u8],
        mut read: impl FnMut(&IoRange, BlockNo, &'a mut [u8]) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        let mut take =
            |blocks: u64| buf.split_off_mut(..blocks as usize * BLOCK).ok_or(IoError::OutOfRange);
        let mut position = base / BLOCK as u64;
        for range in ranges {
            let start = range.at / BLOCK as u64;
            take(start.checked_sub(position).ok_or(IoError::OutOfRange)?)?;
            position = start + range.blocks();
            let Place::Blocks(first) = range.place else {
                take(range.blocks())?.fill(0);
                continue;
            };
            self.offset(first, range.blocks() as usize * BLOCK)?;
            let (mut next, end) = (first.0, first.0 + range.blocks());
            for (at, image) in self.write_behind.images(next..end) {
                if next < at {
                    read(range, BlockNo(next), take(at - next)?)?;
                }
                take(1)?.copy_from_slice(image.bytes());
                next = at + 1;
            }
            if next < end {
                read(range, BlockNo(next), take(end - next)?)?;
            }
        }
        Ok(())
    }

    /// Writes `data`, which starts at file offset `base`, to ranges that have no pending block,
    /// with the [old contents](Self::old_blocks) that it needs. Returns it with the result. It
    /// calls `has_lease` once before each system call, and fails if that is false.
    pub(in crate::mount) fn write_over(
        &self,
        mut old: OldBlocks,
        ranges: &[IoRange],
        caching: Caching,
        (base, data): (u64, Buffer),
        has_lease: impl Fn() -> bool,
    ) -> (Buffer, Result<(), IoError>) {
        let data = WriteData::lend(data, base, &self.memory);
        let result = ranges.iter().try_for_each(|range| {
            let (first, changes) = data.changes(range, &self.memory)?;
            let images = (first..).zip(changes).map(|(at, mut change)| {
                change.complete(|| old.remove(&at), &self.memory);
                // Only corrupt extents give two ranges the same block.
                change.into_image().ok_or(IoError::OutOfRange)
            });
            self.write_images(
                BlockNo(first),
                &images.collect::<Result<Vec<_>, _>>()?,
                |_| caching,
                &has_lease,
            )
        });
        (data.into_buffer().expect("the images were dropped"), result)
    }

    /// Writes consecutive blocks in one transfer.
    pub(in crate::mount) fn write_images(
        &self,
        first: BlockNo,
        images: &[Image],
        caching: impl Fn(usize) -> Caching,
        has_lease: impl Fn() -> bool,
    ) -> Result<(), IoError> {
        let at = self.offset(first, images.len() * BLOCK)?;
        let written = self.barrier.pass(|| write_all(&self.file, images, at, &has_lease));
        self.end_write(first, images, written.is_ok().then_some(caching));
        written.map_err(|error| transfer_error(&error))
    }

    /// Updates the cache after a write of images. `caching` is `None` if it has failed.
    pub(in crate::mount) fn end_write(
        &self,
        first: BlockNo,
        images: &[Image],
        caching: Option<impl Fn(usize) -> Caching>,
    ) {
        self.cache.invalidate(first, images.len() * BLOCK);
        let Some(caching) = caching else { return };
        let mut nth = 0;
        for slice in slices(images) {
            for block in slice.chunks(BLOCK) {
                // A block with its own buffer was written in part, and the next append needs it.
                let Caching { epochs, is_kept } = caching(nth);
                if let Some(epochs) = epochs.filter(|_| is_kept || slice.len() == BLOCK) {
                    self.cache.keep(first.plus(nth as u64), block, epochs);
                }
                nth += 1;
            }
        }
    }
}

/// Writes images at a byte offset. Each system call needs the lease: the barrier may have held the
/// first for long, and a short or interrupted write is repeated.
fn write_all(
    file: &File,
    images: &[Image],
    mut at: u64,
    has_lease: impl Fn() -> bool,
) -> io::Result<()> {
    let mut all: Vec<_> = slices(images).map(IoSlice::new).collect();
    let mut left = &mut all[..];
    while !left.is_empty() {
        if !has_lease() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let written = match pwritev(file, left, at) {
            Err(Errno::INTR) => continue,
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            written => written?,
        };
        IoSlice::advance_slices(&mut left, written);
        at += written as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{BLOCK, Caching, DataDevice, block_start};
    use crate::fuse::Buffer;
    use crate::mount::io::cache::Destination::Caller;
    use crate::platform::disk::Access;
    use outrider_core::client::op::{Direction, IoRange, OldSum, Place, Transfer};
    use outrider_core::format::Ino;
    use outrider_core::format::checksums::block_sum;
    use outrider_core::lock::client::epochs::{Epoch, Epochs};
    use outrider_hal::{BlockNo, IoError};
    use proptest::prelude::*;

    const BLOCKS: u64 = 64;

    impl DataDevice {
        fn write(
            &self,
            ranges: &[IoRange],
            caching: Caching,
            base: u64,
            data: Buffer,
        ) -> (Buffer, Result<(), IoError>) {
            match self.old_blocks(&Transfer { epochs: caching.epochs, ..uncached(ranges) }) {
                Ok(old) => self.write_over(old, ranges, caching, (base, data), || true),
                Err((_, error)) => (data, Err(error)),
            }
        }
    }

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

    fn uncached(ranges: &[IoRange]) -> Transfer {
        Transfer::new(Ino(2), 0, Direction::Read, ranges.iter().copied().collect())
    }

    fn read(device: &DataDevice, kinds: &[u8], at: u64, len: u64) -> Vec<u8> {
        let mut buf = Buffer::new(20 * BLOCK);
        device.read(&uncached(&io_ranges(kinds, at, len)), at, &mut buf, Caller).unwrap();
        let from = (at - block_start(at)) as usize;
        buf[from..from + len as usize].to_vec()
    }

    /// Reads eight ranges, of which the device has lost the last.
    fn read_with_unreadable_range() -> Result<(), IoError> {
        let (device, _dir) = device();
        device.file.set_len(14 * BLOCK as u64).unwrap();
        let transfer = uncached(&io_ranges(&[2; 8], 0, 8 * BLOCK as u64));
        device.read(&transfer, 0, &mut Buffer::new(8 * BLOCK), Caller)
    }

    #[test]
    fn unreadable_range_fails_its_transfer() {
        assert!(read_with_unreadable_range().is_err());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn ignored_range_is_caught() {
        outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::FailedRangeIgnored));
        assert!(read_with_unreadable_range().is_ok());
    }

    const EPOCHS: Epochs = Epochs { since: Epoch(1), now: Epoch(1) };

    /// A device whose cache has a wrong copy of block 3, and a transfer of a part of that block.
    fn with_wrong_copy() -> (DataDevice, Transfer, tempfile::NamedTempFile) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [0xee; 8 * BLOCK]).unwrap();
        let device = DataDevice::open(file.path(), Access::ReadWrite, 1 << 20).unwrap();
        device.cache.keep(BlockNo(3), &[0xef; BLOCK], EPOCHS);

        let range = IoRange { at: 100, len: 5, place: Place::Blocks(BlockNo(3)) };
        (device, Transfer { epochs: Some(EPOCHS), ..uncached(&[range]) }, file)
    }

    #[test]
    fn write_takes_only_old_contents_that_have_its_sum() {
        let (device, mut transfer, _file) = with_wrong_copy();
        let old_sum =
            |byte| OldSum { blkno: BlockNo(3), len: 100, sum: block_sum(0, &[byte; 100]) };

        transfer.old_sums.push(old_sum(0xee)).unwrap();
        assert!(device.cached_block(&transfer, 3, false).is_none());
        assert!(device.old_blocks(&transfer).unwrap()[&3][..] == [0xee; BLOCK]);

        transfer.old_sums[0] = old_sum(0xef);
        assert_eq!(device.old_blocks(&transfer).err(), Some((3, IoError::Mismatch)));
    }

    #[test]
    fn read_that_drops_copies_replaces_them_or_leaves_none() {
        for epochs in [Some(EPOCHS), None] {
            let (device, cached, _file) = with_wrong_copy();
            let fresh = Transfer { epochs, drops_copies: true, ..cached.clone() };
            let mut buf = Buffer::new(BLOCK);

            assert!(!device.read_cached(&fresh, 100, &mut buf, Caller));
            device.read(&fresh, 100, &mut buf, Caller).unwrap();
            assert_eq!(buf[0], 0xee);
            let copy = device.cached_block(&cached, 3, false);
            assert_eq!(copy.map(|block| block[0]), epochs.map(|_| 0xee));
        }
    }

    #[test]
    fn large_unaligned_write_is_whole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), vec![0; 200 * BLOCK]).unwrap();
        let device = DataDevice::open(file.path(), Access::ReadWrite, 0).unwrap();
        let bytes: Vec<u8> = (0..150 * BLOCK).map(|at| (at % 251) as u8 + 1).collect();
        let range = IoRange { at: 100, len: bytes.len() as u32, place: Place::Blocks(BlockNo(3)) };
        device.write(&[range], Caching::default(), 100, Buffer::copy(&bytes)).1.unwrap();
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
            let mut file: Vec<u8> =
                (0..16 * BLOCK).map(|at| if kinds[at / BLOCK] == 1 { 0 } else { 0xee }).collect();
            for (round, (at, len)) in writes.into_iter().enumerate() {
                let len = len.min(16 * BLOCK as u64 - at);
                let bytes: Vec<u8> = (0..len).map(|byte| (byte as u8) ^ round as u8).collect();
                let mut data = Buffer::new(len as usize);
                data.copy_from_slice(&bytes);
                let ranges = io_ranges(&kinds, at, len);
                device.write(&ranges, Caching::default(), at, data).1.unwrap();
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
        device.write(&[range], Caching::default(), at, data).1.unwrap();
        let mut buf = Buffer::new(13 * BLOCK);
        let range = IoRange { place: Place::Blocks(BlockNo(20)), ..range };
        let hole = IoRange { at: 11 * BLOCK as u64, len: 9, place: Place::Hole };
        device.read(&uncached(&[range, hole]), at, &mut buf, Caller).unwrap();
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
            assert_eq!(
                device.read(&uncached(&[range]), 0, &mut buf, Caller),
                Err(IoError::OutOfRange)
            );
            let written = device.write(&[range], Caching::default(), 0, Buffer::copy(&buf)).1;
            assert_eq!(written, Err(IoError::OutOfRange));
        }
        let part = range(1, Place::Blocks(BlockNo(u64::MAX)));
        let epochs = Some(Epochs { since: Epoch(1), now: Epoch(1) });
        let written =
            device.write(&[part], Caching { epochs, is_kept: true }, 0, Buffer::copy(&buf)).1;
        assert_eq!(written, Err(IoError::OutOfRange));
        let large = range(3 * BLOCK, Place::Hole);
        assert_eq!(device.read(&uncached(&[large]), 0, &mut buf, Caller), Err(IoError::OutOfRange));
        let large = range(3 * BLOCK, Place::Unwritten(BlockNo(0)));
        let written = device.write(&[large], Caching::default(), 0, Buffer::copy(&buf)).1;
        assert_eq!(written, Err(IoError::OutOfRange));
        assert_eq!(device.file.metadata().unwrap().len(), BLOCKS * BLOCK as u64);
    }
}
