//! Detection of the requests that count as an access for `relatime`.
//!
//! Linux leaves access times to a FUSE daemon, and does not notify it of a remount. So the mount
//! table decides: while it shows this file system only as read-only or `noatime`, no read counts.

use super::mounting::Options;
use super::wire::{InHeader, ReadIn, opcode};
use crate::sync::locked;
use crate::sys::mountinfo::mounts;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use std::fs::File;
use std::io;
use std::sync::Mutex;
use zerocopy::FromBytes;

/// The access time settings of a mount that keeps access times.
#[derive(Debug)]
pub(super) struct Relatime {
    /// `major:minor` of the file system.
    device: String,
    nodiratime: bool,
    /// Signals `POLLPRI` once after each change of the mount table.
    table: File,
    is_enabled: Mutex<bool>,
}

impl Relatime {
    /// `None` for a mount that never updates an access time. Called before mounting, so that a
    /// failure leaves nothing mounted.
    pub(super) fn new(options: &Options) -> io::Result<Option<Relatime>> {
        if !options.relatime || options.read_only {
            return Ok(None);
        }
        Ok(Some(Relatime {
            device: String::new(),
            nodiratime: options.nodiratime,
            table: File::open("/proc/self/mountinfo")?,
            is_enabled: Mutex::new(true),
        }))
    }

    /// Names the file system once it is mounted.
    pub(super) fn with_device(self, device: &str) -> Relatime {
        Relatime { device: device.to_owned(), ..self }
    }

    /// Whether this request accesses its inode.
    pub(super) fn is_access(&self, header: &InHeader, body: &[u8]) -> bool {
        let lacks_noatime = || {
            let read = ReadIn::read_from_prefix(body);
            read.is_ok_and(|(read, _)| read.flags & OFlags::NOATIME.bits() == 0)
        };
        let counts = match header.opcode {
            opcode::READ => lacks_noatime(),
            opcode::READDIR | opcode::READDIRPLUS => !self.nodiratime && lacks_noatime(),
            opcode::READLINK | opcode::COPY_FILE_RANGE => true,
            _ => false,
        };
        counts && self.is_enabled()
    }

    fn is_enabled(&self) -> bool {
        let mut is_enabled = locked(&self.is_enabled);
        let mut table = [PollFd::new(&self.table, PollFlags::PRI)];
        if poll(&mut table, Some(&Timespec::default())) != Ok(0)
            && let Ok(mut ours) = mounts()
        {
            ours.retain(|mount| mount.device == self.device);
            // A lazily unmounted file system is in no table, and keeps its setting.
            if !ours.is_empty() {
                *is_enabled = ours.iter().any(|mount| mount.updates_atime);
            }
        }
        *is_enabled
    }
}
