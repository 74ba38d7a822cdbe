//! The table of quota accounts: for each one in use, this client's counter and its *view*.
//!
//! A view holds the account's limits and the sum of the other shards' counters. It is read from a
//! root without locks (`views`). A client may grow an account by one *allowance*, a hundredth of
//! the limit, beyond what its view of that account shows of its own changes. Then it needs a
//! *refresh*: it commits those changes, and reads the view again.
//!
//! The table also holds this client's counters of [totals](crate::format::tags), as accounts
//! without limits.
//!
//! # Invariants
//!
//! * This client alone writes the counters of its shard, so it writes them blindly, with no lock.
//! * An entry's counter is read once, from a root that contains every earlier write of it: the
//!   root came with the shard, and an entry is evicted only when its last change is committed.
//! * Growth is admitted only if the view, the counter and the blocks held for writes in flight stay
//!   within the limit, and the growth since the last refresh within the allowance. Take the newest
//!   view under which any client admitted growth: each other client is at most one allowance ahead
//!   of it. So usage exceeds a limit by at most one allowance per further client, without clocks.
//! * Reading a view needs no other client.

mod views;

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::account::{Account, Shard};
use crate::format::counter::Figure;
use crate::format::quota::{Limits, Usage};
use crate::format::{CommitNo, Ino};
use crate::mutant;
use core::time::Duration;
use outrider_hal::Instant;
use views::Reading;

/// The age after which a view is read again before use, if there is a newer root.
const VIEW_AGE: Duration = Duration::from_secs(1);
/// An allowance is this part of a limit.
const ALLOWANCE_PART: u64 = 100;

/// What a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    Blocks,
    Inodes,
}

impl Resource {
    const ALL: [Resource; 2] = [Resource::Blocks, Resource::Inodes];

    fn of(self, usage: Usage) -> i64 {
        match self {
            Resource::Blocks => usage.blocks,
            Resource::Inodes => usage.inodes,
        }
    }
}

/// The reason why accounts cannot be used now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unavailable {
    /// They are being read.
    Pending,
    /// A read has failed.
    Failed,
}

/// What a task needs of its accounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// This client's counters.
    Counters,
    /// Also current views, from this root or a later one.
    Views(CommitNo),
}

/// Numbered requests from tasks to the mount. One answer serves all earlier requests.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::client) struct Tickets {
    pub(in crate::client) asked: u64,
    pub(in crate::client) done: u64,
}

impl Tickets {
    pub(in crate::client) fn ask(&mut self) -> u64 {
        self.asked += 1;
        self.asked
    }
}

/// An account in use.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    account: Figure,
    /// The counter of this client's shard.
    pub(super) own: Usage,
    others: Usage,
    pub(super) limits: Limits,
    /// The root of the view, and when it was read. `None` until the counter is read.
    view: Option<(CommitNo, Instant)>,
    /// Blocks that writes in flight will add.
    held: u64,
    /// By [`Resource`], how far the counter is above its lowest value since the start of the last
    /// completed refresh, and of the one in progress.
    grown: [u64; 2],
    grown_since_refresh: [u64; 2],
    /// The refresh in progress reads the view when this many edits are committed.
    refresh: Option<u64>,
    /// A task waits for a new view.
    is_wanted: bool,
    /// The time of a failed read that no task has been told of.
    failed_at: Option<Instant>,
    /// The number of edits after its last change.
    changed: u64,
    /// The value of [`Accounts::uses`] at its last use.
    used: u64,
}

impl Entry {
    fn new(account: Figure) -> Entry {
        Entry {
            account,
            own: Usage::ZERO,
            others: Usage::ZERO,
            limits: Limits::default(),
            view: None,
            held: 0,
            grown: [0; 2],
            grown_since_refresh: [0; 2],
            refresh: None,
            is_wanted: false,
            failed_at: None,
            changed: 0,
            used: 0,
        }
    }

    /// The limit, if there is one.
    pub(super) fn limit(&self, resource: Resource) -> Option<u64> {
        let limit = match resource {
            Resource::Blocks => self.limits.blocks,
            Resource::Inodes => self.limits.inodes,
        };
        (limit > 0).then_some(limit)
    }

