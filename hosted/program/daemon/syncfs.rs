//! The queue of SYNCFS requests that wait for the client.
//!
//! sync(2) visits every mount of the host in turn, so one mount without a server must not block it
//! for ever.
//!
//! # Invariants
//!
//! * A request succeeds only if every change that was acknowledged before it is durable.
//! * A request fails with EIO after the timeout. It fails at once if it would have to wait and the
//!   mount has already been without a lease for that long. The changes are kept either way.
//! * After file data was lost, or an eviction or a crash has lost changes, the next request
//!   to complete fails with EIO.

use outrider_core::client::node::Mount;
use outrider_hal::Instant;
use outrider_hosted::fuse::PendingReply;
use outrider_hosted::sys::fault::{self, IncidentKind};
use outrider_hosted::sys::log::warn;
use rustix::io::Errno;
use std::sync::mpsc::Receiver;
use std::time::Duration;

/// Poll interval while requests wait. Another thread may complete a sync without a turn of the
/// node's thread.
const POLL: Duration = Duration::from_millis(50);

struct Waiting {
    reply: PendingReply,
    ticket: u64,
    since: Instant,
}

/// The queue. Owned by the thread that drives the node.
pub(crate) struct SyncQueue {
    incoming: Receiver<PendingReply>,
    timeout: Duration,
    waiting: Vec<Waiting>,
    done: Vec<(PendingReply, Result<(), Errno>)>,
    /// Number of failed flushes and lost items that have been reported.
    losses: u64,
    /// A request has timed out since the last success, and whether that has been logged.
    timed_out: bool,
    logged: bool,
}

fn losses(node: &Mount<'static>) -> u64 {
    let counters = node.counters();
    counters.flushes_failed + counters.items_lost
}

impl SyncQueue {
    pub(crate) fn new(incoming: Receiver<PendingReply>, timeout: Duration) -> SyncQueue {
        let (waiting, done) = (Vec::new(), Vec::new());
        let (timed_out, logged) = (false, false);
        SyncQueue { incoming, timeout, waiting, done, losses: 0, timed_out, logged }
    }

    /// Takes over from an earlier process, which has or has not left a loss to report.
    pub(crate) fn inherit(&mut self, node: &Mount<'static>, has_loss: bool) {
        self.losses = if has_loss { u64::MAX } else { losses(node) };
    }

    /// Whether the next request fails because of a loss.
    pub(crate) fn has_loss(&self, node: &Mount<'static>) -> bool {
        self.losses != losses(node)
    }

    /// Starts new syncs and collects finished ones. `outage` is when the mount lost its lease.
    /// Returns when the node's next turn is due.
    pub(crate) fn collect(
        &mut self,
        now: Instant,
        node: &mut Mount<'static>,
        outage: Option<Instant>,
    ) -> Option<Instant> {
        let mut next = now.plus(POLL);
        for reply in self.incoming.try_iter() {
            self.waiting.push(Waiting { reply, ticket: node.begin_sync(), since: now });
            next = now;
        }
        if self.waiting.is_empty() {
            return None;
        }
        let reported = self.losses;
        for waiting in std::mem::take(&mut self.waiting) {
            let since = outage.map_or(waiting.since, |outage| outage.min(waiting.since));
            let is_durable = match node.poll_sync(waiting.ticket) {
                Some(result) => {
                    self.losses = losses(node);
                    self.timed_out = false;
                    result.is_ok() && self.losses == reported
                }
                None if now.since(since) >= self.timeout => {
                    self.timed_out = true;
                    false
                }
                None => {
                    self.waiting.push(waiting);
                    continue;
                }
            };
            if !is_durable && waiting.reply.has_caller() {
                fault::report_repeated(IncidentKind::FailedCall, &[], "syncfs fails with EIO");
            }
            self.done.push((waiting.reply, if is_durable { Ok(()) } else { Err(Errno::IO) }));
        }
        Some(next)
    }

    /// Sends the replies. The node is not locked.
    pub(crate) fn deliver(&mut self) {
        // sync(2) discards errors, so the log is the only place where its caller can see this.
        if self.timed_out && !self.logged {
            let seconds = self.timeout.as_secs();
            warn(&format!(
                "sync timed out after {seconds} s: recent changes are not durable yet; they are \
                 kept, and written when the server and the device respond"
            ));
        }
        self.logged = self.timed_out;
        for (reply, result) in self.done.drain(..) {
            reply.send(result);
        }
    }
}
