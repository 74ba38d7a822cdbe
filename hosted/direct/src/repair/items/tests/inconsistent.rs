//! Items that contradict each other although no block is bad.

use super::volume::{BLOCKS, METADATA, USER, Volume, blocks, hash};
use super::{ACL, acl, sample};
use crate::repair::items::differences::mix;
use crate::repair::items::holes::between;
use crate::repair::items::input::ROOT;
use crate::repair::items::work::Entry;
use crate::repair::report::Change::{
    AccessRestricted, CountsCorrected, Cycle, DataLost, DataShared, DataUncertain, EntriesChanged,
    EntryRebuilt, InodeLost, ItemsRemoved, NameDuplicate, NameLost, XattrsLost,
};
use crate::repair::report::Outcome::{Changed, Corrected, Moved};
use outrider_core::format::item::{FileKind, Inode, Mapping, Written};
use outrider_core::format::key::{FsKind, Key};
use outrider_core::format::{BlockNo, Ino, Seq};

#[test]
fn counts_are_derived() {
    let (mut volume, dir, file) = sample();
    volume.setxattr(file, "user.one", b"1");
    let before = volume.clone();
    volume.edit(dir, |it| (it.size, it.nlink, it.next_readdir_pos) = (77, 9, 2));
    volume.edit(file, |it| (it.nlink, it.online_blocks, it.next_xattr_id) = (0, 1, 0));
    let repaired = volume.repair();
    repaired.assert(dir, Corrected, &["/d"], &[CountsCorrected]);
    repaired.assert(file, Corrected, &["/d/f"], &[CountsCorrected]);
    for ino in [dir, file] {
        let (old, new) = (before.inode(ino).unwrap(), repaired.volume.inode(ino).unwrap());
        assert_eq!(new, Inode { meta_seq: Seq(volume.seq), ctime: new.ctime, ..old });
    }
    assert_eq!(repaired.plan.next_seq, volume.seq + 1);
}

#[test]
fn majority_decides_between_an_entrys_items() {
    for odd in 0..3 {
        let (mut volume, _, file) = sample();
        let (before, entry) = (volume.items.clone(), volume.entry("/d/f").unwrap());
        let other = Entry { name: b"x".to_vec(), ..entry.clone() };
        volume.items.insert(entry.keys()[odd], other.value());
        let repaired = volume.repair();
        assert_eq!(repaired.volume.items, before);
        repaired.assert(file, Corrected, &["/d/f"], &[EntryRebuilt]);
    }
}

#[test]
fn wrong_hash_and_type_of_an_entry_are_corrected() {
    let (mut volume, _, file) = sample();
    let entry = volume.entry("/d/f").unwrap();
    volume.items.remove(&entry.keys()[0]);
    volume.put_entry(&Entry { hash: 5, kind: FileKind::Directory, ..entry.clone() });
    let repaired = volume.repair();
    assert_eq!((repaired.volume.entry("/d/f"), repaired.lost()), (Some(entry), vec![]));
    assert_eq!(repaired.volume.inode(file).unwrap().nlink, 1);
}

#[test]
fn newest_of_duplicate_names_stays() {
    let (mut volume, dir, file) = sample();
    let newer = volume.file(dir, "f", 2000);
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[NameDuplicate]);
    assert_eq!(repaired.volume.find("/d/f"), Some(newer));
}

#[test]
fn directory_keeps_one_name_and_the_root_none() {
    let (mut volume, dir, _) = sample();
    let (below, other) = (volume.mkdir(dir, "below"), volume.mkdir(ROOT, "other"));
    volume.rename("/d", other, "d");
    volume.link(below, "loop", dir);
    volume.link(other, "root", ROOT);
    let repaired = volume.repair();
    repaired.assert(dir, Changed, &["/other/d", "/other/d/below/loop"], &[NameLost]);
    assert_eq!(repaired.volume.find("/other/root"), None);
    assert_eq!(repaired.volume.find("/lost+found"), None);
}

#[test]
fn cycle_is_broken_at_one_directory() {
    let (mut volume, dir, file) = sample();
    let below = volume.mkdir(dir, "below");
    volume.rename("/d", below, "up");
    let repaired = volume.repair();
    repaired.assert(dir, Moved, &["<5>/up/below/up"], &[Cycle]);
    assert_eq!(repaired.volume.find("/lost+found/2-up/f"), Some(file));
    assert_eq!(repaired.volume.find("/lost+found/2-up/below"), Some(below));
}

