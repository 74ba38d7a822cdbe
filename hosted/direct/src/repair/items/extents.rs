//! Decides which extents the examined files keep.
//!
//! # Invariants
//!
//! * Metadata comes before certain extents, and those of all files before uncertain ones.
//! * If a file's certain extents add up to its inode's counts, its uncertain ones are outdated.
//! * A file with blocks that may be, or may have been, another file's becomes private.
//! * A file with missing data does not stay under its name, where programs would read zeros. A
//!   missing offline extent is missing data too.
//! * Copies go to blocks that nothing in the old state refers to.
//! * The blocks of a cloned extent are never copied. Every extent that keeps them becomes cloned.
//! * So does an extent on the blocks of a snapshot, which may have them in another file. Its birth
//!   is before that snapshot.

use super::holes::of_kind;
use super::input::{Input, check_limit};
use super::sharing::{Sharing, cloned_blocks};
use super::work::{Case, Work};
use crate::repair::block_map::BlockMap;
use crate::repair::error::Error;
use crate::repair::report::Change;
use crate::repair::snapshot_data::SnapshotData;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FILE_BYTES_MAX, FileExtent, FileKind, Mapping, Written};
use outrider_core::format::key::{FileBlock, FsKind, Key};
use outrider_core::format::layout::{FIRST_BLKNO, spare_blkno};
use outrider_core::format::references::SharedExtent;
use outrider_core::format::{BLOCK_BYTES, BlockNo, Ino};
use std::collections::BTreeMap;
use zerocopy::IntoBytes;

/// The setuid and setgid bits.
const SET_IDS: u16 = 0o6000;

/// The totals of a file's extents, in blocks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sums {
    pub(super) online: u64,
    pub(super) offline: u64,
    pub(super) reserved: u64,
    /// The file block after the last one with data.
    pub(super) data_end: u64,
}

impl Sums {
    pub(super) fn add(&mut self, extent: &FileExtent) {
        let add = |sum: &mut u64| *sum = sum.saturating_add(extent.len);
        match extent.mapping {
            Mapping::Data(_) => add(&mut self.online),
            Mapping::Offline => add(&mut self.offline),
            Mapping::OfflineReserved(_) => {
                add(&mut self.offline);
                add(&mut self.reserved);
            }
            Mapping::Reserved(..) => return add(&mut self.reserved),
        }
        self.data_end = self.data_end.max(extent.last.0 + 1);
    }
}

/// The device blocks of an extent.
pub(super) fn device_blocks(extent: &FileExtent) -> Option<Extent> {
    Some(Extent::new(extent.mapping.blkno()?, extent.len))
}

/// Whether an extent shows blocks that the trees list as unused, so that others may have written
/// them.
pub(super) fn has_foreign_data(extent: &FileExtent, not_data: Option<&BlockMap>) -> bool {
    let Mapping::Data(Written { at, .. }) = extent.mapping else { return false };
    not_data.is_some_and(|map| map.overlaps(Extent::new(at, extent.len)))
}

/// The `len` blocks of an extent that follow its first `skip`.
fn slice(extent: &FileExtent, skip: u64, len: u64) -> FileExtent {
    let mapping = match extent.mapping {
        Mapping::Data(at) => Mapping::Data(at.plus(skip)),
        Mapping::Reserved(at, birth) => Mapping::Reserved(at.plus(skip), birth),
        Mapping::OfflineReserved(at) => Mapping::OfflineReserved(at.plus(skip)),
        Mapping::Offline => Mapping::Offline,
    };
    FileExtent { last: FileBlock(extent.first().0 + skip + len - 1), len, mapping }
}

/// Splits extents into the parts whose device blocks are not in `map`, and those whose are.
fn split(extents: Vec<FileExtent>, map: &BlockMap) -> (Vec<FileExtent>, Vec<FileExtent>) {
    let (mut outside, mut inside) = (Vec::new(), Vec::new());
    for extent in extents {
        let Some(blocks) = device_blocks(&extent) else {
            outside.push(extent);
            continue;
        };
        let part = |part: Extent| slice(&extent, part.start().0 - blocks.start().0, part.len());
        outside.extend(map.clear_extents(blocks).map(part));
        inside.extend(map.set_extents(blocks).map(part));
    }
    (outside, inside)
}

