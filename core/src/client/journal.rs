//! The client's journal: makes changes durable without the server.
//!
//! An fsync logs the open transaction as an [entry](crate::format::journal) and leaves it open. The
//! transaction is later committed from memory on its normal schedule, which makes its entries void.
//! Entries are read only to recover a dead client.
//!
//! Transactions alternate between the two halves of the journal, so logging continues while the
//! previous transaction waits for the server:
//!
//! ```text
//! transaction   |------ open ------|--- in flight ----| committed
//! half 0          1    2    3     (4)                   void up to 4
//! the next one                     |------ open --------------------|--- ...
//! half 1                               5    6    7    8    9      (10)
//! ```
//!
//! The *closing* entries, in parentheses, are cut together with their transaction. They are written
//! only if a sync arrives before the commit is acknowledged.
//!
//! # Invariants
//!
//! * An entry is cut between two task attempts. It holds everything that the open transaction has
//!   changed, used and freed up to then.
//! * An entry is written only on a durable base: a committed transaction, or a closing entry that
//!   has been written.
//! * If an entry does not fit or its write fails, the open transaction becomes *unloggable*:
//!   nothing more is logged until it commits, and syncs wait for the server.
//! * Neither a block of a run nor the newest entry of a half is overwritten before their
//!   transaction commits. So a client that is unaware of its eviction cannot corrupt replayed data.
//! * Space that an entry lists as used is not returned before that commit.
//! * Only a commit cleans dirty items or lets a lock be released; an entry does not.

mod reload;
mod stack;
mod writer;

use super::fs::Synced;
use super::items::ItemCache;
use super::loans::{JournalLoan, Loans};
use crate::arena::{Arena, ArenaFull};
use crate::format::block::Volume;
use crate::format::journal::{ENTRY_BLOCKS, ENTRY_EXTENTS_MAX, JournalEntry, JournalOwner, half};
use crate::format::super_block::Super;
use crate::format::wire::message::{FREED_MAX, PoolPartRecord, PoolParts, USED_MAX};
use crate::format::{Block, BlockNo, RunId};
use crate::mutant;
use core::ops::Range;
use outrider_hal::{BlockRequest, Completion};
use stack::{Overflow, Stack};
use writer::Writer;
use zerocopy::FromZeros;

/// Journal statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Entries that became durable.
    pub entries: u64,
    /// Blocks written, of entries and their runs.
    pub blocks: u64,
    /// Flushes of the device.
    pub flushes: u64,
    /// Syncs that fell back to the server because of a device error or an eviction.
    pub failures: u64,
}

/// Journal state of the open transaction.
#[derive(Debug, Clone, Copy, Default)]
struct Open {
    /// The half that it logs to.
    half: u64,
    /// The last entry before it.
    base: u64,
    /// Blocks used in that half.
    blocks: u64,
    /// Number of extents in its newest entry.
    extents: usize,
    is_unloggable: bool,
}

/// Journal state of the transaction in flight.
#[derive(Debug, Clone, Copy)]
struct Closed {
    /// The edit count that it covers.
    edits: u64,
    /// An entry covers the same edits, and is written or ready to be written.
    is_logged: bool,
}

/// The client's journal.
pub struct Journal<'m> {
    lent: Option<(JournalLoan, JournalOwner)>,
    stack: Stack<'m>,
    writer: Writer<'m>,
    /// Buffer for an entry's used and freed extents.
    parts: &'m mut [PoolPartRecord],
    open: Open,
    closed: Option<Closed>,
    /// The last entry that was cut.
    number: u64,
    /// Entries up to this one are void.
    void: u64,
    /// The edit count that committed transactions cover.
    recorded: u64,
    synced: Synced,
}

impl<'m> Journal<'m> {
    /// Upper bound on its block request tags.
    pub const TAGS: u64 = Writer::TAGS;

