//! The kernel's caches of dentries, attributes and ACLs.
//!
//! # Invariants
//!
//! * A cache hit is recorded in the history like a request. It begins and ends at once.
//! * A local change drops the inode's cached attributes. Replies to requests sent before the change
//!   are not cached.
//! * Attributes are also discarded if the inode's version has changed since the request was sent,
//!   or while a truncation is in flight. An inode that is not cached has no version, and the
//!   replies to LINK and SETATTR are never discarded.
//! * A removal or rename changes the inodes that its process has looked up, even if their dentries
//!   were dropped since. In Linux, the call holds references to those dentries.
//! * A renamed dentry keeps its expiry time, and a revalidation renews it wherever it has moved.
//! * An ACL has no TTL. It is dropped by an invalidation, before GETATTR and by a revalidation, but
//!   not when a new name leads to the inode.

use super::{Inode, Kernel, Pid, STALL_MAX, State};
use crate::model::OpOutput;
use crate::sim::rng::Chance;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::Mount;
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, RenameMode, Reply, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_hal::Instant;
use outrider_hosted::fuse::Caching;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The kernel rounds a nonzero TTL up by at most this much.
const TTL_ROUNDING: Duration = Duration::from_millis(8);

/// A name in a directory.
pub(super) type DentryKey = (Ino, NameBuf);

/// The caching information of a reply.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReplyCacheInfo {
    pub(super) ttl: ReplyTtl,
    /// Its use of the page cache, if it opens or lists.
    pub(super) caching: Option<Caching>,
    /// When the mount wrote it.
    pub(super) written: Instant,
    /// The newest version that it is known to include.
    version: u64,
    is_never_discarded: bool,
}

#[derive(Debug)]
pub(super) struct Dentry {
    /// `None` for a negative dentry.
    ino: Option<Ino>,
    pub(super) until: Cell<Instant>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Acl {
    #[default]
    NotCached,
    /// This process is reading it, and caches it unless this mark is removed meanwhile.
    Requested(Pid),
    Cached(Vec<u8>),
}

/// What is cached of one inode.
#[derive(Debug, Default)]
pub(super) struct CachedInode {
    /// The last attributes that were applied, however old.
    pub(super) attr: Option<Attr>,
    until: Instant,
    version: u64,
    /// The size up to which pages are read. Writes and short page reads change it too.
    pub(super) size: u64,
    pub(super) acl: Acl,
    /// The size that a truncation or an allocation in flight asks for.
    pub(super) resizing_to: Option<u64>,
}

/// The expiry times of dentries, and the versions of attributes.
#[derive(Debug, Default)]
pub(super) struct KernelCache {
    names: BTreeMap<DentryKey, Rc<Dentry>>,
    version: u64,
    /// The version of each inode's last local change.
    changed: BTreeMap<Ino, u64>,
}

impl KernelCache {
    pub(super) fn on_request(&self) -> ReplyCacheInfo {
        ReplyCacheInfo { version: self.version, ..ReplyCacheInfo::default() }
    }

    /// The dentry of this name, if it leads to this inode.
    pub(super) fn dentry(&self, key: &DentryKey, ino: Option<Ino>) -> Option<Rc<Dentry>> {
        self.names.get(key).filter(|dentry| dentry.ino == ino).cloned()
    }

    /// Expires a dentry. Returns whether there is one.
    pub(super) fn expire(&self, key: &DentryKey) -> bool {
        self.names.get(key).map(|dentry| dentry.until.take()).is_some()
    }

    /// Drops a dentry, so that a revalidation in progress renews one that no walk finds.
    pub(super) fn unhash(&mut self, key: &DentryKey) -> bool {
        self.names.remove(key).is_some()
    }

    /// Drops a dentry, unless it is being revalidated. Returns whether it did.
    pub(super) fn reclaim(&mut self, key: &DentryKey) -> bool {
        self.names.get(key).is_some_and(|dentry| Rc::strong_count(dentry) == 1)
            && self.names.remove(key).is_some()
    }

    /// Drops the negative dentries of a directory that leaves the inode cache.
    pub(super) fn evict(&mut self, dir: Ino) {
        self.names.retain(|(parent, _), _| *parent != dir);
    }

    fn is_changed_since(&self, ino: Ino, reply: &ReplyCacheInfo) -> bool {
        self.changed.get(&ino).is_some_and(|change| *change > reply.version)
    }
}

impl State {
    fn has_starved_threads(&self) -> bool {
        self.behaviour.starves != Chance::default()
    }

