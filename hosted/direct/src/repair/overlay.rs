//! The overlay: the blocks that a repair writes, held in a file until the result is verified.
//!
//! ```text
//!   | header | new contents ... | table | old contents ... | table |
//!                                        \___ in an undo file ___/
//! ```
//!
//! Reads through a [`View`] see the repaired volume while the device is unchanged. That serves the
//! final check and a dry run. Salvage reads the same file as a [`SharedOverlay`]. Once it has the
//! old contents, the file is an undo file.
//!
//! # Invariants
//!
//! * The header is written last, after a flush. It has the checksum of the table, which has the
//!   checksum of every other block. A file that was torn or altered is therefore never used.
//! * A block of the device appears at most once.
//! * A read never asks the device for a block of the overlay, which may be unreadable there.

use super::context::Disk;
use super::error::Error;
use super::options::{Meter, Phase};
use super::retry::Kept;
use crate::read::device::{Device, REQUEST_BLOCKS, read_each, read_one};
use outrider_core::crc32c::crc32c;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::Slot;
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, CommitNo, Term};
use outrider_core::mutant;
use outrider_hal::IoError;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

const SIGNATURE: [u8; 16] = *b"Outrider undo 1\n";
const ENTRIES_PER_BLOCK: usize = BLOCK_BYTES / size_of::<Entry>();

/// The groups in which blocks are written to the device, with a flush after each. Their numbers are
/// stored in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Runs and copies of file data.
    Data = 0,
    /// Tree nodes. A scan that finds a new manifest can therefore rely on all that it refers to.
    Nodes = 1,
    /// The super blocks of a repair that closes the volume. Its root is never in effect without
    /// that mark.
    ClosingSpare = 6,
    ClosingSuper = 7,
    /// The new root, in each ring.
    Root = 2,
    /// The other blocks of the rings, the quorum blocks and the marker.
    Fixed = 3,
    Spare = 4,
    Super = 5,
}

impl Stage {
    /// The stages before the root, in their order.
    pub(crate) const UNPUBLISHED: [Stage; 4] =
        [Stage::Data, Stage::Nodes, Stage::ClosingSpare, Stage::ClosingSuper];
    /// All stages, in their order.
    pub(crate) const ALL: [Stage; 8] = {
        let [data, nodes, closing_spare, closing_super] = Stage::UNPUBLISHED;
        let (root, fixed) = (Stage::Root, Stage::Fixed);
        [data, nodes, closing_spare, closing_super, root, fixed, Stage::Spare, Stage::Super]
    };

    /// Whether a repair goes past this stage only if all its blocks are written.
    pub(crate) fn is_required(self) -> bool {
        matches!(self, Stage::Data | Stage::Nodes | Stage::ClosingSuper)
    }
}

/// The new or the old contents of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    New,
    Old,
}

/// The state of the volume that an overlay was planned for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Origin {
    pub(crate) fsid: u64,
    /// The rank of the newest valid root.
    pub(crate) rank: (Term, CommitNo),
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Header {
    /// Of the rest of the block.
    crc: U32,
    table_crc: U32,
    signature: [u8; 16],
    fsid: U64,
    term: U64,
    commit: U64,
    /// The table's first block in the file.
    table: U64,
    entries: U64,
    /// 1 if the file has the old contents.
    has_old: U64,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Entry {
    blkno: U64,
    /// The blocks in the file, by [`Version`].
    at: [U64; 2],
    crc: [U32; 2],
    stage: u8,
    reserved: [u8; 31],
}

impl Entry {
    fn matches(&self, version: Version, bytes: &[u8]) -> bool {
        crc32c(bytes) == self.crc[version as usize].get()
    }
}

/// The first part of a read: one block of the overlay with its entry, or the number of blocks that
/// come from the device.
fn first_part(
    entries: &BTreeMap<BlockNo, Entry>,
    start: BlockNo,
    blocks: usize,
) -> (usize, Option<Entry>) {
    match entries.range(start..start.plus(blocks as u64)).next() {
        Some((at, entry)) if *at == start => (1, Some(*entry)),
        Some((at, _)) => ((at.0 - start.0) as usize, None),
        None => (blocks, None),
    }
}

/// The blocks that a repair writes, in a file or another store.
pub struct Overlay<'s> {
    store: &'s mut dyn Device,
    entries: BTreeMap<BlockNo, Entry>,
    /// The first unused block of the store.
    end: BlockNo,
    origin: Origin,
    has_old: bool,
}

