//! The kernel's dentry and attribute caches: TTLs and invalidation.
//!
//! # Invariants
//!
//! * A cache hit is recorded in the history like a request. It begins and ends at once.
//! * A local change drops the inode's cached attributes. Replies to requests sent before the change
//!   are not cached.
//! * A renamed dentry keeps its expiry time.
//! * Invalidating a directory's dentries takes its lock exclusively, as a change of names does. It
//!   begins only after every earlier reply has been applied by its process.

use super::sema::Hold;
use super::{Kernel, Pid, Stage, State};
use crate::model::Done;
use crate::sim::platform::Platform;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, RenameMode, Reply, Valid};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Recall;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The kernel rounds a nonzero attribute TTL up by at most this much.
const TICKS: Duration = Duration::from_millis(8);

/// A name in a directory.
pub(super) type Place = (Ino, NameBuf);

/// The caching information of a reply.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Heard {
    pub(super) valid: Valid,
    /// The value of the local change counter when the request was sent.
    pub(super) asked: u64,
}

#[derive(Debug, Clone, Copy)]
struct Name {
    /// `None` for a negative dentry.
    ino: Option<Ino>,
    until: Instant,
}

/// An invalidation in progress.
#[derive(Debug)]
struct Forgetting {
    recall: Recall,
    /// Requests whose replies have arrived but have not been applied.
    unapplied: Vec<u64>,
    /// Directories whose dentries remain to be invalidated.
    dirs: Vec<Ino>,
    /// The ticket for the lock of the last directory in `dirs`.
    ticket: Option<u64>,
}

/// The cached dentries and attributes.
#[derive(Debug, Default)]
pub(super) struct KernelCache {
    now: Instant,
    names: BTreeMap<Place, Name>,
    attributes: BTreeMap<Ino, (Attr, Instant)>,
    /// The local change counter, and its value at each inode's last change.
    changes: u64,
    changed: BTreeMap<Ino, u64>,
    invalidations: Vec<Forgetting>,
    /// The last reply that each process received.
    last_reply: BTreeMap<Pid, Heard>,
}

impl KernelCache {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn hear(&mut self, pid: Pid, info: Heard) {
        self.last_reply.insert(pid, info);
    }

    fn change(&mut self, ino: Ino) {
        self.changes += 1;
        self.changed.insert(ino, self.changes);
        self.attributes.remove(&ino);
    }

    fn attributes(&self, ino: Ino) -> Option<Attr> {
        let (attr, until) = self.attributes.get(&ino)?;
        (*until > self.now).then_some(*attr)
    }

    /// Drops the negative dentries of a directory that leaves the inode cache.
    pub(super) fn evict(&mut self, dir: Ino) {
        self.names.retain(|(parent, _), _| *parent != dir);
    }

    pub(super) fn is_forgetting(&self) -> bool {
        !self.invalidations.is_empty()
    }
}

impl State {
    /// The cached result of a lookup, if it is valid.
    fn believed(&self, place: &Place) -> Option<Option<Attr>> {
        let name = self.cache.names.get(place).filter(|name| name.until > self.cache.now)?;
        if self.names.get(place).copied() != name.ino {
            return None;
        }
        match name.ino {
            Some(ino) => self.cache.attributes(ino).map(Some),
            None => Some(None),
        }
    }

    /// Caches the result of a process's lookup for the TTL of its reply.
    pub(super) fn believe_name(&mut self, pid: Pid, place: &Place, attr: Option<&Attr>) {
        let Heard { valid, .. } = self.cache.last_reply.get(&pid).copied().unwrap_or_default();
        let until = self.cache.now.plus(valid.names);
        let name = Name { ino: attr.map(|attr| attr.ino), until };
        self.cache.names.insert(place.clone(), name);
        attr.into_iter().for_each(|attr| self.believe_attributes(pid, attr));
    }

