//! The page cache, and its use by mappings.
//!
//! # Invariants
//!
//! * A page is locked while it is read or written back.
//! * A page is written back through the handle of its file's newest writable mapping.

use super::{Failure, Kernel, Pid};
use crate::model::kernel::threads::until;
use crate::model::{OpOutput, User};
use outrider_core::client::node::Mount;
use outrider_core::client::op::{Handle, Op, OpError, Reply, WriteAt};
use outrider_core::format::Ino;
use outrider_hal::BLOCK_BYTES;
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// The first bytes of a page that must not be written back.
pub const POISON: &[u8] = b"lost";

/// A page has two to this power of blocks. The default is one block, on any machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PageOrder(pub u32);

impl PageOrder {
    /// Pages of 4, 16 and 64 KiB.
    pub const ALL: [PageOrder; 3] = [PageOrder(0), PageOrder(2), PageOrder(4)];

    /// The size of a page.
    #[must_use]
    pub fn bytes(self) -> u64 {
        (BLOCK_BYTES as u64) << self.0
    }
}

#[derive(Debug)]
pub(super) struct Page {
    /// Zeros follow it. A reader shares it, and keeps it when the page is dropped.
    pub(super) data: Rc<RefCell<Vec<u8>>>,
    /// False while it is read, and after that has failed.
    pub(super) is_valid: bool,
    pub(super) is_locked: bool,
    /// The handle through which it was modified.
    dirtied_by: Option<Handle>,
}

impl Page {
    pub(super) fn being_read() -> Page {
        Page { data: Rc::default(), is_valid: false, is_locked: true, dirtied_by: None }
    }

    pub(super) fn with(data: Vec<u8>) -> Page {
        Page { data: Rc::new(data.into()), is_valid: true, is_locked: false, dirtied_by: None }
    }
}

#[derive(Debug, Default)]
pub(super) struct PageCache {
    /// By inode and offset.
    pub(super) pages: BTreeMap<(Ino, u64), Page>,
    /// The open files.
    handles: BTreeMap<Handle, Ino>,
    /// The writable mappings that are known, oldest first.
    mappings: Vec<(Ino, Handle)>,
    has_failed_write: bool,
    has_written_poison: bool,
}

impl PageCache {
    pub(super) fn note_request(&mut self, op: &Op) {
        if let Op::Release { handle, .. } = op {
            self.handles.remove(handle);
        }
    }

    pub(super) fn note_reply(&mut self, op: &Op, result: &Result<OpOutput, OpError>) {
        match (op, result.as_ref().map(|done| done.reply)) {
            (Op::Open { ino, .. }, Ok(Reply::Opened(handle))) => self.handles.insert(handle, *ino),
            (_, Ok(Reply::Created(attr, handle))) => self.handles.insert(handle, attr.ino),
            _ => None,
        };
    }

    /// Checks that each page of an open file is covered by a lock, and a dirty one by a write lock.
    pub(super) fn check(&self, mount: &Mount<'_>) -> Result<(), String> {
        if self.has_written_poison {
            return Err("a lost mapping's page is written".to_owned());
        }
        for ((ino, _), page) in self.pages.iter().filter(|(_, page)| !page.data.borrow().is_empty())
        {
            let mode = mount.lock_mode(*ino);
            let is_uncovered = !mode.reads() && self.handles.values().any(|open| open == ino);
            if is_uncovered || page.dirtied_by.is_some() && !mode.writes() {
                return Err(format!("a page of {ino:?} is cached or dirty without its lock"));
            }
        }
        Ok(())
    }
}

