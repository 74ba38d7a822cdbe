//! The inodes that repair examines, and the operations on directory entries that all steps share.

use super::holes::{of_hash, of_kind};
use super::input::{Input, check_limit};
use super::view::{Item, View};
use crate::repair::error::Error;
use crate::repair::report::Change;
use outrider_core::format::Ino;
use outrider_core::format::item::{Dirent, FileKind, Inode, Name, VALUE_BYTES_MAX};
use outrider_core::format::key::{FsKind, ItemKey, Key, KeyRange, NameSecret, name_hash};
use std::collections::{BTreeMap, BTreeSet, btree_map};

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) dir: Ino,
    pub(super) pos: u64,
    pub(super) hash: u64,
    pub(super) ino: Ino,
    pub(super) kind: FileKind,
    pub(super) name: Vec<u8>,
}

impl Entry {
    /// Parses one of an entry's three items.
    pub(super) fn parse(key: &ItemKey, value: &[u8]) -> Option<Entry> {
        let Dirent { ino, hash, pos, kind, name } =
            Dirent::parse(value).ok().filter(|entry| entry.agrees(key))?;
        let (dir, _) = position(key)?;
        Some(Entry { dir, pos, hash, ino, kind, name: name.bytes().to_vec() })
    }

    pub(super) fn of(item: &Item) -> Option<Entry> {
        Entry::parse(&item.parsed, item.version.bytes()?)
    }

    pub(super) fn keys(&self) -> [Key; 3] {
        let Entry { dir, pos, hash, ino, .. } = *self;
        [Key::dirent(dir, hash, pos), Key::readdir(dir, pos), Key::backref(ino, dir, pos)]
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let Entry { pos, hash, ino, kind, .. } = *self;
        let name = Name::parse(&self.name).expect("the name was parsed, or made by repair");
        Dirent { ino, hash, pos, kind, name }.emit(&mut [0; VALUE_BYTES_MAX]).to_vec()
    }
}

/// The directory and the position of the entry that an item belongs to.
pub(super) fn position(key: &ItemKey) -> Option<(Ino, u64)> {
    match *key {
        ItemKey::Dirent { dir, pos, .. }
        | ItemKey::Readdir { dir, pos }
        | ItemKey::Backref { dir, pos, .. } => Some((dir, pos)),
        ItemKey::MetaSeq { .. }
        | ItemKey::DataSeq { .. }
        | ItemKey::Orphan(_)
        | ItemKey::Tag(_)
        | ItemKey::Quota(_)
        | ItemKey::Inode(_)
        | ItemKey::Xattr { .. }
        | ItemKey::Symlink { .. }
        | ItemKey::Checksums { .. }
        | ItemKey::Mark(_)
        | ItemKey::Marked(_)
        | ItemKey::Extent { .. } => None,
    }
}

/// The keys of the index entries that an inode must have.
pub(super) fn index_keys(ino: Ino, inode: &Inode) -> impl Iterator<Item = Key> + use<> {
    let data = (inode.kind == FileKind::Regular).then(|| Key::data_seq(inode.data_seq, ino));
    let orphan = (inode.nlink == 0).then(|| Key::orphan(ino));
    [Some(Key::meta_seq(inode.meta_seq, ino)), data, orphan].into_iter().flatten()
}

/// An inode under examination. Examining a certain, consistent inode changes nothing.
#[derive(Default)]
pub(super) struct Case {
    /// The newest readable inode item.
    pub(super) old: Option<Inode>,
    /// `old` is certain, whether it is an inode or none.
    pub(super) is_certain: bool,
    /// The inode to write; `None` if it is removed.
    pub(super) inode: Option<Inode>,
    /// The type, which is also known of some removed inodes.
    pub(super) kind: Option<FileKind>,
    /// Its index entries that `old` does not account for.
    pub(super) unmatched_index: Vec<Key>,
    /// `inode` has a size and block counts that its extents can be compared with.
    pub(super) has_size: bool,
    /// Only root may have access.
    pub(super) is_private: bool,
    /// It must not stay under its names.
    pub(super) must_move: bool,
    /// It is named in `lost+found` now.
    pub(super) is_moved: bool,
    /// Its items have changed, so it needs a new `meta_seq`.
    pub(super) is_changed: bool,
    /// Its data have changed, so it needs a new `data_seq`.
    pub(super) is_data_changed: bool,
    /// The names that it had, and has no more.
    pub(super) old_names: Vec<Entry>,
    /// Names that nothing confirmed. They are old names if it turns out to lack one.
    pub(super) uncertain_names: Vec<Entry>,
    pub(super) changes: BTreeSet<Change>,
}

