//! A file system of items in memory, whose history becomes runs with holes.

use crate::repair::block_map::BlockMap;
use crate::repair::error::Error;
use crate::repair::items::holes::of_kind;
use crate::repair::items::input::ROOT;
use crate::repair::items::work::{Entry, index_keys};
use crate::repair::items::{Input, ItemBlocks, Plan, Source, plan};
use crate::repair::report::{AffectedFile, Change, Outcome};
use outrider_core::format::extent::Extent;
use outrider_core::format::item::{
    FileExtent, FileKind, Inode, Mapping, Time, Written, Xattr, XattrName, symlink_part,
    symlink_parts,
};
use outrider_core::format::key::{
    FileBlock, FsKind, ItemKey, Key, KeyRange, NameSecret, name_hash,
};
use outrider_core::format::run::{FilterWriter, ItemsWriter, RunHeader, Value, filter_hash};
use outrider_core::format::{Block, BlockNo, Ino, RunId, Seq};
use std::collections::BTreeMap;
use zerocopy::{FromBytes, IntoBytes};

const NAME_KEY: [u8; 16] = [3; 16];
pub(super) const BLOCKS: u64 = 16_384;
pub(super) const METADATA: u64 = 9000;
pub(super) const USER: u32 = 1000;
const NOW: Time = Time { sec: 99, nsec: 0 };

pub(super) fn hash(name: &str) -> u64 {
    name_hash(&NameSecret(NAME_KEY), name.as_bytes())
}

pub(super) fn blocks(start: u64, len: u64) -> Extent {
    Extent::new(BlockNo(start), len)
}

#[derive(Clone, Default)]
pub(super) struct Run {
    pub(super) items: BTreeMap<Key, Option<Vec<u8>>>,
    pub(super) holes: Vec<KeyRange>,
    pub(super) has_no_filter: bool,
}

#[derive(Clone, Default)]
pub(super) struct Volume {
    pub(super) items: BTreeMap<Key, Vec<u8>>,
    committed: BTreeMap<Key, Vec<u8>>,
    /// Oldest first.
    pub(super) runs: Vec<Run>,
    pub(super) free: Vec<Extent>,
    pub(super) blocks_kept_free: u64,
    pub(super) has_quotas: bool,
    pub(super) has_marks: bool,
    pub(super) has_reused_blocks: bool,
    pub(super) next_ino: u64,
    pub(super) seq: u64,
}

impl Volume {
    pub(super) fn new() -> Volume {
        let mut volume = Volume { next_ino: 1, seq: 1, ..Volume::default() };
        volume.create(FileKind::Directory);
        volume.update(ROOT, |root| root.nlink = 2);
        volume
    }

    pub(super) fn inode(&self, ino: Ino) -> Option<Inode> {
        Inode::parse(self.items.get(&Key::inode(ino))?).ok()
    }

    /// The owner and permissions.
    pub(super) fn access(&self, ino: Ino) -> (u32, u16) {
        self.inode(ino).map(|inode| (inode.uid, inode.permissions)).unwrap()
    }

    fn put(&mut self, ino: Ino, inode: &Inode) {
        self.items.insert(Key::inode(ino), inode.emit().as_bytes().to_vec());
        self.items.extend(index_keys(ino, inode).map(|key| (key, Vec::new())));
    }

    /// Changes an inode and its index entries, without a new sequence number.
    pub(super) fn edit(&mut self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        let mut inode = self.inode(ino).unwrap();
        index_keys(ino, &inode).for_each(|key| drop(self.items.remove(&key)));
        change(&mut inode);
        self.put(ino, &inode);
    }

    pub(super) fn update(&mut self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        let seq = Seq(self.seq);
        self.edit(ino, |inode| {
            inode.meta_seq = seq;
            change(inode);
        });
    }

    fn create(&mut self, kind: FileKind) -> Ino {
        let (ino, seq) = (Ino(self.next_ino), Seq(self.seq));
        self.next_ino += 1;
        let inode = Inode {
            uid: USER,
            permissions: 0o755,
            nlink: 0,
            ..Inode::empty(kind, Time::default())
        };
        self.put(ino, &Inode { meta_seq: seq, data_seq: seq, ..inode });
        ino
    }