    pub(super) fn believe_attributes(&mut self, pid: Pid, attr: &Attr) {
        let cache = &mut self.cache;
        let Heard { valid, asked } = cache.last_reply.get(&pid).copied().unwrap_or_default();
        cache.attributes.remove(&attr.ino);
        if cache.changed.get(&attr.ino).is_none_or(|change| *change <= asked) {
            let holds = valid.of(attr);
            let ticks = if holds.is_zero() { Duration::ZERO } else { TICKS };
            cache.attributes.insert(attr.ino, (*attr, cache.now.plus(holds + ticks)));
        }
    }

    /// Updates cached dentries after a request changed names. The calling process caches the reply
    /// later.
    fn change_names(&mut self, op: &Op) {
        match op {
            Op::Create { dir, name, .. }
            | Op::Mkdir { dir, name, .. }
            | Op::Mknod { dir, name, .. }
            | Op::Symlink { dir, name }
            | Op::Link { dir, name, .. }
            | Op::Unlink { dir, name }
            | Op::Rmdir { dir, name } => drop(self.cache.names.remove(&(*dir, name.clone()))),
            Op::Rename { dir, name, to_dir, to_name, mode } => {
                let (from, to) = ((*dir, name.clone()), (*to_dir, to_name.clone()));
                self.move_belief(&from, &to, *mode == RenameMode::Exchange);
            }
            _ => {}
        }
    }

    /// Moves a cached dentry, or exchanges two.
    fn move_belief(&mut self, from: &Place, to: &Place, exchange: bool) {
        let names = &mut self.cache.names;
        let (moved, other) = (names.remove(from), names.remove(to));
        names.extend(moved.map(|name| (to.clone(), name)));
        names.extend(other.filter(|_| exchange).map(|name| (from.clone(), name)));
    }

    /// Drops the cached attributes and dentries that a completed request may have changed.
    pub(super) fn note_changes(&mut self, op: &Op, result: &Result<Done, OpError>) {
        let child = |dir: &Ino, name: &NameBuf| self.names.get(&(*dir, name.clone())).copied();
        let changed = match op {
            Op::Write { ino, .. }
            | Op::Fallocate { ino, .. }
            | Op::Setattr { ino, .. }
            | Op::Setxattr { ino, .. }
            | Op::Removexattr { ino, .. }
            | Op::Release { ino, .. }
            | Op::Open { ino, .. } => [Some(*ino), None, None, None],
            Op::Link { ino, dir, .. } => [Some(*ino), Some(*dir), None, None],
            Op::Mkdir { dir, .. } | Op::Mknod { dir, .. } | Op::Symlink { dir, .. } => {
                [Some(*dir), None, None, None]
            }
            Op::Create { dir, .. } => {
                let made = match result {
                    Ok(Done { reply: Reply::Created(attr, _), .. }) => Some(attr.ino),
                    _ => None,
                };
                [Some(*dir), made, None, None]
            }
            Op::Unlink { dir, name } | Op::Rmdir { dir, name } => {
                [Some(*dir), child(dir, name), None, None]
            }
            Op::Rename { dir, name, to_dir, to_name, .. } => {
                [Some(*dir), Some(*to_dir), child(dir, name), child(to_dir, to_name)]
            }
            _ => [None; 4],
        };
        changed.into_iter().flatten().for_each(|ino| self.cache.change(ino));
        if result.is_ok() {
            self.change_names(op);
        }
    }

    /// Advances the pending invalidations.
    pub(super) fn forget(&mut self, platform: &mut Platform, now: Instant) {
        while let Some(recall) = platform.recalls.pop_front() {
            let is_applied = |stage: &Stage| !matches!(stage, Stage::Answered(_));
            let unapplied = self.requests.iter().filter(|(_, request)| !is_applied(&request.stage));
            let unapplied = unapplied.map(|(id, _)| *id).collect();
            self.cache.invalidations.push(Forgetting {
                recall,
                unapplied,
                dirs: Vec::new(),
                ticket: None,
            });
        }
        for mut pending in std::mem::take(&mut self.cache.invalidations) {
            if self.is_forgotten(&mut pending) {
                platform.mount.forgotten(now, &pending.recall);
                continue;
            }
            if pending.recall.names && pending.unapplied.is_empty() {
                platform.mount.heard(now, &pending.recall);
            }
            self.cache.invalidations.push(pending);
        }
    }

