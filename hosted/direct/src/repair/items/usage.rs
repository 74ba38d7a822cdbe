//! Derives the usage counters of quotas from the inodes.
//!
//! # Invariants
//!
//! * Counters that add up to their account's charges stay as they are. Other accounts get one
//!   counter in the first shard, which is free because no client is recorded afterwards.
//! * Limits are kept, also uncertain ones: an older limit is better than none. That is reported.
//! * The mark that every inode is counted stays only if it is true.

use super::holes::between;
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::{Note, NoteKind};
use outrider_core::format::account::{Account, QuotaKey, Shard};
use outrider_core::format::item::Inode;
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::quota::{Usage, accounts};
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::IntoBytes;

/// The charges of a set of inodes.
#[derive(Default)]
pub(super) struct Charges {
    usage: BTreeMap<Account, Usage>,
    /// The number of inodes that are not counted.
    uncounted: i64,
    /// The volume has the mark that every inode is counted.
    pub(super) is_complete: bool,
}

impl Charges {
    pub(super) fn add(&mut self, inode: &Inode) {
        self.change(inode, Usage::of(inode));
    }

    fn change(&mut self, inode: &Inode, change: Usage) {
        if !inode.counted {
            self.uncounted += change.inodes;
            return;
        }
        for account in accounts(inode) {
            let usage = self.usage.entry(account).or_default();
            *usage = usage.plus(change);
        }
    }
}

/// Corrects the counters, after all inodes are written. `charges` are those before any correction.
pub(super) fn settle(work: &mut Work<'_>, mut charges: Charges) -> Result<Vec<Note>, Error> {
    for case in work.cases.values() {
        case.old.iter().for_each(|old| charges.change(old, Usage::ZERO.minus(Usage::of(old))));
        case.inode.iter().for_each(|inode| charges.add(inode));
    }
    let (first, last) = Key::quota_range(0, u64::MAX);
    let all = between(first, last);
    let mut stored: BTreeMap<Account, (Usage, Vec<Key>)> = BTreeMap::new();
    let mut scan = work.view.scan(all)?;
    while let Some(item) = scan.next_live(&mut work.view)? {
        if let ItemKey::Quota(QuotaKey::Usage(account, _)) = item.parsed {
            let counter = item.version.bytes().and_then(|value| Usage::parse(value).ok());
            let (sum, keys) = stored.entry(account).or_default();
            *sum = sum.plus(counter.unwrap_or_default());
            keys.push(item.key);
        }
    }

    let mut rebuilt = 0;
    let known: BTreeSet<Account> = stored.keys().chain(charges.usage.keys()).copied().collect();
    for account in &known {
        let (sum, keys) = stored.remove(account).unwrap_or_default();
        let expected = charges.usage.get(account).copied().unwrap_or_default();
        if sum == expected {
            continue;
        }
        for key in keys {
            work.view.set(key, None)?;
        }
        if expected != Usage::ZERO {
            let key = Key::quota(QuotaKey::Usage(*account, Shard::FIRST));
            work.view.set(key, Some(expected.emit().as_bytes()))?;
        }
        rebuilt += 1;
    }

    let mut notes = Vec::new();
    let mut note = |text: String, may_lose_data| {
        notes.push(Note { kind: NoteKind::Quota, blkno: None, text, may_lose_data });
    };
    if rebuilt > 0 {
        note(format!("accounts whose usage was derived again from the inodes: {rebuilt}"), false);
    }
    if charges.is_complete && charges.uncounted > 0 {
        work.view.set(Key::quota(QuotaKey::Complete), None)?;
        note("some inodes are not counted for quotas; run `outrider quota scan`".to_owned(), false);
    }
    if work.input.has_quotas && work.view.holes.may_hold(all) {
        note("quota limits may be lost or outdated; review `outrider quota list`".to_owned(), true);
    }
    Ok(notes)
}
