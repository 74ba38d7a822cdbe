//! A replay: what a client has written into its journal, and never sent, is recorded for it.
//!
//! ```text
//!   read the four entries --> the newest whose base is what the record calls void --> record it
//!     ^                         | there is none                                           |
//!     |                         +--> the journal is over                                  |
//!     +-----------------------------------------------------------------------------------+
//! ```
//!
//! That is two entries at the most: of a transaction that was on its way, and of the open one.
//!
//! # Invariants
//!
//! * It comes after the mark of an eviction, in the same commit or a later one, or after a
//!   farewell: a client of which an entry is recorded is never served again.
//! * An entry is recorded as a transaction is, in one plan with its number. Its runs stay where
//!   they are, so a replay needs no space.
//! * A block that can't be read is not the journal's end: the replay fails, and is tried again. One
//!   that holds no entry is read [`READS`] times before that is believed.
//! * An entry that can't be recorded is told of, and the one before it is taken.
//! * One plan ends the journal and the client's open transaction. Before that nothing is taken from
//!   the client, and no feed passes what its entries bear.
//!
//! What this module deliberately doesn't know: why the client sends no more.

use super::transaction::{Written, describe, take_over};
use super::{Context, Halt, client_record, open_seq};
use crate::error::{Error, Stop};
use crate::format::block::Magic;
use crate::format::btree::BlockRef;
use crate::format::journal::{ENTRY_BLOCKS, JournalEntry};
use crate::format::records::{ClientKey, ClientPart, ClientRecord, ClientState, Pool};
use crate::format::{BLOCK_BYTES, ClientId, Seq};
use crate::mutant::{Mutant, is_active};
use crate::server::clients::members::Member;
use zerocopy::IntoBytes;

/// How often a block is read that isn't what it should be.
const READS: u8 = 3;

/// How far a replay is.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Replay {
    /// Blocks of entries before this one are read.
    at: u64,
    /// How often the present step has met damage.
    tries: u8,
    /// The number of the entry to record, as far as is known. Its bytes are in the request's
    /// buffer.
    newest: Option<u64>,
    /// Entries from this one on can't be recorded.
    refused: Option<u64>,
    /// The highest base that an entry has.
    base_max: u64,
    /// A block that can't be read was given up.
    has_skipped: bool,
}

/// What a step of it has come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Replayed {
    /// Nothing has changed.
    Nothing,
    /// So many entries are recorded, by the newest of them.
    Entries(u64),
    /// The client has no journal any more; `is_whole`: nothing shows that an entry is lost.
    All { is_whole: bool },
}