/// The extents of an examined inode.
#[derive(Default)]
struct File {
    ino: Ino,
    /// The keys of its extent items, and the valid extents among them.
    keys: Vec<Key>,
    certain: Vec<FileExtent>,
    uncertain: Vec<FileExtent>,
    /// The extents to write, by last block.
    kept: BTreeMap<u64, FileExtent>,
    /// Those of them whose blocks an earlier extent has.
    to_copy: Vec<FileExtent>,
    /// It keeps blocks that may hold old data, or another file's.
    has_uncertain_data: bool,
    /// Some of those are cloned. They stay in use after a drop, so that is no evidence for them.
    has_uncertain_clones: bool,
    /// Its certain extents contradict each other, the metadata, the free space or the size.
    is_inconsistent: bool,
    is_disputed: bool,
    has_lost_data: bool,
}

impl File {
    fn sums(&self) -> Sums {
        let mut sums = Sums::default();
        self.kept.values().for_each(|extent| sums.add(extent));
        sums
    }

    /// The parts of an extent, before file block `end`, that no kept extent maps.
    fn unmapped(&self, extent: &FileExtent, end: u64) -> Vec<FileExtent> {
        let (first, end) = (extent.first().0, end.min(extent.last.0 + 1));
        let mapped = self.kept.range(first..).map(|(last, kept)| (kept.first().0, last + 1));
        let (mut parts, mut at) = (Vec::new(), first);
        for (start, after) in mapped.take_while(|(start, _)| *start < end).chain([(end, end)]) {
            if at < start {
                parts.push(slice(extent, at - first, start - at));
            }
            at = after;
        }
        parts
    }

    fn keep(&mut self, extents: Vec<FileExtent>, data: &mut BlockMap) {
        for extent in extents {
            device_blocks(&extent).into_iter().for_each(|blocks| data.insert(blocks));
            self.kept.insert(extent.last.0, extent);
        }
    }

    /// Keeps what needs no device blocks of an extent that cannot have its own.
    fn keep_without_blocks(&mut self, extent: FileExtent) {
        match extent.mapping {
            Mapping::Data(_) => self.has_lost_data = true,
            Mapping::Reserved(..) => {}
            Mapping::Offline | Mapping::OfflineReserved(_) => {
                self.kept.insert(extent.last.0, FileExtent { mapping: Mapping::Offline, ..extent });
            }
        }
    }

    /// Keeps extents on blocks that clones have. Unwritten ones lose those blocks.
    fn keep_as_clones(&mut self, extents: Vec<FileExtent>, data: &mut BlockMap) {
        for extent in extents {
            if let Mapping::Data(written) = extent.mapping {
                let mapping = Mapping::Data(Written { is_cloned: true, ..written });
                self.keep(vec![FileExtent { mapping, ..extent }], data);
            } else {
                self.keep_without_blocks(extent);
            }
        }
    }

    fn keep_certain(&mut self, input: &Input<'_>, sharing: &Sharing, data: &mut BlockMap) {
        for extent in self.certain.clone() {
            let blocks = device_blocks(&extent);
            self.is_disputed |= blocks.is_some_and(|blocks| sharing.is_disputed(&extent, blocks));
            let (usable, on_metadata) = split(self.unmapped(&extent, u64::MAX), input.metadata);
            self.is_inconsistent |= usable != [extent] || has_foreign_data(&extent, input.not_data);
            on_metadata.into_iter().for_each(|part| self.keep_without_blocks(part));
            let (exclusive, on_clones) = split(usable, &sharing.cloned);
            self.keep_as_clones(on_clones, data);
            let (own, taken) = split(exclusive, data);
            self.keep(own, data);
            for part in taken {
                if let Mapping::Data(_) = part.mapping {
                    self.kept.insert(part.last.0, part);
                    self.to_copy.push(part);
                } else {
                    self.keep_without_blocks(part);
                }
            }
        }
    }

    /// Fills unmapped ranges before file block `end` from uncertain extents.
    fn keep_uncertain(
        &mut self,
        end: u64,
        input: &Input<'_>,
        cloned: &BlockMap,
        data: &mut BlockMap,
    ) {
        for mut extent in self.uncertain.clone() {
            match extent.mapping {
                Mapping::Reserved(..) => continue,
                Mapping::OfflineReserved(_) => extent.mapping = Mapping::Offline,
                Mapping::Data(_) | Mapping::Offline => {}
            }
            let maps = input.not_data.into_iter().chain([input.metadata]);
            let parts = maps.fold(self.unmapped(&extent, end), |parts, map| split(parts, map).0);
            let (exclusive, on_clones) = split(parts, cloned);
            let (own, _) = split(exclusive, data);
            self.has_uncertain_clones |= !on_clones.is_empty();
            self.has_uncertain_data |= !own.is_empty() || !on_clones.is_empty();
            self.keep(own, data);
            self.keep_as_clones(on_clones, data);
        }
    }