impl<'s> Overlay<'s> {
    /// An empty overlay. It will overwrite the contents of `store`.
    pub fn new(store: &'s mut dyn Device) -> Overlay<'s> {
        let (entries, origin) = (BTreeMap::new(), Origin::default());
        Overlay { store, entries, end: BlockNo(1), origin, has_old: false }
    }

    /// Opens the overlay that [`plan`](crate::plan()) left in `store`, and verifies all of it. A
    /// plan for a clean volume leaves none.
    pub fn open(store: &'s mut dyn Device) -> Result<Overlay<'s>, Error> {
        if store.blocks() == 0 {
            return Err(Error::BadUndoFile);
        }
        let block = read_one(store, BlockNo(0)).map_err(Error::Overlay)?;
        let (header, _) = Header::ref_from_prefix(&block.0).expect("a header fits in a block");
        let table_blocks = header.entries.get().div_ceil(ENTRIES_PER_BLOCK as u64);
        let end = BlockNo(header.table.get()).plus(table_blocks);
        if header.signature != SIGNATURE
            || header.crc.get() != crc32c(&block.0[size_of::<U32>()..])
            || end.0 > store.blocks()
        {
            return Err(Error::BadUndoFile);
        }
        let mut table = Vec::new();
        for at in header.table.get()..end.0 {
            table.extend(read_one(store, BlockNo(at)).map_err(Error::Overlay)?.0);
        }
        table.truncate(header.entries.get() as usize * size_of::<Entry>());
        let entries = <[Entry]>::ref_from_bytes(&table).map_err(|_| Error::BadUndoFile)?;
        let is_valid = |entry: &Entry| {
            usize::from(entry.stage) < Stage::ALL.len() && entry.at.iter().all(|at| *at < end.0)
        };
        if header.table_crc.get() != crc32c(&table) || !entries.iter().all(is_valid) {
            return Err(Error::BadUndoFile);
        }
        let rank = (header.term.into(), header.commit.into());
        let mut overlay = Overlay {
            store,
            entries: entries.iter().map(|entry| (BlockNo(entry.blkno.get()), *entry)).collect(),
            end,
            origin: Origin { fsid: header.fsid.get(), rank },
            has_old: header.has_old.get() == 1,
        };
        let mut block = Block::ZERO;
        for blkno in overlay.blocks().collect::<Vec<_>>() {
            overlay.read_version(blkno, Version::New, &mut block)?;
            if overlay.has_old {
                overlay.read_version(blkno, Version::Old, &mut block)?;
            }
        }
        Ok(overlay)
    }

    /// Whether the overlay has no blocks. After a plan, that means that the volume is clean.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of blocks.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// The addresses of the blocks on the device, in ascending order.
    pub fn blocks(&self) -> impl Iterator<Item = BlockNo> {
        self.entries.keys().copied()
    }

    /// Reads the new contents of a block. Returns false if the overlay does not have the block.
    pub fn read(&mut self, blkno: BlockNo, block: &mut Block) -> Result<bool, Error> {
        self.read_version(blkno, Version::New, block)
    }

    pub(crate) fn read_version(
        &mut self,
        blkno: BlockNo,
        version: Version,
        block: &mut Block,
    ) -> Result<bool, Error> {
        let Some(entry) = self.entries.get(&blkno) else { return Ok(false) };
        let at = BlockNo(entry.at[version as usize].get());
        self.store.read(at, std::slice::from_mut(block)).map_err(Error::Overlay)?;
        match entry.matches(version, &block.0) {
            true => Ok(true),
            false => Err(Error::BadUndoFile),
        }
    }

    /// The device as it will be once the overlay is applied. It cannot be written.
    pub fn over<'v>(&'v mut self, device: &'v mut dyn Device) -> View<'v, 's> {
        View { overlay: self, device }
    }

    /// Turns the result of [`salvage`](crate::salvage) into the overlay of a mount. `store` is a
    /// second descriptor of this overlay's file. The quorum blocks are left to the device, where
    /// they show a server that starts.
    pub fn share(mut self, store: File, kept: &Kept) -> Result<SharedOverlay, Error> {
        for (blkno, block) in kept {
            if !self.entries.contains_key(blkno) {
                self.write(Stage::Data, *blkno, std::slice::from_ref(block))?;
            }
        }
        Slot::ALL.iter().for_each(|slot| self.remove(slot.blkno(QUORUM_BLKNO)));
        Ok(SharedOverlay { store, entries: self.entries })
    }

    pub(crate) fn has_old(&self) -> bool {
        self.has_old
    }

    /// Forgets all blocks.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        (self.end, self.has_old) = (BlockNo(1), false);
    }

    fn append(&mut self, blocks: &[Block]) -> Result<BlockNo, Error> {
        let at = self.end;
        self.store.write(at, blocks).map_err(Error::Overlay)?;
        self.end = at.plus(blocks.len() as u64);
        Ok(at)
    }