    pub(super) fn make(&mut self, dir: Ino, name: &str, kind: FileKind) -> Ino {
        let ino = self.create(kind);
        self.link(dir, name, ino);
        ino
    }

    pub(super) fn mkdir(&mut self, dir: Ino, name: &str) -> Ino {
        self.make(dir, name, FileKind::Directory)
    }

    /// A file with two blocks of data at `at`.
    pub(super) fn file(&mut self, dir: Ino, name: &str, at: u64) -> Ino {
        let ino = self.make(dir, name, FileKind::Regular);
        self.write(ino, 0, blocks(at, 2));
        ino
    }

    pub(super) fn symlink(&mut self, dir: Ino, name: &str, target: &[u8]) -> Ino {
        let (ino, size) = (Ino(self.next_ino), target.len() as u64);
        self.next_ino += 1;
        let inode = Inode::empty(FileKind::Symlink, Time::default());
        self.put(ino, &Inode { size, nlink: 0, uid: USER, permissions: 0o777, ..inode });
        for part in 0..symlink_parts(size) {
            self.items.insert(Key::symlink(ino, part), symlink_part(target, part).to_vec());
        }
        self.link(dir, name, ino);
        ino
    }

    pub(super) fn put_entry(&mut self, entry: &Entry) {
        self.items.extend(entry.keys().map(|key| (key, entry.value())));
    }

    pub(super) fn link(&mut self, dir: Ino, name: &str, ino: Ino) {
        let kind = self.inode(ino).unwrap().kind;
        let pos = self.inode(dir).unwrap().next_readdir_pos;
        self.put_entry(&Entry { dir, pos, hash: hash(name), ino, kind, name: name.into() });
        let is_directory = u32::from(kind == FileKind::Directory);
        self.update(dir, |dir| {
            (dir.size, dir.nlink) = (dir.size + name.len() as u64, dir.nlink + is_directory);
            dir.next_readdir_pos += 1;
        });
        self.update(ino, |inode| inode.nlink += 1 + is_directory);
    }

    pub(super) fn unlink(&mut self, path: &str) {
        let Entry { dir, ino, kind, name, .. } = self.entry(path).unwrap();
        for key in self.entry(path).unwrap().keys() {
            self.items.remove(&key);
        }
        let is_directory = u32::from(kind == FileKind::Directory);
        self.update(dir, |dir| {
            (dir.size, dir.nlink) = (dir.size - name.len() as u64, dir.nlink - is_directory);
        });
        self.update(ino, |inode| inode.nlink -= 1 + is_directory);
    }

    pub(super) fn rename(&mut self, path: &str, dir: Ino, name: &str) {
        self.link(dir, name, self.find(path).unwrap());
        self.unlink(path);
    }

    pub(super) fn delete(&mut self, path: &str) {
        let ino = self.find(path).unwrap();
        self.unlink(path);
        let index: Vec<Key> = index_keys(ino, &self.inode(ino).unwrap()).collect();
        self.items.retain(|key, _| !KeyRange::inode(ino).contains(key) && !index.contains(key));
    }

    pub(super) fn put_extent(&mut self, ino: Ino, first: u64, len: u64, mapping: Mapping) {
        let extent = FileExtent { last: FileBlock(first + len - 1), len, mapping };
        self.items.insert(Key::extent(ino, extent.last), extent.emit().as_bytes().to_vec());
    }

    pub(super) fn write(&mut self, ino: Ino, first: u64, at: Extent) {
        self.put_extent(ino, first, at.len(), Mapping::Data(Written::exclusive(at.start())));
        self.update(ino, |inode| {
            inode.size = inode.size.max((first + at.len()) * 4096 - 100);
            (inode.online_blocks, inode.data_seq) =
                (inode.online_blocks + at.len(), inode.meta_seq);
        });
    }

    pub(super) fn truncate(&mut self, ino: Ino) {
        self.items.retain(|key, _| !of_kind(ino, FsKind::Extent).contains(key));
        self.update(ino, |it| (it.size, it.online_blocks, it.data_seq) = (0, 0, it.meta_seq));
    }