    /// Gives the earliest birth to the kept extents that are too young for their snapshots.
    fn protect(&mut self, snapshots: &SnapshotData) {
        for extent in self.kept.values_mut().filter(|it| snapshots.is_exposed_by(it)) {
            if let Mapping::Data(written) = extent.mapping {
                extent.mapping = Mapping::Data(Written::cloned(written.at));
            }
        }
    }

    /// Whether the inode counts blocks that no kept extent has.
    fn is_short(&self, case: &Case) -> bool {
        let sums = self.sums();
        case.inode
            .is_some_and(|it| sums.online < it.online_blocks || sums.offline < it.offline_blocks)
    }

    /// The device blocks of its old extents.
    fn old_blocks(&self) -> impl Iterator<Item = Extent> {
        self.certain.iter().chain(&self.uncertain).filter_map(device_blocks)
    }
}

/// The file data after the decisions. The fields are those of [`Plan`](super::input::Plan).
pub(super) struct Space {
    pub(super) data: BlockMap,
    pub(super) copies: Vec<(Extent, BlockNo)>,
    pub(super) released: Vec<Extent>,
    pub(super) shared: Vec<SharedExtent>,
}

/// Decides on the extents of all cases. `data` has the blocks of all certain extents.
pub(super) fn decide(
    work: &mut Work<'_>,
    mut data: BlockMap,
    mut sharing: Sharing,
) -> Result<Space, Error> {
    let input = work.input;
    let (mut files, mut others, mut extents) = (Vec::new(), Vec::new(), 0);
    for ino in work.inos() {
        let file = read(work, ino)?;
        extents += file.keys.len();
        check_limit(extents)?;
        file.certain.iter().filter_map(device_blocks).for_each(|blocks| data.remove(blocks));
        file.certain.iter().filter_map(cloned_blocks).for_each(|it| sharing.counts.add(it, -1));
        if work.case(ino)?.inode.is_some_and(|inode| inode.kind == FileKind::Regular) {
            files.push(file);
        } else if !file.keys.is_empty() {
            others.push(file);
        }
    }
    input.snapshots.iter().for_each(|snapshots| sharing.cloned.union_with(&snapshots.all));
    // The clones that are not examined keep their blocks.
    sharing.counts.at_least(1).for_each(|(blocks, _)| data.insert(blocks));
    files.iter_mut().for_each(|file| file.keep_certain(input, &sharing, &mut data));
    for blocks in files.iter().flat_map(|file| &file.uncertain).filter_map(cloned_blocks) {
        data.clear_extents(blocks).for_each(|unowned| sharing.cloned.insert(unowned));
    }
    for file in &mut files {
        let case = work.case(file.ino)?;
        if !case.has_size || file.is_short(case) {
            let sized = case.inode.filter(|inode| case.has_size && !inode.truncating);
            let end = sized.map_or(u64::MAX, |inode| inode.size.div_ceil(BLOCK_BYTES as u64));
            file.keep_uncertain(end, input, &sharing.cloned, &mut data);
        }
        input.snapshots.iter().for_each(|snapshots| file.protect(snapshots));
    }
    let old = files.iter().chain(&others).flat_map(File::old_blocks);
    let released: Vec<Extent> = old.flat_map(|blocks| data.clear_extents(blocks)).collect();
    let kept = files.iter().flat_map(|file| file.kept.values());
    kept.filter_map(cloned_blocks).for_each(|blocks| sharing.counts.add(blocks, 1));
    let mut space = Space { data, copies: Vec::new(), released, shared: sharing.counts.table() };
    if files.iter().any(|file| !file.to_copy.is_empty()) {
        copy_disputed(work, &mut files, &mut space);
    }
    for file in &mut files {
        let has_hole = work.view.holes.may_hold(of_kind(file.ino, FsKind::Extent));
        conclude(file, work.case(file.ino)?, has_hole);
        write(work, file)?;
    }
    for file in &others {
        write(work, file)?;
        let case = work.case(file.ino)?;
        case.changes.extend(case.inode.map(|_| Change::ItemsRemoved));
    }
    Ok(space)
}

fn read(work: &mut Work<'_>, ino: Ino) -> Result<File, Error> {
    let mut file = File { ino, ..File::default() };
    for item in work.view.live(of_kind(ino, FsKind::Extent))? {
        file.keys.push(item.key);
        let parse = |value| FileExtent::parse(FileBlock(item.key.second), value).ok();
        let is_inside = |extent: &FileExtent| {
            device_blocks(extent).is_none_or(|blocks| blocks.is_inside(work.input.volume_blocks))
        };
        let extent = item.version.bytes().and_then(parse).filter(is_inside);
        if item.version.is_certain { &mut file.certain } else { &mut file.uncertain }
            .extend(extent);
    }
    Ok(file)
}

