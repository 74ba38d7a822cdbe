//! What must hold of the files after a repair, given the block that was bad.

use super::files::{ACL, File, Files, ROOT, paths};
use super::history::Sample;
use outrider_core::client::op::Attr;
use outrider_core::format::Ino;
use outrider_core::format::item::{Dirent, FileKind};
use outrider_core::format::key::ItemKey;
use outrider_core::format::run::{Items, Value};
use outrider_direct::repair::report::{Change, Gap, Outcome, Report};
use outrider_tests::crash::parts::{Part, Place};
use std::collections::BTreeSet;

/// The items that the bad block had, unless the volume has a copy of them.
fn lost_items<'s>(sample: &'s Sample, place: &Place) -> Vec<(ItemKey, Value<'s>)> {
    if place.part != Part::Items || sample.volume.volume().is_redundant {
        return Vec::new();
    }
    let items = Items::opened(sample.image.block(place.blkno.0));
    let items = (0..items.count()).map(|index| items.get(index));
    items.map(|(key, value)| (ItemKey::parse(&(*key).into()).unwrap(), value)).collect()
}

/// Whether a block has a part of an access ACL of an inode whose own item is elsewhere.
#[cfg(debug_assertions)]
pub(super) fn has_acl_without_inode(sample: &Sample, place: &Place) -> bool {
    let items = lost_items(sample, place);
    items.iter().any(|(key, _)| {
        let ItemKey::Xattr { ino, .. } = key else { return false };
        sample.files.get(ino).is_some_and(|file| file.xattrs.contains_key(ACL.as_bytes()))
            && items.iter().all(|(key, _)| *key != ItemKey::Inode(*ino))
    })
}

