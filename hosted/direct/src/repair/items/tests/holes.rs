//! Consistent volumes that have lost items.

use super::volume::{USER, Volume, blocks};
use super::{ACL, acl, sample};
use crate::repair::items::holes::{between, of_index, of_kind};
use crate::repair::items::input::ROOT;
use crate::repair::report::Change::{
    AccessRestricted, Closed, DataLost, DataUncertain, EntriesLost, EntryRebuilt, InodeLost,
    MaybeDeleted, NameLost, TargetLost, XattrsLost,
};
use crate::repair::report::Gap;
use crate::repair::report::Outcome::{Changed, Corrected, Moved, Removed};
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, QuotaKey};
use outrider_core::format::item::{FileKind, Mapping};
use outrider_core::format::key::{FsKind, IndexKind, Key, KeyRange};
use outrider_core::format::quota::Limits;
use outrider_core::format::snapshots::Era;
use zerocopy::IntoBytes;

#[test]
fn consistent_items_get_no_correction() {
    let (mut volume, dir, file) = sample();
    volume.link(ROOT, "again", file);
    volume.setxattr(file, ACL, &acl());
    volume.setxattr(dir, "user.long", &[1; 2000]);
    volume.symlink(dir, "link", &[b'x'; 1024]);
    volume.make(dir, "pipe", FileKind::Fifo);
    volume.unlink("/d/g");
    let plan = volume.repair().plan;
    assert!(plan.corrections.is_empty() && plan.files.is_empty() && plan.notes.is_empty());
    assert_eq!((plan.next_ino, plan.next_seq, plan.inodes), (volume.next_ino, volume.seq, 6));
}

#[test]
fn entry_is_rebuilt_from_any_one_item() {
    for kept in 0..3 {
        let (mut volume, _, file) = sample();
        let keys = volume.entry("/d/f").unwrap().keys();
        volume.lose_keys(0, keys.into_iter().filter(|key| *key != keys[kept]));
        let repaired = volume.repair();
        assert_eq!(repaired.volume.items, volume.items);
        repaired.assert(file, Corrected, &["/d/f"], &[EntryRebuilt]);
    }
}

#[test]
fn uncertain_entry_items_follow_a_certain_absence() {
    for kept in 0..3 {
        let (mut volume, _, _) = sample();
        let keys = volume.entry("/d/f").unwrap().keys();
        volume.rename("/d/f", ROOT, "moved");
        let run = volume.commit();
        volume.lose_keys(run, keys.into_iter().filter(|key| *key != keys[kept]));
        let repaired = volume.repair();
        assert_eq!(repaired.volume.items, volume.items);
        assert_eq!(repaired.plan.files, []);
    }
}

#[test]
fn name_with_three_uncertain_items_goes() {
    let (mut volume, dir, file) = sample();
    let old = volume.entry("/d/f").unwrap().keys();
    volume.rename("/d/f", dir, "secret");
    let run = volume.commit();
    volume.lose_keys(run, old.into_iter().chain(volume.entry("/d/secret").unwrap().keys()));
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[NameLost]);
    assert_eq!(repaired.volume.find("/lost+found/3-f"), Some(file));
    assert_eq!(repaired.volume.access(file), (USER, 0o755));
    assert_eq!(repaired.volume.access(repaired.volume.find("/lost+found").unwrap()), (0, 0o700));
    assert_eq!(repaired.plan.gaps, [Gap::Entries { dir, path: b"/d".to_vec() }]);
}

#[test]
fn file_that_loses_one_of_its_names_stays() {
    let (mut volume, _, file) = sample();
    volume.link(ROOT, "again", file);
    let run = volume.commit();
    volume.lose_keys(run, volume.entry("/again").unwrap().keys());
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[NameLost]);
    assert_eq!(repaired.volume.inode(file).unwrap().nlink, 1);
}

#[test]
fn hole_hides_nothing_from_newer_runs_or_past_the_filter() {
    let (mut volume, _, file) = sample();
    let other = volume.file(ROOT, "other", 2000);
    let run = volume.commit();
    volume.lose(run, between(Key::inode(Ino(2)), Key::inode(other)));
    volume.update(other, |inode| inode.permissions = 0o640);
    let repaired = volume.repair();
    assert_eq!((&repaired.volume.items, repaired.lost()), (&volume.items, vec![]));

    // Without the filter, the hole may hold newer versions of all inodes before it.
    volume.runs[run].has_no_filter = true;
    assert!(volume.repair().lost().contains(&file));
}

