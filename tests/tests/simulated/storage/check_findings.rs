//! The findings of `check`: for each one a volume with exactly that defect, and none on a
//! consistent volume.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::check::{ATTEMPTS, Holder, Id, Problem};
use outrider_core::format::account::{QuotaKey, Shard};
use outrider_core::format::block::{self, Magic, header};
use outrider_core::format::counter::Figure;
use outrider_core::format::extent::Extent;
use outrider_core::format::features::INCOMPAT_QUOTAS;
use outrider_core::format::item::{FileKind, Mapping, Written};
use outrider_core::format::key::{FileBlock, Key, KeyBytes};
use outrider_core::format::layout::{QUORUM_BLKNO, ROOT_BLKNO, SUPER_BLKNO, spare_blkno};
use outrider_core::format::quota::{Usage, accounts};
use outrider_core::format::records::{
    BlockKey, ClientKey, ClientPart, ClientState, Length, LengthKey, LoanKey, ManifestEntry,
    ManifestKey, Pool,
};
use outrider_core::format::references::COUNT_MAX;
use outrider_core::format::root::RootBlock;
use outrider_core::format::snapshots::Era;
use outrider_core::format::tag_key::{TagKey, TotalName};
use outrider_core::format::tags::Total;
use outrider_core::format::{ClientId, Ino, RunId, Seq};
use outrider_hal::{Block, BlockNo};
use outrider_tests::crash::parts::{Part, Place, parts};
use outrider_tests::crash::volume::empty_volume;
use outrider_tests::fixtures::volumes::{
    CLONED, CheckRunner, Draft, HELD_DATA, HELD_RUN, Layout, Report, Tree, VOLUME_BLOCKS, root_at,
};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use std::collections::BTreeSet;
use std::rc::Rc;
use zerocopy::{FromBytes, IntoBytes};

/// A function that injects a defect.
enum Defect {
    /// Changes items or client records.
    Draft(fn(&mut Draft)),
    /// The same, on a volume with clones.
    Clones(fn(&mut Draft)),
    /// Records, the root, or blocks of runs.
    Layout(fn(&mut Layout)),
    /// The same, on a volume with snapshots.
    Snapshots(fn(&mut Layout)),
    /// Bytes on the device.
    Image(fn(&mut DiskImage)),
}

/// The expected finding, and the findings that it implies.
struct Case {
    id: Id,
    implied: &'static [Id],
    defect: Defect,
}

fn draft(id: Id, implied: &'static [Id], plant: fn(&mut Draft)) -> Case {
    Case { id, implied, defect: Defect::Draft(plant) }
}

fn clones(id: Id, implied: &'static [Id], plant: fn(&mut Draft)) -> Case {
    Case { id, implied, defect: Defect::Clones(plant) }
}

fn layout(id: Id, implied: &'static [Id], plant: fn(&mut Layout)) -> Case {
    Case { id, implied, defect: Defect::Layout(plant) }
}

fn image(id: Id, implied: &'static [Id], plant: fn(&mut DiskImage)) -> Case {
    Case { id, implied, defect: Defect::Image(plant) }
}

fn flip(image: &mut DiskImage, blkno: BlockNo, byte: usize) {
    let mut block = (**image.block(blkno.0)).clone();
    block.0[byte] ^= 4;
    image.write(blkno.0, Rc::new(block));
}

/// Enables quotas and counts the root directory, with `error` added to its owner's counter.
pub(crate) fn count(draft: &mut Draft, error: Usage) {
    draft.volume = draft.volume.with_features(draft.volume.settings().features | INCOMPAT_QUOTAS);
    draft.change(1, |root| root.counted = true);
    let root = draft.get(1);
    for (account, error) in accounts(&root).into_iter().zip([error, Usage::ZERO]) {
        let counter = Usage::of(&root).plus(error).emit();
        let key = Key::quota(QuotaKey::Usage(account, Shard::FIRST));
        draft.items.insert(key, counter.as_bytes().to_vec());
    }
}

/// Removes a key of the draft's items.
/// Adds a counter of the total 1.2.3.
fn total(draft: &mut Draft, shard: u16, sum: u64, count: i64) {
    let total = Figure::Total(TotalName([1, 2, 3]));
    draft.items.insert(total.key(Shard(shard)), total.emit(Total { sum, count }.into()).to_vec());
}

fn remove(draft: &mut Draft, key: Key) {
    assert!(draft.items.remove(&key).is_some(), "{key}");
}

/// Changes a sealed block of a run, and seals it again.
fn reseal(layout: &mut Layout, blkno: u64, magic: Magic, change: impl FnOnce(&mut Block)) {
    let volume = layout.volume.volume();
    let block = layout.blocks.get_mut(&blkno).unwrap();
    let seq = header(block).seq.get();
    change(block);
    block::seal(block, &volume, magic, BlockNo(blkno), seq);
}

