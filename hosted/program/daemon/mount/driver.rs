//! The driver of a mount's node: passes the client's output to the FUSE side and the watchdog.
//!
//! On each turn, `collect` takes the output under the node's lock, and `deliver` passes it on
//! without the lock. A lock revocation reaches the kernel's caches this way: the client emits an
//! invalidation, and `deliver` hands it to `outrider_hosted::mount::coherence`.
//!
//! # Invariants
//!
//! * `deliver` reports a lease, and the name of its client, to the watchdog before it extends
//!   `io_deadline` under that lease.

use super::Requests;
use super::status::{Shared, Status};
use super::watchdog_feed::WatchdogFeed;
use crate::daemon::syncfs::SyncQueue;
use outrider_core::client::node::{Mount as Node, MountState};
use outrider_core::client::op::checksums::Settled;
use outrider_core::client::op::{Answer, RequestId};
use outrider_core::format::bad_block::BadBlock;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_hal::{Clock, Instant};
use outrider_hosted::mount::rejoin::Task;
use outrider_hosted::mount::{DataLog, IoDeadline, LimitLog, MountNode, PoolBuf};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::node::{Next, Owner};
use outrider_hosted::platform::reservation::Keeper;
use outrider_hosted::sys::fault::{self, IncidentKind};
use outrider_hosted::sys::log::warn;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(super) struct MountDriver {
    shared: Arc<Shared>,
    /// Set after the node's thread has started, because it needs a handle to the node.
    requests: Arc<OnceLock<Arc<Requests>>>,
    answers: VecDeque<(RequestId, Answer<PoolBuf>)>,
    /// Kernel caches to invalidate.
    invalidations: Vec<Invalidation>,
    /// Tasks of a rejoin.
    tasks: Vec<Task>,
    /// The kernel's clean pages must be dropped.
    has_stale_pages: bool,
    /// The leader waits for an activity report.
    wants_activity: bool,
    watchdog: WatchdogFeed,
    /// Until when file data I/O may be issued.
    io_deadline: IoDeadline,
    /// How long requests wait without a server before they fail.
    no_server_timeout: Option<Duration>,
    no_server_since: Option<Instant>,
    /// That timeout has expired.
    is_failing: bool,
    limits: LimitLog,
    mismatches: DataLog,
    /// Lines about limits, to be logged outside the node's lock.
    warnings: Vec<String>,
    syncs: SyncQueue,
    /// Takes the numbers of the readings of the list of bad data that the node wants.
    ask_for_list: Sender<u64>,
    /// `None` if the device has no reservations.
    pub(super) keeper: Option<Keeper>,
}

impl MountDriver {
    pub(super) fn new(
        shared: Arc<Shared>,
        watchdog: WatchdogFeed,
        syncs: SyncQueue,
        no_server_timeout: Option<Duration>,
        ask_for_list: Sender<u64>,
    ) -> MountDriver {
        MountDriver {
            shared,
            requests: Arc::default(),
            answers: VecDeque::new(),
            invalidations: Vec::new(),
            tasks: Vec::new(),
            has_stale_pages: false,
            wants_activity: false,
            watchdog,
            io_deadline: IoDeadline::Until(Instant(0)),
            no_server_timeout,
            no_server_since: None,
            is_failing: false,
            limits: LimitLog::default(),
            mismatches: DataLog::default(),
            warnings: Vec::new(),
            keeper: None,
            syncs,
            ask_for_list,
        }
    }

    /// The cell for the request handler. Answers and invalidations are held until it is set.
    pub(super) fn requests(&self) -> Arc<OnceLock<Arc<Requests>>> {
        Arc::clone(&self.requests)
    }
}

