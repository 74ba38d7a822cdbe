//! The three waits of a mount's main thread: for a server, for the unmount, and for the farewell.

use super::losses::Losses;
use super::rejoin::{Progress, Rejoiner};
use super::reload::Reloader;
use super::status::{Shared, Status};
use super::{Config, NodeHandle, background, messages};
use crate::admin::connection::diagnose_no_server;
use crate::admin::connection::server_too_old;
use crate::daemon::exit_report::ExitReport;
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::client::node::MountState;
use outrider_core::format::Ino;
use outrider_core::format::wire::message::ClientInfo;
use outrider_hal::Clock;
use outrider_hosted::fuse::Mount;
use outrider_hosted::mount::{MountNode, NoServer};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::sys::host::clock_ms;
use outrider_hosted::sys::log;
use outrider_hosted::sys::procfs::host_name;
use outrider_hosted::sys::signals::{Request, Signals};
use outrider_hosted::sys::waiting::Waiting;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long the client waits for its first server, without `-o noserver`.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the client's info is sent again: it includes the clock, which may be set.
const CLIENT_INFO_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which the crash state forgets the changes that have become durable.
const CRASH_STATE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a client with nothing to lose waits for the answer to its farewell.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount outlives its unmount by a signal before it says why. A service that is starting
/// has a copy of every mount for a moment.
const LAST_USE_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Waits until a server has accepted the client.
pub(super) fn join(
    config: &Config<'_>,
    shared: &Shared,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let Config { device, options, .. } = *config;
    let name = device.display();
    let timeout = config.no_server_timeout().unwrap_or(JOIN_TIMEOUT);
    let deadline =
        (options.no_server != Some(NoServer::Wait)).then(|| BootClock.now().plus(timeout));
    let (path, volume) = (device.to_owned(), *config.volume);
    let (is_serverless, slot) = (options.serverless, options.quorum_slot);
    let _waiting = Waiting::logged(move || {
        Some(match slot {
            _ if is_serverless => format!("{} to respond", path.display()),
            Some(slot) => format!("the server of slot {slot} or another to admit this client"),
            None => format!("a server: {}", diagnose_no_server(&path, &volume, "")),
        })
    });
    loop {
        let status = shared.status();
        match status.state {
            MountState::Mounted => return Ok(()),
            MountState::Joining | MountState::Suspended => {}
            MountState::Leaving | MountState::Left | MountState::Evicted | MountState::Refused => {
                return Err(Failure::new(messages::state(device, status)));
            }
        }
        if status.is_leader_too_old {
            return Err(Failure::new(format!("{name}: {}", server_too_old())));
        }
        let timed_out = deadline.is_some_and(|deadline| deadline <= BootClock.now());
        if let Some(why) = status.rejection.and_then(|error| messages::rejection(error, timed_out))
        {
            return Err(Failure::new(format!("{name}: {why}")));
        }
        if timed_out && options.serverless {
            return Err(Failure::new(format!("{name} does not respond; see the system log")));
        }
        if timed_out {
            let hint = if options.read_only { messages::SNAPSHOT_HINT } else { "" };
            let or_wait = ", or wait for one with -o noserver=wait";
            return Err(Failure::new(diagnose_no_server(device, config.volume, or_wait) + hint));
        }
        let request = signals.wait(&shared.main_waker, deadline);
        if request.map_err(|error| system_error(device, "mount", &error))?.is_some() {
            return Err(messages::interrupted(device));
        }
    }
}

