//! Access to an inode by its number: attributes, extents and extended attributes.

use crate::call::Call;
use crate::error::{Error, Result};
use crate::sys;
use crate::volume::Volume;
use crate::xattr::{self, STAT_XATTR};
use outrider_core::client::op::archive::{
    EXTENT_OFFLINE, EXTENT_UNWRITTEN, FileExtentRecord, InodeStatRecord, STAT_APPEND_ONLY,
    STAT_IMMUTABLE, STAT_SEALED, StatTimeRecord,
};
use outrider_core::client::op::query::StatRecord;
use outrider_core::client::op::{XattrMode, XattrNameBuf};
use outrider_core::format::item::{FileKind, Protection, Time};
use outrider_core::format::{Ino, Seq};
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use zerocopy::FromBytes;

/// The size of a block in bytes: the unit in which data goes offline and moves.
pub const BLOCK_BYTES: u64 = outrider_core::format::BLOCK_BYTES as u64;

/// The attributes of an inode that stat(2) does not report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The transaction that last changed the inode.
    pub meta_seq: Seq,
    /// The transaction that last changed its data.
    pub data_seq: Seq,
    /// The version of its data. Only one that [`Volume::seal`] has returned survives a crash.
    pub data_version: u64,
    /// Blocks that hold data on the device.
    pub online_blocks: u64,
    /// Blocks whose data is only in an archive.
    pub offline_blocks: u64,
}

/// All attributes of an inode, read at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stat {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// The low 12 bits of the mode.
    pub permissions: u16,
    /// The immutable and append-only flags.
    pub protection: Protection,
    /// Link count.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Project; 0 for none.
    pub project: u32,
    /// Device number of a device file, in the kernel's 32-bit encoding.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Access time.
    pub atime: Time,
    /// Modification time.
    pub mtime: Time,
    /// Change time.
    pub ctime: Time,
    /// Creation time.
    pub crtime: Time,
    /// The transaction that last changed the inode.
    pub meta_seq: Seq,
    /// The transaction that last changed its data.
    pub data_seq: Seq,
    /// The version of its data.
    pub data_version: u64,
    /// Blocks that hold data on the device.
    pub online_blocks: u64,
    /// Blocks whose data is only in an archive.
    pub offline_blocks: u64,
    /// The data has not changed since a seal.
    pub sealed: bool,
}

/// A range of a file that is no hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Its first block in the file.
    pub block: u64,
    /// Its length in blocks. The last block may extend past the file's size.
    pub blocks: u64,
    /// Its first block on the device, if it has any.
    pub device_block: Option<u64>,
    /// Its contents.
    pub kind: ExtentKind,
}

/// The contents of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtentKind {
    /// Data on the device.
    Online,
    /// Data that is only in an archive.
    Offline,
    /// Reserved space, which reads as zeros.
    Unwritten,
}

/// The versions of the file at `path`, without following a symlink. This needs no privilege.
pub fn versions(path: impl AsRef<Path>) -> Result<Versions> {
    parse_versions(&xattr::value(path.as_ref(), STAT_XATTR)?)
}

pub(crate) fn parse_versions(bytes: &[u8]) -> Result<Versions> {
    let record = StatRecord::read_from_bytes(bytes).map_err(|_| Error::Malformed)?;
    Ok(Versions {
        meta_seq: Seq(record.meta_seq.get()),
        data_seq: Seq(record.data_seq.get()),
        data_version: record.data_version.get(),
        online_blocks: record.online_blocks.get(),
        offline_blocks: record.offline_blocks.get(),
    })
}

/// Parses the name of an extended attribute.
pub(crate) fn xattr_name(name: impl AsRef<OsStr>) -> Result<XattrNameBuf> {
    XattrNameBuf::parse(name.as_ref().as_bytes()).map_err(|_| Error::Os(Errno::RANGE))
}

/// Splits a list of names that each end with a zero.
pub(crate) fn names(list: &[u8]) -> Vec<OsString> {
    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    names.map(|name| OsStr::from_bytes(name).to_owned()).collect()
}

impl Volume {
    /// Opens an inode with the flags of open(2), as open_by_handle_at(2) does. [`Error::Stale`] if
    /// it no longer exists, or has no name and is not in use on this mount. Like any open, this can
    /// wait behind a program that waits for the file's offline data.
    pub fn open_inode(&self, ino: Ino, flags: OFlags) -> Result<File> {
        Ok(sys::open_by_number(self.fd()?, ino, flags)?.into())
    }