    /// When a TTL of this reply ends. Where no thread starves, a reply can only be that late
    /// because its whole host was paused, and it is not cached.
    pub(super) fn expiry(&self, reply: &ReplyCacheInfo, ttl: Duration) -> Instant {
        let is_late = self.now.since(reply.written) > 3 * STALL_MAX;
        match ttl.is_zero() || (is_late && !self.has_starved_threads()) {
            true => Instant(0),
            false => self.now.plus(ttl + TTL_ROUNDING),
        }
    }

    /// Caches the result of a lookup for the TTL of its reply.
    pub(super) fn cache_name(&mut self, reply: &ReplyCacheInfo, key: DentryKey, ino: Option<Ino>) {
        let until = self.expiry(reply, reply.ttl.names);
        match self.cache.dentry(&key, ino) {
            Some(dentry) => dentry.until.set(until),
            None => {
                drop(self.cache.names.insert(key, Rc::new(Dentry { ino, until: until.into() })));
            }
        }
    }

    /// Applies the attributes of a reply. Returns whether they have a new `mtime`.
    pub(super) fn cache_attributes(&mut self, reply: &ReplyCacheInfo, attr: &Attr) -> bool {
        self.cache.version += 1;
        let (version, is_outdated) =
            (self.cache.version, self.cache.is_changed_since(attr.ino, reply));
        let until = self.expiry(reply, reply.ttl.for_attr(attr));
        let has_starved_threads = self.has_starved_threads();
        let cached = &mut self.inode(attr.ino).cached;
        if cached.attr.is_none() {
            cached.size = attr.size;
        }
        let old = *cached.attr.get_or_insert(*attr);
        let is_discarded =
            is_outdated || cached.version > reply.version || cached.resizing_to.is_some();
        if is_discarded && !reply.is_never_discarded {
            return false;
        }
        // Since Linux 6.6 such a reply then gets no TTL. Earlier kernels can keep a starved one.
        let is_outdated = is_outdated || is_discarded && has_starved_threads;
        (cached.attr, cached.version, cached.size) = (Some(*attr), version, attr.size);
        cached.until = if is_outdated { Instant(0) } else { until };
        old.mtime != attr.mtime
    }

    /// Sets a file's size after a local change, and invalidates its attributes.
    pub(super) fn resize(&mut self, ino: Ino, size: impl FnOnce(u64) -> u64) {
        self.cache.version += 1;
        let version = self.cache.version;
        let cached = &mut self.inode(ino).cached;
        (cached.size, cached.version, cached.until) = (size(cached.size), version, Instant(0));
    }

    /// Lowers a file's size to the end of a short reply, unless its attributes were touched since
    /// the request.
    pub(super) fn apply_short_read(&mut self, ino: Ino, reply: &ReplyCacheInfo, end: u64) {
        self.cache.version += 1;
        let version = self.cache.version;
        let cached = &mut self.inode(ino).cached;
        if cached.version <= reply.version && cached.resizing_to.is_none() && end < cached.size {
            (cached.size, cached.version) = (end, version);
        }
    }

    /// Invalidates the attributes and the ACL of an inode. Returns whether it is cached.
    pub(super) fn invalidate(&mut self, ino: Ino) -> bool {
        let Some(Inode { cached, .. }) = self.inodes.get_mut(&ino) else { return false };
        self.cache.version += 1;
        (cached.version, cached.until, cached.acl) =
            (self.cache.version, Instant(0), Acl::NotCached);
        true
    }