/// The runs in the manifest.
fn runs(layout: &mut Layout) -> Vec<(ManifestKey, ManifestEntry)> {
    let records = layout.of_tree(Tree::Manifest).iter();
    let parsed = records.map(|(key, value)| {
        (ManifestKey::read_from_bytes(key).unwrap(), ManifestEntry::read_from_bytes(value).unwrap())
    });
    parsed.collect()
}

fn replace_run(layout: &mut Layout, at: usize, change: fn(&mut ManifestKey, &mut ManifestEntry)) {
    let (mut key, mut entry) = runs(layout)[at];
    layout.of_tree(Tree::Manifest).remove(key.as_bytes());
    change(&mut key, &mut entry);
    layout.put(Tree::Manifest, key.as_bytes(), entry.as_bytes());
}

/// Moves an entry of the draft to another directory, by its items.
fn move_entry(draft: &mut Draft, from: u64, pos: u64, name: &str, to: u64) {
    let hash = draft.hash(name);
    let moved = Ino(draft.items.keys().find_map(|key| backref_of(key, from, pos)).unwrap());
    for key in [
        Key::dirent(Ino(from), hash, pos),
        Key::readdir(Ino(from), pos),
        Key::backref(moved, Ino(from), pos),
    ] {
        remove(draft, key);
    }
    let kind = draft.get(moved.0).kind;
    let is_directory = u32::from(kind == FileKind::Directory);
    draft.change(from, |dir| {
        dir.size -= name.len() as u64;
        dir.nlink -= is_directory;
    });
    let pos = draft.get(to).next_readdir_pos;
    draft.entry(to, pos, name, hash, moved.0, kind);
    draft.change(to, |dir| {
        dir.size += name.len() as u64;
        dir.nlink += is_directory;
        dir.next_readdir_pos += 1;
    });
}

fn backref_of(key: &Key, dir: u64, pos: u64) -> Option<u64> {
    let ino = Ino(key.first);
    (*key == Key::backref(ino, Ino(dir), pos)).then_some(key.first)
}

/// Blocks that are in nothing but the free trees.
const FREE: u64 = 9000;

fn cases() -> Vec<Case> {
    let mut cases = blocks();
    cases.extend(trees());
    cases.extend(entries());
    cases.extend(inodes());
    cases.extend(shared_blocks());
    cases.extend(snapshots());
    cases
}

/// Defects of single blocks.
fn blocks() -> Vec<Case> {
    vec![
        image(Id::Super, &[], |image| flip(image, SUPER_BLKNO, 100)),
        image(Id::Spare, &[], |image| flip(image, spare_blkno(VOLUME_BLOCKS), 100)),
        image(Id::Quorum, &[], |image| flip(image, QUORUM_BLKNO.plus(3), 100)),
        image(Id::Ring, &[], |image| flip(image, ROOT_BLKNO.plus(20), 100)),
        image(Id::Root, &[Id::Ring], |image| flip(image, root_at(), 100)),
        image(Id::Node, &[], |image| flip(image, Tree::Loans.leaf(), 4000)),
        image(Id::RunItems, &[], |image| flip(image, BlockNo(512), 60)),
        image(Id::RunIndex, &[], |image| {
            let at = last_of_run(image, *b"ORrx");
            flip(image, at, 60);
        }),
        image(Id::RunFilter, &[], |image| {
            let at = last_of_run(image, *b"ORrf");
            flip(image, at, 60);
        }),
        layout(Id::RunFilter, &[], |layout| {
            let (_, entry) = runs(layout)[1];
            let at = entry.extent().end().0 - 1;
            reseal(layout, at, Magic::RunFilter, |block| block.0[40..].fill(0));
        }),
        layout(Id::RunIndex, &[], |layout| {
            let (_, entry) = runs(layout)[1];
            let at = entry.blkno.get() + u64::from(entry.item_blocks.get());
            reseal(layout, at, Magic::RunIndex, |block| block.0[40 + 26] ^= 1);
        }),
        draft(Id::UsageInodes, &[], |draft| count(draft, Usage { inodes: 1, ..Usage::ZERO })),
        draft(Id::UsageBlocks, &[], |draft| count(draft, Usage { blocks: 1, ..Usage::ZERO })),
        draft(Id::Uncounted, &[], |draft| {
            count(draft, Usage::ZERO);
            draft.items.insert(Key::quota(QuotaKey::Complete), Vec::new());
        }),
        draft(Id::Item, &[Id::DirSize, Id::Backref, Id::DirentTwin], |draft| {
            // A position that isn't that of the key.
            let value = draft.items.get_mut(&Key::readdir(Ino(1), 3)).unwrap();
            value[16] ^= 1;
        }),
    ]
}

/// The last block of a kind among the runs.
fn last_of_run(image: &DiskImage, magic: [u8; 4]) -> BlockNo {
    let is_so = |at: &u64| image.block(*at).0[4..8] == magic;
    BlockNo((512..700).rev().find(is_so).unwrap())
}

