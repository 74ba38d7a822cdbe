//! Entries, attributes and ACLs that the kernel caches under a lock, and their recall before the
//! lock is released.
//!
//! ```text
//!              believe                a revoke that leaves no reading
//!   nothing ------------> believed ------------------------------------> to be recalled
//!      ^                     |                                                | poll_recall
//!      |   its time is over  |                        its time is over        v
//!      +---------------------+<---------------------------------------- recalled
//!      +<---------------------------------------------------------------------+ forgotten
//! ```
//!
//! # Invariants
//!
//! * A cached entry or attribute is covered by the lock under which it was read, or has expired. So
//!   a lock stops covering reads only after the recall has finished or the last TTL has passed: a
//!   recall that hangs delays the lock, but not for ever.
//! * A TTL starts when the calling thread applies the reply, so it [counts for more](believed_for).
//! * A cached ACL has no TTL. The lock waits for its recall, which waits for no request.
//! * Under a new lock only attributes are cached, and [`BRIEF`]ly. Under a lock that is contended
//!   nothing is: a thread with such a reply often blocks next on a kernel lock whose holder waits
//!   for this lock, and could then not prove that it has applied the reply.
//! * Brief attributes and ACLs have their own recall, after the last user has left, so that no
//!   reply follows it.
//! * Expiring an entry can wait for an operation that waits for another lock, whose holder waits in
//!   the same way. So each recall of entries lengthens the time for which the lock must be held
//!   before entries are cached again. A recall that hangs sets it to the maximum.
//! * During a recall, operations use the lock as before, because the recall may wait for them.
//!   After grace only readers do, or a stream of renames would prolong the recall for ever.
//! * Grace lasts until the replies [have been applied](LockClient::heard). A thread that waits for
//!   a page may give no proof of that, and after grace no page is read.
//! * A renamed entry keeps its TTL ([`LockClient::believe_moved`]). A rename during a revoke is
//!   followed by another recall.

use super::{Limits, Lock, LockClient, LockName, Mode, Phase, Revoke};
use crate::list::List;
use crate::mutant::{Mutant, is_active};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// How long a lock must have been held before names may be believed under it.
pub const CALM: Duration = Duration::from_millis(100);
/// How much longer it must be held the next time, if names had to be recalled.
const UNREST: u32 = 4;
/// After how many such times without a recall that is forgotten.
const QUIET: u32 = 10;

/// As short as can be said. The believer may take it for longer, like for some ticks of his clock.
pub const BRIEF: Duration = Duration::from_nanos(1);

/// So late an answer may be heard.
pub const LATE: Duration = Duration::from_millis(500);

/// When nobody goes by an answer any more that holds for so long.
#[must_use]
pub fn believed_for(valid: Duration) -> Duration {
    valid.saturating_add(valid.min(LATE))
}

/// Something the owner is to have forgotten: all that was told under this lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recall {
    /// The lock.
    pub name: LockName,
    /// Which recall it is. What was answered before the first of a number may not be believed by
    /// who hears the answer after it: see [`LockClient::recalled`].
    pub number: u64,
    /// Whether there are names among it. To forget these may take a while.
    pub names: bool,
    /// If it is one of [pages](super::pages), and of nothing else: what covers those that may stay.
    pub pages: Option<Mode>,
}

/// What is believed under a lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Belief {
    /// The right to read has been there since then.
    since: Instant,
    /// Names, whose forgetting may wait for operations, and attributes that hold as long.
    lasting: Told,
    brief: Told,
    /// The kernel may have cached an ACL, which the recall of `brief` invalidates.
    has_acls: bool,
}

#[derive(Debug, Clone, Copy)]
struct Told {
    /// Until when it may be believed.
    until: Instant,
    /// The recall that is at work; 0 for none.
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

    /// Nothing, under a lock that was granted at this time.
    pub(super) const fn since(since: Instant) -> Belief {
        Belief { since, lasting: Told::NOTHING, brief: Told::NOTHING, has_acls: false }
    }

    fn forget(&mut self) {
        *self = Belief::since(self.since);
    }
}

