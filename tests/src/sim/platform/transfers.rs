//! The execution of transfers, one block at a time.
//!
//! # Invariants
//!
//! * A write enters write-behind as whole blocks, after it has read all old contents that it needs.
//! * Old contents are merged only if the transfer accepts them, as in a real mount.
//! * A read for sums caches no block that another transfer is writing. This is asserted, because
//!   here a block is cached as soon as it is read. A real mount caches it when all have been read.

use super::running::{BlockIo, Running};
use super::{Platform, TAG_BASE, WriteFault};
use crate::check::bad_disk::WrongByte;
use outrider_core::client::op::{Direction, IoRange, Op, Place, RequestId, Transfer};
use outrider_core::mutant;
use outrider_core::node::Action;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant, IoError, Tag};
use std::ops::Range;

/// What has become of a block that was read.
enum Reading {
    /// The buffer has its contents, which may have a wrong byte.
    Taken(Option<WrongByte>),
    /// A write has refused them, and reads again.
    Refused,
    Failed,
}

/// Whether a transfer accepts these old contents, as it would see them.
fn accepts(transfer: &Transfer, blkno: BlockNo, block: &Block, wrong: Option<WrongByte>) -> bool {
    let mut seen = block.0;
    if let Some(wrong) = wrong {
        seen[wrong.byte] ^= 1;
    }
    transfer.accepts_old(blkno, &seen)
}

/// Whether two transfers have a byte of the same file.
fn overlap(one: &Transfer, other: &Transfer) -> bool {
    let data = |range: &&IoRange| !matches!(range.place, Place::Hole);
    let end = |range: &IoRange| range.at + u64::from(range.len);
    let meets = |range: &IoRange| {
        other
            .ranges
            .iter()
            .filter(data)
            .any(|second| range.at < end(second) && second.at < end(range))
    };
    one.ino == other.ino && one.ranges.iter().filter(data).any(meets)
}

impl Platform {
    /// The reads for sums in progress that overlap a write in progress.
    pub fn sums_beside_writes(&self) -> impl Iterator<Item = &Transfer> {
        let begun = self.running.values().filter(|running| running.transfer_result.is_some());
        let all = begun.filter_map(Running::transfer);
        let writes = all.clone().filter(|transfer| !transfer.direction.reads());

        all.filter(|transfer| transfer.direction == Direction::Sum)
            .filter(move |read| writes.clone().any(|write| overlap(read, write)))
    }

    /// The bytes of device blocks that the reads in progress have yet to fetch for programs.
    pub fn bytes_being_read(&self) -> impl Iterator<Item = (BlockNo, Range<usize>)> {
        self.running.values().flat_map(Running::bytes_being_read)
    }

    fn running(&mut self, id: u64) -> &mut Running {
        self.running.get_mut(&id).expect("the request is running")
    }

    pub(super) fn begin_transfer(&mut self, id: u64, transfer: Transfer) {
        let is_chosen = match self.write_fault {
            None => id.is_multiple_of(2),
            Some(fault) => matches!(fault, WriteFault::Fails | WriteFault::Dropped),
        };
        let op = &self.running(id).call.op;
        let may_be_deferred = is_chosen
            && matches!(op, Op::Write { .. } | Op::Setattr { .. } | Op::Fallocate { .. })
            && !transfer.direction.reads()
            && transfer.copy.is_none();

        let has_room = self.write_behind.len() < self.resources.write_behind_blocks;
        self.shortages += u64::from(may_be_deferred && !has_room);
        self.running(id).begin_transfer(transfer, may_be_deferred && has_room);

        let cached = self.sums_beside_writes().find(|read| read.epochs.is_some());
        assert!(cached.is_none() || mutant::is_any_active(), "{cached:?} may cache old contents");
    }

    /// Advances all transfers. Returns whether one completed.
    pub(super) fn drive_transfers(&mut self, now: Instant) -> bool {
        let is_due = |running: &Running| running.transfer_result.is_some() && !running.io_in_flight;
        let due = self.running.iter().filter(|(_, running)| is_due(running));
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();

        let mut has_ended = false;
        for id in due {
            has_ended |= self.take_read_buffer(id) && self.drive_transfer(now, id);
        }
        has_ended
    }

