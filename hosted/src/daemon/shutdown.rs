//! A server on a system that shuts down: its own host's mounts go first.
//!
//! A system asks all processes to end at about one time, and users of a mount may take long. What
//! they write last must be taken, and without a server their mount can't leave either.
//!
//! # Invariants
//!
//! * A mount is there until its process has ended. The table of mounts doesn't have one any more
//!   that leaves, or that was detached while files of it are open.
//!
//! What this module deliberately doesn't know: how a server stops.

use crate::volume::exclusive::holders;
use crate::volume::exclusive::holders::number;
use outrider_hosted::sys::mountinfo::mounts;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Whether a server of this device that is asked to end is to wait until [mounts](has_mount) of it
/// on this host have left.
pub(crate) fn must_wait_for_mounts(device: &Path) -> bool {
    has_mount(device) && is_shutting_down()
}

/// Whether this host has mounted it, or is still leaving it.
pub(crate) fn has_mount(device: &Path) -> bool {
    is_in_table(device) || holders::has_mount(device)
}

fn is_in_table(device: &Path) -> bool {
    let Some(own) = identity(device) else { return false };
    let table = mounts().unwrap_or_default();
    let mut ours = table.iter().filter(|mount| mount.is_outrider());
    ours.any(|mount| identity(Path::new(&mount.source)) == Some(own))
}

/// A block device by its number, a file by where it stands.
fn identity(device: &Path) -> Option<(u64, u64)> {
    match number(device) {
        Some(number) => Some((0, number)),
        None => fs::metadata(device).ok().map(|found| (found.dev(), found.ino())),
    }
}

/// Whether the system shuts down, as systemd has it, or the run level of others.
fn is_shutting_down() -> bool {
    match output_of("systemctl", &["is-system-running"]) {
        Some(state) => state.trim() == "stopping",
        None => output_of("runlevel", &[]).is_some_and(|level| level.trim().ends_with(['0', '6'])),
    }
}

/// What a program prints, if it is there and ends soon.
fn output_of(program: &str, args: &[&str]) -> Option<String> {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let until = Instant::now() + TIMEOUT;
    // It prints a word, for which a pipe has room.
    while child.try_wait().ok()?.is_none() {
        if Instant::now() > until {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        thread::sleep(Duration::from_millis(10));
    }
    let mut output = String::new();
    child.stdout.take()?.read_to_string(&mut output).ok()?;
    (!output.is_empty()).then_some(output)
}
