//! Cross-checks of the items of one inode.
//!
//! An inode's items are adjacent and sorted by kind, the inode item first, so one pass checks
//! everything that involves only them. Anything that involves another inode or an index is added to
//! [`Differences`].
//!
//! # Invariants
//!
//! * Memory is constant, however many items the inode has.
//! * An unparsable item was already reported by the run check and is ignored here.
//! * If the inode item is missing or unparsable, checks that depend on it are skipped.

use super::differences::{Differences, Element, Pair};
use super::finding::{FindingQueue, Id, Place, Problem};
use super::names::NameCheck;
use super::xattr::XattrCheck;
use crate::error::Corruption;
use crate::format::extent::Extent;
use crate::format::item::{Dirent, FileExtent, FileKind, Inode, Mapping, parse_symlink_part};
use crate::format::key::{ItemKey, Key, NameSecret};
use crate::format::snapshots::Era;
use crate::format::{BLOCK_BYTES, BlockNo, Ino};

/// The root directory.
pub(super) const ROOT: Ino = Ino(1);

/// The state of the inode item.
#[derive(Clone, Copy)]
enum Known {
    /// Missing.
    No,
    /// Present but unparsable.
    Unreadable,
    Yes(Inode),
}

pub(super) struct InodeCheck {
    secret: NameSecret,
    /// The lowest inode number that was never lent.
    next_ino: u64,
    ino: Ino,
    /// The location of the inode item or, if that is missing, of the inode's first item.
    place: Place,
    known: Known,
    /// An [`Id::InodeKind`] finding has been reported for this inode.
    is_kind_reported: bool,
    xattr: XattrCheck,
    /// Totals of the entries by position: their number, subdirectories, and name bytes.
    entries: u64,
    subdirs: u64,
    name_bytes: u64,
    /// Number of back references, and the directory of the last one.
    names: u64,
    parent: Option<Ino>,
    entry_names: NameCheck,
    /// Bytes of the symlink target seen so far.
    target: u64,
    /// What is wrong with the first bad part of the target.
    bad_target: Option<Corruption>,
    /// The file block after the last extent, and after the last extent that holds data.
    extent_end: u64,
    data_end: u64,
    online: u64,
    offline: u64,
}

/// Device blocks that a file maps.
#[derive(Clone, Copy)]
pub(super) struct Mapped {
    pub(super) extent: Extent,
    pub(super) is_cloned: bool,
    pub(super) birth: Era,
    pub(super) place: Place,
}

/// The facts about an inode that the directory check needs.
pub(super) struct Summary {
    pub(super) is_directory: bool,
    /// The parent, for a directory that is linked.
    pub(super) parent: Option<Ino>,
}

impl InodeCheck {
    pub(super) fn new(secret: NameSecret) -> InodeCheck {
        InodeCheck {
            secret,
            next_ino: 0,
            ino: Ino(0),
            place: (BlockNo(0), Key::MIN),
            known: Known::No,
            is_kind_reported: false,
            xattr: XattrCheck::new(secret),
            entries: 0,
            subdirs: 0,
            name_bytes: 0,
            names: 0,
            parent: None,
            entry_names: NameCheck::new(secret, Id::DirentHash, Id::DirentName),
            target: 0,
            bad_target: None,
            extent_end: 0,
            data_end: 0,
            online: 0,
            offline: 0,
        }
    }

    /// Resets the checker. `next_ino` is the lowest inode number that was never lent.
    pub(super) fn begin(&mut self, next_ino: u64) {
        *self = InodeCheck { next_ino, ..InodeCheck::new(self.secret) };
    }

    /// The current inode; 0 before the first.
    pub(super) fn ino(&self) -> Ino {
        self.ino
    }

    /// The location of the current inode's first item.
    pub(super) fn place(&self) -> Place {
        self.place
    }

    /// Starts a new inode at its first item. Call [`end`](Self::end) on the previous inode first.
    pub(super) fn enter(&mut self, ino: Ino, place: Place, log: &mut FindingQueue) {
        let next_ino = self.next_ino;
        *self = InodeCheck { next_ino, ino, place, ..InodeCheck::new(self.secret) };
        if ino.0 >= next_ino {
            log.put_item(Id::Next, place, Problem::Count { stored: ino.0, expected: next_ino });
        }
    }

