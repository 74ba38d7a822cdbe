//! Requests whose threads received a signal while waiting.
//!
//! The kernel reports only the first signal for a request, and not whether it is fatal. A thread
//! with a fatal signal cannot exit until its request is answered.
//!
//! # Invariants
//!
//! * The request of a thread that is visible in `/proc` is cancelled only for a fatal signal:
//!   programs that handle a signal do not expect EINTR from files. A fatal signal is noticed within
//!   [`AGAIN`], even if a handled one came first.
//! * For any other thread the two cases look the same. Its request is cancelled if it still waits
//!   [`HIDDEN_THREAD_TIMEOUT`] after the signal.

use crate::fuse::has_fatal_signal;
use outrider_core::client::op::RequestId;
use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Poll interval for the signals of waiting threads.
const AGAIN: Duration = Duration::from_millis(250);
/// Longer than a failover or the eviction of a client takes with default settings, and shorter
/// than systemd waits for a killed process.
const HIDDEN_THREAD_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Signalled {
    /// The waiting thread of each request, and when its signal came.
    requests: BTreeMap<RequestId, (u32, Instant)>,
    /// One has come since they were looked at.
    is_new: bool,
    closing: bool,
}

/// The requests, for the thread that gives them up.
#[derive(Debug, Default)]
pub(super) struct Interrupts {
    signalled: Mutex<Signalled>,
    news: Condvar,
}

impl Interrupts {
    fn signalled(&self) -> MutexGuard<'_, Signalled> {
        // A thread that panicked here holds no half-made state: each change is one insertion or
        // removal.
        self.signalled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A signal has come for the thread that waits for this request.
    pub(super) fn add(&self, id: RequestId, pid: u32) {
        let mut signalled = self.signalled();
        signalled.requests.entry(id).or_insert((pid, Instant::now()));
        signalled.is_new = true;
        self.news.notify_one();
    }

    /// The request was answered.
    pub(super) fn remove(&self, id: RequestId) {
        self.signalled().requests.remove(&id);
    }

    /// Waits for a signal, or for [`AGAIN`]: the requests that are to be given up then, which are
    /// forgotten. None when it is closed.
    pub(super) fn next(&self) -> Option<Vec<RequestId>> {
        let is_quiet = |at: &mut Signalled| !at.closing && !std::mem::take(&mut at.is_new);
        let woken = self.news.wait_timeout_while(self.signalled(), AGAIN, is_quiet);
        let signalled = woken.unwrap_or_else(PoisonError::into_inner).0;
        let waiting = (!signalled.closing).then(|| signalled.requests.clone())?;
        drop(signalled);
        let ending =
            waiting.iter().filter(|(_, (pid, since))| should_cancel(*pid, since.elapsed()));
        let ended: Vec<_> = ending.map(|(id, _)| *id).collect();
        self.signalled().requests.retain(|id, _| !ended.contains(id));
        Some(ended)
    }

    /// Ends the wait for good.
    pub(super) fn close(&self) {
        self.signalled().closing = true;
        self.news.notify_all();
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
