//! The inode and handle tables: inodes that the kernel has looked up or opened, or that tasks have
//! claimed.
//!
//! # Invariants
//!
//! * An inode has a slot only while it has a lookup, an open handle or a claim, or is still to be
//!   reported as an orphan (`due`).
//! * Open inodes do not count against [`Limits::inodes`]. At that limit, the slot of a linked inode
//!   that is only looked up is reused: the kernel refers to inodes by number, and caches as many as
//!   its memory allows. So a slot may have counted fewer lookups than the kernel forgets. If there
//!   is no such slot, an unreported orphan is dropped and left to the orphan scan.
//! * One user cannot take all handles: see [`FairShare`].
//! * An orphan is reported once, when its last use ends after this client saw its last link
//!   removed. One that another client unlinked is reported at its last close, if a query or a scan
//!   has found it open.
//! * A kernel lookup keeps an unlinked inode only if this client saw its last link removed. The
//!   kernel may cache an inode that another client unlinked indefinitely, which would pin its
//!   space. Requests for such an inode fail as stale unless it is open.
//! * Even then, a lookup keeps the inode only for a limited time. The kernel forgets an inode as
//!   soon as its last link is removed, unless it also caches a name that another client has
//!   removed. So the second orphan scan that finds the inode treats it as unlinked by another
//!   client.
//! * Each handle reports once the write errors that occur while it is open. A handle opened later
//!   reports the last error if no handle has yet, or if the file was written before the error and
//!   none of its handles has: the writer may have closed the file and left the sync to another
//!   process.
//! * A write error that may concern a file whose slot is gone stays unreported for good: no handle
//!   can tell that it belongs to that file.

use super::Limits;
use super::Orphan;
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::client::op::{Handle, OpError};
use crate::fair_share::{FairShare, Limit, LimitLog, LimitReached, Usage};
use crate::format::Ino;
use crate::list::{Link, List};
use crate::mutant;

mod reload;

const NONE: u32 = u32::MAX;
/// Stands for the written inodes whose slots are gone. No file has this number.
const FORGOTTEN: Ino = Ino(0);

#[derive(Debug, Clone, Copy)]
struct Slot {
    ino: Ino,
    lookups: u64,
    opens: u32,
    /// Number of shared claims.
    readers: u32,
    /// A task has an exclusive claim.
    writer: bool,
    /// A task waits for an exclusive claim.
    writer_waits: bool,
    /// The inode has no link: it lost the last one, or never had one.
    unlinked: bool,
    /// It was created by `O_TMPFILE` and may still be linked.
    tmpfile: bool,
    /// An orphan scan has found it since it lost its last link.
    scanned: bool,
    /// It is known as an orphan that only its handles keep from being deleted.
    due_at_close: bool,
    /// If the file has been written: the write error count up to which errors predate that, or were
    /// reported through one of its handles.
    errors_seen: Option<u64>,
    /// Some of its data has no checksum, so it is to be filled in after its last close.
    has_gaps: bool,
    /// The next slot in the hash chain or the free list.
    next: u32,
}

impl Slot {
    const FREE: Slot = Slot {
        ino: Ino(0),
        lookups: 0,
        opens: 0,
        readers: 0,
        writer: false,
        writer_waits: false,
        unlinked: false,
        tmpfile: false,
        scanned: false,
        due_at_close: false,
        errors_seen: None,
        has_gaps: false,
        next: NONE,
    };

