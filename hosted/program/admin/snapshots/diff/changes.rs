//! The inodes that differ between two snapshots, from the items that do.
//!
//! An item can differ although its file has not changed for a user, as when an extent was split.
//! So the items of each inode are collected, and compared as a whole. A *side* is 0 for the old
//! snapshot, and 1 for the new one. See `docs/protect/snapshots.md`.
//!
//! # Invariants
//!
//! * Data is unchanged if it has the same device blocks, however its extents are split or flagged.
//! * Access times, checksums, seals and unwritten blocks are no changes.

use outrider_core::error::Corruption;
use outrider_core::format::Ino;
use outrider_core::format::item::{Dirent, FileExtent, FileKind, Inode, Mapping};
use outrider_core::format::key::{ItemKey, Key};
use std::collections::BTreeSet;
use std::ops::Range;

/// A name of an inode.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) dir: Ino,
    pub(crate) name: Vec<u8>,
    pub(crate) is_directory: bool,
}

impl Link {
    pub(crate) fn new(dir: Ino, entry: &Dirent<'_>) -> Link {
        let is_directory = entry.kind == FileKind::Directory;
        Link { dir, name: entry.name.bytes().to_vec(), is_directory }
    }
}

/// The change of an inode.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) ino: Ino,
    /// More than its names has changed.
    pub(crate) is_modified: bool,
    pub(crate) removed: Vec<Link>,
    /// In order.
    pub(crate) added: Vec<Link>,
}

/// The differing items of one inode. Pairs have the old side first.
#[derive(Default)]
struct Items {
    ino: Ino,
    is_modified: bool,
    has_other_ctime: bool,
    links: [BTreeSet<Link>; 2],
    /// File blocks, each with their distance to the device blocks unless they are offline.
    data: [Vec<(Range<u64>, Option<u64>)>; 2],
}

/// Collects the changes.
#[derive(Default)]
pub(crate) struct Changes {
    done: Vec<Change>,
    last: Items,
}

impl Changes {
    /// Takes the next item of an inode that differs.
    pub(crate) fn add(&mut self, key: &Key, values: [Option<&[u8]>; 2]) -> Result<(), Corruption> {
        if self.last.ino.0 != key.first {
            let next = Items { ino: Ino(key.first), ..Items::default() };
            let complete = std::mem::replace(&mut self.last, next);
            self.done.extend(complete.change());
        }

        let items = &mut self.last;
        let sides = values.into_iter().enumerate().filter_map(|(side, value)| Some((side, value?)));
        match (ItemKey::parse(key)?, values) {
            (ItemKey::Inode { .. }, [Some(old), Some(new)]) => {
                let old = Inode::parse(old)?;
                let new = Inode::parse(new)?;
                items.is_modified |= attributes(&old) != attributes(&new);
                items.has_other_ctime = old.ctime != new.ctime;
            }
            (ItemKey::Backref { dir, .. }, _) => {
                for (side, value) in sides {
                    items.links[side].insert(Link::new(dir, &Dirent::parse(value)?));
                }
            }
            (ItemKey::Extent { last, .. }, _) => {
                for (side, value) in sides {
                    items.add_extent(side, &FileExtent::parse(last, value)?);
                }
            }
            (ItemKey::Checksums { .. } | ItemKey::Mark(_), _) => {}
            _ => items.is_modified = true,
        }
        Ok(())
    }

    /// All changes, by inode.
    pub(crate) fn finish(mut self) -> Vec<Change> {
        self.done.extend(self.last.change());
        self.done
    }
}

impl Items {
    fn add_extent(&mut self, side: usize, extent: &FileExtent) {
        let blocks = extent.first().0..extent.last.0 + 1;
        let distance = match extent.mapping {
            Mapping::Data(data) => Some(data.at.0.wrapping_sub(blocks.start)),
            Mapping::Offline | Mapping::OfflineReserved(_) => None,
            Mapping::Reserved(..) => return,
        };

        // Neighbours are merged, so that it does not matter where extents are split.
        match self.data[side].last_mut() {
            Some((last, last_distance))
                if last.end == blocks.start && *last_distance == distance =>
            {
                last.end = blocks.end;
            }
            _ => self.data[side].push((blocks, distance)),
        }
    }

    fn change(self) -> Option<Change> {
        let [old, new] = &self.links;

        // A rename changes the ctime too, so that counts only if the names are the same.
        let is_touched = self.has_other_ctime && old == new;
        let is_modified = self.is_modified || self.data[0] != self.data[1] || is_touched;

        let removed = Vec::from_iter(old - new);
        let added = Vec::from_iter(new - old);
        (is_modified || old != new).then_some(Change { ino: self.ino, is_modified, removed, added })
    }
}

/// The fields of an inode in which any difference is a modification.
fn attributes(inode: &Inode) -> impl PartialEq + use<> {
    let access = (inode.permissions, inode.uid, inode.gid, inode.protection, inode.project);
    (access, inode.nlink, inode.rdev, inode.size, inode.mtime, inode.crtime, inode.data_version)
}
