//! Transactions of a mount: what is dirty becomes runs on the device, and the server records them.
//!
//! ```text
//!           begin        all copied        all written       flushed         handle_done
//!   Idle ---------> Copying ------> Writing ------> Flushing ------> Ready ---------------> Idle
//!    ^                                 |  ^             | again, some     |
//!    |                                 |  +-------------+ times           |
//!    +------- the attempt has failed --+----------------- handle_refused -+
//! ```
//!
//! # Invariants
//!
//! * A transaction is cut between two runs of tasks: the items that are dirty, the blocks and
//!   numbers that are used, and the blocks that are freed, are those of the same changes.
//! * Nothing is begun that might not fit: blocks and numbers for the runs of all dirty items are
//!   reserved before, and memory for the largest transaction is carved. While items are copied
//!   there is no input or output, and nothing to wait for.
//! * What is sent has been flushed, and stays the same until it is answered: whichever server
//!   carries it out, carries it out once, by its number. An answer counts once, by the same.
//! * A failed attempt loses nothing: its items, and what it used and freed, are the open
//!   transaction's again. It has not used its number, because nobody has it but a server that knows
//!   that nothing came of it.
//! * A run's number is used in one attempt only. So a late block of a failed one can't pass for one
//!   of its successor.
//! * Each block is written only within blocks lent to this mount for runs, which nobody reads
//!   before the server has recorded the transaction.
//!
//! # What changes bear
//!
//! Changes bear two numbers. By the first, [`seq`](Transactions::seq), locks know when the server
//! has them. It is the mount's own, and counts attempts: what comes after a snapshot
//! is not in it, whatever becomes of that.
//!
//! The second, [`feed_seq`](Transactions::feed_seq), stands in the items, and so in the feeds of
//! changes. Up to the snapshot it is that of the open transaction. What comes after the snapshot
//! belongs to the next one, of which the server has said nothing yet; so until the attempt ends
//! changes bear the number that follows. If it fails, the same transaction is open still, and the
//! feeds are not behind for it. The next transaction's own is that or a later one.
//!
//! So what a transaction lacks bears a number above the one that it names, which is that of the
//! open transaction. Servers count on that when they say up to which number nothing more will come.
//!
//! # When the device fails
//!
//! A block whose writing fails is written again, `TRIES` times. It is ours, and in memory.
//!
//! A flush that fails says nothing of what was lost before it: everything that was written since
//! the last one that succeeded may be. Of that the runs are in memory. So all of them are written
//! again, and flushed. File data are not: they were answered when they were written, and their
//! memory went back. They may be lost whatever this mount does, also when the next flush succeeds,
//! and nobody knows which. So the mount counts it, and whoever has a file open is told
//! [`Io`](super::op::OpError::Io) once, when next asking whether data are durable. Metadata goes
//! on: to give it up would turn lost data of a few files into lost changes of all of them, and a
//! mount whose transactions arrive can still be moved away from the device in good order.
//!
//! # When the server refuses
//!
//! A refusal has changed nothing. But what is refused may have been carried out before, by a server
//! whose answer was lost: then its runs are read, and another transaction of the same number would
//! be taken for it. So the attempt has failed only if the server has compared the number with its
//! record, as it has before it can say [`NoSpace`](ErrorCode::NoSpace),
//! [`Invalid`](ErrorCode::Invalid), [`TooMany`](ErrorCode::TooMany), [`Stale`](ErrorCode::Stale) or
//! [`NotArrived`](ErrorCode::NotArrived).
//! After anything else, [`Busy`](ErrorCode::Busy) or [`Io`](ErrorCode::Io) for one, the same
//! transaction is to be sent again.
//!
//! [`NotArrived`](ErrorCode::NotArrived) says that a run isn't where the server looks for it. The
//! device may have lost the write, so the next attempt writes everything again; or the mount's
//! device isn't the server's any more, which the mount notices by itself within a lease.
//!
//! All these, and want of space, are the server's trouble, and pass: go on after a pause.
//! [`Invalid`](ErrorCode::Invalid), [`TooMany`](ErrorCode::TooMany) and [`Stale`](ErrorCode::Stale)
//! say that server and mount don't agree about what is lent or which transaction is open: nothing
//! more of this mount will become durable. Trying again harms nobody, but whoever drives this ends
//! the mount after some tries. [`Evicted`](ErrorCode::Evicted) ends it at once.
//!
//! What this module deliberately doesn't know: the network, and when one is due.

