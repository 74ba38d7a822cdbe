//! Requests whose threads received a signal while waiting.
//!
//! The kernel reports only the first signal for a request, and not whether it is fatal. A thread
//! with a fatal signal cannot exit until its request is answered.
//!
//! # Invariants
//!
//! * The request of a thread that is visible in `/proc` is cancelled only for a fatal signal:
//!   programs that handle a signal do not expect EINTR from files. A fatal signal is noticed within
//!   [`POLL_INTERVAL`], even if a handled one came first.
//! * For any other thread the two cases look the same. Its request is cancelled if it still waits
//!   [`HIDDEN_THREAD_TIMEOUT`] after the signal.

use super::timed_queue::{Due, TimedQueue};
use crate::fuse::has_fatal_signal;
use outrider_core::client::op::RequestId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Poll interval for the signals of waiting threads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than a failover or the eviction of a client takes with default settings, and shorter
/// than systemd waits for a killed process.
const HIDDEN_THREAD_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Signalled {
    /// The waiting thread of each request, and when its signal arrived.
    requests: BTreeMap<RequestId, (u32, Instant)>,
    /// A signal has arrived since the last check.
    is_new: bool,
}

/// The interrupted requests, for the thread that cancels them.
#[derive(Debug, Default)]
pub(super) struct Interrupts(TimedQueue<Signalled>);

impl Interrupts {
    /// Records a signal for the thread that waits for this request.
    pub(super) fn add(&self, id: RequestId, pid: u32) {
        let mut signalled = self.0.lock();
        signalled.requests.entry(id).or_insert((pid, Instant::now()));
        signalled.is_new = true;
        self.0.wake();
    }

    /// Removes a request that has completed.
    pub(super) fn remove(&self, id: RequestId) {
        self.0.lock().requests.remove(&id);
    }

    /// Waits for a signal, or for [`POLL_INTERVAL`]. Removes and returns the requests to cancel.
    /// `None` once closed.
    pub(super) fn next(&self) -> Option<Vec<RequestId>> {
        let began = Instant::now();
        let waiting = self.0.next(|signalled| {
            let is_new = std::mem::take(&mut signalled.is_new);
            match POLL_INTERVAL.checked_sub(began.elapsed()) {
                Some(left) if !is_new => Due::After(left),
                Some(_) | None => Due::Now(signalled.requests.clone()),
            }
        })?;
        let cancellable =
            waiting.iter().filter(|(_, (pid, since))| should_cancel(*pid, since.elapsed()));
        let cancelled: Vec<_> = cancellable.map(|(id, _)| *id).collect();
        self.0.lock().requests.retain(|id, _| !cancelled.contains(id));
        Some(cancelled)
    }

    /// Makes [`next`](Self::next) return `None`.
    pub(super) fn close(&self) {
        self.0.close();
    }
}

fn should_cancel(pid: u32, since_signal: Duration) -> bool {
    has_fatal_signal(pid).unwrap_or(since_signal >= HIDDEN_THREAD_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::{Duration, HIDDEN_THREAD_TIMEOUT, should_cancel};

    #[test]
    fn only_a_hidden_thread_is_cancelled_by_timeout() {
        assert!(!should_cancel(0, Duration::from_secs(35)));
        assert!(should_cancel(0, HIDDEN_THREAD_TIMEOUT));
        assert!(!should_cancel(std::process::id(), HIDDEN_THREAD_TIMEOUT));
    }
}
