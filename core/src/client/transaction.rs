//! Client transactions: dirty items are written to the device as runs, which the server commits.
//!
//! ```text
//!         begin        all copied        all written       flushed         handle_done
//! Idle ---------> Copying ------> Writing ------> Flushing ------> Ready ---------------> Idle
//!  ^                                 |  ^             | bounded         |
//!  |                                 |  +-------------+ retries         |
//!  +------- the attempt has failed --+----------------- handle_refused -+
//! ```
//!
//! # Invariants
//!
//! * A transaction is cut between two task attempts, so its dirty items, its used blocks and inode
//!   numbers, and its freed blocks all belong to the same changes.
//! * A transaction that begins always fits: blocks and ids for the runs of all dirty items are
//!   reserved first, and memory for the largest transaction is preallocated. Copying the items does
//!   no I/O and never waits.
//! * A transaction is flushed before it is sent, and does not change until it is answered. Its
//!   number ensures that it is executed once, by whichever server, and that its answer counts once.
//! * A failed attempt loses nothing: its items and its used and freed extents return to the open
//!   transaction. It does not consume a number, because only a server that knows that it had no
//!   effect has seen that number.
//! * A run id is used in only one attempt, so a late write of a failed attempt cannot be mistaken
//!   for a block of its successor.
//! * Writes go only to blocks lent to this client for runs. No node reads them before the commit.
//!
//! # Sequence numbers
//!
//! A change carries two sequence numbers. Locks use the first, [`seq`](Transactions::seq), to know
//! when the change is committed. It is local to the client and counts attempts: a change after a
//! batch is not part of that attempt, whatever its outcome.
//!
//! The second, [`feed_seq`](Transactions::feed_seq), is stored in items and so appears in the
//! change feeds. Up to the batch it is the open transaction's number. Later changes belong to
//! the next transaction, which the server has not numbered yet, so until the attempt ends they
//! carry the open number plus one. If the attempt fails, the same transaction is still open and the
//! feeds do not fall behind. The next transaction's number is at least the open number plus one.
//!
//! So every change that a transaction omits has a number above the transaction's own. Servers rely
//! on this when they compute the stable sequence number.
//!
//! # Device errors
//!
//! A failed block write is retried from memory, up to `TRIES` attempts.
//!
//! After a failed flush, any write since the last successful flush may be lost. The runs are still
//! in memory, so all are rewritten and flushed. File data is not: those writes were acknowledged
//! and their buffers released. The mount handles that loss, in `node::write_errors`.
//!
//! # Refusals
//!
//! A refusal changes nothing. But an earlier server whose answer was lost may have committed the
//! transaction. Its runs are then live, and a different transaction with the same number would be
//! mistaken for it. So the attempt has failed only if the server has compared the number with its
//! record, which it does before it returns [`NoSpace`](ErrorCode::NoSpace),
//! [`Invalid`](ErrorCode::Invalid), [`TooMany`](ErrorCode::TooMany), [`Stale`](ErrorCode::Stale) or
//! [`NotArrived`](ErrorCode::NotArrived). After any other error, such as [`Busy`](ErrorCode::Busy)
//! or [`Io`](ErrorCode::Io), the same transaction must be resent.
//!
//! [`NotArrived`](ErrorCode::NotArrived) means that the server did not find a run on its device.
//! Either the device lost the write, and the next attempt rewrites everything; or client and server
//! no longer share a device, which the client detects within a lease.
//!
//! These errors and lack of space are transient: retry after a delay.
//! [`Invalid`](ErrorCode::Invalid), [`TooMany`](ErrorCode::TooMany) and [`Stale`](ErrorCode::Stale)
//! mean that server and client disagree about the loans or the open transaction, so nothing more
//! will commit. Retrying is harmless, but the caller ends the mount after a few tries.
//! [`Evicted`](ErrorCode::Evicted) ends it at once.

use super::budget::DirtyBudget;
use super::items::{self, Copied, Generation, ItemCache};
use super::loans::{Loans, RunReservation, is_definitive};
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
use crate::mutant;
use crate::node::More;
use heapless::Vec;
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};
use zerocopy::FromZeros;

/// Tag of the flush.
const TAG_FLUSH: Tag = Tag(0);
/// Attempts at a block write or a flush before the transaction attempt fails.
const TRIES: u8 = 4;

/// Why no transaction can begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BeginError {
    /// The number of the first transaction is not known: see [`Transactions::open`].
    Closed,
    /// The previous transaction has not ended, or [`Transactions::step`] has not finished cleaning
    /// its items.
    Busy,
    /// The loans do not cover the runs. [`Loans::step`] requests more; retry after its answer.
    Loan,
}