use super::budget::DirtyBudget;
use super::items::{self, Copied, Generation, ItemCache};
use super::loans::{Loans, Piece, is_decided};
use super::run_blocks::{RunBlocks, TAG_WRITES};
use crate::arena::{Arena, ArenaFull};
use crate::format::block::Volume;
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    FREED_MAX, ManifestRoot, PoolPartRecord, PoolParts, RUNS_MAX, RunRecord, Transaction,
    TransactionDone, USED_MAX,
};
use crate::format::{Block, CommitNo, Seq};
use crate::lsm::build::{BuildSpace, FILTER_BLOCKS_MAX, RunBuilder};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use heapless::Vec;
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};
use zerocopy::FromZeros;

/// The flush.
const TAG_FLUSH: Tag = Tag(0);
/// How often a block is written, and the device flushed, before the attempt has failed.
const TRIES: u8 = 4;

/// Why no transaction can begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotNow {
    /// The number of the first transaction is not known: see [`Transactions::open`].
    Closed,
    /// The last one has not ended, or [`Transactions::step`] has not gone through its items.
    Busy,
    /// What was lent doesn't suffice for the runs. [`Loans::step`] asks for more; try again when
    /// its request was answered.
    Loan,
}

/// A transaction has become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Durable {
    /// All changes made under this number, and under lower ones, are durable.
    pub seq: Seq,
    /// No change that is still to become durable, of any mount, bears this number, or an earlier
    /// one.
    pub stable: Seq,
    /// The manifest with the transaction in it. The item cache knows of it.
    pub root: ManifestRoot,
}

/// An attempt has failed. Everything is as dirty as before; begin again, after a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The device has refused a block several times.
    Write,
    /// The device has refused to flush several times.
    Flush,
    /// The server has.
    Refused(ErrorCode),
}

/// What happened so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Transactions that became durable.
    pub transactions: u64,
    /// Attempts that failed.
    pub failures: u64,
    /// Runs written.
    pub runs: u64,
    /// Items in them.
    pub items: u64,
    /// Blocks written, again ones included.
    pub blocks: u64,
    /// Blocks whose writing failed and was tried again.
    pub writes_failed: u64,
    /// Flushes that succeeded.
    pub flushes: u64,
    /// Flushes that failed.
    pub flushes_failed: u64,
}

/// Where the transaction is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// There is none.
    Idle,
    /// Its items are being copied.
    Copying,
    /// Its blocks are being written.
    Writing,
    /// All are written; `asked`: the device has been asked to flush.
    Flushing { asked: bool },
    /// It is, or is to be, at the server.
    Ready { sent: bool },
    /// It has failed, and waits for the device to give back what it has.
    Failing(Failure),
}

/// See the module.
pub struct Transactions<'m> {
    volume: Volume,
    filter_key: [u8; 16],
    limits: DirtyBudget,
    phase: Phase,
    /// What of the item cache the transaction has taken; none if it has no items.
    generation: Option<Generation>,
    space: Option<BuildSpace<'m>>,
    /// The run being built, in the first of the pieces.
    builder: Option<RunBuilder<'m>>,
    pieces: Vec<Piece, RUNS_MAX>,
    blocks: RunBlocks<'m>,
    flushes_failed: u8,
    /// Some of what was written may be lost.
    doubted: bool,
    runs: &'m mut [RunRecord],
    runs_len: usize,
    used: &'m mut [PoolPartRecord],
    used_len: usize,
    freed: &'m mut [PoolPartRecord],
    freed_len: usize,
    root: CommitNo,
    /// Entries of the journal that it makes void.
    entries: u16,
    /// The last transaction that was answered.
    number: u64,
    /// What the server calls the next one; none before it has said so.
    open: Option<Seq>,
    /// What changes bear now for locks.
    seq: Seq,
    /// What the last changes bear that the transaction has.
    snapshot: Seq,
    durable: Seq,
    failure: Option<Failure>,
    counters: Counters,
}

impl<'m> Transactions<'m> {
    /// Tags of its block requests are below this.
    pub const TAGS: u64 = TAG_WRITES + RUNS_MAX as u64 * SEGMENT_BLOCKS;

