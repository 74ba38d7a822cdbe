//! The previous program's side of a reload.
//!
//! ```text
//!   request --> start a trial --> sync --> pause, save ---> the trial restores --> execve(2)
//!                    |                      |     ^ busy          |                   |
//!                    +------- failure ------+-----+---------------+-------------------+--> go on
//! ```
//!
//! [`inheritance`](super::inheritance) has the successor's side.
//!
//! # Invariants
//!
//! * Until execve(2) succeeds, nothing is given up: after any failure the mount goes on as before.
//! * The process keeps its pid, parent and control group, so its supervisor notices nothing.
//! * A signal either ends the attempt, or stays pending for the new program.
//! * The watchdog runs throughout. If the new program crashes, that is a crash like any other.
//! * The client is locked from the save on, so the trial's check has less time than the lease.
//! * Reading is paused for a bounded time. It resumes briefly when an invalidation may be waiting
//!   for an unread request.

use super::inheritance::{Inheritance, READY, release_standard_input};
use super::status::Shared;
use super::{Config, Requests, memory, program, setup};
use crate::daemon::embedded_server::EmbeddedServer;
use crate::daemon::exit_report::ExitReport;
use crate::daemon::incident_reporter;
use crate::volume::exclusive::acquire::Held;
use outrider_core::client::node::Obstacle;
use outrider_hal::{Clock, Instant};
use outrider_hosted::fuse::Mount;
use outrider_hosted::mount::{Busy, State};
use outrider_hosted::platform::clock::{BootClock, paused_time};
use outrider_hosted::platform::reservation;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::bundle::{Bundle, Fd};
use outrider_hosted::sys::control::reload::Listener;
use outrider_hosted::sys::log;
use outrider_hosted::sys::procfs::Process;
use outrider_hosted::sys::saved::{self, Purpose};
use outrider_hosted::sys::signals::{Request, Signals};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a trial may take to start, and at most to check the state.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the mount waits for a leader, and for its earlier changes to become durable.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);
/// How long it waits for reservation commands to end.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of pauses. Requests are served for [`PAUSE`] after each.
const ATTEMPTS: u32 = 4;
/// A pause that ends with waiting requests is repeated, up to this number of pauses in all. On a
/// full volume, a request can wait 10 s for space, and others wait for its locks.
const ATTEMPTS_WITH_REQUESTS: u32 = 12;
/// The limit on the first pause. If only a commit is missing, later ones are multiples of it.
const PAUSE: Duration = Duration::from_secs(1);
/// How long an invalidation may run before requests are let through. It doubles each time.
const INVALIDATION_TIME: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The end of a trial's output that is kept.
const OUTPUT_MAX: usize = 4096;

/// The parts of a running mount that a successor takes over.
pub(super) struct Reloader<'a> {
    pub(super) config: &'a Config<'a>,
    pub(super) inheritance: &'a Inheritance,
    pub(super) requests: &'a Requests,
    pub(super) shared: &'a Shared,
    pub(super) held: &'a Held,
    pub(super) server: Option<&'a EmbeddedServer>,
    pub(super) listener: &'a mut Listener,
}

/// One reload.
struct Attempt<'a> {
    parts: &'a Reloader<'a>,
    mount: &'a Mount,
    exit_report: &'a ExitReport,
    signals: &'a mut Signals,
    request: u64,
    /// A request to shut down that has arrived meanwhile.
    shutdown: Option<Request>,
}

impl Reloader<'_> {
    /// Answers the request that has led to this program, and accepts further ones.
    pub(super) fn start(&mut self) -> io::Result<()> {
        if let Some((request, result)) = self.inheritance.pending_answer() {
            self.answer(request, result.as_ref().copied().map_err(String::as_str));
        }
        let restarted_with = self.inheritance.restarted_with();
        self.listener.listen(self.shared.main_waker.clone(), restarted_with.as_deref())
    }

    /// Carries out the requests that have arrived, and returns only if they fail. Returns a request
    /// to shut down that has interrupted one.
    pub(super) fn step(
        &self,
        mount: &Mount,
        exit_report: &ExitReport,
        signals: &mut Signals,
    ) -> Option<Request> {
        let request = self.listener.poll()?;
        let mut attempt =
            Attempt { parts: self, mount, exit_report, signals, request, shutdown: None };
        self.requests.pause_filler(true);
        let (Ok(why) | Err(why)) = attempt.run();
        attempt.resume();
        self.requests.pause_filler(false);
        memory::extend_data_cache(self.config, self.requests);
        self.answer(request, Err(&why));
        // The attempt may have taken a wake-up that was meant for the caller.
        self.shared.main_waker.wake();
        attempt.shutdown
    }

    fn answer(&self, request: u64, result: Result<Duration, &str>) {
        let (dir, version) = (self.config.dir.display(), env!("CARGO_PKG_VERSION"));
        match result {
            Ok(pause) => log::notice(&format!(
                "{dir}: reloaded version {version}, with a pause of {} ms",
                pause.as_millis()
            )),
            Err(why) => log::warn(&format!("{dir}: not reloaded: {why}")),
        }
        // Without an answer the command times out.
        let _ = self.listener.answer(request, result);
    }
}