    fn is_claimed(&self) -> bool {
        self.readers > 0 || self.writer
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Opened {
    /// 0 when free.
    ino: Ino,
    generation: u32,
    next: u32,
    /// The user that opened it.
    user: u32,
    /// Blocks reserved for writes through this handle.
    reserved: u32,
    /// Some of them are speculative preallocation.
    speculative: bool,
    /// The write error count up to which this handle has nothing to report.
    errors_seen: u64,
    /// The readdir position at which a listing through this handle ends.
    list_end: u64,
    /// A file lock was held through it when the mount failed.
    has_lost_lock: bool,
}

/// The inode and handle tables.
pub(super) struct Table<'m> {
    chains: &'m mut [u32],
    slots: LazyVec<'m, Slot>,
    free: u32,
    used: u32,
    /// Number of open inodes, and the limit on all others.
    open_inodes: u32,
    inodes_max: u32,
    /// All reusable slots, oldest first, and some that are no longer reusable.
    reusable: List,
    in_reusable: LazyVec<'m, Link>,
    /// Slots whose inodes are to be reported as orphans.
    due: List,
    in_due: LazyVec<'m, Link>,
    /// The inode that was last unlinked here; 0 for none.
    last_unlinked: Ino,
    handles: LazyVec<'m, Opened>,
    handle_free: u32,
    handles_open: u32,
    share: FairShare,
    usage: Usage<'m>,
    reached: LimitLog,
    /// Number of write errors so far, and the count at the last report through any handle.
    errors: u64,
    errors_seen: u64,
    /// The least [`Slot::errors_seen`] of the slots that are gone.
    forgotten_seen: Option<u64>,
}

impl<'m> Table<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<Table<'m>, ArenaFull> {
        let (slots, share) = (limits.inodes + limits.handles, FairShare { total: limits.handles });
        Ok(Table {
            chains: arena.slice(limits.inodes, |_| NONE)?,
            slots: arena.lazy(slots)?,
            free: NONE,
            used: 0,
            open_inodes: 0,
            inodes_max: limits.inodes,
            reusable: List::EMPTY,
            in_reusable: arena.lazy(slots)?,
            due: List::EMPTY,
            in_due: arena.lazy(slots)?,
            last_unlinked: Ino(0),
            handles: arena.lazy(limits.handles)?,
            handle_free: NONE,
            handles_open: 0,
            share,
            usage: Usage::carve(arena, share)?,
            reached: LimitLog::default(),
            errors: 0,
            errors_seen: 0,
            forgotten_seen: None,
        })
    }

    fn chain(&self, ino: Ino) -> usize {
        let hash = ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (hash % self.chains.len() as u64) as usize
    }

    fn find(&self, ino: Ino) -> Option<u32> {
        let mut id = *self.chains.get(self.chain(ino))?;
        while id != NONE && self.slots[id as usize].ino != ino {
            id = self.slots[id as usize].next;
        }
        (id != NONE).then_some(id)
    }

    fn get(&self, ino: Ino) -> Option<&Slot> {
        self.find(ino).map(|id| &self.slots[id as usize])
    }

    /// The inode's slot, allocated if necessary.
    fn slot(&mut self, ino: Ino) -> Result<&mut Slot, OpError> {
        let id = match self.find(ino) {
            Some(id) => id,
            None => {
                self.make_room()?;
                if self.free == NONE {
                    self.free = self.slots.len() as u32;
                    self.slots.grow_to(self.free as usize + 1, || Slot::FREE);
                    self.in_due.grow_to(self.slots.len(), || Link::FREE);
                    self.in_reusable.grow_to(self.slots.len(), || Link::FREE);
                }
                let (id, chain) = (self.free, self.chain(ino));
                self.free = self.slots[id as usize].next;
                self.used += 1;
                self.slots[id as usize] = Slot { ino, next: self.chains[chain], ..Slot::FREE };
                self.reusable.push_back(&mut self.in_reusable, id);
                self.chains[chain] = id;
                id
            }
        };
        Ok(&mut self.slots[id as usize])
    }

    /// Frees the inode's slot if nothing references it.
    fn free_if_unused(&mut self, ino: Ino) {
        let Some(id) = self.find(ino) else { return };
        let slot = &mut self.slots[id as usize];
        let used = slot.lookups > 0 || slot.opens > 0;
        let is_due = if slot.unlinked { !used } else { slot.due_at_close && slot.opens == 0 };
        if is_due && !self.in_due[id as usize].is_listed() {
            slot.due_at_close &= !core::mem::take(&mut slot.unlinked);
            self.due.push_back(&mut self.in_due, id);
        }
        if used || self.in_due[id as usize].is_listed() || slot.is_claimed() {
            return self.reusable.include(&mut self.in_reusable, id);
        }
        self.remove(id);
    }

