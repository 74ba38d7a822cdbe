//! The watchdog process: reads the node's reports, and kills the node when one is overdue.

use super::protocol::{ClientName, MESSAGE_BYTES, Message, Report};
use super::restart::Restart;
use outrider_hal::{Clock, Instant};
use outrider_hosted::fuse::{Connection, SpareConnection, remove_loop_device};
use outrider_hosted::platform::async_writes::WriteProbe;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::sys::bundle::Bundle;
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::procfs::Process;
use outrider_hosted::sys::signals::Signals;
use outrider_util::command;
use outrider_util::shell::Words;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, getppid, pidfd_open, pidfd_send_signal};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// A watchdog that notices a deadline this much too late was paused itself.
const LATENESS_MAX: Duration = Duration::from_secs(1);

/// So was a mount's watchdog that has not run for this long, although it polls every second.
const GAP_MAX: Duration = Duration::from_millis(2500);

/// How long the node may then take to report. It checks its clock within a second: see
/// [`wait`](outrider_hosted::platform::wait::wait).
const RESUME_GRACE: Duration = Duration::from_secs(3);

/// Poll interval for detecting a killed mount process that cannot exit. The kernel sends no event
/// for this.
const EXIT_POLL_INTERVAL: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// After this long, a mount that cannot exit may be waiting for a request to itself.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// Before Linux 6.9 that request may be out of reach. The connection is aborted after this long.
const ABORT_AFTER: Duration = Duration::from_secs(5);

struct WatchdogState {
    /// A pidfd of the node's process.
    node: OwnedFd,
    timer: OwnedFd,
    grace: Duration,
    last_report: Report,
    /// The time by which the next report must arrive.
    deadline: Option<Instant>,
    /// The time of the last check of the deadline.
    checked_at: Instant,
    name: Option<ClientName>,
    /// The probe of a mount's asynchronous writes.
    probe: Option<WriteProbe>,
    /// A mount's FUSE connection.
    fuse: Option<SpareConnection>,
    connection: Option<Connection>,
    restart: Option<Restart>,
    /// When the node's main thread was first seen exiting.
    exiting_since: Option<Instant>,
    /// The node still holds the other end of the pipe.
    connected: bool,
    killed: bool,
}

/// Monitors the parent process `pid` until it has exited, and restarts a mount that wants that.
/// Meanwhile `report` gets the name of a client that has exited without leaving the volume.
///
/// # Errors
///
/// If `pid` is not the parent, or cannot be monitored. The pipe then closes, so the node's next
/// report fails.
pub(crate) fn monitor(
    pid: u32,
    grace: Duration,
    mut reports: impl Read + AsFd,
    report: impl FnOnce(ClientName, Option<WriteProbe>, Signals),
) -> io::Result<()> {
    // A signal to all processes of a service is meant for the node. The watchdog exits after it.
    // The first defers them, so that both get one that is already pending.
    let (mut signals, report_signals) = (Signals::catch_deferred()?, Signals::catch()?);
    let raw = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(ErrorKind::InvalidInput)?;
    let node = pidfd_open(raw, PidfdFlags::empty())?;
    if getppid() != Some(raw) {
        // The parent has exited already, and its pid may have been reused.
        return Err(ErrorKind::NotFound.into());
    }
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    rustix::fs::fcntl_setfl(&reports, OFlags::NONBLOCK)?;
    let mut state = WatchdogState {
        node,
        timer,
        grace,
        last_report: Report::Idle,
        deadline: None,
        checked_at: BootClock.now(),
        name: None,
        probe: None,
        fuse: None,
        connection: None,
        restart: None,
        exiting_since: None,
        connected: true,
        killed: false,
    };
    while state.wait(&reports)? {
        state.read(&mut reports)?;
        state.kill_if_overdue(pid)?;
        if state.fuse.is_some() && is_exiting(&state.node) {
            state.help_to_exit();
        }
    }
    // The node's last messages may still be in the pipe.
    state.read(&mut reports)?;
    state
        .fuse
        .take()
        .iter()
        .filter(|_| state.restart.is_none())
        .for_each(SpareConnection::shut_down);
    state.probe.take_if(|probe| probe.is_drained().unwrap_or(false));
    if state.probe.is_some() && state.name.is_some() {
        warn(&format!("process {pid} has exited; waiting for the device to end its writes"));
    } else if state.killed {
        warn(&format!("process {pid} has exited, and has no I/O in flight"));
    }
    let WatchdogState { name, probe, restart, connection, .. } = state;
    let restart_or_clean_up = move || {
        if !restart.is_some_and(|restart| restart.run(&mut signals)) {
            connection.into_iter().for_each(remove_loop_device);
        }
    };
    // The report may need the new process's embedded server, and that process needs the report.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, restart_or_clean_up);
        if let Some(name) = name {
            report(name, probe, report_signals);
        }
        thread.map(drop)
    })
}

