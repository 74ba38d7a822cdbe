//! `outrider reload`: makes running mounts continue with the program that is installed now.
//!
//! # Invariants
//!
//! * No request is sent to a mount's file system, so the command does not hang when that does.

use crate::failure::Failure;
use crate::output;
use crate::volume::device::system_error;
use clap::Args;
use outrider_hosted::sys::control::log_filter::{Daemon, Role};
use outrider_hosted::sys::control::reload::{Reloaded, Requester};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::mountinfo::marker::{FoundMarker, has_marker};
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts, resolve};
use outrider_hosted::sys::procfs::shows_whole_host;
use outrider_hosted::sys::waiting::Waiting;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

/// Let a mount continue with the installed program, without unmounting.
///
/// The mount's process runs the file that is now at the path from which it was started. It keeps
/// its process id, its open files and its locks. Programs that use the mount see a short pause, and
/// no error. An embedded server keeps its program until it next starts.
///
/// If the new program is missing or cannot take over, or if the mount reaches no server, the mount
/// goes on unchanged, and the command says why. Only root and the owner of the process can reload
/// it.
///
/// A mount can be reloaded only into its own release or the next.
///
/// Exits with 1 if a mount was not reloaded. A serverless mount cannot be reloaded.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Reload all mounts on this host, one after the other, including those of containers.
    #[arg(long, conflicts_with = "path")]
    all: bool,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in the mount.
    #[arg(required_unless_present = "all")]
    path: Option<PathBuf>,
}

/// A mount point, and its process if this user can see that.
pub(super) type Target = (String, Option<u32>);

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let table = mounts().map_err(|error| Failure::new(format!("cannot list mounts: {error}")))?;
    let targets = match &options.path {
        Some(path) => vec![target_at(&table, path)?],
        None => all_targets(&table),
    };
    let (mut reports, mut failures) = (Vec::<Value>::new(), Vec::new());
    for (at, pid) in targets {
        let _waiting = Waiting::on(format!("{at} to finish its requests and reload"));
        let result = reload(pid);
        match &result {
            Ok(Reloaded { version, pause }) if !options.json => {
                let what = format!("{at}: reloaded version {version}");
                let line = format!("{}, with a pause of {} ms\n", plain(what), pause.as_millis());
                output::put(line.as_bytes())?;
            }
            Ok(_) => {}
            Err(why) => failures.push(format!("{at} is not reloaded: {why}")),
        }
        let reloaded = result.as_ref().ok();
        reports.push(json!({
            "path": at,
            "pid": pid,
            "version": reloaded.map(|it| &it.version),
            "pause_ms": reloaded.map(|it| it.pause.as_millis() as u64),
            "error": result.as_ref().err(),
        }));
    }
    if options.json {
        output::show(&json!({ "mounts": reports }), true)?;
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::new(failures.join("; "))) }
}

fn reload(pid: Option<u32>) -> Result<Reloaded, String> {
    let sees_all = rustix::process::geteuid().is_root() && shows_whole_host();
    let pid = pid.ok_or(match sees_all {
        true => "its process is dead; unmount and mount again",
        false => {
            "its process is not visible; run this as root, outside containers, \
             or unmount and mount again"
        }
    })?;
    let no_channel = "its process takes no requests to reload; unmount and mount again";
    Requester::open(pid).ok_or(no_channel)?.reload()
}

pub(super) fn target_of(mount: &MountEntry) -> Target {
    let pid = FoundMarker::find(mount).map(|marker| marker.pid.as_raw_pid().cast_unsigned());
    (mount.path.display().to_string(), pid)
}

pub(super) fn target_at(table: &[MountEntry], path: &Path) -> Result<Target, Failure> {
    let resolved = resolve(table, path).map_err(|error| system_error(path, "find", &error))?;
    let mount = containing_mount(table, &resolved).filter(|mount| mount.is_outrider());
    let outside = || Failure::new(format!("{} is not in an Outrider mount", path.display()));
    mount.map(target_of).ok_or_else(outside)
}

/// Each mount once: those in the table, and those of processes in other mount namespaces.
pub(super) fn all_targets(table: &[MountEntry]) -> Vec<Target> {
    let mut ours: Vec<_> = table.iter().filter(|mount| mount.is_outrider()).collect();
    ours.sort_by_key(|mount| &mount.device);
    ours.dedup_by_key(|mount| &mount.device);
    let mut targets: Vec<Target> = ours.into_iter().map(target_of).collect();
    for daemon in Daemon::all() {
        if let Role::Mount(at) = daemon.role
            && targets.iter().all(|(_, pid)| *pid != Some(daemon.pid))
            && is_mounted(daemon.pid)
        {
            targets.push((at, Some(daemon.pid)));
        }
    }
    targets
}

/// Whether a mount's process has mounted, and has not been unmounted.
fn is_mounted(pid: u32) -> bool {
    let pid = pid.try_into().ok().and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(has_marker)
}
