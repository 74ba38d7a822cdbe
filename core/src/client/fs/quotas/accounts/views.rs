//! Reading the view of an account: a scan of its items, which may take several windows.
//!
//! # Invariants
//!
//! * One view is read at a time, and the accounts that need one take turns.
//! * Each window is read from the root that is recorded for the view, or from a later one.
//! * A read completes a refresh only if it began after the refresh's edits were committed.

use super::{Accounts, Entry};
use crate::error::Corruption;
use crate::format::CommitNo;
use crate::format::account::QuotaKey;
use crate::format::counter::Figure;
use crate::format::key::{ItemKey, Key};
use crate::format::quota::{Limits, Usage};
use outrider_hal::Instant;

/// The read of a view.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    account: Figure,
    root: CommitNo,
    is_refresh: bool,
    /// The first key that has not been read.
    from: Key,
    own: Usage,
    others: Usage,
    limits: Limits,
}

impl Accounts<'_> {
    /// The first and last key of the next scan. The same ones are returned until it is reported.
    pub(in crate::client) fn next_scan(&mut self) -> Option<(Key, Key)> {
        if self.reading.is_none() {
            self.reading = self.begin_reading();
        }
        self.reading.map(|reading| (reading.from, reading.account.range().1))
    }

    fn begin_reading(&mut self) -> Option<Reading> {
        let (from, len) = (self.search_from.take()?, self.entries.len());
        let is_refresh = |entry: &Entry| entry.refresh.is_some_and(|edits| edits <= self.committed);
        let is_due = |at: &usize| self.entries[*at].is_wanted || is_refresh(&self.entries[*at]);
        let at = (from..from + len).map(|at| at % len).find(is_due)?;
        let (account, is_refresh) = (self.entries[at].account, is_refresh(&self.entries[at]));
        self.search_from = Some(at + 1);
        // This also keeps the entry in the table.
        self.entries[at].is_wanted = true;
        Some(Reading {
            account,
            root: self.root,
            is_refresh,
            from: account.range().0,
            own: Usage::ZERO,
            others: Usage::ZERO,
            limits: Limits::default(),
        })
    }

    /// Takes the items that a scan has found, up to the key `through`.
    pub(in crate::client) fn on_scanned<'v>(
        &mut self,
        now: Instant,
        mut items: impl Iterator<Item = (Key, &'v [u8])>,
        through: Key,
    ) {
        let Some(mut reading) = self.reading else { return };
        if items.try_for_each(|(key, value)| self.add_item(&mut reading, &key, value)).is_err() {
            return self.on_scan_failed(now);
        }
        if let Some(from) = through.next().filter(|_| through < reading.account.range().1) {
            self.reading = Some(Reading { from, ..reading });
            return;
        }
        (self.reading, self.is_wake_due) = (None, true);
        let entry = self.entry_mut(reading.account);
        if entry.view.is_none() {
            entry.own = reading.own;
        }
        (entry.others, entry.limits) = (reading.others, reading.limits);
        (entry.view, entry.is_wanted, entry.failed_at) = (Some((reading.root, now)), false, None);
        if reading.is_refresh {
            (entry.grown, entry.refresh) = (entry.grown_since_refresh, None);
        }
    }

    fn add_item(&self, reading: &mut Reading, key: &Key, value: &[u8]) -> Result<(), Corruption> {
        match ItemKey::parse(key)? {
            ItemKey::Quota(QuotaKey::Limits(_)) => reading.limits = Limits::parse(value)?,
            key => {
                let (figure, shard) = Figure::of(&key).ok_or(Corruption::Value)?;
                let is_own = self.shard == Some(shard);
                let sum = if is_own { &mut reading.own } else { &mut reading.others };
                *sum = sum.plus(figure.parse(value)?);
            }
        }
        Ok(())
    }

    /// Fails the tasks that wait for a counter, because the leader gives no shard.
    pub(in crate::client) fn on_shard_denied(&mut self, now: Instant) {
        for entry in self.entries.iter_mut() {
            (entry.is_wanted, entry.failed_at) = (false, Some(now));
        }
        self.is_wake_due = true;
    }

    /// Ends the read. The next task that needs the account fails, and a later one reads it again.
    pub(in crate::client) fn on_scan_failed(&mut self, now: Instant) {
        let Some(reading) = self.reading.take() else { return };
        self.is_wake_due = true;
        let entry = self.entry_mut(reading.account);
        entry.view = entry.view.map(|(_, at)| (CommitNo(0), at));
        (entry.is_wanted, entry.refresh, entry.failed_at) = (false, None, Some(now));
    }
}
