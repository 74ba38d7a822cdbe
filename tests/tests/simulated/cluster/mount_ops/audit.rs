//! A consistency check of the items that mounts leave.

use outrider_core::client::fs::ROOT;
use outrider_core::format::item::{Dirent, FileExtent, FileKind, Inode, Mapping, Written};
use outrider_core::format::key::{ItemKey, KeyBytes};
use outrider_core::format::{Ino, Seq};
use outrider_tests::model::mount_ops::World;
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::FromBytes;

/// The most blocks that a closed log keeps past its end.
const LOG_BLOCKS_MAX: u64 = 256;

/// Checks that the items form a consistent file system, in which all files are closed. Only `logs`
/// may have speculative preallocation. Returns the number of inodes.
pub(super) fn audit(world: &World<'_>, logs: &[Ino]) -> usize {
    let mut inodes = BTreeMap::new();
    let mut entries = BTreeMap::new();
    let mut twins = BTreeSet::new();
    let mut extents: BTreeMap<Ino, Vec<FileExtent>> = BTreeMap::new();
    let (mut metas, mut datas) = (BTreeMap::new(), BTreeMap::new());
    let mut xattrs = BTreeSet::new();
    for (key, value) in &world.disk {
        let key = ItemKey::parse(&KeyBytes::read_from_bytes(key).unwrap().into()).unwrap();
        match key {
            ItemKey::MetaSeq { seq, ino } => assert!(metas.insert(ino, seq).is_none()),
            ItemKey::DataSeq { seq, ino } => assert!(datas.insert(ino, seq).is_none()),
            ItemKey::Tag(key) => panic!("no attribute has tags: {key:?}"),
            ItemKey::Quota(key) => panic!("the volume has no quotas: {key:?}"),
            ItemKey::Orphan(ino) => panic!("an orphan is left: {ino}"),
            ItemKey::Inode(ino) => {
                inodes.insert(ino, Inode::parse(value).unwrap());
            }
            ItemKey::Dirent { dir, hash: _, pos } => {
                let entry = Dirent::parse(value).unwrap();
                assert!(entry.agrees(&key));
                let name = entry.name.bytes().to_vec();
                assert!(entries.insert((dir, name), (entry.ino, entry.kind, pos)).is_none());
                twins.insert((entry.ino, dir, pos, value.clone(), false));
                twins.insert((entry.ino, dir, pos, value.clone(), true));
            }
            ItemKey::Xattr { ino, .. } | ItemKey::Symlink { ino, .. } => {
                xattrs.insert(ino);
            }
            ItemKey::Extent { ino, last } => {
                extents.entry(ino).or_default().push(FileExtent::parse(last, value).unwrap());
            }
            ItemKey::Readdir { .. } | ItemKey::Backref { .. } | ItemKey::Checksums { .. } => {}
        }
    }
    for (key, value) in &world.disk {
        let key = ItemKey::parse(&KeyBytes::read_from_bytes(key).unwrap().into()).unwrap();
        let twin = match key {
            ItemKey::Readdir { dir, pos } => {
                let entry = Dirent::parse(value).unwrap();
                Some((entry.ino, dir, pos, value.clone(), false))
            }
            ItemKey::Backref { ino, dir, pos } => Some((ino, dir, pos, value.clone(), true)),
            _ => None,
        };
        assert!(twin.is_none_or(|twin| twins.remove(&twin)), "an item without its twin: {key:?}");
    }
    assert!(twins.is_empty(), "entries without their twins");
    assert!(xattrs.iter().all(|ino| inodes.contains_key(ino)));
    check_inodes(&inodes, &entries, &metas, &datas);
    check_blocks(world, &inodes, &extents, logs);
    inodes.len()
}

type Entries = BTreeMap<(Ino, Vec<u8>), (Ino, FileKind, u64)>;

fn check_inodes(
    inodes: &BTreeMap<Ino, Inode>,
    entries: &Entries,
    metas: &BTreeMap<Ino, Seq>,
    datas: &BTreeMap<Ino, Seq>,
) {
    for (ino, inode) in inodes {
        let names = entries.values().filter(|(named, _, _)| named == ino);
        assert!(names.clone().all(|(_, kind, _)| *kind == inode.kind));
        let names = names.count() as u32;
        assert_eq!(metas.get(ino), Some(&inode.meta_seq));
        let data = (inode.kind == FileKind::Regular).then_some(&inode.data_seq);
        assert_eq!(datas.get(ino), data);
        assert!(!inode.truncating);
        if inode.kind == FileKind::Directory {
            let own = entries.iter().filter(|((dir, _), _)| dir == ino);
            let size: usize = own.clone().map(|((_, name), _)| name.len()).sum();
            let kinds = own.clone().map(|(_, (_, kind, _))| *kind);
            let below = kinds.filter(|kind| *kind == FileKind::Directory).count() as u32;
            assert_eq!((inode.size, inode.nlink), (size as u64, 2 + below));
            assert_eq!(names, u32::from(*ino != ROOT));
            assert!(own.clone().all(|(_, (_, _, pos))| *pos < inode.next_readdir_pos));
        } else {
            assert_eq!(inode.nlink, names, "{ino}");
        }
    }
    assert_eq!(metas.len(), inodes.len());
    assert!(datas.keys().all(|ino| inodes.contains_key(ino)));
    assert!(entries.keys().all(|(dir, _)| inodes.contains_key(dir)));
}

fn check_blocks(
    world: &World<'_>,
    inodes: &BTreeMap<Ino, Inode>,
    extents: &BTreeMap<Ino, Vec<FileExtent>>,
    logs: &[Ino],
) {
    let mut mapped = BTreeSet::new();
    for (ino, extents) in extents {
        let mut online = 0;
        let (mut next, end) = (0, inodes[ino].size.div_ceil(4096));
        for extent in extents {
            assert!(extent.first().0 >= next, "extents overlap");
            next = extent.last.0 + 1;
            let at = match extent.mapping {
                Mapping::Data(Written { at, .. }) => {
                    assert!(next <= end, "{ino} has data past EOF");
                    online += extent.len;
                    at
                }
                Mapping::Reserved(at) => at,
                Mapping::Offline | Mapping::OfflineReserved(_) => panic!("nothing is archived"),
            };
            for block in at.0..at.0 + extent.len {
                assert!(mapped.insert(block), "mapped twice");
            }
        }
        assert_eq!(inodes[ino].online_blocks, online, "{ino}");
        let kept = if logs.contains(ino) { end.min(LOG_BLOCKS_MAX) } else { 0 };
        assert!(next <= end + kept || inodes[ino].preallocated, "{ino} has blocks past EOF");
    }
    let counted = inodes.iter().filter(|(ino, _)| !extents.contains_key(ino));
    assert!(counted.clone().all(|(_, inode)| inode.online_blocks == 0));
    assert!(mapped.is_disjoint(&world.freed));
    assert!(mapped.iter().chain(&world.freed).all(|block| world.lent.contains(block)));
    let pools = world.lent.len() - mapped.len() - world.freed.len();
    assert_eq!(pools as u64, world.blocks_available(), "blocks are lost");
}
