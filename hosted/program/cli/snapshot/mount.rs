//! `outrider snapshot mount`: mounting one snapshot, and listing such mounts.

use crate::admin::snapshots::requests::Snapshots;
use crate::cli::mount::check_fuse;
use crate::daemon::mount::background;
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_core::client::fs::ROOT;
use outrider_core::format::snapshots::SnapshotName;
use outrider_hosted::fuse::mount_point;
use outrider_hosted::sys::mountinfo::{SNAPSHOT_ROOT, containing_mount, mounts};
use std::ffi::OsString;
use std::path::Path;

/// Mounts the snapshot, and returns the exit code.
pub(super) fn run(
    snapshots: &mut Snapshots,
    name: SnapshotName,
    dir: &Path,
) -> Result<u8, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(
            "only root can mount a snapshot; read it in .snapshots".to_owned(),
        ));
    }

    let view = snapshots.find(name)?.view_of(ROOT).expect("a verified snapshot has this view");
    let mut options = format!("snaproot={},nosuid", view.top().0);
    if view.is_private {
        options += ",noallow_other";
    }
    if snapshots.served.volume.is_closed() {
        options += ",closed";
    }
    if let Some(mounted) = &snapshots.mounted {
        options += &subdir_option(mounted)?;
    }

    // The feature cannot be disabled, so these mistakes are found first.
    check_fuse()?;
    let failed = |error| system_error(dir, "mount at", &error);
    let at = mount_point(dir).map_err(failed)?;
    if mounts().map_err(failed)?.iter().any(|mount| mount.is_outrider() && mount.path == at) {
        return Err(Failure::new(format!(
            "a volume or a snapshot is already mounted at {}; unmount it, or give another path",
            dir.display()
        )));
    }

    snapshots.enable_holds()?;
    let mut arguments =
        ["mount", "--background", "-o", &options, "--"].map(OsString::from).to_vec();
    arguments.extend([snapshots.served.device.clone().into(), dir.into()]);
    background::spawn(&arguments)
}

/// The option, if one is needed, for the directory of the volume that is mounted at `at`.
fn subdir_option(at: &Path) -> Result<String, Failure> {
    let table = mounts().map_err(|error| system_error(at, "find the mount of", &error))?;
    let root = containing_mount(&table, at).and_then(|mount| {
        let top = if mount.is_one_snapshot() { SNAPSHOT_ROOT } else { "/" };
        mount.root.strip_prefix(top).ok()?.to_str()
    });
    match root.filter(|root| !root.contains('"')) {
        Some("") => Ok(String::new()),
        Some(root) => Ok(format!(",subdir=\"{root}\"")),
        None => Err(Failure::new(format!(
            "no mount option can name the directory that is mounted at {}; give the device, to \
             mount the whole snapshot",
            at.display()
        ))),
    }
}