/// Gives the later owners of disputed blocks a copy. Copies take at most half of the space that
/// may be used, because the new metadata need room too.
fn copy_disputed(work: &Work<'_>, files: &mut [File], space: &mut Space) {
    let mut busy = space.data.clone();
    busy.union_with(work.input.in_use);
    busy.union_with(work.input.metadata);
    space.released.iter().for_each(|blocks| busy.insert(*blocks));
    let all = Extent::between(FIRST_BLKNO, spare_blkno(work.input.volume_blocks));
    let unused: u64 = busy.clear_extents(all).map(|unused| unused.len()).sum();
    let mut budget = unused.saturating_sub(work.input.blocks_kept_free) / 2;
    let (mut unused, mut room) = (busy.clear_extents(all), Extent::NONE);
    for file in files {
        for extent in std::mem::take(&mut file.to_copy) {
            file.kept.remove(&extent.last.0);
            let mut done = 0;
            while done < extent.len && budget > 0 {
                if room.is_empty() {
                    room = unused.next().expect("the budget is less than the unused space");
                }
                let (to, rest) = room.split(budget.min(extent.len - done));
                let part = slice(&extent, done, to.len());
                space.copies.extend(device_blocks(&part).map(|from| (from, to.start())));
                let copy =
                    FileExtent { mapping: Mapping::Data(Written::exclusive(to.start())), ..part };
                file.keep(vec![copy], &mut space.data);
                (done, budget, room) = (done + to.len(), budget - to.len(), rest);
            }
            file.has_lost_data |= done < extent.len;
        }
    }
}

/// Makes the inode agree with the kept extents, and draws the consequences of what is missing.
fn conclude(file: &mut File, case: &mut Case, has_hole: bool) {
    file.has_lost_data |= if case.has_size { file.is_short(case) } else { has_hole };
    let Some(inode) = &mut case.inode else { return };
    let sums = file.sums();
    let is_exact = (sums.online, sums.offline) == (inode.online_blocks, inode.offline_blocks);
    let is_past_end = !inode.truncating && sums.data_end > inode.size.div_ceil(BLOCK_BYTES as u64);
    if is_past_end || !case.has_size {
        file.is_inconsistent |= case.has_size;
        inode.size = sums.data_end.saturating_mul(BLOCK_BYTES as u64).min(FILE_BYTES_MAX);
    }
    (inode.online_blocks, inode.offline_blocks) = (sums.online, sums.offline);
    inode.unwritten_blocks = sums.reserved.min(inode.unwritten_blocks.into()) as u32;
    inode.sealed |= inode.is_offline();
    if file.has_lost_data {
        inode.permissions &= !SET_IDS;
        case.changes.insert(Change::DataLost);
    }
    if file.has_uncertain_data || file.is_inconsistent {
        case.changes.insert(Change::DataUncertain);
    }
    if file.is_disputed {
        case.changes.insert(Change::DataShared);
    }
    if file.has_uncertain_data || file.is_inconsistent || file.is_disputed {
        case.make_private();
    }
    // A rebuilt inode that may stay has both change indices to vouch for its uncertain extents.
    let is_unconfirmed =
        file.has_uncertain_data && (case.is_certain || !is_exact || file.has_uncertain_clones);
    if file.has_lost_data || file.is_inconsistent || file.is_disputed || is_unconfirmed {
        (case.must_move, case.is_data_changed) = (true, true);
    }
}

fn write(work: &mut Work<'_>, file: &File) -> Result<(), Error> {
    for key in file.keys.iter().filter(|key| !file.kept.contains_key(&key.second)) {
        work.view.set(*key, None)?;
    }
    for extent in file.kept.values() {
        work.view.set(Key::extent(file.ino, extent.last), Some(extent.emit().as_bytes()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{FileBlock, FileExtent, Mapping, slice};
    use outrider_core::format::BlockNo;
    use outrider_core::format::snapshots::Era;

    #[test]
    fn part_of_a_reservation_keeps_its_birth() {
        let mapping = Mapping::Reserved(BlockNo(100), Era(7));
        let part = slice(&FileExtent { last: FileBlock(9), len: 10, mapping }, 4, 2);
        assert_eq!(part.mapping, Mapping::Reserved(BlockNo(104), Era(7)));
    }
}