    /// Ensures that a slot can be allocated.
    fn make_room(&mut self) -> Result<(), OpError> {
        // A slot on the free list costs no more memory, whatever the limit.
        let may_grow = self.slots.len() < self.slots.capacity();
        if self.free != NONE || may_grow && self.used - self.open_inodes < self.inodes_max {
            return Ok(());
        }
        let is_idle = |slot: &Slot| slot.opens == 0 && !slot.is_claimed();
        while let Some(id) = self.reusable.pop_front(&mut self.in_reusable) {
            let slot = &self.slots[id as usize];
            if is_idle(slot) && !slot.unlinked && !self.in_due[id as usize].is_listed() {
                self.remove(id);
                return Ok(());
            }
        }
        mutant!(OrphansFillInodeTable => return Err(OpError::NoMemory));
        // Deletions wait for other hosts, and must not block lookups on this one.
        let unused = |id: &u32| {
            let slot = &self.slots[*id as usize];
            is_idle(slot) && !slot.unlinked
        };
        let id = self.due.iter(&self.in_due).find(unused).ok_or(OpError::NoMemory)?;
        self.due.remove(&mut self.in_due, id);
        self.remove(id);
        Ok(())
    }

    /// Frees a slot that is in use.
    fn remove(&mut self, id: u32) {
        let Slot { ino, next, errors_seen, .. } = self.slots[id as usize];
        mutant!(WriteErrorForgotten => let errors_seen = None);
        self.forgotten_seen = self.forgotten_seen.into_iter().chain(errors_seen).min();
        let chain = self.chain(ino);
        let (mut link, slots) = (&mut self.chains[chain], &mut *self.slots);
        while *link != id {
            link = &mut slots[*link as usize].next;
        }
        *link = next;
        self.reusable.exclude(&mut self.in_reusable, id);
        self.slots[id as usize].next = self.free;
        self.slots[id as usize].ino = Ino(0);
        self.free = id;
        self.used -= 1;
    }

    /// Whether the inode must be kept although it has no link.
    pub(super) fn uses(&self, ino: Ino) -> bool {
        let slot = self.get(ino);
        slot.is_some_and(|slot| slot.opens > 0 || (slot.unlinked && slot.lookups > 0))
    }

    /// Ensures that [`look_up`](Self::look_up) of this inode will find a slot.
    pub(super) fn reserve(&mut self, ino: Ino) -> Result<(), OpError> {
        if self.find(ino).is_some() { Ok(()) } else { self.make_room() }
    }

    /// Counts a lookup.
    pub(super) fn look_up(&mut self, ino: Ino) -> Result<(), OpError> {
        self.slot(ino)?.lookups += 1;
        Ok(())
    }

    pub(super) fn forget(&mut self, ino: Ino, lookups: u64) {
        if let Some(id) = self.find(ino) {
            let slot = &mut self.slots[id as usize];
            slot.lookups = slot.lookups.saturating_sub(lookups);
            self.free_if_unused(ino);
        }
    }

    /// Records that the inode has lost its last link. If no slot is free, the next orphan scan
    /// finds it.
    pub(super) fn note_unlinked(&mut self, ino: Ino) {
        self.last_unlinked = ino;
        if let Ok(slot) = self.slot(ino) {
            slot.scanned &= slot.unlinked;
            slot.unlinked = true;
            self.free_if_unused(ino);
        }
    }

    /// Records that an open inode was created without a link.
    pub(super) fn note_tmpfile(&mut self, ino: Ino) -> Result<(), OpError> {
        let slot = self.slot(ino)?;
        (slot.unlinked, slot.tmpfile) = (true, true);
        Ok(())
    }

