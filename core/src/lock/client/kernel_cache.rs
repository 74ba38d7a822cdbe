//! Dentries, attributes and ACLs that the kernel caches under a lock, and their invalidation before
//! the lock is released.
//!
//! The kernel answers from a reply until its *TTL* (time to live) ends, without asking the mount.
//! So each TTL is recorded with the lock under which the reply was read. An *invalidation* tells
//! the kernel to forget early. See `docs/internals/mount/metadata-cache.md`.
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
//! * A TTL starts when the calling thread applies the reply, so [a margin is
//!   added](cache_lifetime).
//! * A cached ACL or listing has no TTL, and a starved thread can start one at any time. So the
//!   lock waits for a last invalidation, which takes a bounded time.
//! * Under a new lock only attributes are cached, and [`BRIEF`]ly. Under a contended lock nothing
//!   is: a thread with such a reply often blocks next on a kernel lock whose holder waits for this
//!   lock, and could then not prove that it has applied the reply. The exception is
//!   [`LockClient::grant_getattr_ttl`].
//! * A read lock that a tree walk uses is not new, unless it was contended recently.
//! * Brief attributes and ACLs have their own invalidation, after the last user has left, so that
//!   no reply follows it.
//! * Expiring an entry can wait for an operation that waits for another lock, whose holder waits in
//!   the same way. So each invalidation of entries lengthens the time for which the lock must be
//!   held before entries are cached again. A hung invalidation sets it to the maximum.
//! * During an invalidation, operations use the lock as before, because it may wait for them. After
//!   grace only readers do, or a stream of renames would prolong it for ever.
//! * Grace lasts until the replies [have been applied](LockClient::replies_applied). A thread that
//!   waits for a page may give no proof of that, and after grace no page is read.
//! * A renamed entry keeps its TTL ([`LockClient::move_ttl`]). A rename during a revoke is
//!   followed by another invalidation.

use super::{Limits, Lock, LockClient, LockName, Mode, Phase, Revoke};
use crate::format::Ino;
use crate::format::wire::message::Exclusions;
use crate::list::List;
use crate::mutant;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// Minimum time for which a lock must be held before dentries are cached under it.
pub const HOLD_TIME_MIN: Duration = Duration::from_millis(100);
/// Factor by which that time grows after each invalidation of dentries.
const BACKOFF_FACTOR: u32 = 4;
/// A backoff expires after this multiple of its duration without an invalidation.
const BACKOFF_EXPIRY_FACTOR: u32 = 10;

/// The shortest nonzero TTL. The kernel may round it up to a few clock ticks.
pub const BRIEF: Duration = Duration::from_nanos(1);

/// The delay that a lock allows for until the calling thread applies a reply. The owner deals with
/// later ones in the last invalidation.
pub const REPLY_DELAY_MAX: Duration = Duration::from_millis(500);

/// The time for which the kernel may use a reply with this TTL, counted from when it was built.
#[must_use]
pub fn cache_lifetime(reply_ttl: Duration) -> Duration {
    reply_ttl.saturating_add(reply_ttl.min(REPLY_DELAY_MAX))
}

/// A request to the owner to invalidate the kernel's caches under a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Invalidation {
    /// The lock.
    pub name: LockName,
    /// The invalidation's sequence number. A reply that is built before this number was issued and
    /// delivered afterwards must not be cached: see [`LockClient::invalidations`].
    pub number: u64,
    /// Whether it includes dentries, whose invalidation can block.
    pub includes_entries: bool,
    /// If it invalidates only [pages](super::pages): the mode that covers those that may stay.
    pub pages: Option<Mode>,
    /// The inodes of the group that the lock does not cover.
    pub excluded: Exclusions,
}

impl Invalidation {
    /// Whether it applies to what is cached of this inode, or of the entries of this directory.
    #[must_use]
    pub fn covers(&self, ino: Ino) -> bool {
        self.name == LockName::single(ino)
            || self.name == LockName::inode(ino) && !self.excluded.contains(ino)
    }
}

