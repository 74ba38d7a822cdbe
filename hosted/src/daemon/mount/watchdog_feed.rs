//! A mount's reports to its watchdog, and the restart of a watchdog that has exited.

use super::Config;
use super::setup::{cache_ttl, timing};
use super::status::Shared;
use crate::daemon::watchdog::{ClientName, Report, Watchdog, WatchedMount, mount_grace};
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::client::mount::Mount as Node;
use outrider_core::lock::client::kernel_cache::cache_lifetime;
use outrider_hal::Instant;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::log::warn;
use std::io;
use std::time::Duration;

/// Interval of the reports of a client that has no lease and still has I/O in flight.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct WatchdogFeed {
    /// `None` with `-o nowatchdog` or `-o snapshot`, and after a failed restart.
    watchdog: Option<Watchdog>,
    report: Report,
    /// Known once a server has accepted the client.
    name: Option<ClientName>,
    mount: WatchedMount,
    grace: Duration,
    system_log: bool,
}

impl WatchdogFeed {
    /// Starts the watchdog, if the mount has one.
    pub(super) fn start(config: &Config<'_>, shared: &Shared) -> Result<WatchdogFeed, Failure> {
        let device = std::path::absolute(config.device);
        let device = device.map_err(|error| system_error(config.device, "mount", &error))?;
        let recovery = config.volume.fields().limits.recovery();
        let mut feed = WatchdogFeed {
            watchdog: None,
            report: Report::Idle,
            name: None,
            mount: WatchedMount { device, cache_expiry: cache_lifetime(cache_ttl(config)) },
            grace: mount_grace(timing(config).lease, recovery),
            system_log: config.background,
        };
        if config.options.watchdog && !config.options.snapshot {
            feed.watchdog = Some(feed.spawn().map_err(|error| {
                let remedy = "use -o nowatchdog to mount without one";
                Failure::new(format!("cannot start a watchdog: {error}; {remedy}"))
            })?);
        }
        *locked(&shared.watchdog) = feed.watchdog.as_ref().map(Watchdog::pid);
        Ok(feed)
    }

    fn spawn(&self) -> io::Result<Watchdog> {
        Watchdog::start(self.grace, self.system_log, Some(&self.mount))
    }

    /// Updates the report from the node. Returns when the next heartbeat is due.
    pub(super) fn collect(&mut self, now: Instant, node: &Node<'static>) -> Option<Instant> {
        let nonce = node.config().nonce;
        self.name = node.client().map(|client| ClientName { client, nonce });
        self.report = match (node.lease_end(), self.report) {
            (Some(end), _) => Report::Active(end),
            (None, _) if node.is_quiet() => Report::Idle,
            (None, Report::Suspended(since)) if now.since(since) < HEARTBEAT_INTERVAL => {
                self.report
            }
            (None, _) => Report::Suspended(now),
        };
        match self.report {
            Report::Suspended(since) => Some(since.plus(HEARTBEAT_INTERVAL)),
            Report::Idle | Report::Active(_) => None,
        }
    }

    /// Sends what has changed. Called without the node's lock.
    pub(super) fn deliver(&mut self, shared: &Shared) {
        let Some(watchdog) = &mut self.watchdog else { return };
        let named = self.name.map_or(Ok(()), |name| watchdog.send_name(name));
        let connected = shared.connection.get().map_or(Ok(()), |it| watchdog.send_connection(*it));
        let restartable = watchdog.send_restart(locked(&shared.restart).as_ref());
        if named.and(connected).and(restartable).and_then(|()| watchdog.report(self.report)).is_ok()
        {
            return;
        }
        // Exiting would harm the mount's users more than a moment without a watchdog.
        let mut pid = locked(&shared.watchdog);
        self.watchdog.take().into_iter().for_each(Watchdog::reap);
        match self.spawn() {
            Ok(mut watchdog) => {
                warn("watchdog exited; restarted it");
                // If the new one has exited too, the next report detects that.
                let _ = self.name.map_or(Ok(()), |name| watchdog.send_name(name));
                let _ = watchdog.report(self.report);
                self.watchdog = Some(watchdog);
            }
            Err(error) => warn(&format!("watchdog exited, and cannot be restarted: {error}")),
        }
        *pid = self.watchdog.as_ref().map(Watchdog::pid);
    }

    /// Cancels a restart, because the process is about to exit by itself.
    pub(super) fn cancel_restart(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            // A watchdog that has exited restarts nothing either.
            let _ = watchdog.send_restart(None);
        }
    }

    /// Cancels the watchdog's report to the leader.
    pub(super) fn client_left(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            // A watchdog that has exited reports nothing either.
            let _ = watchdog.send_left();
        }
    }
}
