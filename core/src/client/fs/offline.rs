//! Offline data: the operations of an archive agent on one file, and the requests that meet it.
//!
//! The contracts are in [`archive`](crate::client::op::archive).
//!
//! # Invariants
//!
//! * A file with offline blocks is sealed, or is being truncated to size 0. So whatever would
//!   unseal it otherwise needs the whole file online.
//! * Each patch of a release or a punch is applied in the attempt that has compared the version.
//! * No page is read for stores while its file has offline blocks, and no file is released while it
//!   may have such pages. Other hosts have dropped theirs with the lock. So write-back, which a
//!   revoke waits for, never waits for a stage.
//! * A request ends for offline data before its first transfer, and before it has changed anything.
//! * The operations work on a file without a name too: another host may have it open.

use super::access::may_alter;
use super::data::BLOCK;
use super::map::Change;
use super::{OpAttempt, Stop};
use crate::client::op::archive::{
    ArchiveOp, Awaited, ByteRange, EXTENT_OFFLINE, EXTENT_UNWRITTEN, FileExtentRecord,
    InodeStatRecord, Restored, STAT_APPEND_ONLY, STAT_IMMUTABLE, STAT_SEALED, VERSION_MAX,
    WaitKind,
};
use crate::client::op::{OpError, Reply};
use crate::format::Ino;
use crate::format::item::{FILE_BYTES_MAX, FileExtent, FileKind, Inode, Mapping, Written};
use crate::format::key::FileBlock;
use crate::lock::Mode;
use crate::mutant;
use core::ops::Range;
use zerocopy::IntoBytes;

/// The bytes of a range that lie in a file of this size.
pub(super) fn bytes_of(range: ByteRange, size: u64) -> Result<Range<u64>, OpError> {
    let end = range.at.saturating_add(range.len).min(size).max(range.at);
    let is_whole = range.at.is_multiple_of(BLOCK) && (end.is_multiple_of(BLOCK) || end == size);
    if is_whole { Ok(range.at..end) } else { Err(OpError::Invalid) }
}

/// Checks that a file is sealed with this version.
pub(super) fn check_version(inode: &Inode, version: u64) -> Result<(), OpError> {
    if inode.sealed && inode.data_version == version { Ok(()) } else { Err(OpError::Stale) }
}

fn stat_record(ino: Ino, inode: &Inode) -> InodeStatRecord {
    let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
    let flags = flag(inode.sealed, STAT_SEALED)
        | flag(inode.protection.immutable, STAT_IMMUTABLE)
        | flag(inode.protection.append_only, STAT_APPEND_ONLY);
    InodeStatRecord {
        ino: ino.0.into(),
        size: inode.size.into(),
        meta_seq: inode.meta_seq.0.into(),
        data_seq: inode.data_seq.0.into(),
        data_version: inode.data_version.into(),
        online_blocks: inode.online_blocks.into(),
        offline_blocks: inode.offline_blocks.into(),
        mode: inode.mode().into(),
        nlink: inode.nlink.into(),
        uid: inode.uid.into(),
        gid: inode.gid.into(),
        project: inode.project.into(),
        rdev: inode.rdev.into(),
        flags: flags.into(),
        reserved: 0.into(),
        atime: inode.atime.into(),
        mtime: inode.mtime.into(),
        ctime: inode.ctime.into(),
        crtime: inode.crtime.into(),
    }
}