#[test]
fn lost_index_entries_cost_nothing() {
    let (mut volume, _, file) = sample();
    volume.write(file, 2, blocks(2000, 1));
    volume.unlink("/d/g");
    let run = volume.commit();
    volume.lose(run, between(Key::MIN, Key::orphan(Ino(99))));
    let repaired = volume.repair();
    assert_eq!(repaired.volume.items, volume.items);
    assert_eq!((repaired.plan.files, repaired.plan.notes.len()), (vec![], 1));
}

#[test]
fn directory_inode_is_rebuilt_in_place() {
    for is_root in [false, true] {
        let (mut volume, dir, file) = sample();
        let (dir, path) = if is_root { (ROOT, "/") } else { (dir, "/d") };
        volume.update(dir, |inode| inode.permissions = 0o700);
        let run = volume.commit();
        volume.lose_keys(run, [Key::inode(dir)]);
        let repaired = volume.repair();
        repaired.assert(dir, Changed, &[path], &[InodeLost, AccessRestricted]);
        assert_eq!(repaired.volume.access(dir), (0, 0o700));
        assert_eq!((repaired.lost(), repaired.volume.find("/d/f")), (vec![dir], Some(file)));
        assert_eq!(repaired.volume.inode(file), volume.inode(file));
        let (old, new) = (volume.inode(dir).unwrap(), repaired.volume.inode(dir).unwrap());
        assert!(new.meta_seq > old.meta_seq && new.next_readdir_pos > old.next_readdir_pos);
    }
}

#[test]
fn root_directory_without_any_item_is_rebuilt_from_back_references() {
    let (mut volume, _, file) = sample();
    volume.lose(0, KeyRange::inode(ROOT));
    let repaired = volume.repair();
    repaired.assert(ROOT, Changed, &["/"], &[InodeLost, EntriesLost, AccessRestricted]);
    assert_eq!(repaired.volume.find("/d/f"), Some(file));
}

#[test]
fn file_without_inode_moves_with_its_data() {
    let (mut volume, _, file) = sample();
    volume.lose_keys(0, [Key::inode(file)]);
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[InodeLost, AccessRestricted]);
    assert_eq!(repaired.volume.access(file), (0, 0o600));
    assert_eq!(repaired.volume.inode(file).unwrap().size, 8192);
    assert_eq!(repaired.volume.extents(file), volume.extents(file));
}

#[test]
fn matching_index_entries_keep_the_name_but_not_the_mode() {
    let (mut volume, _, file) = sample();
    // A second version under the same sequence number, as a journal leaves it.
    volume.edit(file, |inode| inode.permissions = 0o700);
    let run = volume.commit();
    volume.lose(run, KeyRange::inode(file));
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[InodeLost, DataUncertain, AccessRestricted]);
    assert_eq!(repaired.volume.access(file), (0, 0o600));
    assert_eq!(repaired.volume.inode(file).unwrap().size, volume.inode(file).unwrap().size);
}

#[test]
fn outdated_inode_does_not_keep_the_name() {
    let (mut volume, _, file) = sample();
    volume.update(file, |inode| inode.permissions = 0o700);
    let run = volume.commit();
    volume.lose_keys(run, [Key::inode(file)]);
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[InodeLost, AccessRestricted]);
    assert_eq!(repaired.volume.inode(file).unwrap().size, volume.inode(file).unwrap().size);
}

#[test]
fn index_proves_that_a_file_was_deleted() {
    let (mut volume, _, file) = sample();
    volume.delete("/d/f");
    let run = volume.commit();
    volume.lose(run, KeyRange::inode(file));
    let repaired = volume.repair();
    assert_eq!((&repaired.volume.items, &repaired.plan.files), (&volume.items, &vec![]));
    assert_eq!(repaired.plan.released, [blocks(1000, 2)]);
}

#[test]
fn file_of_which_nothing_is_certain_does_not_keep_its_name() {
    let (mut volume, _, file) = sample();
    volume.delete("/d/f");
    let run = volume.commit();
    volume.lose(run, KeyRange::ALL);
    let changes = [InodeLost, MaybeDeleted, DataLost, DataUncertain, NameLost, AccessRestricted];
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &changes);
    assert_eq!(repaired.volume.access(file), (0, 0o600));

    volume.free.push(blocks(1000, 2));
    volume.repair().assert(file, Removed, &["/d/f"], &changes[..3]);
}