    /// Returns whether a transfer has the buffer that it needs, if any.
    fn take_read_buffer(&mut self, id: u64) -> bool {
        let running = &self.running[&id];
        if running.has_buffer || !running.transfer().is_some_and(|work| work.direction.reads()) {
            return true;
        }

        let taken = self.running.values().filter(|running| running.has_buffer).count();
        let is_free = taken < self.resources.read_buffers;
        self.shortages += u64::from(!is_free);
        self.running(id).has_buffer = is_free;
        is_free
    }

    /// Starts the next block I/O of a transfer. Returns whether it has completed instead.
    fn drive_transfer(&mut self, now: Instant, id: u64) -> bool {
        self.pass_blocks_without_io(id);
        let has_lease = self.has_lease(now);
        let has_lost_lease = self.has_lost_lease();
        let running = &self.running[&id];
        let result = running.transfer_result.expect("it has a transfer");

        let Some(block_io) = running.block_ios.front().filter(|_| result.is_ok()) else {
            return self.end_transfer(now, id, result);
        };
        if !has_lease && !block_io.direction.reads() {
            return has_lost_lease && self.end_transfer(now, id, Err(IoError::Device));
        }
        let blkno = block_io.blkno.expect("holes were skipped");
        if self.write_behind.has_block(blkno) || self.write_behind.has_block(block_io.source()) {
            return false;
        }

        let (source, replaces_block) = (block_io.source(), block_io.replaces_block());
        let Some(buffer) = self.take_io_buffer() else { return false };
        let op = if replaces_block {
            buffer.0.fill(0);
            self.running(id).fill(buffer);
            BlockOp::Write(blkno, buffer)
        } else {
            BlockOp::Read(source, buffer)
        };
        self.submit_io(id, op);
        false
    }

    /// Passes holes, and the blocks for write-behind whose old contents need no read.
    fn pass_blocks_without_io(&mut self, id: u64) {
        let running = self.running.get_mut(&id).expect("the request is running");
        while let Some(block_io) = running.block_ios.front() {
            let Some(blkno) = block_io.blkno else {
                let len = running.advance().within.len();
                running.read.resize(running.read.len() + len, 0);
                continue;
            };

            let old = match running.deferred {
                Some(_) if block_io.replaces_block() => Some(&Block::ZERO),
                Some(_) if !self.loses_writes => self.write_behind.image(blkno),
                Some(_) | None => None,
            };
            let Some(mut image) = old.cloned().map(Box::new) else { return };
            running.fill(&mut image);
            let block_io = running.advance();
            running.deferred.as_mut().expect("it is deferred").push((block_io, image));
        }
    }

    fn submit_io(&mut self, id: u64, op: BlockOp<'static>) {
        self.running(id).io_in_flight = true;
        self.actions.push_back(Action::Block(BlockRequest { tag: Tag(TAG_BASE + id), op }));
    }

    /// Reports the end of a transfer to the mount, unless a script withholds it.
    fn end_transfer(&mut self, now: Instant, id: u64, result: Result<(), IoError>) -> bool {
        if self.write_fault == Some(WriteFault::Unanswered) {
            return false;
        }

        let running = self.running.get_mut(&id).expect("the request is running");
        if let Some(images) = running.deferred.take().filter(|_| result.is_ok()) {
            let ino = running.transfer().expect("it has begun").ino;
            for (block_io, image) in images {
                self.write_behind.push(ino, block_io, image);
            }
            self.mount.set_write_behind(true);
        }
        self.mount.resume(now, RequestId(id), running.end_transfer(result));
        true
    }

    /// Handles the end of a transfer's block I/O.
    pub(super) fn on_data(&mut self, now: Instant, done: Completion<'static>) {
        let id = done.tag.0 - TAG_BASE;
        self.running(id).io_in_flight = false;

        match done.op {
            BlockOp::Read(_, buffer) => self.on_block_read(now, id, buffer, done.result),
            BlockOp::Write(_, buffer) => {
                let block_io = self.running(id).advance();
                self.on_block_written(&block_io, done.result.is_ok().then_some(buffer));
                self.buffers.push(buffer);
                if done.result.is_err() || self.write_fault == Some(WriteFault::FailsLate) {
                    self.running(id).transfer_result = Some(done.result.and(Err(IoError::Device)));
                }
            }
            BlockOp::Flush | BlockOp::Discard(..) => unreachable!("the platform reads and writes"),
        }
    }

