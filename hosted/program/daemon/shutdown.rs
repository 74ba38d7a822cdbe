//! Shutdown order on a host: a server waits for the host's own mounts.
//!
//! A system that shuts down signals all processes at about the same time, and the users of a mount
//! may be slow to exit. The mount needs a server to commit their last writes and to leave.
//!
//! # Invariants
//!
//! * A mount counts until its process has exited. The mount table alone is not enough: it omits a
//!   mount that is leaving, or that was detached with files still open.

use crate::volume::exclusive::holders;
use crate::volume::exclusive::holders::device_number;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::sys::mountinfo::mounts;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Whether a server that was signalled must first wait for this host's [mounts](has_mount) of its
/// device.
pub(crate) fn must_wait_for_mounts(device: &Path) -> bool {
    has_mount(device) && is_shutting_down()
}

/// Whether this host has a mount of the device, including one that is still leaving.
pub(crate) fn has_mount(device: &Path) -> bool {
    is_in_table(device) || holders::has_mount(device)
}

fn is_in_table(device: &Path) -> bool {
    let Some(own) = identity(device) else { return false };
    let table = mounts().unwrap_or_default();
    let mut ours = table.iter().filter(|mount| mount.is_outrider());
    ours.any(|mount| identity(Path::new(&mount.source)) == Some(own))
}

/// Identifies a block device by its number, and a file by its file system and inode.
fn identity(device: &Path) -> Option<(u64, u64)> {
    match device_number(device) {
        Some(number) => Some((0, number)),
        None => fs::metadata(device).ok().map(|found| (found.dev(), found.ino())),
    }
}

/// Whether the system is shutting down, according to systemd or else to the run level.
fn is_shutting_down() -> bool {
    match output_of("systemctl", &["is-system-running"]) {
        Some(state) => state.trim() == "stopping",
        None => output_of("runlevel", &[]).is_some_and(|level| level.trim().ends_with(['0', '6'])),
    }
}

/// The standard output of a program, if it exists and exits in time.
fn output_of(program: &str, args: &[&str]) -> Option<String> {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let polling = Polling::start(TIMEOUT, Duration::from_millis(10));
    // The output is one word, so the pipe cannot fill up.
    while child.try_wait().ok()?.is_none() {
        if !polling.pause() {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
    }
    let mut output = String::new();
    child.stdout.take()?.read_to_string(&mut output).ok()?;
    (!output.is_empty()).then_some(output)
}
