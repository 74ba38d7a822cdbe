//! The server's timers: what each is for, how long it runs, and what happens then.
//!
//! Those of which there is one are kept here. Others belong to a client, a reader or a request,
//! which keeps the [time](Timers::after) at which they fire. So do those of
//! [merging](super::compaction), which are constants here. The voter and the connections have some of
//! their own.
//!
//! # Invariants
//!
//! * What belongs to a term [stops](Timers::end_term) with it.
//!
//! What this module deliberately doesn't know: the clock.

use super::config::{ServerConfig, ServerTiming};
use core::time::Duration;
use outrider_hal::Instant;

/// What of merging failed is tried again after this: the server's own part, blocks that could not
/// be given back, and a client, later each time that it fails again.
pub(super) const MERGE_RETRY: Duration = Duration::from_secs(5);
/// When to look again whether there is something to merge, unless something changes before.
pub(super) const MERGE_LOOK: Duration = Duration::from_secs(1);
/// No transaction is held back because of a compaction that takes longer.
pub(super) const MERGE_HOLD: Duration = Duration::from_secs(10);
/// A client that was busy isn't asked to merge for so long.
pub(super) const HELPER_BUSY: Duration = Duration::from_secs(2);
/// A client that isn't connected for so long loses what it was asked to merge.
pub(super) const HELPER_DOWN: Duration = Duration::from_secs(5);
/// One that has not said what has come of it after this does too.
pub(super) const HELPER_LATE: Duration = Duration::from_secs(60);

/// Something that happens by itself after a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timer {
    /// A request has joined the open commit: that is ended, with all that has joined it meanwhile.
    Gather,
    /// Something was changed that nobody waits for: the commit is ended then, too.
    Tidy,
    /// What is quarantined on account of earlier leaders is looked at again.
    Quarantine,
    /// So it is if something else was under way.
    QuarantineRetry,
    /// The endpoint could not be listened at: that is tried again.
    Listen,
    /// A term's last flush failed: it is tried again.
    Flush,
    /// It is to leave, and has not come to lead: it stops, as it is of no use.
    Leave,
    /// A client is not heard: it is evicted.
    Silence,
    /// An evicted client may still write in place: its locks on file ranges are given to others.
    Ghost,
    /// An eviction or a farewell failed: it is tried again.
    Eviction,
    /// A fence failed for the first time: the platform is asked again.
    Fence,
    /// A reader of an older root is not heard: it loses its pin.
    Pin,
    /// Mounts were asked for blocks that they don't need: a loan waits no longer for them.
    Recall,
}

impl Timer {
    pub(super) const ALL: [Timer; 13] = [
        Timer::Gather,
        Timer::Tidy,
        Timer::Quarantine,
        Timer::QuarantineRetry,
        Timer::Listen,
        Timer::Flush,
        Timer::Leave,
        Timer::Silence,
        Timer::Ghost,
        Timer::Eviction,
        Timer::Fence,
        Timer::Pin,
        Timer::Recall,
    ];
    /// Of the first ones there is one each: they are kept in [`Timers`].
    const SINGLE: usize = 7;
}

/// The timers of which there is one, and how long all of them run.
#[derive(Debug)]
pub(super) struct Timers {
    timing: ServerTiming,
    /// It takes a voter as long to be elected, if nobody else is.
    election: Duration,
    fires_at: [Option<Instant>; Timer::SINGLE],
}

impl Timers {
    pub(super) fn new(config: &ServerConfig) -> Timers {
        let election = Duration::from_millis(config.quorum.failover_ms().into()) * 4;
        Timers { timing: config.timing, election, fires_at: [None; Timer::SINGLE] }
    }

    /// How long this one runs.
    pub(super) fn lasts(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Gather => self.timing.gather,
            Timer::Tidy => self.timing.tidy,
            Timer::Quarantine => Duration::from_secs(10),
            Timer::QuarantineRetry => Duration::from_millis(200),
            Timer::Listen => self.timing.listen_retry,
            Timer::Flush => self.timing.flush_retry,
            Timer::Leave => self.election,
            Timer::Silence => self.timing.recovery,
            Timer::Ghost => self.timing.io_lifetime,
            Timer::Eviction => Duration::from_secs(1),
            Timer::Fence => Duration::from_secs(10),
            Timer::Pin => self.timing.pin,
            // A mount answers in milliseconds.
            Timer::Recall => Duration::from_secs(1),
        }
    }

    /// When this one fires if it runs from now on.
    pub(super) fn after(&self, now: Instant, timer: Timer) -> Instant {
        now.plus(self.lasts(timer))
    }

    /// Lets it run from now on.
    pub(super) fn set(&mut self, now: Instant, timer: Timer) {
        self.set_at(timer, self.after(now, timer));
    }

    /// Lets it run from now on, unless it runs already.
    pub(super) fn start(&mut self, now: Instant, timer: Timer) {
        if self.fires_at[timer as usize].is_none() {
            self.set(now, timer);
        }
    }

    /// Lets it fire at this time.
    pub(super) fn set_at(&mut self, timer: Timer, at: Instant) {
        self.fires_at[timer as usize] = Some(at);
    }

    pub(super) fn stop(&mut self, timer: Timer) {
        self.fires_at[timer as usize] = None;
    }

    /// The term is over: nothing of it happens any more.
    pub(super) fn end_term(&mut self) {
        use Timer::{Gather, Quarantine, QuarantineRetry, Tidy};
        [Gather, Tidy, Quarantine, QuarantineRetry].into_iter().for_each(|timer| self.stop(timer));
    }

    /// When it fires. None: it was not set, or there is more than one.
    pub(super) fn set_to(&self, timer: Timer) -> Option<Instant> {
        self.fires_at.get(timer as usize).copied().flatten()
    }

    /// Whether it was set, and has run so long.
    pub(super) fn is_due(&self, now: Instant, timer: Timer) -> bool {
        self.fires_at[timer as usize].is_some_and(|at| at <= now)
    }

    /// Whether it was set, and has not fired.
    pub(super) fn is_running(&self, now: Instant, timer: Timer) -> bool {
        self.fires_at[timer as usize].is_some_and(|at| at > now)
    }
}
