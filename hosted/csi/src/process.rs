//! The `outrider` program as a child process, and what its parent needs to supervise it.

use crate::error::{Context, Result};
use outrider_hosted::sys::{log, priority};
use outrider_util::polling::Polling;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{
    Pid, Signal, kill_process, set_parent_process_death_signal, setpriority_process,
};
use serde::de::DeserializeOwned;
use signal_hook::consts::{SIGINT, SIGTERM};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::Status;

/// The interval at which a supervisor looks at its child.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before a step that has failed is repeated.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(2);
const BACKGROUND_NICE: i32 = 10;
/// The most output in an error. A message can have a path of any length.
const PRINTED_BYTES_MAX: u64 = 800;

/// The path of the `outrider` beside this program.
pub(crate) fn outrider_path() -> Result<PathBuf> {
    Ok(std::env::current_exe().cannot("find this program")?.with_file_name("outrider"))
}

/// A command of that program.
pub(crate) fn outrider(arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(outrider_path()?);
    command.args(arguments);
    Ok(command)
}

/// The same at a low priority. It ends with the thread that starts it.
pub(crate) fn background(arguments: &[&str]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.args(["background", "--"]).args(arguments);
    command
}

/// The start of such a process.
pub(crate) fn exec_background(arguments: &[String]) -> Result<!> {
    set_parent_process_death_signal(Some(Signal::TERM)).cannot("follow the parent process")?;
    setpriority_process(None, BACKGROUND_NICE).cannot("lower the priority")?;
    Err(outrider(&[])?.args(arguments).exec()).cannot("run outrider")
}

/// Runs a command, and returns its output. The error has what it printed.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.output().cannot(format!("run {name}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    Err(failure(
        if output.stderr.is_empty() { &output.stdout } else { &output.stderr },
        output.status,
    ))
}

fn failure(printed: &[u8], status: ExitStatus) -> Status {
    let printed = String::from_utf8_lossy(printed);
    let printed = printed.trim();
    Status::internal(format!("{} ({status})", printed.trim_prefix("outrider: ")))
}

/// Runs a command until it ends. If `check` fails meanwhile, the command is terminated.
pub(crate) fn supervise(
    command: &mut Command,
    check: &dyn Fn() -> Result<()>,
) -> Result<ExitStatus> {
    let mut child = command.spawn().cannot("start outrider")?;
    loop {
        if let Some(status) = child.try_wait().cannot("wait for outrider")? {
            return Ok(status);
        }
        if let Err(error) = check() {
            return terminate(&mut child).and(Err(error));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The same for a command that must succeed. The error has the end of what it printed.
pub(crate) fn supervise_quietly(
    command: &mut Command,
    check: &dyn Fn() -> Result<()>,
) -> Result<()> {
    const ACTION: &str = "collect the output of outrider";
    // Unlike a pipe, it never makes the command wait.
    let file = File::from(memfd_create("output", MemfdFlags::CLOEXEC).cannot(ACTION)?);
    command.stdout(Stdio::null()).stderr(file.try_clone().cannot(ACTION)?);
    let status = supervise(command, check)?;
    if status.success() {
        return Ok(());
    }
    let len = file.metadata().cannot(ACTION)?.len();
    let mut end = vec![0; len.min(PRINTED_BYTES_MAX) as usize];
    let at = len - end.len() as u64;
    file.read_exact_at(&mut end, at).cannot(ACTION)?;
    Err(failure(&end, status))
}

/// The report of a command that takes `--json`.
pub(crate) fn report<T: DeserializeOwned>(command: &mut Command) -> Result<T> {
    serde_json::from_str(&output(command.arg("--json"))?).cannot("parse the report of outrider")
}

/// Exempts this process and its children. Kubelet gives even a critical pod only -997, and the
/// kernel would kill all processes of the container, the watchdog among them.
pub(crate) fn exempt_from_oom_killer() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", priority::OOM_EXEMPT) {
        log::warn(&format!("cannot exempt this container from the OOM killer: {error}"));
    }
}

/// Asks a child to shut down, and waits for it.
pub(crate) fn terminate(child: &mut Child) -> Result<ExitStatus> {
    if child.try_wait().cannot("wait for outrider")?.is_none() {
        kill_process(Pid::from_child(child), Signal::TERM).cannot("stop outrider")?;
    }
    child.wait().cannot("wait for outrider")
}

/// Whether SIGTERM or SIGINT has arrived. A repeated signal means no more than the first, because
/// kubelet repeats it after its own restart.
pub(crate) struct Stop(Arc<AtomicBool>);

impl Stop {
    pub(crate) fn catch() -> Result<Stop> {
        let flag = Arc::default();
        for signal in [SIGTERM, SIGINT] {
            signal_hook::flag::register(signal, Arc::clone(&flag)).cannot("catch signals")?;
        }
        Ok(Stop(flag))
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Sleeps for this long, or until the request.
    pub(crate) fn sleep(&self, time: Duration) {
        let polling = Polling::start(time, POLL_INTERVAL);
        while !self.is_requested() && polling.pause() {}
    }
}