    /// Adds consecutive blocks, or replaces them.
    pub(crate) fn write(
        &mut self,
        stage: Stage,
        start: BlockNo,
        blocks: &[Block],
    ) -> Result<(), Error> {
        let at = self.append(blocks)?;
        for (index, block) in (0..).zip(blocks) {
            let entry = Entry {
                blkno: start.plus(index).0.into(),
                at: [at.plus(index).0.into(), U64::ZERO],
                crc: [crc32c(&block.0).into(), U32::ZERO],
                stage: stage as u8,
                reserved: [0; 31],
            };
            self.entries.insert(start.plus(index), entry);
        }
        Ok(())
    }

    /// The blocks of a stage, as the start and length of each request.
    pub(crate) fn requests(&self, stage: Stage) -> Vec<(BlockNo, usize)> {
        let mut requests: Vec<(BlockNo, usize)> = Vec::new();
        for (blkno, _) in self.entries.iter().filter(|(_, entry)| entry.stage == stage as u8) {
            match requests.last_mut() {
                Some((start, blocks))
                    if start.plus(*blocks as u64) == *blkno
                        && *blocks < REQUEST_BLOCKS as usize =>
                {
                    *blocks += 1;
                }
                _ => requests.push((*blkno, 1)),
            }
        }
        requests
    }

    /// Forgets a block.
    pub(crate) fn remove(&mut self, blkno: BlockNo) {
        self.entries.remove(&blkno);
    }

    /// Makes the file an undo file, durably. An unreadable block is saved as [`UNREADABLE`], but
    /// only if it was unused, or the plan could not read it either.
    ///
    /// [`UNREADABLE`]: crate::read::device::UNREADABLE
    pub(crate) fn save_old(
        &mut self,
        device: &mut Disk<'_>,
        meter: &mut Meter<'_>,
    ) -> Result<(), Error> {
        let known = device.unreadable().clone();
        meter.begin(Phase::Save, self.len());
        for stage in Stage::ALL {
            for (start, count) in self.requests(stage) {
                let mut blocks = vec![Block::ZERO; count];
                let unreadable = read_each(device, start, &mut blocks).into_iter();
                let mut unreadable = unreadable.map(|index| start.plus(index as u64));
                let is_unused = matches!(stage, Stage::Data | Stage::Nodes) && !device.is_down();
                mutant!(UndoOmitsReadableBlock => let is_unused = true);
                if let Some(blkno) = unreadable.find(|blkno| !known.contains(blkno))
                    && !is_unused
                {
                    return Err(Error::Unstable(blkno));
                }
                let at = self.append(&blocks)?;
                for (index, (_, entry)) in self.entries.range_mut(start..).take(count).enumerate() {
                    entry.at[Version::Old as usize] = at.plus(index as u64).0.into();
                    entry.crc[Version::Old as usize] = crc32c(&blocks[index].0).into();
                }
                meter.advance(count as u64);
            }
        }
        self.has_old = true;
        self.seal(self.origin)
    }

    /// Writes the table and the header. Those of an undo file are made durable.
    pub(crate) fn seal(&mut self, origin: Origin) -> Result<(), Error> {
        self.origin = origin;
        let entries: Vec<Entry> = self.entries.values().copied().collect();
        let table = self.end;
        for bytes in entries.as_bytes().chunks(BLOCK_BYTES) {
            let mut block = Block::ZERO;
            block.0[..bytes.len()].copy_from_slice(bytes);
            self.append(&[block])?;
        }
        let header = Header {
            crc: U32::ZERO,
            table_crc: crc32c(entries.as_bytes()).into(),
            signature: SIGNATURE,
            fsid: origin.fsid.into(),
            term: origin.rank.0.into(),
            commit: origin.rank.1.into(),
            table: table.0.into(),
            entries: self.len().into(),
            has_old: u64::from(self.has_old).into(),
        };
        let mut block = Block::ZERO;
        block.0[..size_of::<Header>()].copy_from_slice(header.as_bytes());
        let crc = crc32c(&block.0[size_of::<U32>()..]);
        block.0[..size_of::<U32>()].copy_from_slice(&crc.to_le_bytes());
        self.flush_if_undo()?;
        self.store.write(BlockNo(0), &[block]).map_err(Error::Overlay)?;
        self.flush_if_undo()
    }

    fn flush_if_undo(&mut self) -> Result<(), Error> {
        if self.has_old { self.store.flush().map_err(Error::Overlay) } else { Ok(()) }
    }
}

const _: () = assert!(BLOCK_BYTES.is_multiple_of(size_of::<Entry>()));

/// A device with an [`Overlay`] on top of it. It cannot be written.
pub struct View<'v, 's> {
    overlay: &'v mut Overlay<'s>,
    device: &'v mut dyn Device,
}

