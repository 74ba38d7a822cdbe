//! Journal replay: commits the entries that a client wrote to its journal but never sent.
//!
//! ```text
//!   read the four entries --> pick the newest whose base is entries_void --> read its --> record
//!     ^                         | none                                       runs         it
//!     |                         +--> the journal is finished                   | lost     |
//!     +------------------------------------------------------------------------+----------+
//! ```
//!
//! At most two entries are recorded: one of a transaction in flight, and one of the open
//! transaction.
//!
//! # Invariants
//!
//! * An eviction or a farewell releases nothing of a client while `has_journal` is set.
//! * While a journal is unreadable, its client's locks stay held. Only an operator's fence request,
//!   sent after the failure, discards the journal.
//! * A replay follows the eviction mark, in the same or a later commit, or a farewell. A client
//!   with a replayed entry is never served again.
//! * An entry is recorded like a transaction, in one plan with its number. Its runs stay in place,
//!   so a replay needs no space.
//! * All blocks of an entry's runs are read before it is recorded. A run that has
//!   [lost items](crate::format::run_faults) would hide older versions of their keys for good.
//! * An unreadable block does not end the journal: unless its contents are recoverable, the replay
//!   fails and is retried. A block is read [`READS`] times before it counts as empty or corrupt.
//! * An entry that cannot be recorded is reported, and the previous entry is used.
//! * One plan ends the journal and the client's open transaction. Until then none of the client's
//!   resources are released, and no feed advances past the sequence numbers of its entries.

use super::transaction::{Written, add_edits, validate_changes};
use super::{Context, Halt, client_record, open_seq};
use crate::error::{Error, Stop};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::btree::BlockRef;
use crate::format::journal::{ENTRY_BLOCKS, JournalEntry};
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, ManifestEntry, Pool,
};
use crate::format::run_faults::{RunFaults, nth_block};
use crate::format::{BLOCK_BYTES, ClientId, Seq};
use crate::mutant;
use crate::server::clients::members::Member;
use zerocopy::IntoBytes;

/// The number of times that a block with invalid contents is read.
const READS: u8 = 3;
/// The number of blocks of a run that are prefetched at a time.
const PREFETCH: u16 = 16;

/// The progress of a replay.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Replay {
    /// The index of the next entry block to read.
    at: u64,
    /// The number of times that the current step has read invalid data.
    tries: u8,
    /// The number of the best entry found so far. Its bytes are in the request's buffer.
    newest: Option<u64>,
    /// Entries from this number on cannot be recorded.
    refused: Option<u64>,
    /// The highest base of any entry.
    base_max: u64,
    /// An unreadable block was skipped.
    has_skipped: bool,
    /// The run of the best entry that is being read, its next block, and its bad blocks so far.
    run: u8,
    block: u16,
    faults: RunFaults,
}

/// The result of a replay step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Replayed {
    /// Nothing has changed.
    Nothing,
    /// This many entries were recorded, by recording the newest of them.
    Entries(u64),
    /// An entry was refused because of this block.
    Refused(BadBlock),
    /// The replay cannot continue without this unreadable block.
    Unreadable(BadBlock),
    /// The journal is finished. `is_complete` is false if there is evidence of a lost entry.
    Finished { is_complete: bool },
}