    /// Whether the inode may get its first link.
    pub(super) fn is_tmpfile(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|id| self.slots[id as usize].tmpfile)
    }

    /// Records that the inode has got its first link.
    pub(super) fn note_linked(&mut self, ino: Ino) {
        if let Some(id) = self.find(ino) {
            let slot = &mut self.slots[id as usize];
            (slot.unlinked, slot.tmpfile, slot.scanned) = (false, false, false);
            self.reusable.include(&mut self.in_reusable, id);
        }
    }

    /// Makes an orphan due at its last close, if it is open.
    pub(super) fn note_orphan_in_use(&mut self, ino: Ino) {
        if let Some(id) = self.find(ino) {
            let slot = &mut self.slots[id as usize];
            slot.due_at_close |= slot.opens > 0 && !slot.unlinked;
        }
    }

    /// Whether only lookups keep the inode that was last unlinked.
    pub(super) fn expects_orphan(&self) -> bool {
        self.get(self.last_unlinked).is_some_and(|slot| slot.unlinked && slot.opens == 0)
    }

    pub(super) fn stop_expecting_orphan(&mut self) {
        self.last_unlinked = Ino(0);
    }

    /// Records that an orphan scan has found the inode.
    pub(super) fn note_orphan_scan(&mut self, ino: Ino) {
        self.note_orphan_in_use(ino);
        if let Some(id) = self.find(ino) {
            let slot = &mut self.slots[id as usize];
            if slot.unlinked && slot.opens == 0 {
                slot.unlinked = !slot.scanned;
                slot.scanned = true;
                self.reusable.include(&mut self.in_reusable, id);
            }
        }
    }

    pub(super) fn poll_orphan(&mut self) -> Option<Orphan> {
        let slot = &mut self.slots[self.due.pop_front(&mut self.in_due)? as usize];
        let (ino, is_certain) = (slot.ino, !core::mem::take(&mut slot.due_at_close));
        self.free_if_unused(ino);
        Some(Orphan { ino, is_certain })
    }

    /// Tries to claim the inode, exclusively or shared, and returns whether that succeeded. An
    /// exclusive claim ignores `passed` readers. If other readers block it, new readers wait until
    /// it succeeds or is [cancelled](Self::cancel_pending_claim), so that writers do not starve.
    pub(super) fn claim(
        &mut self,
        ino: Ino,
        exclusive: bool,
        passed: u32,
    ) -> Result<bool, OpError> {
        let slot = self.slot(ino)?;
        if slot.writer {
            return Ok(false);
        }
        let free = if exclusive { slot.readers == passed } else { !slot.writer_waits };
        if exclusive {
            (slot.writer, slot.writer_waits) = (free, !free);
        } else {
            slot.readers += u32::from(free);
        }
        Ok(free)
    }

    /// Cancels a pending exclusive claim, so that readers are admitted again.
    pub(super) fn cancel_pending_claim(&mut self, ino: Ino) {
        if let Some(id) = self.find(ino) {
            self.slots[id as usize].writer_waits = false;
        }
    }

    /// Whether a task waits for an exclusive claim.
    pub(super) fn is_awaited(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(|slot| slot.writer_waits)
    }

    /// Turns the exclusive claim into a shared one.
    pub(super) fn share_claim(&mut self, ino: Ino) {
        let id = self.find(ino).expect("the inode is claimed");
        let slot = &mut self.slots[id as usize];
        (slot.writer, slot.readers) = (false, slot.readers + 1);
    }

    /// Whether a task has claimed the inode.
    pub(super) fn is_claimed(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(Slot::is_claimed)
    }

    pub(super) fn unclaim(&mut self, ino: Ino, exclusive: bool) {
        if let Some(id) = self.find(ino) {
            let slot = &mut self.slots[id as usize];
            if exclusive {
                slot.writer = false;
            } else {
                slot.readers -= 1;
            }
            self.free_if_unused(ino);
        }
    }

    /// Checks that a user can open the inode once more.
    pub(super) fn reserve_handle(&mut self, ino: Ino, user: u32) -> Result<(), OpError> {
        let of_user = || self.usage.of(user);
        if let Err(reached) = self.share.check(Limit::OpenFiles, user, self.handles_open, of_user) {
            self.reached.note(reached);
            return Err(OpError::TooManyOpen);
        }
        self.reserve(ino)
    }

    /// A limit that was reached since the last call.
    pub(super) fn poll_limit(&mut self) -> Option<LimitReached> {
        self.reached.poll()
    }

    pub(super) fn open(&mut self, ino: Ino, user: u32) -> Result<Handle, OpError> {
        self.reserve_handle(ino, user)?;
        if self.handle_free == NONE {
            self.handle_free = self.handles.len() as u32;
            let free = || Opened { next: NONE, ..Opened::default() };
            self.handles.grow_to(self.handle_free as usize + 1, free);
        }
        let id = self.handle_free;
        let slot = self.slot(ino)?;
        slot.opens += 1;
        let is_first = slot.opens == 1;
        let seen = slot.errors_seen;
        let handle = &mut self.handles[id as usize];
        self.handle_free = handle.next;
        (handle.ino, handle.user) = (ino, user);
        handle.generation = handle.generation.wrapping_add(1);
        (handle.reserved, handle.speculative) = (0, false);
        handle.errors_seen = seen.map_or(self.errors_seen, |seen| seen.min(self.errors_seen));
        self.handles_open += 1;
        self.open_inodes += u32::from(is_first);
        self.usage.add(user);
        Ok(Handle(u64::from(handle.generation) << 32 | u64::from(id)))
    }

    fn opened(&self, handle: Handle) -> Option<usize> {
        let id = (handle.0 & u64::from(u32::MAX)) as usize;
        let opened = self.handles.get(id)?;
        let same = u64::from(opened.generation) == handle.0 >> 32 && opened.ino != Ino(0);
        same.then_some(id)
    }

    /// The user that opened a handle.
    pub(super) fn user(&self, handle: Handle) -> Option<u32> {
        self.opened(handle).map(|id| self.handles[id].user)
    }

    pub(super) fn note_lock_lost(&mut self, handle: Handle) {
        if let Some(id) = self.opened(handle) {
            self.handles[id].has_lost_lock = true;
        }
    }

    pub(super) fn has_lost_lock(&self, handle: Handle) -> bool {
        self.opened(handle).is_some_and(|id| self.handles[id].has_lost_lock)
    }

    /// Counts one more write error as reported. One that was unreported before stays so.
    pub(super) fn dismiss_write_error(&mut self) {
        self.errors_seen += 1;
    }

    /// The written inodes that have a write error to report, which may include [`FORGOTTEN`].
    pub(super) fn inodes_with_write_error(&self) -> impl Iterator<Item = Ino> {
        let used = self.slots.iter().take_while(|_| self.errors > 0).filter(|it| it.ino != Ino(0));
        let failed = used.filter(|it| it.errors_seen.is_some_and(|seen| seen < self.errors));
        failed.map(|it| it.ino).chain(self.has_forgotten_error().then_some(FORGOTTEN))
    }

    /// Whether a write error may concern a file whose slot is gone.
    fn has_forgotten_error(&self) -> bool {
        self.forgotten_seen.is_some_and(|seen| seen < self.errors)
    }

    /// Takes over the write error counts of an earlier mount's table.
    pub(super) fn inherit(&mut self, earlier: &Table<'_>) {
        (self.errors, self.errors_seen) = (earlier.errors, earlier.errors_seen);
    }

    pub(super) fn is_open(&self, ino: Ino, handle: Handle) -> bool {
        self.opened(handle).is_some_and(|id| self.handles[id].ino == ino)
    }

    /// Records blocks reserved for writes through the handle, and whether some are speculative.
    pub(super) fn reserve_blocks(&mut self, handle: Handle, blocks: u64, speculative: bool) {
        if let Some(id) = self.opened(handle) {
            let opened = &mut self.handles[id];
            let blocks = u32::try_from(blocks).unwrap_or(u32::MAX);
            opened.reserved = opened.reserved.saturating_add(blocks);
            opened.speculative |= speculative;
        }
    }

    /// The number of blocks reserved through the handle, and whether some are speculative.
    pub(super) fn blocks_reserved(&self, handle: Handle) -> (u64, bool) {
        let opened = self.opened(handle).map(|id| &self.handles[id]);
        opened.map_or((0, false), |opened| (opened.reserved.into(), opened.speculative))
    }

    /// Records the end position of a listing that starts now, so that it terminates however many
    /// entries are created meanwhile.
    pub(super) fn begin_list(&mut self, handle: Handle, end: u64) {
        if let Some(id) = self.opened(handle) {
            self.handles[id].list_end = end;
        }
    }

    pub(super) fn list_end(&self, handle: Handle) -> u64 {
        self.opened(handle).map_or(0, |id| self.handles[id].list_end)
    }

    pub(super) fn close(&mut self, handle: Handle) {
        let Some(id) = self.opened(handle) else { return };
        let opened = &mut self.handles[id];
        let ino = opened.ino;
        opened.ino = Ino(0);
        opened.next = self.handle_free;
        self.handle_free = id as u32;
        self.handles_open -= 1;
        self.usage.remove(opened.user);
        if let Some(slot) = self.find(ino) {
            self.slots[slot as usize].opens -= 1;
            self.open_inodes -= u32::from(self.slots[slot as usize].opens == 0);
            self.free_if_unused(ino);
        }
    }

    /// Updates the number of write errors so far.
    pub(super) fn note_write_errors(&mut self, errors: u64) {
        self.errors = errors;
    }

    /// Records a write to the inode: any later write error may have lost its data.
    pub(super) fn note_written(&mut self, ino: Ino) {
        if let Some(id) = self.find(ino) {
            self.slots[id as usize].errors_seen.get_or_insert(self.errors);
        }
    }

    /// Records a gap in a file's checksums.
    pub(super) fn note_gap(&mut self, ino: Ino) {
        if let Some(id) = self.find(ino) {
            self.slots[id as usize].has_gaps = true;
        }
    }

    /// Whether gaps were found in a file that is still open.
    pub(super) fn has_gaps(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(|slot| slot.has_gaps)
    }

    /// The file of a handle, if it has no other and gaps were found in it. They are reported once.
    pub(super) fn take_gaps(&mut self, handle: Handle) -> Option<Ino> {
        let ino = self.handles[self.opened(handle)?].ino;
        let id = self.find(ino)?;
        let slot = &mut self.slots[id as usize];
        (slot.opens == 1 && core::mem::take(&mut slot.has_gaps)).then_some(ino)
    }

    /// Records a move of blocks: the target has the write errors that the source has not reported.
    pub(super) fn note_moved(&mut self, source: Ino, target: Ino) {
        self.note_written(target);
        let seen = self.get(source).and_then(|slot| slot.errors_seen).unwrap_or(self.errors);
        if let Some(id) = self.find(target).filter(|_| seen < self.errors) {
            let slot = &mut self.slots[id as usize];
            slot.errors_seen = slot.errors_seen.min(Some(seen));
            for opened in self.handles.iter_mut().filter(|opened| opened.ino == target) {
                opened.errors_seen = opened.errors_seen.min(seen);
            }
        }
    }

    /// Whether the inode is open, and has been written since it got its slot.
    pub(super) fn is_open_and_written(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(|slot| slot.opens > 0 && slot.errors_seen.is_some())
    }

    /// Whether the inode is open.
    pub(super) fn has_handles(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(|slot| slot.opens > 0)
    }

    /// Whether an unreported write error may have lost data of this handle's file. One that
    /// preceded the file's first write has not.
    pub(super) fn has_write_error(&self, handle: Handle) -> bool {
        let Some(opened) = self.opened(handle).map(|id| &self.handles[id]) else { return false };
        let written = self.get(opened.ino).and_then(|slot| slot.errors_seen);
        written.unwrap_or(opened.errors_seen) < self.errors
    }

    /// Whether this handle has a write error to report. Marks the error as reported.
    pub(super) fn take_write_error(&mut self, handle: Handle) -> bool {
        let Some(id) = self.opened(handle) else { return false };
        self.errors_seen = self.errors;
        if let Some(slot) = self.find(self.handles[id].ino) {
            let seen = &mut self.slots[slot as usize].errors_seen;
            *seen = seen.map(|_| self.errors);
        }
        core::mem::replace(&mut self.handles[id].errors_seen, self.errors) < self.errors
    }

    /// Number of slots in use.
    pub(super) fn inodes_used(&self) -> u32 {
        self.used
    }

    pub(super) fn handles_open(&self) -> u32 {
        self.handles_open
    }
}

