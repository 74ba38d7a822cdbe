//! Page reads for `read`, and the changes of a file's size beside them.
//!
//! # Invariants
//!
//! * The reply to readahead is applied while the mount writes it. Any other is applied by its
//!   thread, which can stall before that, with the page locked.
//! * After a failed readahead the thread reads its one page itself. Only that failure is reported.
//! * A thread that has changed the size can stall before it clears the rest of the last page.

use super::cache::ReplyCacheInfo;
use super::pages::Page;
use super::threads::until;
use super::{Failure, Kernel, Pid, State};
use crate::model::{OpOutput, User};
use crate::sim::rng::Chance;
use outrider_core::client::op::{Handle, Op};
use outrider_core::format::Ino;
use std::cell::RefCell;
use std::rc::Rc;

/// The most pages in one readahead.
const READAHEAD_PAGES: u64 = 3;
/// Readahead gets no memory.
const NO_READAHEAD: Chance = Chance(300_000);

impl State {
    /// Applies the reply to a page read, and unlocks its pages.
    pub(super) fn end_page_read(
        &mut self,
        op: &Op,
        reply: &ReplyCacheInfo,
        done: Option<&OpOutput>,
    ) {
        let Op::ReadPages { ino, at, len, .. } = *op else { unreachable!("it reads pages") };
        if let Some(OpOutput { data, .. }) = done.filter(|done| done.data.len() < len as usize) {
            self.apply_short_read(ino, reply, at + data.len() as u64);
        }

        let page_bytes = self.behaviour.page_order.bytes() as usize;
        for (nth, offset) in (at..at + u64::from(len)).step_by(page_bytes).enumerate() {
            let page = self.pages.pages.get_mut(&(ino, offset)).expect("it is locked");
            match done {
                Some(done) => {
                    let bytes = done.data.chunks(page_bytes).nth(nth).unwrap_or_default();
                    *page = Page::with(bytes.to_vec());
                }
                None => page.is_locked = false,
            }
        }
        self.progress.note();
    }
}

impl Kernel {
    /// The size up to which a file's pages are read.
    pub(super) fn cached_size(&self, ino: Ino) -> u64 {
        self.0.borrow_mut().inode(ino).cached.size
    }

    /// Takes a reference to the page at this offset, which is read if necessary.
    pub(super) async fn find_page(
        &self,
        pid: Pid,
        (ino, handle, at): (Ino, Handle, u64),
    ) -> Result<Rc<RefCell<Vec<u8>>>, Failure> {
        loop {
            let is_unlocked =
                || self.page_cache().pages.get(&(ino, at)).is_none_or(|page| !page.is_locked);
            self.blocked(pid, until(|| is_unlocked().then_some(()))).await;
            let found = self
                .page_cache()
                .pages
                .get(&(ino, at))
                .map(|page| (page.is_valid, Rc::clone(&page.data)));
            match found {
                Some((true, data)) => return Ok(data),
                None if self.read_ahead(pid, (ino, handle, at)) => {}
                Some((false, _)) | None => return self.read_page(pid, (ino, handle, at)).await,
            }
        }
    }

    /// Requests the missing pages from this offset on, within the size. Returns whether it did.
    fn read_ahead(&self, pid: Pid, (ino, handle, at): (Ino, Handle, u64)) -> bool {
        let (page_bytes, size) = (self.page_bytes(), self.cached_size(ino));
        let most = {
            let rng = &mut self.0.borrow_mut().rng;
            if rng.chance(NO_READAHEAD) { 0 } else { 1 + rng.below(READAHEAD_PAGES) }
        };
        let is_missing = |offset: &u64| !self.page_cache().pages.contains_key(&(ino, *offset));
        let offsets = (at..size).step_by(page_bytes as usize).take(most as usize);
        let offsets: Vec<u64> = offsets.take_while(is_missing).collect();
        if offsets.is_empty() {
            return false;
        }

        let len = (offsets.len() as u64 * page_bytes) as u32;
        let op = Op::ReadPages { ino, handle, at, len, stores: false };
        let Some(id) = self.send((Some(pid), &User::ROOT), None, op, Vec::new()) else {
            return false;
        };
        self.page_cache()
            .pages
            .extend(offsets.into_iter().map(|offset| ((ino, offset), Page::being_read())));
        self.0.borrow_mut().requests.entry(id).and_modify(|sent| sent.is_readahead = true);
        true
    }

    /// Reads one page, and waits for the reply.
    async fn read_page(
        &self,
        pid: Pid,
        (ino, handle, at): (Ino, Handle, u64),
    ) -> Result<Rc<RefCell<Vec<u8>>>, Failure> {
        self.page_cache().pages.insert((ino, at), Page::being_read());
        let op = Op::ReadPages { ino, handle, at, len: self.page_bytes() as u32, stores: false };
        let read = self.request(pid, op.clone(), Vec::new()).await;
        self.preempt(pid).await;

        let state = &mut *self.0.borrow_mut();
        let reply = state.processes[&pid].last_reply;
        state.end_page_read(&op, &reply, read.as_ref().ok());
        read.map(|_| Rc::clone(&state.pages.pages[&(ino, at)].data))
    }

    /// Clears a file's cached data from this size on, which the thread has just set.
    pub(super) async fn truncate_pages(&self, pid: Pid, ino: Ino, size: u64) {
        self.preempt(pid).await;
        let within = size % self.page_bytes();
        if within > 0 {
            let cleared = until(|| match self.page_cache().pages.get(&(ino, size - within)) {
                Some(page) if page.is_locked => None,
                page => Some(page.map(|page| page.data.borrow_mut().truncate(within as usize))),
            });
            self.blocked(pid, cleared).await;
        }
        self.drop_pages(pid, ino, size.next_multiple_of(self.page_bytes())..u64::MAX).await;
        self.preempt(pid).await;
    }
}