impl Replay {
    /// Runs the next step. `buffer` holds at least one block, and must be preserved between calls.
    pub(in crate::server) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        member: &mut Member,
        buffer: &mut [u8],
    ) -> Result<Replayed, Halt> {
        let record = client_record(cx, member.client)?;
        let buffer = &mut buffer[..BLOCK_BYTES];
        mutant!(ReplaySkipped => self.at = ENTRY_BLOCKS);
        if self.at < ENTRY_BLOCKS {
            return self.read(cx, member, &record, buffer);
        }
        if self.newest.is_none() {
            end(cx, member, record)?;
            let has_gap = self.base_max > record.entries_void.get();
            let is_complete = !has_gap && !self.has_skipped && self.refused.is_none();
            return Ok(Replayed::Finished { is_complete });
        }
        let entry = JournalEntry::parse(buffer, &record.nonce).expect("it was parsed before");
        let unverified = entry.runs.get(usize::from(self.run));
        mutant!(ReplayUnverified => let unverified = None);
        if let Some(run) = unverified
            // Recording refuses a run that is out of bounds.
            && run.entry.check(cx.volume_blocks).is_ok()
        {
            return Ok(match self.verify(cx, &run.entry)? {
                None => Replayed::Nothing,
                Some(bad) if bad.cause == Cause::Unreadable && !member.discards_journal => {
                    Replayed::Unreadable(bad)
                }
                Some(bad) => {
                    self.refused = Some(entry.number);
                    self.restart();
                    Replayed::Refused(bad)
                }
            });
        }
        let replayed = match record_entry(cx, member.client, record, &entry) {
            Ok(()) => Replayed::Entries(entry.number - entry.base),
            Err(Halt::Refuse(_)) if self.tries_again() => return Ok(Replayed::Nothing),
            Err(Halt::Stop(Stop::Fail(error @ Error::Io { .. }))) if !member.discards_journal => {
                return Err(error.into());
            }
            Err(Halt::Refuse(_) | Halt::Stop(Stop::Fail(Error::Io { .. }))) => {
                self.refused = Some(entry.number);
                Replayed::Nothing
            }
            Err(halt) => return Err(halt),
        };
        self.restart();
        Ok(replayed)
    }

    /// Whether an entry has been found that is neither recorded nor refused yet.
    pub(in crate::server) fn has_entry(&self) -> bool {
        self.newest.is_some()
    }

    /// Begins to search for the next entry.
    fn restart(&mut self) {
        (self.at, self.tries, self.newest) = (0, 0, None);
        (self.run, self.block, self.faults) = (0, 0, RunFaults::default());
    }

    /// Reads the next block of a run. After the last, returns the run's loss, if it has one.
    fn verify(
        &mut self,
        cx: &mut Context<'_, '_>,
        run: &ManifestEntry,
    ) -> Result<Option<BadBlock>, Stop> {
        let cache = &mut cx.store.cache;
        let Some((at, kind)) = nth_block(run, self.block.into()) else {
            (self.run, self.block) = (self.run + 1, 0);
            return Ok(core::mem::take(&mut self.faults).loss(run));
        };
        let failure = match cache.get_run(&at, kind, cx.pins) {
            Ok(frame) => cache.recovered_from(frame),
            Err(Stop::Fail(error)) => Some(error),
            Err(wait) => return Err(wait),
        };
        match failure.as_ref().and_then(Cause::of) {
            Some((_, Cause::Corrupt(_))) if self.tries_again() => return Ok(None),
            Some((_, cause)) => self.faults.add(&at, kind, cause),
            None => {}
        }
        if self.block.is_multiple_of(PREFETCH) {
            let ahead = (1..=PREFETCH).map_while(|by| nth_block(run, (self.block + by).into()));
            ahead.for_each(|(at, kind)| cache.hint_run(&at, kind));
        }
        (self.block, self.tries) = (self.block + 1, 0);
        Ok(None)
    }

    fn tries_again(&mut self) -> bool {
        self.tries += 1;
        self.tries < READS
    }

    /// Reads the next entry block.
    fn read(
        &mut self,
        cx: &mut Context<'_, '_>,
        member: &Member,
        record: &ClientRecord,
        buffer: &mut [u8],
    ) -> Result<Replayed, Halt> {
        let (trees, cache, lent) = (&cx.store.trees, &mut cx.store.cache, &mut cx.scratch.loans[0]);
        lent.read(member.client, Pool::Journal, trees, cache, cx.pins)?;
        let Some(journal) = lent.extents().first().filter(|first| first.len() >= ENTRY_BLOCKS)
        else {
            (self.at, self.has_skipped) = (ENTRY_BLOCKS, true);
            return Ok(Replayed::Nothing);
        };
        let at = BlockRef::new(journal.start().plus(self.at), member.client.0);
        let skips_errors = member.discards_journal;
        mutant!(ReadErrorEndsJournal => let skips_errors = true);
        match cache.get(at, Magic::JournalEntry, cx.pins) {
            Ok(frame) => self.consider(&cache.block(frame).0, record, buffer),
            Err(Stop::Fail(Error::Corrupt { .. })) if self.tries_again() => {
                return Ok(Replayed::Nothing);
            }
            Err(Stop::Fail(Error::Corrupt { .. })) => {}
            Err(Stop::Fail(Error::Io { .. })) if skips_errors => self.has_skipped = true,
            Err(Stop::Fail(Error::Io { blkno, .. })) => {
                let (kind, seq, cause) = (Magic::JournalEntry, at.seq(), Cause::Unreadable);
                return Ok(Replayed::Unreadable(BadBlock {
                    blkno,
                    kind,
                    seq,
                    cause,
                    is_recovered: false,
                }));
            }
            Err(stop) => return Err(stop.into()),
        }
        (self.at, self.tries) = (self.at + 1, 0);
        Ok(Replayed::Nothing)
    }

    /// Copies the entry in `bytes` to `buffer` if it is the best candidate so far.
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
    validate_changes(cx, client, &written)?;
    record.entries_void = entry.number.into();
    let order = cx.store.trees.next_seq;
    let mut edits = cx.store.edits();
    add_edits(client, &written, order, cx.scratch, &mut edits);
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    cx.store.apply(&edits, cx.pins)?;
    cx.store.trees.next_seq = order.next();
    Ok(())
}

/// Ends the client's journal; its remaining blocks become an ordinary loan. Also closes the
/// transaction of an evicted client. A farewell does that itself.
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
    cx.store.apply(&edits, cx.pins)?;
    member.has_journal = false;
    if closes {
        member.seq = Seq(0);
    }
    Ok(())
}