/// Defects of tree records and of the root.
fn trees() -> Vec<Case> {
    vec![
        layout(Id::Record, &[], |layout| layout.put(Tree::Loans, &[0; 11], &[])),
        layout(Id::FreeTrees, &[], |layout| {
            let free = Extent::new(BlockNo(FREE), 1);
            layout.put(Tree::FreeByLength, LengthKey::of(&free).as_bytes(), &[]);
        }),
        layout(Id::FreeBlocks, &[], |layout| layout.root.free_blocks += 1),
        layout(Id::Levels, &[], |layout| layout.root.level_runs[2] += 1),
        layout(Id::LevelOrder, &[Id::Levels], |layout| {
            // What was in level 0 is in level 1.
            while let Some(at) = runs(layout).iter().position(|(key, _)| key.level == 0) {
                replace_run(layout, at, |key, _| key.level = 1);
            }
        }),
        layout(Id::LevelOrder, &[], |layout| {
            // All runs of level 0 have one age, and some overlap.
            let ages: Vec<(u8, u64)> =
                runs(layout).iter().map(|(key, _)| (key.level, key.order.get())).collect();
            for (at, age) in ages.iter().enumerate() {
                if *age == (0, 499) {
                    replace_run(layout, at, |key, _| key.order = 500.into());
                }
            }
            assert!(ages.contains(&(0, 499)) && ages.contains(&(0, 500)));
        }),
        layout(Id::Next, &[], |layout| layout.root.next_client = 3.into()),
        layout(Id::Next, &[], |layout| layout.root.next_ino = 2000.into()),
        layout(Id::Next, &[], |layout| layout.root.next_seq = 201.into()),
        layout(Id::Next, &[], |layout| layout.root.next_run = 45.into()),
        draft(Id::Number, &[], |draft| {
            let lent = (Pool::Inodes, Extent::new(BlockNo(1100), 10));
            draft.clients[2].loans.insert(0, lent);
        }),
        draft(Id::Number, &[], |draft| {
            let lent = (Pool::Inodes, Extent::new(BlockNo(7), 1));
            draft.clients[2].loans.insert(0, lent);
        }),
        draft(Id::Number, &[], |draft| {
            draft.clients[2].loans.push((Pool::RunIds, Extent::new(BlockNo(11), 1)));
        }),
        draft(Id::Client, &[], |draft| {
            draft.clients.pop();
            draft.clients[1].number = 3;
        }),
        layout(Id::Client, &[], |layout| {
            let key = LoanKey { client: 77.into(), pool: 3, part: 0.into() };
            layout.put(Tree::Loans, key.as_bytes(), Extent::new(BlockNo(3000), 1).as_bytes());
        }),
        layout(Id::Client, &[], |layout| {
            let key = ClientKey::new(ClientId(0), ClientPart::LoanAnswer);
            layout.put(Tree::Clients, key.as_bytes(), &[]);
        }),
        draft(Id::OpenSeq, &[], |draft| draft.clients[0].open_seqs.clear()),
        draft(Id::OpenSeq, &[], |draft| draft.clients[0].open_seqs.push(202)),
        draft(Id::OpenSeq, &[], |draft| {
            draft.clients[0].record.state = ClientState::Evicted as u8;
        }),
        draft(Id::Answer, &[], |draft| draft.clients[0].answers[0] = false),
        draft(Id::Answer, &[], |draft| draft.clients[1].answers[1] = true),
        layout(Id::Lists, &[Id::Leak], |layout| {
            let key = LoanKey { client: 1.into(), pool: 1, part: 0.into() };
            layout.of_tree(Tree::Loans).remove(key.as_bytes()).unwrap();
        }),
        layout(Id::Manifest, &[], |layout| {
            let last = runs(layout).len() - 1;
            replace_run(layout, last, |_, entry| entry.tombstones += 1);
        }),
        layout(Id::Double, &[], |layout| {
            layout.root.takeover[7] = 1000.into();
            assert!(layout.blocks.keys().all(|at| *at < 1000));
        }),
        draft(Id::Double, &[Id::FileBlocks], |draft| {
            draft.extent(7, 0, 1, Mapping::Data(Written::exclusive(BlockNo(4097))));
            draft.change(7, |inode| inode.size = 4096);
        }),
        layout(Id::Leak, &[], |layout| {
            let whole = layout.of_tree(Tree::FreeByBlock).keys().next_back().unwrap().clone();
            let old = Length::read_from_bytes(&layout.of_tree(Tree::FreeByBlock)[&whole]).unwrap();
            let last = BlockKey::read_from_bytes(&whole).unwrap().last.get();
            let count = old.count.get();
            let lengths = layout.of_tree(Tree::FreeByLength);
            let old = LengthKey { blocks: count.into(), last: last.into() };
            lengths.remove(old.as_bytes()).unwrap();
            let new = LengthKey { blocks: (count - 4).into(), last: last.into() };
            lengths.insert(new.as_bytes().to_vec(), Vec::new());
            let new = Length::new(count - 4);
            layout.of_tree(Tree::FreeByBlock).insert(whole, new.as_bytes().to_vec());
            layout.root.free_blocks -= 4;
        }),
    ]
}

