//! The verification of file data against the checksums of a snapshot.
//!
//! Files come in the order of their numbers, but their data lies anywhere. So units are collected
//! in a [`Batch`], whose blocks are then read in the order of their addresses. The checksum is
//! linear, so the blocks of a unit can come in any order.

use super::error::Error;
use super::items::{Blocks, Items};
use crate::read::device::REQUEST_BLOCKS;
use crate::read::diff::Lookups;
use crate::read::manifest::Manifest;
use crate::repair::block_map::BlockMap;
use outrider_core::format::checksums::{ChecksumItem, ITEM_UNITS, Unit, block_sum};
use outrider_core::format::extent::Extent;
use outrider_core::format::item::Inode;
use outrider_core::format::key::{FileBlock, Key};
use outrider_core::format::marks::Mark;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, Ino};
use outrider_core::mutant;
use std::collections::BTreeSet;
use std::ops::Range;

/// The blocks of a full batch: 256 MiB of data, in 2 MiB of memory.
const BATCH_BLOCKS: usize = 1 << 16;

/// Reads consecutive blocks.
pub(super) type ReadData<'a> = dyn FnMut(BlockNo, &mut [Block]) + 'a;

/// A written block of a unit.
#[derive(Clone, Copy)]
struct Part {
    blkno: BlockNo,
    /// The index of its unit in the batch.
    unit: u32,
    /// Its position in that unit.
    position: u8,
    /// The bytes below the file's size.
    bytes: u16,
}

/// A unit whose checksum is in force.
#[derive(Clone, Copy)]
struct Expected {
    ino: Ino,
    unit: Unit,
    checksum: u32,
    /// It lies in a doubt. So it passes if it matches, and otherwise counts as unchecked.
    is_in_doubt: bool,
}

/// Units whose checksums are in force.
#[derive(Clone, Default)]
pub(super) struct Batch {
    units: Vec<Expected>,
    parts: Vec<Part>,
}

impl Batch {
    pub(super) fn is_full(&self) -> bool {
        self.parts.len() >= BATCH_BLOCKS
    }

    /// The number of blocks.
    pub(super) fn len(&self) -> usize {
        self.parts.len()
    }

    /// The blocks from the `nth` on, in the order in which they were added, until a verification.
    pub(super) fn blocks_from(&self, nth: usize) -> impl Iterator<Item = Extent> {
        self.parts[nth..].iter().map(|part| Extent::new(part.blkno, 1))
    }

    /// Those of them whose verification proves them right or wrong.
    pub(super) fn undoubted_blocks_from(&self, nth: usize) -> impl Iterator<Item = Extent> {
        let parts = self.parts[nth..].iter();
        let undoubted = parts.filter(|part| {
            mutant!(ReplicaTrustsDoubtedChecksum => return true);
            !self.units[part.unit as usize].is_in_doubt
        });
        undoubted.map(|part| Extent::new(part.blkno, 1))
    }

    /// The blocks of the units that lie in a doubt.
    pub(super) fn doubted_blocks(&self) -> impl Iterator<Item = Extent> {
        let doubted = self.parts.iter().filter(|part| self.units[part.unit as usize].is_in_doubt);
        doubted.map(|part| Extent::new(part.blkno, 1))
    }

    /// The file of each block.
    pub(super) fn inos(&self) -> impl Iterator<Item = Ino> {
        self.parts.iter().map(|part| self.units[part.unit as usize].ino)
    }

    /// Takes out the units that have any of these blocks.
    pub(super) fn remove_units_with(&mut self, blocks: &Blocks) {
        let parts = self.parts.iter().filter(|part| blocks.contains(&part.blkno.0));
        let units = BTreeSet::from_iter(parts.map(|part| part.unit));
        self.parts.retain(|part| !units.contains(&part.unit));
    }

    /// Reads all blocks, keeps the units that fail, and returns the blocks of the others.
    pub(super) fn verify(&mut self, read: &mut ReadData<'_>) -> Vec<BlockNo> {
        self.parts.sort_unstable_by_key(|part| part.blkno);

        let mut sums = vec![0; self.units.len()];
        let mut blocks = Vec::new();
        let mut left = &self.parts[..];
        while let Some(first) = left.first().map(|part| part.blkno) {
            // One read takes adjacent blocks. A shared block may be there more than once.
            let is_near = |pair: &&[Part]| {
                pair[1].blkno.0 <= pair[0].blkno.0 + 1 && pair[1].blkno.0 < first.0 + REQUEST_BLOCKS
            };
            let count = 1 + left.windows(2).take_while(is_near).count();
            let parts = left.split_off(..count).expect("it has that many");

            let length = (parts[count - 1].blkno.0 - first.0) as usize + 1;
            blocks.resize(blocks.len().max(length), Block::ZERO);
            read(first, &mut blocks[..length]);

            for part in parts {
                let bytes = &blocks[(part.blkno.0 - first.0) as usize].0[..part.bytes.into()];
                let Expected { unit, .. } = self.units[part.unit as usize];
                let position = FileBlock(part.position.into());
                sums[part.unit as usize] ^= unit.combine(0, position, &[block_sum(0, bytes)]);
            }
        }

        let is_sound =
            |part: &mut Part| sums[part.unit as usize] == self.units[part.unit as usize].checksum;
        let sound = self.parts.extract_if(.., is_sound).map(|part| part.blkno).collect();
        self.parts.retain(|part| !self.units[part.unit as usize].is_in_doubt);
        sound
    }
}

/// The lookups in one snapshot. They are cheap while files and positions ascend.
pub(super) struct Checksums<'a, 'd> {
    items: &'a Items<'d>,
    inodes: Lookups<'a>,
    extents: Lookups<'a>,
    sums: Lookups<'a>,
    marks: Lookups<'a>,
}