impl Kernel {
    pub(super) fn page_cache(&self) -> RefMut<'_, PageCache> {
        RefMut::map(self.0.borrow_mut(), |state| &mut state.pages)
    }

    /// The size of its pages.
    #[must_use]
    pub fn page_bytes(&self) -> u64 {
        self.0.borrow().behaviour.page_order.bytes()
    }

    /// Records a writable mapping.
    pub fn map(&self, ino: Ino, handle: Handle) {
        self.page_cache().mappings.push((ino, handle));
    }

    /// Ends a writable mapping.
    pub fn unmap(&self, ino: Ino, handle: Handle) {
        self.page_cache().mappings.retain(|mapping| *mapping != (ino, handle));
    }

    /// Whether a write-back has failed since the last call.
    #[must_use]
    pub fn take_write_error(&self) -> bool {
        std::mem::take(&mut self.page_cache().has_failed_write)
    }

    /// Sends a request as root. Its reply is not cached, and is part of no history.
    pub async fn request(&self, pid: Pid, op: Op, data: Vec<u8>) -> Result<OpOutput, Failure> {
        let id =
            self.send((Some(pid), &User::ROOT), None, op, data).ok_or(Failure::NotConnected)?;
        self.answer(pid, id).await
    }

    /// Touches the mapped page at this offset, after a fault if it is not cached. `store` gives the
    /// bytes to put at an offset within it. Returns the page; an error is a SIGBUS.
    pub async fn touch_page(
        &self,
        pid: Pid,
        (ino, handle, at): (Ino, Handle, u64),
        store: Option<(usize, &[u8])>,
    ) -> Result<Vec<u8>, Failure> {
        assert!(at.is_multiple_of(self.page_bytes()));
        let key = (ino, at);
        until(|| self.page_cache().pages.get(&key).is_none_or(|it| !it.is_locked).then_some(()))
            .await;
        if self.page_cache().pages.contains_key(&key) {
            self.0.borrow().counts.borrow_mut().cache_hits += 1;
        } else {
            self.page_cache().pages.insert(key, Page::being_read());
            let op =
                Op::ReadPages { ino, handle, at, len: self.page_bytes() as u32, stores: false };
            let read = self.request(pid, op, Vec::new()).await;
            self.page_cache().pages.remove(&key);
            self.progress().note();
            self.page_cache().pages.insert(key, Page::with(read?.data));
        }
        let mut cache = self.page_cache();
        let page = cache.pages.get_mut(&key).expect("it is cached");
        if let Some((offset, bytes)) = store {
            page.data.borrow_mut()[offset..][..bytes.len()].copy_from_slice(bytes);
            page.dirtied_by = Some(handle);
        }
        Ok(page.data.borrow().clone())
    }

    /// Waits for a locked page, where `/proc` can show that.
    pub(super) async fn blocked<T>(&self, pid: Pid, wait: impl Future<Output = T>) -> T {
        self.update_process(pid, |process| process.is_blocked = true);
        let output = wait.await;
        self.update_process(pid, |process| process.is_blocked = false);
        output
    }

    /// Drops the pages that a range touches in ascending order, after writing back the dirty ones.
    pub async fn drop_pages(&self, pid: Pid, ino: Ino, mut bytes: Range<u64>) {
        bytes.start -= bytes.start % self.page_bytes();
        while !bytes.is_empty() {
            let keys = (ino, bytes.start)..(ino, bytes.end);
            let Some(key) = self.page_cache().pages.range(keys).next().map(|(key, _)| *key) else {
                return;
            };
            let dirty = until(|| match self.page_cache().pages.get_mut(&key) {
                Some(Page { is_locked: true, .. }) => None,
                Some(page) => {
                    page.is_locked = true;
                    Some(page.dirtied_by.map(|handle| (handle, page.data.borrow().clone())))
                }
                None => Some(None),
            });
            if let Some((handle, data)) = self.blocked(pid, dirty).await {
                let newest = self.page_cache().mappings.iter().rfind(|at| at.0 == ino).copied();
                let handle = newest.map_or(handle, |(_, handle)| handle);
                let is_poisoned = data.starts_with(POISON);
                let is_large = data.len() > BLOCK_BYTES;
                self.0.borrow().counts.borrow_mut().large_write_backs += u64::from(is_large);
                let (at, len) = (WriteAt::Mapped(key.1), data.len() as u32);
                let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
                match self.request(pid, op, data).await {
                    Ok(_) => self.page_cache().has_written_poison |= is_poisoned,
                    Err(_) => self.page_cache().has_failed_write = true,
                }
            }
            self.page_cache().pages.remove(&key);
            self.progress().note();
            bytes.start = key.1 + 1;
        }
    }
}