/// Defects of directory entries.
fn entries() -> Vec<Case> {
    vec![
        draft(Id::DirentTwin, &[], |draft| {
            let hash = draft.hash("other");
            remove(draft, Key::dirent(Ino(1), hash, 4));
        }),
        draft(Id::DirentTwin, &[], |draft| {
            // Another spelling, which has the right hash.
            let hash = draft.hash("other");
            remove(draft, Key::dirent(Ino(1), hash, 4));
            let mut value = draft.items[&Key::readdir(Ino(1), 4)].clone();
            let hash = draft.hash("OTHER");
            value[25..].copy_from_slice(b"OTHER");
            value[8..16].copy_from_slice(&hash.to_le_bytes());
            draft.items.insert(Key::dirent(Ino(1), hash, 4), value);
        }),
        draft(Id::Backref, &[Id::LinkCount], |draft| {
            remove(draft, Key::backref(Ino(3), Ino(1), 4));
        }),
        draft(Id::Backref, &[Id::DirentTwin, Id::DirSize], |draft| {
            remove(draft, Key::readdir(Ino(1), 4));
        }),
        draft(Id::DirentHash, &[], |draft| {
            let hash = draft.hash("other");
            remove(draft, Key::dirent(Ino(1), hash, 4));
            draft.entry(1, 4, "other", hash ^ 1, 3, FileKind::Regular);
        }),
        draft(Id::DirentName, &[], |draft| draft.name(1, "pipe", 3)),
        draft(Id::DirentKind, &[], |draft| {
            let hash = draft.hash("pipe");
            draft.entry(1, 6, "pipe", hash, 5, FileKind::Socket);
        }),
        draft(Id::DirSize, &[], |draft| draft.change(1, |inode| inode.size += 3)),
        draft(Id::DirPos, &[], |draft| draft.change(1, |inode| inode.next_readdir_pos = 6)),
        draft(Id::DirRemoved, &[Id::DirSize], |draft| {
            let hash = draft.hash("x");
            draft.entry(10, 2, "x", hash, 3, FileKind::Regular);
            draft.change(10, |inode| inode.next_readdir_pos = 3);
            draft.change(3, |inode| inode.nlink += 1);
        }),
        draft(Id::Parent, &[], |draft| draft.name(2, "again", 6)),
        draft(Id::Parent, &[], |draft| {
            // A directory without an entry.
            draft.inode(12, FileKind::Directory);
        }),
        draft(Id::LinkCount, &[], |draft| draft.change(3, |inode| inode.nlink = 7)),
        draft(Id::LinkCount, &[], |draft| draft.change(2, |inode| inode.nlink = 3)),
        draft(Id::DirLoop, &[], |draft| move_entry(draft, 1, 2, "a", 6)),
        draft(Id::RootDirectory, &[Id::InodeNone, Id::MetaIndex], |draft| {
            remove(draft, Key::inode(Ino(1)));
        }),
        draft(Id::RootDirectory, &[], |draft| draft.name(2, "root", 1)),
        draft(Id::Unnamed, &[Id::MetaIndex], |draft| {
            for ino in 0..9000 {
                draft.items.insert(Key::meta_seq(Seq(100), Ino(20 + ino)), Vec::new());
            }
        }),
    ]
}