impl Replay {
    /// Does the next part. `buffer` has room for a block, and stays as it is until the next call.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        member: &mut Member,
        buffer: &mut [u8],
    ) -> Result<Replayed, Halt> {
        let record = client_record(cx, member.client)?;
        let buffer = &mut buffer[..BLOCK_BYTES];
        if self.at < ENTRY_BLOCKS && !is_active(Mutant::ReplaySkipped) {
            self.read(cx, member, &record, buffer)?;
            return Ok(Replayed::Nothing);
        }
        if self.newest.is_none() {
            end(cx, member, record)?;
            let has_gap = self.base_max > record.entries_void.get();
            let is_whole = !has_gap && !self.has_skipped && self.refused.is_none();
            return Ok(Replayed::All { is_whole });
        }
        let entry = JournalEntry::parse(buffer, &record.nonce).expect("it was parsed before");
        let replayed = match record_entry(cx, member.client, record, &entry) {
            Ok(()) => Replayed::Entries(entry.number - entry.base),
            Err(Halt::Refuse(_)) if self.tries_again() => return Ok(Replayed::Nothing),
            Err(Halt::Stop(Stop::Fail(error @ Error::Io { .. }))) if !member.gives_up_journal => {
                return Err(error.into());
            }
            Err(Halt::Refuse(_) | Halt::Stop(Stop::Fail(Error::Io { .. }))) => {
                self.refused = Some(entry.number);
                Replayed::Nothing
            }
            Err(halt) => return Err(halt),
        };
        (self.at, self.tries, self.newest) = (0, 0, None);
        Ok(replayed)
    }

    fn tries_again(&mut self) -> bool {
        self.tries += 1;
        self.tries < READS
    }

    /// Reads the next block for entries.
    fn read(
        &mut self,
        cx: &mut Context<'_, '_>,
        member: &Member,
        record: &ClientRecord,
        buffer: &mut [u8],
    ) -> Result<(), Halt> {
        let (trees, cache, lent) = (&cx.store.trees, &mut cx.store.cache, &mut cx.scratch.loans[0]);
        lent.read(member.client, Pool::Journal, trees, cache, cx.pins)?;
        let Some(journal) = lent.extents().first().filter(|first| first.len() >= ENTRY_BLOCKS)
        else {
            (self.at, self.has_skipped) = (ENTRY_BLOCKS, true);
            return Ok(());
        };
        let at = BlockRef::new(journal.start().plus(self.at), member.client.0);
        let gives_up = member.gives_up_journal || is_active(Mutant::ReadErrorEndsJournal);
        match cache.get(at, Magic::JournalEntry, cx.pins) {
            Ok(frame) => self.consider(&cache.block(frame).0, record, buffer),
            Err(Stop::Fail(Error::Corrupt { .. })) if self.tries_again() => return Ok(()),
            Err(Stop::Fail(Error::Corrupt { .. })) => {}
            Err(Stop::Fail(Error::Io { .. })) if gives_up => self.has_skipped = true,
            Err(stop) => return Err(stop.into()),
        }
        (self.at, self.tries) = (self.at + 1, 0);
        Ok(())
    }

    /// Keeps the entry in these bytes, if it is the one to record so far.
    fn consider(&mut self, bytes: &[u8], record: &ClientRecord, buffer: &mut [u8]) {
        let Ok(entry) = JournalEntry::parse(bytes, &record.nonce) else { return };
        self.base_max = self.base_max.max(entry.base);
        if entry.base == record.entries_void.get()
            && self.newest.is_none_or(|newest| newest < entry.number)
            && self.refused.is_none_or(|refused| entry.number < refused)
        {
            self.newest = Some(entry.number);
            buffer.copy_from_slice(bytes);
        }
    }
}

fn record_entry(
    cx: &mut Context<'_, '_>,
    client: ClientId,
    mut record: ClientRecord,
    entry: &JournalEntry<'_>,
) -> Result<(), Halt> {
    let JournalEntry { runs, used, freed, .. } = *entry;
    let written = Written { runs, pool: Pool::Journal, used, freed };
    take_over(cx, client, &written)?;
    record.entries_void = entry.number.into();
    let order = cx.store.trees.next_seq;
    let mut edits = cx.store.edits();
    describe(client, &written, order, cx.scratch, &mut edits);
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    cx.store.make(&edits, cx.pins)?;
    cx.store.trees.next_seq = order.next();
    Ok(())
}

/// The client has no journal any more: what is left of its blocks is a loan like others. The
/// transaction of one that is evicted ends here; a farewell sees to that itself.
fn end(
    cx: &mut Context<'_, '_>,
    member: &mut Member,
    mut record: ClientRecord,
) -> Result<(), Halt> {
    let closes = record.state == ClientState::Evicted as u8 && member.seq != Seq(0);
    record.journal_blocks = 0.into();
    let mut edits = cx.store.edits();
    edits.replace(ClientKey::new(member.client, ClientPart::Client), record.as_bytes());
    if closes {
        edits.delete(open_seq(member.client, member.seq));
    }
    cx.store.make(&edits, cx.pins)?;
    member.has_journal = false;
    if closes {
        member.seq = Seq(0);
    }
    Ok(())
}