/// The kernel's cached state under one lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct CachedState {
    /// The time at which read access was granted.
    since: Instant,
    /// Dentries, whose invalidation may wait for operations, and attributes with the same TTL.
    lasting: Ttl,
    brief: Ttl,
    /// The kernel may have cached something that no time bounds. It is invalidated with `brief`.
    has_unbounded: bool,
}

#[derive(Debug, Clone, Copy)]
struct Ttl {
    /// The expiry time of the TTL.
    until: Instant,
    /// The number of the invalidation in progress; 0 for none.
    invalidation: u64,
}

impl Ttl {
    const NOTHING: Ttl = Ttl::until(Instant(0));

    const fn until(until: Instant) -> Ttl {
        Ttl { until, invalidation: 0 }
    }

    fn needs_invalidation(&self) -> bool {
        self.until > Instant(0) && self.invalidation == 0
    }
}

impl CachedState {
    pub(super) const NONE: CachedState = CachedState::since(Instant(0));

    /// The empty state of a lock granted at `since`.
    pub(super) const fn since(since: Instant) -> CachedState {
        CachedState { since, lasting: Ttl::NOTHING, brief: Ttl::NOTHING, has_unbounded: false }
    }

    /// The state as the fields of a handover record, without invalidations in progress.
    pub(super) fn fields(&self) -> [u64; 4] {
        [self.since.0, self.lasting.until.0, self.brief.until.0, self.has_unbounded.into()]
    }

    /// The inverse of [`fields`](Self::fields).
    pub(super) fn of_fields([since, lasting, brief, has_unbounded]: [u64; 4]) -> CachedState {
        let [lasting, brief] = [lasting, brief].map(|until| Ttl::until(Instant(until)));
        CachedState { since: Instant(since), lasting, brief, has_unbounded: has_unbounded != 0 }
    }

    fn clear(&mut self) {
        *self = CachedState::since(self.since);
    }
}

/// Per-lock backoff: how long a lock whose dentries were recently invalidated must be held before
/// dentries are cached again.
#[derive(Debug, Default)]
pub(super) struct CacheBackoff {
    backoffs: Deque<Backoff, 64>,
    /// Locks with any recent invalidation, and until when they count as contended.
    contended: Deque<(LockName, Instant), 64>,
}

#[derive(Debug)]
struct Backoff {
    name: LockName,
    hold_time: Duration,
    until: Instant,
}

impl CacheBackoff {
    pub(super) fn hold_time(&self, now: Instant, name: &LockName) -> Duration {
        self.find(now, name).map_or(HOLD_TIME_MIN, |backoff| backoff.hold_time)
    }

    /// The lock's backoff, unless it has expired.
    fn find(&self, now: Instant, name: &LockName) -> Option<&Backoff> {
        self.backoffs.iter().find(|backoff| backoff.name == *name && backoff.until > now)
    }

    fn is_contended(&self, now: Instant, name: &LockName) -> bool {
        self.contended.iter().any(|(lock, until)| lock == name && *until > now)
    }

    fn note_invalidation(&mut self, now: Instant, name: LockName) {
        self.contended.retain(|(lock, until)| *lock != name && *until > now);
        if self.contended.is_full() {
            self.contended.pop_front();
        }
        let until = now.plus(HOLD_TIME_MIN.saturating_mul(BACKOFF_EXPIRY_FACTOR));
        self.contended.push_back((name, until)).expect("a full queue was popped");
    }

    fn set_hold_time(&mut self, now: Instant, name: LockName, hold_time: Duration) {
        self.backoffs.retain(|backoff| backoff.name != name && backoff.until > now);
        if self.backoffs.is_full() {
            self.backoffs.pop_front();
        }
        let until = now.plus(hold_time.saturating_mul(BACKOFF_EXPIRY_FACTOR));
        self.backoffs
            .push_back(Backoff { name, hold_time, until })
            .expect("a full queue was popped");
    }
}

