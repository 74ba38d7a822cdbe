//! The fencing program: an operator's program that fences a host from the device and confirms it.
//!
//! It runs for one evicted client at a time, which the core selects. Its environment has:
//!
//! | variable | value |
//! |---|---|
//! | `OUTRIDER_CLIENT` | the client id, which is also the only argument |
//! | `OUTRIDER_HOST_ID`, `OUTRIDER_BOOT_ID` | the client's host and boot, 32 hex digits each |
//! | `OUTRIDER_OWN_BOOT` | 1 if the program runs in that same boot, else 0 |
//! | `OUTRIDER_DEVICE`, `OUTRIDER_UUID` | the volume |
//! | `OUTRIDER_FAILURES` | failed attempts to fence this client in this term |
//!
//! # Invariants
//!
//! * Only exit code 0 confirms a fence. Another code, a signal, a failure to start and a run longer
//!   than [`TIMEOUT`] do not.
//! * A program that times out is killed with its whole process group before the failure is
//!   reported. So is one that is still running when the node stops.
//! * The node never waits for the program, which runs from a separate thread.

use outrider_core::format::ClientId;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::server::Fence;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::host::show_id;
use outrider_hosted::sys::log::{notice, warn};
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long the program may run.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Poll interval for the program's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The node's end of the queue of clients to fence.
#[derive(Debug)]
pub(crate) struct FenceQueue {
    to: Sender<Fence>,
    stop: Arc<AtomicBool>,
}

impl FenceQueue {
    /// Queues a client. Never blocks.
    pub(crate) fn push(&self, fence: Fence) {
        // The thread runs until this queue is dropped.
        let _ = self.to.send(fence);
    }
}

impl Drop for FenceQueue {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

/// The fencing thread, before it is started.
#[derive(Debug)]
pub(crate) struct Fencer {
    program: Program,
    from: Receiver<Fence>,
    stop: Arc<AtomicBool>,
}

/// The program, and the parameters that are the same for each run.
#[derive(Debug)]
struct Program {
    path: PathBuf,
    device: PathBuf,
    uuid: String,
    own: Machine,
    timeout: Duration,
}

/// Creates a fencer for the program at `path`, and its queue.
#[must_use]
pub(crate) fn fencer(
    path: &Path,
    device: &Path,
    volume: &Super,
    own: Machine,
) -> (FenceQueue, Fencer) {
    let (to, from) = channel();
    let stop = Arc::new(AtomicBool::new(false));
    let program = Program {
        path: path.to_owned(),
        device: device.to_owned(),
        uuid: show_id(volume.fields().uuid),
        own,
        timeout: TIMEOUT,
    };
    (FenceQueue { to, stop: Arc::clone(&stop) }, Fencer { program, from, stop })
}

/// Whether the path is a file with an execute permission bit.
#[must_use]
pub(crate) fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

/// Why the program at `path` cannot start, as far as that shows without running it. `root` is the
/// root directory of the server.
pub(crate) fn start_obstacle(path: &Path, root: &Path) -> Option<String> {
    if !is_program(path) {
        return Some("is not an executable file".to_owned());
    }
    if statvfs(path).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::NOEXEC)) {
        return Some("is on a mount with the option noexec".to_owned());
    }
    // The kernel examines this many bytes. A binary need not be readable.
    let mut head = Vec::new();
    File::open(path).and_then(|file| file.take(256).read_to_end(&mut head)).ok()?;
    let text = String::from_utf8_lossy(&head);
    let Some(line) = text.split('\n').next()?.strip_prefix("#!") else {
        return (!head.contains(&0)).then(|| "does not begin with #!".to_owned());
    };
    if line.ends_with('\r') {
        return Some("has Windows line ends".to_owned());
    }
    let name = line.split_ascii_whitespace().next()?;
    let interpreter = root.join(name.strip_prefix('/')?);
    // An absolute link would lead out of another root.
    let is_found = is_program(&interpreter) || interpreter.is_symlink();
    (!is_found).then(|| format!("lacks its interpreter {name}"))
}

impl Fencer {
    /// Starts the thread, which exits when its [`FenceQueue`] is dropped. It calls `on_result` with
    /// each client, and whether that client is now fenced.
    pub(crate) fn start(
        self,
        on_result: impl Fn(ClientId, bool) + Send + 'static,
    ) -> io::Result<JoinHandle<()>> {
        let Fencer { program, from, stop } = self;
        std::thread::Builder::new().name("fence".to_owned()).spawn(move || {
            for fence in from {
                if stop.load(Ordering::SeqCst) {
                    return;
                }
                let client = fence.client;
                let outcome = program.run(&fence, &stop);
                let path = program.path.display();
                match &outcome {
                    Ok(()) => notice(&format!("client {client} is fenced: confirmed by {path}")),
                    Err(why) => warn(&format!("client {client} is not fenced: {path} {why}")),
                }
                on_result(client, outcome.is_ok());
            }
        })
    }
}

impl Program {
    /// Runs the program for one client. The error is the reason why the fence is not confirmed.
    fn run(&self, fence: &Fence, stop: &AtomicBool) -> Result<(), String> {
        // The program's output is for the operator, like the server's log.
        let started = self.command(fence).stdout(io::stderr()).spawn();
        let mut child = started.map_err(|error| format!("cannot be started: {error}"))?;
        let polling = Polling::start(self.timeout, POLL_INTERVAL);
        let why = loop {
            match child.try_wait() {
                Ok(Some(status)) => return check_status(status),
                Ok(None) if stop.load(Ordering::SeqCst) => {
                    break "was killed: the server is shutting down".to_owned();
                }
                Ok(None) if polling.pause() => {}
                Ok(None) => {
                    break format!("timed out after {} s and was killed", self.timeout.as_secs());
                }
                Err(error) => break format!("cannot be waited for: {error}"),
            }
        };
        kill(&mut child);
        Err(why)
    }

    fn command(&self, fence: &Fence) -> Command {
        let client = fence.client.0.to_string();
        let is_own = fence.machine == self.own;
        // A bare name is the file that was checked, and not one in `PATH`.
        let mut command = Command::new(Path::new(".").join(&self.path));
        command
            .arg(&client)
            .env("OUTRIDER_CLIENT", &client)
            .env("OUTRIDER_HOST_ID", show_id(fence.machine.host.0))
            .env("OUTRIDER_BOOT_ID", show_id(fence.machine.boot.0))
            .env("OUTRIDER_OWN_BOOT", if is_own { "1" } else { "0" })
            .env("OUTRIDER_DEVICE", &self.device)
            .env("OUTRIDER_UUID", &self.uuid)
            .env("OUTRIDER_FAILURES", fence.failures.to_string())
            .stdin(Stdio::null())
            .process_group(0);
        command
    }
}

fn check_status(status: ExitStatus) -> Result<(), String> {
    match status.success() {
        true => Ok(()),
        false => Err(format!("failed with {status}")),
    }
}

/// Kills the program's process group, and reaps the program.
fn kill(child: &mut Child) {
    if let Some(group) = Pid::from_raw(child.id().cast_signed()) {
        // It may have just exited.
        let _ = kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

#[cfg(test)]
mod tests;
