//! Compares the usage counters of quota accounts with the charges of their inodes, and the
//! counters of totals with their attributes. Below, a total is one more kind of account.
//!
//! The counters sort before all inodes, and by account, so they fill a sorted table as they pass.
//!
//! # Invariants
//!
//! * Accounts that do not fit the table are still compared, as one sum in which each has a
//!   pseudorandom weight. A difference there names no account.

use super::finding::{FindingQueue, Id, Place, Problem};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::BlockNo;
use crate::format::account::{QuotaKey, Shard};
use crate::format::counter::Figure;
use crate::format::extent::Extent;
use crate::format::item::Inode;
use crate::format::key::{ItemKey, KeyBytes, NameSecret, name_hash};
use crate::format::quota::{Usage, accounts};
use crate::format::tag_key::TotalName;
use crate::format::tags::Total;
use zerocopy::IntoBytes;

/// The table has an entry for this many blocks of the volume.
const BLOCKS_PER_ENTRY: u64 = 1024;

#[derive(Clone, Copy)]
struct Entry {
    account: Figure,
    /// The location of its first counter.
    place: Place,
    stored: Usage,
    expected: Usage,
}

pub(super) struct Accounts<'m> {
    secret: NameSecret,
    entries: LazyVec<'m, Entry>,
    /// The first account that did not fit, and the weighted differences of the usage and of the
    /// totals from it on.
    rest: Option<(Figure, [Usage; 2])>,
    /// The volume has the mark that every inode is counted.
    is_complete: bool,
}

impl<'m> Accounts<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        blocks: u64,
        secret: NameSecret,
    ) -> Result<Accounts<'m>, ArenaFull> {
        let entries = arena.lazy((blocks / BLOCKS_PER_ENTRY).clamp(256, 1 << 20) as u32)?;
        Ok(Accounts { secret, entries, rest: None, is_complete: false })
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        (self.rest, self.is_complete) = (None, false);
    }

    /// Takes a quota item or a counter. An invalid value was already reported by the run check.
    pub(super) fn take_item(&mut self, key: &ItemKey, value: &[u8], place: Place) {
        self.is_complete |= *key == ItemKey::Quota(QuotaKey::Complete);
        let Some((account, _)) = Figure::of(key) else { return };
        let Ok(stored) = account.parse(value) else { return };
        let len = self.entries.len();
        if let Some(entry) = self.entries.last_mut().filter(|entry| entry.account == account) {
            entry.stored = entry.stored.plus(stored);
        } else if len < self.entries.capacity() {
            let expected = Usage::ZERO;
            self.entries.grow_to(len + 1, || Entry { account, place, stored, expected });
        } else {
            self.rest.get_or_insert((account, [Usage::ZERO; 2]));
            self.add_to_rest(account, stored);
        }
    }

    fn add_to_rest(&mut self, account: Figure, usage: Usage) {
        let key = KeyBytes::from(account.key(Shard::FIRST));
        let weight = (name_hash(&self.secret, key.as_bytes()) | 1) as i64;
        let weighted = Usage {
            inodes: usage.inodes.wrapping_mul(weight),
            blocks: usage.blocks.wrapping_mul(weight),
            offline_blocks: usage.offline_blocks.wrapping_mul(weight),
        };
        if let Some((_, sums)) = &mut self.rest {
            let sum = &mut sums[usize::from(matches!(account, Figure::Total(_)))];
            *sum = sum.plus(weighted);
        }
    }

    /// Adds to what an account's counters must sum to. Returns false if it has none.
    fn charge(&mut self, account: Figure, charge: Usage) -> bool {
        match self.entries.binary_search_by_key(&account, |entry| entry.account) {
            Ok(at) => self.entries[at].expected = self.entries[at].expected.plus(charge),
            Err(_) if self.rest.is_some_and(|(first, _)| account >= first) => {
                self.add_to_rest(account, Usage::ZERO.minus(charge));
            }
            Err(_) => return false,
        }
        true
    }

    /// Takes an attribute's part of a total, after all counters.
    pub(super) fn take_part(
        &mut self,
        name: TotalName,
        part: Total,
        place: Place,
        log: &mut FindingQueue,
    ) {
        if !self.charge(Figure::Total(name), part.into()) {
            log.put_item(Id::TagTotal, place, Problem::MISMATCH);
        }
    }

    /// Takes an inode, after all quota items.
    pub(super) fn take_inode(&mut self, inode: &Inode, place: Place, log: &mut FindingQueue) {
        if !inode.counted {
            if self.is_complete {
                log.put_item(Id::Uncounted, place, Problem::MISMATCH);
            }
            return;
        }
        let (charge, mut lacks_counters) = (Usage::of(inode), false);
        for account in accounts(inode) {
            lacks_counters |= !self.charge(account.into(), charge);
        }
        if lacks_counters {
            log.put_item(Id::UsageInodes, place, Problem::MISMATCH);
        }
    }

    /// Compares the account with this index, after all inodes. Returns false past the last.
    pub(super) fn compare(&self, at: usize, log: &mut FindingQueue) -> bool {
        let differing = |stored: Usage, expected: Usage| {
            let numbers = [
                (Id::UsageInodes, stored.inodes, expected.inodes),
                (Id::UsageBlocks, stored.blocks, expected.blocks),
                (Id::UsageBlocks, stored.offline_blocks, expected.offline_blocks),
            ];
            numbers.into_iter().filter(|(_, stored, expected)| stored != expected)
        };
        let Some(entry) = self.entries.get(at) else {
            let [usage, totals] = self.rest.map_or([Usage::ZERO; 2], |(_, sums)| sums);
            let ids = differing(usage, Usage::ZERO).map(|(id, ..)| id);
            for id in ids.chain((totals != Usage::ZERO).then_some(Id::TagTotal)) {
                log.put(id, Extent::new(BlockNo(0), 0), Problem::MISMATCH);
            }
            return false;
        };
        for (id, stored, expected) in differing(entry.stored, entry.expected) {
            let id = if let Figure::Total(_) = entry.account { Id::TagTotal } else { id };
            let problem = match (u64::try_from(stored), u64::try_from(expected)) {
                (Ok(stored), Ok(expected)) => Problem::Count { stored, expected },
                (_, _) => Problem::MISMATCH,
            };
            log.put_item(id, entry.place, problem);
        }
        true
    }
}
