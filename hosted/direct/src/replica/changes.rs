//! Which differences between two states of a volume a user would miss.
//!
//! A volume changes even while no program writes: a read updates an access time, a mount adds
//! checksums, and a deleted file is freed when it is closed. A demotion or a rebase that loses only
//! such changes needs no consent.

use outrider_core::format::Ino;
use outrider_core::format::account::QuotaKey;
use outrider_core::format::checksums::ChecksumState;
use outrider_core::format::item::Inode;
use outrider_core::format::key::{ItemKey, Key, Zone};

/// A filter for the items that differ, which must come in the order of their keys.
#[derive(Debug, Default)]
pub struct UserChanges {
    /// The last inode that has no name in either state.
    orphan: Option<Ino>,
}

impl UserChanges {
    /// Whether a user has caused the difference between the older and the newer value of an item.
    pub fn is_one(&mut self, key: &Key, values: [Option<&[u8]>; 2]) -> bool {
        match ItemKey::parse(key) {
            Ok(ItemKey::Quota(quota)) => matches!(quota, QuotaKey::Limits(_)),
            Ok(ItemKey::Checksums { .. } | ItemKey::Mark(_)) => false,
            Ok(ItemKey::Inode(ino)) => {
                let inodes = values.map(|value| value.map(Inode::parse));
                if inodes.iter().flatten().all(|found| found.is_ok_and(|inode| inode.nlink == 0)) {
                    self.orphan = Some(ino);
                    return false;
                }
                let [Some(Ok(old)), Some(Ok(new))] = inodes else { return true };
                differs_for_users(&old, &new)
            }
            Ok(_) | Err(_) => key.zone != Zone::Index as u8 && self.orphan != Some(Ino(key.first)),
        }
    }
}

fn differs_for_users(old: &Inode, new: &Inode) -> bool {
    let checksums = ChecksumState { is_excluded: new.checksums.is_excluded, ..old.checksums };
    *old != Inode { atime: old.atime, meta_seq: old.meta_seq, checksums, ..*new }
}
