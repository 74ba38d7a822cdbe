//! Checks names that arrive in hash order: each must match its hash, and none may be a duplicate.

use super::finding::{FindingQueue, Id, Place, Problem};
use crate::format::item::NAME_BYTES_MAX;
use crate::format::key::{NameSecret, name_hash};
use heapless::Vec;

pub(super) struct NameCheck {
    secret: NameSecret,
    /// The finding for a name that does not match its hash.
    hash_id: Id,
    /// The finding for a duplicate name.
    duplicate_id: Id,
    last: (u64, Vec<u8, NAME_BYTES_MAX>),
}

impl NameCheck {
    pub(super) fn new(secret: NameSecret, hash_id: Id, duplicate_id: Id) -> NameCheck {
        NameCheck { secret, hash_id, duplicate_id, last: (0, Vec::new()) }
    }

    /// Checks the next name, which is stored under `hash`.
    pub(super) fn take(&mut self, hash: u64, name: &[u8], place: Place, log: &mut FindingQueue) {
        if name_hash(&self.secret, name) != hash {
            log.put_item(self.hash_id, place, Problem::MISMATCH);
        }
        if self.last.0 == hash && self.last.1 == name {
            log.put_item(self.duplicate_id, place, Problem::MISMATCH);
        }
        self.last = (hash, Vec::from_slice(name).expect("a name is bounded"));
    }
}
