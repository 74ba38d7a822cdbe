//! The server's timers: their purposes and durations.
//!
//! Timers with a single instance are stored here. The others belong to a client, a reader or a
//! request, which stores its own [deadline](Timers::after). So do the timers of
//! [compaction](super::compaction), whose durations are constants here. The voter and the
//! connections have their own timers.
//!
//! # Invariants
//!
//! * The timers of a term [stop](Timers::end_term) when it ends.

use super::config::{ServerConfig, ServerTiming};
use core::time::Duration;
use outrider_hal::Instant;

/// Retry delay after a failed local compaction, or a failure to free a job's space. Also the
/// initial backoff for a client whose compaction failed.
pub(super) const COMPACTION_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Poll interval of the compaction picker, unless a change triggers it earlier.
pub(super) const PICKER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Transactions are not throttled for a compaction that takes longer than this.
pub(super) const THROTTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that refused a compaction gets no request for this long.
pub(super) const REMOTE_BUSY_DELAY: Duration = Duration::from_secs(2);
/// A remote compaction is abandoned when its client has been disconnected for this long.
pub(super) const REMOTE_DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A remote compaction is abandoned when it has no result after this long.
pub(super) const REMOTE_RESULT_TIMEOUT: Duration = Duration::from_secs(60);

/// A timer. Each variant describes what starts it and what happens on expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Timer {
    /// Periodic: the space quarantined for earlier leaders is checked again.
    Quarantine,
    /// That check could not start because another job was running: it is retried.
    QuarantineRetry,
    /// A client is unresponsive: it becomes a courtesy client, or is evicted.
    RecoveryWindow,
    /// A client was evicted: its retained write locks are released.
    LockRetention,
    /// An eviction or a farewell failed: it is retried.
    EvictionRetry,
    /// A fence failed for the first time: it is retried.
    Fence,
    /// A recall was sent: the loan stops waiting for it.
    Recall,
}

impl Timer {
    pub(super) const ALL: [Timer; 7] = [
        Timer::Quarantine,
        Timer::QuarantineRetry,
        Timer::RecoveryWindow,
        Timer::LockRetention,
        Timer::EvictionRetry,
        Timer::Fence,
        Timer::Recall,
    ];
    /// The number of leading variants that have a single instance, stored in [`Timers`].
    const SINGLE: usize = 2;
}

/// The single-instance timers, and the durations of all timers.
#[derive(Debug)]
pub(super) struct Timers {
    timing: ServerTiming,

    fires_at: [Option<Instant>; Timer::SINGLE],
}

impl Timers {
    pub(super) fn new(config: &ServerConfig) -> Timers {
        Timers { timing: config.timing, fires_at: [None; Timer::SINGLE] }
    }

    /// The duration of this timer.
    pub(super) fn duration(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Quarantine => Duration::from_secs(10),
            Timer::QuarantineRetry => Duration::from_millis(200),
            Timer::RecoveryWindow => self.timing.recovery,
            Timer::LockRetention => self.timing.io_lifetime,
            Timer::EvictionRetry => Duration::from_secs(1),
            Timer::Fence => Duration::from_secs(10),
            // A client answers within milliseconds.
            Timer::Recall => Duration::from_secs(1),
        }
    }

    /// The deadline of this timer if it starts now.
    pub(super) fn after(&self, now: Instant, timer: Timer) -> Instant {
        now.plus(self.duration(timer))
    }

    /// Starts or restarts the timer.
    pub(super) fn set(&mut self, now: Instant, timer: Timer) {
        self.set_at(timer, self.after(now, timer));
    }

    /// Sets the timer's deadline.
    pub(super) fn set_at(&mut self, timer: Timer, at: Instant) {
        self.fires_at[timer as usize] = Some(at);
    }

    pub(super) fn stop(&mut self, timer: Timer) {
        self.fires_at[timer as usize] = None;
    }

    /// Stops the timers of a term.
    pub(super) fn end_term(&mut self) {
        self.fires_at = [None; Timer::SINGLE];
    }

    /// The timer's deadline. `None` if it is not set, or has several instances.
    pub(super) fn deadline(&self, timer: Timer) -> Option<Instant> {
        self.fires_at.get(timer as usize).copied().flatten()
    }

    /// Whether the timer is set and has expired.
    pub(super) fn is_due(&self, now: Instant, timer: Timer) -> bool {
        self.fires_at[timer as usize].is_some_and(|at| at <= now)
    }
}
