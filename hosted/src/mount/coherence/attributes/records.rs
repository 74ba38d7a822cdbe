//! The inodes whose attributes or ACLs the kernel may have cached, by lock group.
//!
//! A notification names one inode, and the kernel does not tell what it has cached. So the mount
//! remembers what its replies have allowed, with one bit for each inode. See
//! `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A record stays until an invalidation that covers its inode takes it, or its TTL has expired.
//! * An ACL has no TTL. It is recorded when it is requested, and needs no reply barrier: the kernel
//!   does not cache an ACL if the inode was invalidated after the request was sent.

use crate::mount::coherence::inode_bits::{WORD, bit, inodes};
use crate::mount::continuity::Record;
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;

/// For each word of inodes: those with attributes, and when the last of these expires.
type Words = BTreeMap<u64, (u64, Instant)>;

/// The ACLs of one lock group.
#[derive(Debug, Default)]
struct Acls {
    words: BTreeMap<u64, u64>,
    /// The inode that was added last, while only this thread has requested its ACLs.
    sole_requester: Option<(Ino, u32)>,
}

/// The records of all locks.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct Records {
    attributes: BTreeMap<LockName, Words>,
    acls: BTreeMap<LockName, Acls>,
}

impl Records {
    /// Drops the records whose TTL has expired.
    pub(in crate::mount::coherence) fn sweep(&mut self, now: Instant) {
        self.attributes.retain(|_, words| {
            words.retain(|_, (_, expiry)| *expiry > now);
            !words.is_empty()
        });
    }

    /// Records attributes that the kernel may use until then.
    pub(in crate::mount::coherence) fn add(&mut self, ino: Ino, expiry: Instant) {
        let words = self.attributes.entry(LockName::inode(ino)).or_default();
        let (bits, last) = words.entry(ino.0 / WORD).or_insert((0, expiry));
        *bits |= bit(ino);
        *last = expiry.max(*last);
    }

    /// A thread has requested an ACL. The kernel also caches that there is none.
    pub(in crate::mount::coherence) fn add_acl(&mut self, ino: Ino, thread: u32) {
        mutant!(AclNotRecorded => return);
        let acls = self.acls.entry(LockName::inode(ino)).or_default();
        let bits = acls.words.entry(ino.0 / WORD).or_default();

        let is_first_request = *bits & bit(ino) == 0;
        if is_first_request {
            acls.sole_requester = if thread == 0 { None } else { Some((ino, thread)) };
        }
        acls.sole_requester
            .take_if(|(requested, requester)| *requested == ino && *requester != thread);
        *bits |= bit(ino);
    }

    /// A thread has sent GETATTR, before which it drops the inode's ACLs. If no other thread has
    /// requested them they are gone, and no invalidation need make the kernel discard the reply.
    pub(in crate::mount::coherence) fn on_getattr(&mut self, ino: Ino, thread: u32) {
        if let Some(acls) = self.acls.get_mut(&LockName::inode(ino))
            && acls.sole_requester.take_if(|sole| *sole == (ino, thread)).is_some()
            && let Some(bits) = acls.words.get_mut(&(ino.0 / WORD))
        {
            *bits &= !bit(ino);
        }
    }

    pub(in crate::mount::coherence) fn has_attributes(&self, ino: Ino) -> bool {
        let words = self.attributes.get(&LockName::inode(ino));
        let word = words.and_then(|words| words.get(&(ino.0 / WORD)));
        word.is_some_and(|(bits, _)| bits & bit(ino) != 0)
    }

    /// All inodes with attributes or ACLs.
    pub(in crate::mount::coherence) fn inodes(&self) -> Vec<Ino> {
        let attributes = self.attributes.values().flatten().map(|(word, (bits, _))| (word, bits));
        let acls = self.acls.values().flat_map(|acls| &acls.words);
        attributes.chain(acls).flat_map(|(word, bits)| inodes(*word, *bits)).collect()
    }

    /// Removes and returns the inodes that an invalidation covers. The first invalidation of a
    /// revoke covers attributes. The last, after which no reply follows, also covers ACLs.
    pub(in crate::mount::coherence) fn take(
        &mut self,
        now: Instant,
        invalidation: &Invalidation,
    ) -> Vec<Ino> {
        let group = invalidation.name.widened();
        let mut taken = Vec::new();

        // Moves the covered inodes of a word to `taken`, and returns whether any are left.
        let mut take_word = |word: u64, bits: &mut u64| {
            for ino in inodes(word, *bits).filter(|ino| invalidation.covers(*ino)) {
                *bits &= !bit(ino);
                taken.push(ino);
            }
            *bits != 0
        };

        if let Some(words) = self.attributes.get_mut(&group) {
            words.retain(|word, (bits, expiry)| *expiry > now && take_word(*word, bits));
        }

        if !invalidation.includes_entries
            && let Some(acls) = self.acls.get_mut(&group)
        {
            acls.words.retain(|word, bits| take_word(*word, bits));
            acls.sole_requester.take_if(|(ino, _)| invalidation.covers(*ino));
            if acls.words.is_empty() {
                self.acls.remove(&group);
            }
        }
        taken
    }

    pub(in crate::mount::coherence) fn save(&self, records: &mut Vec<Record>) {
        let Records { attributes, acls } = self;
        for (word, &(bits, expiry)) in attributes.values().flatten() {
            records.push(Record::Attributes { first: Ino(word * WORD), bits, expiry });
        }
        for Acls { words, sole_requester: _ } in acls.values() {
            for (word, &bits) in words {
                records.push(Record::Acls { first: Ino(word * WORD), bits });
            }
        }
    }

    pub(in crate::mount::coherence) fn restore(&mut self, record: &Record) {
        match *record {
            Record::Attributes { first, bits, expiry } => {
                let words = self.attributes.entry(LockName::inode(first)).or_default();
                words.insert(first.0 / WORD, (bits, expiry));
            }
            Record::Acls { first, bits } => {
                let acls = self.acls.entry(LockName::inode(first)).or_default();
                acls.words.insert(first.0 / WORD, bits);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Ino, Instant, Invalidation, LockName, Records};
    use outrider_core::format::wire::message::Exclusions;

    #[test]
    fn acl_record_ends_only_by_invalidation_or_by_getattr_of_its_sole_requester() {
        let name = LockName::inode(Ino(1));
        let excluded = Exclusions::NONE;
        let last = Invalidation { name, number: 1, includes_entries: false, pages: None, excluded };
        for (requesters, is_left) in [(&[7, 7][..], false), (&[8], true), (&[7, 8, 7], true)] {
            let mut records = Records::default();
            let later = Instant(1 << 60);
            requesters.iter().for_each(|thread| records.add_acl(Ino(2), *thread));
            records.on_getattr(Ino(2), 7);
            records.sweep(later);
            assert_eq!(records.take(later, &last) == [Ino(2)], is_left);
            assert!(records.inodes().is_empty());
        }
    }
}
