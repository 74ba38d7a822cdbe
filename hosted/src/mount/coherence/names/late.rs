//! The names that a starved thread may cache after their lock has left.
//!
//! A TTL starts when the thread applies its reply. A lock cannot wait for that without a limit, or
//! any program could stop the other hosts. So an entry can become valid in the kernel after another
//! host has changed it. Dropping it beforehand would prevent that, but would unmount what is
//! mounted on a name that is still right.
//!
//! Every path walk needs the directory's attributes first, and those were invalidated with the
//! lock. So the mount *checks* a late name when it gets that GETATTR, by a lookup of its own. Only
//! a wrong name is dropped, and the late thread then renews an entry that no walk finds.
//!
//! See "Late threads" in `docs/internals/mount/metadata-cache.md`.
//!
//! # Invariants
//!
//! * A name is recorded before its lock leaves. It stays until it was expired after its thread had
//!   left the call, or was dropped, or no reply with it can be cached any more.
//! * A directory with an unchecked name gets no TTL, and its GETATTR checks the name first.
//! * A check holds until the lock leaves again. No request waits for the late thread itself.

use super::EntryKey;
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::collections::{BTreeMap, BTreeSet};

/// A name in a reply that was, or may yet be, applied late.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::mount::coherence) struct LateName {
    pub(in crate::mount::coherence) place: EntryKey,
    /// The inode that the reply has given it.
    pub(in crate::mount::coherence) ino: Option<Ino>,
    /// Its thread has left the call, so an expiry now would last.
    pub(in crate::mount::coherence) is_applied: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// Its lock has left with the invalidation of this number.
    Unchecked(u64),
    Right,
    /// It is being dropped.
    Wrong,
}

#[derive(Debug)]
struct Record {
    /// The inodes that the late replies have given it.
    inodes: BTreeSet<Option<Ino>>,
    standing: Standing,
    /// The count of all additions, when a reply was last added to it.
    serial: u64,
    /// The tasks that expire it.
    expiries: u32,
    /// A thread has yet to apply it.
    is_unapplied: bool,
}

/// The late names of one kernel.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct LateNames {
    names: BTreeMap<EntryKey, Record>,
    serials: u64,
    /// The threads whose GETATTR has failed for a wrong name. Linux repeats their walk, and then
    /// trusts no entry.
    repeating: BTreeSet<u32>,
}

impl LateNames {
    /// The lock of these directories leaves, with the invalidation of this number. Records their
    /// late `names`. Returns those to expire, each with a mark for
    /// [`end_expiry`](Self::end_expiry).
    pub(in crate::mount::coherence) fn release(
        &mut self,
        number: u64,
        covers: impl Fn(Ino) -> bool,
        names: Vec<LateName>,
    ) -> Vec<(EntryKey, u64)> {
        mutant!(LateNameForgotten => return Vec::new());
        for ((dir, _), record) in &mut self.names {
            if covers(*dir) && record.standing != Standing::Wrong {
                record.standing = Standing::Unchecked(number);
                record.is_unapplied = false;
            }
        }

        self.serials += 1;
        let mut applied = BTreeSet::new();
        for LateName { place, ino, is_applied } in names {
            let record = self.names.entry(place.clone()).or_insert_with(|| Record {
                inodes: BTreeSet::new(),
                standing: Standing::Unchecked(number),
                serial: 0,
                expiries: 0,
                is_unapplied: false,
            });
            record.inodes.insert(ino);
            record.serial = self.serials;
            record.is_unapplied |= !is_applied;
            if is_applied && applied.insert(place) {
                record.expiries += 1;
            }
        }
        applied.into_iter().map(|place| (place, self.serials)).collect()
    }

    /// A name has been expired, after the [`release`](Self::release) that has given this mark.
    pub(in crate::mount::coherence) fn end_expiry(&mut self, place: &EntryKey, mark: u64) {
        let Some(record) = self.names.get_mut(place) else { return };
        record.expiries = record.expiries.saturating_sub(1);
        if record.serial == mark && !record.is_unapplied && record.standing != Standing::Wrong {
            self.names.remove(place);
        }
    }

    /// Forgets the names that no task works on, and that are not `in_reply` any more.
    pub(in crate::mount::coherence) fn sweep(&mut self, in_reply: impl Fn(&EntryKey) -> bool) {
        self.names.retain(|place, record| {
            record.expiries > 0 || record.standing == Standing::Wrong || in_reply(place)
        });
        if self.names.is_empty() {
            self.repeating.clear();
        }
    }

    pub(in crate::mount::coherence) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    fn of(&self, dir: Ino) -> impl Iterator<Item = (&[u8], Standing)> {
        let from = self.names.range((dir, Box::default())..);
        let names = from.take_while(move |((parent, _), _)| *parent == dir);
        names.map(|((_, name), record)| (&**name, record.standing))
    }

    /// Whether a walk through this directory may meet a wrong name.
    pub(in crate::mount::coherence) fn has_doubt(&self, dir: Ino) -> bool {
        self.of(dir).any(|(_, standing)| standing != Standing::Right)
    }

    /// The directory's first unchecked name `after` this one.
    pub(in crate::mount::coherence) fn next_unchecked(
        &self,
        dir: Ino,
        after: &[u8],
    ) -> Option<Box<[u8]>> {
        let is_due = |standing| matches!(standing, Standing::Unchecked(_));
        let next = self.of(dir).find(|(name, standing)| *name > after && is_due(*standing));
        next.map(|(name, _)| name.into())
    }

    /// Records what a lookup has found, at this count of invalidations. Returns whether the name
    /// must be dropped now.
    pub(in crate::mount::coherence) fn check(
        &mut self,
        place: &EntryKey,
        found: Option<Ino>,
        invalidations: u64,
    ) -> bool {
        let Some(record) = self.names.get_mut(place) else { return false };
        let Standing::Unchecked(number) = record.standing else { return false };

        if record.inodes.iter().any(|ino| *ino != found) {
            record.standing = Standing::Wrong;
        } else if number <= invalidations {
            record.standing = Standing::Right;
        }
        record.standing == Standing::Wrong
    }

    /// A wrong name has been dropped.
    pub(in crate::mount::coherence) fn end_drop(&mut self, place: &EntryKey) {
        self.names.remove(place);
    }

    /// Whether a thread's walk must wait until a wrong name of this directory is dropped.
    pub(in crate::mount::coherence) fn holds(&self, dir: Ino, thread: u32) -> bool {
        !self.repeating.contains(&thread)
            && self.of(dir).any(|(_, standing)| standing == Standing::Wrong)
    }

    /// Records whether a thread's GETATTR has failed, so that its walk is repeated.
    pub(in crate::mount::coherence) fn set_repeating(&mut self, thread: u32, is_repeating: bool) {
        if is_repeating && thread != 0 {
            self.repeating.insert(thread);
        } else {
            self.repeating.remove(&thread);
        }
    }
}