    /// Sets or replaces an attribute, and returns the key of its first part.
    pub(super) fn setxattr(&mut self, ino: Ino, name: &str, value: &[u8]) -> Key {
        let is_it =
            |key: &Key| of_kind(ino, FsKind::Xattr).contains(key) && key.second == hash(name);
        let old = self.items.keys().find(|key| is_it(key)).map(|key| key.third);
        let id = old.unwrap_or(self.inode(ino).unwrap().next_xattr_id);
        self.items.retain(|key, _| !is_it(key));
        let xattr = Xattr::new(XattrName::parse(name.as_bytes()).unwrap(), value).unwrap();
        for part in 0..xattr.parts() {
            let value = xattr.emit(part, &mut [0; 512]).to_vec();
            self.items.insert(Key::xattr(ino, hash(name), id, part), value);
        }
        self.update(ino, |inode| inode.next_xattr_id = inode.next_xattr_id.max(id + 1));
        Key::xattr(ino, hash(name), id, 0)
    }

    pub(super) fn count(&self, ino: Ino, kind: FsKind) -> usize {
        self.items.keys().filter(|key| of_kind(ino, kind).contains(key)).count()
    }

    /// A file's extents: first file block, device blocks.
    pub(super) fn extents(&self, ino: Ino) -> Vec<(u64, Extent)> {
        let items = self.items.iter().filter(|(key, _)| of_kind(ino, FsKind::Extent).contains(key));
        let parse = |(key, value): (&Key, &Vec<u8>)| {
            let extent = FileExtent::parse(FileBlock(key.second), value).unwrap();
            (extent.first().0, crate::repair::items::extents::device_blocks(&extent).unwrap())
        };
        items.map(parse).collect()
    }

    pub(super) fn entry(&self, path: &str) -> Option<Entry> {
        let (parent, name) = path.rsplit_once('/')?;
        let dir = if parent.is_empty() { ROOT } else { self.find(parent)? };
        let (first, last) = (Key::dirent(dir, hash(name), 0), Key::dirent(dir, hash(name), !0));
        let (key, value) = self.items.range(first..=last).next()?;
        Entry::parse(&ItemKey::parse(key).ok()?, value)
    }

    pub(super) fn find(&self, path: &str) -> Option<Ino> {
        self.entry(path).map(|entry| entry.ino)
    }

    /// Writes the changes since the last commit as a run, and returns its number.
    pub(super) fn commit(&mut self) -> usize {
        let mut run = Run::default();
        let deleted = self.committed.keys().filter(|key| !self.items.contains_key(key));
        run.items.extend(deleted.map(|key| (*key, None)));
        let changed = self.items.iter().filter(|(key, it)| self.committed.get(key) != Some(it));
        run.items.extend(changed.map(|(key, value)| (*key, Some(value.clone()))));
        self.committed = self.items.clone();
        self.runs.push(run);
        self.seq += 1;
        self.runs.len() - 1
    }

    pub(super) fn lose(&mut self, run: usize, range: KeyRange) {
        self.runs[run].holes.push(range);
    }

    pub(super) fn lose_keys(&mut self, run: usize, keys: impl IntoIterator<Item = Key>) {
        keys.into_iter().for_each(|key| self.lose(run, KeyRange::new(key, key).unwrap()));
    }

    pub(super) fn plan(&self) -> Plan {
        let mut disk = Disk::default();
        let sources: Vec<Source> = self.runs.iter().map(|run| disk.add(run)).collect();
        let (mut metadata, mut free) = (BlockMap::new(BLOCKS), BlockMap::new(BLOCKS));
        metadata.insert(blocks(METADATA, 10));
        self.free.iter().for_each(|extent| free.insert(*extent));
        let input = Input {
            sources: &sources,
            name_key: NAME_KEY,
            volume_blocks: BLOCKS,
            metadata: &metadata,
            not_data: Some(&free),
            further_references: None,
            snapshots: None,
            in_use: &metadata,
            blocks_kept_free: self.blocks_kept_free,
            has_quotas: self.has_quotas,
            has_marks: self.has_marks,
            has_reused_blocks: self.has_reused_blocks,
            next_ino: self.next_ino,
            next_seq: self.seq,
            now: NOW,
        };
        plan(&mut disk, &input).unwrap()
    }

