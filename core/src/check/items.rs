//! Cross-checks of all items, in one pass over the newest version of each key.
//!
//! ```text
//!   Gather ------> Usage ------> Climb -------> Peel -------> Locate -----> Done
//!   all items,     of quota      directories,   decode the    find their
//!   by inode       accounts      for cycles     differences   items
//!                                                  |                         ^
//!                                                  +---- no differences -----+
//! ```
//!
//! # Invariants
//!
//! * The runs have already been checked, and all their items were readable.
//! * Items are visited in key order: first the indexes, then inode by inode.

use super::accounts::Accounts;
use super::clients::Clients;
use super::differences::{Difference, Differences, Element, Pair};
use super::directories::Directories;
use super::finding::{Counts, FindingQueue, Holder, Id, Limit, Problem};
use super::inode::{InodeCheck, Mapped, ROOT};
use super::map::Map;
use super::merge::{At, Merge, Next as Step};
use super::records::Records;
use super::room::Room;
use super::runs::Runs;
use super::shared::Shared;
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Pins};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::key::{ItemKey, Key, KeyBytes, NameSecret};
use crate::format::run::{Items as ItemBlock, Value};
use crate::format::super_block::Super;
use crate::format::tag_key::TagKey;
use crate::format::tags::Implied;
use crate::format::{BlockNo, Ino};
use crate::node::More;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Gather,
    /// Comparing the usage of the account with this index.
    Usage(usize),
    /// Following parents from the directory with this index.
    Climb(usize),
    Peel,
    /// Searching for the item of the difference with this index.
    Locate(usize),
    Done,
}

/// The state that items are checked against, and the destination of the results.
pub(super) struct Context<'a, 'm> {
    pub(super) volume_blocks: u64,
    pub(super) runs: &'a Runs<'m>,
    pub(super) clients: &'a mut Clients<'m>,
    pub(super) records: &'a mut Records,
    pub(super) map: &'a Map<'m>,
    pub(super) shared: &'a mut Shared<'m>,
    pub(super) counts: &'a mut Counts,
    pub(super) log: &'a mut FindingQueue,
}

pub(super) struct Items<'m> {
    phase: Phase,
    frames: u32,
    pub(super) merge: Merge<'m>,
    inode: InodeCheck,
    /// The blocks of the last extent that are still to be claimed.
    mapped: Option<Mapped>,
    has_root: bool,
    differences: Differences<'m>,
    directories: Directories<'m>,
    accounts: Accounts<'m>,
    /// The last item visited in [`Phase::Locate`].
    met: Option<(KeyBytes, BlockNo)>,
}