/// Reports that the mount at the absolute path `at` is usable. Then handles signals and reloads,
/// and logs changes of state, until it is unmounted, by this process or another.
pub(super) fn serve(
    parts: &Reloader<'_>,
    mount: Mount,
    at: &Path,
    shared: &Arc<Shared>,
    signals: &mut Signals,
    exit_report: &mut ExitReport,
    losses: &mut Losses,
) -> io::Result<()> {
    let (config, inheritance, node) = (parts.config, parts.inheritance, parts.requests.client());
    if let Some(limitation) =
        messages::mmap_limitation(&mount).filter(|_| !inheritance.is_successor())
    {
        log::notice(limitation);
    }
    let mount = Arc::new(mount);
    let ended = Arc::new(AtomicBool::new(false));
    // After DESTROY this thread keeps the connection open until the process exits.
    let waiter = {
        let (mount, shared, ended) = (Arc::clone(&mount), Arc::clone(shared), Arc::clone(&ended));
        std::thread::Builder::new().name("unmount-wait".to_owned()).spawn(move || {
            mount.wait();
            ended.store(true, Ordering::SeqCst);
            shared.main_waker.wake();
        })?
    };
    let reported = if inheritance.is_successor() {
        Ok(())
    } else if config.background {
        background::detach()
    } else {
        log::notice(&format!("{} is mounted at {}", config.device.display(), config.dir.display()));
        Ok(())
    };
    if !config.options.serverless {
        outrider_hosted::platform::pause::warn_if_undetectable();
    }
    signals.unwatch_reader();
    // If the parent process has not learned of the mount, undo it.
    let mut request = reported.is_err().then_some(Request::First);
    let mut logged_state = MountState::Mounted;
    let mut is_leader_too_old = false;
    let (mut info_due, mut rejoiner) = (BootClock.now(), Rejoiner::default());
    let (mut crash_state_due, mut logged_rejection) = (info_due.plus(CRASH_STATE_INTERVAL), None);
    let mut last_use = None;
    while !ended.load(Ordering::SeqCst) && !mount.is_destroyed() {
        if info_due <= BootClock.now() {
            node.with(|node, now| node.set_client_info(now, &client_info(at)));
            info_due = BootClock.now().plus(CLIENT_INFO_INTERVAL);
        }
        if crash_state_due <= BootClock.now() {
            inheritance
                .crash_state
                .retain_changes(|| node.with(|client, _| inodes_at_risk(client)));
            super::memory::follow_settings(parts.requests);
            crash_state_due = BootClock.now().plus(CRASH_STATE_INTERVAL);
        }
        request = request.or_else(|| parts.step(&mount, exit_report, signals));
        if request.is_some() {
            shared.begin_stop();
            parts.requests.disks().close();
            node.wake();
        }
        match request {
            Some(Request::First) => last_use = Some(unmount(&mount, node)?),
            Some(Request::Again) => mount.abort()?,
            None => {}
        }
        let status = shared.status();
        if status.is_leader_too_old && !is_leader_too_old {
            log::warn(&format!(
                "{}: requests are blocked until a newer server leads: {}",
                config.dir.display(),
                server_too_old()
            ));
        }
        is_leader_too_old = status.is_leader_too_old;
        if matches!(status.state, MountState::Evicted | MountState::Refused) {
            parts.requests.disks().note_client_change();
        }
        // A successor starts without a server.
        let is_starting = status.state == MountState::Joining && inheritance.is_successor();
        if status.state != logged_state && !status.will_rejoin && !is_starting {
            logged_state = status.state;
            log_state(config.dir, status, exit_report);
            losses.report_end(config.dir, node, status);
        }
        // After a rejoin or a restart, only the log can tell why requests keep waiting.
        let rejection = status.rejection.filter(|_| status.state == MountState::Joining);
        if std::mem::replace(&mut logged_rejection, rejection) != rejection
            && let Some(why) = rejection.and_then(|error| messages::rejection(error, true))
        {
            log::warn(&format!("{}: requests are blocked: {why}", config.dir.display()));
        }
        let until = match rejoiner.step(config.dir, node, status, losses) {
            Progress::Waiting(until) => until.map_or(info_due, |until| until.min(info_due)),
            Progress::Replaced => {
                super::memory::lock(config, parts.requests);
                parts.requests.disks().note_client_change();
                info_due = BootClock.now();
                info_due
            }
        };
        request = signals.wait(&shared.main_waker, Some(until.min(crash_state_due)))?;
    }
    drop(last_use);
    if !mount.is_destroyed() {
        // The connection has ended, so this does not block.
        let _ = waiter.join();
    }
    // An unmount empties the kernel's caches. After an abort they stay until their TTL expires.
    if !mount.was_aborted() {
        node.with(|node, now| node.all_invalidated(now));
    }
    reported
}

/// Unmounts for a signal, lazily if the mount is in use. Returns the wait for its last use.
///
/// That wait has no bound, also after an unmount that succeeds: each mount namespace that was
/// created meanwhile has a copy of the mount. Nothing tells an idle copy from a container's volume,
/// so the mount goes on serving. But the sender of the signal may kill it soon, so it syncs now.
fn unmount(mount: &Mount, node: &NodeHandle) -> io::Result<Waiting> {
    // The exit report has the outcome.
    let _ticket = node.with(|client, _| client.begin_sync());
    if mount.unmount().is_err() {
        mount.detach()?;
    }

    let at = mount.path().to_owned();
    let device = mount.device_number().to_owned();
    Ok(Waiting::logged_after(LAST_USE_NOTICE_DELAY, move || Some(messages::last_use(&at, &device))))
}

/// The inodes whose first fsync must fail after a crash.
fn inodes_at_risk(client: &mut MountNode) -> Vec<Ino> {
    let mut unreported: Vec<Ino> = client.rejoin().unreported().collect();
    unreported.extend(client.inodes_with_write_error());
    client.unsynced_inodes().chain(unreported).collect()
}

fn log_state(dir: &Path, status: Status, exit_report: &mut ExitReport) {
    let message = messages::state(dir, status);
    match status.state {
        MountState::Evicted | MountState::Refused => {
            // A lazy unmount does not wait for the final report.
            let _ = exit_report.write(&message);
        }
        MountState::Suspended => log::warn(&message),
        MountState::Leaving | MountState::Left => log::info(&message),
        MountState::Joining | MountState::Mounted => log::notice(&message),
    }
}

/// The host name, mount point and clock that `outrider status` shows for this client.
fn client_info(at: &Path) -> ClientInfo {
    ClientInfo::new(&host_name(), at.as_os_str().as_encoded_bytes(), clock_ms())
}

/// Waits until the client has left the volume.
pub(super) fn leave(device: &Path, shared: &Shared, signals: &mut Signals) -> Result<(), Failure> {
    let failed = |error| system_error(device, "leave", &error);
    let deadline = BootClock.now().plus(FAREWELL_TIMEOUT);
    loop {
        let (status, now) = (shared.status(), BootClock.now());
        let until = match status.state {
            MountState::Left => return Ok(()),
            MountState::Evicted | MountState::Refused => {
                if status.farewell_acknowledged || deadline <= now {
                    return Err(Failure::new(messages::state(device, status)));
                }
                Some(deadline)
            }
            MountState::Leaving if status.lacks_only_farewell => {
                if deadline <= now {
                    log::warn(&format!(
                        "{}: no server can be reached; all changes are durable, so this client \
                         exits, and the servers will treat it as crashed",
                        device.display()
                    ));
                    return Ok(());
                }
                Some(deadline)
            }
            MountState::Joining
            | MountState::Mounted
            | MountState::Suspended
            | MountState::Leaving => None,
        };
        if signals.wait(&shared.main_waker, until).map_err(failed)? == Some(Request::Again) {
            return Err(Failure::new(format!(
                "{}: exited before all changes were durable; the leader will evict this client",
                device.display()
            )));
        }
    }
}