impl Lock {
    /// The cached state that `to` does not cover.
    fn cached_beyond(&self, to: Mode) -> CachedState {
        mutant!(ReleaseWhileKernelCached => return CachedState::NONE);
        let loses_read = self.mode.reads() && !to.reads();
        if loses_read { self.cached } else { CachedState::NONE }
    }

    /// The expiry time of all of that state, unless it is invalidated first.
    pub(super) fn cached_until(&self, to: Mode) -> Instant {
        self.cached_beyond(to).brief.until.max(self.entries_cached_until(to))
    }

    /// Whether the kernel may have cached something that no time bounds, and `to` does not cover.
    pub(super) fn has_unbounded_beyond(&self, to: Mode) -> bool {
        mutant!(AclOutlivesLock => return false);
        self.cached_beyond(to).has_unbounded
    }

    /// The expiry time of the dentries that `to` does not cover.
    pub(super) fn entries_cached_until(&self, to: Mode) -> Instant {
        self.cached_beyond(to).lasting.until
    }

    /// Whether a revoke waits for dentries to be invalidated.
    fn is_invalidating_entries(&self, now: Instant) -> bool {
        self.revoke.is_some_and(|revoke| self.entries_cached_until(revoke.to) > now)
    }

    /// Whether a revoke needs an invalidation that has not begun. That of dentries is due at once,
    /// and that of brief attributes when the last user has left.
    pub(super) fn needs_invalidation(&self) -> bool {
        self.revoke.is_some_and(|Revoke { to, phase, .. }| {
            let CachedState { lasting, brief, .. } = self.cached_beyond(to);
            let is_empty = matches!(phase, Phase::Drain { .. }) && !self.users_beyond(to);
            lasting.needs_invalidation() || (is_empty && brief.needs_invalidation())
        })
    }
}