/// The result of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Durable {
    /// All changes up to this local sequence number are durable.
    pub seq: Seq,
    /// The stable sequence number: no uncommitted change of any client is at or below it.
    pub stable: Seq,
    /// The manifest that includes the transaction. The item cache has been notified of it.
    pub root: ManifestRoot,
}

/// The cause of a failed attempt. Its items are dirty again; retry after a delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// A block write failed repeatedly.
    Write,
    /// The flush failed repeatedly.
    Flush,
    /// The server refused the transaction.
    Refused(ErrorCode),
}

/// Transaction statistics.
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
    /// Blocks written, including rewrites.
    pub blocks: u64,
    /// Blocks whose writing failed and was tried again.
    pub writes_failed: u64,
    /// Flushes that succeeded.
    pub flushes: u64,
    /// Flushes that failed.
    pub flushes_failed: u64,
}

/// The phase of the current attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No attempt is in progress.
    Idle,
    /// Its items are being copied.
    Copying,
    /// Its blocks are being written.
    Writing,
    /// All blocks are written, and the flush is due or submitted.
    Flushing { submitted: bool },
    /// It is ready to be sent, or awaits the server's answer. An earlier answer may have left it
    /// in doubt whether it is committed.
    Ready { sent: bool, is_in_doubt: bool },
    /// It has failed, and waits for its in-flight writes.
    Failing(Failure),
}

/// The client's commit state machine. It runs one transaction at a time.
pub struct Transactions<'m> {
    volume: Volume,
    filter_key: [u8; 16],
    limits: DirtyBudget,
    phase: Phase,
    /// The transaction's item cache batch; `None` if it has no items.
    generation: Option<Generation>,
    space: Option<BuildSpace<'m>>,
    /// The run being built, in the first reservation.
    builder: Option<RunBuilder<'m>>,
    reservations: Vec<RunReservation, RUNS_MAX>,
    blocks: RunBlocks<'m>,
    flushes_failed: u8,
    /// A failed flush may have lost some of its writes.
    writes_suspect: bool,
    runs: &'m mut [RunRecord],
    runs_len: usize,
    used: &'m mut [PoolPartRecord],
    used_len: usize,
    freed: &'m mut [PoolPartRecord],
    freed_len: usize,
    root: CommitNo,
    /// Entries of the journal that it makes void.
    entries: u16,
    /// The number of the last committed transaction.
    number: u64,
    /// The server's sequence number for the open transaction; `None` until the server has sent one.
    open: Option<Seq>,
    /// The local sequence number of new changes.
    seq: Seq,
    /// The local sequence number of the last changes in the current attempt.
    batch: Seq,
    durable: Seq,
    failure: Option<Failure>,
    counters: Counters,
}

impl<'m> Transactions<'m> {
    /// Upper bound on its block request tags.
    pub const TAGS: u64 = TAG_WRITES + RUNS_MAX as u64 * SEGMENT_BLOCKS;

