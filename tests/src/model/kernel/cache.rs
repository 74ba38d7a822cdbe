//! The kernel's dentry and attribute caches: TTLs and invalidation.
//!
//! # Invariants
//!
//! * A cache hit is recorded in the history like a request. It begins and ends at once.
//! * A local change drops the inode's cached attributes. Replies to requests sent before the change
//!   are not cached.
//! * A removal or rename changes the inodes that its process has looked up, even if their dentries
//!   were dropped since. In Linux, the call holds references to those dentries.
//! * A renamed dentry keeps its expiry time.
//! * Invalidating a directory's dentries takes its lock exclusively, as a change of names does. It
//!   begins only after every earlier reply has been applied by its process.

use super::sema::RwMode;
use super::{Kernel, Pid, Stage, State};
use crate::model::OpOutput;
use crate::sim::platform::Platform;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, RenameMode, Reply, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::{Invalidation, cache_lifetime};
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The kernel rounds a nonzero attribute TTL up by at most this much.
const TTL_ROUNDING: Duration = Duration::from_millis(8);

/// A name in a directory.
pub(super) type DentryKey = (Ino, NameBuf);

/// The caching information of a reply.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReplyCacheInfo {
    pub(super) ttl: ReplyTtl,
    /// The value of the local change counter when the request was sent.
    pub(super) changes_at_send: u64,
}

#[derive(Debug, Clone, Copy)]
struct Dentry {
    /// `None` for a negative dentry.
    ino: Option<Ino>,
    until: Instant,
}

/// An invalidation in progress.
#[derive(Debug)]
struct PendingInvalidation {
    invalidation: Invalidation,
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
    names: BTreeMap<DentryKey, Dentry>,
    attributes: BTreeMap<Ino, (Attr, Instant)>,
    /// The local change counter, and its value at each inode's last change.
    changes: u64,
    changed: BTreeMap<Ino, u64>,
    invalidations: Vec<PendingInvalidation>,
    /// The invalidations that were in progress when the connection was aborted.
    failed: Vec<Invalidation>,
    /// The last reply that each process received.
    last_reply: BTreeMap<Pid, ReplyCacheInfo>,
}

impl KernelCache {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn set_last_reply(&mut self, pid: Pid, info: ReplyCacheInfo) {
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

    pub(super) fn is_invalidating(&self) -> bool {
        !self.invalidations.is_empty()
    }
}

impl State {
    /// The cached result of a lookup, if it is valid.
    fn cached_lookup(&self, place: &DentryKey) -> Option<Option<Attr>> {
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
    pub(super) fn cache_name(&mut self, pid: Pid, place: &DentryKey, attr: Option<&Attr>) {
        let ReplyCacheInfo { ttl, .. } =
            self.cache.last_reply.get(&pid).copied().unwrap_or_default();
        let until = self.cache.now.plus(ttl.names);
        let name = Dentry { ino: attr.map(|attr| attr.ino), until };
        self.cache.names.insert(place.clone(), name);
        attr.into_iter().for_each(|attr| self.cache_attributes(pid, attr));
    }

    pub(super) fn cache_attributes(&mut self, pid: Pid, attr: &Attr) {
        let cache = &mut self.cache;
        let ReplyCacheInfo { ttl, changes_at_send } =
            cache.last_reply.get(&pid).copied().unwrap_or_default();
        cache.attributes.remove(&attr.ino);
        if cache.changed.get(&attr.ino).is_none_or(|change| *change <= changes_at_send) {
            let holds = ttl.for_attr(attr);
            let ticks = if holds.is_zero() { Duration::ZERO } else { TTL_ROUNDING };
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
                self.move_dentry(&from, &to, *mode == RenameMode::Exchange);
            }
            _ => {}
        }
    }

    /// Moves a cached dentry, or exchanges two.
    fn move_dentry(&mut self, from: &DentryKey, to: &DentryKey, exchange: bool) {
        let names = &mut self.cache.names;
        let (moved, other) = (names.remove(from), names.remove(to));
        names.extend(moved.map(|name| (to.clone(), name)));
        names.extend(other.filter(|_| exchange).map(|name| (from.clone(), name)));
    }

    /// Drops the cached attributes and dentries that a completed request may have changed.
    pub(super) fn note_changes(
        &mut self,
        op: &Op,
        children: &[Ino],
        result: &Result<OpOutput, OpError>,
    ) {
        let changed = match op {
            Op::Write { ino, .. }
            | Op::Fallocate { ino, .. }
            | Op::Setattr { ino, .. }
            | Op::Setxattr { ino, .. }
            | Op::Removexattr { ino, .. }
            | Op::Release { ino, .. }
            | Op::Open { ino, .. } => [Some(*ino), None],
            Op::Link { ino, dir, .. } => [Some(*ino), Some(*dir)],
            Op::Mkdir { dir, .. }
            | Op::Mknod { dir, .. }
            | Op::Symlink { dir, .. }
            | Op::Unlink { dir, .. }
            | Op::Rmdir { dir, .. } => [Some(*dir), None],
            Op::Create { dir, .. } => {
                let made = match result {
                    Ok(OpOutput { reply: Reply::Created(attr, _), .. }) => Some(attr.ino),
                    _ => None,
                };
                [Some(*dir), made]
            }
            Op::Rename { dir, to_dir, .. } => [Some(*dir), Some(*to_dir)],
            _ => [None; 2],
        };
        changed.iter().flatten().chain(children).for_each(|ino| self.cache.change(*ino));
        if result.is_ok() {
            self.change_names(op);
        }
    }

