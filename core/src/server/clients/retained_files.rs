//! The declarations of evicted clients that may still write, and their unions.
//!
//! The files of a client that has marked its overwrites are [exposed](crate::format::exposure).
//! Those of any other are *retained*.
//!
//! # Invariants
//!
//! * A client refers to a slot from before its locks are released, in every term, until it is
//!   fenced, or until the I/O lifetime of retained files has passed. The slot has at least the
//!   files that it has declared.
//! * If all slots are in use, clients share one, and its files count for each of them.

use crate::arena::{Arena, ArenaFull};
use crate::format::exposure::{Evictions, ExposedSet};
use crate::format::file_set::FileSet;
use crate::format::snapshots::Era;
use crate::mutant;

/// Evicted clients whose files are released independently.
const SLOTS: u8 = 8;

/// What one client's slot stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    Retained,
    /// Its files are exposed, by an eviction that is not durable yet.
    Unannounced,
    Exposed(Era),
}

/// What a slot stands for, for all of its clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Uses {
    is_used: bool,
    is_retained: bool,
    evictions: Option<Evictions>,
}

/// The retained and the exposed files. See the module.
pub(in crate::server) struct RetainedFiles<'m> {
    /// The slots, then the union of the retained ones.
    sets: &'m mut [FileSet],
    /// One: the union of the exposed ones.
    exposed: &'m mut [ExposedSet],
    /// As of the last update. A slot that has been given since is used too.
    uses: [Uses; SLOTS as usize],
    /// The number of the unions, from 1; they are current unless `has_grown`.
    version: u64,
    has_grown: bool,
}

impl<'m> RetainedFiles<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<RetainedFiles<'m>, ArenaFull> {
        let sets = arena.slice(u32::from(SLOTS) + 1, |_| FileSet::EMPTY)?;
        let exposed = arena.slice(1, |_| ExposedSet::default())?;
        Ok(RetainedFiles { sets, exposed, uses: Default::default(), version: 1, has_grown: false })
    }

    /// Stores the files of a client, which may have a slot already. Returns its slot.
    pub(super) fn add(&mut self, slot: Option<u8>, files: &FileSet) -> u8 {
        let is_free = |slot: &u8| !self.uses[usize::from(*slot)].is_used;
        let slot = slot.or_else(|| (0..SLOTS).find(is_free)).unwrap_or(SLOTS - 1);
        let is_shared = !is_free(&slot);
        let set = &mut self.sets[usize::from(slot)];
        if is_shared {
            set.add_all(files);
        } else {
            *set = *files;
        }
        (self.uses[usize::from(slot)].is_used, self.has_grown) = (true, true);
        slot
    }

    /// Frees all slots but these, and brings the unions up to date.
    pub(super) fn update(&mut self, slots: impl Iterator<Item = (u8, Usage)>) {
        let mut all = [Uses::default(); SLOTS as usize];
        for (slot, usage) in slots {
            let uses = &mut all[usize::from(slot)];
            uses.is_used = true;
            uses.is_retained |= usage == Usage::Retained;
            if let Usage::Exposed(era) = usage {
                let own = Evictions::one(era);
                uses.evictions = Some(uses.evictions.map_or(own, |others| others.joined(own)));
            }
        }
        if all == self.uses && !self.has_grown {
            return;
        }
        (self.uses, self.has_grown, self.version) = (all, false, self.version + 1);

        let (union, sets) = self.sets.split_last_mut().expect("carved");
        *union = FileSet::EMPTY;
        let retained = sets.iter().zip(&all).filter(|(_, uses)| uses.is_retained);
        retained.for_each(|(set, _)| union.add_all(set));

        let exposed = sets.iter().zip(&all).filter_map(|(set, uses)| {
            mutant!(EvictionsMerged if uses.evictions.is_some() => {
                let evictions = all.iter().filter_map(|it| it.evictions);
                return Some((set, evictions.reduce(Evictions::joined)?));
            });
            Some((set, uses.evictions?))
        });
        self.exposed[0] = ExposedSet::union(&exposed);
    }

    /// The retained files as of the last update, and its number.
    pub(in crate::server) fn union(&self) -> (&FileSet, u64) {
        (&self.sets[usize::from(SLOTS)], self.version)
    }

    /// Likewise the exposed files.
    pub(in crate::server) fn exposed(&self) -> (&ExposedSet, u64) {
        (&self.exposed[0], self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::{RetainedFiles, SLOTS, Usage};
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
            retained.update(slots[from..].iter().map(|slot| (*slot, Usage::Retained)));
            let (union, version) = retained.union();
            ((0..100).filter(|ino| union.contains(Ino(*ino))).count(), version)
        };
        assert_eq!([0, 0, 1, 8, 9].map(&mut left), [(9, 2), (9, 2), (8, 3), (2, 4), (0, 5)]);
    }
}