impl Case {
    /// Gives the inode to root, and takes all access from others.
    pub(super) fn make_private(&mut self) {
        let Some(inode) = &mut self.inode else { return };
        (inode.uid, inode.gid) = (0, 0);
        inode.permissions = match inode.kind {
            FileKind::Directory => 0o700,
            FileKind::Symlink => 0o777,
            FileKind::Fifo
            | FileKind::CharDevice
            | FileKind::BlockDevice
            | FileKind::Regular
            | FileKind::Socket => 0o600,
        };
        self.is_private = true;
        self.changes.insert(Change::AccessRestricted);
    }

    /// Counts the uncertain names as lost.
    pub(super) fn lose_uncertain_names(&mut self) {
        self.old_names.append(&mut self.uncertain_names);
    }
}

/// The state that the steps share.
pub(super) struct Work<'a> {
    pub(super) view: View<'a>,
    pub(super) input: &'a Input<'a>,
    pub(super) secret: NameSecret,
    pub(super) cases: BTreeMap<Ino, Case>,
}

impl<'a> Work<'a> {
    pub(super) fn new(view: View<'a>, input: &'a Input<'a>) -> Work<'a> {
        Work { view, input, secret: NameSecret(input.name_key), cases: BTreeMap::new() }
    }

    /// The inode's case, which is opened if necessary.
    pub(super) fn case(&mut self, ino: Ino) -> Result<&mut Case, Error> {
        check_limit(self.cases.len())?;
        let vacant = match self.cases.entry(ino) {
            btree_map::Entry::Occupied(case) => return Ok(case.into_mut()),
            btree_map::Entry::Vacant(vacant) => vacant,
        };
        let version = self.view.get(Key::inode(ino))?;
        let old = version.bytes().and_then(|bytes| Inode::parse(bytes).ok());
        let is_certain = version.is_certain && old.is_some() == version.is_live();
        let (inode, kind) = (old.filter(|_| is_certain), old.map(|inode| inode.kind));
        Ok(vacant.insert(Case { old, is_certain, inode, kind, has_size: true, ..Case::default() }))
    }

    /// The numbers of the open cases, ascending.
    pub(super) fn inos(&self) -> Vec<Ino> {
        self.cases.keys().copied().collect()
    }

    /// The entries that have an item in the range.
    pub(super) fn entries(&mut self, range: KeyRange) -> Result<Vec<Entry>, Error> {
        Ok(self.view.live(range)?.iter().filter_map(Entry::of).collect())
    }

    /// The entries that refer to an inode.
    pub(super) fn names(&mut self, ino: Ino) -> Result<Vec<Entry>, Error> {
        self.entries(of_kind(ino, FsKind::Backref))
    }

    /// The entry of a directory that has this name.
    pub(super) fn lookup(&mut self, dir: Ino, name: &[u8]) -> Result<Option<Entry>, Error> {
        let entries = self.entries(of_hash(dir, FsKind::Dirent, name_hash(&self.secret, name)))?;
        Ok(entries.into_iter().find(|entry| entry.name == name))
    }

    /// Writes the items of a new or changed entry.
    pub(super) fn link(&mut self, entry: &Entry) -> Result<(), Error> {
        self.write(entry, Some(&entry.value()))
    }

    /// Removes an entry, and remembers it as an old name.
    pub(super) fn unlink(&mut self, entry: Entry, why: Option<Change>) -> Result<(), Error> {
        self.write(&entry, None)?;
        let case = self.case(entry.ino)?;
        case.changes.extend(why);
        case.old_names.push(entry);
        Ok(())
    }

    fn write(&mut self, entry: &Entry, value: Option<&[u8]>) -> Result<(), Error> {
        for key in entry.keys() {
            self.view.set(key, value)?;
        }
        self.case(entry.ino)?.is_changed = true;
        let dir = self.case(entry.dir)?;
        dir.is_changed = true;
        dir.changes.insert(Change::EntriesChanged);
        Ok(())
    }

    /// Deletes all items in a range. Returns whether there were any.
    pub(super) fn delete(&mut self, range: KeyRange) -> Result<bool, Error> {
        let items = self.view.live(range)?;
        for item in &items {
            self.view.set(item.key, None)?;
        }
        Ok(!items.is_empty())
    }

    /// The total length of a directory's names, and the number of its subdirectories.
    pub(super) fn directory_totals(&mut self, dir: Ino) -> Result<(u64, u64), Error> {
        let mut scan = self.view.scan(of_kind(dir, FsKind::Readdir))?;
        let (mut name_bytes, mut subdirs) = (0, 0);
        while let Some(item) = scan.next_live(&mut self.view)? {
            if let Some(entry) = item.version.bytes().and_then(|value| Dirent::parse(value).ok()) {
                name_bytes += entry.name.bytes().len() as u64;
                subdirs += u64::from(entry.kind == FileKind::Directory);
            }
        }
        Ok((name_bytes, subdirs))
    }
}