    /// Checks that the mount's locks cover everything that the kernel would use.
    pub(super) fn check_caches(&self, now: Instant, mount: &Mount<'_>) -> Result<(), String> {
        for (key, dentry) in self.cache.names.iter().filter(|(_, it)| it.until.get() > now) {
            // A starved thread can renew an entry, but a walk needs the directory's attributes too.
            let is_guarded = self.has_starved_threads()
                && self.inodes.get(&key.0).is_none_or(|dir| dir.cached.until <= now);
            let is_reachable = !is_guarded && self.names.get(key).copied() == dentry.ino;
            if is_reachable && !mount.lock_mode(key.0).reads() {
                return Err(format!("the entry {key:?} is cached without its lock"));
            }
        }
        for (ino, Inode { cached, listing, .. }) in &self.inodes {
            if cached.until > now && !mount.lock_mode(*ino).reads() {
                return Err(format!("attributes of {ino:?} are cached without their lock"));
            }
            if matches!(cached.acl, Acl::Cached(_)) && !mount.lock_mode(*ino).reads() {
                return Err(format!("the ACL of {ino:?} is cached without its lock"));
            }
            if listing.is_usable()
                && !mount.locks().any(|it| it.name == LockName::inode(*ino) && it.mode.reads())
            {
                return Err(format!("the listing of {ino:?} is cached without its lock"));
            }
        }
        self.pages.check(mount)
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

    /// Drops what a completed request may have changed.
    pub(super) fn note_changes(&mut self, id: u64, result: &Result<OpOutput, OpError>) {
        let request = &self.requests[&id];
        let (op, children, mut reply) =
            (&request.call.op.clone(), request.children.clone(), request.cache_info);
        let changed = match op {
            // Their threads do that, when they apply the reply.
            Op::Write { .. } | Op::Fallocate { .. } | Op::Release { .. } | Op::Open { .. }
                if self.behaviour.reads_pages =>
            {
                [None; 2]
            }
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
        self.cache.version += 1;
        if let Op::Setattr { ino, .. } | Op::Link { ino, .. } = op {
            // The reply includes its own change.
            reply.is_never_discarded = true;
            if !self.cache.is_changed_since(*ino, &reply) {
                reply.version = self.cache.version;
            }
            self.requests.entry(id).and_modify(|request| request.cache_info = reply);
        }
        for ino in changed.into_iter().flatten().chain(children) {
            self.cache.changed.insert(ino, self.cache.version);
            self.inodes.entry(ino).and_modify(|inode| inode.cached.until = Instant(0));
        }
        if let Op::Setattr { ino, .. } | Op::Setxattr { ino, .. } | Op::Removexattr { ino, .. } = op
        {
            self.inodes.entry(*ino).and_modify(|inode| inode.cached.acl = Acl::NotCached);
        }
        if result.is_ok() {
            self.change_names(op);
            for dir in op.changed_dirs().into_iter().flatten() {
                self.inodes.entry(dir).and_modify(|inode| inode.listing.note_change());
            }
        }
    }
}

impl Kernel {
    /// Serves a lookup from the cache, if the dentry is valid. In a round the attributes must be
    /// valid too, because the history has them.
    pub(super) fn lookup_cached(
        &self,
        round: Option<u32>,
        key: &DentryKey,
    ) -> Option<Option<Attr>> {
        let state = self.0.borrow();
        let ino = state.names.get(key).copied();
        state.cache.dentry(key, ino).filter(|dentry| dentry.until.get() > state.now)?;
        let found = match ino.map(|ino| &state.inodes[&ino].cached) {
            Some(it) => Some(it.attr.filter(|_| round.is_none() || it.until > state.now)?),
            None => None,
        };
        drop(state);
        let result = found.map(|attr| Reply::Entry(attr).into()).ok_or(OpError::NotFound);
        let (dir, name) = key.clone();
        self.record_cache_hit(round.filter(|_| dir != ROOT), &Op::Lookup { dir, name }, &result);
        Some(found)
    }

    /// Serves a getattr from the cache, if the attributes are valid.
    pub(super) fn getattr_cached(&self, round: Option<u32>, ino: Ino) -> Option<Attr> {
        let is_valid = |inode: &&Inode| inode.cached.until > self.now();
        let state = self.0.borrow();
        let cached = &state.inodes.get(&ino).filter(is_valid)?.cached;
        let mut attr = cached.attr?;
        if state.behaviour.reads_pages {
            attr.size = cached.size;
        }
        drop(state);

        self.record_cache_hit(round, &Op::Getattr { ino }, &Ok(Reply::Attr(attr).into()));
        Some(attr)
    }

    fn record_cache_hit(&self, round: Option<u32>, op: &Op, result: &Result<OpOutput, OpError>) {
        let state = &mut *self.0.borrow_mut();
        state.counts.borrow_mut().cache_hits += 1;
        let mut history = state.history.borrow_mut();
        let now = history.time();
        let ticket =
            round.and_then(|round| history.begin(round, state.instance, op, &[], now, None));
        ticket.into_iter().for_each(|ticket| history.end(ticket, Some(result)));
    }
}
