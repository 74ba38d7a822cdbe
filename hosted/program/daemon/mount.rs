//! The client process behind a mount point: start-up and shutdown, in order.
//!
//! ```text
//!   join -- accepted --> mount -- usable --> serve -- unmounted --> leave -- durable --> exit
//!     |                                        ^
//!     +-- no server in time: an error          +-- SIGTERM: unmount, lazily if it is busy
//! ```
//!
//! The main thread goes through these phases ([`phases`]). The node's thread runs the client and
//! passes its output on ([`driver`]). The two share a [`status::Shared`].
//!
//! # Invariants
//!
//! * The process reports success only when the mount is usable, and a failure in one line. If it
//!   cannot report success, it unmounts again.
//! * With `quorum_slot`, an embedded server runs from before the client joins until it has left the
//!   volume. The client is an ordinary client of whichever server leads.
//! * After an unmount, the process exits only when the client has left the volume, or on a second
//!   signal. A client with nothing to lose waits only a bounded time for the answer to its
//!   farewell: it was evicted or refused, or it has no server and nothing to commit.
//! * After an eviction the main thread replaces the client ([`rejoin`]), while it serves.
//! * After a [`reload`] or a crash, the process takes over a mounted file system ([`inheritance`]).
//!   It serves at once, and its requests wait for a server like any others.
//! * A serverless mount uses no server, no watchdog and no network.
//! * If changes were lost, the leader is told ([`losses`]). The exit report records that too, and
//!   `outrider umount` shows it.

pub(crate) mod background;
mod driver;
pub(crate) mod existing;
pub(crate) mod follow;
pub(crate) mod inheritance;
mod losses;
mod memory;
mod messages;
mod old_release;
mod phases;
mod predecessors;
mod program;
mod rejoin;
mod reload;
mod setup;
mod status;
mod watchdog_feed;

use super::embedded_server::{EmbeddedServer, ServerState, Settings};
use super::exit_report::{ExitReport, LEFT, LEFT_AFTER_LOSS};
use super::incident_reporter;
use super::metrics_exporter::MetricsExporter;
use super::superblock::Handler;
use super::syncfs::SyncQueue;
use crate::admin::metrics::MountMetrics;
use crate::failure::Failure;
use crate::volume::device::reservation::start_keeper;
use crate::volume::device::system_error;
use crate::volume::exclusive::acquire::{Held, hold};
use driver::MountDriver;
use inheritance::{Inheritance, Inherited};
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::reservation::Duty;
use outrider_direct::SharedOverlay;
use outrider_hosted::fuse::Mount;
use outrider_hosted::mount::exports::DiskExports;
use outrider_hosted::mount::{Dispatcher, MountNode, MountOptions, NoServer};
use outrider_hosted::platform::generation;
use outrider_hosted::platform::memory::{set_io_flusher, share_heap};
use outrider_hosted::platform::node::{Handle, Runner};
use outrider_hosted::platform::pause::start_detection;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::control::log_filter::Role;
use outrider_hosted::sys::control::reload::Listener;
use outrider_hosted::sys::host::MountLock;
use outrider_hosted::sys::log::{self, warn};
use outrider_hosted::sys::saved::Purpose;
use outrider_hosted::sys::signals::Signals;
use outrider_hosted::sys::{control, priority};
use predecessors::Predecessors;
use reload::Reloader;
use status::Shared;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::Duration;
use watchdog_feed::WatchdogFeed;

type NodeHandle = Handle<MountNode>;
/// The handler of this mount's FUSE requests.
type Requests = Dispatcher<NodeHandle>;

/// The parameters of a mount.
pub(crate) struct Config<'a> {
    pub(crate) device: &'a Path,
    /// The mount point.
    pub(crate) dir: &'a Path,
    pub(crate) options: &'a MountOptions,
    pub(crate) volume: &'a Super,
    /// For a serverless mount: the blocks of a planned repair, which replace the device's.
    pub(crate) overlay: Option<&'a Arc<SharedOverlay>>,
    /// The process was started by [`background::spawn`], and logs to the system log.
    pub(crate) background: bool,
}

impl Config<'_> {
    /// How long requests wait without a server before they fail, if they ever do.
    fn no_server_timeout(&self) -> Option<Duration> {
        match self.options.no_server {
            Some(NoServer::Fail(timeout)) if !self.options.serverless => Some(timeout),
            Some(_) | None => None,
        }
    }
}