    /// Checks an item of the current inode and returns the device blocks that it maps, if any.
    pub(super) fn take(
        &mut self,
        item: &ItemKey,
        value: &[u8],
        place: Place,
        log: &mut FindingQueue,
        differences: &mut Differences<'_>,
    ) -> Option<Mapped> {
        if !matches!(item, ItemKey::Xattr { .. }) {
            self.xattr.end(log);
        }
        match item {
            ItemKey::Inode(_) => self.take_inode(value, differences),
            ItemKey::Xattr { .. } => {
                let next = self.inode().map(|inode| inode.next_xattr_id);
                self.xattr.take(item, value, place, next, log);
            }
            ItemKey::Dirent { .. } | ItemKey::Readdir { .. } | ItemKey::Backref { .. } => {
                if let Ok(entry) = Dirent::parse(value)
                    && entry.agrees(item)
                {
                    let digest = differences.digest(value);
                    self.take_entry(item, &entry, digest, place, log, differences);
                }
            }
            ItemKey::Symlink { part, .. } => {
                self.require_kind(FileKind::Symlink, place, log);
                let size = self.inode().map_or(0, |inode| inode.size);
                self.bad_target = self.bad_target.or(parse_symlink_part(value, *part, size).err());
                self.target += value.len() as u64;
            }
            ItemKey::Checksums { .. } => {
                let has_unit =
                    |it: &Inode| it.kind == FileKind::Regular && it.checksums.unit.is_some();
                self.require(has_unit, place, log);
            }
            ItemKey::Mark(_) => self.require_kind(FileKind::Regular, place, log),
            ItemKey::Extent { last, .. } => {
                self.require_kind(FileKind::Regular, place, log);
                return self.take_extent(&FileExtent::parse(*last, value).ok()?, place, log);
            }
            ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Marked(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_) => {}
        }
        None
    }

    /// The current inode, if its item was read.
    pub(super) fn inode(&self) -> Option<&Inode> {
        match &self.known {
            Known::Yes(inode) => Some(inode),
            Known::No | Known::Unreadable => None,
        }
    }

    fn take_inode(&mut self, value: &[u8], differences: &mut Differences<'_>) {
        let Ok(inode) = Inode::parse(value) else {
            self.known = Known::Unreadable;
            return;
        };
        self.known = Known::Yes(inode);
        let (ino, is_file) = (self.ino.0, inode.kind == FileKind::Regular);
        let indices = [
            (Pair::Meta, [inode.meta_seq.0, ino, 0], true),
            (Pair::Data, [inode.data_seq.0, ino, 0], is_file),
            (Pair::Orphan, [ino, 0, 0], inode.nlink == 0),
        ];
        for (pair, at, _) in indices.into_iter().filter(|(_, _, is_in)| *is_in) {
            differences.put(&Element { pair, at, digest: 0 }, false);
        }
    }

    /// Reports, once per inode, if the inode is not of the type `kind` that an item requires.
    fn require_kind(&mut self, kind: FileKind, place: Place, log: &mut FindingQueue) {
        self.require(|inode| inode.kind == kind, place, log);
    }

    fn require(&mut self, suits: impl Fn(&Inode) -> bool, place: Place, log: &mut FindingQueue) {
        let is_match = self.inode().is_none_or(suits);
        if !is_match && !core::mem::replace(&mut self.is_kind_reported, true) {
            log.put_item(Id::InodeKind, place, Problem::MISMATCH);
        }
    }

    fn take_entry(
        &mut self,
        item: &ItemKey,
        entry: &Dirent<'_>,
        digest: u64,
        place: Place,
        log: &mut FindingQueue,
        differences: &mut Differences<'_>,
    ) {
        let (pos, name) = (entry.pos, entry.name.bytes());
        let element = |pair, dir: Ino, third| Element { pair, at: [dir.0, pos, third], digest };
        match *item {
            ItemKey::Dirent { dir, hash, .. } => {
                self.require_kind(FileKind::Directory, place, log);
                differences.put(&element(Pair::Entry, dir, hash), true);
                self.entry_names.take(hash, name, place, log);
            }
            ItemKey::Readdir { dir, .. } => {
                self.require_kind(FileKind::Directory, place, log);
                differences.put(&element(Pair::Entry, dir, entry.hash), false);
                differences.put(&element(Pair::Link, dir, entry.ino.0), true);
                self.entries += 1;
                self.subdirs += u64::from(entry.kind == FileKind::Directory);
                self.name_bytes += name.len() as u64;
                let next = self.inode().map(|inode| inode.next_readdir_pos);
                if let Some(next) = next.filter(|next| pos >= *next) {
                    log.put_item(Id::DirPos, place, Problem::Count { stored: pos, expected: next });
                }
            }
            ItemKey::Backref { dir, .. } => {
                differences.put(&element(Pair::Link, dir, entry.ino.0), false);
                (self.names, self.parent) = (self.names + 1, Some(dir));
                if self.inode().is_some_and(|inode| inode.kind != entry.kind) {
                    log.put_item(Id::DirentKind, place, Problem::MISMATCH);
                }
            }
            ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Marked(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_)
            | ItemKey::Inode(_)
            | ItemKey::Xattr { .. }
            | ItemKey::Symlink { .. }
            | ItemKey::Checksums { .. }
            | ItemKey::Mark(_)
            | ItemKey::Extent { .. } => {}
        }
    }