    fn held(&self, resource: Resource) -> u64 {
        mutant!(AdmittedForgotten => return 0);
        if resource == Resource::Blocks { self.held } else { 0 }
    }

    /// What is left below the limit, if there is one.
    pub(super) fn left(&self, resource: Resource) -> Option<u64> {
        let used = resource.of(self.own.plus(self.others)).max(0) as u64;
        self.limit(resource).map(|limit| limit.saturating_sub(used + self.held(resource)))
    }

    /// The allowance and what is left of it, if there is a limit.
    pub(super) fn allowance(&self, resource: Resource) -> Option<(u64, u64)> {
        mutant!(AllowanceIgnored => return None);
        let limit = self.limit(resource)?;
        let whole = (limit / ALLOWANCE_PART).max(1);
        Some((whole, whole.saturating_sub(self.grown[resource as usize] + self.held(resource))))
    }
}

/// The accounts in use, and the state of this client's quotas.
pub(in crate::client) struct Accounts<'m> {
    /// Sorted by account.
    entries: LazyVec<'m, Entry>,
    uses: u64,
    is_enabled: bool,
    shard: Option<Shard>,
    /// The lowest inode number that was never lent, at a time when the volume had quotas.
    scan_end: Option<Ino>,
    /// The newest known root, and the oldest that has all known changes of limits.
    root: CommitNo,
    root_min: CommitNo,
    /// The numbers of edits that are committed, that tasks need committed, and after the last
    /// change of a quota item.
    committed: u64,
    commit_wanted: u64,
    changed: u64,
    /// The number of edits after this client's last change of limits, until that is committed.
    limits_changed: Option<u64>,
    reading: Option<Reading>,
    /// Where the search for the next view to read begins; `None` if it would find none.
    search_from: Option<usize>,
    /// Tasks in [`Wait::Account`](crate::client::fs::Wait::Account) must run again.
    is_wake_due: bool,
    /// Requests for the leader's newest root.
    pub(in crate::client) rechecks: Tickets,
    /// The last of those that first waits for this client's deletions.
    pub(in crate::client) recheck_after_deletions: u64,
    /// Requests for an announcement, which makes all clients commit and read their views again.
    pub(in crate::client) announcements: Tickets,
    /// This client has counted all inodes below this number.
    pub(super) counted_below: u64,
}