/// The device's name in the mount table.
pub(crate) fn source(device: &Path) -> String {
    device.canonicalize().unwrap_or_else(|_| device.to_owned()).display().to_string()
}

/// Mounts the volume, and serves it until it is unmounted and the client has left. Releases
/// `lock` once the file system is mounted.
pub(crate) fn run(
    config: &Config<'_>,
    inheritance: Inheritance,
    lock: MountLock,
) -> Result<(), Failure> {
    run_checked(config, inheritance, lock, || Ok(()))
}

/// Like [`run`], but mounts only if `check` succeeds once the client has joined.
pub(crate) fn run_checked(
    config: &Config<'_>,
    mut inheritance: Inheritance,
    lock: MountLock,
    check: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Config { device, options, .. } = *config;
    let failed = |error| system_error(device, "mount", &error);
    if config.background {
        // Fails only for a process group leader, which a new child is not.
        let _ = rustix::process::setsid();
    }
    let mut signals = Signals::catch_deferred().map_err(failed)?;
    set_io_flusher();
    priority::exempt_from_oom_killer();
    share_heap();
    log::start_thread();
    let metrics = match options.metrics.map(MetricsExporter::listen).transpose() {
        // The port was free for a moment. Its loss must not end a file system that is in use.
        Err(failure) if inheritance.is_successor() => {
            warn(&format!("{}; the mount serves no metrics until it is reloaded", failure.what));
            None
        }
        listening => listening?,
    };
    let inherited =
        inheritance.inherited.held.take().map(Held::restore).transpose().map_err(failed)?;
    let held = inherited.map_or_else(|| hold(device, config.volume), Ok)?;
    if config.background && !inheritance.is_successor() {
        signals.watch_reader(io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
    }
    // Resolved now: once the volume is mounted there, a lookup could block on this process.
    let inherited = inheritance.inherited.fuse.as_ref().map(|it| it.point.mount_point.clone());
    let at = inherited.map_or_else(|| config.dir.canonicalize(), Ok).map_err(failed)?;
    let node_waker = Waker::new().map_err(failed)?;
    let role = Role::Mount(at.display().to_string());
    let control = control::serve(device, &role, node_waker.clone()).map_err(failed)?;
    let inherited = inheritance.inherited.exit_report.take().map(|it| ExitReport::from(it.0));
    let mut exit_report = inherited.map_or_else(ExitReport::new, Ok).map_err(failed)?;
    let inherited = inheritance.inherited.reload_channel.take().map(|it| it.0);
    let mut listener = Listener::new(Arc::clone(&control), inherited).map_err(failed)?;

    if !options.serverless {
        generation::watch(device).map_err(failed)?;
    }
    let shared = Arc::new(Shared::new().map_err(failed)?);
    let build = || setup::build_node(config, &node_waker, inheritance.nonce());
    let (mut pump, data) = priority::with_raised(build)?;
    inheritance.restore(config, pump.node_mut())?;
    let opened = (!options.read_only).then(|| data.open_async_writer());
    let log = |error| log::info(&format!("all writes will be blocking calls: {error}"));
    let (writer, probe) = opened.and_then(|opened| opened.map_err(log).ok()).unzip();
    let predecessors = Predecessors::open(config, probe.as_ref()).map_err(failed)?;
    let watchdog = WatchdogFeed::start(config, &shared, node_waker.clone(), probe)?;
    inheritance.commit().map_err(failed)?;
    if inheritance.purpose == Purpose::Restart {
        losses::report_crash(config.dir, pump.node_mut());
    }
    let start =
        |slot| start_server(config, slot, &shared.main_waker, &mut signals, &mut inheritance);
    let server = options.quorum_slot.map(start).transpose()?;
    let (sync_sender, syncs) = channel();
    let (main_waker, timeout) = (shared.main_waker.clone(), options.sync_timeout);
    let handler = Arc::new(Handler::new(sync_sender, node_waker.clone(), main_waker, timeout));
    let mut syncs = SyncQueue::new(syncs, timeout);
    syncs.inherit(pump.node_mut(), inheritance.inherited.sync_fails);
    let (ask_for_list, list_readings) = std::sync::mpsc::channel();
    let timeout = config.no_server_timeout();
    let mut driver = MountDriver::new(Arc::clone(&shared), watchdog, syncs, timeout, ask_for_list);
    if !options.serverless {
        let barrier = pump.device_mut().barrier();
        let start = || start_keeper(device, config.volume, Duty::Mount, barrier, &node_waker);
        driver.keeper = priority::with_raised(start)?;
    }
    let requests_slot = driver.requests();
    let runner =
        priority::with_raised(|| Runner::start(pump, node_waker, driver)).map_err(failed)?;
    let node = runner.handle();
    predecessors.map(|it| it.start(node.clone())).transpose().map_err(failed)?;
    if !options.serverless {
        let node = node.clone();
        let connected = move || node.with(|client, _| client.leader());
        incident_reporter::start(device, config.volume, connected).map_err(failed)?;
    }
    if !options.serverless && options.verify {
        let node = node.clone();
        let update = move |entries: &_| node.with(|client, _| client.withhold(entries));
        super::withheld::follow(device, update).map_err(failed)?;
    }
    let asker = node.clone();
    let answer = move |number, entries: Option<&_>| {
        asker.with(|client, _| client.handle_bad_data_list(number, entries));
    };
    super::bad_data_list::serve(device, list_readings, answer).map_err(failed)?;
    let requests = Dispatcher::new(node.clone(), data).map_err(failed)?;
    requests.fail_offline(config.options.fails_offline);
    requests.clone_copies(config.options.clones_copies);
    // A successor's node has output at once, for which the connection must be there.
    let connect = || drop(requests_slot.set(Arc::clone(&requests)));
    if !inheritance.is_successor() {
        memory::lock(config, &requests);
        connect();
    }
    if let Some(metrics) = metrics {
        serve_metrics(metrics, device, &requests).map_err(failed)?;
    }

    let mut losses = losses::Losses::default();
    let serve = || {
        if !inheritance.is_successor() {
            phases::join(config, &shared, &mut signals).and_then(|()| check())?;
        }
        if inheritance.purpose == Purpose::Restart {
            // `mount -f` looks for this as soon as a request of its own is answered.
            let arguments = inheritance.restarted_with();
            listener.listen(shared.main_waker.clone(), arguments.as_deref()).map_err(failed)?;
        }
        let state = std::mem::take(&mut inheritance.state);
        let inherited = inheritance.inherited.fuse.take();
        let restored = (&state, &inheritance.crash_state);
        let mount = setup::mount_fuse(config, &at, &requests, &handler, inherited, restored)?;
        drop((state, lock));
        connect();
        let Inherited { disks, crashed_exports, .. } = &mut inheritance.inherited;
        DiskExports::begin(
            &requests,
            options.serverless,
            std::mem::take(disks),
            crashed_exports.take(),
        );
        let callee = Arc::clone(&requests);
        control.answer_calls(move |request, caller| DiskExports::answer(&callee, request, caller));
        take_charge(config, &inheritance, &mount, &requests, &shared).map_err(failed)?;
        // The watchdog from before a reload, which lacks the probe, is gone now.
        writer.into_iter().for_each(|writer| requests.allow_async_writes(writer));
        let (inheritance, server, held, listener) =
            (&inheritance, server.as_ref(), &held, &mut listener);
        let mut parts = Reloader {
            config,
            inheritance,
            requests: &requests,
            shared: &shared,
            held,
            server,
            listener,
        };
        parts.start().map_err(failed)?;
        phases::serve(&parts, mount, &at, &shared, &mut signals, &mut exit_report, &mut losses)
            .map_err(failed)
    };
    let served = serve();
    requests.pause_filler(true);
    requests.disks().close();

    shared.begin_stop();
    *handler.marker() = None;
    node.with(|node, now| node.leave(now));
    let left = phases::leave(device, &shared, &mut signals);
    if served.is_ok() && !options.serverless {
        losses.report_end(config.dir, &node, shared.status());
        incident_reporter::finish();
    }
    // Without a report, `outrider umount` still sees that the process has exited.
    let _ = exit_report.write(&match (&left, node.with(|client, _| cause_of_loss(client))) {
        (Err(failure), _) => failure.what.clone(),
        (Ok(()), Some(cause)) => {
            format!("{}: unmounted, but {cause} {LEFT_AFTER_LOSS}", config.dir.display())
        }
        (Ok(()), None) => LEFT.to_owned(),
    });
    shared.stop.store(true, Ordering::SeqCst);
    node.wake();
    runner.join().map_err(failed)?;
    requests.close();
    if let Some(server) = server {
        server.release(served.is_ok());
        wait_for_server(&server, &shared.main_waker, &mut signals);
    }
    control.finish_calls();
    served.and(left)
}

/// What may have lost changes that no fsync has reported.
fn cause_of_loss(client: &mut MountNode) -> Option<&'static str> {
    if client.rejoin().unreported().next().is_some() {
        return Some("an earlier eviction or crash");
    }
    client.inodes_with_write_error().next().map(|_| "a failed write")
}

