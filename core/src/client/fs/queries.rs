//! Queries by inode number: path, names, children and extended stat.
//!
//! A path is built from its last component upwards, by following back references. Inodes are read
//! one at a time, so concurrent renames can yield a path in which each component has the name that
//! it had when it was read.

use super::offline::named;
use super::read::value_buf;
use super::{OpAttempt, ROOT, Stop};
use crate::client::op::query::{
    ALLOCATED, Link, NameRecord, PREALLOCATED, PathWriter, Query, StatRecord,
};
use crate::client::op::{OpError, Reply};
use crate::format::Ino;
use crate::format::item::{Dirent, Inode, Name};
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
            Query::Names { .. } | Query::Children { .. } | Query::Entry(_) if !self.is_root() => {
                Err(OpError::NotPermitted.into())
            }
            Query::Names { ino, from } => {
                self.lock_inodes(&[(named(*ino)?, Mode::Read)])?;
                let last = Key::backref(*ino, Ino(u64::MAX), u64::MAX);
                self.list_names(Key::backref(*ino, from.dir, from.pos), last)
            }
            Query::Children { from: Link { dir, pos } } => {
                self.lock_inodes(&[(named(*dir)?, Mode::Read)])?;
                self.directory(*dir)?;
                self.list_names(Key::readdir(*dir, *pos), Key::readdir(*dir, u64::MAX))
            }
            Query::Stat { ino } => self.stat(*ino),
            Query::Allocated(ino) => {
                self.lock_inodes(&[(*ino, Mode::Read)])?;
                let Inode { allocated, preallocated, .. } = self.inode(*ino)?;
                Ok(Reply::Count(
                    u32::from(allocated) * ALLOCATED + u32::from(preallocated) * PREALLOCATED,
                ))
            }
            Query::Entry(dir) => {
                let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
                let name = buffer.buf.get(..buffer.len).ok_or(OpError::Invalid)?;
                let name = Name::parse(name).map_err(OpError::from)?;
                self.lock_inodes(&[(*dir, Mode::Read)])?;
                self.directory(*dir)?;
                Ok(Reply::Offset(self.entry(*dir, name)?.ok_or(OpError::NotFound)?.ino.0))
            }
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

    /// Lists the entries in a range of keys. If one needs a wait, replies with those before it, if
    /// there are any.
    fn list_names(&mut self, first: Key, last: Key) -> Result<Reply, Stop> {
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        let (mut next, mut value) = (Some(first), value_buf());
        buffer.len = 0;
        while let Some(first) = next.filter(|next| *next <= last) {
            let item = match self.next(first, last, &mut value) {
                Ok(Some(item)) => item,
                Err(stop) if buffer.len == 0 => return Err(stop),
                Ok(None) | Err(_) => break,
            };
            let entry = Dirent::parse(item.value)?;
            let (ino, pos) = match item.key {
                ItemKey::Backref { ino: _, dir, pos } => (dir, pos),
                ItemKey::Readdir { pos, .. } => (entry.ino, pos),
                _ => return Err(OpError::Io.into()),
            };
            let name = entry.name.bytes();
            let (len, kind) = ((name.len() as u64).into(), entry.kind as u8);
            let record = NameRecord { ino: ino.0.into(), pos: pos.into(), len, kind };
            let end = buffer.len + size_of::<NameRecord>() + name.len();
            let room = match buffer.buf.get_mut(buffer.len..end) {
                Some(room) => room.split_at_mut(size_of::<NameRecord>()),
                None if buffer.len == 0 => return Err(OpError::Range.into()),
                None => break,
            };
            room.0.copy_from_slice(record.as_bytes());
            room.1.copy_from_slice(name);
            (buffer.len, next) = (end, item.key.key().next());
        }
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
