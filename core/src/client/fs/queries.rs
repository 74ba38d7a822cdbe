//! Queries by inode number: path and extended stat.
//!
//! A path is built from its last component upwards, by following back references. Inodes are read
//! one at a time, so concurrent renames can yield a path in which each component has the name that
//! it had when it was read.

use super::read::value_buf;
use super::{OpAttempt, ROOT, Stop};
use crate::client::op::query::{Link, PathWriter, Query, StatRecord};
use crate::client::op::{OpError, Reply};
use crate::format::Ino;
use crate::format::item::Dirent;
use crate::format::key::{ItemKey, Key};
use crate::lock::Mode;
use zerocopy::IntoBytes;

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn query(&mut self, query: &Query) -> Result<Reply, Stop> {
        match query {
            // The mount handles these, which need no lock.
            Query::Walk { .. }
            | Query::Waiters { .. }
            | Query::Refuse(_)
            | Query::AwaitWaiters { .. } => Err(OpError::NotSupported.into()),
            Query::Path { ino, from } => self.path(*ino, *from),
            Query::Stat { ino } => self.stat(*ino),
        }
    }

    fn stat(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.inode(ino)?;
        let record = StatRecord {
            meta_seq: inode.meta_seq.0.into(),
            data_seq: inode.data_seq.0.into(),
            data_version: inode.data_version.into(),
            online_blocks: inode.online_blocks.into(),
            offline_blocks: inode.offline_blocks.into(),
        };
        let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
        record.write_to_prefix(buffer.buf).map_err(|_| OpError::Range)?;
        buffer.len = size_of::<StatRecord>();
        Ok(Reply::Bytes)
    }

    /// Prepends names until the root is reached. The task stores the progress.
    fn path(&mut self, ino: Ino, from: Link) -> Result<Reply, Stop> {
        if self.caller.uid != 0 {
            return Err(OpError::NotPermitted.into());
        }
        loop {
            let used = self.task.progress as usize;
            let below = self.task.last_found.unwrap_or(ino);
            if below == ROOT && used > 0 {
                let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
                buffer.len = PathWriter::new(buffer.buf).finish(used);
                return Ok(Reply::Bytes);
            }
            self.lock_inodes(&[(below, Mode::Read)])?;
            let first = if used == 0 { from } else { Link::FIRST };
            let first = Key::backref(below, first.dir, first.pos);
            let mut value = value_buf();
            let item =
                self.next(first, Key::backref(below, Ino(u64::MAX), u64::MAX), &mut value)?;
            let Some(item) = item else {
                // Either the inode has no link, or an ancestor was removed meanwhile.
                return Err(if used == 0 { OpError::NotFound } else { OpError::Again }.into());
            };
            let ItemKey::Backref { ino: _, dir, pos } = item.key else {
                return Err(OpError::Io.into());
            };
            let name = Dirent::parse(item.value)?.name;
            let buffer = self.buffer.as_mut().ok_or(OpError::Invalid)?;
            let mut writer = PathWriter::new(buffer.buf);
            if used == 0 && !writer.link(Link { dir, pos }) {
                return Err(OpError::Range.into());
            }
            let used = writer.prepend(used, name.bytes()).ok_or(OpError::Range)?;
            (self.task.progress, self.task.last_found) = (used as u32, Some(dir));
        }
    }
}
