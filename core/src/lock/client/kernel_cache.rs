//! Dentries, attributes and ACLs that the kernel caches under a lock, and their invalidation before
//! the lock is released.
//!
//! ```text
//!           grant_ttl             a revoke that ends read access
//! nothing ------------> cached --------------------------------------> invalidation due
//!    ^                     |                                                | poll_invalidation
//!    |     TTL expires     |                        TTL expires             v
//!    +---------------------+<--------------------------------------- invalidating
//!    +<---------------------------------------------------------------------+ invalidated
//! ```
//!
//! # Invariants
//!
//! * A cached entry or attribute is covered by the lock under which it was read, or has expired. So
//!   a lock stops covering reads only after the invalidation has finished or the last TTL has
//!   passed: a hung invalidation delays the lock, but not for ever.
//! * A TTL starts when the calling thread applies the reply, so [a margin is added](believed_for).
//! * A cached ACL has no TTL. The lock waits for its invalidation, which waits for no request.
//! * Under a new lock only attributes are cached, and [`BRIEF`]ly. Under a contended lock nothing
//!   is: a thread with such a reply often blocks next on a kernel lock whose holder waits for this
//!   lock, and could then not prove that it has applied the reply.
//! * Brief attributes and ACLs have their own invalidation, after the last user has left, so that
//!   no reply follows it.
//! * Expiring an entry can wait for an operation that waits for another lock, whose holder waits in
//!   the same way. So each invalidation of entries lengthens the time for which the lock must be
//!   held before entries are cached again. A hung invalidation sets it to the maximum.
//! * During an invalidation, operations use the lock as before, because it may wait for them. After
//!   grace only readers do, or a stream of renames would prolong it for ever.
//! * Grace lasts until the replies [have been applied](LockClient::heard). A thread that waits for
//!   a page may give no proof of that, and after grace no page is read.
//! * A renamed entry keeps its TTL ([`LockClient::believe_moved`]). A rename during a revoke is
//!   followed by another invalidation.

use super::{Limits, Lock, LockClient, LockName, Mode, Phase, Revoke};
use crate::list::List;
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// Minimum time for which a lock must be held before dentries are cached under it.
pub const CALM: Duration = Duration::from_millis(100);
/// Factor by which that time grows after each invalidation of dentries.
const UNREST: u32 = 4;
/// A backoff expires after this multiple of its duration without an invalidation.
const QUIET: u32 = 10;

/// The shortest nonzero TTL. The kernel may round it up to a few clock ticks.
pub const BRIEF: Duration = Duration::from_nanos(1);

/// Maximum delay until the calling thread applies a reply.
pub const LATE: Duration = Duration::from_millis(500);

/// How long the kernel may use a reply whose TTL is `valid`, counted from when it was built.
#[must_use]
pub fn believed_for(valid: Duration) -> Duration {
    valid.saturating_add(valid.min(LATE))
}

/// A request to the owner to invalidate the kernel's caches under a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recall {
    /// The lock.
    pub name: LockName,
    /// The invalidation's sequence number. A reply that is built before this number was issued and
    /// delivered afterwards must not be cached: see [`LockClient::recalled`].
    pub number: u64,
    /// Whether it includes dentries, whose invalidation can block.
    pub names: bool,
    /// If it invalidates only [pages](super::pages): the mode that covers those that may stay.
    pub pages: Option<Mode>,
}

/// The kernel's cached state under one lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Belief {
    /// When read access was granted.
    since: Instant,
    /// Dentries, whose invalidation may wait for operations, and attributes with the same TTL.
    lasting: Told,
    brief: Told,
    /// The kernel may have cached an ACL, which is invalidated together with `brief`.
    has_acls: bool,
}

#[derive(Debug, Clone, Copy)]
struct Told {
    /// When the TTL expires.
    until: Instant,
    /// The number of the invalidation in progress; 0 for none.
    recall: u64,
}

impl Told {
    const NOTHING: Told = Told::until(Instant(0));

    const fn until(until: Instant) -> Told {
        Told { until, recall: 0 }
    }

    fn awaits_recall(&self) -> bool {
        self.until > Instant(0) && self.recall == 0
    }
}

impl Belief {
    pub(super) const NONE: Belief = Belief::since(Instant(0));

    /// The empty state of a lock granted at `since`.
    pub(super) const fn since(since: Instant) -> Belief {
        Belief { since, lasting: Told::NOTHING, brief: Told::NOTHING, has_acls: false }
    }

    fn forget(&mut self) {
        *self = Belief::since(self.since);
    }
}

/// Per-lock backoff: how long a lock whose dentries were recently invalidated must be held before
/// dentries are cached again.
#[derive(Debug, Default)]
pub(super) struct Unrest {
    backoffs: Deque<Restless, 64>,
    /// Locks with any recent invalidation, and until when they count as contended.
    recalled: Deque<(LockName, Instant), 64>,
}

#[derive(Debug)]
struct Restless {
    name: LockName,
    calm: Duration,
    until: Instant,
}

