//! `outrider umount`: unmounts a volume and reports any loss.

use crate::admin::unmount;
use crate::failure::Failure;
use crate::volume::device::system_error;
use clap::Args;
use outrider_hosted::sys::mountinfo::enter_namespace;
use std::path::PathBuf;

/// Unmount, and wait until all changes are durable.
///
/// Returns at once if the file system stays mounted elsewhere: after unmounting a bind mount, or a
/// copy of the mount in a private mount namespace.
///
/// Exits with 1 if changes were lost, or if the last mount is gone but other mount namespaces still
/// have a copy, as services and containers may. The message names them.
///
/// umount(8) runs this command if it is installed as /sbin/umount.fuseblk.outrider and
/// /sbin/umount.fuse.outrider. Without that, umount(8) and fusermount3 -u report no loss; they wait
/// up to sync_timeout for a fuseblk.outrider mount, and not at all for a fuse.outrider mount.
///
/// The changes that count as lost include those that an earlier eviction, crash or failed write may
/// have lost, unless an fsync has reported each. A failed write counts for every file that was
/// written through the mount before it. Other namespaces get 5 s to let go; the client leaves when
/// they do.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Detach the mount now, even if it is in use, and do not wait. The client leaves the volume
    /// when the last user is done.
    #[arg(short = 'l')]
    lazy: bool,
    /// Fail all requests in flight, and unmount even if the mount is in use. This also ends bind
    /// mounts, and copies in other namespaces.
    #[arg(short = 'f')]
    force: bool,
    /// Unmount in this mount namespace: a pid, or a file such as /proc/PID/ns/mnt.
    #[arg(short = 'N', long, value_name = "NS")]
    namespace: Option<PathBuf>,
    /// The mount point.
    dir: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    if let Some(namespace) = &options.namespace {
        let entered = enter_namespace(namespace, &[&options.dir]);
        entered.map_err(|error| system_error(namespace, "enter the mount namespace", &error))?;
    }
    unmount::run(&options.dir, &unmount::Options { lazy: options.lazy, force: options.force })
}
