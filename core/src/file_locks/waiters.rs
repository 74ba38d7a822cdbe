//! The requests that wait at the leader, and those to evaluate again after a change.
//!
//! Waiters for the same bytes, kind and [`Rank`] form a group in order of arrival. What blocks the
//! first of a group blocks all of it, so an unlock marks only the first as *due*. Handing a lock
//! to one of ten thousand waiters therefore takes logarithmic time.
//!
//! # Invariants
//!
//! * If a waiter could be granted, it is due, or an earlier waiter of its group is.
//! * A waiter's rank is never lower than its owner's locks require.

use super::message::{ClientOp, LeaderOp};
use super::table::LeaderTable;
use super::{Family, File, FileLock, Kind, Owner, Span};
use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use crate::indexed::{Indexed, Record};
use crate::list::NONE;
use crate::mutant;
use core::ops::{Index, RangeInclusive};

/// An answer, and the lock that it names.
pub(super) type Verdict = (LeaderOp, FileLock);

/// What the owner of a waiter has held since the request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// Nothing, so it is part of no cycle.
    Plain,
    /// Other bytes, for which other owners may be waiting.
    Holder,
    /// Some of the wanted bytes. Its own locks do not block it, so it is evaluated individually.
    Upgrader,
}

impl Rank {
    const ALL: [Rank; 3] = [Rank::Plain, Rank::Holder, Rank::Upgrader];

    pub(super) fn of(lock: &FileLock, held: &LeaderTable<'_>) -> Rank {
        if held.has(lock.file, lock.owner, lock.span) {
            Rank::Upgrader
        } else if held.has_any(lock.owner) {
            Rank::Holder
        } else {
            Rank::Plain
        }
    }
}

/// A request that waits for a lock, for a recall, for recovery, or for its answer to be sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waiter {
    pub(super) what: ClientOp,
    pub(super) request: u64,
    pub(super) lock: FileLock,
    pub(super) verdict: Option<Verdict>,
    rank: Rank,
    /// Its position in the order of arrival.
    seq: u64,
    /// It is to be evaluated again.
    is_due: bool,
    /// The last deadlock search that reached it, and the next waiter on that search's stack.
    search: u64,
    below: u32,
}

impl Waiter {
    fn is_blocked(&self) -> bool {
        self.what == ClientOp::Wait && self.verdict.is_none()
    }
}

/// A position among the waiters of one file, rank and kind: first byte, last byte, arrival.
type Place = (u64, u64, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// Blocked waiters.
    Group(File, Rank, Kind, Place),
    /// All, by whether they are blocked and by arrival.
    Arrival(File, bool, u64),
    Request(ClientId, u64),
    /// Blocked waiters, by first byte.
    Owner(Owner, Rank, File, u64),
    Due(u64),
    Answered(ClientId, u64),
}

impl Record for Waiter {
    type Key = Key;

    fn index_of(key: &Key) -> usize {
        match key {
            Key::Group(..) => 0,
            Key::Arrival(..) => 1,
            Key::Request(..) => 2,
            Key::Owner(..) => 3,
            Key::Due(_) | Key::Answered(..) => 4,
        }
    }

    fn key(&self, index: usize) -> Option<Key> {
        let Waiter { lock: FileLock { file, owner, kind, span, .. }, rank, seq, .. } = *self;
        let place = (span.first, span.last, seq);
        match index {
            0 => self.is_blocked().then_some(Key::Group(file, rank, kind, place)),
            1 => Some(Key::Arrival(file, self.is_blocked(), seq)),
            2 => Some(Key::Request(owner.client, self.request)),
            3 => self.is_blocked().then_some(Key::Owner(owner, rank, file, span.first)),
            _ if self.verdict.is_some() => Some(Key::Answered(owner.client, seq)),
            _ => self.is_due.then_some(Key::Due(seq)),
        }
    }

    fn reach(&self) -> u64 {
        self.lock.span.last
    }
}

fn arrivals(file: File, is_blocked: bool, from: u64) -> RangeInclusive<Key> {
    Key::Arrival(file, is_blocked, from)..=Key::Arrival(file, is_blocked, u64::MAX)
}

fn of_owner(owner: Owner, first: Rank, last: Rank) -> RangeInclusive<Key> {
    Key::Owner(owner, first, File::MIN, 0)..=Key::Owner(owner, last, File::MAX, u64::MAX)
}

/// The waiters. Queries return slots.
pub(super) struct Waiters<'m> {
    table: Indexed<'m, Waiter, 5>,
    arrivals: u64,
    searches: u64,
}

