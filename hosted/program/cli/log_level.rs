//! `outrider log-level`: shows or changes the log filter of running mounts and servers.
//!
//! # Invariants
//!
//! * No request is sent to a mount, so the command does not hang when the mount does.

use crate::failure::Failure;
use crate::volume::device::system_error;
use clap::Args;
use outrider_hosted::sys::control::log_filter::{Daemon, Role, device_id};
use outrider_hosted::sys::log::Directives;
use outrider_hosted::sys::mountinfo::{containing_mount, mounts, resolve};
use std::io;
use std::path::{Path, PathBuf};

/// Show or change the log filter of a running mount or server.
///
/// FILTER is a list of LEVEL and TOPIC=LEVEL, separated by commas. A bare LEVEL replaces the whole
/// filter, and TOPIC=LEVEL changes one topic.
///
/// Levels: error, warning, notice (the default), info, debug, trace.
///
/// Topics: request, lock, transaction, election, session, disk, net.
///
/// After each change the process logs its pending requests and lock revocations, if their topics
/// are at debug level. Only root and the owner of a process can change its filter.
///
/// The command sends no request to the mount, so it works on one that hangs. A change lasts until
/// the process exits.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A path in a mount, for that mount and its embedded server. Or a device, for all its
    /// mounts and servers on this host.
    pub(super) path: PathBuf,
    /// New filter. Without it, the current filter is shown.
    #[arg(value_parser = Directives::parse)]
    filter: Option<Directives>,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let path = &options.path;
    let daemons =
        select(path).map_err(|error| system_error(path, "find the processes of", &error))?;
    if daemons.is_empty() {
        return Err(Failure::new(format!(
            "found no mount or server of {} whose log filter this user can change; run this as \
             root or as the owner of the process, on its host",
            path.display()
        )));
    }
    let mut failures = Vec::new();
    for mut daemon in daemons {
        let name = match &daemon.role {
            Role::Mount(at) => format!("mount at {at} (process {})", daemon.pid),
            Role::Server(slot) => format!("server in slot {slot} (process {})", daemon.pid),
        };
        match options.filter.as_ref().map_or(Ok(()), |filter| daemon.apply(filter)) {
            Ok(()) => crate::output::put(format!("{name}: {}\n", daemon.filter).as_bytes())?,
            Err(error) => failures.push(format!("{name}: {error}")),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::new(failures.join("; "))) }
}

/// The daemons that the path selects.
fn select(path: &Path) -> io::Result<Vec<Daemon>> {
    let (table, mut daemons) = (mounts()?, Daemon::all());
    let path = resolve(&table, path)?;
    let Some(mount) = containing_mount(&table, &path).filter(|mount| mount.is_outrider()) else {
        let device = device_id(&path)?;
        daemons.retain(|daemon| daemon.device == device);
        return Ok(daemons);
    };
    // A bind mount has the same device number as the mount point that the daemon knows.
    let is_same = |at: &str| {
        table.iter().any(|other| other.device == mount.device && other.path.to_string_lossy() == at)
    };
    let is_mount = |daemon: &&Daemon| matches!(&daemon.role, Role::Mount(at) if is_same(at));
    let pids: Vec<u32> = daemons.iter().filter(is_mount).map(|daemon| daemon.pid).collect();
    daemons.retain(|daemon| {
        pids.contains(&daemon.pid) || daemon.parent().is_some_and(|parent| pids.contains(&parent))
    });
    Ok(daemons)
}