/// Locks under which names had to be recalled lately, and how long each must be held before names
/// may be believed under it again.
#[derive(Debug, Default)]
pub(super) struct Unrest {
    backoffs: Deque<Restless, 64>,
    /// Locks with any recall lately, and until when they count as contended.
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
        self.recalled.push_back((name, until)).expect("there is room");
    }

    fn note(&mut self, now: Instant, name: LockName, calm: Duration) {
        self.backoffs.retain(|at| at.name != name && at.until > now);
        if self.backoffs.is_full() {
            self.backoffs.pop_front();
        }
        let until = now.plus(calm.saturating_mul(QUIET));
        self.backoffs.push_back(Restless { name, calm, until }).expect("there is room");
    }
}

impl Lock {
    /// What is believed that `to` doesn't cover.
    fn belief_beyond(&self, to: Mode) -> Belief {
        let forgets = self.mode.reads() && !to.reads();
        if forgets && !is_active(Mutant::ReleaseWhileBelieved) { self.belief } else { Belief::NONE }
    }

    /// Until when any of that is, if it isn't forgotten before.
    pub(super) fn believed_until(&self, to: Mode) -> Instant {
        self.belief_beyond(to).brief.until.max(self.recalled_until(to))
    }

    /// Whether the kernel may have cached an ACL that `to` does not cover.
    pub(super) fn has_acls_beyond(&self, to: Mode) -> bool {
        self.belief_beyond(to).has_acls && !is_active(Mutant::AclOutlivesLock)
    }

    /// The same of names.
    pub(super) fn recalled_until(&self, to: Mode) -> Instant {
        self.belief_beyond(to).lasting.until
    }

