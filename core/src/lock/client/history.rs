//! The recent use of a contended lock, which sets its hold time and the mode that readers request.
//!
//! A revoked lock stays usable during *grace*, which ends early once the lock has been unused for
//! the *linger* time. Both follow from what happened at the lock's last revoke:
//!
//! | [`Demand`] | at the last revoke | linger | grace |
//! |---|---|---|---|
//! | quiet | no operation wanted the lock | none, unless one wants it now | the limit |
//! | normal | one did, or there was no revoke | the limit | the limit |
//! | busy | one did, and the next came within 2 commit times | 2 commits | 16 commits |
//!
//! An operation that just missed the lock and then waited long also counts as having wanted it.
//!
//! Hosts that take turns therefore wait for no timer, and hosts that all work continuously spend
//! little of their time on handovers, however slow the hosts or the device are.
//!
//! # Invariants
//!
//! * The history chooses only times, and a mode that covers the waiters. No operation is admitted,
//!   and no lock is released, because of it.
//! * Grace is fixed when the revoke arrives, and is at most [`GRACE_FACTOR_MAX`] times the limit.
//!   The server grants in request order, so a request waits for at most one grace period and one
//!   handover of each other client.
//! * A reader requests write access only if the client wrote in each of its last [`WRITE_STREAK`]
//!   holding periods. A holding period lasts from a grant until the mode is null. One without a
//!   write ends the streak, so a wrong guess is made once.
//! * A busy write lock that [one thread](LockClient::is_used_by_one_thread) uses may give brief
//!   TTLs although it is contended. No other thread holds a kernel lock that this one could block
//!   on before it has proved that it applied its reply.

use super::{Limits, Lock, LockClient, LockName, Mode, Phase};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

/// The grace period of a busy lock, in commit times. A handover takes about two.
const GRACE_COMMITS: u32 = 16;
/// Upper bound of that period, as a multiple of [`Limits::grace`].
const GRACE_FACTOR_MAX: u32 = 2;
/// Consecutive holding periods with a write after which readers request write access.
const WRITE_STREAK: u8 = 3;
/// The history of a lock that is not held expires this long after its last use.
const EXPIRY: Duration = Duration::from_secs(1);

/// How local operations competed with a lock's last revoke.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Demand {
    Quiet,
    Normal,
    Busy,
}

/// The history of one lock.
#[derive(Debug, Clone, Copy)]
pub(super) struct History {
    /// The demand that applies to the revoke in progress; `None` before the server's first.
    demand: Option<Demand>,
    /// An operation wanted the lock during the last revoke, or soon after and then waited long.
    is_wanted: bool,
    /// The last operation that found the lock gone came soon after its last use.
    is_prompt: bool,
    /// A writer was admitted in this holding period, or waits for an upgrade.
    has_written: bool,
    /// Consecutive earlier holding periods with a write.
    write_streak: u8,
    /// The last thread that got entries or attributes under the lock; 0 for none.
    thread: u32,
    /// How often that thread has changed, in this holding period and in the one before.
    switches: [u8; 2],
}

impl History {
    pub(super) const NONE: History = History {
        demand: None,
        is_wanted: false,
        is_prompt: false,
        has_written: false,
        write_streak: 0,
        thread: 0,
        switches: [0; 2],
    };

    /// Records that an operation was admitted.
    pub(super) fn on_admitted(&mut self, mode: Mode) {
        self.has_written |= mode == Mode::Write;
    }

    /// Records that the mode has become null.
    pub(super) fn end_holding_period(&mut self) {
        let has_written = self.has_written && self.demand.is_some();
        self.write_streak = if has_written { self.write_streak.saturating_add(1) } else { 0 };
        (self.has_written, self.switches) = (false, [0, self.switches[0]]);
    }

    /// Whether a reader will probably be followed by a writer. One request then replaces two.
    pub(super) fn expects_write(&self) -> bool {
        self.write_streak >= WRITE_STREAK
    }
}

/// The time that a commit takes, and the histories of revoked locks that have left the table.
#[derive(Debug, Default)]
pub(super) struct Histories {
    /// A moving average; zero before the first commit.
    commit_time: Duration,
    /// Each with the time of the lock's last use.
    absent: Deque<(LockName, History, Instant), 64>,
}

impl Histories {
    /// Adds a commit to the average. One that waited for a failover counts as a slow one.
    pub(super) fn note_commit(&mut self, took: Duration, limits: &Limits) {
        let took = took.min(limits.grace);
        self.commit_time =
            if self.commit_time.is_zero() { took } else { (self.commit_time * 3 + took) / 4 };
    }

