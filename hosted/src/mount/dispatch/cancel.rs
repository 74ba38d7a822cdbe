//! Cancellation of requests whose callers were killed, or that may no longer wait for a server.

use super::pending::Signal;
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::is_dying;
use crate::sync::locked;
use outrider_core::client::op::{OpError, RequestId, Resume};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

impl<H: ClientHandle> Dispatcher<H> {
    /// Sets whether requests fail instead of waiting for a server. That applies to new requests,
    /// and to those in flight that have not changed anything yet.
    pub fn fail_requests(&self, failing: bool) {
        self.failing.store(failing, Ordering::SeqCst);
        if !failing {
            return;
        }
        let dequeued = locked(&self.queue).drain_unless_closing();
        for id in dequeued {
            self.fail(id, OpError::Interrupted, None);
        }
        let pending: Vec<RequestId> = locked(&self.pending).keys().copied().collect();
        for id in pending {
            self.drive_client(|client, now| client.resume(now, id, Resume::Interrupted));
        }
    }

    /// The direct reads whose threads have a fatal signal. With O_DIRECT the kernel may send no
    /// interrupt.
    pub(super) fn killed_readers(&self) -> Vec<RequestId> {
        let mut readers = BTreeMap::<u32, Vec<RequestId>>::new();
        for (id, pending) in locked(&self.pending).iter() {
            if pending.is_direct_read {
                readers.entry(pending.pid).or_default().push(*id);
            }
        }
        readers.into_iter().filter(|(pid, _)| is_dying(*pid)).flat_map(|(_, ids)| ids).collect()
    }

    /// Cancels a request, unless the client can no longer abort it.
    pub(in crate::mount) fn cancel(&self, id: RequestId) {
        // A concurrent `submit` holds `queue`. It either sees this mark, or finishes before the
        // removal below.
        let was_held = match locked(&self.pending).get_mut(&id) {
            Some(pending) => {
                pending.signal = Signal::Fatal;
                // It may be behind a request that waits for offline data.
                self.coherence.withdraw(id, &pending.tracked)
            }
            None => return,
        };
        self.waiters.wake(id);
        let was_queued = was_held || locked(&self.queue).remove(id);
        match was_queued {
            true => self.fail(id, OpError::Interrupted, None),
            false => self.drive_client(|client, now| client.resume(now, id, Resume::Interrupted)),
        }
    }
}
