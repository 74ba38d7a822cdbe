//! What this host can find out about a volume and its mounts.

use super::queries::{self, Answer, LOCAL_TIMEOUT, Query, VOLUME_TIMEOUT};
use crate::admin::snapshots::is_ready;
use crate::admin::snapshots::schedule::Schedule;
use crate::daemon::fence::start_obstacle;
use crate::daemon::mount::existing::option_list;
use crate::failure::Failure;
use crate::volume::exclusive::holders::{device_number, servers_of};
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::find_unless_volume;
use outrider_hosted::mount::MountOptions;
use outrider_hosted::platform::io_timeout::{WriteDelay, max_write_delay};
use outrider_hosted::platform::layers::{Hazard, hazards};
use outrider_hosted::platform::requirements::{Unmet, unmet};
use outrider_hosted::sys::mountinfo::{MountEntry, containing_mount};
use outrider_hosted::sys::procfs::Process;
use outrider_hosted::sys::timed_call::with_timeout;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The fencing program of a server on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FencingProgram {
    None,
    Executable,
    /// Its path, and why it cannot start.
    Broken(String),
}

impl FencingProgram {
    fn of(server: &Process) -> FencingProgram {
        let arguments = server.arguments();
        let next = arguments.iter().skip_while(|it| *it != "--fence").nth(1).map(String::as_str);
        let Some(name) =
            next.or_else(|| arguments.iter().find_map(|it| it.strip_prefix("--fence=")))
        else {
            return FencingProgram::None;
        };
        // The server may be in a container.
        let base = server.path(if name.starts_with('/') { "root" } else { "cwd" });
        match start_obstacle(&base.join(name.trim_start_matches('/')), &server.path("root")) {
            None => FencingProgram::Executable,
            Some(why) => FencingProgram::Broken(format!("{name} {why}")),
        }
    }
}

/// A mount on this host. Its bind mounts are not listed.
#[derive(Debug, Clone, Default)]
pub(super) struct Mount {
    pub(super) path: String,
    /// Its type in the mount table.
    pub(super) kind: String,
    /// Its options, if its process can be examined.
    pub(super) option_list: Option<String>,
    /// A process keeps its sync page.
    pub(super) has_sync_page: bool,
    /// nfs-ganesha has files open in it.
    pub(super) has_ganesha: bool,
    /// Its counters and locks, for a report's file.
    pub(super) details: Value,
}

impl Mount {
    pub(super) fn options(&self) -> Option<MountOptions> {
        MountOptions::parse(self.option_list.as_ref()?, true).ok()
    }
}

/// The snapshots that users can read.
#[derive(Debug, Clone, Default)]
pub(super) struct PublicSnapshots {
    pub(super) names: Vec<String>,
    /// The schedule creates more of them.
    pub(super) is_scheduled: bool,
}

impl PublicSnapshots {
    fn read(device: &Path) -> Result<PublicSnapshots, Failure> {
        let volume = Volume::open(device)?;
        let all = volume.snapshots(&volume.newest_root()?)?;
        let public = all.iter().filter(|snapshot| is_ready(snapshot) && !snapshot.spec.is_private);

        Ok(PublicSnapshots {
            names: public.map(|snapshot| snapshot.spec.name.as_str().to_owned()).collect(),
            is_scheduled: !Schedule::read(&volume)?.rules().is_private,
        })
    }
}

/// The facts about one volume.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) device: String,
    /// The device holds a replica.
    pub(super) is_replica: bool,
    /// This user may not read the device.
    pub(super) is_denied: bool,
    /// The last five fields are unknown.
    pub(super) is_partial: bool,
    /// The reports of `status`, `print super` and `reserve status`.
    pub(super) status: Answer,
    pub(super) super_block: Answer,
    pub(super) reservations: Answer,
    /// `None` if the device cannot be read in time.
    pub(super) public_snapshots: Option<PublicSnapshots>,
    /// `None` if the volume is not on a block device.
    pub(super) write_delay: Option<WriteDelay>,
    /// Likewise.
    pub(super) hazards: Option<Vec<Hazard>>,
    /// The requirements that the device does not meet.
    pub(super) unmet: Vec<Unmet>,
    /// One for each server on this host that can be examined.
    pub(super) fencing_programs: Vec<FencingProgram>,
    pub(super) mounts: Vec<Mount>,
}