/// Defects of inodes and their items.
fn inodes() -> Vec<Case> {
    vec![
        draft(Id::InodeNone, &[Id::MetaIndex], |draft| remove(draft, Key::inode(Ino(5)))),
        draft(Id::InodeKind, &[Id::Double], |draft| {
            draft.extent(5, 0, 1, Mapping::Data(Written::exclusive(BlockNo(4096))));
        }),
        draft(Id::InodeSize, &[], |draft| draft.change(5, |inode| inode.size = 1)),
        draft(Id::MetaIndex, &[], |draft| remove(draft, Key::meta_seq(Seq(53), Ino(3)))),
        draft(Id::MetaIndex, &[], |draft| {
            draft.items.insert(Key::meta_seq(Seq(99), Ino(3)), Vec::new());
        }),
        draft(Id::DataIndex, &[], |draft| remove(draft, Key::data_seq(Seq(83), Ino(3)))),
        draft(Id::DataIndex, &[], |draft| {
            draft.items.insert(Key::data_seq(Seq(85), Ino(5)), Vec::new());
        }),
        draft(Id::Orphan, &[], |draft| remove(draft, Key::orphan(Ino(9)))),
        draft(Id::Orphan, &[], |draft| {
            draft.items.insert(Key::orphan(Ino(3)), Vec::new());
        }),
        draft(Id::XattrParts, &[], |draft| {
            let hash = draft.hash("user.long");
            remove(draft, Key::xattr(Ino(7), hash, 1, 1));
        }),
        draft(Id::XattrParts, &[], |draft| {
            let hash = draft.hash("user.short");
            draft.items.insert(Key::xattr(Ino(7), hash, 0, 1), vec![1]);
        }),
        // A later part that looks like a first part is not taken for one.
        draft(Id::XattrParts, &[], |draft| {
            let hash = draft.hash("user.short");
            let value = draft.items.remove(&Key::xattr(Ino(7), hash, 0, 0)).unwrap();
            draft.items.insert(Key::xattr(Ino(7), hash ^ 1, 0, 1), value);
        }),
        draft(Id::XattrHash, &[], |draft| {
            let hash = draft.hash("user.short");
            let value = draft.items.remove(&Key::xattr(Ino(7), hash, 0, 0)).unwrap();
            draft.items.insert(Key::xattr(Ino(7), hash ^ 1, 0, 0), value);
        }),
        draft(Id::XattrName, &[], |draft| draft.attribute(7, "user.short", b"again")),
        draft(Id::XattrNumber, &[], |draft| draft.change(7, |inode| inode.next_xattr_id = 1)),
        draft(Id::TagEntry, &[], |draft| draft.attribute(7, "scoutfs.srch.indx.1.2", b"")),
        draft(Id::TagEntry, &[], |draft| {
            draft
                .items
                .insert(Key::tag(TagKey::Search { hash: 1, ino: Ino(7), id: 0 }), Vec::new());
        }),
        draft(Id::TagTotal, &[], |draft| draft.attribute(7, "scoutfs.totl.1.2.3", b"5")),
        draft(Id::TagTotal, &[], |draft| total(draft, 1, 0, 1)),
        draft(Id::TagTotal, &[], |draft| {
            draft.attribute(7, "scoutfs.totl.1.2.3", b"5");
            total(draft, 1, 9, 2);
            total(draft, 2, u64::MAX, -1);
        }),
        draft(Id::Symlink, &[], |draft| draft.change(4, |inode| inode.size = 1201)),
        draft(Id::Symlink, &[], |draft| remove(draft, Key::symlink(Ino(4), 2))),
        // A target of the right length with a NUL byte.
        draft(Id::Symlink, &[], |draft| {
            draft.items.get_mut(&Key::symlink(Ino(4), 1)).unwrap()[5] = 0;
        }),
        draft(Id::ExtentOrder, &[Id::FileBlocks], |draft| {
            draft.extent(3, 4, 3, Mapping::Data(Written::exclusive(BlockNo(FREE))));
            assert!(draft.items.contains_key(&Key::extent(Ino(3), FileBlock(6))));
        }),
        draft(Id::ExtentEnd, &[], |draft| draft.change(3, |inode| inode.size = 22 * 4096)),
        draft(Id::FileBlocks, &[], |draft| draft.change(3, |inode| inode.online_blocks = 9)),
        draft(Id::FileBlocks, &[], |draft| draft.change(3, |inode| inode.offline_blocks = 9)),
        draft(Id::Unsealed, &[], |draft| {
            draft.extent(3, 1000, 2, Mapping::Offline);
            draft.change(3, |inode| (inode.size, inode.offline_blocks) = (2000 * 4096, 2));
        }),
    ]
}

/// Defects of the counts and flags of shared blocks.
fn shared_blocks() -> Vec<Case> {
    vec![
        clones(Id::SharedCount, &[], |draft| draft.shared[0].count += 1),
        clones(Id::SharedCount, &[], |draft| draft.shared[1].count -= 1),
        clones(Id::SharedCount, &[], |draft| _ = draft.references.pop()),
        clones(Id::SharedCount, &[], |draft| draft.references.push(draft.references[2])),
        // The errors of two neighbours cancel out in a plain sum.
        clones(Id::SharedCount, &[], |draft| draft.references[0].start += 1),
        clones(Id::SharedFlag, &[], |draft| {
            draft.extent(12, 0, 60, Mapping::Data(Written::exclusive(BlockNo(CLONED))));
        }),
        clones(Id::SharedFlag, &[Id::SharedCount], |draft| {
            draft.extent(3, 100, 2, Mapping::Reserved(BlockNo(CLONED + 12), Era(0)));
        }),
        clones(Id::Double, &[], |draft| draft.file(15, CLONED + 55, 2, true)),
        clones(Id::Double, &[], |draft| draft.freed = vec![draft.shared[2].extent]),
        clones(Id::Record, &[], |draft| draft.references[0].pool = Pool::Data),
        clones(Id::Record, &[], |draft| {
            draft.shared[0].extent = Extent::new(BlockNo(CLONED + 10), 11);
        }),
        layout(Id::QueuedReferences, &[], |layout| layout.root.queued_references += 1),
        layout(Id::SavedBlocks, &[], |layout| layout.root.saved_blocks += 1),
        clones(Id::Feature, &[], |draft| draft.volume = Draft::consistent().volume),
        draft(Id::Feature, &[], |draft| draft.file(12, CLONED, 1, true)),
        draft(Id::Feature, &[], |draft| draft.change(3, |inode| inode.allocated = true)),
    ]
}