#[test]
fn unlinked_file_is_not_revived() {
    let (mut volume, _, file) = sample();
    volume.unlink("/d/f");
    let run = volume.commit();
    volume.lose_keys(run, [Key::inode(file)]);
    let repaired = volume.repair();
    assert_eq!((repaired.volume.inode(file), repaired.lost()), (None, vec![]));
}

#[test]
fn vanished_file_is_reported_by_number_or_by_range() {
    let (mut volume, dir, file) = sample();
    volume.lose_keys(0, volume.entry("/d/f").unwrap().keys());
    volume.lose(0, KeyRange::inode(file));
    let entries = Gap::Entries { dir, path: b"/d".to_vec() };
    let repaired = volume.repair();
    repaired.assert(file, Removed, &[], &[InodeLost]);
    assert_eq!(repaired.plan.gaps, std::slice::from_ref(&entries));

    volume.lose(0, of_index(IndexKind::MetaSeq));
    volume.lose(0, of_index(IndexKind::DataSeq));
    assert_eq!(volume.repair().plan.gaps, [entries, Gap::Inodes { first: file, last: file }]);
}

#[test]
fn file_with_missing_extents_moves_and_loses_setuid() {
    let (mut volume, _, file) = sample();
    volume.write(file, 2, blocks(2000, 1));
    volume.update(file, |inode| inode.permissions = 0o6755);
    let run = volume.commit();
    volume.lose(run, of_kind(file, FsKind::Extent));
    volume.free.push(blocks(1000, 2));
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[DataLost]);
    assert_eq!(repaired.volume.access(file), (USER, 0o755));
    let (old, new) = (volume.inode(file).unwrap(), repaired.volume.inode(file).unwrap());
    assert!(new.data_seq > old.data_seq && new.data_version > old.data_version);
}

#[test]
fn uncertain_extent_yields_to_certain_owners_and_is_private() {
    let (mut volume, dir, file) = sample();
    volume.truncate(file);
    volume.write(file, 0, blocks(2000, 2));
    let other = volume.make(dir, "other", FileKind::Regular);
    volume.write(other, 0, blocks(1001, 1));
    let run = volume.commit();
    volume.lose(run, of_kind(file, FsKind::Extent));
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[DataLost, DataUncertain, AccessRestricted]);
    assert_eq!(repaired.volume.extents(file), [(0, blocks(1000, 1))]);
    assert_eq!((repaired.volume.access(file), repaired.lost()), ((0, 0o600), vec![file]));
}

#[test]
fn block_count_proves_uncertain_extents_outdated() {
    let (mut volume, _, file) = sample();
    volume.put_extent(file, 2, 1, Mapping::Reserved(blocks(3000, 1).start(), Era(0)));
    volume.commit();
    volume.truncate(file);
    volume.write(file, 5, blocks(2000, 1));
    let run = volume.commit();
    let first = of_kind(file, FsKind::Extent).first();
    volume.lose(run, between(first, Key { second: 4, ..first }));
    let repaired = volume.repair();
    assert_eq!((&repaired.volume.items, &repaired.plan.files), (&volume.items, &vec![]));
}

#[test]
fn attribute_with_an_uncertain_part_is_removed_whole() {
    let (mut volume, _, file) = sample();
    volume.setxattr(file, ACL, &acl());
    volume.setxattr(file, "user.long", &[1; 1500]);
    volume.commit();
    let key = volume.setxattr(file, "user.long", &[2; 1500]);
    let run = volume.commit();
    volume.lose_keys(run, [Key { fourth: 1, ..key }]);
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[XattrsLost]);
    assert_eq!(repaired.volume.count(file, FsKind::Xattr), 1);
    assert_eq!(repaired.volume.access(file), (USER, 0o755));
}

#[test]
fn lost_acl_takes_the_permissions_of_group_and_others() {
    for name in [ACL, "system.posix_acl_default"] {
        let (mut volume, dir, _) = sample();
        volume.setxattr(dir, name, &acl());
        let run = volume.commit();
        volume.lose(run, of_kind(dir, FsKind::Xattr));
        let repaired = volume.repair();
        repaired.assert(dir, Changed, &["/d"], &[XattrsLost, AccessRestricted]);
        assert_eq!(repaired.volume.access(dir), (USER, 0o700));
    }
}

