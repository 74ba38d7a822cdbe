//! Compares the usage counters of quota accounts with the charges of their inodes.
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
use crate::format::account::{Account, QuotaKey};
use crate::format::extent::Extent;
use crate::format::item::Inode;
use crate::format::key::{NameSecret, name_hash};
use crate::format::quota::{Usage, accounts};

/// The table has an entry for this many blocks of the volume.
const BLOCKS_PER_ENTRY: u64 = 1024;

#[derive(Clone, Copy)]
struct Entry {
    account: Account,
    /// The location of its first counter.
    place: Place,
    stored: Usage,
    expected: Usage,
}

pub(super) struct Accounts<'m> {
    secret: NameSecret,
    entries: LazyVec<'m, Entry>,
    /// The first account that did not fit, and the weighted difference of those from it on.
    rest: Option<(Account, Usage)>,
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

    /// Takes a quota item. An invalid value was already reported by the run check.
    pub(super) fn take_item(&mut self, key: QuotaKey, value: &[u8], place: Place) {
        let (account, stored) = match (key, Usage::parse(value)) {
            (QuotaKey::Usage(account, _), Ok(stored)) => (account, stored),
            (QuotaKey::Complete, _) => return self.is_complete = true,
            (QuotaKey::Usage(..) | QuotaKey::Limits(_), _) => return,
        };
        let len = self.entries.len();
        if let Some(entry) = self.entries.last_mut().filter(|entry| entry.account == account) {
            entry.stored = entry.stored.plus(stored);
        } else if len < self.entries.capacity() {
            let expected = Usage::ZERO;
            self.entries.grow_to(len + 1, || Entry { account, place, stored, expected });
        } else {
            self.rest.get_or_insert((account, Usage::ZERO));
            self.add_to_rest(account, stored);
        }
    }

    fn add_to_rest(&mut self, account: Account, usage: Usage) {
        let weight = (name_hash(&self.secret, &account.number().to_le_bytes()) | 1) as i64;
        let weighted = Usage {
            inodes: usage.inodes.wrapping_mul(weight),
            blocks: usage.blocks.wrapping_mul(weight),
            offline_blocks: usage.offline_blocks.wrapping_mul(weight),
        };
        self.rest = self.rest.map(|(first, sum)| (first, sum.plus(weighted)));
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
            match self.entries.binary_search_by_key(&account, |entry| entry.account) {
                Ok(at) => self.entries[at].expected = self.entries[at].expected.plus(charge),
                Err(_) if self.rest.is_some_and(|(first, _)| account >= first) => {
                    self.add_to_rest(account, Usage::ZERO.minus(charge));
                }
                Err(_) => lacks_counters = true,
            }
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
            let rest = self.rest.map_or(Usage::ZERO, |(_, sum)| sum);
            for (id, ..) in differing(rest, Usage::ZERO) {
                log.put(id, Extent::new(BlockNo(0), 0), Problem::MISMATCH);
            }
            return false;
        };
        for (id, stored, expected) in differing(entry.stored, entry.expected) {
            let problem = match (u64::try_from(stored), u64::try_from(expected)) {
                (Ok(stored), Ok(expected)) => Problem::Count { stored, expected },
                (_, _) => Problem::MISMATCH,
            };
            log.put_item(id, entry.place, problem);
        }
        true
    }
}
