//! Reads of single items: inodes, directory entries, back references and extents. The caller holds
//! the locks.

use super::{Context, OpAttempt, ROOT, Stop, Wait};
use crate::client::items;
use crate::client::items::key::key_bytes;
use crate::client::op::{Attr, OpError};
use crate::client::reader::{Busy, FillStatus, inode_of};
use crate::error::Corruption;
use crate::format::item::{Dirent, FileExtent, FileKind, Inode, Name, VALUE_BYTES_MAX, ValueBuf};
use crate::format::key::{FileBlock, ItemKey, Key, KeyBytes, name_hash};
use crate::format::snapshots::InoKind;
use crate::format::{BLOCK_BYTES, Ino};
use crate::lock::client::LockClient;
use crate::lock::{LockName, Scope};
use crate::mutant;
use zerocopy::FromBytes;

impl From<Corruption> for Stop {
    fn from(_: Corruption) -> Stop {
        Stop::Fail(OpError::Io)
    }
}

/// An entry that was found by its name or its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FoundEntry {
    pub(super) ino: Ino,
    pub(super) hash: u64,
    pub(super) pos: u64,
    pub(super) kind: FileKind,
}

impl From<&Dirent<'_>> for FoundEntry {
    fn from(entry: &Dirent<'_>) -> FoundEntry {
        FoundEntry { ino: entry.ino, hash: entry.hash, pos: entry.pos, kind: entry.kind }
    }
}

/// A buffer for a value. The caller owns it, to avoid moving a mostly unused array.
pub(super) fn value_buf() -> ValueBuf {
    [0; VALUE_BYTES_MAX]
}

/// An item's key and value, copied.
pub(super) struct Copied<'b> {
    pub(super) key: ItemKey,
    pub(super) value: &'b [u8],
}