    fn take_extent(
        &mut self,
        file: &FileExtent,
        place: Place,
        log: &mut FindingQueue,
    ) -> Option<Mapped> {
        let (first, end) = (file.first().0, file.last.0 + 1);
        if first < self.extent_end {
            log.put_item(Id::ExtentOrder, place, Corruption::Order);
        }
        self.extent_end = end;
        let mapped = |at, is_cloned, birth| {
            Some(Mapped { extent: Extent::new(at, file.len), is_cloned, birth, place })
        };
        match file.mapping {
            Mapping::Data(written) => {
                self.online = self.online.saturating_add(file.len);
                self.data_end = end;
                mapped(written.at, written.is_cloned, written.birth)
            }
            Mapping::Reserved(at, birth) => mapped(at, false, birth),
            Mapping::Offline | Mapping::OfflineReserved(_) => {
                self.offline = self.offline.saturating_add(file.len);
                self.data_end = end;
                match file.mapping {
                    Mapping::OfflineReserved(at) => mapped(at, false, Era(0)),
                    Mapping::Data(_) | Mapping::Reserved(..) | Mapping::Offline => None,
                }
            }
        }
    }

    /// Runs the final checks after the inode's last item.
    pub(super) fn end(&mut self, log: &mut FindingQueue) -> Option<Summary> {
        if self.ino == Ino(0) {
            return None;
        }
        self.xattr.end(log);
        let inode = match self.known {
            Known::Yes(inode) => inode,
            Known::No => {
                log.put_item(Id::InodeNone, self.place, Problem::MISMATCH);
                return None;
            }
            Known::Unreadable => return None,
        };
        let is_directory = inode.kind == FileKind::Directory;
        if self.ino == ROOT {
            self.end_root(&inode, log);
        } else if is_directory && self.names != u64::from(inode.nlink > 0) {
            let expected = u64::from(inode.nlink > 0);
            log.put_item(Id::Parent, self.place, Problem::Count { stored: self.names, expected });
        }
        // A target of the wrong length is reported with the counts.
        let is_whole_target = inode.kind == FileKind::Symlink && self.target == inode.size;
        if let Some(what) = self.bad_target.filter(|_| is_whole_target) {
            log.put_item(Id::Symlink, self.place, what);
        }
        if self.offline > 0 && inode.is_offline() && !inode.sealed {
            log.put_item(Id::Unsealed, self.place, Problem::MISMATCH);
        }
        self.end_counts(&inode, log);
        Some(Summary { is_directory, parent: self.parent.filter(|_| inode.nlink > 0) })
    }

    fn end_root(&self, inode: &Inode, log: &mut FindingQueue) {
        if inode.kind != FileKind::Directory || inode.nlink == 0 || self.names > 0 {
            log.put_item(Id::RootDirectory, self.place, Problem::MISMATCH);
        }
    }

    fn end_counts(&self, inode: &Inode, log: &mut FindingQueue) {
        let mut compare = |id, stored: u64, expected: u64| {
            if stored != expected {
                log.put_item(id, self.place, Problem::Count { stored, expected });
            }
        };
        let links = u64::from(inode.nlink);
        match inode.kind {
            FileKind::Directory => {
                compare(Id::DirSize, inode.size, self.name_bytes);
                match links {
                    0 => compare(Id::DirRemoved, self.entries, 0),
                    links => compare(Id::LinkCount, links, 2 + self.subdirs),
                }
                return;
            }
            FileKind::Regular => {
                compare(Id::FileBlocks, inode.online_blocks, self.online);
                compare(Id::FileBlocks, inode.offline_blocks, self.offline);
                let end = inode.size.div_ceil(BLOCK_BYTES as u64);
                if !inode.truncating && self.data_end > end {
                    compare(Id::ExtentEnd, self.data_end, end);
                }
            }
            FileKind::Symlink => compare(Id::Symlink, inode.size, self.target),
            FileKind::Fifo | FileKind::CharDevice | FileKind::BlockDevice | FileKind::Socket => {
                compare(Id::InodeSize, inode.size, 0);
            }
        }
        compare(Id::LinkCount, links, self.names);
    }
}