impl<'m> Accounts<'m> {
    /// Allocates a table for a client that keeps this many inodes.
    pub(in crate::client::fs) fn carve(
        arena: &mut Arena<'m>,
        inodes: u32,
    ) -> Result<Accounts<'m>, ArenaFull> {
        Ok(Accounts {
            entries: arena.lazy((inodes / 32).clamp(8, 4096))?,
            uses: 0,
            is_enabled: false,
            shard: None,
            scan_end: None,
            root: CommitNo(0),
            root_min: CommitNo(0),
            committed: 0,
            commit_wanted: 0,
            changed: 0,
            limits_changed: None,
            reading: None,
            search_from: None,
            is_wake_due: false,
            rechecks: Tickets::default(),
            recheck_after_deletions: 0,
            announcements: Tickets::default(),
            counted_below: 0,
        })
    }

    /// Whether the volume is known to have quotas.
    pub(in crate::client) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Records that the volume has quotas.
    pub(in crate::client) fn enable(&mut self) {
        self.is_enabled = true;
    }

    /// Records that the volume lacks quotas after all. No task has run yet.
    pub(in crate::client) fn disable(&mut self) {
        self.is_enabled = false;
    }

    /// Whether the volume has quotas, or a task has needed a total.
    pub(in crate::client) fn is_in_use(&self) -> bool {
        self.is_enabled || !self.entries.is_empty()
    }

    /// The shard.
    pub(in crate::client) fn shard(&self) -> Option<Shard> {
        self.shard
    }

    /// The inode number from which on every inode is counted from its creation.
    pub(super) fn scan_end(&self) -> Option<Ino> {
        self.scan_end
    }

    /// Whether the shard must be requested: for the first time, or again because of quotas.
    pub(in crate::client) fn needs_shard(&self) -> bool {
        if self.is_enabled {
            self.scan_end.is_none()
        } else {
            self.is_in_use() && self.shard.is_none()
        }
    }

    /// Records the shard, after the root that came with it. `scan_end` is the lowest inode number
    /// that was never lent, if the volume was known to have quotas when the shard was requested.
    pub(in crate::client) fn set_shard(&mut self, shard: Shard, scan_end: Option<Ino>) {
        (self.shard, self.scan_end, self.is_wake_due) = (Some(shard), scan_end, true);
    }

    /// The newest known root.
    pub(super) fn root(&self) -> CommitNo {
        self.root
    }

    /// Records a root that the reader knows.
    pub(in crate::client) fn note_root(&mut self, root: CommitNo) {
        self.root = self.root.max(root);
    }

    /// Outdates the views from before the newest root, which has new limits.
    pub(in crate::client) fn note_new_limits(&mut self) {
        self.root_min = self.root;
    }

    /// Records how many edits are committed. The newest root must contain them.
    pub(in crate::client) fn note_committed(&mut self, edits: u64) {
        if edits > self.committed {
            (self.committed, self.is_wake_due) = (edits, true);
            self.search_from.get_or_insert(0);
        }
        if self.limits_changed.take_if(|changed| *changed <= edits).is_some() {
            self.note_new_limits();
        }
    }

    /// Records that the last change of a quota item was one of limits.
    pub(super) fn note_limits_changed(&mut self) {
        self.limits_changed = Some(self.changed);
    }

    /// Whether this client's changes of limits are committed, so that views show them. If not, a
    /// transaction becomes due.
    pub(super) fn commit_limits(&mut self) -> bool {
        self.limits_changed.is_none_or(|edits| self.commit(edits))
    }

    /// Whether this many edits are committed. If not, a transaction becomes due.
    pub(in crate::client) fn commit(&mut self, edits: u64) -> bool {
        self.commit_wanted = self.commit_wanted.max(edits);
        edits <= self.committed
    }

    /// Whether a transaction is needed when `committed` edits are committed.
    pub(in crate::client) fn wants_commit(&self, committed: u64) -> bool {
        self.commit_wanted > committed
    }

    /// The number of edits after the last change of a quota item.
    pub(in crate::client) fn changed(&self) -> u64 {
        self.changed
    }

    /// Records a change of a quota item, after which there are this many edits.
    pub(super) fn note_changed(&mut self, edits: u64) {
        self.changed = edits;
    }

    /// Whether waiting tasks must run again. Clears the flag.
    pub(in crate::client) fn poll_wake(&mut self) -> bool {
        core::mem::take(&mut self.is_wake_due)
    }

    fn position(&self, account: impl Into<Figure>) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&account.into(), |entry| entry.account)
    }

    /// The entry of an account that was [required](Self::require) in this attempt.
    pub(super) fn entry(&self, account: impl Into<Figure>) -> &Entry {
        &self.entries[self.position(account).expect("the account was required")]
    }

    fn entry_mut(&mut self, account: impl Into<Figure>) -> &mut Entry {
        let at = self.position(account).expect("the account was required");
        &mut self.entries[at]
    }

    /// Checks that the table has what is needed of these accounts, and requests what it lacks.
    pub(super) fn require(
        &mut self,
        now: Instant,
        accounts: &[impl Into<Figure> + Copy],
        need: Need,
    ) -> Result<(), Unavailable> {
        self.uses += 1;
        let (mut result, mut is_any_missing) = (Ok(()), false);
        for account in accounts {
            let Ok(at) = self.position(*account) else {
                is_any_missing = true;
                continue;
            };
            let is_usable = self.is_usable(now, &self.entries[at], need);
            let entry = &mut self.entries[at];
            entry.used = self.uses;
            if is_usable {
                continue;
            }
            if entry.failed_at.take().is_some_and(|at| now < at.plus(VIEW_AGE)) {
                return Err(Unavailable::Failed);
            }
            (entry.is_wanted, result) = (true, Err(Unavailable::Pending));
            self.search_from.get_or_insert(at);
        }
        if is_any_missing {
            self.insert(accounts);
            return Err(Unavailable::Pending);
        }
        result
    }

    fn is_usable(&self, now: Instant, entry: &Entry, need: Need) -> bool {
        match (entry.view, need) {
            (None, _) => false,
            (Some(_), Need::Counters) => true,
            (Some(_), Need::Views(_))
                if matches!(entry.account, Figure::Usage(Account { id: 0, .. })) =>
            {
                true
            }
            (Some((root, at)), Need::Views(root_min)) => {
                root >= root_min.max(self.root_min)
                    && (root >= self.root || now < at.plus(VIEW_AGE))
            }
        }
    }

    /// Adds the accounts that are missing, as far as there is room.
    fn insert(&mut self, accounts: &[impl Into<Figure> + Copy]) {
        // A full table takes the accounts of one task at a time, which it then finds together.
        let may_evict = !self.entries.iter().any(|entry| entry.view.is_none() && entry.is_wanted);
        for account in accounts {
            let Err(at) = self.position(*account) else { continue };
            let len = self.entries.len();
            let free = match len < self.entries.capacity() {
                true => Some(len),
                false => may_evict.then(|| self.victim()).flatten(),
            };
            let Some(free) = free else { return };
            let entry = Entry { is_wanted: true, used: self.uses, ..Entry::new((*account).into()) };
            self.entries.grow_to(free + 1, || entry);
            self.entries[free] = entry;
            match free < at {
                true => self.entries[free..at].rotate_left(1),
                false => self.entries[at..=free].rotate_right(1),
            }
            self.search_from.get_or_insert(0);
        }
    }

    /// The least recently used entry that can be evicted. Without one, a transaction becomes due.
    fn victim(&mut self) -> Option<usize> {
        let is_idle = |entry: &Entry| {
            let is_clean = entry.changed <= self.committed;
            mutant!(AccountEvictedDirty => let is_clean = true);
            let is_read = entry.is_wanted || entry.refresh.is_some();
            is_clean && !is_read && entry.held == 0 && entry.used < self.uses
        };
        let idle = self.entries.iter().enumerate().filter(|(_, entry)| is_idle(entry));
        let victim = idle.min_by_key(|(_, entry)| entry.used).map(|(at, _)| at);
        if victim.is_none() {
            self.commit(self.changed);
        }
        victim
    }

    /// Records an applied change of an account's counter, after which there are `edits` edits.
    pub(super) fn record(&mut self, account: Figure, change: Usage, edits: u64) {
        self.changed = edits;
        let entry = self.entry_mut(account);
        (entry.own, entry.changed) = (entry.own.plus(change), edits);
        let mut is_due = false;
        for resource in Resource::ALL {
            for grown in [&mut entry.grown, &mut entry.grown_since_refresh] {
                let grown = &mut grown[resource as usize];
                *grown = grown.saturating_add_signed(resource.of(change));
            }
            // Begun at half of the allowance, a refresh seldom delays a task.
            let is_half_used = |(whole, _)| entry.grown[resource as usize] * 2 >= whole;
            is_due |=
                resource.of(change) > 0 && entry.allowance(resource).is_some_and(is_half_used);
        }
        if is_due {
            self.refresh(account);
        }
    }

    /// Begins a refresh, unless one is in progress or would gain nothing.
    pub(super) fn refresh(&mut self, account: impl Into<Figure>) {
        let entry = self.entry_mut(account);
        if entry.refresh.is_none() && entry.grown != [0; 2] {
            let edits = entry.changed;
            mutant!(ViewBeforeCommit => let edits = 0);
            (entry.refresh, entry.grown_since_refresh) = (Some(edits), [0; 2]);
            self.commit(edits);
            self.search_from.get_or_insert(0);
        }
    }

    /// Counts blocks against the limits of these accounts, until they are released.
    pub(super) fn hold(&mut self, accounts: &[Account], blocks: u64) {
        accounts.iter().for_each(|account| self.entry_mut(*account).held += blocks);
    }

    /// Releases blocks that were held.
    pub(super) fn release(&mut self, accounts: &[Account], blocks: u64) {
        accounts.iter().for_each(|account| self.entry_mut(*account).held -= blocks);
        self.is_wake_due = true;
    }
}