/// The inodes that may suffer: those with an item in the block. Index entries do not count, and a
/// directory's entries only if the block has all three items of one.
fn described(items: &[(ItemKey, Value<'_>)]) -> BTreeSet<Ino> {
    let has = |wanted: ItemKey| items.iter().any(|(key, _)| *key == wanted);
    let mut inos = BTreeSet::new();
    for (key, value) in items {
        match (*key, value) {
            (
                ItemKey::Inode(ino)
                | ItemKey::Xattr { ino, .. }
                | ItemKey::Symlink { ino, .. }
                | ItemKey::Checksums { ino, .. }
                | ItemKey::Mark(ino)
                | ItemKey::Extent { ino, .. },
                _,
            )
            | (ItemKey::Backref { ino, .. }, Value::Tombstone) => inos.extend([ino]),
            (ItemKey::Backref { ino, dir, pos }, Value::Bytes(value)) => {
                let hash = Dirent::parse(value).unwrap().hash;
                if has(ItemKey::Readdir { dir, pos }) && has(ItemKey::Dirent { dir, hash, pos }) {
                    inos.insert(dir);
                }
                inos.insert(ino);
            }
            _ => {}
        }
    }
    inos
}

macro_rules! require {
    ($holds:expr, $($what:tt)*) => {
        if !$holds {
            return Err(format!($($what)*));
        }
    };
}

pub(super) fn judge(
    sample: &Sample,
    place: &Place,
    report: &Report,
    found: &Files,
) -> Result<(), String> {
    let described = described(&lost_items(sample, place));
    require!(!described.is_empty() || report.gaps.is_empty(), "a gap is reported");
    require!(report.is_empty() || report.inodes == found.len() as u64, "inodes are miscounted");
    let is_lost_and_found = |(_, file): &(&Ino, &File)| {
        file.names.contains(&(ROOT, b"lost+found".to_vec())) && is_private(&file.attr)
    };
    let lost_and_found = found.iter().find(is_lost_and_found).map(|(ino, _)| *ino);
    for (ino, old) in &sample.files {
        judge_old(*ino, old, found.get(ino), described.contains(ino), report)?;
    }
    for (ino, file) in found.iter().filter(|(ino, _)| Some(**ino) != lost_and_found) {
        let old = sample.files.get(ino);
        for name in file.names.iter().filter(|(dir, _)| Some(*dir) != lost_and_found) {
            require!(old.is_some_and(|old| old.names.contains(name)), "{ino} has a former name");
        }
        let is_listed = report.to_restore().any(|listed| listed.ino == *ino);
        require!(old.is_some() || is_listed, "{ino} is back from deletion unreported");
        require!(!grants_more(old, file), "{ino} grants more: {:?}", file.attr);
    }
    for file in &report.files {
        let now = found.contains_key(&file.ino).then(|| paths(found, file.ino));
        let is_there = match (&file.new_path, now) {
            (Some(path), Some(now)) => file.ino == ROOT || now.contains(path),
            (path, now) => path.is_none() && now.is_none(),
        };
        require!(is_there, "{} is not where the report says", file.ino);
    }
    Ok(())
}

/// Judges what became of a file that the volume had.
fn judge_old(
    ino: Ino,
    old: &File,
    new: Option<&File>,
    is_described: bool,
    report: &Report,
) -> Result<(), String> {
    let listed = report.files.iter().find(|file| file.ino == ino);
    let changes = listed.map_or(&[][..], |file| &file.changes);
    let is_same = new.is_some_and(|new| {
        let Attr { size, nlink, mtime, ctime, .. } = new.attr;
        let attr = Attr { size, nlink, mtime, ctime, ..old.attr };
        new == old
            || changes.contains(&Change::EntriesChanged) && *new == File { attr, ..old.clone() }
    });
    let Some(listed) = listed.filter(|file| file.outcome != Outcome::Corrected) else {
        let in_gap = |gap: &Gap| match gap {
            Gap::Inodes { first, last } => (*first..=*last).contains(&ino),
            Gap::Entries { .. } => false,
        };
        let has_vanished = is_described && new.is_none() && report.gaps.iter().any(in_gap);
        require!(is_same || has_vanished, "{ino} differs unreported: {:?}", new.map(|it| it.attr));
        return Ok(());
    };
    // A hole may hide attributes with unknown names, so that is reported without a cause.
    let is_warning = is_same && changes == [Change::XattrsLost];
    require!(is_described || is_warning, "{ino} suffers although the block is not about it");
    for (dir, name) in &old.names {
        let is_told = listed.old_paths.iter().any(|path| path.ends_with(name));
        let is_dir_listed = report.files.iter().any(|file| {
            file.ino == *dir
                && (file.changes.contains(&Change::EntriesLost) || file.new_path.is_none())
        });
        let is_dir_in_gap = report.gaps.iter().any(|gap| matches!(gap, Gap::Inodes { .. }));
        require!(is_told || is_dir_listed || is_dir_in_gap, "a path of {ino} is not reported");
    }
    let is_in_place = new.is_some_and(|new| !new.names.is_disjoint(&old.names));
    let has_old_data = new.is_some_and(|new| new.data == old.data);
    let is_data_listed = changes.contains(&Change::InodeLost);
    require!(!is_in_place || has_old_data || is_data_listed, "{ino} has other data in place");
    Ok(())
}

fn is_private(attr: &Attr) -> bool {
    attr.uid == 0 && attr.permissions & 0o6077 == 0
}

/// Whether some user other than root can do or read what it could not before.
pub(crate) fn grants_more(old: Option<&File>, new: &File) -> bool {
    if is_private(&new.attr) || new.attr.kind == FileKind::Symlink && new.attr.uid == 0 {
        return false;
    }
    let Some(old) = old else { return true };
    let is_own = |(at, byte): (usize, &u8)| *byte == 0 || old.data.get(at) == Some(byte);
    let acl = |file: &File| file.xattrs.get(ACL.as_bytes()).cloned();
    (old.attr.uid, old.attr.gid) != (new.attr.uid, new.attr.gid)
        || new.attr.permissions & !old.attr.permissions != 0
        || acl(old) != acl(new) && new.attr.permissions & 0o077 != 0
        || !new.data.iter().enumerate().all(is_own)
        || new.xattrs.iter().any(|(name, value)| old.xattrs.get(name) != Some(value))
}
