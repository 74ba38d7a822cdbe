//! A model of write-behind: writes that are acknowledged before they reach the disk.
//!
//! # Invariants
//!
//! * The writes are executed in order, and only under the lease. Later I/O of this machine to their
//!   blocks waits for them, as do flushes.
//! * A failed write is retried for as long as a real mount would. Then the core learns of its loss,
//!   before anything that waits for it proceeds.
//! * Checked after each step: while a write is pending, the mount holds the write lock of its file,
//!   or has terminated.

use super::running::BlockIo;
use super::{Platform, WriteFault};
use outrider_core::format::Ino;
use outrider_core::lock::Mode;
use outrider_core::node::Action;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant, Tag};
use outrider_hosted::platform::write_behind::RETRY_DELAY;
use std::collections::VecDeque;

/// The tag of write-behind requests.
pub(super) const TAG: Tag = Tag(u64::MAX);

/// A write to one block that was acknowledged but has not reached the disk.
struct DeferredWrite {
    ino: Ino,
    block_io: BlockIo,
    image: Box<Block>,
}

/// The pending writes.
#[derive(Default)]
pub(super) struct WriteBehind {
    /// Its head is in flight if `is_writing`.
    queue: VecDeque<DeferredWrite>,
    is_writing: bool,
    /// The first failure since the queue was last empty.
    failing_since: Option<Instant>,
    /// The end of the pause after a failure.
    pub(super) retry_at: Option<Instant>,
}

impl WriteBehind {
    pub(super) fn push(&mut self, ino: Ino, block_io: BlockIo, image: Box<Block>) {
        self.queue.push_back(DeferredWrite { ino, block_io, image });
    }

    /// The number of pending blocks.
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// The newest pending contents of a block.
    pub(super) fn image(&self, blkno: BlockNo) -> Option<&Block> {
        let newest = self.queue.iter().rfind(|deferred| deferred.block_io.blkno == Some(blkno));
        newest.map(|deferred| &*deferred.image)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a write is waiting only to be started.
    fn is_due(&self) -> bool {
        !self.is_empty() && !self.is_writing && self.retry_at.is_none()
    }

    /// Whether a write to this block is pending.
    pub(super) fn has_block(&self, blkno: BlockNo) -> bool {
        self.image(blkno).is_some()
    }

    /// Whether a block request of the mount must wait.
    pub(super) fn delays(&self, request: &BlockRequest<'_>) -> bool {
        match request.op {
            BlockOp::Read(blkno, _) | BlockOp::Write(blkno, _) => self.has_block(blkno),
            BlockOp::Flush => !self.is_empty(),
            BlockOp::Discard(..) => false,
        }
    }
}

impl Platform {
    /// Whether a write was acknowledged and has not reached the disk.
    #[must_use]
    pub fn has_write_behind(&self) -> bool {
        !self.write_behind.is_empty()
    }

    /// Starts the next write while the mount's lease is valid, and releases the requests that
    /// waited. Discards the queue if the mount has terminated.
    pub(super) fn drive_write_behind(&mut self, now: Instant) {
        let has_ended = self.has_lost_lease();
        while has_ended && !self.write_behind.is_writing && !self.write_behind.is_empty() {
            self.end_deferred_write(now, true);
        }
        for DeferredWrite { ino, .. } in self.write_behind.queue.iter().filter(|_| !has_ended) {
            assert!(self.mount.lock_mode(*ino) == Mode::Write, "a write outlives its lock");
        }
        self.write_behind.retry_at.take_if(|at| *at <= now);
        while self.write_behind.is_due()
            && let Some(fault) = self.write_fault.filter(|it| *it != WriteFault::FailsLate)
        {
            self.on_attempt_ended(now, fault == WriteFault::Fails);
        }
        if self.write_behind.is_due()
            && self.has_lease(now)
            && let Some(buffer) = self.take_io_buffer()
        {
            let DeferredWrite { block_io, image, .. } = &self.write_behind.queue[0];
            buffer.0 = image.0;
            let op = BlockOp::Write(block_io.blkno.expect("a write has a block"), buffer);
            self.write_behind.is_writing = true;
            self.actions.push_back(Action::Block(BlockRequest { tag: TAG, op }));
        }
        for request in std::mem::take(&mut self.blocked) {
            match self.write_behind.delays(&request) {
                true => self.blocked.push_back(request),
                false => self.actions.push_back(Action::Block(request)),
            }
        }
    }

    pub(super) fn on_write_behind(&mut self, now: Instant, done: Completion<'static>) {
        let BlockOp::Write(_, buffer) = done.op else { unreachable!("write-behind only writes") };
        let block_io = self.write_behind.queue[0].block_io.clone();
        self.on_block_written(&block_io, done.result.is_ok().then_some(buffer));
        self.buffers.push(buffer);

        self.write_behind.is_writing = false;
        self.on_attempt_ended(now, done.result.is_err());
    }

    fn on_attempt_ended(&mut self, now: Instant, has_failed: bool) {
        if has_failed
            && now.since(*self.write_behind.failing_since.get_or_insert(now)) < self.retry_limit
        {
            self.write_behind.retry_at = Some(now.plus(RETRY_DELAY));
            return;
        }
        self.end_deferred_write(now, has_failed);
    }

    /// Removes the head of the queue.
    fn end_deferred_write(&mut self, now: Instant, is_lost: bool) {
        let write = self.write_behind.queue.pop_front().expect("a write is pending");
        if is_lost {
            let is_initializing = write.block_io.fresh || write.block_io.extends;
            self.has_lost_overwrite |= !is_initializing;
            self.mount.handle_lost_write(now, is_initializing);
        }
        if self.write_behind.is_empty() {
            self.write_behind = WriteBehind::default();
        }
        self.mount.set_write_behind(!self.write_behind.is_empty());
    }
}