#[test]
fn root_of_another_type_is_rebuilt() {
    let (mut volume, _, file) = sample();
    volume.edit(ROOT, |it| (it.kind, it.next_readdir_pos) = (FileKind::Regular, 0));
    let repaired = volume.repair();
    repaired.assert(ROOT, Changed, &["/"], &[InodeLost, AccessRestricted]);
    assert_eq!(repaired.volume.find("/d/f"), Some(file));
    assert_eq!(Volume::default().repair().volume.access(ROOT), (0, 0o700));
}

#[test]
fn entries_of_a_non_directory_move() {
    let (mut volume, dir, file) = sample();
    volume.edit(dir, |it| (it.kind, it.next_readdir_pos) = (FileKind::Fifo, 0));
    volume.put_extent(dir, 0, 1, Mapping::Data(Written::exclusive(BlockNo(3000))));
    let repaired = volume.repair();
    repaired.assert(dir, Changed, &["/d"], &[ItemsRemoved, EntryRebuilt, EntriesChanged]);
    repaired.assert(file, Moved, &["/d/f"], &[NameLost]);
    assert_eq!(repaired.plan.released, [blocks(3000, 1)]);
}

#[test]
fn shared_blocks_are_copied_and_both_files_move() {
    let (mut volume, dir, file) = sample();
    let second = volume.file(dir, "second", 1001);
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[DataShared, AccessRestricted]);
    repaired.assert(second, Moved, &["/d/second"], &[DataShared, AccessRestricted]);
    assert_eq!(repaired.plan.copies, [(blocks(1001, 1), BlockNo(256))]);
    assert_eq!(repaired.volume.extents(file), [(0, blocks(1000, 2))]);
    assert_eq!(repaired.volume.extents(second), [(0, blocks(256, 1)), (1, blocks(1002, 1))]);
}

#[test]
fn extents_lose_what_lies_on_metadata_or_outside() {
    let (mut volume, dir, _) = sample();
    let (on, outside) = (volume.file(dir, "on", METADATA - 1), volume.file(dir, "out", BLOCKS - 2));
    let repaired = volume.repair();
    repaired.assert(on, Moved, &["/d/on"], &[DataLost, DataUncertain, AccessRestricted]);
    assert_eq!(repaired.volume.extents(on), [(0, blocks(METADATA - 1, 1))]);
    repaired.assert(outside, Moved, &["/d/out"], &[DataLost]);
}

#[test]
fn overlapping_extent_past_the_end_is_trimmed_and_kept() {
    let (mut volume, _, file) = sample();
    volume.put_extent(file, 1, 3, Mapping::Data(Written::exclusive(BlockNo(2000))));
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[DataUncertain, AccessRestricted]);
    assert_eq!(repaired.volume.extents(file), [(0, blocks(1000, 2)), (2, blocks(2001, 2))]);
    assert_eq!(repaired.volume.inode(file).unwrap().size, 4 * 4096);
}

#[test]
fn acl_that_is_invalid_or_differs_from_the_mode_is_removed() {
    for (value, mode) in [(acl(), 0o777), (vec![1, 2, 3], 0o755)] {
        let (mut volume, _, file) = sample();
        volume.setxattr(file, ACL, &value);
        volume.edit(file, |inode| inode.permissions = mode);
        let repaired = volume.repair();
        repaired.assert(file, Changed, &["/d/f"], &[XattrsLost, AccessRestricted]);
        assert_eq!(repaired.volume.access(file), (USER, 0o700));
        assert_eq!(repaired.volume.count(file, FsKind::Xattr), 0);
    }
}

#[test]
fn duplicate_and_misplaced_attributes_are_removed() {
    let (mut volume, _, file) = sample();
    let key = volume.setxattr(file, "user.one", b"1");
    let value = volume.items[&key].clone();
    volume.items.insert(Key { third: 7, ..key }, value.clone());
    volume.items.insert(Key::xattr(file, hash("user.two"), 1, 0), value);
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[XattrsLost]);
    assert_eq!(repaired.volume.count(file, FsKind::Xattr), 1);
}

#[test]
fn surplus_part_of_an_attribute_is_removed_and_reported() {
    let (mut volume, _, file) = sample();
    let key = volume.setxattr(file, "user.one", b"1");
    volume.items.insert(Key { fourth: 1, ..key }, vec![1]);
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[ItemsRemoved]);
    assert_eq!(repaired.volume.count(file, FsKind::Xattr), 1);
}