    /// Whether names are to be forgotten.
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
    /// How long what was just read under the lock may be believed: [`valid`](super::Limits),
    /// [`BRIEF`], which is not for names, or no time. To be asked before anything else happens to
    /// the lock.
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
        self.believed_until = self.believed_until.max(until);
        let goes = lock.revoke.is_some() && !is_active(Mutant::ValidityInRevoke);
        let is_new = now < lock.belief.since.plus(self.unrest.calm(now, name));
        let is_contended = goes
            || lock.has_waiting_writer()
            || now < lock.belief.since.plus(CALM) && self.unrest.was_recalled(now, name);
        if valid.is_zero() || is_new || is_contended {
            // A reply without a TTL still needs the recall's reply barrier.
            self.recall_at_end(slot, until);
            return if is_contended { Duration::ZERO } else { BRIEF };
        }
        lock.belief.lasting.until = until;
        if is_active(Mutant::ValidityPastLease) { valid.saturating_mul(100) } else { valid }
    }

    /// The kernel caches an ACL that was just read under the lock, or that there is none.
    pub fn cache_acl(&mut self, now: Instant, name: &LockName) {
        let Limits { valid, believed, .. } = self.limits;
        let is_held = |slot: &u32| self.locks[*slot as usize].mode.reads();
        // With neither limit, no kernel carries out recalls.
        if let Some(slot) = self.table.find(name).filter(is_held)
            && !(valid.is_zero() && believed.is_zero())
        {
            let belief = &mut self.locks[slot as usize].belief;
            belief.has_acls = true;
            let until = belief.brief.until.max(now.plus(BRIEF));
            self.recall_at_end(slot, until);
        }
    }

    /// Schedules a recall for when the lock's last user has left.
    fn recall_at_end(&mut self, slot: u32, until: Instant) {
        let lock = &mut self.locks[slot as usize];
        lock.belief.brief = Told::until(until);
        if let Some(revoke) = lock.revoke.as_mut().filter(|revoke| !revoke.to.reads()) {
            // The last phase has begun if this was the last user.
            revoke.disturbed = true;
            self.relist(slot);
        }
    }

    /// A name has moved from one lock to another, perhaps the same, and what is believed of it with
    /// it.
    pub fn believe_moved(&mut self, now: Instant, from: &LockName, to: &LockName) {
        let until = |name| Some(self.locks[self.table.find(name)? as usize].belief.lasting.until);
        let is_believed = until(from).is_some_and(|until| until > now);
        let Some(slot) = self.table.find(to).filter(|_| is_believed) else { return };
        if is_active(Mutant::MovedNameKept) {
            return;
        }
        let until = now.plus(believed_for(self.limits.valid));
        self.locks[slot as usize].belief.lasting = Told::until(until);
        self.believed_until = self.believed_until.max(until);
        self.relist(slot);
    }

    /// The next thing to have forgotten.
    pub fn poll_recall(&mut self) -> Option<Recall> {
        let slot = self.recalls.pop_front(&mut self.in_recalls)?;
        let name = self.table.name(slot).expect("a lock that is being given back");
        if let pages @ Some(_) = self.locks[slot as usize].recall_pages() {
            self.relist(slot);
            return Some(Recall { name, number: self.recalled, names: false, pages });
        }
        self.recalled += 1;
        let belief = &mut self.locks[slot as usize].belief;
        let names = belief.lasting.awaits_recall();
        let told = if names { &mut belief.lasting } else { &mut belief.brief };
        told.recall = self.recalled;
        self.relist(slot);
        Some(Recall { name, number: self.recalled, names, pages: None })
    }

    /// The calling threads have applied the replies that this recall covers, so grace may end.
    pub fn heard(&mut self, now: Instant, recall: &Recall) {
        let Some(slot) = self.table.find(&recall.name) else { return };
        if let Some(revoke) = &mut self.locks[slot as usize].revoke {
            revoke.hearing = Instant(0);
            self.advance(now, slot);
        }
    }

    /// How many recalls were given out. An answer that was made when there were fewer must not be
    /// believed.
    #[must_use]
    pub fn recalled(&self) -> u64 {
        self.recalled
    }

    /// Nothing that was answered and not heard yet may be believed.
    pub fn disbelieve_unheard(&mut self) {
        self.recalled += 1;
    }

    /// Whether names that were told under any lock are being forgotten.
    #[must_use]
    pub fn is_recalling(&self, now: Instant) -> bool {
        let mut revoking = self.revoking.iter(&self.in_revoking);
        revoking.any(|slot| self.locks[slot as usize].is_recalled(now))
    }

    /// Whether those under this lock are.
    #[must_use]
    pub fn is_recalled(&self, now: Instant, name: &LockName) -> bool {
        self.table.find(name).is_some_and(|slot| self.locks[slot as usize].is_recalled(now))
    }

    /// What a recall has asked for is forgotten. Of one that isn't at work any more, nothing.
    pub fn forgotten(&mut self, now: Instant, recall: &Recall) {
        let Some(slot) = self.table.find(&recall.name) else { return };
        if let Some(kept) = recall.pages {
            return self.pages_forgotten(now, slot, kept);
        }
        if recall.names {
            self.heard(now, recall);
        }
        let belief = &mut self.locks[slot as usize].belief;
        let told = if recall.names { &mut belief.lasting } else { &mut belief.brief };
        if told.recall == recall.number {
            if recall.names {
                let calm = self.unrest.calm(now, &recall.name).saturating_mul(UNREST);
                self.unrest.note(now, recall.name, calm.min(self.limits.calm_max));
            }
            *told = Told::NOTHING;
            belief.has_acls &= recall.names;
            self.unrest.note_recall(now, recall.name);
            self.advance(now, slot);
            self.trim(now);
        }
    }

    /// The time of what was told under a lock is over. If names were being recalled, that has
    /// hung.
    pub(super) fn note_recall_over(&mut self, now: Instant, slot: u32) {
        if self.locks[slot as usize].belief.lasting.recall != 0 {
            let name = self.table.name(slot).expect("a lock that is being given back");
            self.unrest.note(now, name, self.limits.calm_max);
        }
    }

    /// Nobody is left who could believe anything.
    pub fn all_forgotten(&mut self, now: Instant) {
        self.believed_until = Instant(0);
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

    /// When the last belief ends, if it isn't forgotten before.
    #[must_use]
    pub fn believed_until(&self) -> Instant {
        self.believed_until
    }
}
