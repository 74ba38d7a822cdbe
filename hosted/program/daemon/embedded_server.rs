//! Supervision of a mount's embedded server: start, restart and release.
//!
//! ```text
//!   mount                                      outrider server --attached
//!     |  starts it; keeps its stdin open         |
//!     |----------------------------------------->|
//!     |            READY, or FAILED reason       |  it has joined the quorum
//!     |<-----------------------------------------|
//!     |            LEFT (the client has left     |  it releases its slot: at once if another
//!     |            the volume cleanly)           |  server is running or no client needs it
//!     |----------------------------------------->|
//!     |            STAYS, or its exit            |
//!     |<-----------------------------------------|
//! ```
//!
//! # Invariants
//!
//! * The server is a separate process. If it is killed, for example by its watchdog when it is
//!   starved of CPU time, the mount and its unsynced changes survive.
//! * A reload of the mount leaves the server running, with the program that it has.
//! * However the mount ends, the server sees the end of its standard input, and exits.
//! * A server that exits by itself is restarted, with exponential backoff. If the first one exits
//!   before it has joined the quorum, the mount fails.

use outrider_core::format::quorum::Slot;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::{locked, unpoisoned};
use outrider_hosted::sys::bundle::Fd;
use outrider_hosted::sys::log::{pass_filter_to, warn};
use outrider_hosted::sys::saved;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Line from the server: it has joined the quorum.
pub(super) const READY: &str = "ready";
/// Start of a line from the server: it exits for the reason that follows.
pub(super) const FAILED: &str = "failed ";
/// Line from the server: the mount has left, and other clients still need the server.
pub(super) const STAYS: &str = "stays";
/// Byte from the mount: it has left the volume cleanly. End of input without it means that the
/// mount has died.
pub(super) const LEFT: u8 = b'L';

const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// The options of an embedded server.
pub(crate) struct Settings {
    pub(crate) slot: Slot,
    pub(crate) watchdog: bool,
    /// Log to the system log instead of standard error.
    pub(crate) system_log: bool,
    /// The fencing program.
    pub(crate) fence: Option<PathBuf>,
    /// The limit for a courtesy client, if it is not the default.
    pub(crate) courtesy_ms: Option<u32>,
}

/// The state of an embedded server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServerState {
    /// It has not joined the quorum yet.
    Starting,
    /// It, or an earlier process, has joined the quorum.
    Ready,
    /// It never joined, for this reason.
    Failed(String),
    /// The mount has left, and the server stays while other clients need it.
    Staying,
    /// The mount has left, and the server has exited.
    Exited,
}

/// A server's process, which is a child of this one.
struct Child {
    pid: Pid,
    stdout: PipeReader,
}

struct State {
    server: ServerState,
    /// Open until the server is released.
    stdin: Option<PipeWriter>,
    child: Arc<Child>,
    /// The mount has left or has failed, so the server is not restarted.
    released: bool,
}

struct Shared {
    device: PathBuf,
    settings: Settings,
    state: Mutex<State>,
    /// Signalled when `released` is set.
    on_release: Condvar,
    /// Rung when `server` changes.
    waker: Waker,
}

impl Shared {
    fn server_state(&self) -> ServerState {
        locked(&self.state).server.clone()
    }

    fn set_server_state(&self, server: ServerState) {
        locked(&self.state).server = server;
        self.waker.wake();
    }

    /// Starts a new server after the delay. Returns `None` once the server is released.
    fn restart(&self, delay: Duration) -> Option<Arc<Child>> {
        let slot = self.settings.slot;
        let mut state = locked(&self.state);
        state.stdin = None;
        while !state.released {
            warn(&format!("slot {slot}: embedded server exited; restarting it in {delay:?}"));
            let waited = self.on_release.wait_timeout_while(state, delay, |state| !state.released);
            state = unpoisoned(waited).0;
            if state.released {
                break;
            }
            match spawn(&self.device, &self.settings) {
                Ok((child, stdin)) => {
                    (state.stdin, state.child) = (Some(stdin), Arc::new(child));
                    return Some(Arc::clone(&state.child));
                }
                Err(error) => warn(&format!("slot {slot}: cannot restart the server: {error}")),
            }
        }
        None
    }
}

/// A mount's server process, supervised by a thread.
pub(crate) struct EmbeddedServer {
    shared: Arc<Shared>,
}

impl EmbeddedServer {
    /// Starts the server. `waker` is rung whenever its [state](Self::state) changes.
    pub(crate) fn start(
        device: &Path,
        settings: Settings,
        waker: Waker,
    ) -> io::Result<EmbeddedServer> {
        let device = std::path::absolute(device)?;
        let started = spawn(&device, &settings)?;
        EmbeddedServer::supervise(device, settings, waker, started, ServerState::Starting)
    }

    /// Takes over the server in a predecessor's bundle, or starts one. It counts as ready, so it is
    /// restarted after any failure.
    pub(crate) fn inherit(
        device: &Path,
        settings: Settings,
        waker: Waker,
        saved: saved::Server,
    ) -> io::Result<EmbeddedServer> {
        let pid = saved.server.and_then(Pid::from_raw);
        let running = match pid.zip(saved.server_output).zip(saved.server_input) {
            Some(((pid, Fd(stdout)), Fd(stdin))) => {
                (Child { pid, stdout: stdout.into() }, stdin.into())
            }
            None => spawn(device, &settings)?,
        };
        EmbeddedServer::supervise(device.to_owned(), settings, waker, running, ServerState::Ready)
    }

