//! `outrider reload`: makes running mounts continue with the program that is installed now.
//!
//! # Invariants
//!
//! * No request is sent to a mount's file system, so the command does not hang when that does.

use crate::failure::Failure;
use crate::output;
use crate::volume::device::system_error;
use clap::Args;
use outrider_hosted::mount::exports::Call;
use outrider_hosted::sys::control::log_filter::{Daemon, Role};
use outrider_hosted::sys::control::reload::{Reloaded, Requester};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::mountinfo::marker::{FoundMarker, has_marker};
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount, mounts, resolve};
use outrider_hosted::sys::procfs::{Process, shows_whole_host};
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
/// A mount of version 0.3 closes the connections of its exports. It is not reloaded while one of
/// their guests is paused, is blocked or migrates.
///
/// Exits with 1 if a mount was not reloaded. A serverless mount cannot be reloaded.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Reload all mounts on this host, one after the other, including those of containers.
    #[arg(long, conflicts_with = "path")]
    all: bool,
    /// Reload a mount of version 0.3 even if a guest may lose its disk or data.
    #[arg(long)]
    force: bool,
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
        let result = reload(pid, options.force);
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

fn reload(pid: Option<u32>, force: bool) -> Result<Reloaded, String> {
    let sees_all = rustix::process::geteuid().is_root() && shows_whole_host();
    let pid = pid.ok_or(match sees_all {
        true => "it runs version 0.1, which has no reload, or is dead; unmount and mount again",
        false => {
            "its process is not visible, or has no reload; run this as root, outside containers, \
             or unmount and mount again"
        }
    })?;
    let no_channel = "it runs a version without reload; unmount and mount again to upgrade it";
    let requester = Requester::open(pid).ok_or(no_channel)?;
    if !force {
        check_guests(&requester).map_err(|why| {
            format!("{why}. Then run outrider reload again, or risk it with --force")
        })?;
    }
    requester.reload()
}

/// Whether a mount of version 0.3 has reported this export.
pub(super) fn is_of_version_0_3(export: &Value) -> bool {
    export.get("serial").is_none()
}

/// Fails if the mount would close a connection that QEMU cannot safely make again.
fn check_guests(requester: &Requester) -> Result<(), String> {
    // The reload reports a process that has exited.
    let Some(process) = Process::of_pidfd(requester.pidfd()) else { return Ok(()) };
    // A mount without exports need not answer a call first.
    if !Process::all(&process.path("task")).any(|(_, it)| it.name().as_deref() == Some("export")) {
        return Ok(());
    }
    let listed = requester.call(&Call::List { list: true })?;
    let maps =
        process.read("maps").map_err(|error| format!("cannot read its mappings: {error}"))?;
    danger(listed.as_array().map_or(&[], Vec::as_slice), &maps).map_or(Ok(()), |danger| {
        Err(format!("version 0.3 would close the connections of its exports, and {danger}"))
    })
}

/// What a reload could harm, with the remedy. `maps` lists the mappings of the mount's process.
fn danger(exports: &[Value], maps: &str) -> Option<String> {
    if !exports.iter().any(is_of_version_0_3) {
        return None;
    }
    // That version keeps QEMU's log of dirty pages until the connection ends.
    if maps.contains("/memfd:vhost-log") {
        return Some(
            "a guest migrates, or has tried to; complete its migration and end its QEMU here"
                .to_owned(),
        );
    }
    let stopped =
        exports.iter().filter(|it| it["state"] == "connected" || it["state"] == "blocked");
    let sockets: Vec<&str> = stopped.filter_map(|it| it["socket"].as_str()).collect();
    (!sockets.is_empty()).then(|| {
        let sockets = sockets.join(", ");
        format!(
            "a guest that does not run can lose its disk; resume or stop the guest of {sockets}"
        )
    })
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

#[cfg(test)]
mod tests {
    use super::{danger, json};

    #[test]
    fn only_stopped_and_migrating_guests_of_version_0_3_prevent_a_reload() {
        let log = "7f00-7f01 rw-s 00000000 00:01 7 /memfd:vhost-log (deleted)\n";
        for (state, maps, is_refused) in [
            ("listening", "", false),
            ("running", "", false),
            ("lost", "", false),
            ("connected", "", true),
            ("blocked", "", true),
            ("running", log, true),
        ] {
            let mut exports = [json!({ "socket": "/run/a", "state": state })];
            assert_eq!(danger(&exports, maps).is_some(), is_refused, "{state}");
            exports[0]["serial"] = "a".into();
            assert_eq!(danger(&exports, maps), None);
        }
    }
}