    /// Cancels all invalidations, because the connection was aborted.
    pub(super) fn end_forgetting(&mut self) {
        for Forgetting { dirs, ticket, .. } in std::mem::take(&mut self.cache.invalidations) {
            if let (Some(dir), Some(ticket)) = (dirs.last(), ticket) {
                self.inode(*dir).sema.give_up(ticket);
            }
        }
    }

    fn dirs_under(&self, lock: &LockName) -> Vec<Ino> {
        let mut dirs: Vec<Ino> = self.cache.names.keys().map(|(dir, _)| *dir).collect();
        dirs.dedup();
        dirs.retain(|dir| LockName::inode(*dir) == *lock && (*dir == ROOT || self.knows(*dir)));
        dirs
    }

    fn knows(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Invalidates as much as possible without blocking. Returns whether the invalidation is
    /// complete.
    fn is_forgotten(&mut self, pending: &mut Forgetting) -> bool {
        pending.unapplied.retain(|id| self.requests.contains_key(id));
        if !pending.unapplied.is_empty() {
            return false;
        }
        if pending.ticket.is_none() && pending.recall.names {
            pending.dirs = self.dirs_under(&pending.recall.name);
        }
        while let Some(dir) = pending.dirs.last().copied() {
            let ticket = pending.ticket.unwrap_or_else(|| {
                self.ids += 1;
                let ticket = self.ids;
                self.inode(dir).sema.wait(ticket, Hold::Exclusive);
                ticket
            });
            pending.ticket = Some(ticket);
            if !self.inode(dir).sema.enter(ticket) {
                return false;
            }
            self.cache.names.retain(|(at, _), _| *at != dir);
            self.inode(dir).sema.leave(Hold::Exclusive);
            self.moves.note();
            pending.ticket = None;
            pending.dirs.pop();
        }
        self.cache.attributes.retain(|ino, _| LockName::inode(*ino) != pending.recall.name);
        true
    }
}

impl Kernel {
    /// Sets the kernel's clock.
    pub fn set_clock(&self, now: Instant) {
        self.0.borrow_mut().cache.now = now;
    }

    /// Serves a lookup from the cache, if the dentry and the attributes are valid.
    pub(super) fn look(&self, round: Option<u32>, place: &Place) -> Option<Option<Attr>> {
        let found = self.0.borrow().believed(place)?;
        let result = found.map(|attr| Reply::Entry(attr).into()).ok_or(OpError::NotFound);
        let (dir, name) = place.clone();
        let round = round.filter(|_| dir != ROOT);
        self.note_look(round, &Op::Lookup { dir, name }, &result);
        Some(found)
    }

    /// Serves a getattr from the cache, if the attributes are valid.
    pub(super) fn look_at(&self, round: Option<u32>, ino: Ino) -> Option<Attr> {
        let attr = self.0.borrow().cache.attributes(ino)?;
        self.note_look(round, &Op::Getattr { ino }, &Ok(Reply::Attr(attr).into()));
        Some(attr)
    }

    fn note_look(&self, round: Option<u32>, op: &Op, result: &Result<Done, OpError>) {
        let state = &mut *self.0.borrow_mut();
        state.counts.believed += 1;
        let mut history = state.history.borrow_mut();
        let now = history.time();
        let ticket =
            round.and_then(|round| history.begin(round, state.instance, op, &[], now, None));
        ticket.into_iter().for_each(|ticket| history.end(ticket, Some(result)));
    }
}