impl Facts {
    /// Runs all queries at once.
    pub(super) fn gather(device: PathBuf, table: &[MountEntry], is_detailed: bool) -> Facts {
        let start =
            |command: &[&str], more: &[&str]| Query::start(command, &device, more, VOLUME_TIMEOUT);
        let queries = [
            start(&["status"], &[]),
            start(&["print"], &["super"]),
            start(&["reserve", "status"], &[]),
        ];
        let path = device.clone();
        let public_snapshots = with_timeout(LOCAL_TIMEOUT, move || PublicSnapshots::read(&path));
        let path = device.clone();
        let is_replica =
            with_timeout(LOCAL_TIMEOUT, move || matches!(find_unless_volume(&path), Ok(Some(_))));
        let (name, table) = (device.display().to_string(), table.to_vec());
        let local = with_timeout(LOCAL_TIMEOUT, move || {
            let programs = servers_of(&device).iter().map(FencingProgram::of).collect();
            let delay = device_number(&device).map(|it| max_write_delay(Path::new("/sys"), it));
            (
                access(&device, Access::READ_OK) == Err(Errno::ACCESS),
                programs,
                delay,
                device_number(&device).map(hazards),
                device_number(&device).map(unmet).unwrap_or_default(),
                mounts_of(&device, table),
            )
        });
        let is_partial = local.is_err();
        let (is_denied, fencing_programs, write_delay, hazards, unmet, mut mounts) =
            local.unwrap_or_default();
        let ask = |it: &Mount| {
            ["counters", "locks"]
                .map(|name| Query::start(&[name], it.path.as_ref(), &[], LOCAL_TIMEOUT))
        };
        let asked: Vec<_> = mounts.iter().filter(|_| is_detailed).map(ask).collect();
        for (mount, asked) in mounts.iter_mut().zip(asked) {
            let [counters, locks] = asked.map(|query| queries::value(&query.answer()));
            mount.details = json!({ "counters": counters, "locks": locks });
        }
        let [status, super_block, mut reservations] = queries.map(Query::answer);
        if let Ok(Value::Object(fields)) = &mut reservations {
            fields.retain(|name, _| name != "key" && name != "hosts");
        }
        Facts {
            device: name,
            is_replica: is_replica.unwrap_or(false),
            is_denied,
            is_partial,
            status,
            super_block,
            reservations,
            public_snapshots: public_snapshots.ok().and_then(Result::ok),
            write_delay,
            hazards,
            unmet,
            fencing_programs,
            mounts,
        }
    }

    /// The facts as they appear in a report's file.
    pub(super) fn value(&self) -> Value {
        let mount = |mount: &Mount| {
            let Mount { path, kind, option_list, details, .. } = mount;
            json!({ "path": path, "type": kind, "options": option_list, "state": details })
        };
        json!({
            "device": self.device,
            "status": queries::value(&self.status),
            "print": queries::value(&self.super_block),
            "reservations": queries::value(&self.reservations),
            "mounts": self.mounts.iter().map(mount).collect::<Value>(),
        })
    }
}

/// The device numbers of the file systems that nfs-ganesha exports. It keeps their roots open.
fn ganesha_exports(table: &[MountEntry]) -> BTreeSet<String> {
    let all = Process::all(Path::new("/proc")).map(|(_, process)| process);
    let servers = all.filter(|it| it.read("comm").is_ok_and(|name| name == "ganesha.nfsd\n"));
    let open = servers.flat_map(|it| it.path("fd").read_dir()).flatten().flatten();
    open.filter_map(|fd| {
        Some(containing_mount(table, &fd.path().read_link().ok()?)?.device.clone())
    })
    .collect()
}

/// The devices for which `outrider sync-page` runs.
fn sync_page_devices() -> Vec<String> {
    let device = |(_, process): (u32, Process)| match &process.arguments()[..] {
        [_, command, device] if command == "sync-page" => Some(device.clone()),
        _ => None,
    };
    Process::all(Path::new("/proc")).filter_map(device).collect()
}

fn mounts_of(device: &Path, mut table: Vec<MountEntry>) -> Vec<Mount> {
    let exported = ganesha_exports(&table);
    let paged = sync_page_devices();
    let device = device.canonicalize().unwrap_or_else(|_| device.to_owned());
    table.retain(|entry| entry.is_outrider() && Path::new(&entry.source) == device);
    table.sort_by(|one, other| one.device.cmp(&other.device));
    table.dedup_by(|one, other| one.device == other.device);
    let mount = |entry: MountEntry| Mount {
        path: entry.path.display().to_string(),
        option_list: option_list(&entry),
        has_sync_page: paged.contains(&entry.device),
        has_ganesha: exported.contains(&entry.device),
        kind: entry.kind,
        details: Value::Null,
    };
    table.into_iter().map(mount).collect()
}