fn extent_record(extent: &FileExtent) -> FileExtentRecord {
    let (blkno, flags) = match extent.mapping {
        Mapping::Data(Written { at, .. }) => (at.0, 0),
        Mapping::Reserved(at, _) => (at.0, EXTENT_UNWRITTEN),
        Mapping::Offline => (0, EXTENT_OFFLINE),
        Mapping::OfflineReserved(at) => (at.0, EXTENT_OFFLINE | EXTENT_UNWRITTEN),
    };
    FileExtentRecord {
        first: extent.first().0.into(),
        blocks: extent.len.into(),
        blkno: blkno.into(),
        flags: flags.into(),
        reserved: 0.into(),
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn archive(&mut self, op: &ArchiveOp) -> Result<Reply, Stop> {
        if op.writes() && !self.is_root() {
            return Err(OpError::NotPermitted.into());
        }
        match *op {
            ArchiveOp::Stat { ino } => self.stat_inode(ino),
            ArchiveOp::Extents { ino, from } => self.list_extents(ino, from),
            ArchiveOp::Seal { ino } => self.seal(ino),
            ArchiveOp::Release { ino, range, version } => self.release_data(ino, range, version),
            ArchiveOp::ReleaseUnheld { ino, range, version } => {
                let inode = self.lock_archived(ino)?;
                check_version(&inode, version)?;
                self.require_unheld(ino, bytes_of(range, inode.size)?)?;
                self.release_data(ino, range, version)
            }
            ArchiveOp::Punch { ino, range, version } => {
                let inode = self.lock_archived(ino)?;
                check_version(&inode, version)?;
                may_alter(&inode)?;
                self.remap(ino, bytes_of(range, inode.size)?, Change::Punch)
            }
            ArchiveOp::Restore { ino, to } => self.restore(ino, &to),
            ArchiveOp::Stage { source, handle, from, ino, range, version } => {
                self.stage((source, handle, from), ino, range, version)
            }
            ArchiveOp::Move { source, range, ino, to } => self.move_blocks(source, range, ino, to),
        }
    }

    /// A regular file, with or without a name.
    pub(super) fn archived_file(&mut self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.find_inode(ino)?.ok_or(OpError::Stale)?;
        match inode.kind {
            FileKind::Regular => Ok(inode),
            FileKind::Directory => Err(OpError::IsDirectory.into()),
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::BlockDevice
            | FileKind::Symlink
            | FileKind::Socket => Err(OpError::Invalid.into()),
        }
    }

    /// Claims a regular file, locks it for writing, and ends its truncation.
    pub(super) fn lock_archived(&mut self, ino: Ino) -> Result<Inode, Stop> {
        self.claim(named(ino)?, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])?;
        self.end_truncation(ino)
    }

    /// Ends the truncation of such a file, and returns its inode.
    pub(super) fn end_truncation(&mut self, ino: Ino) -> Result<Inode, Stop> {
        if self.archived_file(ino)?.truncating {
            self.await_fence(ino)?;
            self.finish_truncation(ino)?;
        }
        self.archived_file(ino)
    }

    fn stat_inode(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.lock_inodes(&[(named(ino)?, Mode::Read)])?;
        let record = stat_record(ino, &self.find_inode(ino)?.ok_or(OpError::Stale)?);
        let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
        record.write_to_prefix(buffer.buf).map_err(|_| OpError::Range)?;
        buffer.len = size_of::<InodeStatRecord>();
        Ok(Reply::Bytes)
    }

    /// Lists extents. If one needs a wait, replies with those before it, if there are any.
    fn list_extents(&mut self, ino: Ino, mut from: FileBlock) -> Result<Reply, Stop> {
        self.lock_inodes(&[(named(ino)?, Mode::Read)])?;
        self.archived_file(ino)?;
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        if buffer.buf.len() < size_of::<FileExtentRecord>() {
            return Err(OpError::Range.into());
        }
        buffer.len = 0;
        for room in buffer.buf.as_chunks_mut::<{ size_of::<FileExtentRecord>() }>().0 {
            if from > FileBlock::MAX {
                break;
            }
            let extent = match self.extent(ino, from) {
                Ok(Some(extent)) => extent,
                Err(stop) if buffer.len == 0 => return Err(stop),
                Ok(None) | Err(_) => break,
            };
            room.copy_from_slice(extent_record(&extent).as_bytes());
            buffer.len += room.len();
            from = FileBlock(extent.last.0 + 1);
        }
        Ok(Reply::Bytes)
    }

    /// Fails if any of these bytes are older than a snapshot. The search continues after a wait,
    /// and is not repeated.
    fn require_unheld(&mut self, ino: Ino, bytes: Range<u64>) -> Result<(), Stop> {
        mutant!(HeldDataReleased => return Ok(()));
        let (first, end) = (bytes.start / BLOCK, bytes.end.div_ceil(BLOCK));
        self.task.online_below = self.task.online_below.max(first);
        while self.cx.horizon.0 > 0
            && self.task.online_below < end
            && let Some(extent) = self.extent(ino, FileBlock(self.task.online_below))?
            && extent.first().0 < end
        {
            if matches!(extent.mapping, Mapping::Data(data) if data.birth < self.cx.horizon) {
                return Err(OpError::Busy.into());
            }
            self.task.online_below = extent.last.0 + 1;
        }
        self.task.online_below = end;
        Ok(())
    }

    fn release_data(&mut self, ino: Ino, range: ByteRange, version: u64) -> Result<Reply, Stop> {
        let inode = self.lock_archived(ino)?;
        mutant!(ReleaseIgnoresVersion => let version = inode.data_version);
        check_version(&inode, version)?;
        let bytes = bytes_of(range, inode.size)?;
        // A file that is opened later reads no page before the claim ends.
        let is_open = self.task.archive().answer == 0 && self.fs.table.has_handles(ino);
        mutant!(OpenFileReleased => let is_open = false);
        if is_open {
            return Err(OpError::Busy.into());
        }
        self.remove_edge_checksums(ino, &inode, &bytes)?;
        let reply = self.remap(ino, bytes.clone(), Change::Release)?;
        self.discard_checksums(ino, &inode, &bytes)?;
        Ok(reply)
    }

    /// Releases or punches the blocks of these bytes, one patch at a time.
    fn remap(&mut self, ino: Ino, bytes: Range<u64>, change: Change) -> Result<Reply, Stop> {
        let (first, end) = (bytes.start / BLOCK, bytes.end.div_ceil(BLOCK));
        while first + self.task.archive().done < end {
            let from = FileBlock(first + self.task.archive().done);
            let (old, reached) = self.extents_by_unit(ino, from, FileBlock(end - 1))?;
            let patch = self.plan((ino, &old), from, reached, change)?;
            if patch.offline != 0 {
                let inode = self.archived_file(ino)?;
                self.apply_patch_as(ino, &inode, inode, &patch, false)?;
                self.task.archive().answer += patch.offline.unsigned_abs();
            }
            self.task.archive().done = reached.0 + 1 - first;
        }
        Ok(Reply::Offset(self.task.archive().answer))
    }

    fn restore(&mut self, ino: Ino, to: &Restored) -> Result<Reply, Stop> {
        let inode = self.lock_archived(ino)?;
        may_alter(&inode)?;
        if to.size > FILE_BYTES_MAX {
            return Err(OpError::FileTooBig.into());
        }
        let is_repeated = inode.size == to.size && check_version(&inode, to.version).is_ok();
        let is_empty = inode.size == 0 && self.extent(ino, FileBlock(0))?.is_none();
        let versions = inode.data_version + u64::from(to.size > 0)..=VERSION_MAX;
        let times = [to.mtime, to.ctime, to.crtime];
        if !(is_repeated || is_empty && versions.contains(&to.version))
            || times.into_iter().flatten().any(|time| time.nsec >= 1_000_000_000)
        {
            return Err(OpError::Invalid.into());
        }
        let blocks = if to.offline && !is_repeated { to.size.div_ceil(BLOCK) } else { 0 };
        let new = Inode {
            sealed: true,
            size: to.size,
            data_version: to.version,
            offline_blocks: inode.offline_blocks + blocks,
            mtime: to.mtime.unwrap_or(inode.mtime),
            ctime: to.ctime.unwrap_or(self.now),
            crtime: to.crtime.unwrap_or(inode.crtime),
            ..inode
        };
        self.lock_indices(&[(Some(&inode), !is_repeated)])?;
        self.fs.changes.clear();
        if let Some(last) = blocks.checked_sub(1).map(FileBlock) {
            let extent = FileExtent { last, len: blocks, mapping: Mapping::Offline };
            self.fs.changes.put_extent(ino, &extent, false);
        }
        self.rewrite_inode(ino, &inode, new, !is_repeated);
        self.apply()?;
        Ok(Reply::Empty)
    }

    /// Ends the request if any of the file's data is offline.
    pub(super) fn require_online(
        &mut self,
        ino: Ino,
        inode: &Inode,
        kind: WaitKind,
    ) -> Result<(), Stop> {
        if !inode.is_offline() {
            return Ok(());
        }
        loop {
            // The search continues after a wait, so that it ends however many extents there are.
            let start = self.task.online_below;
            while let Some(extent) = self.extent(ino, FileBlock(self.task.online_below))? {
                if extent.mapping.is_offline() {
                    return Err(
                        OpError::Offline(Awaited { ino, block: extent.first(), kind }).into()
                    );
                }
                self.task.online_below = extent.last.0 + 1;
            }
            if start == 0 {
                // The inode's count is corrupt.
                return Err(OpError::Io.into());
            }
            // Earlier blocks were released during the wait.
            self.task.online_below = 0;
        }
    }

    /// Checks that these bytes are online, so that a read of them is not short. Returns their end.
    pub(super) fn readable_end(&mut self, ino: Ino, bytes: Range<u64>) -> Result<u64, Stop> {
        let mut at = bytes.start / BLOCK;
        while let Some(extent) = self.extent(ino, FileBlock(at))? {
            let block = extent.first().max(FileBlock(at));
            if block.0 * BLOCK >= bytes.end {
                break;
            }
            if extent.mapping.is_offline() {
                mutant!(OfflineReadShort if block.0 * BLOCK > bytes.start => {
                    return Ok(block.0 * BLOCK);
                });
                return Err(OpError::Offline(Awaited { ino, block, kind: WaitKind::Read }).into());
            }
            at = extent.last.0 + 1;
        }
        Ok(bytes.end)
    }
}

/// Checks a number that a caller has chosen. The tables use 0 for none.
pub(super) fn named(ino: Ino) -> Result<Ino, OpError> {
    if ino == Ino(0) { Err(OpError::Stale) } else { Ok(ino) }
}