#[cfg(test)]
mod tests {
    use super::{FORGOTTEN, Ino, Limits, OpError, Table};
    use crate::arena::tests::carved;
    use crate::fair_share::{Limit, LimitReached};
    use crate::mutant::{Mutant, activate};

    const INODES: u32 = 4;

    fn with_table(test: impl FnOnce(&mut Table<'_>)) {
        test(&mut carved(|arena| Table::carve(arena, &Limits { inodes: INODES, handles: 80 })));
    }

    #[test]
    fn looked_up_inodes_are_evicted_at_the_limit() {
        with_table(|table| {
            for ino in 1..100 {
                table.reserve(Ino(ino)).unwrap();
                table.look_up(Ino(ino)).unwrap();
                assert!(table.inodes_used() <= INODES);
            }
            for ino in 1..100 {
                table.forget(Ino(ino), 1);
            }
            assert_eq!(table.inodes_used(), 0);
        });
    }

    #[test]
    fn each_handle_reports_a_write_error_once() {
        with_table(|table| {
            let [one, other] = [1, 2].map(|ino| table.open(Ino(ino), 0).unwrap());
            assert!(!table.take_write_error(one));
            table.note_write_errors(2);
            let late = table.open(Ino(1), 0).unwrap();
            assert!(table.take_write_error(late), "the error is unreported");
            let later = table.open(Ino(1), 0).unwrap();
            assert!(!table.take_write_error(later));
            assert!(table.take_write_error(one) && !table.take_write_error(one));
            table.note_write_errors(3);
            assert!([one, other, late, later].iter().all(|at| table.take_write_error(*at)));
            assert!([one, other, late, later].iter().all(|at| !table.take_write_error(*at)));
        });
    }

    #[test]
    fn reopened_file_reports_error_that_another_file_reported() {
        with_table(|table| {
            let files = [1, 2, 3].map(Ino);
            let [other, ..] = files.map(|ino| {
                table.look_up(ino).unwrap();
                table.open(ino, 0).unwrap()
            });
            let [written, read] = [2, 3].map(Ino);
            let handle = table.open(written, 0).unwrap();
            table.note_written(written);
            table.close(handle);
            table.note_write_errors(1);
            assert!(table.take_write_error(other));
            let [of_written, of_read] = [written, read].map(|ino| table.open(ino, 0).unwrap());
            assert!(table.take_write_error(of_written) && !table.take_write_error(of_read));
            let later = table.open(written, 0).unwrap();
            assert!(!table.take_write_error(later));
        });
    }

    #[test]
    fn write_error_of_a_forgotten_inode_stays_unreported() {
        for (mutant, is_kept) in [(None, true), (Some(Mutant::WriteErrorForgotten), false)] {
            with_table(|table| {
                let handle = table.open(Ino(1), 0).unwrap();
                table.note_written(Ino(1));
                activate(mutant);
                table.close(handle);
                activate(None);
                assert!(table.inodes_used() == 0 && table.inodes_with_write_error().count() == 0);
                table.note_write_errors(1);
                let other = table.open(Ino(2), 0).unwrap();
                assert!(table.take_write_error(other));
                assert!(table.inodes_with_write_error().eq(is_kept.then_some(FORGOTTEN)));
            });
        }
    }

    /// The kernel may cache an unlinked inode indefinitely if it had two links.
    #[test]
    fn second_orphan_scan_releases_unopened_inode() {
        with_table(|table| {
            table.look_up(Ino(3)).unwrap();
            table.note_orphan_scan(Ino(3));
            table.note_orphan_scan(Ino(3));
            table.note_unlinked(Ino(3));
            let handle = table.open(Ino(4), 0).unwrap();
            table.note_unlinked(Ino(4));
            table.note_orphan_scan(Ino(3));
            assert!(table.uses(Ino(3)), "one scan does not release the inode");
            table.note_unlinked(Ino(3));
            for _ in 0..5 {
                table.note_orphan_scan(Ino(3));
                table.note_orphan_scan(Ino(4));
            }
            assert!(!table.uses(Ino(3)) && table.uses(Ino(4)));
            table.forget(Ino(3), 1);
            assert_eq!(table.poll_orphan(), None, "the scan has found it");
            table.close(handle);
            assert_eq!(table.poll_orphan().map(|it| it.ino), Some(Ino(4)));
            assert_eq!(table.inodes_used(), 0);
        });
    }

    #[test]
    fn open_claimed_and_unlinked_inodes_are_not_evicted() {
        with_table(|table| {
            let handle = table.open(Ino(1), 0).unwrap();
            assert!(table.claim(Ino(2), false, 0).unwrap());
            table.look_up(Ino(3)).unwrap();
            table.note_unlinked(Ino(3));
            for ino in 10..30 {
                table.look_up(Ino(ino)).unwrap();
            }
            assert!(table.uses(Ino(1)) && table.uses(Ino(3)));
            assert!(!table.claim(Ino(2), true, 0).unwrap(), "it is still claimed");
            assert!(table.claim(Ino(4), true, 0).unwrap());
            assert!(table.claim(Ino(5), true, 0).unwrap(), "the open inode does not count");
            assert_eq!(table.look_up(Ino(30)), Err(OpError::NoMemory));
            assert_eq!(table.reserve(Ino(30)), Err(OpError::NoMemory));
            table.close(handle);
            table.look_up(Ino(30)).unwrap();
            // The kernel may forget more lookups than the slot has counted.
            table.forget(Ino(30), 5);
            table.unclaim(Ino(2), false);
            table.unclaim(Ino(4), true);
            table.unclaim(Ino(5), true);
            table.forget(Ino(3), 1);
            assert_eq!(table.poll_orphan().map(|it| it.ino), Some(Ino(3)));
            assert_eq!(table.inodes_used(), 0);
        });
    }

    #[test]
    fn user_at_the_limit_of_open_files_leaves_some_for_others() {
        with_table(|table| {
            let handles: [_; 64] = core::array::from_fn(|at| table.open(Ino(at as u64 + 1), 7));
            assert!(handles.iter().all(Result::is_ok));
            assert_eq!(table.open(Ino(1), 7), Err(OpError::TooManyOpen));
            let reached = LimitReached { limit: Limit::OpenFiles, user: Some(7), max: 64 };
            assert_eq!((table.poll_limit(), table.poll_limit()), (Some(reached), None));
            assert_eq!((100..200).filter(|ino| table.open(Ino(*ino), 8).is_ok()).count(), 15);
            (200..300).for_each(|ino| table.look_up(Ino(ino)).unwrap());
            assert_eq!(table.inodes_used(), 79 + INODES);
            let of_root = table.open(Ino(1), 0).unwrap();
            assert_eq!(table.user(of_root), Some(0));
            table.close(of_root);
            table.close(handles[0].unwrap());
            table.open(Ino(1), 7).unwrap();
        });
    }

    #[test]
    fn backlog_of_orphans_does_not_fail_lookups() {
        for (mutant, result) in
            [(None, Ok(())), (Some(Mutant::OrphansFillInodeTable), Err(OpError::NoMemory))]
        {
            with_table(|table| {
                activate(mutant);
                (1..20).for_each(|ino| table.note_unlinked(Ino(ino)));
                let found = table.look_up(Ino(30));
                activate(None);
                assert_eq!(found, result);
            });
        }
    }
}