impl Unrest {
    pub(super) fn calm(&self, now: Instant, name: &LockName) -> Duration {
        let found = self.backoffs.iter().find(|at| at.name == *name && at.until > now);
        found.map_or(CALM, |at| at.calm)
    }

    fn was_recalled(&self, now: Instant, name: &LockName) -> bool {
        self.recalled.iter().any(|(at, until)| at == name && *until > now)
    }

    fn note_recall(&mut self, now: Instant, name: LockName) {
        self.recalled.retain(|(at, until)| *at != name && *until > now);
        if self.recalled.is_full() {
            self.recalled.pop_front();
        }
        let until = now.plus(CALM.saturating_mul(QUIET));
        self.recalled.push_back((name, until)).expect("a full queue was popped");
    }

    fn note(&mut self, now: Instant, name: LockName, calm: Duration) {
        self.backoffs.retain(|at| at.name != name && at.until > now);
        if self.backoffs.is_full() {
            self.backoffs.pop_front();
        }
        let until = now.plus(calm.saturating_mul(QUIET));
        self.backoffs.push_back(Restless { name, calm, until }).expect("a full queue was popped");
    }
}

impl Lock {
    /// The cached state that `to` does not cover.
    fn belief_beyond(&self, to: Mode) -> Belief {
        let loses_read = self.mode.reads() && !to.reads();
        if loses_read && !is_active(Mutant::ReleaseWhileBelieved) {
            self.belief
        } else {
            Belief::NONE
        }
    }

    /// When all of that state expires, unless it is invalidated first.
    pub(super) fn believed_until(&self, to: Mode) -> Instant {
        self.belief_beyond(to).brief.until.max(self.recalled_until(to))
    }

    /// Whether the kernel may have cached an ACL that `to` does not cover.
    pub(super) fn has_acls_beyond(&self, to: Mode) -> bool {
        self.belief_beyond(to).has_acls && !is_active(Mutant::AclOutlivesLock)
    }

    /// When the dentries that `to` does not cover expire.
    pub(super) fn recalled_until(&self, to: Mode) -> Instant {
        self.belief_beyond(to).lasting.until
    }

    /// Whether a revoke waits for dentries to be invalidated.
    fn is_recalled(&self, now: Instant) -> bool {
        self.revoke.is_some_and(|revoke| self.recalled_until(revoke.to) > now)
    }

    pub(super) fn is_to_be_recalled(&self) -> bool {
        self.revoke.is_some_and(|Revoke { to, phase, .. }| {
            let Belief { lasting, brief, .. } = self.belief_beyond(to);
            let is_empty = matches!(phase, Phase::Emptying { .. }) && !self.users_beyond(to);
            lasting.awaits_recall() || (is_empty && brief.awaits_recall())
        })
    }
}

