//! The journal of a mount: changes become durable without a server.
//!
//! For an fsync the open transaction is written down, as an [entry](crate::format::journal), and
//! stays open. The server hears of it when it would have anyway, from memory, and that makes its
//! entries void. Nobody reads them but who takes over from a mount that has died.
//!
//! Transactions take the two halves of the journal in turn, so entries go on while the transaction
//! before them waits for a server:
//!
//! ```text
//!   transaction   |------ open ------|--- on its way ---| answered
//!   half 0          1    2    3     (4)                   void up to 4
//!   the next one                     |------ open --------------------|--- ...
//!   half 1                               5    6    7    8    9      (10)
//! ```
//!
//! The *closing* entries, in brackets, are cut with their transaction, and written only if somebody
//! syncs before that is answered.
//!
//! # Invariants
//!
//! * An entry is cut between two runs of tasks. It holds all that the open transaction has changed,
//!   used and freed by then.
//! * An entry is written only on top of what is durable: its base is recorded, or is a closing
//!   entry that was written before.
//! * Whatever doesn't fit, or fails, *spoils* the open transaction: nothing more is logged until
//!   that is answered, and who syncs waits for the server.
//! * No block of a run is written again, and the newest entry of a half isn't, before the server
//!   has answered their transaction. So a mount that was evicted, and doesn't know, harms nothing
//!   that was replayed.
//! * What an entry names as used is not given back before that answer.
//! * Locks, and what is dirty, change by the server's answer only.
//!
//! What this module deliberately doesn't know: who waits, and when a transaction is due.

mod stack;
mod writer;

use super::fs::Synced;
use super::items::ItemCache;
use super::loans::{JournalLoan, Loans};
use crate::arena::{Arena, ArenaFull};
use crate::format::RunId;
use crate::format::journal::{Author, ENTRY_EXTENTS_MAX, JournalEntry, half};
use crate::format::super_block::Super;
use crate::format::wire::message::{FREED_MAX, PoolPartRecord, PoolParts, USED_MAX};
use crate::mutant::{Mutant, is_active};
use outrider_hal::{BlockRequest, Completion};
use stack::{Stack, TooMuch};
use writer::Writer;
use zerocopy::FromZeros;

/// What happened so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Entries that became durable.
    pub entries: u64,
    /// Blocks written, of entries and their runs.
    pub blocks: u64,
    /// Flushes of the device.
    pub flushes: u64,
    /// Syncs that were left to the server because the device failed, or a mount was evicted.
    pub failures: u64,
}

/// The journal's part of the open transaction.
#[derive(Debug, Clone, Copy, Default)]
struct Open {
    /// Which half it has.
    half: u64,
    /// The last entry before it.
    base: u64,
    /// Blocks of the half that are taken.
    blocks: u64,
    /// Extents that its newest entry names.
    extents: usize,
    is_spoilt: bool,
}

/// The transaction that is on its way.
#[derive(Debug, Clone, Copy)]
struct Closed {
    /// It has so many edits.
    edits: u64,
    /// So has an entry, which is written or can be.
    is_logged: bool,
}

/// See the module.
pub struct Journal<'m> {
    lent: Option<(JournalLoan, Author)>,
    stack: Stack<'m>,
    writer: Writer<'m>,
    /// Room for what an entry names.
    parts: &'m mut [PoolPartRecord],
    open: Open,
    closed: Option<Closed>,
    /// The last entry that was cut.
    number: u64,
    /// Entries up to this one are void.
    void: u64,
    /// So many edits are in transactions that are recorded.
    recorded: u64,
    synced: Synced,
}

impl<'m> Journal<'m> {
    /// Tags of its block requests are below this.
    pub const TAGS: u64 = Writer::TAGS;

    /// Carves one that has no blocks yet. If it `is_wanted`, it gets [ready](Self::is_ready).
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