    /// Commits and repairs, and verifies that a second repair finds nothing.
    pub(super) fn repair(&mut self) -> Repaired {
        self.commit();
        let plan = self.plan();
        let mut volume =
            Volume { next_ino: plan.next_ino, seq: plan.next_seq, ..Volume::default() };
        let readable = self.runs.iter().flat_map(|run| run.items.iter().filter(|it| run.has(it.0)));
        for (key, value) in readable.chain(&plan.corrections) {
            match value {
                Some(value) => volume.items.insert(*key, value.clone()),
                None => volume.items.remove(key),
            };
        }
        volume.commit();
        let again = volume.plan();
        assert_eq!((again.corrections, again.files), (BTreeMap::new(), Vec::new()));
        assert!(again.data == plan.data, "the block map is not that of the extents");
        assert_eq!((again.inodes, again.next_ino), (plan.inodes, plan.next_ino));
        Repaired { volume, plan }
    }
}

impl Run {
    fn has(&self, key: &Key) -> bool {
        !self.holes.iter().any(|hole| hole.contains(key))
    }
}

/// The item blocks of each run.
#[derive(Default)]
struct Disk(Vec<Vec<Block>>);

impl Disk {
    fn add(&mut self, run: &Run) -> Source {
        let mut filter = Box::new(Block::ZERO);
        let mut writer = FilterWriter::new(&mut filter);
        run.items.keys().for_each(|key| writer.insert(filter_hash(&NAME_KEY, &(*key).into())));
        let items: Vec<_> = run.items.iter().filter(|(key, _)| run.has(key)).collect();
        // Few items per block, so that searches and scans cross blocks.
        let blocks: Vec<Block> = items.chunks(5).map(item_block).collect();
        let source = Source {
            age: (0, !(self.0.len() as u64)),
            run: RunId(self.0.len() as u64),
            start: BlockNo(0),
            range: KeyRange::ALL,
            blocks: (0..blocks.len() as u16).collect(),
            holes: run.holes.clone(),
            filter: vec![(!run.has_no_filter).then_some(filter)],
        };
        self.0.push(blocks);
        source
    }
}

fn item_block(items: &[(&Key, &Option<Vec<u8>>)]) -> Block {
    let mut block = Block::ZERO;
    let mut writer = ItemsWriter::new(&mut block);
    for (key, value) in items {
        writer.push(&(**key).into(), &value.as_deref().map_or(Value::Tombstone, Value::Bytes));
    }
    RunHeader::mut_from_prefix(&mut block.0).unwrap().0.count = (items.len() as u16).into();
    block
}

impl ItemBlocks for Disk {
    fn read(&mut self, source: &Source, index: u16, into: &mut Block) -> Result<(), Error> {
        into.0 = self.0[source.run.0 as usize][usize::from(index)].0;
        Ok(())
    }
}

pub(super) struct Repaired {
    pub(super) volume: Volume,
    pub(super) plan: Plan,
}

impl Repaired {
    pub(super) fn file(&self, ino: Ino) -> &AffectedFile {
        let file = self.plan.files.iter().find(|file| file.ino == ino);
        file.unwrap_or_else(|| panic!("{ino} is not in {:?}", self.plan.files))
    }

    /// The inodes to restore from a backup.
    pub(super) fn lost(&self) -> Vec<Ino> {
        let lost = self.plan.files.iter().filter(|file| file.outcome != Outcome::Corrected);
        lost.map(|file| file.ino).collect()
    }

    /// Asserts what the report says about an inode, and that it is where the report says.
    #[track_caller]
    pub(super) fn assert(&self, ino: Ino, outcome: Outcome, old: &[&str], changes: &[Change]) {
        let file = self.file(ino);
        let paths: Vec<_> = file.old_paths.iter().map(|it| String::from_utf8_lossy(it)).collect();
        assert_eq!((file.outcome, &file.changes[..]), (outcome, changes));
        assert_eq!(paths, old);
        let new = file.new_path.as_ref().map(|path| String::from_utf8_lossy(path));
        match new.as_deref() {
            None => assert_eq!(self.volume.inode(ino), None),
            Some("/") => assert_eq!(ino, ROOT),
            Some(path) => assert_eq!(self.volume.find(path), Some(ino)),
        }
        let is_moved = new.is_some_and(|path| path.starts_with("/lost+found"));
        assert!(outcome != Outcome::Moved || is_moved);
    }
}
