//! A mount's reports to its watchdog, and the restart of a watchdog that has exited.

use super::Config;
use super::setup::{cache_ttl, timing};
use super::status::Shared;
use crate::daemon::watchdog::{ClientName, Report, Watchdog, WatchedMount, mount_grace};
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::client::node::Mount as Node;
use outrider_core::lock::client::kernel_cache::cache_lifetime;
use outrider_hal::Instant;
use outrider_hosted::platform::async_writes::WriteProbe;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::log::warn;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Interval of the reports of a client that has no lease and still has I/O in flight.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct WatchdogFeed {
    /// `None` with `-o nowatchdog` or `-o snapshot`, during a restart, and after a failed one.
    watchdog: Option<Watchdog>,
    /// Where a restarted watchdog arrives.
    replacement: Option<Receiver<Watchdog>>,
    /// Wakes the node's thread.
    node: Waker,
    report: Report,
    /// Known once a server has accepted the client.
    name: Option<ClientName>,
    launch: Launch,
}

/// The parameters of a mount's watchdog.
#[derive(Clone)]
struct Launch {
    mount: WatchedMount,
    probe: Option<Arc<WriteProbe>>,
    grace: Duration,
    system_log: bool,
}

impl Launch {
    fn spawn(&self) -> io::Result<Watchdog> {
        let watchdog = Watchdog::start(self.grace, self.system_log, Some(&self.mount))?;
        self.probe.iter().try_for_each(|probe| watchdog.send_probe(probe)).map(|()| watchdog)
    }
}

impl WatchdogFeed {
    /// Starts the watchdog, if the mount has one.
    pub(super) fn start(
        config: &Config<'_>,
        shared: &Shared,
        node: Waker,
        probe: Option<WriteProbe>,
    ) -> Result<WatchdogFeed, Failure> {
        let device = std::path::absolute(config.device);
        let device = device.map_err(|error| system_error(config.device, "mount", &error))?;
        let recovery = config.volume.fields().limits.recovery();
        let launch = Launch {
            mount: WatchedMount {
                device,
                fsid: config.volume.fsid(),
                cache_expiry: cache_lifetime(cache_ttl(config)),
            },
            probe: probe.map(Arc::new),
            grace: mount_grace(timing(config).lease, recovery),
            system_log: config.background,
        };
        let is_wanted = config.options.watchdog && !config.options.serverless;
        let watchdog = is_wanted.then(|| launch.spawn()).transpose().map_err(|error| {
            let remedy = "use -o nowatchdog to mount without one";
            Failure::new(format!("cannot start a watchdog: {error}; {remedy}"))
        })?;
        *locked(&shared.watchdog) = watchdog.as_ref().map(Watchdog::pid);
        let (report, replacement) = (Report::Idle, None);
        Ok(WatchdogFeed { watchdog, replacement, node, report, name: None, launch })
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
    pub(super) fn deliver(&mut self, shared: &Arc<Shared>) {
        let replacement = self.replacement.as_ref().and_then(|started| started.try_recv().ok());
        let is_new = replacement.is_some();
        self.watchdog = self.watchdog.take().or(replacement);
        let Some(watchdog) = &mut self.watchdog else { return };
        let named = self.name.map_or(Ok(()), |name| watchdog.send_name(name));
        let connected = shared.connection.get().map_or(Ok(()), |it| watchdog.send_connection(*it));
        let restartable = watchdog.send_restart(locked(&shared.restart).as_ref());
        let sent = named.and(connected).and(restartable).and(watchdog.report(self.report));
        if is_new {
            warn("watchdog exited; restarted it");
        }
        // Exiting would harm the mount's users more than a moment without a watchdog.
        if let Some(failed) = self.watchdog.take_if(|_| sent.is_err()) {
            self.replace(failed, Arc::clone(shared));
        }
    }

    /// Replaces a watchdog on another thread, because starting a program can wait for a disk.
    fn replace(&mut self, failed: Watchdog, shared: Arc<Shared>) {
        let (launch, node) = (self.launch.clone(), self.node.clone());
        let (sender, started) = channel();
        self.replacement = Some(started);
        let log =
            |error: io::Error| warn(&format!("watchdog exited, and cannot be restarted: {error}"));
        let replace = move || {
            let mut pid = locked(&shared.watchdog);
            failed.reap();
            let watchdog = launch.spawn().map_err(log).ok();
            *pid = watchdog.as_ref().map(Watchdog::pid);
            // If the node has stopped, the watchdog exits with this process.
            if watchdog.is_some_and(|watchdog| sender.send(watchdog).is_ok()) {
                node.wake();
            }
        };
        if let Err(error) = std::thread::Builder::new().name("watchdog".to_owned()).spawn(replace) {
            log(error);
        }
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
