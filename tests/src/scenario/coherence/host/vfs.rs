//! A model of the caches in Linux's FUSE client, and of how threads fill them.
//!
//! # Invariants
//!
//! * The calling thread applies a reply, some time after it was written. A TTL starts then.
//! * Attributes are discarded if the inode's version has changed since the request was sent. An
//!   inode that is not cached has no version, and the reply to LINK is never discarded.
//! * They are also discarded while a truncation is in flight, which follows a read of the file's
//!   capabilities. If it extends the file, stat(2) meanwhile shows at most the cached size.
//! * A first LOOKUP, a listing and a change of names hold the directory's lock until they have
//!   applied their reply. The LOOKUP that revalidates an entry holds no lock.
//! * An ACL has no TTL. It is dropped by an invalidation, before GETATTR and by a revalidation, but
//!   not when a new name leads to the inode.
//! * A page is locked while it is read or written back. A new `mtime` drops all pages.
//! * A page is written back through the handle of its file's newest writable mapping.

use super::Host;
use super::readdir::Listing;
use crate::model::OpOutput;
use crate::model::kernel::sema::{RwMode, RwSem};
use crate::model::kernel::threads::until;
use crate::scenario::coherence::CACHE_HITS;
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{
    Attr, EntryReader, Handle, NameBuf, Op, OpError, Reply, ReplyTtl, SetAttr, WriteAt,
    XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::lock::Mode;
use outrider_hal::Instant;
use outrider_hosted::fuse::Notified;
use outrider_hosted::mount::coherence::Kernel;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The kernel rounds a TTL up to ticks of its clock.
const TICKS: Duration = Duration::from_millis(8);

/// The first bytes of a page that must not be written back.
pub(in crate::scenario::coherence) const POISON: &[u8] = b"lost";

/// A directory and a name in it.
pub(in crate::scenario::coherence) type Place = (Ino, NameBuf);

#[derive(Debug)]
struct Dentry {
    /// [`None`] if the name does not exist.
    ino: Option<Ino>,
    expiry: Cell<Instant>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Acl {
    #[default]
    NotCached,
    /// This thread is reading it, and caches it unless this mark is removed meanwhile.
    Requested(u32),
    Cached(Vec<u8>),
}

#[derive(Debug)]
struct Inode {
    attr: Attr,
    expiry: Instant,
    version: u64,
    acl: Acl,
    /// The size that a truncation in flight asks for.
    resizing_to: Option<u64>,
}

#[derive(Debug)]
struct Page {
    /// Empty while it is read.
    data: Vec<u8>,
    is_locked: bool,
    /// The handle through which it was modified.
    dirtied_by: Option<Handle>,
}

/// The caches of one kernel.
#[derive(Debug, Default)]
pub(in crate::scenario::coherence) struct Caches {
    dentries: BTreeMap<Place, Rc<Dentry>>,
    inodes: BTreeMap<Ino, Inode>,
    /// By inode and offset.
    pages: BTreeMap<(Ino, u64), Page>,
    /// The writable mappings that are known, oldest first.
    mappings: Vec<(Ino, Handle)>,
    dir_locks: BTreeMap<Ino, RwSem>,
    /// Counts attribute versions and places in a lock's queue.
    counter: u64,
}

impl Caches {
    /// Whether all that is usable is covered by the mode in which its inode is locked.
    pub(in crate::scenario::coherence) fn check(
        &self,
        now: Instant,
        mode: impl Fn(Ino) -> Mode,
    ) -> Result<(), String> {
        for (place, dentry) in &self.dentries {
            if dentry.expiry.get() > now && !mode(place.0).reads() {
                return Err(format!("the entry {place:?} is cached without its lock"));
            }
        }
        for (ino, inode) in self.inodes.iter().filter(|(ino, _)| !mode(**ino).reads()) {
            if inode.expiry > now {
                return Err(format!("attributes of {ino:?} are cached without their lock"));
            }
            if let Acl::Cached(_) = inode.acl {
                return Err(format!("the ACL of {ino:?} is cached without its lock"));
            }
        }
        for ((ino, _), page) in self.pages.iter().filter(|(_, page)| !page.data.is_empty()) {
            if !mode(*ino).reads() || page.dirtied_by.is_some() && !mode(*ino).writes() {
                return Err(format!("a page of {ino:?} is cached or dirty without its lock"));
            }
        }
        Ok(())
    }

    /// The notification that invalidates attributes and ACLs.
    pub(in crate::scenario::coherence) fn invalidate(&mut self, ino: Ino) -> Notified {
        let version = self.next();
        let Some(inode) = self.inodes.get_mut(&ino) else { return Notified::Unknown };
        (inode.version, inode.expiry, inode.acl) = (version, Instant(0), Acl::NotCached);
        Notified::Invalidated
    }

    /// Reclaims an entry, as under memory pressure.
    pub(in crate::scenario::coherence) fn reclaim_entry(&mut self, place: &Place) {
        if self.dentries.get(place).is_some_and(|dentry| Rc::strong_count(dentry) == 1) {
            self.dentries.remove(place);
        }
    }

    /// Reclaims an inode that no call has a reference to, unless an entry leads to it.
    pub(in crate::scenario::coherence) fn reclaim_inode(&mut self, ino: Ino) {
        if self.dentries.values().all(|dentry| dentry.ino != Some(ino)) {
            self.inodes.remove(&ino);
        }
    }

    pub(in crate::scenario::coherence) fn has_inode(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    pub(in crate::scenario::coherence) fn map(&mut self, ino: Ino, handle: Handle) {
        self.mappings.push((ino, handle));
    }

    pub(in crate::scenario::coherence) fn unmap(&mut self, ino: Ino, handle: Handle) {
        self.mappings.retain(|mapping| *mapping != (ino, handle));
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn forget_acl(&mut self, ino: Ino) {
        self.inodes.entry(ino).and_modify(|inode| inode.acl = Acl::NotCached);
    }

    fn add_dentry(&mut self, place: Place, ino: Option<Ino>, expiry: Instant) {
        match self.dentries.get(&place).filter(|dentry| dentry.ino == ino) {
            Some(dentry) => dentry.expiry.set(expiry),
            None => {
                drop(self.dentries.insert(place, Rc::new(Dentry { ino, expiry: expiry.into() })));
            }
        }
    }
}

/// A directory's inode lock, held.
pub(super) struct DirLock<'h>(&'h Host, Ino, RwMode);

impl Drop for DirLock<'_> {
    fn drop(&mut self) {
        self.0.caches.borrow_mut().dir_locks.entry(self.1).or_default().release(self.2);
        self.0.moves.note();
    }
}

pub(in crate::scenario::coherence) fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

pub(in crate::scenario::coherence) fn acl_name() -> XattrNameBuf {
    XattrNameBuf::parse(AclKind::Access.name().bytes()).expect("a name")
}

impl Host {
    /// Sends a request. Returns when the thread runs again, with the version when it was sent.
    async fn call(&self, thread: u32, op: Op) -> (Result<OpOutput, OpError>, ReplyTtl, u64) {
        let version = self.caches.borrow().counter;
        let (result, ttl) = self.request(thread, op, Vec::new()).await;
        self.preempt().await;
        (result, ttl, version)
    }

    fn expiry(&self, ttl: Duration) -> Instant {
        if ttl.is_zero() { Instant(0) } else { self.now().plus(ttl + TICKS) }
    }

    pub(super) async fn lock_dir(&self, dir: Ino, hold: RwMode) -> DirLock<'_> {
        let ticket = self.caches.borrow_mut().next();
        let with_lock = |act: &dyn Fn(&mut RwSem) -> bool| {
            act(self.caches.borrow_mut().dir_locks.entry(dir).or_default())
        };
        self.caches.borrow_mut().dir_locks.entry(dir).or_default().enqueue(ticket, hold);
        until(|| with_lock(&|lock| lock.try_acquire(ticket)).then_some(())).await;
        self.moves.note();
        DirLock(self, dir, hold)
    }

    /// The notification that expires an entry.
    pub(in crate::scenario::coherence) async fn expire(&self, dir: Ino, name: &[u8]) -> Notified {
        let _lock = self.lock_dir(dir, RwMode::Exclusive).await;
        // A listing also has `.` and `..`, which are no entries.
        let Ok(name) = NameBuf::parse(name) else { return Notified::Unknown };
        let place = (dir, name);
        let expired = self.caches.borrow().dentries.get(&place).map(|at| at.expiry.take());
        expired.map_or(Notified::Unknown, |_| Notified::Invalidated)
    }

    /// Applies attributes that were requested at this version.
    async fn apply(&self, thread: u32, attr: &Attr, ttl: &ReplyTtl, requested: u64) {
        let is_modified = {
            let caches = &mut *self.caches.borrow_mut();
            let (version, expiry) = (caches.next(), self.expiry(ttl.for_attr(attr)));
            let new =
                Inode { attr: *attr, expiry, version: 0, acl: Acl::NotCached, resizing_to: None };
            let inode = caches.inodes.entry(attr.ino).or_insert(new);
            if inode.version > requested || inode.resizing_to.is_some() {
                return;
            }
            let old = std::mem::replace(&mut inode.attr, *attr);
            (inode.version, inode.expiry) = (version, expiry);
            old.mtime != attr.mtime
        };
        if is_modified {
            self.drop_pages(thread, attr.ino, 0..u64::MAX).await;
            self.preempt().await;
        }
    }

    /// Resolves a name.
    pub(in crate::scenario::coherence) async fn lookup(
        &self,
        thread: u32,
        place: &Place,
    ) -> Option<Ino> {
        let op = || Op::Lookup { dir: place.0, name: place.1.clone() };
        let cached = self.caches.borrow().dentries.get(place).cloned();
        if let Some(dentry) = cached {
            if dentry.expiry.get() > self.now() {
                self.log.borrow_mut().count(CACHE_HITS);
                return dentry.ino;
            }
            if dentry.ino.is_some()
                && let (Ok(OpOutput { reply: Reply::Entry(attr), .. }), ttl, version) =
                    self.call(thread, op()).await
                && dentry.ino == Some(attr.ino)
            {
                self.caches.borrow_mut().forget_acl(attr.ino);
                self.apply(thread, &attr, &ttl, version).await;
                // A rename may have moved the entry meanwhile.
                dentry.expiry.set(self.expiry(ttl.names));
                return dentry.ino;
            }
            self.caches.borrow_mut().dentries.retain(|_, other| !Rc::ptr_eq(other, &dentry));
        }
        let _lock = self.lock_dir(place.0, RwMode::Shared).await;
        let (result, ttl, version) = self.call(thread, op()).await;
        self.instantiate(thread, place, &result, &ttl, version).await
    }

    async fn instantiate(
        &self,
        thread: u32,
        place: &Place,
        result: &Result<OpOutput, OpError>,
        ttl: &ReplyTtl,
        version: u64,
    ) -> Option<Ino> {
        let ino = match result {
            Ok(OpOutput { reply: Reply::Entry(attr), .. }) => {
                self.apply(thread, attr, ttl, version).await;
                Some(attr.ino)
            }
            _ => None,
        };
        self.caches.borrow_mut().add_dentry(place.clone(), ino, self.expiry(ttl.names));
        ino
    }

    /// The attributes by which the kernel checks permissions and seeks to the end of a file.
    pub(in crate::scenario::coherence) async fn attributes(&self, thread: u32, ino: Ino) -> Attr {
        self.refresh(thread, ino).await;
        self.caches.borrow().inodes[&ino].attr
    }

    /// The size that stat(2) shows.
    pub(in crate::scenario::coherence) async fn size(&self, thread: u32, ino: Ino) -> u64 {
        let replied = self.refresh(thread, ino).await;
        let inode = &self.caches.borrow().inodes[&ino];
        let (cached, size) = (inode.attr.size, replied.unwrap_or(inode.attr).size);
        if inode.resizing_to.is_some_and(|to| to > cached) { size.min(cached) } else { size }
    }

    /// Truncates a cached inode.
    pub(in crate::scenario::coherence) async fn truncate(&self, thread: u32, ino: Ino, size: u64) {
        let name = XattrNameBuf::parse(b"security.capability").expect("a name");
        self.call(thread, Op::Getxattr { ino, name }).await.0.expect_err("the file has none");
        let mark = |to| self.caches.borrow_mut().inodes.get_mut(&ino).map(|it| it.resizing_to = to);
        mark(Some(size));
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        let (result, ttl, _) = self.call(thread, Op::Setattr { ino, handle: None, set }).await;
        let Ok(OpOutput { reply: Reply::Attr(attr), .. }) = result else { panic!("{result:?}") };
        mark(None);
        self.apply(thread, &attr, &ttl, u64::MAX).await;
    }

    /// Asks for the attributes unless they are cached, and returns the reply.
    async fn refresh(&self, thread: u32, ino: Ino) -> Option<Attr> {
        if self.caches.borrow().inodes.get(&ino).is_some_and(|inode| inode.expiry > self.now()) {
            self.log.borrow_mut().count(CACHE_HITS);
            return None;
        }
        self.caches.borrow_mut().forget_acl(ino);
        let (result, ttl, version) = self.call(thread, Op::Getattr { ino }).await;
        let Ok(OpOutput { reply: Reply::Attr(attr), .. }) = result else { panic!("{result:?}") };
        self.apply(thread, &attr, &ttl, version).await;
        Some(attr)
    }

    /// The access ACL of a cached inode; empty if it has none.
    pub(in crate::scenario::coherence) async fn acl(&self, thread: u32, ino: Ino) -> Vec<u8> {
        let with_acl = |act: &mut dyn FnMut(&mut Acl)| {
            act(&mut self.caches.borrow_mut().inodes.get_mut(&ino).expect("it is open").acl);
        };
        let mut cached = None;
        with_acl(&mut |acl| match acl {
            Acl::Cached(bytes) => cached = Some(bytes.clone()),
            Acl::NotCached => *acl = Acl::Requested(thread),
            Acl::Requested(_) => {}
        });
        if let Some(bytes) = cached {
            self.log.borrow_mut().count(CACHE_HITS);
            return bytes;
        }
        let (result, ..) = self.call(thread, Op::Getxattr { ino, name: acl_name() }).await;
        let bytes = result.map(|done| done.data).unwrap_or_default();
        with_acl(&mut |acl| {
            if *acl == Acl::Requested(thread) {
                *acl = Acl::Cached(bytes.clone());
            }
        });
        bytes
    }

    /// Sends a request that changes an inode, and drops what the kernel has cached of it.
    pub(in crate::scenario::coherence) async fn change(
        &self,
        thread: u32,
        ino: Ino,
        op: Op,
        data: Vec<u8>,
    ) {
        let (result, ttl) = self.request(thread, op, data).await;
        self.preempt().await;
        self.caches.borrow_mut().invalidate(ino);
        if let Reply::Attr(attr) = result.expect("a change succeeds").reply {
            self.apply(thread, &attr, &ttl, u64::MAX).await;
        }
    }

    /// Lists a directory, with attributes.
    pub(in crate::scenario::coherence) async fn list(&self, thread: u32, ino: Ino, handle: Handle) {
        let _lock = self.lock_dir(ino, RwMode::Shared).await;
        let op = Op::Readdir { ino, handle, from: 0, plus: true, rewound: false };
        let (result, ttl, version) = self.call(thread, op).await;
        let listing = result.expect("a listing succeeds").data;
        for entry in EntryReader::new(&listing).filter(|entry| !entry.name.starts_with(b".")) {
            let Some(attr) = entry.attr else { continue };
            self.apply(thread, &attr, &ttl, version).await;
            let place = (ino, NameBuf::parse(entry.name).expect("a name"));
            self.caches.borrow_mut().add_dentry(place, Some(attr.ino), self.expiry(ttl.names));
        }
    }

    /// Sends LINK, UNLINK or RENAME. After ESTALE, walks to the directory and tries once more.
    /// Returns whether it has succeeded.
    pub(in crate::scenario::coherence) async fn change_names(&self, thread: u32, op: Op) -> bool {
        let mut dirs: Vec<Ino> = op.changed_dirs().into_iter().flatten().collect();
        dirs.sort_unstable();
        dirs.dedup();
        for _ in 0..2 {
            let mut locks = Vec::new();
            for dir in &dirs {
                self.attributes(thread, *dir).await;
            }
            for dir in &dirs {
                locks.push(self.lock_dir(*dir, RwMode::Exclusive).await);
            }
            let (result, ttl, _) = self.call(thread, op.clone()).await;
            match (&op, &result) {
                (_, Err(OpError::Stale)) => continue,
                (_, Err(_)) => {}
                (Op::Link { dir, name, .. }, Ok(_)) => {
                    self.instantiate(thread, &(*dir, name.clone()), &result, &ttl, u64::MAX).await;
                }
                (Op::Unlink { dir, name }, Ok(_)) => {
                    self.caches.borrow_mut().dentries.remove(&(*dir, name.clone()));
                }
                (Op::Rename { dir, name, to_dir, to_name, .. }, Ok(_)) => {
                    let dentries = &mut self.caches.borrow_mut().dentries;
                    let (moved, to) =
                        (dentries.remove(&(*dir, name.clone())), (*to_dir, to_name.clone()));
                    dentries.remove(&to);
                    dentries.extend(moved.map(|dentry| (to, dentry)));
                }
                (_, Ok(_)) => unreachable!("{op:?} changes no name"),
            }
            if result.is_ok() {
                dirs.iter().for_each(|dir| self.with_listing(*dir, Listing::note_change));
            }
            return result.is_ok();
        }
        false
    }

    /// Touches the mapped page at this offset, after a fault if it is not cached. `store` gives the
    /// bytes to put at an offset within it. Returns the page.
    pub(in crate::scenario::coherence) async fn touch_page(
        &self,
        thread: u32,
        page: (Ino, Handle, u64),
        store: Option<(usize, &[u8])>,
    ) -> Vec<u8> {
        self.try_touch_page(thread, page, store).await.expect("a read succeeds")
    }

    /// The same. An error is a SIGBUS.
    pub(in crate::scenario::coherence) async fn try_touch_page(
        &self,
        thread: u32,
        (ino, handle, at): (Ino, Handle, u64),
        store: Option<(usize, &[u8])>,
    ) -> Result<Vec<u8>, OpError> {
        let is_unlocked =
            || self.caches.borrow().pages.get(&(ino, at)).is_none_or(|at| !at.is_locked);
        until(|| is_unlocked().then_some(())).await;
        if self.caches.borrow().pages.contains_key(&(ino, at)) {
            self.log.borrow_mut().count(CACHE_HITS);
        } else {
            let page = |data, is_locked| Page { data, is_locked, dirtied_by: None };
            self.caches.borrow_mut().pages.insert((ino, at), page(Vec::new(), true));
            let op = Op::ReadPages { ino, handle, at, len: page_bytes() as u32, stores: false };
            let read = self.request(thread, op, Vec::new()).await.0;
            self.caches.borrow_mut().pages.remove(&(ino, at));
            self.moves.note();
            self.caches.borrow_mut().pages.insert((ino, at), page(read?.data, false));
        }
        let mut caches = self.caches.borrow_mut();
        let page = caches.pages.get_mut(&(ino, at)).expect("it is cached");
        if let Some((offset, bytes)) = store {
            page.data[offset..][..bytes.len()].copy_from_slice(bytes);
            page.dirtied_by = Some(handle);
        }
        Ok(page.data.clone())
    }

    /// Drops the pages of a range in ascending order, after writing back the dirty ones.
    pub(in crate::scenario::coherence) async fn drop_pages(
        &self,
        thread: u32,
        ino: Ino,
        mut bytes: Range<u64>,
    ) {
        while !bytes.is_empty() {
            let keys = (ino, bytes.start)..(ino, bytes.end);
            let Some(key) = self.caches.borrow().pages.range(keys).next().map(|(key, _)| *key)
            else {
                return;
            };
            let dirty = until(|| match self.caches.borrow_mut().pages.get_mut(&key) {
                Some(Page { is_locked: true, .. }) => None,
                Some(page) => {
                    page.is_locked = true;
                    Some(page.dirtied_by.map(|handle| (handle, page.data.clone())))
                }
                None => Some(None),
            });
            if let Some((handle, data)) = dirty.await {
                let newest = self.caches.borrow().mappings.iter().rfind(|at| at.0 == ino).copied();
                let handle = newest.map_or(handle, |(_, handle)| handle);
                let is_poisoned = data.starts_with(POISON);
                let (at, len) = (WriteAt::Mapped(key.1), data.len() as u32);
                let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: false };
                let written = self.request(thread, op, data).await.0;
                assert!(written.is_ok() || self.is_evictable.get(), "{written:?}");
                if written.is_ok() && is_poisoned {
                    self.log.borrow_mut().fail("a lost mapping's page is written".to_owned());
                }
            }
            self.caches.borrow_mut().pages.remove(&key);
            self.moves.note();
            bytes.start = key.1 + 1;
        }
    }
}
