//! One mount of a cluster: its process and its mount point.
//!
//! After [`Mount::end`] the directory is not a mount point, even if the process has failed.

use super::process::{Process, StopMethod};
use crate::tools::{FUSERMOUNT, Failure, mounted_below};
use crate::wait::until;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

/// Timeout for a mount to become usable.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a busy mount to become unused.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the unmount, and for the process to exit after it.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// A mount.
pub(crate) struct Mount {
    pub(crate) dir: PathBuf,
    /// The mount embeds a server.
    pub(crate) has_server: bool,
    process: Option<Process>,
}

impl Mount {
    /// Creates `dir` and mounts the volume there with these mount options.
    pub(crate) fn start(
        name: &str,
        outrider: &Path,
        volume: &Path,
        dir: PathBuf,
        options: Option<&str>,
    ) -> Result<Mount, Failure> {
        fs::create_dir(&dir).map_err(|error| Failure(format!("{}: {error}", dir.display())))?;
        let mut command = Command::new(outrider);
        command.args(["mount", "-f"]);
        if let Some(options) = options {
            command.args(["-o", options]);
        }
        command.arg(volume).arg(&dir);
        let process = Process::start(name, &command, StopMethod::Signal)?;
        let has_server = options.is_some_and(|options| options.contains("quorum_slot_nr="));
        Ok(Mount { dir, has_server, process: Some(process) })
    }

    /// The process id.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// The process id of the embedded server, if there is one.
    pub(crate) fn server(&self) -> Option<u32> {
        let pid = self.pid().filter(|_| self.has_server)?;
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let children = tasks
            .filter_map(Result::ok)
            .filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let children: Vec<String> = children.collect();
        let mut pids = children.iter().flat_map(|pids| pids.split_whitespace());
        pids.find_map(|pid| {
            let words = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let serves = words.split(|byte| *byte == 0).any(|word| word == b"server");
            pid.parse().ok().filter(|_| serves)
        })
    }

    /// [`Process::listening`] for the embedded server.
    pub(crate) fn listening(&self) -> u64 {
        self.process.as_ref().map_or(0, Process::listening)
    }

    /// Waits until the mount is usable, or until `interrupted`.
    pub(crate) fn wait(&mut self, interrupted: impl Fn() -> bool) -> Result<(), Failure> {
        let Mount { dir, process, .. } = self;
        let process = process.as_mut().expect("it was started");
        let outcome = until(TIMEOUT, || {
            if mounted_below(dir) {
                return Some(Ok(()));
            }
            if let Some(status) = process.ended() {
                return Some(Err(Failure(format!("{} exited: {status}", process.name()))));
            }
            interrupted().then(|| Err(Failure::new("interrupted")))
        });
        outcome.unwrap_or_else(|| {
            Err(Failure(format!("{} was not mounted after {TIMEOUT:?}", process.name())))
        })
    }

    /// The name and status of the process if it has exited. Returned only once.
    pub(crate) fn lost(&mut self) -> Option<(String, ExitStatus)> {
        let status = self.process.as_mut()?.ended()?;
        let process = self.process.take()?;
        Some((process.name().to_owned(), status))
    }

    /// Unmounts. Returns `false` if that had to be forced.
    pub(crate) fn end(self) -> bool {
        self.end_unless(&|| false)
    }

    /// Like [`Mount::end`], but uses force as soon as `is_forced` returns true.
    pub(crate) fn end_unless(mut self, is_forced: &dyn Fn() -> bool) -> bool {
        let is_done = || is_forced() || !mounted_below(&self.dir) || fusermount(&self.dir, "-u");
        let mut is_clean = until(BUSY_TIMEOUT, || is_done().then_some(())).is_some();
        if !is_clean {
            eprintln!("xtask: {} is busy; detaching it", self.dir.display());
            fusermount(&self.dir, "-uz");
        }
        if let Some(process) = self.process.take() {
            let status = process.wait_unless(UNMOUNT_TIMEOUT, is_forced);
            is_clean &= status.is_some_and(|status| status.success());
        }
        if mounted_below(&self.dir) {
            fusermount(&self.dir, "-uz");
        }
        is_clean
    }
}

/// Runs fusermount3 with a timeout.
fn fusermount(dir: &Path, option: &str) -> bool {
    let mut command = Command::new(FUSERMOUNT.program);
    command.arg(option).arg(dir).stdin(Stdio::null()).stderr(Stdio::null());
    let Ok(mut child) = command.spawn() else { return false };
    let status = until(UNMOUNT_TIMEOUT, || child.try_wait().ok().flatten());
    if status.is_none() {
        // Fails only if the process has already exited.
        let _ = child.kill();
        let _ = child.wait();
    }
    status.is_some_and(|status| status.success())
}