    /// Allocates an idle state machine. The limits must be valid: see [`DirtyBudget::run_blocks`].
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
            reservations: Vec::new(),
            blocks: RunBlocks::carve(arena, limits.memory_blocks())?,
            flushes_failed: 0,
            writes_suspect: false,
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
            batch: Seq(0),
            durable: Seq(0),
            failure: None,
            counters: Counters::default(),
        })
    }

    /// Sets the first transaction's sequence number, from the client's first
    /// [`RootNow`](crate::format::wire::message::RootNow). Later calls, and the invalid number 0,
    /// have no effect.
    pub fn open(&mut self, seq: Seq) {
        if self.open.is_none() && seq != Seq(0) {
            self.open = Some(seq);
        }
    }

    /// The local sequence number of new changes, which reaches the locks through
    /// [`fs::Context::seq`](super::fs::Context). Each [`begin`](Self::begin) increments it. `None`
    /// until [`open`](Self::open).
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.open.map(|_| self.seq)
    }

    /// Whether the leader's record of this client, with this open transaction, is ahead of it.
    #[must_use]
    pub fn is_behind(&self, recorded: Seq) -> bool {
        self.open.is_some_and(|open| open < recorded)
    }

    /// The feed sequence number of new changes: the open transaction's, or the next one while that
    /// is in flight. `None` until [`open`](Self::open).
    #[must_use]
    pub fn feed_seq(&self) -> Option<Seq> {
        self.open.map(|open| if self.is_idle() { open } else { open.next() })
    }

    /// The number of the last committed transaction.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Numbers transactions from `number + 1` on, as the successor of another process.
    pub fn continue_from(&mut self, number: u64) {
        self.number = number;
    }

    /// All changes up to this local sequence number are durable.
    #[must_use]
    pub fn durable(&self) -> Seq {
        self.durable
    }

    /// Begins a transaction, based on manifest `root`, of everything dirty, used and freed so far.
    /// An empty transaction only advances the sequence number.
    ///
    /// Changes wait ([`items::Wait::Batch`](super::items::Wait)) until [`step`](Self::step) has
    /// copied all items: see [`is_copying`](Self::is_copying).
    pub fn begin(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        root: CommitNo,
    ) -> Result<Option<Generation>, BeginError> {
        if self.open.is_none() {
            return Err(BeginError::Closed);
        }
        if !self.is_idle() {
            return Err(BeginError::Busy);
        }
        let usage = items.usage();
        let (count, chunks) = (usage.dirty_items, usage.dirty_chunks);
        assert!(count <= self.limits.dirty_items && chunks <= self.limits.dirty_chunks);
        let takes = DirtyBudget { dirty_items: count, dirty_chunks: chunks };
        let pieces = loans.reserve(takes.unassigned()).ok_or(BeginError::Loan)?;
        self.generation = match items.begin_batch() {
            Ok(generation) => Some(generation),
            Err(items::BatchRefused::Clean) => None,
            Err(items::BatchRefused::Busy) => {
                pieces.iter().for_each(|piece| loans.release_unused(piece, 0, false));
                return Err(BeginError::Busy);
            }
        };
        (self.used_len, self.freed_len) = loans.cut(self.used, self.freed);
        self.reservations = pieces;
        self.runs_len = 0;
        (self.flushes_failed, self.writes_suspect) = (0, false);
        self.root = root;
        self.batch = self.seq;
        self.seq = self.seq.next();
        self.phase = match self.generation {
            Some(_) => Phase::Copying,
            None => Phase::Ready { sent: false, is_in_doubt: false },
        };
        Ok(self.generation)
    }

    /// Copies up to `budget` items, or lets the item cache clean as many of a finished transaction.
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
            let Some(item) = items.peek_batch() else {
                self.close_run(loans);
                self.reservations.iter().for_each(|piece| loans.release_unused(piece, 0, false));
                self.reservations.clear();
                self.phase = Phase::Writing;
                return More::No;
            };
            self.push(loans, &item);
            self.counters.items += 1;
            items.advance_batch();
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
        let piece = self.reservations.first().expect("the reservations cover all dirty items");
        let mut filter: Vec<&'m mut Block, FILTER_BLOCKS_MAX> = Vec::new();
        for _ in 0..piece.filter_blocks {
            let added = filter.push(self.blocks.take());
            assert!(added.is_ok(), "at most FILTER_BLOCKS_MAX filter blocks");
        }
        let space = self.space.take().expect("no run is being built");
        RunBuilder::new(&self.volume, &self.filter_key, piece.id, piece.blocks, space, filter)
    }

    /// Ends the run being built, if there is one.
    fn close_run(&mut self, loans: &mut Loans<'_>) {
        let Some(builder) = self.builder.take() else { return };
        let (entry, space) = self.blocks.finish(builder);
        self.space = Some(space);
        let piece = self.reservations.remove(0);
        loans.release_unused(&piece, entry.blocks() as u32, true);
        self.runs[self.runs_len] = RunRecord::new(&entry);
        self.runs_len += 1;
        self.counters.runs += 1;
    }

    /// Whether changes wait for [`step`](Self::step). When that ends, run what waits for
    /// [`fs::Wait::Batch`](super::fs::Wait).
    #[must_use]
    pub fn is_copying(&self) -> bool {
        self.phase == Phase::Copying
    }

    /// Whether no attempt is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// The transaction's message, once it is ready. It does not change until it is answered.
    #[must_use]
    pub fn message(&self) -> Option<Transaction<'_>> {
        let (Phase::Ready { .. }, Some(seq)) = (self.phase, self.open) else { return None };
        let [used, freed] = self.used_and_freed();
        let runs = &self.runs[..self.runs_len];
        let made = Transaction::new(self.number + 1, seq, self.root, runs, used, freed);
        Some(Transaction {
            entries: self.entries,
            ..made.expect("a locally built message is valid")
        })
    }

    /// The used and the freed extents of the current attempt.
    #[must_use]
    pub fn used_and_freed(&self) -> [PoolParts<'_>; 2] {
        let named = [&self.used[..self.used_len], &self.freed[..self.freed_len]];
        named.map(|parts| PoolParts::new(parts).expect("a locally built message is valid"))
    }

    /// Sets the number of journal entries that the transaction just begun makes void.
    pub fn set_voided_entries(&mut self, entries: u16) {
        self.entries = entries;
    }

    /// Whether a transaction is ready to be sent, or awaits its answer.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready { .. })
    }

    /// Whether a transaction has yet to be queued in the session, which then resends it as needed.
    #[must_use]
    pub fn is_unsent(&self) -> bool {
        matches!(self.phase, Phase::Ready { sent: false, .. })
    }

    /// Whether a transaction is to be sent again, and may be committed already.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self.phase, Phase::Ready { is_in_doubt: true, .. })
    }

    /// Whether the server may have a transaction that it has not answered.
    #[must_use]
    pub fn is_sent(&self) -> bool {
        matches!(self.phase, Phase::Ready { sent: true, .. })
    }

    /// Records that the session has queued the transaction.
    pub fn handle_sent(&mut self) {
        if self.is_unsent() {
            self.phase = Phase::Ready { sent: true, is_in_doubt: false };
        }
    }

    /// Handles the server's answer. Returns `None` for a duplicate answer to an earlier
    /// transaction.
    ///
    /// Afterwards, pass [`durable`](Self::durable) to the locks, and wake the tasks that wait for
    /// [`fs::Wait::Durable`](super::fs::Wait).
    pub fn handle_done(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        done: &TransactionDone,
    ) -> Option<Durable> {
        if !self.is_sent() || done.number != self.number + 1 {
            return None;
        }
        match self.generation.take() {
            Some(generation) => {
                let ended = items.batch_done(generation, done.root.commit);
                assert!(ended, "its items have been copied");
            }
            None => items.note_root(done.root.commit),
        }
        loans.on_durable();
        self.phase = Phase::Idle;
        self.number = done.number;
        self.open = Some(done.seq_next);
        self.durable = self.batch;
        self.counters.transactions += 1;
        Some(Durable { seq: self.durable, stable: done.seq_stable, root: done.root })
    }

    /// Handles a refusal. If the transaction may have been committed before, it [must be
    /// resent](Self::is_unsent) after a delay. Otherwise the attempt has failed and nothing is
    /// lost: see [`poll_failure`](Self::poll_failure).
    pub fn handle_refused(
        &mut self,
        items: &mut ItemCache<'_>,
        loans: &mut Loans<'_>,
        error: ErrorCode,
    ) {
        if !self.is_sent() {
            return;
        }
        match is_definitive(error) {
            true => self.fail(items, loans, Failure::Refused(error)),
            false => self.phase = Phase::Ready { sent: false, is_in_doubt: true },
        }
    }

    /// Fails the attempt, and restores its items and extents.
    fn fail(&mut self, items: &mut ItemCache<'_>, loans: &mut Loans<'_>, failure: Failure) {
        if let Some(generation) = self.generation.take() {
            let ended = items.batch_failed(generation);
            assert!(ended, "the batch was begun");
        }
        for run in &self.runs[..self.runs_len] {
            loans.restore_run(run.entry.run(), run.entry.extent());
        }
        loans.reopen_lists(&self.used[..self.used_len], &self.freed[..self.freed_len]);
        self.blocks.clear();
        self.phase = Phase::Idle;
        self.failure = Some(failure);
        self.counters.failures += 1;
    }

    /// The failure since the last call, if any.
    pub fn poll_failure(&mut self) -> Option<Failure> {
        self.failure.take()
    }

    /// Handles a failed flush from any component. Earlier writes may be lost even if the next flush
    /// succeeds, so they are repeated after it.
    pub fn handle_failed_flush(&mut self) {
        self.writes_suspect = true;
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The next request for the device.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        match self.phase {
            Phase::Writing => self.blocks.poll(),
            Phase::Flushing { submitted: false } => {
                self.phase = Phase::Flushing { submitted: true };
                Some(BlockRequest { tag: TAG_FLUSH, op: BlockOp::Flush })
            }
            Phase::Idle
            | Phase::Copying
            | Phase::Flushing { submitted: true }
            | Phase::Ready { .. }
            | Phase::Failing(_) => None,
        }
    }

    /// Handles the completion of a request whose tag is below [`TAGS`](Self::TAGS).
    pub fn handle_completion(&mut self, completion: Completion<'m>) {
        let Completion { tag, op, result } = completion;
        match op {
            BlockOp::Write(_, block) => self.on_written(tag, block, result.is_ok()),
            BlockOp::Flush => self.on_flushed(result.is_ok()),
            BlockOp::Read(..) | BlockOp::Discard(..) => unreachable!("transactions only write"),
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
                self.phase = Phase::Flushing { submitted: false };
                mutant!(TransactionBeforeFlush => self.on_flushed(true));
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
        let were_suspect = core::mem::take(&mut self.writes_suspect);
        if ok && !were_suspect {
            self.counters.flushes += 1;
            self.blocks.clear();
            self.phase = Phase::Ready { sent: false, is_in_doubt: false };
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

    /// Number of block requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.blocks.in_flight + u32::from(self.phase == (Phase::Flushing { submitted: true }))
    }
}

#[cfg(test)]
mod tests;