/// Does what remains once requests are read: prepares the watchdog, and adapts to the kernel.
fn take_charge(
    config: &Config<'_>,
    inheritance: &Inheritance,
    mount: &Mount,
    requests: &Requests,
    shared: &Shared,
) -> io::Result<()> {
    let (options, node) = (config.options, requests.client());
    let receives_syncfs = inheritance.inherited.receives_syncfs;
    let _ = shared.connection.set(mount.connection());
    node.wake();
    if inheritance.purpose == Purpose::Restart {
        requests.drop_inherited_pages();
    }
    let probes = || !inheritance.is_successor() && mount.receives_syncfs();
    if !options.read_only && !receives_syncfs && !probes() {
        node.with(|node, _| node.sync_when_idle());
        if !inheritance.is_successor()
            && let Err(why) = mount.use_sync_page()
        {
            warn(&messages::without_syncfs(mount.path(), &why));
        }
    }
    let restart = inheritance.restart_bundle(config, mount, requests.disks())?;
    inheritance.end_previous_children();
    *locked(&shared.restart) = restart;
    node.wake();
    if inheritance.is_successor() {
        memory::lock(config, requests);
        requests.disks().note_client_change();
    }
    if options.serverless { Ok(()) } else { start_detection() }
}

fn serve_metrics(
    metrics: MetricsExporter,
    device: &Path,
    requests: &Arc<Requests>,
) -> io::Result<()> {
    let requests = Arc::downgrade(requests);
    metrics.serve(std::path::absolute(device)?, move || {
        let requests = requests.upgrade()?;
        let (counters, latencies) = (requests.counters(), requests.latencies());
        Some(MountMetrics {
            counters,
            latencies,
            exports: requests.disks().latencies().into(),
            accounts: Some(Box::new(move || requests.accounts())),
        })
    })
}