/// Defects of snapshots, and of what is held for them.
fn snapshots() -> Vec<Case> {
    fn hold(layout: &mut Layout, start: u64, blocks: u64, birth: u32, death: u32) {
        layout.put_hold(Extent::new(BlockNo(start), blocks), birth, death);
    }
    let case = |id, implied, plant| Case { id, implied, defect: Defect::Snapshots(plant) };
    vec![
        case(Id::HeldBlocks, &[][..], |it| it.root.held_blocks += 1),
        case(Id::SnapshotCount, &[], |it| it.root.horizon -= 1),
        case(Id::SnapshotCount, &[], |it| it.root.next_view_ino -= 1),
        case(Id::SnapshotCount, &[], |it| it.root.snapshot_run_blocks += 1),
        case(Id::SnapshotCount, &[], |it| it.change_snapshot(1, |it| it.run_blocks += 1)),
        case(Id::SnapshotBlocks, &[], |it| it.change_snapshot(2, |it| it.next_run = RunId(11))),
        case(Id::SnapshotBlocks, &[], |it| it.change_snapshot(2, |it| it.next_seq = Seq(0))),
        case(Id::SnapshotBlocks, &[], |it| hold(it, HELD_DATA, 10, 1, 2)),
        case(Id::SnapshotBlocks, &[], |it| hold(it, HELD_RUN, 3, 1, 2)),
        case(Id::Leak, &[Id::Next, Id::SnapshotBlocks], |it| hold(it, HELD_DATA, 10, 2, 3)),
        case(Id::Feature, &[], |it| it.volume = Draft::consistent().volume),
        draft(Id::Next, &[], |draft| {
            draft.file(12, CLONED, 1, false);
            draft.extent(12, 0, 1, Mapping::Data(Written::new(BlockNo(CLONED), Era(1))));
        }),
    ]
}

/// Lost blocks, with the findings of each and the era that those name. No repair restores them.
const LOST_IN_SNAPSHOTS: [(u64, &[(Id, u32)]); 3] = [
    (HELD_RUN, &[(Id::RunItems, 1), (Id::SnapshotCorrupt, 1)]),
    // The first live run, and the manifest of the newer snapshot.
    (512, &[(Id::RunItems, 0), (Id::SnapshotCorrupt, 1), (Id::SnapshotCorrupt, 2)]),
    (269, &[(Id::Node, 2), (Id::SnapshotCorrupt, 2)]),
];

#[test]
fn runs_are_verified_once_and_each_corrupt_snapshot_is_named() {
    let (layout, whole) = with_defect(&Defect::Snapshots(|_| {}));
    let mut checks = CheckRunner::new(&layout.volume);
    let Report { findings, counts, .. } = checks.check(&whole);
    assert_eq!(findings, []);
    assert_eq!(counts.runs, layout.records[&Tree::Manifest].len() as u64 + 1);
    assert_eq!(counts.blocks.iter().sum::<u64>(), VOLUME_BLOCKS - 256 - 1);
    for (blkno, expected) in LOST_IN_SNAPSHOTS {
        let mut image = whole.clone();
        flip(&mut image, BlockNo(blkno), 100);
        let findings = checks.check(&image).findings.into_iter();
        let found: Vec<_> = findings.map(|it| (it.id, it.snapshot.unwrap_or_default().0)).collect();
        assert_eq!(found, expected);
    }
}

fn with_defect(plant: &Defect) -> (Layout, DiskImage) {
    let mut draft = Draft::consistent();
    if let Defect::Clones(_) = plant {
        draft.add_clones();
    }
    if let Defect::Draft(plant) | Defect::Clones(plant) = plant {
        plant(&mut draft);
    }
    let mut layout = match plant {
        Defect::Snapshots(_) => draft.lay_out_with_snapshots(),
        _ => draft.lay_out(),
    };
    if let Defect::Layout(plant) | Defect::Snapshots(plant) = plant {
        plant(&mut layout);
    }
    let mut image = layout.image();
    if let Defect::Image(plant) = plant {
        plant(&mut image);
    }
    (layout, image)
}

/// The volume of each case, with its name.
pub(crate) fn planted() -> impl Iterator<Item = (String, DiskImage)> {
    let named = |(at, case): (usize, Case)| {
        (format!("case {at}, {}", case.id.name()), with_defect(&case.defect).1)
    };
    cases().into_iter().enumerate().map(named)
}

fn names(ids: impl IntoIterator<Item = Id>) -> BTreeSet<&'static str> {
    ids.into_iter().map(Id::name).collect()
}

fn found(report: &Report) -> BTreeSet<&'static str> {
    names(report.findings.iter().map(|finding| finding.id))
}