impl LockClient<'_> {
    /// Returns and records the TTL for data just read under the lock: [the full
    /// TTL](super::Limits), [`BRIEF`] (attributes only), or zero. Must be called before anything
    /// else happens to the lock.
    pub fn grant_ttl(&mut self, now: Instant, name: &LockName) -> Duration {
        let Limits { ttl, brief_lifetime, .. } = self.limits;
        let lifetime = brief_lifetime.max(cache_lifetime(ttl));
        if lifetime.is_zero() || self.is_suspended(now) {
            return Duration::ZERO;
        }
        let Some(slot) = self.table.find(name) else { return Duration::ZERO };
        let lock = &mut self.locks[slot as usize];
        if !lock.mode.reads() {
            return Duration::ZERO;
        }

        let until = now.plus(lifetime);
        self.cached_until = self.cached_until.max(until);

        // A lock that will probably go soon gets no dentries, whose invalidation can block.
        let is_revoked = lock.revoke.is_some();
        mutant!(TtlInRevoke => let is_revoked = false);
        let is_new = now < lock.cached.since.plus(self.backoff.hold_time(now, name));
        let is_just_granted = now < lock.cached.since.plus(HOLD_TIME_MIN);
        let is_contended = is_revoked
            || lock.has_waiting_writer()
            || (is_just_granted && self.backoff.is_contended(now, name));
        if ttl.is_zero() || is_new || is_contended {
            // A reply without a TTL still needs the invalidation's reply barrier.
            self.invalidate_after_drain(slot, until);
            return if is_contended { Duration::ZERO } else { BRIEF };
        }

        lock.cached.lasting.until = until;
        mutant!(TtlPastLease => return ttl.saturating_mul(100));
        ttl
    }

    /// Whether the kernel's caches under the lock were invalidated recently.
    #[must_use]
    pub fn was_contended(&self, now: Instant, name: &LockName) -> bool {
        self.backoff.find(now, name).is_some() || self.backoff.is_contended(now, name)
    }

    /// Whether the lock covers reads, and is not being revoked.
    #[must_use]
    pub fn is_settled(&self, name: &LockName) -> bool {
        let lock = self.table.find(name).map(|slot| &self.locks[slot as usize]);
        lock.is_some_and(|lock| lock.mode.reads() && lock.revoke.is_none())
    }

    /// As [`grant_ttl`](Self::grant_ttl), for a listing of a tree walk. That uses most locks only
    /// while they are new, and would look up every name again.
    pub fn grant_listing_ttl(&mut self, now: Instant, name: &LockName) -> Duration {
        if let Some(slot) = self.table.find(name)
            && self.locks[slot as usize].mode == Mode::Read
            && now < self.locks[slot as usize].cached.since.plus(HOLD_TIME_MIN)
            && !self.was_contended(now, name)
        {
            self.locks[slot as usize].cached.since = Instant(0);
        }
        self.grant_ttl(now, name)
    }

    /// Records that the kernel caches something just read under the lock that no time bounds: an
    /// ACL, its absence, a listing, or any reply whose thread may be starved.
    pub fn require_invalidation(&mut self, now: Instant, name: &LockName) {
        let Limits { ttl, brief_lifetime, .. } = self.limits;
        let is_held = |slot: &u32| self.locks[*slot as usize].mode.reads();
        // With neither limit, no kernel carries out invalidations.
        if let Some(slot) = self.table.find(name).filter(is_held)
            && !(ttl.is_zero() && brief_lifetime.is_zero())
        {
            let cached = &mut self.locks[slot as usize].cached;
            cached.has_unbounded = true;
            let until = cached.brief.until.max(now.plus(BRIEF));
            self.invalidate_after_drain(slot, until);
        }
    }

    /// As [`grant_ttl`](Self::grant_ttl), for GETATTR. Without a TTL, each call that changes a
    /// shared directory would ask for its attributes two or three times.
    pub fn grant_getattr_ttl(&mut self, now: Instant, name: &LockName) -> Duration {
        let is_cached = !(self.limits.ttl.is_zero() && self.limits.brief_lifetime.is_zero());
        // This schedules the invalidation of brief attributes, even if it returns no TTL.
        let ttl = self.grant_ttl(now, name);
        if is_cached && self.is_used_by_one_thread(now, name) { ttl.max(BRIEF) } else { ttl }
    }

    /// Schedules an invalidation for when the lock's last user has left.
    fn invalidate_after_drain(&mut self, slot: u32, until: Instant) {
        let lock = &mut self.locks[slot as usize];
        lock.cached.brief = Ttl::until(until);
        if let Some(revoke) = lock.revoke.as_mut().filter(|revoke| !revoke.to.reads()) {
            // The last phase has begun if this was the last user.
            revoke.disturbed = true;
            self.relist(slot);
        }
    }

    /// Records a rename: the dentry's TTL moves from one lock to another, or to the same.
    pub fn move_ttl(&mut self, now: Instant, from: &LockName, to: &LockName) {
        let until = |name| Some(self.locks[self.table.find(name)? as usize].cached.lasting.until);
        let is_cached = until(from).is_some_and(|until| until > now);
        if !is_cached {
            return;
        }
        let Some(slot) = self.table.find(to) else { return };
        mutant!(MovedNameKept => return);

        let until = now.plus(cache_lifetime(self.limits.ttl));
        self.locks[slot as usize].cached.lasting = Ttl::until(until);
        self.cached_until = self.cached_until.max(until);
        self.relist(slot);
    }

    /// The next invalidation for the owner to carry out.
    pub fn poll_invalidation(&mut self) -> Option<Invalidation> {
        let slot = self.to_invalidate.pop_front(&mut self.in_to_invalidate)?;
        let name = self.table.name(slot).expect("the lock is being revoked");
        let excluded = self.exclusions(&name);

        if let pages @ Some(_) = self.locks[slot as usize].start_page_invalidation() {
            self.relist(slot);
            return Some(Invalidation {
                name,
                number: self.invalidations,
                includes_entries: false,
                pages,
                excluded,
            });
        }

        // The new number keeps the replies that are on their way from being cached.
        self.invalidations += 1;
        let cached = &mut self.locks[slot as usize].cached;
        let includes_entries = cached.lasting.needs_invalidation();
        let ttl = if includes_entries { &mut cached.lasting } else { &mut cached.brief };
        ttl.invalidation = self.invalidations;
        self.relist(slot);

        Some(Invalidation {
            name,
            number: self.invalidations,
            includes_entries,
            pages: None,
            excluded,
        })
    }

    /// The calling threads have applied the replies that this invalidation covers, so grace may
    /// end.
    pub fn replies_applied(&mut self, now: Instant, request: &Invalidation) {
        let Some(slot) = self.table.find(&request.name) else { return };
        if let Some(revoke) = &mut self.locks[slot as usize].revoke {
            revoke.barrier_until = Instant(0);
            self.advance(now, slot);
        }
    }

    /// Number of invalidations issued. A reply built at a lower count must not be cached.
    #[must_use]
    pub fn invalidations(&self) -> u64 {
        self.invalidations
    }

    /// Makes all replies that are built but not yet delivered uncacheable.
    pub fn expire_pending_replies(&mut self) {
        self.invalidations += 1;
    }

    /// Whether dentries are being invalidated under any lock.
    #[must_use]
    pub fn is_invalidating_any_entries(&self, now: Instant) -> bool {
        let mut revoking = self.revoking.iter(&self.in_revoking);
        revoking.any(|slot| self.locks[slot as usize].is_invalidating_entries(now))
    }

    /// Whether dentries are being invalidated under this lock.
    #[must_use]
    pub fn is_invalidating_entries(&self, now: Instant, name: &LockName) -> bool {
        self.table
            .find(name)
            .is_some_and(|slot| self.locks[slot as usize].is_invalidating_entries(now))
    }

    /// Completes an invalidation. A superseded one has no effect.
    pub fn invalidated(&mut self, now: Instant, request: &Invalidation) {
        let Some(slot) = self.table.find(&request.name) else { return };
        if let Some(kept) = request.pages {
            return self.pages_invalidated(now, slot, kept);
        }
        if request.includes_entries {
            self.replies_applied(now, request);
        }

        // If more was cached since this invalidation began, another one follows.
        let cached = &mut self.locks[slot as usize].cached;
        let ttl = if request.includes_entries { &mut cached.lasting } else { &mut cached.brief };
        if ttl.invalidation != request.number {
            return;
        }
        *ttl = Ttl::NOTHING;

        if request.includes_entries {
            let longer = self.backoff.hold_time(now, &request.name).saturating_mul(BACKOFF_FACTOR);
            self.backoff.set_hold_time(now, request.name, longer.min(self.limits.backoff_max));
        } else {
            cached.has_unbounded = false;
        }
        self.backoff.note_invalidation(now, request.name);

        self.advance(now, slot);
        self.trim(now);
    }

    /// Ends the wait for a lock's dentries. An invalidation still in progress has hung, and sets
    /// the maximum backoff.
    pub(super) fn end_entry_invalidation(&mut self, now: Instant, slot: u32) {
        if self.locks[slot as usize].cached.lasting.invalidation != 0 {
            let name = self.table.name(slot).expect("the lock is being revoked");
            self.backoff.set_hold_time(now, name, self.limits.backoff_max);
        }
    }

    /// Clears all cached state, because the kernel has unmounted the file system.
    pub fn all_invalidated(&mut self, now: Instant) {
        self.cached_until = Instant(0);
        for slot in 0..self.table.slots_end() {
            self.locks[slot as usize].cached.clear();
            self.locks[slot as usize].pages.retain(Mode::Null);
        }

        let mut next = self.revoking.front();
        while let Some(slot) = next {
            next = List::next(&self.in_revoking, slot);
            self.advance(now, slot);
        }
        self.trim(now);
    }

    /// The expiry time of the last TTL, unless it is invalidated first.
    #[must_use]
    pub fn cached_until(&self) -> Instant {
        self.cached_until
    }
}