impl Attempt<'_> {
    /// Returns only after a failure, with its reason.
    fn run(&mut self) -> Result<String, String> {
        let Reloader { config, inheritance, requests, shared, held, .. } = *self.parts;
        let node = requests.client();
        if config.options.serverless {
            return Err(explain(Busy::Client(Obstacle::Serverless)));
        }
        if shared.is_stopping.load(Ordering::SeqCst) {
            return Err(explain(Busy::Client(Obstacle::Ended)));
        }
        if node.with(|client, _| client.rejoin().tracks_holders()) {
            return Err("files that have lost their locks are still open; stop the programs that \
                        have them open"
                .to_owned());
        }
        // The new program opens the path. On a copy of the volume, the mount would fail for good.
        let device = inheritance.device();
        if !held.is_at(device) {
            return Err(format!(
                "{} no longer leads to the device that it uses; restore that path, or unmount and \
                 mount again",
                device.display()
            ));
        }
        let program = inheritance.program.open()?;
        let name = inheritance.program.path.display();
        let refused = |why| format!("{name} cannot take over: {why}");
        let client = self.identify(Purpose::Trial).map_err(system_error)?;
        let bundle = Bundle::of(&client).map_err(system_error)?;
        let mut trial = Trial::start(&program, inheritance, &bundle).map_err(refused)?;
        self.sync()?;
        if incident_reporter::has_unreported_loss() {
            return Err(
                "the leader has not recorded a loss of this mount yet; see outrider status"
                    .to_owned(),
            );
        }
        // Otherwise execve(2) would free it, during the pause.
        requests.shrink_data_cache();
        // The successor would take them for valid.
        let deadline = BootClock.now().plus(SYNC_TIMEOUT);
        while requests.drop_uncovered_pages() && BootClock.now() < deadline {
            self.sleep(10 * POLL_INTERVAL)?;
        }
        let (mut attempt, mut attempts) = (0, ATTEMPTS);
        loop {
            attempt += 1;
            // The queue does not outlast execve(2).
            log::flush();
            self.sync()?;
            let reservation_commands = self.pause_reservation_commands()?;
            let client = self.identify(Purpose::Reload).map_err(system_error)?;
            let paused_at = BootClock.now();
            let take_over = |this: &Attempt<'_>, state: &State| {
                let state = Fd::with_contents(&state.to_bytes()).map_err(system_error)?;
                let check = saved::Check { client, paused_at: paused_at.0, state };
                let timeout = CHECK_TIMEOUT.min(setup::timing(config).lease / 2);
                trial
                    .check(&Bundle::of(&check).map_err(system_error)?, timeout)
                    .map_err(refused)?;
                let executed = this.execute(&program, check, &trial);
                executed.map_err(|error| refused(error.to_string()))
            };
            let busy = self.pause(paused_at, attempt.min(ATTEMPTS), take_over)?;
            drop(reservation_commands);
            self.resume();
            if matches!(busy, Busy::Client(Obstacle::Requests) | Busy::Invalidating | Busy::Disks) {
                attempts = ATTEMPTS_WITH_REQUESTS.min(attempts + 1);
            }
            if attempt == attempts {
                return self.sleep(Duration::ZERO).map(|()| explain(busy));
            }
            self.sleep(PAUSE)?;
        }
    }

    /// Waits for a leader, and makes most changes durable while requests are still served.
    fn sync(&mut self) -> Result<(), String> {
        let node = self.parts.requests.client();
        let ticket = node.with(|client, _| client.begin_sync());
        let deadline = BootClock.now().plus(SYNC_TIMEOUT);
        loop {
            if node.with(|client, _| client.is_freezing()) {
                return Err("the volume is frozen; try again after outrider thaw".to_owned());
            }
            let waits_for = node.with(|client, _| match client.save_obstacle() {
                Some(obstacle @ (Obstacle::NoLeader | Obstacle::Ended)) => Some(obstacle),
                _ => client.poll_sync(ticket).is_none().then_some(Obstacle::Commit),
            });
            match waits_for {
                None => return Ok(()),
                Some(obstacle) if obstacle == Obstacle::Ended || deadline <= BootClock.now() => {
                    return Err(explain(Busy::Client(obstacle)));
                }
                Some(_) => self.sleep(10 * POLL_INTERVAL)?,
            }
        }
    }

    /// Waits until no reservation command is in flight, and keeps it so.
    fn pause_reservation_commands(&mut self) -> Result<impl Sized + use<>, String> {
        let deadline = BootClock.now().plus(COMMAND_TIMEOUT);
        loop {
            if let Some(paused) = reservation::pause_commands() {
                return Ok(paused);
            }
            if deadline <= BootClock.now() {
                return Err("a path to the device does not answer; repair or remove it".to_owned());
            }
            self.sleep(10 * POLL_INTERVAL)?;
        }
    }

    /// Stops reading requests, and calls `take_over` when nothing is in progress. Returns what is
    /// still in progress when the time is up.
    fn pause(
        &mut self,
        began: Instant,
        attempt: u32,
        take_over: impl FnOnce(&Attempt<'_>, &State) -> Result<(), String>,
    ) -> Result<Busy, String> {
        let (requests, replies) = (self.parts.requests, self.mount.replies());
        let (mut idle_at, mut allowed) = (began, INVALIDATION_TIME);
        let mut take_over = Some(take_over);
        requests.client().with(|client, _| client.prepare_save());
        loop {
            // A guest's request may need the kernel's to be served.
            let has_paused_disks = requests.disks().pause(true);
            replies.pause_reading(has_paused_disks);
            let then = |state: &State| take_over.take().expect("a save ends the loop")(self, state);
            let saved = has_paused_disks.then(|| requests.save(then));
            let busy = match saved.unwrap_or(Err(Busy::Disks)) {
                Ok(result) => return result.map(|()| Busy::Invalidating),
                Err(busy) => busy,
            };
            let now = BootClock.now();
            let is_own_work = matches!(busy, Busy::Client(Obstacle::Commit | Obstacle::Background));
            if now.since(began) >= PAUSE * if is_own_work { attempt } else { 1 } {
                return Ok(busy);
            }
            if busy != Busy::Invalidating {
                idle_at = now;
            } else if now.since(idle_at) >= allowed {
                (idle_at, allowed) = (now, 2 * allowed);
                replies.pause_reading(false);
            }
            self.sleep(POLL_INTERVAL)?;
        }
    }

    fn resume(&self) {
        self.parts.requests.client().with(|client, _| client.cancel_save());
        self.mount.replies().pause_reading(false);
        self.parts.requests.disks().pause(false);
    }

    /// Sleeps, unless the mount is ending.
    fn sleep(&mut self, duration: Duration) -> Result<(), String> {
        let until = BootClock.now().plus(duration);
        loop {
            let waited = self.signals.wait(&self.parts.shared.main_waker, Some(until));
            self.shutdown = waited.map_err(system_error)?;
            if self.shutdown.is_some() || self.mount.is_destroyed() {
                return Err(explain(Busy::Client(Obstacle::Ended)));
            }
            if until <= BootClock.now() {
                return Ok(());
            }
        }
    }

    /// The client's identity, for a successor.
    fn identify(&self, purpose: Purpose) -> io::Result<saved::Trial> {
        let Reloader { config, inheritance, requests, .. } = *self.parts;
        let header = inheritance.header(config, purpose)?;
        Ok(requests.client().with(|client, _| saved::Trial {
            header,
            nonce: client.config().nonce,
            epoch: client.rejoin().handles().epoch(),
        }))
    }

    /// Replaces this process's program. The client is locked.
    fn execute(&self, program: &File, checked: saved::Check, trial: &Trial) -> io::Result<()> {
        let Reloader { inheritance, requests, shared, held, server, .. } = *self.parts;
        // Neither child may be replaced from here on: the successor would not know of it.
        let watchdog = locked(&shared.watchdog);
        let (server, _server_guard) = server.map(EmbeddedServer::save).transpose()?.unzip();
        let path = Process::current().path("exe");
        let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
        let previous = Fd(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?);
        let bundle = Bundle::of(&saved::Reload {
            checked,
            trial: trial.child.as_ref().map(Child::id),
            watchdog: *watchdog,
            request: self.request,
            paused_ns: paused_time().as_nanos().try_into().ok(),
            sync_fails: shared.next_sync_fails.load(Ordering::SeqCst),
            fuse: self.mount.save_with_requests()?,
            held: held.save()?,
            server: server.unwrap_or_default(),
            disks: requests.disks().save()?,
            exit_report: Fd::copy(self.exit_report)?,
            reload_channel: Fd::copy(&*self.parts.listener)?,
            previous: saved::Previous { previous },
        })?;
        let (ours, theirs) = UnixStream::pair()?;
        bundle.send(&ours)?;
        let mut command = program::command(program, &inheritance.arguments);
        let error = command.stdin(OwnedFd::from(theirs)).exec();
        // The failed call has replaced standard input, and has made SIGPIPE fatal.
        signal_hook::flag::register(signal_hook::consts::SIGPIPE, Arc::default())?;
        release_standard_input().and(Err(error))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
fn system_error(error: io::Error) -> String {
    error.to_string()
}

/// The reason for a refusal, with its remedy.
fn explain(busy: Busy) -> String {
    let what = match busy {
        Busy::Client(Obstacle::Serverless) => {
            "it is a snapshot mount; unmount it and mount it again"
        }
        Busy::Client(Obstacle::Ended) => "it is unmounting, or its client has failed; see its log",
        Busy::Client(Obstacle::NoLeader) => "it reaches no server; see outrider status",
        Busy::Client(Obstacle::Requests) | Busy::Invalidating => {
            "its requests keep waiting, for another host, the device or free space; see outrider \
             locks and outrider df, and try again"
        }
        Busy::Disks => "an export keeps waiting; see outrider locks and outrider data-waiting",
        Busy::Offline => "a write or truncation waits for offline data; see outrider data-waiting",
        Busy::Client(Obstacle::Background) => "a trim or other background work goes on; try again",
        Busy::Client(Obstacle::Commit) => {
            "its changes are not committed in time; see outrider status, and try again"
        }
    };
    what.to_owned()
}

/// The new program, running as a child. It is killed when this is dropped.
struct Trial {
    child: Option<Child>,
    /// Its standard input, output and error.
    socket: UnixStream,
}

impl Trial {
    /// Starts it, and waits until it has built its node.
    fn start(program: &File, inheritance: &Inheritance, bundle: &Bundle) -> Result<Trial, String> {
        let spawn = || {
            let (socket, theirs) = UnixStream::pair()?;
            bundle.send(&socket)?;
            let end = || theirs.try_clone().map(OwnedFd::from).map(Stdio::from);
            let mut command = program::command(program, &inheritance.arguments);
            let child = command.stdin(end()?).stdout(end()?).stderr(end()?).spawn()?;
            Ok(Trial { child: Some(child), socket })
        };
        let mut trial = spawn().map_err(system_error)?;
        trial.await_ready(START_TIMEOUT).map(|()| trial)
    }

    /// Has it restore a state.
    fn check(&mut self, bundle: &Bundle, timeout: Duration) -> Result<(), String> {
        // If it has exited, its output explains more than this error.
        let _ = bundle.send(&self.socket);
        self.await_ready(timeout)
    }

    /// Waits for its report.
    fn await_ready(&mut self, timeout: Duration) -> Result<(), String> {
        let (deadline, mut output) = (BootClock.now().plus(timeout), Vec::new());
        while !output.ends_with(READY) {
            let (left, mut bytes) = (deadline.since(BootClock.now()), [0; OUTPUT_MAX]);
            if self.socket.set_read_timeout(Some(left)).is_err() {
                return Err(format!("it has not answered in {} ms", timeout.as_millis()));
            }
            output.drain(..output.len().saturating_sub(OUTPUT_MAX));
            match self.socket.read(&mut bytes) {
                Ok(len @ 1..) => output.extend(&bytes[..len]),
                Err(error)
                    if [ErrorKind::Interrupted, ErrorKind::WouldBlock].contains(&error.kind()) => {}
                Ok(0) | Err(_) => return Err(last_line(&output)),
            }
        }
        Ok(())
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        let _ = child.kill();
        // It may be waiting for the device.
        let _ = std::thread::Builder::new().spawn(move || child.wait());
    }
}

/// The error message of a trial that has exited.
fn last_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    match text.lines().rfind(|line| !line.trim().is_empty()) {
        Some(line) if line.contains("'--resume'") => {
            "its version has no reload; unmount and mount again to use it".to_owned()
        }
        Some(line) => line.trim_start_matches("outrider: ").to_owned(),
        None => "it has exited without a message; check that it is outrider".to_owned(),
    }
}