/// The attributes of an inode.
pub(super) fn attr(ino: Ino, inode: &Inode) -> Attr {
    Attr {
        ino,
        kind: inode.kind,
        permissions: inode.permissions,
        protection: inode.protection,
        nlink: inode.nlink,
        uid: inode.uid,
        gid: inode.gid,
        project: inode.project,
        rdev: inode.rdev,
        size: inode.size,
        sectors: inode.blocks() * (BLOCK_BYTES as u64 / 512),
        atime: inode.atime,
        mtime: inode.mtime,
        ctime: inode.ctime,
        crtime: inode.crtime,
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The value of an item, if there is one.
    pub(super) fn get<'b>(
        &mut self,
        key: Key,
        room: &'b mut ValueBuf,
    ) -> Result<Option<&'b [u8]>, Stop> {
        let key = key_bytes(&key);
        let value = loop {
            match self.cx.items.lookup(&key) {
                Ok(value) => break value,
                Err(miss) => self.fill_miss(&miss)?,
            }
        };
        match value {
            Some(value) if value.len() > room.len() => Err(OpError::Io.into()),
            Some(value) => Ok(Some(value.copy_to(room))),
            None => Ok(None),
        }
    }

    /// The first item in `first..=last`.
    pub(super) fn next<'b>(
        &mut self,
        first: Key,
        last: Key,
        room: &'b mut ValueBuf,
    ) -> Result<Option<Copied<'b>>, Stop> {
        let (first, last) = (key_bytes(&first), key_bytes(&last));
        let item = loop {
            match self.cx.items.next(&first, &last) {
                Ok(item) => break item,
                Err(miss) => self.fill_miss(&miss)?,
            }
        };
        let Some(item) = item else { return Ok(None) };
        let value = item.value.copy_to(room);
        let key = KeyBytes::read_from_bytes(&item.key).map_err(|_| OpError::Io)?;
        Ok(Some(Copied { key: ItemKey::parse(&key.into())?, value }))
    }

    /// The reader must know the view of a snapshot's key, or it would read the live manifest.
    fn fill_miss(&mut self, miss: &items::Miss) -> Result<(), Stop> {
        if let Some(ino) = inode_of(&miss.at) {
            self.snapshot_view(ino)?;
        }
        fill(self.cx, &mut self.fills, miss)
    }

    /// The inode, if there is one.
    pub(super) fn find_inode(&mut self, ino: Ino) -> Result<Option<Inode>, Stop> {
        if let InoKind::Views(dir) = self.kind_of(ino) {
            return self.views_inode(dir);
        }
        match self.get(Key::inode(ino), &mut value_buf())? {
            Some(value) => Ok(Some(Inode::parse(value)?)),
            None => Ok(None),
        }
    }

    /// The inode. Fails with `Stale` if it is deleted, or unlinked and not in use here. The latter
    /// does not apply to an agent's call: a program on another host may wait for the file's data.
    pub(super) fn inode(&mut self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.find_inode(ino)?;
        let inode = inode
            .filter(|inode| inode.nlink > 0 || self.caller.by_number || self.fs.table.uses(ino));
        inode.ok_or(Stop::Fail(OpError::Stale))
    }

    /// The inode, which must be a directory.
    pub(super) fn directory(&mut self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Directory {
            Ok(inode)
        } else {
            Err(OpError::NotDirectory.into())
        }
    }

    /// The inode, which must be a regular file.
    pub(super) fn file(&mut self, ino: Ino) -> Result<Inode, Stop> {
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::Regular => {
                if self.task.narrows == Some(ino) && self.task.has_awaited_group {
                    self.cx.locks.note_group_wait(ino);
                }
                Ok(inode)
            }
            FileKind::Directory => Err(OpError::IsDirectory.into()),
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::BlockDevice
            | FileKind::Symlink
            | FileKind::Socket => Err(OpError::Invalid.into()),
        }
    }

    /// The entry with this name. Entries whose names have the same hash are adjacent.
    pub(super) fn entry(&mut self, dir: Ino, name: Name<'_>) -> Result<Option<FoundEntry>, Stop> {
        if dir == ROOT && self.cx.shown_snapshots.top().is_some() {
            return self.snapshot_entry(dir, name);
        }
        let hash = name_hash(&self.fs.secret, name.bytes());
        let mut first = Key::dirent(dir, hash, 0);
        let last = Key::dirent(dir, hash, u64::MAX);
        while let Some(item) = self.next(first, last, &mut value_buf())? {
            let entry = Dirent::parse(item.value)?;
            if !entry.agrees(&item.key) {
                return Err(OpError::Io.into());
            }
            if entry.name == name {
                return Ok(Some(FoundEntry::from(&entry)));
            }
            first = Key::dirent(dir, hash, entry.pos + 1);
        }
        self.snapshot_entry(dir, name)
    }

    /// The entry at this position, or the next one before `end`.
    pub(super) fn entry_at<'b>(
        &mut self,
        dir: Ino,
        pos: u64,
        end: u64,
        room: &'b mut ValueBuf,
    ) -> Result<Option<Copied<'b>>, Stop> {
        if pos >= end {
            return Ok(None);
        }
        if let InoKind::Views(dir) = self.kind_of(dir) {
            return self.view_entry_at(dir, pos, room);
        }
        self.next(Key::readdir(dir, pos), Key::readdir(dir, end - 1), room)
    }

    /// The parent of a directory, or `None` if the directory is removed. The root is its own
    /// parent.
    pub(super) fn parent(&mut self, dir: Ino) -> Result<Option<Ino>, Stop> {
        let view = self.snapshot_view(dir)?;
        match (self.kind_of(dir), view) {
            _ if dir == ROOT || self.cx.shown_snapshots.top() == Some(dir) => return Ok(Some(dir)),
            (InoKind::Views(parent), _) => return Ok(Some(parent)),
            (_, Some(view)) if dir == view.top() => return Ok(Some(view.parent())),
            _ => {}
        }
        let (first, last) =
            (Key::backref(dir, Ino(0), 0), Key::backref(dir, Ino(u64::MAX), u64::MAX));
        let mut room = value_buf();
        let Some(item) = self.next(first, last, &mut room)? else { return Ok(None) };
        match item.key {
            ItemKey::Backref { ino: _, dir, pos: _ } => {
                Ok(view.map_or(Some(dir), |it| it.shown(dir)))
            }
            ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_)
            | ItemKey::Inode(_)
            | ItemKey::Xattr { .. }
            | ItemKey::Dirent { .. }
            | ItemKey::Readdir { .. }
            | ItemKey::Symlink { .. }
            | ItemKey::Checksums { .. }
            | ItemKey::Mark(_)
            | ItemKey::Marked(_)
            | ItemKey::Extent { .. } => Err(OpError::Io.into()),
        }
    }

    /// The extent that holds this block, or the next one.
    pub(super) fn extent(&mut self, ino: Ino, from: FileBlock) -> Result<Option<FileExtent>, Stop> {
        let mut room = value_buf();
        let item =
            self.next(Key::extent(ino, from), Key::extent(ino, FileBlock::MAX), &mut room)?;
        let Some(item) = item else { return Ok(None) };
        match item.key {
            ItemKey::Extent { ino: _, last } => Ok(Some(FileExtent::parse(last, item.value)?)),
            ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_)
            | ItemKey::Inode(_)
            | ItemKey::Xattr { .. }
            | ItemKey::Dirent { .. }
            | ItemKey::Readdir { .. }
            | ItemKey::Backref { .. }
            | ItemKey::Checksums { .. }
            | ItemKey::Mark(_)
            | ItemKey::Marked(_)
            | ItemKey::Symlink { .. } => Err(OpError::Io.into()),
        }
    }
}

/// Fills a cache miss at once, or ends the attempt to wait for it. `left` is the remaining number
/// of immediate fills.
pub(super) fn fill(
    cx: &mut Context<'_, '_>,
    left: &mut u32,
    miss: &items::Miss,
) -> Result<(), Stop> {
    let range = range_of(cx.locks, miss);
    let at = miss.at;
    let now = match &mut cx.reader {
        Some(reader) if *left > 0 => {
            *left -= 1;
            reader.request_fill_now(cx.items, at, range)
        }
        Some(_) | None => Err(Busy),
    };
    match now {
        Ok(FillStatus::Filled) => Ok(()),
        Ok(FillStatus::Pending) => Err(Wait::Fill { at, range, asked: true }.into()),
        Err(Busy) => Err(Wait::Fill { at, range, asked: false }.into()),
    }
}

/// The part of a miss's gap that the missed key's lock covers.
fn range_of(locks: &LockClient<'_>, miss: &items::Miss) -> items::Range {
    let key = KeyBytes::read_from_bytes(&miss.at).map(Key::from).expect("it has a key's length");
    let name = LockName::covering(&key).expect("a lock covers every key that is read");
    let is_inode = matches!(name.scope(), Scope::Group(_));
    let lock = if is_inode { locks.span(Ino(key.first)) } else { name.range() };
    mutant!(FillIgnoresExclusions => let lock = name.range());
    items::Range {
        first: miss.gap.first.max(key_bytes(&lock.first())),
        last: miss.gap.last.min(key_bytes(&lock.last())),
    }
}