/// A file whose checksums are on.
#[derive(Clone, Copy)]
pub(super) struct Checked {
    ino: Ino,
    size: u64,
    unit: Unit,
}

impl Checked {
    /// The units that have these blocks of the file.
    pub(super) fn units(&self, blocks: &Range<u64>) -> Range<u64> {
        blocks.start / self.unit.blocks()..blocks.end.div_ceil(self.unit.blocks())
    }
}

impl<'a, 'd> Checksums<'a, 'd> {
    pub(super) fn new(items: &'a Items<'d>, manifest: &'a Manifest) -> Checksums<'a, 'd> {
        let [inodes, extents, sums, marks] = [manifest; 4].map(Lookups::new);
        Checksums { items, inodes, extents, sums, marks }
    }

    /// The file with this number, if its checksums are on.
    pub(super) fn file(&mut self, ino: Ino) -> Result<Option<Checked>, Error> {
        let value = self.inodes.get(&Key::inode(ino).into(), &|blkno| self.items.read(blkno))?;
        let Some(inode) = value.and_then(|value| Inode::parse(value).ok()) else { return Ok(None) };
        Ok(inode.checksums.active_unit().map(|unit| Checked { ino, size: inode.size, unit }))
    }

    /// An item with its single sums. An invalid part counts as missing.
    fn item(&mut self, ino: Ino, index: u64) -> Result<ChecksumItem, Error> {
        let items = self.items;
        let mut item = ChecksumItem::EMPTY;
        let mut from = Key::checksums(ino, index);
        let last = Key::single_sum(ino, (index + 1) * ITEM_UNITS - 1);

        while from <= last {
            let merge = |key: &Key, value: &[u8]| {
                let _ = item.merge(key.fourth.checked_sub(1), value);
                key.fourth
            };
            let found = self.sums.first(from..=last, &|blkno| items.read(blkno), merge)?;
            let Some(fourth) = found else { break };
            from.fourth = fourth + 1;
        }
        Ok(item)
    }

    /// Adds those of a file's units that have checksums in force, until the batch is full. Leaves
    /// the others in `units`.
    pub(super) fn add(
        &mut self,
        Checked { ino, size, unit }: Checked,
        units: &mut Range<u64>,
        batch: &mut Batch,
    ) -> Result<(), Error> {
        let items = self.items;
        let unit_blocks = unit.blocks();
        let read = |blkno| items.read(blkno);
        let mark = self.marks.get(&Key::mark(ino).into(), &read)?;
        let mark = mark.and_then(|value| Mark::parse(value).ok()).map(Mark::abandoned);
        let end_block = size.div_ceil(BLOCK_BYTES as u64).min(FileBlock::MAX.0 + 1);
        units.end = units.end.min(end_block.div_ceil(unit_blocks));

        while !units.is_empty() && !batch.is_full() {
            let index = units.start / ITEM_UNITS;
            let these = units.start..units.end.min((index + 1) * ITEM_UNITS);
            units.start = these.end;
            let item = self.item(ino, index)?;
            if item == ChecksumItem::EMPTY {
                continue;
            }

            // Walk the extents of the units that this item covers.
            let mut at = these.start * unit_blocks;
            let end = end_block.min(these.end * unit_blocks);
            let mut last_unit = None;
            while at < end {
                let keys = Key::extent(ino, FileBlock(at))..=Key::extent(ino, FileBlock::MAX);
                let found = |key: &Key, value: &[u8]| (key.second + 1, items.mapped(key, value));
                let Some((after, mapped)) = self.extents.first(keys, &read, found)? else { break };
                let Some(mapped) = mapped else {
                    at = after;
                    continue;
                };

                for block in mapped.first.max(at)..after.min(end) {
                    let Some(sum) = item.get(block / unit_blocks) else { continue };
                    if last_unit.replace(block / unit_blocks) != Some(block / unit_blocks) {
                        batch.units.push(Expected { ino, unit, checksum: sum, is_in_doubt: false });
                    }
                    let offset = block * BLOCK_BYTES as u64;
                    if mark.is_some_and(|mark| mark.excuses(offset, mapped.written())) {
                        batch.units.last_mut().expect("the unit was added").is_in_doubt = true;
                    }
                    batch.parts.push(Part {
                        blkno: mapped.blocks.start().plus(block - mapped.first),
                        unit: batch.units.len() as u32 - 1,
                        position: (block % unit_blocks) as u8,
                        bytes: (size - block * BLOCK_BYTES as u64).min(BLOCK_BYTES as u64) as u16,
                    });
                }
                at = after;
            }
        }
        Ok(())
    }
}

/// The file data of a snapshot that no checksum covers.
pub(super) fn unchecked_data(
    items: &Items<'_>,
    snapshot: &Snapshot,
    volume_blocks: u64,
) -> Result<BlockMap, Error> {
    let empty = items.manifest(None)?;
    let manifest = items.manifest(Some(snapshot))?;
    let mut checksums = Checksums::new(items, &manifest);
    let mut all = BlockMap::new(volume_blocks);
    let mut checked = BlockMap::new(volume_blocks);

    items.diff([&empty, &manifest], |key, [_, value]| {
        let Some(mapped) = value.and_then(|value| items.mapped(key, value)) else { return Ok(()) };
        all.insert(mapped.blocks);

        let Some(file) = checksums.file(mapped.ino)? else { return Ok(()) };
        let mut units = file.units(&mapped.positions());
        while !units.is_empty() {
            let mut batch = Batch::default();
            checksums.add(file, &mut units, &mut batch)?;
            for block in batch.undoubted_blocks_from(0) {
                checked.insert(block);
            }
        }
        Ok(())
    })?;

    all.subtract(&checked);
    Ok(all)
}