    /// Saves the server for a reload. It is not restarted until the guard is dropped.
    pub(crate) fn save(&self) -> io::Result<(saved::Server, impl Sized + use<'_>)> {
        let state = locked(&self.shared.state);
        let saved = match &state.stdin {
            Some(stdin) => saved::Server {
                server: Some(state.child.pid.as_raw_pid()),
                server_input: Some(Fd::copy(stdin)?),
                server_output: Some(Fd::copy(&state.child.stdout)?),
            },
            None => saved::Server::default(),
        };
        Ok((saved, state))
    }

    fn supervise(
        device: PathBuf,
        settings: Settings,
        waker: Waker,
        (child, stdin): (Child, PipeWriter),
        server: ServerState,
    ) -> io::Result<EmbeddedServer> {
        let child = Arc::new(child);
        let state =
            State { server, stdin: Some(stdin), child: Arc::clone(&child), released: false };
        let (state, on_release) = (Mutex::new(state), Condvar::new());
        let shared = Arc::new(Shared { device, settings, state, on_release, waker });
        let thread = std::thread::Builder::new().name("supervisor".to_owned());
        let supervised = Arc::clone(&shared);
        thread.spawn(move || supervise(&supervised, child))?;
        Ok(EmbeddedServer { shared })
    }

    pub(crate) fn state(&self) -> ServerState {
        self.shared.server_state()
    }

    /// Reports the end of the mount. After a clean end, the server may stay for other clients. Its
    /// state soon becomes [`ServerState::Exited`] or [`ServerState::Staying`].
    pub(crate) fn release(&self, is_clean: bool) {
        let mut state = locked(&self.shared.state);
        state.released = true;
        if let Some(mut stdin) = state.stdin.take()
            && is_clean
        {
            // Fails only if the server has exited already.
            let _ = stdin.write_all(&[LEFT]);
        }
        drop(state);
        self.shared.on_release.notify_all();
    }
}

impl Drop for EmbeddedServer {
    /// The server exits even if the mount does not wait for it.
    fn drop(&mut self) {
        self.release(false);
    }
}

fn spawn(device: &Path, settings: &Settings) -> io::Result<(Child, PipeWriter)> {
    let Settings { slot, watchdog, system_log, fence, courtesy_ms } = settings;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("outrider").args(["server", "--attached"]);
    command.args(["--slot", &slot.to_string()]);
    pass_filter_to(&mut command);
    if !watchdog {
        command.arg("--no-watchdog");
    }
    if *system_log {
        command.arg("--log").stderr(Stdio::null());
    }
    if let Some(ms) = courtesy_ms {
        command.args(["--courtesy-ms", &ms.to_string()]);
    }
    if let Some(program) = fence {
        command.arg("--fence").arg(program);
    }
    command.arg("--").arg(device).stdin(Stdio::piped()).stdout(Stdio::piped());
    // Signals from the terminal are for the mount, which then releases its server.
    let mut child = command.process_group(0).spawn()?;
    let stdin = child.stdin.take().expect("standard input is piped");
    let stdout = child.stdout.take().expect("standard output is piped");
    let child = Child { pid: Pid::from_child(&child), stdout: OwnedFd::from(stdout).into() };
    Ok((child, OwnedFd::from(stdin).into()))
}

/// Reads each server's output and restarts it, until it is released and has exited.
fn supervise(shared: &Shared, mut child: Arc<Child>) {
    let mut delay = RESTART_DELAY_MIN;
    loop {
        let was_ready = read_output(shared, &child.stdout);
        let status = retry_on_intr(|| waitpid(Some(child.pid), WaitOptions::empty()));
        let status = status.ok().flatten().map(|(_, status)| ExitStatus::from_raw(status.as_raw()));
        match shared.server_state() {
            ServerState::Starting => {
                let status = status.map_or("unknown".to_owned(), |status| status.to_string());
                let what = format!("the server of slot {} exited: {status}", shared.settings.slot);
                return shared.set_server_state(ServerState::Failed(what));
            }
            ServerState::Failed(_) => return,
            ServerState::Ready | ServerState::Staying | ServerState::Exited => {}
        }
        delay = if was_ready { RESTART_DELAY_MIN } else { (delay * 2).min(RESTART_DELAY_MAX) };
        match shared.restart(delay) {
            Some(next) => child = next,
            None => return shared.set_server_state(ServerState::Exited),
        }
    }
}

/// Reads until the server closes its standard output. Returns whether it joined the quorum.
fn read_output(shared: &Shared, stdout: &PipeReader) -> bool {
    let mut was_ready = false;
    for line in BufReader::new(stdout).lines().map_while(Result::ok) {
        if line == READY {
            was_ready = true;
            shared.set_server_state(ServerState::Ready);
        } else if line == STAYS {
            shared.set_server_state(ServerState::Staying);
        } else if let Some(why) = line.strip_prefix(FAILED) {
            match shared.server_state() == ServerState::Starting {
                true => shared.set_server_state(ServerState::Failed(why.to_owned())),
                false => warn(why),
            }
        }
    }
    was_ready
}