impl Device for View<'_, '_> {
    fn blocks(&self) -> u64 {
        self.device.blocks()
    }

    fn read(&mut self, mut start: BlockNo, mut blocks: &mut [Block]) -> Result<(), IoError> {
        while !blocks.is_empty() {
            let (count, entry) = first_part(&self.overlay.entries, start, blocks.len());
            let (part, rest) = blocks.split_at_mut(count);
            match entry {
                Some(_) => {
                    _ = self.overlay.read(start, &mut part[0]).map_err(|_| IoError::Device)?;
                }
                None => self.device.read(start, part)?,
            }
            (start, blocks) = (start.plus(part.len() as u64), rest);
        }
        Ok(())
    }

    fn write(&mut self, _: BlockNo, _: &[Block]) -> Result<(), IoError> {
        Err(IoError::Unsupported)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

/// A complete [`Overlay`] in a file, which the threads of a mount read at the same time.
#[derive(Debug)]
pub struct SharedOverlay {
    store: File,
    entries: BTreeMap<BlockNo, Entry>,
}

impl SharedOverlay {
    /// Whether any of these blocks is replaced.
    #[must_use]
    pub fn overlaps(&self, blknos: Range<u64>) -> bool {
        let blknos = BlockNo(blknos.start)..BlockNo(blknos.end);
        !blknos.is_empty() && self.entries.range(blknos).next().is_some()
    }

    /// Reads a replaced block. Returns `None` for any other.
    pub fn read_block(&self, blkno: BlockNo, block: &mut Block) -> Option<io::Result<()>> {
        self.entries.get(&blkno).map(|entry| self.read_entry(entry, &mut block.0))
    }

    /// Reads whole blocks from `start` on: replaced ones from the store, the rest from `device`.
    pub fn read(&self, device: &File, mut start: BlockNo, mut bytes: &mut [u8]) -> io::Result<()> {
        while bytes.len() >= BLOCK_BYTES {
            let (count, entry) = first_part(&self.entries, start, bytes.len() / BLOCK_BYTES);
            let (part, rest) = bytes.split_at_mut(count * BLOCK_BYTES);
            match entry {
                Some(entry) => self.read_entry(&entry, part)?,
                None => device.read_exact_at(part, start.0 * BLOCK_BYTES as u64)?,
            }
            (start, bytes) = (start.plus(count as u64), rest);
        }
        device.read_exact_at(bytes, start.0 * BLOCK_BYTES as u64)
    }

    fn read_entry(&self, entry: &Entry, bytes: &mut [u8]) -> io::Result<()> {
        let at = entry.at[Version::New as usize].get();
        self.store.read_exact_at(bytes, at * BLOCK_BYTES as u64)?;
        match entry.matches(Version::New, bytes) {
            true => Ok(()),
            false => Err(io::Error::other("the temporary file of the salvage is corrupt")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn every_range_has_the_replaced_blocks_and_the_others() {
        // The device ends before the last replaced block.
        let mut device = tempfile::tempfile().unwrap();
        (0..6).for_each(|blkno| device.write_all(&[blkno; BLOCK_BYTES]).unwrap());
        let file = tempfile::tempfile().unwrap();
        let mut store = file.try_clone().unwrap();
        let mut overlay = Overlay::new(&mut store);
        let block = |byte| Block([byte; BLOCK_BYTES]);
        for (blkno, byte) in [(3, 99), (6, 16), (0, 10), (3, 13), (QUORUM_BLKNO.0, 99)] {
            overlay.write(Stage::Data, BlockNo(blkno), &[block(byte)]).unwrap();
        }
        let kept = [(3, 98), (4, 14)].map(|(blkno, byte)| (BlockNo(blkno), Box::new(block(byte))));
        let overlay = overlay.share(file, &kept.into()).unwrap();
        assert!(overlay.read_block(QUORUM_BLKNO, &mut block(0)).is_none());
        let all = [10, 1, 2, 13, 14, 5, 16];
        for (first, end) in (0..7).flat_map(|first| (first..=7).map(move |end| (first, end))) {
            let mut bytes = vec![0xff; (end - first) * BLOCK_BYTES];
            overlay.read(&device, BlockNo(first as u64), &mut bytes).unwrap();
            let expected = all[first..end].iter().flat_map(|byte| [*byte; BLOCK_BYTES]);
            assert!(bytes.into_iter().eq(expected), "{first}..{end}");
            let is_replaced = all[first..end].iter().any(|byte| *byte >= 10);
            assert_eq!(overlay.overlaps(first as u64..end as u64), is_replaced);
        }
        store.write_all_at(&[0], 2 * BLOCK_BYTES as u64).unwrap();
        assert!(overlay.read_block(BlockNo(6), &mut block(0)).unwrap().is_err(), "altered");
    }
}
