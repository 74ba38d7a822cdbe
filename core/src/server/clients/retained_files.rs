//! The declarations of evicted clients that may still write, and their union.
//!
//! # Invariants
//!
//! * A client refers to a slot from before its locks are released, in every term, until it is
//!   fenced or the I/O lifetime has passed. The slot has at least the files that it has declared.
//! * If all slots are in use, clients share one, and its files are retained for the last of them.

use crate::arena::{Arena, ArenaFull};
use crate::format::file_set::FileSet;

/// Evicted clients whose files are released independently.
const SLOTS: u8 = 8;

/// The retained files. See the module.
pub(in crate::server) struct RetainedFiles<'m> {
    /// The slots, then the union of those in `used`.
    sets: &'m mut [FileSet],
    /// One bit for each slot that a client referred to at the last update, or has been given since.
    used: u8,
    /// The number of the union, from 1; it is current unless `has_grown`.
    version: u64,
    has_grown: bool,
}

impl<'m> RetainedFiles<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<RetainedFiles<'m>, ArenaFull> {
        let sets = arena.slice(u32::from(SLOTS) + 1, |_| FileSet::EMPTY)?;
        Ok(RetainedFiles { sets, used: 0, version: 1, has_grown: false })
    }

    /// Stores the files of a client, which may have a slot already. Returns its slot.
    pub(super) fn add(&mut self, slot: Option<u8>, files: &FileSet) -> u8 {
        let is_free = |slot: &u8| self.used & 1 << slot == 0;
        let slot = slot.or_else(|| (0..SLOTS).find(is_free)).unwrap_or(SLOTS - 1);
        let is_shared = !is_free(&slot);
        let set = &mut self.sets[usize::from(slot)];
        if is_shared {
            set.add_all(files);
        } else {
            *set = *files;
        }
        (self.used, self.has_grown) = (self.used | 1 << slot, true);
        slot
    }

    /// Frees all slots but these, and brings the union up to date.
    pub(super) fn update(&mut self, slots: impl Iterator<Item = u8>) {
        let used = slots.fold(0, |used, slot| used | 1 << slot);
        if used == self.used && !self.has_grown {
            return;
        }
        (self.used, self.has_grown, self.version) = (used, false, self.version + 1);
        let (union, sets) = self.sets.split_last_mut().expect("carved");
        *union = FileSet::EMPTY;
        let kept = sets.iter().enumerate().filter(|(slot, _)| used & 1 << slot != 0);
        kept.for_each(|(_, set)| union.add_all(set));
    }

    /// The union as of the last update, and its number.
    pub(in crate::server) fn union(&self) -> (&FileSet, u64) {
        (&self.sets[usize::from(SLOTS)], self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::{RetainedFiles, SLOTS};
    use crate::arena::Arena;
    use crate::arena::tests::region;
    use crate::format::Ino;
    use crate::format::file_set::{FileRange, FileSet};

    #[test]
    fn evicted_clients_beyond_the_slots_share_one() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut retained = RetainedFiles::carve(&mut arena).unwrap();
        let slots: [u8; SLOTS as usize + 1] = core::array::from_fn(|client| {
            let mut files = FileSet::EMPTY;
            files.add(FileRange::one(Ino(10 * client as u64)));
            retained.add(None, &files)
        });
        let mut left = |from: usize| {
            retained.update(slots[from..].iter().copied());
            let (union, version) = retained.union();
            ((0..100).filter(|ino| union.contains(Ino(*ino))).count(), version)
        };
        assert_eq!([0, 0, 1, 8, 9].map(&mut left), [(9, 2), (9, 2), (8, 3), (2, 4), (0, 5)]);
    }
}