    fn on_block_read(
        &mut self,
        now: Instant,
        id: u64,
        buffer: &'static mut Block,
        result: Result<(), IoError>,
    ) {
        let block_io = self.running[&id].block_ios.front().expect("one is pending").clone();
        if !block_io.direction.reads() && !self.has_lease(now) {
            // The read is repeated under the next lease.
            return self.buffers.push(buffer);
        }

        let reading = if result.is_ok() { self.choose_copy(id, buffer) } else { Reading::Failed };
        let running = self.running(id);
        match reading {
            Reading::Taken(wrong) if block_io.direction.reads() => {
                running.read.extend_from_slice(&buffer.0[block_io.within.clone()]);
                let wrong = wrong.filter(|wrong| block_io.within.contains(&wrong.byte));
                running.wrong.extend(wrong.map(|wrong| (block_io.at + wrong.byte as u64, wrong)));
                running.advance();
            }
            Reading::Taken(wrong) => return self.merge(id, buffer, wrong),
            Reading::Refused if !running.has_refused => running.has_refused = true,
            Reading::Refused => {
                running.transfer_result = running.transfer().map(|it| Err(it.refusal()));
            }
            Reading::Failed => running.transfer_result = Some(result.and(Err(IoError::Device))),
        }
        self.buffers.push(buffer);
    }

    /// Replaces what the disk has returned by a valid copy from the cache, or else caches it.
    fn choose_copy(&mut self, id: u64, buffer: &mut Block) -> Reading {
        let running = &self.running[&id];
        let block_io = running.block_ios.front().expect("one is pending").clone();
        let transfer = running.transfer().expect("it has begun").clone();
        let blkno = block_io.source();
        let is_merged = !block_io.direction.reads();

        let mut read = self.begin_bad_read(id, buffer);
        if transfer.drops_copies {
            self.block_cache.invalidate(blkno);
        }

        if let Some((copy, flaw)) = self.block_cache.find(blkno, transfer.epochs, buffer) {
            let wrong = read.as_mut().and_then(|read| read.served_by_cache(flaw));
            if !is_merged || accepts(&transfer, blkno, &copy, wrong) {
                *buffer = copy;
                return Reading::Taken(wrong);
            }
            self.block_cache.invalidate(blkno);
        }

        let Ok(wrong) = read.as_mut().map_or(Ok(None), |read| read.served_by_device()) else {
            return Reading::Failed;
        };
        if is_merged && !accepts(&transfer, blkno, buffer, wrong) {
            return Reading::Refused;
        }
        if let Some(epochs) = transfer.epochs.filter(|_| !is_merged) {
            self.block_cache.keep(blkno, epochs.now, buffer, wrong.and_then(|wrong| wrong.flaw));
        }
        Reading::Taken(wrong)
    }

    /// Changes the old contents of a block, and writes it or keeps it for write-behind.
    fn merge(&mut self, id: u64, buffer: &'static mut Block, wrong: Option<WrongByte>) {
        let block_io = self.running[&id].block_ios.front().expect("one is pending").clone();
        if let Some(wrong) = wrong.filter(|wrong| !block_io.within.contains(&wrong.byte)) {
            self.note_wrong_merge(id, wrong);
        }

        let old = buffer.0;
        self.running(id).fill(buffer);
        if self.loses_writes {
            self.block_cache.on_written(&block_io, Some(buffer));
            buffer.0 = old;
        }

        let running = self.running(id);
        if let Some(images) = &mut running.deferred {
            images.push((block_io, Box::new(buffer.clone())));
            running.advance();
            return self.buffers.push(buffer);
        }
        self.submit_io(id, BlockOp::Write(block_io.blkno.expect("it has a block"), buffer));
    }

    /// Records the end of a write. `block` is `None` if it has failed.
    pub(super) fn on_block_written(&mut self, block_io: &BlockIo, block: Option<&Block>) {
        if !self.loses_writes {
            self.block_cache.on_written(block_io, block);
        }
        if block.is_some() {
            self.note_rewritten(block_io.blkno.expect("a write has a block"));
        }
    }
}
