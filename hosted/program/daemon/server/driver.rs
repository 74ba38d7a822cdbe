//! The driver of a server's node: passes the core's output to the log, the watchdog, the fencing
//! thread and the service manager.
//!
//! On each turn, `collect` takes the output under the node's lock, and `deliver` passes it on
//! without the lock.

use super::event_log::{EventLog, describe_role};
use super::peers::Peers;
use super::{Config, Node, Outcome};
use crate::daemon::fence::FenceQueue;
use crate::daemon::watchdog::{Report, Watchdog};
use outrider_core::format::wire::message::ClientInfo;
use outrider_core::quorum::{DeviceFailures, Role};
use outrider_core::server::Fence;
use outrider_hal::Instant;
use outrider_hosted::platform::node::{Next, Owner};
use outrider_hosted::platform::reservation::Keeper;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::fault::{self, IncidentKind, OUTBOX};
use outrider_hosted::sys::host::clock_ms;
use outrider_hosted::sys::log::Level;
use outrider_hosted::sys::procfs::host_name;
use outrider_hosted::sys::sd_notify;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The interval at which the server gets this host's clock, which may be set.
const HOST_INTERVAL: Duration = Duration::from_mins(1);

pub(super) struct ServerDriver {
    log: EventLog,
    host_due: Instant,
    /// Shared with the reporter of incidents.
    peers: Arc<Mutex<Peers>>,
    watchdog: Option<Watchdog>,
    /// The next report to the watchdog.
    report: Report,
    /// A report could not be sent.
    watchdog_lost: bool,
    is_in_quorum: bool,
    role: Role,
    /// `role` has changed since the last `deliver`.
    role_changed: bool,
    /// The time for which the server has been stepping down counts as a series of failures.
    drain: DeviceFailures,
    /// An embedded server does not notify the service manager, whose service is the mount.
    embedded: bool,
    outcome: Option<Outcome>,
    outcome_sender: Option<SyncSender<Outcome>>,
    main_waker: Waker,
    fence_queue: Option<FenceQueue>,
    /// The next client to fence.
    fence: Option<Fence>,
    /// `None` if the device has no reservations.
    pub(super) keeper: Option<Keeper>,
}

impl ServerDriver {
    /// Also returns the channel on which the driver sends the outcome when it is dropped.
    pub(super) fn new(
        config: &Config<'_>,
        log: EventLog,
        watchdog: Option<Watchdog>,
        fence_queue: Option<FenceQueue>,
        peers: Arc<Mutex<Peers>>,
        main_waker: &Waker,
    ) -> (ServerDriver, Receiver<Outcome>) {
        let (sender, receiver) = sync_channel(1);
        let driver = ServerDriver {
            log,
            host_due: Instant(0),
            peers,
            watchdog,
            report: Report::Idle,
            watchdog_lost: false,
            is_in_quorum: false,
            role: Role::Starting,
            role_changed: false,
            drain: DeviceFailures::default(),
            embedded: config.embedded,
            outcome: None,
            outcome_sender: Some(sender),
            main_waker: main_waker.clone(),
            fence_queue,
            fence: None,
            keeper: None,
        };
        (driver, receiver)
    }

    /// Notices a leader that cannot step down, because its last writes or their flush do not
    /// succeed. It uses no quorum block meanwhile, so the core sees no failure.
    fn check_drain(&mut self, now: Instant) {
        if matches!(self.role, Role::Draining(_)) {
            // Its lease has ended already.
            self.drain.on_failure(now, Duration::ZERO);
        } else {
            self.drain.end();
        }
    }
}

impl Owner<Node> for ServerDriver {
    fn collect(&mut self, now: Instant, server: &mut Node) -> Next {
        if self.host_due <= now {
            server.set_host(now, &ClientInfo::new(&host_name(), b"", clock_ms()));
            self.host_due = now.plus(HOST_INTERVAL);
        }
        locked(&self.peers).update(server.voter());
        while let Some(incident) = server.poll_incident() {
            OUTBOX.add(&incident);
        }
        while let Some(event) = server.poll_event() {
            if let Some(outcome) = self.log.on_event(event) {
                self.outcome.get_or_insert(outcome);
            }
        }
        if let Some(keeper) = &mut self.keeper {
            keeper.collect_server(now, server);
        }
        if self.fence_queue.is_some() && self.fence.is_none() {
            self.fence = server.poll_fence(now);
        }
        self.log.check_health(server);
        if is_in_quorum(server) != self.is_in_quorum {
            self.is_in_quorum = !self.is_in_quorum;
            self.main_waker.wake();
        }
        if server.voter().role() != self.role {
            self.role = server.voter().role();
            self.role_changed = true;
        }
        self.check_drain(now);
        self.report = match (server.voter().lease_end(), self.report) {
            (Some(until), _) => Report::Active(until),
            (None, _) if server.is_quiet() => Report::Idle,
            (None, Report::Suspended(since)) => Report::Suspended(since),
            (None, Report::Idle | Report::Active(_)) => Report::Suspended(now),
        };
        if self.watchdog_lost && self.outcome.is_none() {
            self.outcome = Some(Err("watchdog exited; restart the server".to_owned()));
            server.stop();
            return Next::Again;
        }
        if server.is_over() {
            return Next::End;
        }
        self.drain.next_report().map_or(Next::Sleep, Next::SleepUntil)
    }

    fn deliver(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            self.watchdog_lost |= watchdog.report(self.report).is_err();
        }
        let role = std::mem::take(&mut self.role_changed).then(|| describe_role(self.role));
        if let Some(role) = &role {
            self.log.push(Level::Info, role.clone());
        }
        self.log.flush();
        if self.drain.poll_report() {
            let message = "a former leader cannot complete its I/O; check its host's path";
            fault::report(IncidentKind::FailedIo, &[], message);
        }
        // After the flush, so that the log has an eviction before the result of its fence.
        if let (Some(queue), Some(fence)) = (&self.fence_queue, self.fence.take()) {
            queue.push(fence);
        }
        if let Some(role) = role.filter(|_| !self.embedded) {
            sd_notify::status(&role);
            if self.is_in_quorum {
                sd_notify::ready();
            }
        }
    }
}

impl Drop for ServerDriver {
    /// The node's thread is ending, for whatever reason.
    fn drop(&mut self) {
        self.log.flush();
        // The sender is dropped before the wakeup, so the main thread sees a missing outcome too.
        if let (Some(sender), Some(outcome)) = (self.outcome_sender.take(), self.outcome.take()) {
            // After a second signal the main thread no longer waits.
            let _ = sender.send(outcome);
        }
        self.main_waker.wake();
    }
}

/// Whether the server holds its slot and takes part in elections.
pub(super) fn is_in_quorum(server: &Node) -> bool {
    match server.voter().role() {
        Role::Following | Role::Candidate(_) | Role::Leading(_) | Role::Draining(_) => true,
        Role::Starting | Role::Stopping | Role::Stopped | Role::Refused(_) => false,
    }
}
