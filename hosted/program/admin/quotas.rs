//! Reading and changing quotas through a mount.

pub(crate) mod directory;
pub(crate) mod join;
pub(crate) mod nesting;
pub(crate) mod pacing;
pub(crate) mod ranking;
pub(crate) mod request;
pub(crate) mod transaction;
pub(crate) mod tree;

use crate::admin::virtual_xattr::{malformed_reply, mount_of, try_value};
use crate::failure::Failure;
use crate::volume::device::system_error;
use outrider_api::quota::{
    AccountState, COUNT_XATTR, Listing, PROJECT_XATTR, assign_xattr, list_xattr, read_progress,
    write_limits,
};
use outrider_core::client::op::quota::{ProgressRecord, ProjectRecord};
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::quota::{Limits, Usage};
use outrider_hosted::sys::mountinfo::status_xattr_name;
use outrider_util::command;
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use zerocopy::FromBytes;

/// The quotas of a mounted volume.
pub(crate) struct Quotas {
    /// The mount point.
    pub(crate) at: PathBuf,
}

impl Quotas {
    /// The quotas of the mount that contains `path`.
    pub(crate) fn of(path: &Path) -> Result<Quotas, Failure> {
        Ok(Quotas { at: mount_of(path)? })
    }

    pub(crate) fn failure(&self, error: Errno) -> Failure {
        let at = self.at.display();
        match error {
            Errno::OPNOTSUPP | Errno::NODATA => Failure::new(format!(
                "the volume at {at} has no quotas; run {enable}, and then {scan}",
                enable = command!("outrider enable quotas {}", self.at),
                scan = command!("outrider quota scan {}", self.at)
            )),
            Errno::PERM | Errno::ACCESS => Failure::new(format!(
                "only root may change the quotas of {at}, or read those of others; run this as root"
            )),
            Errno::ROFS => Failure::new(format!("{at} is read-only; use a mount that can write")),
            error => system_error(&self.at, "access the quotas of", &error.into()),
        }
    }

    /// Waits briefly until the mount has deleted the files that were unlinked through it.
    pub(crate) fn await_deletions(&self) -> Result<(), Failure> {
        rustix::fs::statvfs(&self.at).map(drop).map_err(|error| self.failure(error))
    }

    /// The accounts with these numbers, and those between them.
    pub(crate) fn list(&self, first: u64, last: u64) -> Result<Listing, Failure> {
        self.list_if_permitted(first, last)?.ok_or_else(|| self.failure(Errno::PERM))
    }

    /// The same, or `None` if the caller may not read them.
    pub(crate) fn list_if_permitted(
        &self,
        first: u64,
        last: u64,
    ) -> Result<Option<Listing>, Failure> {
        let prefix = status_xattr_name(&self.at, "");
        let page = |from| {
            let name = format!("{prefix}{}", list_xattr(from, last));
            try_value(&self.at, &name).map_err(Some)
        };
        match Listing::read((first, last), page, || None) {
            Ok(listing) => Ok(Some(listing)),
            Err(Some(Errno::PERM | Errno::ACCESS)) => Ok(None),
            Err(Some(error)) => Err(self.failure(error)),
            Err(None) => Err(malformed_reply(&self.at)),
        }
    }

    /// One account, which need not have limits or usage.
    pub(crate) fn account(&self, account: Account) -> Result<AccountState, Failure> {
        let found = self.list(account.number(), account.number())?.accounts.pop();
        Ok(found.unwrap_or(AccountState { account, limits: Limits::default(), usage: Usage::ZERO }))
    }

    /// Whether every inode is counted.
    pub(crate) fn is_complete(&self) -> Result<bool, Failure> {
        Ok(self.list(0, 0)?.is_complete)
    }

    /// The project of a path without symbolic links, and that of its parent.
    pub(crate) fn project(&self, path: &Path) -> Result<ProjectRecord, Failure> {
        let bytes = try_value(path, PROJECT_XATTR).map_err(|error| match error {
            Errno::OPNOTSUPP | Errno::NODATA => self.failure(error),
            error => system_error(path, "read the project of", &error.into()),
        })?;
        ProjectRecord::read_from_bytes(&bytes).map_err(|_| malformed_reply(&self.at))
    }

    /// Atomically sets the limits of as many accounts as one change takes.
    pub(crate) fn set_limits(&self, new: &[(Account, Limits)]) -> Result<(), Failure> {
        write_limits(&self.at, new).map_err(|error| self.failure(error))
    }

    /// Sets the project of an inode that was found in `dir`, or anywhere if that is 0. Returns
    /// whether it has changed: it may have that project already, or have been moved or deleted.
    pub(crate) fn assign(&self, ino: Ino, dir: Ino, project: u32) -> Result<bool, Failure> {
        match read_progress(&self.at, &assign_xattr(ino, dir, project)) {
            Ok(progress) => Ok(progress.changed.get() > 0),
            Err(Errno::STALE) => Ok(false),
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Counts the next inodes.
    pub(crate) fn count(&self) -> Result<ProgressRecord, Failure> {
        read_progress(&self.at, COUNT_XATTR).map_err(|error| self.failure(error))
    }
}
