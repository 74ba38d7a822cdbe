//! Requests whose threads have got a signal while they wait.
//!
//! # Invariants
//!
//! * A request is given up only if its thread ends for the signal: programs that handle one don't
//!   expect files to fail for it, however long a server is away.
//! * A thread that ends isn't kept waiting: it is noticed within [`AGAIN`], also if a signal that
//!   it handles has come first. The kernel tells of the first one only.
//!
//! What this module deliberately doesn't know: how a request is given up.

use crate::fuse::is_ending;
use outrider_core::client::op::RequestId;
use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often threads are looked at again.
const AGAIN: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
struct Signalled {
    /// Which thread waits for each.
    requests: BTreeMap<RequestId, u32>,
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
        signalled.requests.insert(id, pid);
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
        let ending = waiting.iter().filter(|(_, pid)| is_ending(**pid));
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