    /// The attributes of an inode. [`Error::Stale`] if it no longer exists.
    pub fn stat(&self, ino: Ino) -> Result<Stat> {
        let bytes = self.call(&Call::Stat { ino })?;
        let (record, _) =
            InodeStatRecord::read_from_prefix(&bytes).map_err(|_| Error::Malformed)?;
        let has = |flag| record.flags.get() & flag != 0;
        let time =
            |time: StatTimeRecord| Time { sec: time.sec.get(), nsec: time.nsec.get() as u32 };
        Ok(Stat {
            ino,
            kind: FileKind::of_mode(record.mode.get()).ok_or(Error::Malformed)?,
            permissions: (record.mode.get() & 0o7777) as u16,
            protection: Protection {
                immutable: has(STAT_IMMUTABLE),
                append_only: has(STAT_APPEND_ONLY),
            },
            nlink: record.nlink.get(),
            uid: record.uid.get(),
            gid: record.gid.get(),
            project: record.project.get(),
            rdev: record.rdev.get(),
            size: record.size.get(),
            atime: time(record.atime),
            mtime: time(record.mtime),
            ctime: time(record.ctime),
            crtime: time(record.crtime),
            meta_seq: Seq(record.meta_seq.get()),
            data_seq: Seq(record.data_seq.get()),
            data_version: record.data_version.get(),
            online_blocks: record.online_blocks.get(),
            offline_blocks: record.offline_blocks.get(),
            sealed: has(STAT_SEALED),
        })
    }

    /// The extents of a regular file, in order. Adjacent ones may be of the same kind. They are
    /// read a page at a time, so compare the file's version afterwards if it may change.
    pub fn extents(&self, ino: Ino) -> Result<Vec<Extent>> {
        self.all_extents(self.fd()?, ino)
    }

    /// The same for an open file. This needs no privilege.
    pub fn extents_of(&self, file: impl AsFd) -> Result<Vec<Extent>> {
        self.all_extents(file.as_fd(), self.ino_of(&file)?)
    }

    fn all_extents(&self, fd: BorrowedFd<'_>, ino: Ino) -> Result<Vec<Extent>> {
        let (mut extents, mut next) = (Vec::new(), 0);
        loop {
            let page = self.page_of_extents(fd, ino, next)?;
            let Some(last) = page.last() else { return Ok(extents) };
            next = last.block + last.blocks;
            extents.extend(page);
        }
    }

    /// One page of them, from a block on. It is empty only if there are no more.
    pub fn extents_from(&self, ino: Ino, block: u64) -> Result<Vec<Extent>> {
        self.page_of_extents(self.fd()?, ino, block)
    }

    fn page_of_extents(&self, fd: BorrowedFd<'_>, ino: Ino, block: u64) -> Result<Vec<Extent>> {
        let bytes = self.call_on(fd, &Call::Extents { ino, block })?;
        let page = <[FileExtentRecord]>::ref_from_bytes(&bytes).map_err(|_| Error::Malformed)?;
        let (mut extents, mut next) = (Vec::new(), block);
        for record in page {
            // An extent may have grown since the last page.
            let (first, block) = (record.first.get(), record.first.get().max(next));
            let end = first.checked_add(record.blocks.get()).filter(|end| *end > block);
            next = end.ok_or(Error::Malformed)?;
            let kind = match record.flags.get() {
                flags if flags & EXTENT_OFFLINE != 0 => ExtentKind::Offline,
                flags if flags & EXTENT_UNWRITTEN != 0 => ExtentKind::Unwritten,
                _ => ExtentKind::Online,
            };
            let start = Some(record.blkno.get()).filter(|start| *start != 0);
            let device_block = start.map(|start| start.saturating_add(block - first));
            extents.push(Extent { block, blocks: next - block, device_block, kind });
        }
        Ok(extents)
    }

    /// The target of a symlink.
    pub fn read_link(&self, ino: Ino) -> Result<PathBuf> {
        Ok(OsString::from_vec(self.call(&Call::ReadLink { ino })?).into())
    }

    /// The value of an extended attribute of any namespace, or `None` if there is none.
    pub fn getxattr(&self, ino: Ino, name: impl AsRef<OsStr>) -> Result<Option<Vec<u8>>> {
        match self.call(&Call::Getxattr { ino, name: xattr_name(name)? }) {
            Err(error) if error.errno() == Errno::NODATA => Ok(None),
            result => result.map(Some),
        }
    }

    /// The names that listxattr(2) shows to root.
    pub fn listxattr(&self, ino: Ino) -> Result<Vec<OsString>> {
        Ok(names(&self.call(&Call::Listxattr { ino })?))
    }

    /// Sets an extended attribute whose name begins with `scoutfs.`, to at most 4096 bytes. Other
    /// names are [`Error::Invalid`]: the kernel acts on some of them, and must see them change.
    pub fn setxattr(
        &self,
        ino: Ino,
        name: impl AsRef<OsStr>,
        value: &[u8],
        mode: XattrMode,
    ) -> Result<()> {
        match self.call(&Call::Setxattr { ino, name: xattr_name(name)?, mode, value }) {
            Err(error) if error.errno() == Errno::NODATA => Err(Error::Os(Errno::NODATA)),
            result => result.map(drop),
        }
    }

    /// Removes such an attribute. Returns whether it existed.
    pub fn removexattr(&self, ino: Ino, name: impl AsRef<OsStr>) -> Result<bool> {
        match self.call(&Call::Removexattr { ino, name: xattr_name(name)? }) {
            Err(error) if error.errno() == Errno::NODATA => Ok(false),
            result => result.map(|_| true),
        }
    }
}