#[test]
fn filter_and_attribute_ids_show_that_no_acl_is_lost() {
    let (mut volume, dir, file) = sample();
    volume.setxattr(file, "user.one", b"1");
    let run = volume.commit();
    volume.lose(run, of_kind(file, FsKind::Xattr));
    volume.lose(run, of_kind(dir, FsKind::Xattr));
    let repaired = volume.repair();
    repaired.assert(file, Changed, &["/d/f"], &[XattrsLost]);
    assert_eq!((repaired.volume.access(file), repaired.lost()), ((USER, 0o755), vec![file]));
}

#[test]
fn private_file_keeps_no_acl_and_no_capability() {
    let (mut volume, _, file) = sample();
    volume.setxattr(file, ACL, &acl());
    volume.setxattr(file, "security.capability", &[1; 20]);
    volume.setxattr(file, "user.kept", b"1");
    let run = volume.commit();
    volume.lose_keys(run, [Key::inode(file)]);
    let repaired = volume.repair();
    repaired.assert(file, Moved, &["/d/f"], &[InodeLost, XattrsLost, AccessRestricted]);
    assert_eq!(repaired.volume.count(file, FsKind::Xattr), 1);
}

#[test]
fn symlink_needs_its_whole_target() {
    let (mut volume, dir, _) = sample();
    let [short, whole] = ["short", "whole"].map(|name| volume.symlink(dir, name, &[b'x'; 600]));
    let run = volume.commit();
    volume.lose_keys(run, [Key::symlink(short, 1), Key::inode(whole)]);
    let repaired = volume.repair();
    repaired.assert(short, Removed, &["/d/short"], &[TargetLost]);
    repaired.assert(whole, Moved, &["/d/whole"], &[InodeLost, AccessRestricted]);
    assert_eq!(repaired.volume.inode(whole).unwrap().size, 600);
}

#[test]
fn directory_without_a_name_moves_with_its_entries() {
    let (mut volume, dir, file) = sample();
    volume.lose_keys(0, volume.entry("/d").unwrap().keys());
    volume.lose(0, of_kind(file, FsKind::Extent));
    let repaired = volume.repair();
    assert_eq!(repaired.volume.find("/lost+found/2/g"), volume.find("/d/g"));
    assert_eq!(repaired.file(dir).outcome, Moved);
    repaired.assert(file, Moved, &["<2>/f"], &[DataLost]);
}

#[test]
fn older_state_with_reused_blocks_is_closed_to_users() {
    let (mut volume, _, file) = sample();
    volume.setxattr(ROOT, ACL, &acl());
    volume.has_reused_blocks = true;
    let repaired = volume.repair();
    repaired.assert(ROOT, Changed, &["/"], &[Closed]);
    assert_eq!(repaired.volume.access(ROOT), (0, 0o700));
    assert_eq!(repaired.volume.count(ROOT, FsKind::Xattr), 0);
    assert_eq!(repaired.volume.inode(file), volume.inode(file));
    assert!(repaired.plan.notes[0].text.ends_with("owner 1000:0 and mode 0755, and an ACL"));
}

#[test]
fn many_differences_take_a_larger_table() {
    let mut volume = Volume::new();
    for number in 0..7000 {
        let inode = volume.inode(ROOT).unwrap();
        volume.items.insert(Key::meta_seq(inode.meta_seq, Ino(10 + number)), Vec::new());
        volume.items.insert(Key::orphan(Ino(10 + number)), Vec::new());
    }
    let repaired = volume.repair();
    assert_eq!((repaired.volume.items.len(), repaired.plan.next_ino), (2, 7010));
}

#[test]
fn path_that_a_newer_file_has_is_reported_as_reused() {
    let (mut volume, dir, old) = sample();
    volume.delete("/d/f");
    let run = volume.commit();
    volume.lose(run, KeyRange::ALL);
    let new = volume.file(dir, "f", 1020);
    let repaired = volume.repair();
    assert_eq!(repaired.volume.find("/d/f"), Some(new));
    assert_eq!(repaired.file(old).reused_paths, [b"/d/f"]);
}

#[test]
fn lost_quota_limit_is_a_loss_although_no_inode_is_counted() {
    let (mut volume, ..) = sample();
    let key = Key::quota(QuotaKey::Limits(Account::user(USER)));
    volume.items.insert(key, Limits { blocks: 1, inodes: 1, top: Ino(0) }.emit().as_bytes().into());
    let run = volume.commit();
    volume.lose_keys(run, [key]);
    volume.has_quotas = true;
    assert!(volume.repair().plan.notes.iter().any(|note| note.may_lose_data));
}