impl LockClient<'_> {
    /// Returns and records the TTL for data just read under the lock: [the full
    /// TTL](super::Limits), [`BRIEF`] (attributes only), or zero. Must be called before anything
    /// else happens to the lock.
    pub fn believe(&mut self, now: Instant, name: &LockName) -> Duration {
        let Limits { valid, believed, .. } = self.limits;
        let time = believed.max(believed_for(valid));
        if time.is_zero() || self.is_suspended(now) {
            return Duration::ZERO;
        }
        let Some(slot) = self.table.find(name) else { return Duration::ZERO };
        let lock = &mut self.locks[slot as usize];
        if !lock.mode.reads() {
            return Duration::ZERO;
        }
        let until = now.plus(time);
        self.cached_until = self.cached_until.max(until);
        let is_revoked = lock.revoke.is_some() && !is_active(Mutant::ValidityInRevoke);
        let is_new = now < lock.belief.since.plus(self.unrest.calm(now, name));
        let is_contended = is_revoked
            || lock.has_waiting_writer()
            || now < lock.belief.since.plus(CALM) && self.unrest.was_recalled(now, name);
        if valid.is_zero() || is_new || is_contended {
            // A reply without a TTL still needs the invalidation's reply barrier.
            self.recall_at_end(slot, until);
            return if is_contended { Duration::ZERO } else { BRIEF };
        }
        lock.belief.lasting.until = until;
        if is_active(Mutant::ValidityPastLease) { valid.saturating_mul(100) } else { valid }
    }

    /// Records that the kernel caches an ACL just read under the lock, or its absence.
    pub fn cache_acl(&mut self, now: Instant, name: &LockName) {
        let Limits { valid, believed, .. } = self.limits;
        let is_held = |slot: &u32| self.locks[*slot as usize].mode.reads();
        // With neither limit, no kernel carries out invalidations.
        if let Some(slot) = self.table.find(name).filter(is_held)
            && !(valid.is_zero() && believed.is_zero())
        {
            let cached = &mut self.locks[slot as usize].belief;
            cached.has_acls = true;
            let until = cached.brief.until.max(now.plus(BRIEF));
            self.recall_at_end(slot, until);
        }
    }

    /// Schedules an invalidation for when the lock's last user has left.
    fn recall_at_end(&mut self, slot: u32, until: Instant) {
        let lock = &mut self.locks[slot as usize];
        lock.belief.brief = Told::until(until);
        if let Some(revoke) = lock.revoke.as_mut().filter(|revoke| !revoke.to.reads()) {
            // The last phase has begun if this was the last user.
            revoke.disturbed = true;
            self.relist(slot);
        }
    }

    /// Records a rename: the dentry's TTL moves from one lock to another, or to the same.
    pub fn believe_moved(&mut self, now: Instant, from: &LockName, to: &LockName) {
        let until = |name| Some(self.locks[self.table.find(name)? as usize].belief.lasting.until);
        let is_cached = until(from).is_some_and(|until| until > now);
        let Some(slot) = self.table.find(to).filter(|_| is_cached) else { return };
        if is_active(Mutant::MovedNameKept) {
            return;
        }
        let until = now.plus(believed_for(self.limits.valid));
        self.locks[slot as usize].belief.lasting = Told::until(until);
        self.cached_until = self.cached_until.max(until);
        self.relist(slot);
    }

    /// The next invalidation for the owner to carry out.
    pub fn poll_recall(&mut self) -> Option<Recall> {
        let slot = self.recalls.pop_front(&mut self.in_recalls)?;
        let name = self.table.name(slot).expect("the lock is being revoked");
        if let pages @ Some(_) = self.locks[slot as usize].recall_pages() {
            self.relist(slot);
            return Some(Recall { name, number: self.invalidations, names: false, pages });
        }
        self.invalidations += 1;
        let cached = &mut self.locks[slot as usize].belief;
        let names = cached.lasting.awaits_recall();
        let ttl = if names { &mut cached.lasting } else { &mut cached.brief };
        ttl.recall = self.invalidations;
        self.relist(slot);
        Some(Recall { name, number: self.invalidations, names, pages: None })
    }

    /// The calling threads have applied the replies that this invalidation covers, so grace may
    /// end.
    pub fn heard(&mut self, now: Instant, recall: &Recall) {
        let Some(slot) = self.table.find(&recall.name) else { return };
        if let Some(revoke) = &mut self.locks[slot as usize].revoke {
            revoke.barrier_until = Instant(0);
            self.advance(now, slot);
        }
    }

    /// Number of invalidations issued. A reply built at a lower count must not be cached.
    #[must_use]
    pub fn recalled(&self) -> u64 {
        self.invalidations
    }

    /// Makes all replies that are built but not yet delivered uncacheable.
    pub fn disbelieve_unheard(&mut self) {
        self.invalidations += 1;
    }

    /// Whether dentries are being invalidated under any lock.
    #[must_use]
    pub fn is_recalling(&self, now: Instant) -> bool {
        let mut revoking = self.revoking.iter(&self.in_revoking);
        revoking.any(|slot| self.locks[slot as usize].is_recalled(now))
    }

    /// Whether dentries are being invalidated under this lock.
    #[must_use]
    pub fn is_recalled(&self, now: Instant, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].is_recalled(now))
    }

    /// Completes an invalidation. A superseded one has no effect.
    pub fn forgotten(&mut self, now: Instant, recall: &Recall) {
        let Some(slot) = self.table.find(&recall.name) else { return };
        if let Some(kept) = recall.pages {
            return self.pages_forgotten(now, slot, kept);
        }
        if recall.names {
            self.heard(now, recall);
        }
        let cached = &mut self.locks[slot as usize].belief;
        let ttl = if recall.names { &mut cached.lasting } else { &mut cached.brief };
        if ttl.recall == recall.number {
            if recall.names {
                let calm = self.unrest.calm(now, &recall.name).saturating_mul(UNREST);
                self.unrest.note(now, recall.name, calm.min(self.limits.calm_max));
            }
            *ttl = Told::NOTHING;
            cached.has_acls &= recall.names;
            self.unrest.note_recall(now, recall.name);
            self.advance(now, slot);
            self.trim(now);
        }
    }

    /// Ends the wait for a lock's dentries. An invalidation still in progress has hung, and sets
    /// the maximum backoff.
    pub(super) fn note_recall_over(&mut self, now: Instant, slot: u32) {
        if self.locks[slot as usize].belief.lasting.recall != 0 {
            let name = self.table.name(slot).expect("the lock is being revoked");
            self.unrest.note(now, name, self.limits.calm_max);
        }
    }

    /// Clears all cached state, because the kernel has unmounted the file system.
    pub fn all_forgotten(&mut self, now: Instant) {
        self.cached_until = Instant(0);
        for slot in 0..self.table.slots_end() {
            self.locks[slot as usize].belief.forget();
            self.locks[slot as usize].pages.forget(Mode::Null);
        }
        let mut next = self.revoking.front();
        while let Some(slot) = next {
            next = List::next(&self.in_revoking, slot);
            self.advance(now, slot);
        }
        self.trim(now);
    }

    /// When the last TTL expires, unless it is invalidated first.
    #[must_use]
    pub fn believed_until(&self) -> Instant {
        self.cached_until
    }
}
