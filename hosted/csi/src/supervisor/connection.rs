//! The FUSE connection of a mount. It outlives the mount point while any mount namespace has a
//! target of it, or a copy, as a container with the host's root directory does.

use crate::error::{Context, Result, unless};
use outrider_api::xattr::{PID_XATTR, try_value};
use outrider_hosted::fuse::abort_connection;
use outrider_hosted::sys::mountinfo::{
    MountEntry, foreign_users, mounts, mounts_of, status_xattr_name,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::os::fd::OwnedFd;
use std::path::Path;
use tonic::Status;

pub(super) struct Connection {
    mount: MountEntry,
    /// A pidfd of the process that serves it.
    process: OwnedFd,
}

impl Connection {
    /// `None` if the mount is dead.
    pub(super) fn find(mount: &MountEntry) -> Result<Option<Connection>> {
        const ACTION: &str = "find the mount's process";
        let value = try_value(&mount.path, &status_xattr_name(&mount.path, PID_XATTR));
        let Some(text) = unless(Errno::NOTCONN, value).cannot(ACTION)? else { return Ok(None) };
        let pid = String::from_utf8_lossy(&text).parse().ok().and_then(Pid::from_raw);
        let process = pid.ok_or(Errno::SRCH).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
        Ok(Some(Connection { mount: mount.clone(), process: process.cannot(ACTION)? }))
    }

    /// Fails if a target exists.
    pub(super) fn check_unused(&self) -> Result<()> {
        let has_target = self.mounts()?.iter().any(|it| it.root != Path::new("/"));
        if has_target { Err(in_use()) } else { Ok(()) }
    }

    /// Ends a connection whose mount point is gone, once it has no target. Fails until its process
    /// has committed all changes and exited.
    pub(super) fn end(&self) -> Result<()> {
        let exited = &mut [PollFd::new(&self.process, PollFlags::IN)];
        if poll(exited, Some(&Timespec::default())).cannot("wait for the mount")? > 0 {
            return Ok(());
        }
        self.check_unused()?;
        if !self.mounts()?.is_empty() {
            abort_connection(&self.mount.device).cannot("end the copies of the mount")?;
        }
        Err(Status::unavailable("waiting for the mount to leave the volume"))
    }

    /// Its mounts in all namespaces.
    fn mounts(&self) -> Result<Vec<MountEntry>> {
        let MountEntry { device, source, .. } = &self.mount;
        let mut all = mounts().cannot("read the mount table")?;
        let pids =
            foreign_users(device).into_iter().filter_map(|it| Pid::from_raw(it.pid.cast_signed()));
        // A process without a table has exited.
        all.extend(pids.flat_map(mounts_of).flatten());
        all.retain(|it| it.is_outrider() && it.device == *device && it.source == *source);
        Ok(all)
    }
}

pub(super) fn in_use() -> Status {
    Status::unavailable("the mount stops when no pod on this node uses a claim; drain the node")
}