    /// Whether blocks may be asked for. Until then its requests are to be submitted without a
    /// lease: they only read.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.writer.is_ready()
    }

    /// It has these blocks from now on.
    pub fn lend(&mut self, loan: JournalLoan, author: Author) {
        self.lent.get_or_insert((loan, author));
    }

    /// How many [edits](ItemCache::edits) are durable, by entries or by transactions.
    #[must_use]
    pub fn synced(&self) -> Synced {
        self.synced
    }

    /// How many of them a server has.
    #[must_use]
    pub fn recorded(&self) -> u64 {
        self.recorded
    }

    /// Whether who syncs has to wait for the journal, and not for a transaction.
    #[must_use]
    pub fn can_log(&self) -> bool {
        let has_base = self.has_base() || is_active(Mutant::EntryWithoutBase);
        self.lent.is_some() && !self.open.is_spoilt && has_base
    }

    /// Whether the device is waited for. Meanwhile nothing is logged, and no transaction begins.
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
            || self.stack.is_high()
    }

    /// Begins to make durable what was changed, the oldest of it at `since_ms`. Afterwards it
    /// [is writing](Self::is_writing), or has [synced](Self::synced) all, or
    /// [can't log](Self::can_log).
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
        } else if !self.open.is_spoilt {
            // What was made since the last entry is gone again.
            self.synced.reach(Synced::whole(items.edits()));
        }
    }

    /// Begins to make the data durable that were written up to so many edits. All that leads to
    /// them is durable already.
    pub fn flush_data(&mut self, edits: u64) {
        assert!(self.can_log() && !self.is_writing());
        match self.writer.has_entry() {
            true => self.writer.write_entry(),
            false => self.writer.flush_data(edits),
        }
    }

    /// The open transaction has just begun its way, and names this as used and freed. Says how many
    /// entries it makes void.
    pub fn close(
        &mut self,
        items: &mut ItemCache<'_>,
        named: [PoolParts<'_>; 2],
        since_ms: u64,
    ) -> u16 {
        assert!(!self.is_writing());
        // That of an attempt that has failed.
        self.writer.drop_entry();
        if self.can_log() {
            self.cut(items, named, since_ms);
        }
        let is_logged = self.can_log();
        if !is_logged {
            items.take_unlogged(&mut []);
            // A number that no entry has: nothing follows it but on top of this transaction.
            // Attempts that fail in a row share it.
            self.number += u64::from(self.lent.is_some() && self.has_base());
        }
        self.closed = Some(Closed { edits: items.edits(), is_logged });
        let half = if is_active(Mutant::JournalReusedEarly) { 0 } else { 1 - self.open.half };
        self.open = Open { half, base: self.number, ..Open::default() };
        self.stack.clear();
        u16::try_from(self.number - self.void).expect("a journal has fewer blocks")
    }

    /// Whether the open transaction follows one that is recorded, or logged.
    fn has_base(&self) -> bool {
        self.closed.is_none_or(|closed| closed.is_logged)
    }

    /// The transaction that was on its way is recorded.
    pub fn on_recorded(&mut self) {
        let Some(closed) = self.closed.take() else { return };
        self.synced.reach(Synced::whole(closed.edits));
        (self.void, self.recorded) = (self.open.base, closed.edits);
        self.writer.drop_entry();
    }

    /// It has failed. Its changes are the open transaction's now, and on no base.
    pub fn on_failed(&mut self) {
        self.open.is_spoilt = true;
    }

    /// Gives the writer an entry, unless no item has changed since the last one.
    fn cut(&mut self, items: &mut ItemCache<'_>, [used, freed]: [PoolParts<'_>; 2], since_ms: u64) {
        let (loan, author) = self.lent.expect("it can log");
        let (number, open) = (self.number + 1, &mut self.open);
        let id = RunId(loan.run_ids.start().0 + number % loan.run_ids.len());
        let (_, room) = half(loan.blocks, open.half).split(open.blocks);
        open.extents = used.len() + freed.len();
        let pushed = match open.extents <= ENTRY_EXTENTS_MAX {
            true => self.stack.push(items, id, room, &mut self.writer.run),
            false => Err(TooMuch),
        };
        match pushed {
            Err(TooMuch) => open.is_spoilt = true,
            Ok(0) => {}
            Ok(blocks) => {
                (self.number, open.blocks) = (number, open.blocks + blocks);
                let (base, runs) = (open.base, self.stack.runs());
                let entry = JournalEntry { number, base, since_ms, runs, used, freed };
                let turn = if is_active(Mutant::EntryInPlace) { 0 } else { number % 2 };
                let blkno = loan.blocks.start().plus(2 * open.half + turn);
                self.writer.keep_entry(&entry, blkno, &author, items.edits());
            }
        }
    }

    /// A flush of the device has failed, whoever asked for it: what is being written may be lost.
    pub fn doubt(&mut self) {
        self.writer.doubt();
    }

    /// The next request for the device.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        self.writer.poll_request()
    }

    /// Takes note of a finished request. Says whether the writing has ended with it, well or not.
    pub fn handle_completion(&mut self, done: Completion<'m>) -> bool {
        match self.writer.handle_completion(done) {
            None => return false,
            Some(Ok(synced)) => self.synced.reach(synced),
            Some(Err(writer::Failed)) => self.open.is_spoilt = true,
        }
        true
    }

    /// Requests that the device has not given back.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.writer.in_flight()
    }

    /// What happened so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.writer.counters
    }
}
