//! The failure of a mount: what it ends, what it has lost, and what the mount that replaces it
//! takes over.
//!
//! An evicted [`Mount`] never works again. Its platform may carve another, which joins as a new
//! client, under the same kernel.
//!
//! # Invariants
//!
//! * A request that is returned for repetition has changed no item.
//! * The successor's epochs and invalidation numbers are above all of its predecessor's. So no copy
//!   of a block, and no reply, of the predecessor counts as current.

use super::Mount;
use super::conditions::Lifecycle;
use super::ops::aborts;
use super::refusal::Refusal;
use super::slots::PendingAnswer;
use crate::client::items::key::key_bytes;
use crate::client::op::{Handle, OpError, Request, RequestId};
use crate::format::Ino;
use crate::format::key::{Key, KeyBytes, Zone};
use crate::mutant;
use crate::node::Next;
use outrider_hal::Instant;
use zerocopy::transmute;

impl<'m> Mount<'m> {
    /// Fails the mount for this reason, unless it has ended.
    pub(super) fn refuse(&mut self, now: Instant, refusal: Refusal) {
        if !self.has_ended() {
            self.abort(now, Some(refusal));
        }
    }

    /// Handles an eviction: the client's locks have been reassigned.
    pub(super) fn on_evicted(&mut self, now: Instant) {
        if self.membership.lifecycle() != Lifecycle::Evicted {
            self.abort(now, None);
            self.link.leader.end();
        }
    }

    fn abort(&mut self, now: Instant, refusal: Option<Refusal>) {
        if !self.has_ended() {
            self.note_losses();
        }
        self.next = Next::Again;
        self.membership.on_failed(refusal);
        self.engine.loans.close();
        self.orphans.abandon();
        self.engine.file_locks.handle_eviction();
        aborts::fail_all(now, &mut self.engine);
    }

    /// Reports that the platform has given up a [write-behind](Self::set_write_behind) write.
    /// `is_initializing` is true if any part of it
    /// [was](crate::client::op::Transfer::is_initializing).
    ///
    /// Call it before anything that is ordered after the write proceeds: a flush, or a transfer of
    /// the same blocks.
    pub fn handle_lost_write(&mut self, now: Instant, is_initializing: bool) {
        // A mount that has ended drops its pending writes together with its other changes.
        if !self.has_ended() {
            mutant!(LostAllocationCommitted => let is_initializing = false);
            self.on_data_lost(now, is_initializing);
        }
    }

    /// Handles the file data that a failed flush may have lost.
    pub(super) fn on_flush_failed(&mut self, now: Instant) {
        let is_at_risk = self.initializing.is_at_risk();
        mutant!(UnflushedAllocationCommitted => let is_at_risk = false);
        self.on_data_lost(now, is_at_risk);
    }

    fn on_data_lost(&mut self, now: Instant, is_initializing: bool) {
        mutant!(CacheOutlivesFailedFlush if !is_initializing => {
            self.engine.counters.flushes_failed += 1;
            return;
        });
        self.engine.locks.invalidate_copies();

        // The next commit would have checksums of overwrites that no mark covers.
        let is_exposed = !self.engine.is_synced(self.engine.fs.marks.exposed_edits());
        if is_initializing || is_exposed {
            self.refuse(now, Refusal::LostWrite);
        }
        self.engine.fs.abandon_marks();
        self.engine.counters.flushes_failed += 1;
        if self.has_ended() {
            // The successor's platform reports this loss for each unsynced inode, and no others.
            self.engine.fs.dismiss_write_error();
        } else {
            self.engine.fs.note_write_errors(self.engine.counters.flushes_failed);
        }
    }

    /// Records what is lost, as the mount fails.
    fn note_losses(&mut self) {
        if self.engine.has_unsynced_changes() {
            self.engine.counters.items_lost += u64::from(self.engine.items.usage().dirty_items);
        }
        for lock in self.engine.file_locks.held() {
            self.engine.fs.note_lock_lost(Handle(lock.handle));
        }
    }

    /// Whether a file lock was held through this handle when the mount failed.
    #[must_use]
    pub fn has_lost_lock(&self, handle: Handle) -> bool {
        self.engine.fs.has_lost_lock(handle)
    }

    /// The inodes that may have lost an overwrite, which no fsync of theirs has reported. Inode 0
    /// stands for those that are no longer cached.
    pub fn inodes_with_write_error(&self) -> impl Iterator<Item = Ino> {
        self.engine.fs.inodes_with_write_error()
    }

    /// The inodes that may have changes that are not durable, in ascending order.
    pub fn unsynced_inodes(&mut self) -> impl Iterator<Item = Ino> {
        let mut next = self.engine.has_unsynced_changes().then_some(Ino(0));
        core::iter::from_fn(move || {
            let dirty = self.engine.items.next_dirty(&key_bytes(&Key::inode(next?)))?;
            let bytes: KeyBytes = transmute!(dirty);
            let key = Key::from(bytes);
            next = key.first.checked_add(1).map(Ino);
            (key.zone == Zone::Fs as u8).then_some(Ino(key.first))
        })
    }

    /// Takes back the request that the next [answer](Self::poll_answer) would fail, if the mount
    /// has ended before the request changed anything. It then gets no answer from this mount.
    pub fn poll_aborted(&mut self) -> Option<(RequestId, Request<&'m mut [u8]>)> {
        let at = self.engine.slots.oldest_answering().filter(|_| self.has_ended())?;
        let id = self.engine.slots.id(at);
        let body = self.engine.slots.body(at);
        let fails = match body.answer.as_ref()? {
            PendingAnswer::Done(result) => *result == Err(OpError::Io),
            PendingAnswer::Transfer(_) | PendingAnswer::Ask(_) => true,
        };
        if !fails || body.task.has_changed() {
            return None;
        }
        let Request { caller, now, op, buffer: _ } = &body.request;
        let (caller, now, op) = (caller.clone(), *now, op.clone());
        Some((id, Request { caller, now, op, buffer: self.engine.slots.end(at) }))
    }

    /// Continues the counters and the platform's settings of an evicted mount. Call it before the
    /// first step.
    pub fn inherit(&mut self, evicted: &Mount<'_>) {
        self.engine.counters = evicted.engine.counters;
        self.engine.fs.inherit(&evicted.engine.fs);
        self.syncs.inherit(&evicted.syncs);
        mutant!(RejoinRestartsEpochs => return);
        self.engine.locks.inherit(&evicted.engine.locks);
    }

    /// The lowest number that an invalidation can have from now on.
    #[must_use]
    pub fn invalidations(&self) -> u64 {
        self.engine.locks.invalidations()
    }
}
