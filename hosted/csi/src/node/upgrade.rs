//! The upgrade of a node's mount to the `outrider` of this image.
//!
//! # Invariants
//!
//! * The mount keeps its container, and so the libraries of an older image. A program that does
//!   not start there is not installed while that mount runs.
//! * A program that the mount refuses does not stay installed, where it would fail after a reboot.
//! * A mount that already runs this program is not reloaded.

use crate::error::{Context, ErrorLog, Result};
use crate::metrics::RELOAD_PENDING;
use crate::process::{RETRY_DELAY, output, outrider, outrider_path};
use crate::state::{INSTALL_LOCK, State};
use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::enter_namespace;
use rustix::fs::FlockOperation;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tonic::Status;

/// A refused reload may pause the mount, so it is not repeated often.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Upgrades the node's mounts, and never returns.
pub(super) fn run(state: &State) {
    let read_only = || state.read_only().mount().ok();
    loop {
        let before = read_only();
        upgrade(state);
        // A read-only mount that was starting meanwhile may have the earlier program.
        while read_only() == before {
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

/// Returns when the mounts run this image's program.
fn upgrade(state: &State) {
    let both =
        || Ok(step(state)? && (state.read_only().mount()?.is_none() || step(&state.read_only())?));
    RELOAD_PENDING.set(1);
    let (mut errors, mut delay) = (ErrorLog::default(), RETRY_DELAY);
    loop {
        match errors.check(both()) {
            Some(true) => break,
            Some(false) => delay = RETRY_DELAY,
            None => delay = RETRY_DELAY_MAX.min(delay * 2),
        }
        std::thread::sleep(delay);
    }
    RELOAD_PENDING.set(0);
    log::notice("the mount runs the program of this image");
}

/// Fails while the mount runs another program. That stops a rollout at the first node.
pub(crate) fn check_done(state: &State) -> Result<()> {
    check_mount(state).and_then(|()| check_mount(&state.read_only()))
}

fn check_mount(state: &State) -> Result<()> {
    match state.mount_pid() {
        Some(pid) if !is_current(&program_of(&pid))? => {
            Err(Status::unavailable("the mount does not run the program of this image"))
        }
        _ => Ok(()),
    }
}

/// Returns false if there is no live mount yet.
fn step(state: &State) -> Result<bool> {
    let pid = state.mount_pid();
    let _lock = state.lock(INSTALL_LOCK, FlockOperation::LockExclusive)?;
    if !state.program().exists() || !is_current(&state.program())? {
        state.install(&outrider_path()?, |new| {
            pid.iter().try_for_each(|pid| check_beside(pid, new))
        })?;
    }
    let Some(running) = pid.as_deref().map(program_of) else { return Ok(false) };
    if !is_current(&running)? {
        let reloaded = output(outrider(&["reload"])?.arg(state.mount_point()));
        if !is_current(&running)? {
            state.install(&running, |_| Ok(()))?;
        }
        log::notice(&reloaded?);
    }
    check_mount(state).map(|()| true)
}

fn program_of(pid: &str) -> PathBuf {
    format!("/proc/{pid}/exe").into()
}

fn is_current(program: &Path) -> Result<bool> {
    is_equal(&outrider_path()?, program).cannot(format!("read {program:?}"))
}

/// Whether two files have the same contents.
fn is_equal(one: &Path, other: &Path) -> io::Result<bool> {
    let (mut one, mut other) =
        (BufReader::new(File::open(one)?), BufReader::new(File::open(other)?));
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let len = left.len().min(right.len());
        if len == 0 || left[..len] != right[..len] {
            return Ok(left == right);
        }
        one.consume(len);
        other.consume(len);
    }
}

/// Runs [`try_program`] in a process of its own, since that must have only one thread.
fn check_beside(pid: &str, program: &Path) -> Result<()> {
    let tried = output(Command::new("/proc/self/exe").args(["try-program", pid]).arg(program));
    tried.map(drop).map_err(|error| {
        Status::failed_precondition(format!(
            "the new outrider does not start in the mount's container: {}; drain this node, and \
             delete its mount pod",
            error.message()
        ))
    })
}

/// Executes `PROGRAM --version` with the files that another process sees.
pub(crate) fn try_program(pid: &str, program: &Path) -> Result<()> {
    enter_namespace(pid.as_ref(), &[]).cannot(format!("enter the namespace of process {pid}"))?;
    Err(Command::new(program).arg("--version").exec()).cannot(format!("run {program:?}"))
}
