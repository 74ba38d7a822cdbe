//! The lock that covers an inode: that of its group, or one of its own.
//!
//! One lock for a group of inodes saves messages, but hosts that write different files of a group
//! would take it from each other for ever. So a writer that would wait for the group a second time
//! requests the lock of its file instead. From then on, grants of the group exclude that file. A
//! reader does so for pages that are costly to drop.
//!
//! # Invariants
//!
//! * At most one held lock covers an inode. What is cached of the inode, by the client or the
//!   kernel, is cached under that lock, and is dropped with it and with no other.
//! * Only regular files get locks of their own. Entries and listings are under that of a group.
//! * A grant's exclusions are fixed until its mode is null. An upgrade keeps them, because the
//!   lock's epoch must apply to all that it covers. To exclude more than the server does is safe.
//! * An operation keeps to the lock that it uses. Otherwise the choice is only a matter of speed:
//!   either request leads to a lock that covers the inode.
//! * A grant of a group wakes the operations that wait for locks of its inodes, to choose again.
//!   Such a lock waits for the write-back of pages under that grant, which waits for their claims.

use super::{Class, HoldState, LockClient, NONE, OpId, Reply, Violation};
use crate::arena::{Arena, ArenaFull};
use crate::format::key::KeyRange;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::wire::message::Exclusions;
use crate::format::{Ino, Term};
use crate::lock::{GROUP_KEYS, LockName, Mode, Scope, ToClient};
use crate::mutant;
use outrider_hal::Instant;

/// The recent past of a file's locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hint {
    /// A writer has waited for the lock of its group.
    Waited,
    /// Its own lock was granted.
    Separate,
    /// Its pages are to be read under its own lock, even if that of the group is held.
    PagesApart,
    /// The leader has refused that lock.
    PagesInGroup,
}

/// The hints of recent files, in a direct-mapped table. The files of one group never collide.
pub(super) struct Hints<'m>(&'m mut [Option<(Ino, Hint)>]);

impl<'m> Hints<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Hints<'m>, ArenaFull> {
        arena.slice(GROUP_KEYS as u32, |_| None).map(Hints)
    }

    const fn index(ino: Ino) -> usize {
        let offset = (ino.0 / GROUP_KEYS).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (ino.0.wrapping_add(offset) % GROUP_KEYS) as usize
    }

    fn of(&self, ino: Ino) -> Option<Hint> {
        self.0[Self::index(ino)].filter(|(file, _)| *file == ino).map(|(_, hint)| hint)
    }

    pub(super) fn note(&mut self, ino: Ino, hint: Hint) {
        self.0[Self::index(ino)] = Some((ino, hint));
    }
}

