//! Detection of the requests that count as an access for `relatime`.
//!
//! Linux leaves access times to a FUSE daemon, and does not notify it of a remount. So the mount
//! table decides: while it shows this file system only as read-only or `noatime`, no read counts.

use super::mount_table_flag::TableFlag;
use super::mounting::Options;
use super::wire::{InHeader, ReadIn, opcode};
use rustix::fs::OFlags;
use std::io;
use zerocopy::FromBytes;

/// The access time settings of a mount that keeps access times.
#[derive(Debug)]
pub(super) struct Relatime {
    /// `major:minor` of the file system.
    device: String,
    nodiratime: bool,
    is_enabled: TableFlag,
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
            is_enabled: TableFlag::new(|mount| mount.updates_atime)?,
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

    /// Whether the mount table shows a mount that updates access times.
    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.is_set(&self.device)
    }
}