impl<'m> Waiters<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, capacity: u32) -> Result<Self, ArenaFull> {
        Ok(Waiters { table: Indexed::carve(arena, capacity)?, arrivals: 0, searches: 0 })
    }

    pub(super) fn clear(&mut self) {
        self.table.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Describes a request that has just arrived, without adding it.
    pub(super) fn arrive(
        &mut self,
        what: ClientOp,
        request: u64,
        lock: FileLock,
        rank: Rank,
    ) -> Waiter {
        self.arrivals += 1;
        let seq = self.arrivals;
        Waiter { what, request, lock, verdict: None, rank, seq, is_due: false, search: 0, below: 0 }
    }

    /// Adds a waiter; returns whether there was room.
    pub(super) fn push(&mut self, waiter: Waiter, is_due: bool) -> bool {
        self.table.insert(Waiter { is_due, ..waiter }).is_some()
    }

    /// Removes a waiter. It may have been due in place of its group, so the next becomes due.
    pub(super) fn remove(&mut self, slot: u32) -> Waiter {
        let waiter = self.table.remove(slot);
        mutant!(CancelWakesNoWaiter => return waiter);
        if waiter.is_blocked() {
            self.wake_group(&waiter);
        }
        waiter
    }

    /// Records the answer to a waiter. The next of its group becomes due.
    pub(super) fn answer(&mut self, slot: u32, verdict: Verdict) {
        let waiter = self[slot];
        self.table.update(slot, |waiter| waiter.verdict = Some(verdict));
        if waiter.is_blocked() {
            self.wake_group(&waiter);
        }
    }

    /// Gives all unanswered waiters of a file the same answer.
    pub(super) fn answer_file(&mut self, file: File, what: LeaderOp) {
        self.update_file(file, |waiter| _ = waiter.verdict.get_or_insert((what, waiter.lock)));
    }

    /// Makes all waiters of a file due.
    pub(super) fn wake_file(&mut self, file: File) {
        self.update_file(file, |waiter| waiter.is_due = true);
    }

    fn update_file(&mut self, file: File, change: impl Fn(&mut Waiter)) {
        for is_blocked in [false, true] {
            let mut from = 0;
            while let Some(slot) = self.table.first(arrivals(file, is_blocked, from)) {
                from = self[slot].seq + 1;
                self.table.update(slot, &change);
            }
        }
    }

    /// The first blocked waiter of this rank and kind from `from` on that overlaps the span.
    fn overlapping(&self, of: (File, Rank, Kind), span: Span, from: Place) -> Option<u32> {
        let key = |place| Key::Group(of.0, of.1, of.2, place);
        self.table.reaching(key(from)..=key((span.last, u64::MAX, u64::MAX)), span.first).next()
    }

    /// Bytes have become available: makes the first of each group that wants any of them due.
    pub(super) fn wake(&mut self, file: File, span: Span) {
        for rank in Rank::ALL {
            for kind in [Kind::Shared, Kind::Exclusive] {
                let mut from = (0, 0, 0);
                while let Some(slot) = self.overlapping((file, rank, kind), span, from) {
                    let Waiter { lock, seq, .. } = self[slot];
                    let next = if rank == Rank::Upgrader { seq + 1 } else { u64::MAX };
                    from = (lock.span.first, lock.span.last, next);
                    self.table.update(slot, |waiter| waiter.is_due = true);
                }
            }
        }
    }

    /// Makes the first of the group due that a waiter has just left.
    fn wake_group(&mut self, left: &Waiter) {
        mutant!(GrantWakesNoWaiter => return);
        let FileLock { file, kind, span, .. } = left.lock;
        let key = |seq| Key::Group(file, left.rank, kind, (span.first, span.last, seq));
        if let Some(slot) = self.table.first(key(0)..=key(u64::MAX)) {
            self.table.update(slot, |waiter| waiter.is_due = true);
        }
    }

    /// An owner has acquired a lock: raises the ranks of its own waiters.
    pub(super) fn note_acquired(&mut self, lock: &FileLock) {
        let FileLock { file, owner, span, .. } = *lock;
        if self.table.first(of_owner(owner, Rank::Plain, Rank::Upgrader)).is_none() {
            return;
        }
        while let Some(slot) = self.table.first(of_owner(owner, Rank::Plain, Rank::Plain)) {
            self.raise(slot, Rank::Holder);
        }
        let key = |first| Key::Owner(owner, Rank::Holder, file, first);
        loop {
            let found = self.table.reaching(key(0)..=key(span.last), span.first).next();
            let Some(slot) = found else { break };
            self.raise(slot, Rank::Upgrader);
        }
        // If it blocks an owner that holds something, the lock may have closed a cycle.
        if self.blocks_a_holder(lock) {
            let keys = of_owner(owner, Rank::Holder, Rank::Upgrader);
            for skip in 0..self.table.count(keys.clone()) {
                let slot = self.table.nth(keys.clone(), skip).expect("it was counted");
                self.table.update(slot, |waiter| waiter.is_due = true);
            }
        }
    }

    fn raise(&mut self, slot: u32, rank: Rank) {
        let before = self[slot];
        self.table.update(slot, |waiter| (waiter.rank, waiter.is_due) = (rank, true));
        self.wake_group(&before);
    }

    /// Whether a lock conflicts with a waiter of another owner that holds something.
    fn blocks_a_holder(&self, lock: &FileLock) -> bool {
        let mut classes = [Rank::Holder, Rank::Upgrader].into_iter().flat_map(|rank| {
            lock.kind.conflicts().iter().map(move |kind| (lock.file, rank, *kind))
        });
        classes.any(|class| {
            let mut from = (0, 0, 0);
            while let Some(slot) = self.overlapping(class, lock.span, from) {
                let Waiter { lock: FileLock { owner, span, .. }, seq, .. } = self[slot];
                if owner != lock.owner {
                    return true;
                }
                from = (span.first, span.last, seq + 1);
            }
            false
        })
    }

    /// Whether waiting for a lock would close a cycle of owners that wait for each other. Visits
    /// only the waiters that the lock's holders depend on, each once.
    pub(super) fn is_deadlock(&mut self, lock: &FileLock, held: &LeaderTable<'_>) -> bool {
        if lock.file.family == Family::Flock || !held.has_any(lock.owner) {
            return false;
        }
        self.searches += 1;
        let (search, mut top, mut wanted) = (self.searches, NONE, *lock);
        loop {
            for conflicting in held.conflicts(wanted) {
                if conflicting.owner == lock.owner {
                    return true;
                }
                let keys = of_owner(conflicting.owner, Rank::Plain, Rank::Upgrader);
                let mut skip = 0;
                // All waiters of an owner are pushed together, so a visited one ends the loop.
                while let Some(slot) = self.table.nth(keys.clone(), skip)
                    && self[slot].search != search
                {
                    self.table.update(slot, |waiter| (waiter.search, waiter.below) = (search, top));
                    (top, skip) = (slot, skip + 1);
                }
            }
            let Some(waiter) = self.table.get(top) else { return false };
            (wanted, top) = (waiter.lock, waiter.below);
        }
    }

    /// The waiters that have no answer yet.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Waiter> {
        self.table.iter().filter(|waiter| waiter.verdict.is_none())
    }

    /// Whether any waiter is due.
    pub(super) fn has_due(&self) -> bool {
        self.table.first(Key::Due(0)..=Key::Due(u64::MAX)).is_some()
    }

    /// The earliest waiter that is due. It is then no longer due.
    pub(super) fn pop_due(&mut self) -> Option<u32> {
        let slot = self.table.first(Key::Due(0)..=Key::Due(u64::MAX))?;
        self.table.update(slot, |waiter| waiter.is_due = false);
        Some(slot)
    }

    /// The earliest answered waiter of the first client in this range that has one.
    pub(super) fn answered(&self, clients: RangeInclusive<ClientId>) -> Option<u32> {
        let (first, last) = clients.into_inner();
        self.table.first(Key::Answered(first, 0)..=Key::Answered(last, u64::MAX))
    }

    /// A waiter of a client whose request number is in the range.
    pub(super) fn of_client(&self, client: ClientId, requests: RangeInclusive<u64>) -> Option<u32> {
        let (first, last) = requests.into_inner();
        self.table.first(Key::Request(client, first)..=Key::Request(client, last))
    }

    /// Whether a file has any waiter, answered or not.
    pub(super) fn has_file(&self, file: File) -> bool {
        let keys = Key::Arrival(file, false, 0)..=Key::Arrival(file, true, u64::MAX);
        self.table.first(keys).is_some()
    }

    /// The number of blocked waiters of a file.
    pub(super) fn count_blocked(&self, file: File) -> u32 {
        self.table.count(arrivals(file, true, 0))
    }

    /// The lock wanted by the blocked waiter of a file that arrived after `skip` others.
    pub(super) fn nth_blocked(&self, file: File, skip: u32) -> Option<&FileLock> {
        self.table.nth(arrivals(file, true, 0), skip).map(|slot| &self[slot].lock)
    }
}

impl Index<u32> for Waiters<'_> {
    type Output = Waiter;

    fn index(&self, slot: u32) -> &Waiter {
        &self.table[slot]
    }
}