#[test]
fn consistent_volume_has_no_findings() {
    let layout = Draft::consistent().lay_out();
    let mut checks = CheckRunner::new(&layout.volume);
    let report = checks.check(&layout.image());
    assert_eq!(report.findings, []);
    assert!(report.are_items_compared && !report.is_busy && report.attempts == 1);
    let counts = report.counts;
    assert_eq!((counts.inodes, counts.directories, counts.nodes), (11, 5, 8));
    assert_eq!(counts.items_newest, Draft::consistent().items.len() as u64);
    assert!(counts.runs >= 8 && counts.items > counts.items_newest);
    assert_eq!(counts.blocks.iter().sum::<u64>(), VOLUME_BLOCKS - 256 - 1);
    assert!(Holder::ALL.iter().all(|holder| counts.blocks[*holder as usize] > 0));
}

#[test]
fn shared_blocks_count_once_and_a_wrong_count_is_located() {
    let check = |plant| {
        let (layout, image) = with_defect(&Defect::Clones(plant));
        CheckRunner::new(&layout.volume).check(&image)
    };
    for report in [check(|_| {}), check(|draft| draft.shared[1].count = COUNT_MAX)] {
        assert_eq!(report.findings, []);
        assert_eq!(report.counts.blocks.iter().sum::<u64>(), VOLUME_BLOCKS - 256 - 1);
    }
    let [finding] = check(|draft| draft.shared[2].count = 3).findings[..] else { panic!() };
    let wrong = Problem::Count { stored: 10, expected: 0 };
    assert_eq!((finding.blkno.0, finding.blocks, finding.wrong), (CLONED + 56, 32, wrong));
}

#[test]
fn lost_counts_hide_the_findings_about_clones() {
    for tree in [Tree::References, Tree::Shared] {
        let (layout, mut image) = with_defect(&Defect::Clones(|_| {}));
        flip(&mut image, tree.leaf(), 4000);
        assert_eq!(found(&CheckRunner::new(&layout.volume).check(&image)), names([Id::Node]));
    }
}

