//! The user that runs the workload.

use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::chown;
use std::path::Path;

/// A user, and the group with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct User(u32);

impl User {
    pub(super) const ROOT: User = User(0);
    pub(super) const ORDINARY: User = User(65534);

    /// Makes the calling thread, and the programs that it starts, run as this user for good.
    pub(super) fn enter(self) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(self.0), Gid::from_raw(self.0));
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        Ok(set_thread_res_uid(uid, uid, uid)?)
    }

    /// Creates a directory that this user owns, unless it exists.
    pub(super) fn make_dir(self, dir: &Path) -> io::Result<()> {
        match fs::create_dir(dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            made => made.and_then(|()| chown(dir, Some(self.0), Some(self.0))),
        }
    }
}