#[test]
fn lost_and_found_of_a_user_is_left_alone() {
    let (mut volume, _, file) = sample();
    let foreign = volume.mkdir(ROOT, "lost+found");
    volume.edit(foreign, |inode| inode.permissions = 0o700);
    volume.make(ROOT, "lost+found.1", FileKind::Fifo);
    volume.items.remove(&Key::inode(file));
    let repaired = volume.repair();
    assert_eq!(repaired.volume.find("/lost+found.2/3-f"), Some(file));
    assert_eq!(repaired.volume.inode(foreign), volume.inode(foreign));
}

#[test]
fn private_lost_and_found_is_used_and_names_stay_unique() {
    let (mut volume, dir, file) = sample();
    let own = volume.mkdir(ROOT, "lost+found");
    volume.edit(own, |inode| (inode.uid, inode.permissions) = (0, 0o700));
    volume.make(own, "3-f", FileKind::Fifo);
    let long = volume.file(dir, &"n".repeat(255), 2000);
    volume.items.retain(|key, _| ![Key::inode(file), Key::inode(long)].contains(key));
    let repaired = volume.repair();
    assert_eq!(repaired.volume.find("/lost+found/3-f.1"), Some(file));
    assert_eq!(repaired.volume.find(&format!("/lost+found/7-{}", "n".repeat(253))), Some(long));
}

#[test]
fn counters_end_above_all_numbers() {
    let (mut volume, dir, file) = sample();
    volume.next_ino = 500;
    volume.make(dir, "high", FileKind::Fifo);
    volume.next_ino = u64::MAX - 1;
    volume.make(dir, "absurd", FileKind::Fifo);
    volume.next_ino = 5;
    volume.edit(file, |inode| (inode.meta_seq, inode.data_seq) = (Seq(u64::MAX), Seq(700)));
    volume.edit(ROOT, |root| root.next_readdir_pos = u64::MAX);
    volume.items.remove(&Key::inode(Ino(4)));
    let repaired = volume.repair();
    assert_eq!(repaired.volume.find("/lost+found"), Some(Ino(501)));
    assert_eq!(repaired.volume.inode(file).unwrap().meta_seq, Seq(701));
    assert_eq!((repaired.plan.next_ino, repaired.plan.next_seq), (502, 702));
    assert_eq!(repaired.volume.find("/d/absurd"), None);
}

#[test]
fn random_changes_and_holes_are_repaired_in_one_go() {
    let (mut base, dir, file) = sample();
    let below = base.mkdir(dir, "below");
    base.link(below, "again", file);
    base.symlink(below, "link", &[b'x'; 600]);
    base.setxattr(file, ACL, &acl());
    base.setxattr(dir, "user.long", &[1; 700]);
    base.write(file, 4, blocks(2000, 3));
    base.unlink("/d/g");
    base.commit();
    let trials = std::env::var("OUTRIDER_TRIALS").ok().and_then(|times| times.parse().ok());
    for seed in 0..500 * trials.unwrap_or(1u64) {
        let (mut volume, mut state) = (base.clone(), seed << 32);
        let mut below = |end: usize| {
            state += 1;
            (mix(state) % end as u64) as usize
        };
        for _ in 0..1 + below(6) {
            let keys: Vec<Key> = volume.items.keys().copied().collect();
            let (key, other) = (keys[below(keys.len())], keys[below(keys.len())]);
            let mut value = volume.items[&key].clone();
            match below(6) {
                0 => drop(volume.items.remove(&key)),
                1 => drop(volume.items.insert(Key { first: other.first, ..key }, value)),
                2 => drop(volume.items.insert(Key { second: other.second, ..key }, value)),
                3 => volume.lose(below(2), between(key.min(other), key.max(other))),
                _ if value.is_empty() => {}
                _ => {
                    let at = below(value.len().min(96));
                    value[at] = [0, 255, value[at] ^ 1 << below(8), below(8) as u8][below(4)];
                    volume.items.insert(key, value);
                }
            }
        }
        println!("seed {seed}");
        volume.repair();
    }
}

#[test]
fn file_with_free_blocks_becomes_private() {
    let (mut volume, _, file) = sample();
    volume.free.push(blocks(1000, 1));
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[DataUncertain, AccessRestricted]);
    assert_eq!(repaired.volume.access(file), (0, 0o600));
}

#[test]
fn copies_of_shared_blocks_leave_the_reserves_alone() {
    let (mut volume, dir, _) = sample();
    let second = volume.file(dir, "h", 1000);
    volume.blocks_kept_free = BLOCKS;
    let repaired = volume.repair();
    assert!(repaired.plan.copies.is_empty() && repaired.file(second).changes.contains(&DataLost));
}