/// Starts the embedded server, and waits until it has joined the quorum. A successor takes it over,
/// and does not wait.
fn start_server(
    config: &Config<'_>,
    slot: Slot,
    waker: &Waker,
    signals: &mut Signals,
    inheritance: &mut Inheritance,
) -> Result<EmbeddedServer, Failure> {
    let Config { device, options, .. } = *config;
    let settings = Settings {
        slot,
        watchdog: options.watchdog,
        system_log: config.background,
        fence: options.fence.clone(),
        courtesy_ms: options.courtesy_ms,
    };
    let server = match inheritance.is_successor() {
        true => {
            let saved = std::mem::take(&mut inheritance.inherited.server);
            EmbeddedServer::inherit(device, settings, waker.clone(), saved)
        }
        false => EmbeddedServer::start(device, settings, waker.clone()),
    };
    let server = server.map_err(|error| system_error(device, "start a server of", &error))?;
    loop {
        match server.state() {
            ServerState::Failed(why) => return Err(Failure::new(why)),
            ServerState::Ready | ServerState::Staying | ServerState::Exited => return Ok(server),
            ServerState::Starting => {}
        }
        if signals
            .wait(waker, None)
            .map_err(|error| system_error(device, "mount", &error))?
            .is_some()
        {
            return Err(messages::interrupted(device));
        }
    }
}

/// Waits until the embedded server has exited or stays for other clients, or for a second signal.
fn wait_for_server(server: &EmbeddedServer, waker: &Waker, signals: &mut Signals) {
    let is_done = || matches!(server.state(), ServerState::Exited | ServerState::Staying);
    while !signals.is_repeated() && !is_done() {
        if signals.wait(waker, None).is_err() {
            return;
        }
    }
}