impl LockClient<'_> {
    /// Handles a grant of a group that does not cover the `excluded` inodes.
    pub fn handle_partial_grant(
        &mut self,
        now: Instant,
        term: Term,
        grant: &ToClient,
        excluded: &Exclusions,
    ) -> Result<Reply, Violation> {
        let ToClient::Grant { name, .. } = grant else { return Err(Violation::Unsolicited) };
        let (Scope::Group(_), Some(slot)) = (name.scope(), self.table.find(name)) else {
            return Err(Violation::Unsolicited);
        };
        let is_upgrade = self.locks[slot as usize].mode != Mode::Null;
        let reply = self.handle_message(now, term, grant)?;
        mutant!(ExclusionsIgnored => return Ok(reply));
        if !is_upgrade {
            self.excluded[slot as usize] = *excluded;
        }
        Ok(reply)
    }

    /// Wakes the operations that wait for the lock of an inode in this group. They stay queued.
    pub(super) fn wake_inode_waiters(&mut self, group: &LockName) {
        for op in 0..self.ops.len() {
            let waits = self.ops[op].waits;
            let name = (waits != NONE).then(|| self.holds[waits as usize].name);
            if name.is_some_and(|name| name.is_single() && name.widened() == *group) {
                mutant!(InodeWaiterNotWoken => continue);
                self.ops[op].result = Ok(());
                self.ready.include(&mut self.in_ready, op as u32);
            }
        }
    }

    /// The slot of a lock that is held.
    fn held(&self, name: &LockName) -> Option<usize> {
        let slot = self.table.find(name)? as usize;
        (self.locks[slot].mode != Mode::Null).then_some(slot)
    }

    /// The held lock that covers an inode. If there is none, a lock that is not held.
    #[must_use]
    pub fn lock_of(&self, ino: Ino) -> LockName {
        let group = LockName::inode(ino);
        match self.held(&group) {
            Some(slot) if !self.excluded[slot].contains(ino) => group,
            Some(_) | None => LockName::single(ino),
        }
    }

    /// The lock that an operation should acquire for an inode. A grant can change the result, so
    /// the operation asks again after each wait. `may_narrow` lets it request a new inode lock.
    #[must_use]
    pub fn lock_for(
        &self,
        op: OpId,
        (ino, mode): (Ino, Mode),
        class: Class,
        may_narrow: bool,
    ) -> LockName {
        let (group, single) = (LockName::inode(ino), LockName::single(ino));
        if let Some(slot) = self.held(&group) {
            if self.excluded[slot].contains(ino) {
                return single;
            }
            let is_used = |index: u32| {
                let hold = &self.holds[index as usize];
                hold.state == HoldState::Using && hold.mode.covers(mode)
            };
            let stays_apart = class == Class::Pages && self.hints.of(ino) == Some(Hint::PagesApart);
            if self.locks[slot].admits(mode, class) && !stays_apart
                || self.find_hold(op, &group).is_some_and(is_used)
            {
                return group;
            }
        }
        let is_separate = match self.hints.of(ino) {
            Some(Hint::Separate) => true,
            Some(Hint::PagesApart) => may_narrow || class == Class::Pages,
            Some(Hint::Waited | Hint::PagesInGroup) => may_narrow,
            None => false,
        };
        if is_separate || self.table.find(&single).is_some() { single } else { group }
    }

    /// Records that a writer of this regular file has waited for the lock of its group.
    pub fn note_group_wait(&mut self, ino: Ino) {
        self.hints.note(ino, self.hints.of(ino).unwrap_or(Hint::Waited));
    }

    /// Whether the group's lock covers this file, and one of its own has not been refused.
    #[must_use]
    pub fn may_separate_pages(&self, ino: Ino) -> bool {
        !self.lock_of(ino).is_single() && self.hints.of(ino) != Some(Hint::PagesInGroup)
    }

    /// Makes the page reads of this regular file request its own lock.
    pub fn separate_pages(&mut self, ino: Ino) {
        self.hints.note(ino, Hint::PagesApart);
    }

    /// Makes them use the group again, after a refusal. Returns whether that is a change.
    pub fn keep_pages_in_group(&mut self, ino: Ino) -> bool {
        let was_apart = self.hints.of(ino) == Some(Hint::PagesApart);
        if was_apart {
            self.hints.note(ino, Hint::PagesInGroup);
        }
        was_apart
    }

    /// The inodes that a held lock excludes.
    #[must_use]
    pub fn exclusions(&self, name: &LockName) -> Exclusions {
        self.held(name).map_or(Exclusions::NONE, |slot| self.excluded[slot])
    }

    /// The key ranges that a held lock covers, in ascending order.
    pub fn spans(&self, name: &LockName) -> impl Iterator<Item = KeyRange> + use<> {
        let all = name.range();
        let holes = self.exclusions(name).inodes(Ino(all.first().first)).map(KeyRange::inode);
        let mut from = Some(all.first());
        holes.map(Some).chain([None]).filter_map(move |hole| {
            let first = core::mem::replace(&mut from, hole.and_then(|hole| hole.last().next()))?;
            KeyRange::new(first, hole.map_or(Some(all.last()), |hole| hole.first().prev())?)
        })
    }

    /// The keys of an inode and of its neighbours, as far as [its lock](Self::lock_of) covers them.
    #[must_use]
    pub fn span(&self, ino: Ino) -> KeyRange {
        let keys = KeyRange::inode(ino);
        self.spans(&self.lock_of(ino)).find(|span| span.covers(&keys)).unwrap_or(keys)
    }

    /// Saves the exclusions of a lock, after the lock itself.
    pub(super) fn save_exclusions(&self, name: &LockName, sink: &mut Sink<'_>) {
        mutant!(ReloadForgetsExclusions => return);
        let excluded = self.exclusions(name);
        if excluded != Exclusions::NONE {
            sink(Record::Exclusions { first: Ino(name.start().first), bits: excluded.0 });
        }
    }

    /// Restores the exclusions of the group with this first inode.
    pub(super) fn restore_exclusions(
        &mut self,
        first: Ino,
        excluded: &Exclusions,
    ) -> Result<(), RestoreError> {
        let slot = self.held(&LockName::inode(first)).ok_or(RestoreError::Invalid)?;
        self.excluded[slot] = *excluded;
        Ok(())
    }
}
