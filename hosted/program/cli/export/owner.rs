//! The owner of an export's socket.

use crate::cli::quota::names::parse_account;
use outrider_core::format::account::AccountKind;
use outrider_hosted::sys::procfs::Process;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::Path;

/// The user, and possibly the group, that may connect.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    uid: u32,
    gid: Option<u32>,
}

impl Owner {
    /// Parses `USER[:GROUP]`, with names or IDs.
    pub(super) fn parse(text: &str) -> Result<Owner, String> {
        let id = |kind, text| match parse_account(kind, text)?.id {
            // For chown(2), this means no change.
            u32::MAX => Err(format!("{text} is not a valid ID")),
            id => Ok(id),
        };
        let (user, group) = text.split_once(':').unzip();
        Ok(Owner {
            uid: id(AccountKind::User, user.unwrap_or(text))?,
            gid: group.map(|group| id(AccountKind::Group, group)).transpose()?,
        })
    }

    /// Gives a socket to this owner. The previous one may have replaced it with a symlink.
    pub(super) fn apply(self, socket: &Path) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let pinned = File::from(rustix::fs::open(socket, flags, Mode::empty())?);
        if !pinned.metadata()?.file_type().is_socket() {
            return Err(Errno::NOTSOCK.into());
        }
        let link = Process::current().path(&format!("fd/{}", pinned.as_raw_fd()));
        chown(&link, Some(self.uid), self.gid)?;
        let mode = if self.gid.is_some() { 0o660 } else { 0o600 };
        fs::set_permissions(link, Permissions::from_mode(mode))
    }
}