/// Whether the main thread of the process has exited, or only has its files left to close. Reading
/// `stat` would wait for an execve(2).
fn is_exiting(pidfd: impl AsFd) -> bool {
    Process::of_pidfd(pidfd).is_some_and(|it| it.status().is_ok_and(|status| status.is_exiting()))
}

impl WatchdogState {
    /// Waits for a message, the deadline or the node's exit. Returns false after the exit.
    fn wait(&self, reports: &impl AsFd) -> io::Result<bool> {
        let deadline = self.deadline.filter(|_| !self.killed);
        // A time of zero disarms the timer.
        let at = deadline.map_or(0, |deadline| deadline.0.max(1));
        let spec = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec {
                tv_sec: (at / 1_000_000_000).cast_signed(),
                tv_nsec: (at % 1_000_000_000).cast_signed(),
            },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &spec)?;
        let mut fds =
            vec![PollFd::new(&self.node, PollFlags::IN), PollFd::new(&self.timer, PollFlags::IN)];
        if self.connected {
            fds.push(PollFd::new(reports, PollFlags::IN));
        }
        match poll(&mut fds, self.fuse.as_ref().map(|_| &EXIT_POLL_INTERVAL)) {
            Ok(_) | Err(Errno::INTR) => Ok(fds[0].revents().is_empty()),
            Err(error) => Err(error.into()),
        }
    }

    /// Ends the waits of a killed mount's threads for their own file system.
    fn help_to_exit(&mut self) {
        let now = BootClock.now();
        let stuck = now.since(*self.exiting_since.get_or_insert(now));
        self.restart.take_if(|restart| stuck >= ABORT_AFTER && !restart.connection.resend());
        match &self.restart {
            None => self.fuse.iter().for_each(SpareConnection::shut_down),
            Some(restart) if stuck >= STUCK_AFTER => restart.connection.unblock(),
            Some(_) => {}
        }
    }

    /// Applies all messages that have arrived.
    fn read(&mut self, reports: &mut impl Read) -> io::Result<()> {
        let mut bytes = [0; 64 * MESSAGE_BYTES];
        while self.connected {
            match reports.read(&mut bytes) {
                Ok(0) => self.connected = false,
                Ok(len) => {
                    // Each message was written atomically.
                    for bytes in bytes[..len].chunks(MESSAGE_BYTES) {
                        self.apply(Message::from_bytes(bytes).ok_or(ErrorKind::InvalidData)?)?;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn apply(&mut self, message: Message) -> io::Result<()> {
        match message {
            Message::Report(report) => {
                (self.last_report, self.deadline) = (report, report.deadline(self.grace));
            }
            Message::Named(name) => self.name = Some(name),
            Message::Left => self.name = None,
            Message::WriteProbe => {
                self.probe = Some(Bundle::receive(io::stdout())?.parse()?);
            }
            Message::Restart(false) => self.restart = None,
            Message::Restart(true) => {
                let restart =
                    Bundle::receive(io::stdout()).and_then(|it| Restart::new(it.parse()?));
                let log = |error: &_| warn(&format!("a crash will end this mount: {error}"));
                self.restart = restart.inspect_err(log).ok();
            }
            Message::Mounted(connection) => {
                self.fuse = Some(SpareConnection::take(&self.node, connection));
                self.connection = Some(connection);
            }
        }
        Ok(())
    }

    fn kill_if_overdue(&mut self, pid: u32) -> io::Result<()> {
        let now = BootClock.now();
        let gap = now.since(std::mem::replace(&mut self.checked_at, now));
        if gap > GAP_MAX && self.fuse.is_some() {
            // The host may have been paused until just before the deadline.
            self.deadline = self.deadline.map(|deadline| deadline.max(now.plus(RESUME_GRACE)));
        }
        let overdue = self.deadline.filter(|deadline| *deadline <= now && !self.killed);
        let Some(deadline) = overdue else { return Ok(()) };
        if now.since(deadline) > LATENESS_MAX {
            self.deadline = Some(now.plus(RESUME_GRACE));
            return Ok(());
        }
        self.killed = true;
        match pidfd_send_signal(&self.node, Signal::KILL) {
            // ESRCH: it has just exited by itself.
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
        // A client's lease follows from the recovery window.
        let setting = if self.name.is_some() { "--recovery-ms" } else { "--lease-ms" };
        warn(&match self.last_report {
            Report::Idle => return Ok(()),
            Report::Active(until) => format!(
                "watchdog killed process {pid}: its lease expired {} ms ago, and it is \
                 unresponsive. If its host is only busy, raise the lease: {tune}",
                now.since(until).as_millis(),
                tune = command!("outrider tune {}", Words(setting))
            ),
            Report::Suspended(since) => format!(
                "watchdog killed process {pid}: its lease has expired, and its I/O has been in \
                 flight for {} s; check the device",
                now.since(since).as_secs()
            ),
        });
        Ok(())
    }
}