impl Owner<MountNode> for MountDriver {
    fn collect(&mut self, now: Instant, node: &mut MountNode) -> Next {
        if let Some(keeper) = &mut self.keeper {
            keeper.collect_mount(node);
        }
        self.answers.extend(std::iter::from_fn(|| node.poll_answer()));
        self.invalidations.extend(std::iter::from_fn(|| node.poll_invalidation()));
        self.tasks.extend(std::iter::from_fn(|| node.poll_task()));
        self.has_stale_pages |= node.poll_stale_pages();
        self.wants_activity = node.wants_activity();
        let reached = std::iter::from_fn(|| node.poll_limit());
        self.warnings.extend(reached.filter_map(|reached| self.limits.line(now, reached)));
        self.warnings.extend(std::iter::from_fn(|| node.poll_bad_block()).map(describe_bad_block));
        let corrupt = std::iter::from_fn(|| node.poll_mismatch());
        self.warnings.extend(corrupt.filter_map(|it| self.mismatches.mismatch(now, it)));
        if let Some(number) = node.poll_bad_data_reading()
            && self.ask_for_list.send(number).is_err()
        {
            node.handle_bad_data_list(number, None);
        }
        while let Some(Settled { ino, units, start, end }) = node.poll_settled() {
            let message = format!(
                "inode {ino} was in doubt, and has new checksums between the offsets {start} and \
                 {end} (units: {units})"
            );
            fault::report(IncidentKind::UnconfirmedData, &[ino], &message);
        }
        if node.poll_failed_flush() {
            let message = "the device has failed a flush, so recent writes may be lost";
            let files = Vec::from_iter(node.inodes_with_write_error());
            fault::report_repeated(IncidentKind::LostWrite, &files, message);
        }
        if node.poll_failing_device() {
            let message = "a mount keeps failing to read the device; check its host's path";
            fault::report_repeated(IncidentKind::FailedIo, &[], message);
        }
        let status = Status::of(node);
        self.no_server_since = match status.state {
            MountState::Joining | MountState::Suspended => self.no_server_since.or(Some(now)),
            MountState::Evicted if status.will_rejoin => self.no_server_since.or(Some(now)),
            MountState::Mounted
            | MountState::Leaving
            | MountState::Left
            | MountState::Evicted
            | MountState::Refused => None,
        };
        self.shared.publish(status);
        self.io_deadline = io_deadline(node);
        let heartbeat_at = self.watchdog.collect(now, node);
        if status.state == MountState::Left || self.shared.stop.load(Ordering::SeqCst) {
            return Next::End;
        }
        let sync_poll_at = self.syncs.collect(now, node, self.no_server_since);
        self.shared.next_sync_fails.store(self.syncs.has_loss(node), Ordering::SeqCst);
        match [node.rejoin().poll_timeout(), heartbeat_at, sync_poll_at].into_iter().flatten().min()
        {
            Some(at) if at <= now => Next::Again,
            Some(at) => Next::SleepUntil(at),
            None => Next::Sleep,
        }
    }

    fn deliver(&mut self) {
        self.watchdog.deliver(&self.shared);
        self.syncs.deliver();
        self.warnings.drain(..).for_each(|line| warn(&line));
        let Some(requests) = self.requests.get() else { return };
        requests.set_io_deadline(self.io_deadline);
        requests.start_invalidations(self.invalidations.drain(..));
        requests.start_tasks(self.tasks.drain(..));
        if std::mem::take(&mut self.has_stale_pages) {
            requests.drop_clean_pages();
        }
        requests.handle_answers(&mut self.answers);
        if std::mem::take(&mut self.wants_activity) {
            requests.report_activity();
        }
        let now = BootClock.now();
        let outage = self.no_server_since.map(|since| now.since(since));
        let is_failing =
            outage.zip(self.no_server_timeout).is_some_and(|(outage, timeout)| outage > timeout);
        if is_failing != self.is_failing {
            self.is_failing = is_failing;
            requests.fail_requests(is_failing);
        }
    }
}

impl Drop for MountDriver {
    /// The node has stopped. Unless the client has left, the watchdog reports the process's exit to
    /// the leader.
    fn drop(&mut self) {
        self.watchdog.cancel_restart();
        let status = self.shared.status();
        if status.farewell_acknowledged || status.state == MountState::Left {
            self.watchdog.client_left();
        }
    }
}

/// The log line for a bad block that this mount has read.
fn describe_bad_block(bad: BadBlock) -> String {
    match bad.is_recovered {
        true => format!("{bad}; nothing is lost, and outrider status shows when it is healed"),
        false => format!(
            "{bad}; requests that need it fail with EIO. See outrider status; outrider repair \
             repairs the volume offline"
        ),
    }
}

fn io_deadline(node: &Node<'static>) -> IoDeadline {
    match (node.lease_end(), node.state()) {
        (Some(end), _) => IoDeadline::Until(end),
        (None, MountState::Left | MountState::Evicted | MountState::Refused) => IoDeadline::Ended,
        (
            None,
            MountState::Joining | MountState::Mounted | MountState::Suspended | MountState::Leaving,
        ) => IoDeadline::Until(Instant(0)),
    }
}
