//! Tells the blocks that clones share from those that several files have by mistake.
//!
//! # Invariants
//!
//! * Cloned extents may overlap. If the volume may have outdated extents, they must not outnumber
//!   their old count, as far as that is known.
//! * An extent without the flag is *disputed* if it overlaps any other. So are the cloned extents
//!   that it overlaps, unless the old count has room for it: it is then their source.

use super::input::Input;
use crate::repair::block_map::BlockMap;
use crate::repair::report::{Note, NoteKind};
use crate::repair::shared::Counts;
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{FileExtent, Mapping, Written};
use outrider_core::mutant;

/// The device blocks of an extent, if it is cloned.
pub(super) fn cloned_blocks(extent: &FileExtent) -> Option<Extent> {
    let Mapping::Data(Written { at, is_cloned: true, .. }) = extent.mapping else { return None };
    Some(Extent::new(at, extent.len))
}

/// The overlaps of the certain extents.
pub(super) struct Sharing {
    /// The number of cloned extents on each block.
    pub(super) counts: Counts,
    /// The blocks of cloned extents. Only a cloned extent may keep them.
    pub(super) cloned: BlockMap,
    /// The blocks on which extents without the flag are disputed, and cloned ones.
    disputed: Option<[BlockMap; 2]>,
    volume_blocks: u64,
}

impl Sharing {
    pub(super) fn new(volume_blocks: u64) -> Sharing {
        let cloned = BlockMap::new(volume_blocks);
        Sharing { counts: Counts::default(), cloned, disputed: None, volume_blocks }
    }

    fn dispute(&mut self, blocks: Extent) {
        let new = || [(); 2].map(|()| BlockMap::new(self.volume_blocks));
        self.disputed.get_or_insert_with(new).iter_mut().for_each(|map| map.insert(blocks));
    }

    /// Takes an extent and its blocks. `data` has the blocks of all extents before it.
    pub(super) fn take(&mut self, extent: &FileExtent, blocks: Extent, data: &BlockMap) {
        let taken = data.set_extents(blocks);
        if cloned_blocks(extent).is_none() {
            return taken.for_each(|taken| self.dispute(taken));
        }
        let exclusive: Vec<_> = taken.flat_map(|taken| self.cloned.clear_extents(taken)).collect();
        exclusive.into_iter().for_each(|taken| self.dispute(taken));
        self.cloned.insert(blocks);
        self.counts.add(blocks, 1);
    }

    /// Compares all extents with the old counts. Returns a note if those are too low.
    pub(super) fn compare(&mut self, input: &Input<'_>) -> Option<Note> {
        let excess = self.counts.minus(input.further_references?);
        if let Some([_, of_clones]) = &mut self.disputed {
            let mut with_room = self.cloned.clone();
            excess.at_least(1).for_each(|(blocks, _)| with_room.remove(blocks));
            mutant!(ReusedCloneTrusted => let with_room = self.cloned.clone());
            of_clones.subtract(&with_room);
        }
        let may_be_stale = input.has_reused_blocks;
        mutant!(StaleCloneTrusted => let may_be_stale = false);
        if may_be_stale {
            excess.at_least(2).for_each(|(blocks, _)| self.dispute(blocks));
        }
        let (first, _) = excess.at_least(2).next()?;
        let blocks: u64 = excess.at_least(2).map(|(blocks, _)| blocks.len()).sum();
        Some(Note {
            kind: NoteKind::Space,
            blkno: Some(first.start()),
            text: format!("shared blocks whose count was too low: {blocks}; counted again"),
            may_lose_data: false,
        })
    }

    pub(super) fn has_disputes(&self) -> bool {
        self.disputed.is_some()
    }

    /// Whether an extent with these blocks may show the data of another file.
    pub(super) fn is_disputed(&self, extent: &FileExtent, blocks: Extent) -> bool {
        let side = usize::from(cloned_blocks(extent).is_some());
        self.disputed.as_ref().is_some_and(|maps| maps[side].overlaps(blocks))
    }
}