    /// Advances the pending invalidations.
    pub(super) fn drive_invalidations(&mut self, platform: &mut Platform, now: Instant) {
        while let Some(invalidation) = platform.invalidations.pop_front() {
            let is_applied = |stage: &Stage| !matches!(stage, Stage::Answered(_));
            let unapplied = self.requests.iter().filter(|(_, request)| !is_applied(&request.stage));
            let unapplied = unapplied.map(|(id, _)| *id).collect();
            self.cache.invalidations.push(PendingInvalidation {
                invalidation,
                unapplied,
                dirs: Vec::new(),
                ticket: None,
            });
        }
        for mut pending in std::mem::take(&mut self.cache.invalidations) {
            if self.try_invalidate(&mut pending) {
                platform.mount.invalidated(now, &pending.invalidation);
                continue;
            }
            if pending.invalidation.includes_entries && pending.unapplied.is_empty() {
                platform.mount.replies_applied(now, &pending.invalidation);
            }
            self.cache.invalidations.push(pending);
        }
    }

    /// Makes all invalidations fail, because the connection was aborted.
    pub(super) fn cancel_invalidations(&mut self) {
        for PendingInvalidation { invalidation, dirs, ticket, .. } in
            std::mem::take(&mut self.cache.invalidations)
        {
            self.cache.failed.push(invalidation);
            if let (Some(dir), Some(ticket)) = (dirs.last(), ticket) {
                self.inode(*dir).sema.cancel(ticket);
            }
        }
    }

    /// Completes the invalidations of an aborted connection once every TTL has expired, as a mount
    /// does when its notifications fail.
    pub(super) fn end_failed_invalidations(&mut self, platform: &mut Platform, now: Instant) {
        if now >= self.cache.now.plus(cache_lifetime(platform.mount.config().timing.lease)) {
            self.cache.failed.extend(platform.invalidations.drain(..));
            self.cache.failed.drain(..).for_each(|it| platform.mount.invalidated(now, &it));
        }
    }

    /// Whether an invalidation has failed, and is not complete.
    pub(super) fn has_failed_invalidations(&self) -> bool {
        !self.cache.failed.is_empty()
    }

    fn dirs_under(&self, invalidation: &Invalidation) -> Vec<Ino> {
        let mut dirs: Vec<Ino> = self.cache.names.keys().map(|(dir, _)| *dir).collect();
        dirs.dedup();
        dirs.retain(|dir| invalidation.covers(*dir) && (*dir == ROOT || self.has_inode(*dir)));
        dirs
    }

    fn has_inode(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Invalidates as much as possible without blocking. Returns whether the invalidation is
    /// complete.
    fn try_invalidate(&mut self, pending: &mut PendingInvalidation) -> bool {
        pending.unapplied.retain(|id| self.requests.contains_key(id));
        if !pending.unapplied.is_empty() {
            return false;
        }
        if pending.ticket.is_none() && pending.invalidation.includes_entries {
            pending.dirs = self.dirs_under(&pending.invalidation);
        }
        while let Some(dir) = pending.dirs.last().copied() {
            let ticket = pending.ticket.unwrap_or_else(|| {
                self.ids += 1;
                let ticket = self.ids;
                self.inode(dir).sema.enqueue(ticket, RwMode::Exclusive);
                ticket
            });
            pending.ticket = Some(ticket);
            if !self.inode(dir).sema.try_acquire(ticket) {
                return false;
            }
            self.cache.names.retain(|(at, _), _| *at != dir);
            self.inode(dir).sema.release(RwMode::Exclusive);
            self.progress.note();
            pending.ticket = None;
            pending.dirs.pop();
        }
        self.cache.attributes.retain(|ino, _| !pending.invalidation.covers(*ino));
        true
    }
}

impl Kernel {
    /// Sets the kernel's clock.
    pub fn set_clock(&self, now: Instant) {
        self.0.borrow_mut().cache.now = now;
    }

    /// Serves a lookup from the cache, if the dentry and the attributes are valid.
    pub(super) fn lookup_cached(
        &self,
        round: Option<u32>,
        place: &DentryKey,
    ) -> Option<Option<Attr>> {
        let found = self.0.borrow().cached_lookup(place)?;
        let result = found.map(|attr| Reply::Entry(attr).into()).ok_or(OpError::NotFound);
        let (dir, name) = place.clone();
        let round = round.filter(|_| dir != ROOT);
        self.record_cache_hit(round, &Op::Lookup { dir, name }, &result);
        Some(found)
    }

    /// Serves a getattr from the cache, if the attributes are valid.
    pub(super) fn getattr_cached(&self, round: Option<u32>, ino: Ino) -> Option<Attr> {
        let attr = self.0.borrow().cache.attributes(ino)?;
        self.record_cache_hit(round, &Op::Getattr { ino }, &Ok(Reply::Attr(attr).into()));
        Some(attr)
    }

    fn record_cache_hit(&self, round: Option<u32>, op: &Op, result: &Result<OpOutput, OpError>) {
        let state = &mut *self.0.borrow_mut();
        state.counts.cache_hits += 1;
        let mut history = state.history.borrow_mut();
        let now = history.time();
        let ticket =
            round.and_then(|round| history.begin(round, state.instance, op, &[], now, None));
        ticket.into_iter().for_each(|ticket| history.end(ticket, Some(result)));
    }
}