    /// Keeps the history of a lock that leaves the table, if the server has revoked it.
    pub(super) fn save(&mut self, name: LockName, lock: &Lock) {
        if lock.history.demand.is_some() {
            if self.absent.is_full() {
                self.absent.pop_front();
            }
            let saved = self.absent.push_back((name, lock.history, lock.used_at));
            saved.expect("a full queue was popped");
        }
    }

    /// Returns its history to a lock that enters the table.
    pub(super) fn restore(&mut self, now: Instant, name: &LockName, lock: &mut Lock) {
        self.absent.retain(|(of, history, used_at)| {
            let is_recent = now < used_at.plus(EXPIRY);
            if of == name && is_recent {
                (lock.history, lock.used_at) = (*history, *used_at);
            }
            of != name && is_recent
        });
    }

    /// Records that an operation asks for the lock, before it is queued.
    pub(super) fn on_arrival(&self, now: Instant, lock: &mut Lock, mode: Mode, limits: &Limits) {
        let kept = lock.revoke.map_or(lock.mode, |revoke| revoke.to);
        if kept.covers(mode) {
            return;
        }
        lock.history.is_wanted |= lock.revoke.is_some();
        lock.history.has_written |= mode == Mode::Write && lock.mode == Mode::Read;
        if lock.waiters.is_empty() {
            lock.history.is_prompt =
                lock.is_used() || now <= lock.used_at.plus(self.busy_linger(limits));
        }
    }

    /// Records a grant. If the lock was missed at once and then stayed away for much longer than a
    /// handover, the other host did not take a turn: it competes, and this one must too.
    pub(super) fn on_grant(&self, now: Instant, lock: &mut Lock, limits: &Limits) {
        let long = (self.busy_linger(limits) * 4).max(limits.grace / 2);
        lock.history.is_wanted |= lock.history.is_prompt && now > lock.used_at.plus(long);
    }

    /// Records the server's revoke of a lock that has none in progress. Returns its grace period.
    pub(super) fn on_revoke(&self, lock: &mut Lock, to: Mode, limits: &Limits) -> Duration {
        let demand = match lock.history {
            History { demand: None, .. } => Demand::Normal,
            History { is_wanted: false, .. } => Demand::Quiet,
            History { is_prompt: true, .. } => Demand::Busy,
            History { .. } => Demand::Normal,
        };
        lock.history.demand = Some(demand);
        lock.history.is_wanted = lock.users_beyond(to);
        match demand {
            Demand::Quiet | Demand::Normal => limits.grace,
            Demand::Busy => (self.commit_time * GRACE_COMMITS)
                .clamp(limits.grace, limits.grace.saturating_mul(GRACE_FACTOR_MAX)),
        }
    }

    /// The time for which a lock in grace is kept after its last use.
    pub(super) fn linger(&self, lock: &Lock, limits: &Limits) -> Duration {
        // A thread that waits for an upgrade cannot use the lock meanwhile.
        let awaits_upgrade = lock.mode != Mode::Write && lock.has_waiting_writer();
        match lock.history.demand {
            Some(Demand::Quiet) if !lock.history.is_wanted => Duration::ZERO,
            Some(Demand::Busy) if !awaits_upgrade => self.busy_linger(limits),
            Some(Demand::Quiet | Demand::Normal | Demand::Busy) | None => limits.linger,
        }
    }

    /// Waiting in vain for this long costs about as much as the handover that it may save.
    fn busy_linger(&self, limits: &Limits) -> Duration {
        (self.commit_time * 2).clamp(limits.linger, limits.grace)
    }
}

impl LockClient<'_> {
    /// Records the thread that a reply under the lock goes to.
    pub fn note_thread(&mut self, name: &LockName, thread: u32) {
        if let Some(slot) = self.table.find(name) {
            let history = &mut self.locks[slot as usize].history;
            let is_other = history.thread != thread && history.thread != 0;
            history.switches[0] = history.switches[0].saturating_add(is_other.into());
            history.thread = thread;
        }
    }

    /// Whether the lock is busy and usable for writing, and one thread has had all replies under it
    /// in this holding period. In the one before, it may have taken over from another.
    #[must_use]
    pub fn is_used_by_one_thread(&self, now: Instant, name: &LockName) -> bool {
        let Some(slot) = self.table.find(name) else { return false };
        let Lock { mode, revoke, history, .. } = &self.locks[slot as usize];
        *mode == Mode::Write
            && revoke.is_none_or(|revoke| matches!(revoke.phase, Phase::Grace { .. }))
            && history.demand == Some(Demand::Busy)
            && matches!(history.switches, [0, 0 | 1])
            && !self.is_suspended(now)
    }
}