#[test]
fn each_defect_gives_exactly_its_findings() {
    let mut wrong = Vec::new();
    for (at, case) in cases().iter().enumerate() {
        let (layout, image) = with_defect(&case.defect);
        let report = CheckRunner::new(&layout.volume).check(&image);
        let expected = names(case.implied.iter().copied().chain([case.id]));
        if found(&report) != expected || report.is_busy {
            wrong.push(format!("case {at}: {expected:?} expected, {:?}", report.findings));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Finds a block of a new volume with redundancy.
type Locate = fn(&[Place]) -> BlockNo;

fn first(places: &[Place], part: Part) -> BlockNo {
    places.iter().find(|place| place.part == part).unwrap().blkno
}

/// The findings that only a volume with redundancy has, and the block whose corruption causes each.
const REDUNDANT: [(Id, Locate); 4] = [
    (Id::RootCopy, |places| first(places, Part::Root)),
    (Id::NodeCopy, |places| first(places, Part::Node(3)).plus(1)),
    (Id::RunRecovered, |places| first(places, Part::Items)),
    (Id::RunParity, |places| first(places, Part::Filter).plus(1)),
];

#[test]
fn each_bad_block_of_a_redundant_volume_gives_exactly_its_finding() {
    let (whole, volume) = empty_volume();
    let (mut checks, places) = (CheckRunner::new(&volume), parts(&whole, &volume));
    for (id, locate) in REDUNDANT {
        let mut image = whole.clone();
        flip(&mut image, locate(&places), 100);
        let report = checks.check(&image);
        assert_eq!(found(&report), names([id]));
        assert!(report.are_items_compared, "{id:?}");
    }
}

#[test]
fn every_finding_has_a_case() {
    let planted = cases().into_iter().map(|case| case.id);
    let planted = planted.chain(LOST_IN_SNAPSHOTS.iter().flat_map(|it| it.1).map(|it| it.0));
    let planted: BTreeSet<Id> = planted.chain(REDUNDANT.map(|(id, _)| id)).collect();
    assert_eq!(names(planted), names(Id::ALL.iter().copied()));
    assert_eq!(names(Id::ALL.iter().copied()).len(), Id::ALL.len(), "names are all different");
}

#[test]
fn the_document_has_every_finding_and_no_other() {
    let document = include_str!("../../../../docs/reference/check.md");
    let rows = document.lines().filter_map(|line| line.strip_prefix("| E-")?.split_once(" |"));
    let documented: Vec<String> = rows.map(|(name, _)| format!("E-{name}")).collect();
    let names: Vec<&str> = Id::ALL.iter().map(|id| id.name()).collect();
    assert_eq!(documented, names);
}

#[test]
fn findings_have_the_address_and_the_key() {
    let mut checks = CheckRunner::new(&Draft::consistent().volume);
    for case in entries().into_iter().chain(inodes()) {
        let (layout, image) = with_defect(&case.defect);
        for finding in checks.check(&image).findings.iter().filter(|of| of.id == case.id) {
            let (Some(key), id) = (finding.key, finding.id.name()) else {
                assert_eq!(finding.id, Id::Unnamed);
                continue;
            };
            if finding.blkno == BlockNo(0) {
                assert_eq!((finding.id, key), (Id::RootDirectory, Key::inode(Ino(1))), "{id}");
                continue;
            }
            // The item is in that block.
            let block = &layout.blocks[&finding.blkno.0];
            let bytes = KeyBytes::from(key);
            let mut places = block.0.windows(27);
            assert!(places.any(|bytes_there| bytes_there == bytes.as_bytes()), "{id} {key}");
        }
    }
}

#[test]
fn corrupt_block_hides_only_dependent_findings() {
    let mut checks = CheckRunner::new(&Draft::consistent().volume);
    let mut draft = Draft::consistent();
    draft.change(3, |inode| inode.nlink = 7);
    draft.clients[0].open_seqs.clear();
    let mut image = draft.lay_out().image();
    flip(&mut image, BlockNo(512), 60);
    let report = checks.check(&image);
    assert_eq!(found(&report), names([Id::RunItems, Id::OpenSeq]));
    assert!(!report.are_items_compared);
}

#[test]
fn changing_volume_is_rechecked_or_reported_busy() {
    let layout = Draft::consistent().lay_out();
    let mut checks = CheckRunner::new(&layout.volume);
    let whole = layout.image();
    let mut corrupt = whole.clone();
    flip(&mut corrupt, BlockNo(512), 60);
    for changes in [1, ATTEMPTS - 1, ATTEMPTS] {
        // The first `changes` attempts read a reused block, and find a newer root.
        let (mut ring, mut reads) = (0, 0);
        let report = checks.check_with(|blkno| {
            ring += u32::from(blkno == ROOT_BLKNO);
            reads += u32::from(blkno == BlockNo(512));
            // Each attempt reads the ring when it begins, and at its end if it failed.
            let attempt = ring.div_ceil(2);
            if blkno == root_at() {
                return newer(&layout, u64::from(ring));
            }
            let image = if attempt <= changes { &corrupt } else { &whole };
            image.block(blkno.0).clone()
        });
        assert_eq!(report.is_busy, changes == ATTEMPTS, "{changes}");
        assert_eq!(report.attempts, ATTEMPTS.min(changes + 1));
        if !report.is_busy {
            assert_eq!(report.findings, []);
        }
        assert!(reads >= ATTEMPTS.min(changes + 1));
    }
    // Without a newer root, it is corruption.
    let report = checks.check(&corrupt);
    assert_eq!((found(&report), report.attempts), (names([Id::RunItems]), 1));
}

/// The root, a few commits later: with nothing changed but its number.
fn newer(layout: &Layout, times: u64) -> Rc<Block> {
    let mut block = (**layout.image().block(root_at().0)).clone();
    let seq = header(&block).seq.get() + 2 * times;
    assert!(RootBlock::ref_from_bytes(&block.0).is_ok());
    block::seal(&mut block, &layout.volume.volume(), Magic::Root, root_at(), seq);
    Rc::new(block)
}

#[test]
fn no_change_of_an_item_or_record_makes_it_panic_or_loop() {
    let mut checks = CheckRunner::new(&Draft::consistent().volume);
    let whole = Draft::consistent();
    let mut detected = 0;
    let mut rng = Rng::new(5);
    let mut random = |end: usize| rng.below(end as u64) as usize;
    let keys: Vec<Key> = whole.items.keys().copied().collect();
    for _ in 0..400 {
        let mut draft = whole.clone();
        let key = keys[random(keys.len())];
        match random(4) {
            0 => drop(draft.items.remove(&key)),
            1 => {
                let from = draft.items[&keys[random(keys.len())]].clone();
                draft.items.insert(key, from);
            }
            _ => {
                let value = draft.items.get_mut(&key).unwrap();
                if let Some(at) = value.len().checked_sub(1).map(|last| random(last + 1)) {
                    value[at] = value[at].wrapping_add(1 + random(255) as u8);
                }
            }
        }
        let mut layout = draft.lay_out();
        if random(4) == 0 {
            let tree = Tree::ALL[random(8)];
            let records = layout.of_tree(tree);
            let key = records.keys().nth(random(records.len())).unwrap().clone();
            let mut value = records.remove(&key).unwrap();
            if let Some(last) = value.len().checked_sub(1) {
                value[random(last + 1)] ^= 1 << random(8);
                records.insert(key, value);
            }
        }
        let report = checks.check(&layout.image());
        assert!(!report.is_busy);
        detected += u32::from(!report.findings.is_empty());
    }
    // The undetected changes are to times, owners and permissions.
    assert!(detected > 250, "{detected}");
}