    /// Carves a transactions of this volume, with nothing begun. The limits must be valid: see
    /// [`DirtyBudget::run_blocks`].
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &DirtyBudget,
        volume: &Super,
    ) -> Result<Transactions<'m>, ArenaFull> {
        assert!(limits.run_blocks().is_some());
        let extent = |_| PoolPartRecord::new_zeroed();
        Ok(Transactions {
            volume: volume.volume(),
            filter_key: volume.fields().name_key,
            limits: *limits,
            phase: Phase::Idle,
            generation: None,
            space: Some(BuildSpace::carve(arena)?),
            builder: None,
            pieces: Vec::new(),
            blocks: RunBlocks::carve(arena, limits.memory_blocks())?,
            flushes_failed: 0,
            doubted: false,
            runs: arena.slice(RUNS_MAX as u32, |_| RunRecord::new_zeroed())?,
            runs_len: 0,
            used: arena.slice(USED_MAX as u32, extent)?,
            used_len: 0,
            freed: arena.slice(FREED_MAX as u32, extent)?,
            freed_len: 0,
            root: CommitNo(0),
            entries: 0,
            number: 0,
            open: None,
            seq: Seq(1),
            snapshot: Seq(0),
            durable: Seq(0),
            failure: None,
            counters: Counters::default(),
        })
    }

    /// Tells the number of the first transaction, from the first
    /// [`RootNow`](crate::format::wire::message::RootNow) of this mount. Later calls, and a number
    /// that can't be one, change nothing.
    pub fn open(&mut self, seq: Seq) {
        if self.open.is_none() && seq != Seq(0) {
            self.open = Some(seq);
        }
    }

    /// The number that changes made now bear: it goes into [`fs::Context::seq`](super::fs::Context)
    /// and so to the locks. Grows with each [`begin`](Self::begin). None until
    /// [`open`](Self::open).
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.open.map(|_| self.seq)
    }

    /// The number that items changed now bear in the feeds: that of the open transaction, or, while
    /// that is under way, the next. None until [`open`](Self::open).
    #[must_use]
    pub fn feed_seq(&self) -> Option<Seq> {
        self.open.map(|open| if self.is_idle() { open } else { open.next() })
    }

    /// All changes that bear this number, or a lower one, are durable.
    #[must_use]
    pub fn durable(&self) -> Seq {
        self.durable
    }

    /// Begins a transaction of everything dirty, used and freed up to now, written over this
    /// manifest; of nothing, if there is nothing, which is for who waits for a number to pass.
    ///
    /// Changes wait ([`items::Wait::Snapshot`](super::items::Wait)) until [`step`](Self::step) has
    /// copied all items: see [`is_copying`](Self::is_copying).
    pub fn begin(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        root: CommitNo,
    ) -> Result<Option<Generation>, NotNow> {
        if self.open.is_none() {
            return Err(NotNow::Closed);
        }
        if !self.is_idle() {
            return Err(NotNow::Busy);
        }
        let usage = items.usage();
        let (count, chunks) = (usage.dirty_items, usage.dirty_chunks);
        assert!(count <= self.limits.dirty_items && chunks <= self.limits.dirty_chunks);
        let takes = DirtyBudget { dirty_items: count, dirty_chunks: chunks };
        let pieces = loans.reserve(takes.share()).ok_or(NotNow::Loan)?;
        self.generation = match items.begin_snapshot() {
            Ok(generation) => Some(generation),
            Err(items::NotNow::Clean) => None,
            Err(items::NotNow::Busy) => {
                pieces.iter().for_each(|piece| loans.forfeit(piece, 0, false));
                return Err(NotNow::Busy);
            }
        };
        (self.used_len, self.freed_len) = loans.cut(self.used, self.freed);
        self.pieces = pieces;
        self.runs_len = 0;
        (self.flushes_failed, self.doubted) = (0, false);
        self.root = root;
        self.snapshot = self.seq;
        self.seq = self.seq.next();
        self.phase = match self.generation {
            Some(_) => Phase::Copying,
            None => Phase::Ready { sent: false },
        };
        Ok(self.generation)
    }

    /// Copies up to `budget` items, or lets the item cache go through as many of a transaction that
    /// has ended.
    pub fn step(&mut self, items: &mut ItemCache<'_>, loans: &mut Loans<'_>, budget: u32) -> More {
        match self.phase {
            Phase::Idle => return items.step(budget),
            Phase::Copying => return self.copy(items, loans, budget),
            Phase::Failing(failure) if self.blocks.in_flight == 0 => {
                self.fail(items, loans, failure);
                return More::Yes;
            }
            Phase::Writing | Phase::Flushing { .. } | Phase::Ready { .. } | Phase::Failing(_) => {}
        }
        More::No
    }

    fn copy(&mut self, items: &mut ItemCache<'_>, loans: &mut Loans<'_>, budget: u32) -> More {
        for _ in 0..budget {
            let Some(item) = items.peek_snapshot() else {
                self.close_run(loans);
                self.pieces.iter().for_each(|piece| loans.forfeit(piece, 0, false));
                self.pieces.clear();
                self.phase = Phase::Writing;
                return More::No;
            };
            self.push(loans, &item);
            self.counters.items += 1;
            items.advance_snapshot();
        }
        More::Yes
    }

    /// Appends an item to the run being built, or to the next one if that is full.
    fn push(&mut self, loans: &mut Loans<'_>, item: &Copied<'_>) {
        loop {
            let builder = match &mut self.builder {
                Some(builder) => builder,
                None => {
                    let builder = self.open_run();
                    self.builder.insert(builder)
                }
            };
            if self.blocks.push(builder, item) {
                return;
            }
            self.close_run(loans);
        }
    }

    fn open_run(&mut self) -> RunBuilder<'m> {
        let piece = self.pieces.first().expect("there is room for all that was dirty");
        let mut filter: Vec<&'m mut Block, FILTER_BLOCKS_MAX> = Vec::new();
        for _ in 0..piece.filter_blocks {
            let added = filter.push(self.blocks.take());
            assert!(added.is_ok(), "no run has more");
        }
        let space = self.space.take().expect("no run is being built");
        RunBuilder::new(&self.volume, &self.filter_key, piece.id, piece.blocks, space, filter)
    }

    /// Ends the run being built, if there is one.
    fn close_run(&mut self, loans: &mut Loans<'_>) {
        let Some(builder) = self.builder.take() else { return };
        let (entry, space) = self.blocks.finish(builder);
        self.space = Some(space);
        let piece = self.pieces.remove(0);
        loans.forfeit(&piece, entry.blocks() as u32, true);
        self.runs[self.runs_len] = RunRecord::new(&entry);
        self.runs_len += 1;
        self.counters.runs += 1;
    }

    /// Whether changes wait for [`step`](Self::step). When that ends, run what waits for
    /// [`fs::Wait::Snapshot`](super::fs::Wait).
    #[must_use]
    pub fn is_copying(&self) -> bool {
        self.phase == Phase::Copying
    }

    /// Whether nothing is begun.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// The transaction, from when it may be sent until it is answered; the same all the time.
    #[must_use]
    pub fn message(&self) -> Option<Transaction<'_>> {
        let (Phase::Ready { .. }, Some(seq)) = (self.phase, self.open) else { return None };
        let [used, freed] = self.named();
        let runs = &self.runs[..self.runs_len];
        let made = Transaction::new(self.number + 1, seq, self.root, runs, used, freed);
        Some(Transaction { entries: self.entries, ..made.expect("of our own making") })
    }

    /// What the transaction that was begun has used, and what it frees.
    #[must_use]
    pub fn named(&self) -> [PoolParts<'_>; 2] {
        let named = [&self.used[..self.used_len], &self.freed[..self.freed_len]];
        named.map(|parts| PoolParts::new(parts).expect("of our own making"))
    }

    /// The transaction that was just begun makes so many entries of the journal void.
    pub fn void(&mut self, entries: u16) {
        self.entries = entries;
    }

    /// Whether there is a transaction which has still to be given to the session. That sends it
    /// again when needed.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        self.phase == (Phase::Ready { sent: false })
    }

    /// Whether the server may have a transaction that it has not answered.
    #[must_use]
    pub fn is_sent(&self) -> bool {
        self.phase == (Phase::Ready { sent: true })
    }

    /// The session has taken the transaction.
    pub fn handle_sent(&mut self) {
        if self.is_unsent() {
            self.phase = Phase::Ready { sent: true };
        }
    }

    /// Takes note of an answer. None: it is not that of the transaction that was sent, but of one
    /// that was answered before.
    ///
    /// After it, [`durable`](Self::durable) is for the locks and for who waits for
    /// [`fs::Wait::Durable`](super::fs::Wait).
    pub fn handle_done(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        done: &TransactionDone,
    ) -> Option<Durable> {
        if self.phase != (Phase::Ready { sent: true }) || done.number != self.number + 1 {
            return None;
        }
        match self.generation.take() {
            Some(generation) => {
                let ended = items.snapshot_done(generation, done.root.commit);
                assert!(ended, "its items have been copied");
            }
            None => items.note_root(done.root.commit),
        }
        loans.on_durable();
        self.phase = Phase::Idle;
        self.number = done.number;
        self.open = Some(done.seq_next);
        self.durable = self.snapshot;
        self.counters.transactions += 1;
        Some(Durable { seq: self.durable, stable: done.seq_stable, root: done.root })
    }

    /// The server has refused the transaction that was sent. If it may have been carried out
    /// before, it [is to be sent](Self::is_unsent) again, after a pause. Else the attempt has
    /// failed, and nothing is lost: see [`poll_failure`](Self::poll_failure).
    pub fn handle_refused(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        error: ErrorCode,
    ) {
        if self.phase != (Phase::Ready { sent: true }) {
            return;
        }
        match is_decided(error) {
            true => self.fail(items, loans, Failure::Refused(error)),
            false => self.phase = Phase::Ready { sent: false },
        }
    }

    /// Ends an attempt. What it has taken is as it was before it.
    fn fail(&mut self, items: &mut ItemCache<'_>, loans: &mut Loans<'_>, failure: Failure) {
        if let Some(generation) = self.generation.take() {
            let ended = items.snapshot_failed(generation);
            assert!(ended, "it was begun");
        }
        for run in &self.runs[..self.runs_len] {
            loans.restore_run(run.entry.run(), run.entry.extent());
        }
        loans.restore(&self.used[..self.used_len], &self.freed[..self.freed_len]);
        self.blocks.clear();
        self.phase = Phase::Idle;
        self.failure = Some(failure);
        self.counters.failures += 1;
    }

    /// The attempt that has failed since this was last asked.
    pub fn poll_failure(&mut self) -> Option<Failure> {
        self.failure.take()
    }

    /// A flush of the device has failed, whoever asked for it: what was written before may be lost,
    /// also when the next one succeeds, and is written again after that.
    pub fn doubt(&mut self) {
        self.doubted = true;
    }

    /// What happened so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The next request for the device.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        match self.phase {
            Phase::Writing => self.blocks.poll(),
            Phase::Flushing { asked: false } => {
                self.phase = Phase::Flushing { asked: true };
                Some(BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush })
            }
            Phase::Idle
            | Phase::Copying
            | Phase::Flushing { asked: true }
            | Phase::Ready { .. }
            | Phase::Failing(_) => None,
        }
    }

    /// Takes note of a finished request: one whose tag is below [`TAGS`](Self::TAGS).
    pub fn handle_completion(&mut self, completion: Completion<'m>) {
        let Completion { tag, op, result } = completion;
        match op {
            BlockOp::Write(_, block) => self.on_written(tag, block, result.is_ok()),
            BlockOp::Flush => self.on_flushed(result.is_ok()),
            BlockOp::Read(..) => unreachable!("nothing is read"),
        }
    }

    fn on_written(&mut self, tag: Tag, block: &'m mut Block, ok: bool) {
        self.counters.blocks += 1;
        self.counters.writes_failed += u64::from(!ok);
        let failures = self.blocks.handle(tag, block, ok);
        match self.phase {
            Phase::Writing if !ok && failures >= TRIES => {
                self.phase = Phase::Failing(Failure::Write);
            }
            Phase::Writing if self.blocks.written == self.blocks.len => {
                match is_active(Mutant::TransactionBeforeFlush) {
                    false => self.phase = Phase::Flushing { asked: false },
                    true => self.on_flushed(true),
                }
            }
            Phase::Writing
            | Phase::Failing(_)
            | Phase::Idle
            | Phase::Copying
            | Phase::Flushing { .. }
            | Phase::Ready { .. } => {}
        }
    }

    fn on_flushed(&mut self, ok: bool) {
        let doubted = core::mem::take(&mut self.doubted);
        if ok && !doubted {
            self.counters.flushes += 1;
            self.blocks.clear();
            self.phase = Phase::Ready { sent: false };
            return;
        }
        self.counters.flushes_failed += u64::from(!ok);
        self.flushes_failed += 1;
        self.blocks.rewind();
        self.phase = match self.flushes_failed < TRIES {
            true => Phase::Writing,
            false => Phase::Failing(Failure::Flush),
        };
    }

    /// Requests that the device has not given back.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.blocks.in_flight + u32::from(self.phase == (Phase::Flushing { asked: true }))
    }
}

#[cfg(test)]
mod tests;