    /// Allocates a journal without a loan. If `is_wanted`, it starts the read that makes it
    /// [ready](Self::is_ready).
    pub fn carve(
        arena: &mut Arena<'m>,
        volume: &Super,
        is_wanted: bool,
    ) -> Result<Journal<'m>, ArenaFull> {
        Ok(Journal {
            lent: None,
            stack: Stack::carve(arena, volume)?,
            writer: Writer::carve(arena, volume.volume(), is_wanted)?,
            parts: arena.slice((USED_MAX + FREED_MAX) as u32, |_| PoolPartRecord::new_zeroed())?,
            open: Open::default(),
            closed: None,
            number: 0,
            void: 0,
            recorded: 0,
            synced: Synced::default(),
        })
    }

    /// Whether the journal's loan may be requested. Until then its block requests are reads, and
    /// must be submitted even without a lease.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.writer.is_ready()
    }

    /// Sets the journal's blocks. Later calls have no effect.
    pub fn lend(&mut self, loan: JournalLoan, author: JournalOwner) {
        self.lent.get_or_insert((loan, author));
    }

    /// The blocks that hold its entries; none without a loan.
    #[must_use]
    pub fn entry_blocks(&self) -> Range<u64> {
        self.lent.map_or(0..0, |(loan, _)| {
            let BlockNo(start) = loan.blocks.start();
            start..start + ENTRY_BLOCKS
        })
    }

    /// Whether one of those blocks has an entry of this client that the client has not cut yet. Its
    /// memory is then older than the volume.
    #[must_use]
    pub fn is_behind(&self, block: &Block, volume: &Volume, blkno: BlockNo) -> bool {
        let entry = self.lent.and_then(|(_, own)| JournalEntry::open(block, volume, blkno, &own));
        entry.is_some_and(|entry| entry.number > self.number)
    }

    /// The number of [edits](ItemCache::edits) that are durable, through entries or transactions.
    #[must_use]
    pub fn synced(&self) -> Synced {
        self.synced
    }

    /// The number of committed edits.
    #[must_use]
    pub fn recorded(&self) -> u64 {
        self.recorded
    }

    /// Whether the journal can serve a sync. Otherwise the sync waits for a transaction.
    #[must_use]
    pub fn can_log(&self) -> bool {
        let has_base = self.has_base();
        mutant!(EntryWithoutBase => let has_base = true);
        self.lent.is_some() && !self.open.is_unloggable && has_base
    }

    /// Whether a journal write is in flight. Meanwhile no entry is cut and no transaction begins.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.writer.is_writing()
    }

    /// Whether the open transaction should be closed while its closing entry still fits.
    #[must_use]
    pub fn is_transaction_wanted(&self) -> bool {
        let Some((loan, _)) = &self.lent else { return false };
        self.open.blocks > half(loan.blocks, 0).len() * 3 / 4
            || self.open.extents > ENTRY_EXTENTS_MAX * 3 / 4
            || self.stack.is_nearly_full()
    }

    /// Starts to log all changes; the oldest was made at `since_ms`. Afterwards the journal [is
    /// writing](Self::is_writing), has [synced](Self::synced) everything, or [cannot
    /// log](Self::can_log).
    pub fn log(&mut self, items: &mut ItemCache<'_>, loans: &mut Loans<'_>, since_ms: u64) {
        assert!(self.can_log() && !self.is_writing());
        if !self.writer.has_entry() {
            let parts = core::mem::take(&mut self.parts);
            let named = loans.log(parts);
            self.cut(items, named, since_ms);
            self.parts = parts;
        }
        if self.writer.has_entry() {
            self.writer.write_entry();
        } else if !self.open.is_unloggable {
            // The changes since the last entry have cancelled out.
            self.synced.advance_to(Synced::both(items.edits()));
        }
    }

    /// Starts to flush the file data written up to edit count `edits`. The metadata needed to find
    /// that data is already durable.
    pub fn flush_data(&mut self, edits: u64) {
        assert!(self.can_log() && !self.is_writing());
        match self.writer.has_entry() {
            true => self.writer.write_entry(),
            false => self.writer.flush_data(edits),
        }
    }

    /// Closes the open transaction, whose commit has just begun; `named` holds its used and freed
    /// extents. Returns the number of entries that it makes void.
    pub fn close(
        &mut self,
        items: &mut ItemCache<'_>,
        named: [PoolParts<'_>; 2],
        since_ms: u64,
    ) -> u16 {
        assert!(!self.is_writing());
        // Discard the closing entry of a failed attempt.
        self.writer.drop_entry();
        if self.can_log() {
            self.cut(items, named, since_ms);
        }
        let is_logged = self.can_log();
        if !is_logged {
            items.take_unlogged(&mut []);
            // Skip an entry number, so that later entries replay only on top of this transaction.
            // Consecutive failed attempts share the number.
            self.number += u64::from(self.lent.is_some() && self.has_base());
        }
        self.closed = Some(Closed { edits: items.edits(), is_logged });
        let half = 1 - self.open.half;
        mutant!(JournalReusedEarly => let half = 0);
        self.open = Open { half, base: self.number, ..Open::default() };
        self.stack.clear();
        u16::try_from(self.number - self.void).expect("entries are bounded by the journal's blocks")
    }

    /// Whether the previous transaction is committed or logged.
    fn has_base(&self) -> bool {
        self.closed.is_none_or(|closed| closed.is_logged)
    }

    /// Handles the commit of the transaction in flight.
    pub fn on_committed(&mut self) {
        let Some(closed) = self.closed.take() else { return };
        self.synced.advance_to(Synced::both(closed.edits));
        (self.void, self.recorded) = (self.open.base, closed.edits);
        self.writer.drop_entry();
    }

    /// Handles its failure. Its changes return to the open transaction, which now has no base.
    pub fn on_failed(&mut self) {
        self.open.is_unloggable = true;
    }

    /// Cuts an entry and passes it to the writer, unless no item has changed since the last one.
    fn cut(&mut self, items: &mut ItemCache<'_>, [used, freed]: [PoolParts<'_>; 2], since_ms: u64) {
        let (loan, author) = self.lent.expect("can_log implies a loan");
        let (number, open) = (self.number + 1, &mut self.open);
        let id = RunId(loan.run_ids.start().0 + number % loan.run_ids.len());
        let (_, room) = half(loan.blocks, open.half).split(open.blocks);
        open.extents = used.len() + freed.len();
        let pushed = match open.extents <= ENTRY_EXTENTS_MAX {
            true => self.stack.push(items, id, room, &mut self.writer.run),
            false => Err(Overflow),
        };
        match pushed {
            Err(Overflow) => open.is_unloggable = true,
            Ok(0) => {}
            Ok(blocks) => {
                (self.number, open.blocks) = (number, open.blocks + blocks);
                let (base, runs) = (open.base, self.stack.runs());
                let entry = JournalEntry { number, base, since_ms, runs, used, freed };
                let turn = number % 2;
                mutant!(EntryInPlace => let turn = 0);
                let blkno = loan.blocks.start().plus(2 * open.half + turn);
                self.writer.stage_entry(&entry, blkno, &author, items.edits());
            }
        }
    }

    /// Handles a failed flush from any component: the write in progress may be lost.
    pub fn handle_failed_flush(&mut self) {
        self.writer.handle_failed_flush();
    }

    /// The next request for the device.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        self.writer.poll_request()
    }

    /// Handles a completion. Returns true if it ends the journal write, successfully or not.
    pub fn handle_completion(&mut self, done: Completion<'m>) -> bool {
        match self.writer.handle_completion(done) {
            None => return false,
            Some(Ok(synced)) => self.synced.advance_to(synced),
            Some(Err(writer::Failed)) => self.open.is_unloggable = true,
        }
        true
    }

    /// Number of block requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.writer.in_flight()
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.writer.counters
    }
}