impl<'m> Items<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        volume: &Super,
        room: Room,
    ) -> Result<Items<'m>, ArenaFull> {
        let name_key = volume.fields().name_key;
        Ok(Items {
            phase: Phase::Done,
            frames: 0,
            merge: Merge::carve(arena, room.runs)?,
            inode: InodeCheck::new(NameSecret(name_key)),
            mapped: None,
            has_root: false,
            differences: Differences::carve(arena, &name_key)?,
            directories: Directories::carve(arena, room.directories)?,
            accounts: Accounts::carve(arena, volume.blocks(), NameSecret(name_key))?,
            met: None,
        })
    }

    /// Restarts with the root's `next_ino`, these runs, and a cache of `frames` frames.
    pub(super) fn begin(&mut self, next_ino: u64, runs: &Runs<'_>, frames: u32) {
        (self.phase, self.frames, self.has_root) = (Phase::Gather, frames, false);
        self.merge.begin(runs, frames);
        self.inode.begin(next_ino);
        self.mapped = None;
        self.differences.clear();
        self.directories.clear();
        self.accounts.clear();
    }

    /// Processes one item, one directory, or one peeling pass.
    pub(super) fn step(
        &mut self,
        context: &mut Context<'_, '_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<More, Stop> {
        match self.phase {
            Phase::Gather if self.mapped.is_some() => self.claim(context),
            Phase::Gather => match self.merge.next(context.runs, cache, pins)? {
                Step::Item(at) => self.gather(&at, context, cache),
                Step::Skipped => {}
                Step::End => self.end_gather(context),
            },
            Phase::Usage(at) => {
                self.phase = match self.accounts.compare(at, context.log) {
                    true => Phase::Usage(at + 1),
                    false if self.directories.is_full() => Phase::Peel,
                    false => Phase::Climb(0),
                };
            }
            Phase::Climb(at) => self.climb(at, context),
            Phase::Peel => self.peel(context),
            Phase::Locate(at) => match self.differences.get(at) {
                Some(found) => self.locate(at, &found, context, cache, pins)?,
                None => self.phase = Phase::Done,
            },
            Phase::Done => {}
        }
        Ok(if self.phase == Phase::Done { More::No } else { More::Yes })
    }

    fn gather(&mut self, at: &At, context: &mut Context<'_, '_>, cache: &Cache<'_>) {
        let Value::Bytes(value) = ItemBlock::opened(cache.block(at.frame)).get(at.item).1 else {
            return;
        };
        context.counts.items_newest += 1;
        let key = Key::from(at.key);
        // An invalid key was already reported by the run check.
        let Ok(item) = ItemKey::parse(&key) else { return };
        let index = match item {
            ItemKey::MetaSeq { seq, ino } => Some((Pair::Meta, [seq.0, ino.0, 0])),
            ItemKey::DataSeq { seq, ino } => Some((Pair::Data, [seq.0, ino.0, 0])),
            ItemKey::Orphan(ino) => Some((Pair::Orphan, [ino.0, 0, 0])),
            ItemKey::Marked(_) => return,
            ItemKey::Quota(_) | ItemKey::Tag(TagKey::Counter(..)) => {
                return self.accounts.take_item(&item, value, (at.blkno, key));
            }
            ItemKey::Tag(_) => return self.differences.put(&Element::of_tag(&key), true),
            ItemKey::Inode(_)
            | ItemKey::Xattr { .. }
            | ItemKey::Dirent { .. }
            | ItemKey::Readdir { .. }
            | ItemKey::Backref { .. }
            | ItemKey::Symlink { .. }
            | ItemKey::Checksums { .. }
            | ItemKey::Mark(_)
            | ItemKey::Extent { .. } => None,
        };
        if let Some((pair, at)) = index {
            self.differences.put(&Element { pair, at, digest: 0 }, true);
            return;
        }
        let (ino, place) = (Ino(key.first), (at.blkno, key));
        if self.inode.ino() != ino {
            self.end_inode(context);
            self.inode.enter(ino, place, context.log);
            if context.clients.is_ino_lent(ino) {
                context.log.put_item(Id::Number, place, Problem::MISMATCH);
            }
        }
        let (log, differences) = (&mut *context.log, &mut self.differences);
        if let Some(Implied { entries, part }) = Implied::by(&item, value) {
            entries.iter().flatten().for_each(|key| differences.put(&Element::of_tag(key), false));
            if let Some((name, part)) = part {
                self.accounts.take_part(name, part, place, log);
            }
        }
        let mapped = self.inode.take(&item, value, place, log, differences);
        if let Some(mapped) = &mapped {
            context.records.check_birth(mapped.birth, place, context.log);
        }
        // An extent outside the volume was already reported by the run check.
        self.mapped = mapped.filter(|mapped| mapped.extent.is_inside(context.volume_blocks));
        self.claim(context);
    }

    /// Claims the blocks of `mapped` before its first counted range, and weighs that range.
    fn claim(&mut self, context: &mut Context<'_, '_>) {
        let Some(Mapped { extent, is_cloned, birth, place }) = self.mapped.take() else { return };
        if is_cloned {
            context.shared.take_flag(place, context.log);
            // A lost record may have allowed further owners.
            if !context.records.has_all_counts() {
                return;
            }
        }
        let counted = context.map.counted(extent);
        let (own, rest) = counted.map_or((extent, Extent::NONE), |part| extent.without(&part));
        if !own.is_empty() {
            context.records.claim(own, Holder::Files, Some(place), context.counts);
        }
        if let Some(counted) = counted {
            context.shared.take_mapped(counted);
            if !is_cloned {
                context.log.put_blocks(Id::SharedFlag, counted, Some(place.1));
            }
        }
        self.mapped =
            (!rest.is_empty()).then_some(Mapped { extent: rest, is_cloned, birth, place });
    }

    fn end_inode(&mut self, context: &mut Context<'_, '_>) {
        let ino = self.inode.ino();
        let Some(summary) = self.inode.end(context.log) else { return };
        if let Some(inode) = self.inode.inode() {
            self.accounts.take_inode(inode, self.inode.place(), context.log);
            if inode.allocated {
                context.shared.take_flag(self.inode.place(), context.log);
            }
        }
        self.has_root |= ino == ROOT;
        context.counts.inodes += 1;
        if summary.is_directory {
            context.counts.directories += 1;
            let parent = summary.parent.unwrap_or(Ino(0));
            self.directories.push(ino, parent, self.inode.place().0);
        }
    }

    fn end_gather(&mut self, context: &mut Context<'_, '_>) {
        self.end_inode(context);
        if !self.has_root {
            let place = (BlockNo(0), Key::inode(ROOT));
            context.log.put_item(Id::RootDirectory, place, Problem::MISMATCH);
        }
        if self.directories.is_full() {
            context.log.limit = Some(Limit::Directories);
        }
        self.phase = Phase::Usage(0);
    }

    fn climb(&mut self, at: usize, context: &mut Context<'_, '_>) {
        if at == self.directories.len() {
            self.phase = Phase::Peel;
            return;
        }
        if let Some((ino, blkno)) = self.directories.climb(at) {
            context.log.put_item(Id::DirLoop, (blkno, Key::inode(ino)), Problem::MISMATCH);
        }
        self.phase = Phase::Climb(at + 1);
    }

    fn peel(&mut self, context: &mut Context<'_, '_>) {
        if self.differences.peel() {
            return;
        }
        if self.differences.has_undecoded() {
            context.log.put(Id::Unnamed, Extent::new(BlockNo(0), 0), Problem::MISMATCH);
        }
        self.differences.sort();
        self.merge.begin(context.runs, self.frames);
        (self.phase, self.met) = (Phase::Locate(0), None);
    }

    /// Advances the merge, and reports a difference once its item is reached.
    fn locate(
        &mut self,
        at: usize,
        found: &Difference,
        context: &mut Context<'_, '_>,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let met = match self.met {
            // Two differences may refer to the same item.
            Some((key, blkno)) if key >= found.key => Some((key, blkno)),
            Some(_) | None => {
                let met = match self.merge.next(context.runs, cache, pins)? {
                    Step::Item(item) => Some((item.key, item.blkno)),
                    Step::Skipped => return Ok(()),
                    Step::End => None,
                };
                self.met = met.or(self.met);
                if met.is_some_and(|(key, _)| key < found.key) {
                    return Ok(());
                }
                met
            }
        };
        let blkno = met.filter(|(key, _)| *key == found.key).map_or(BlockNo(0), |(_, at)| at);
        self.phase = Phase::Locate(at + 1);
        if !found.is_reported {
            let id = match found.element.pair {
                Pair::Entry => Id::DirentTwin,
                Pair::Link => Id::Backref,
                Pair::Meta => Id::MetaIndex,
                Pair::Data => Id::DataIndex,
                Pair::Orphan => Id::Orphan,
                Pair::Tag => Id::TagEntry,
            };
            context.log.put_item(id, (blkno, found.key.into()), Problem::MISMATCH);
        }
        Ok(())
    }
}
