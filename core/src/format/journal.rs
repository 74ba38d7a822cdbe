//! The per-client journal, which makes a transaction durable without sending it to the leader.
//!
//! ```text
//!   | 0 | 1 | 2 | 3 | runs of one half ...        | runs of the other half ...  |
//!    \_____/ \_____/
//!    entries of one half, and of the other: the two blocks of a pair alternate
//! ```
//!
//! An *entry* is a complete copy of the client's open transaction, so only the newest entry of
//! each transaction matters. Entries are numbered over the client's lifetime. Entries up to
//! `entries_void` in the client's record are *void*: their changes are already committed to the
//! volume. Each entry names its *base*, the entry on top of which it must be replayed.
//!
//! # Invariants
//!
//! * An entry is one checksummed block, so it is either complete or absent.
//! * An entry has its client's ID in `header.seq` and the client's nonce in `nonce`. Blocks left by
//!   other clients are therefore never accepted as entries.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::extent::Extent;
use super::records::{ClientRecord, ManifestEntry};
use super::wire::message::{FREED_MAX, PoolPartRecord, PoolParts, RUNS_MAX, RunRecord, USED_MAX};
use super::{BLOCK_BYTES, Block, BlockNo, ClientId};
use crate::error::Corruption;
use crate::mutant;
use crate::record;
use heapless::Vec;
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// Number of entry blocks at the start of a journal.
pub const ENTRY_BLOCKS: u64 = 4;
/// Minimum journal size, in blocks.
pub const JOURNAL_BLOCKS_MIN: u16 = 64;
/// Number of run IDs lent with a journal. They are used cyclically and outnumber its blocks.
pub const JOURNAL_RUN_IDS: u32 = 1 << 16;
/// Maximum number of used and freed extents, combined, in one entry.
pub const ENTRY_EXTENTS_MAX: usize =
    (BLOCK_BYTES - size_of::<EntryHeader>() - RUNS_MAX * size_of::<RunRecord>())
        / size_of::<PoolPartRecord>();

const _: () = assert!(ENTRY_EXTENTS_MAX <= USED_MAX && ENTRY_EXTENTS_MAX <= FREED_MAX);

record! {
    /// The header of an entry. Three lists follow: runs (oldest first), used extents and freed
    /// extents.
    pub struct EntryHeader [80] {
        /// `magic` is `ORje`, `seq` the client ID.
        header: BlockHeader,
        /// The nonce from the client's record.
        nonce: [u8; 16],
        /// Entry number, starting at 1 for each client.
        number: U64,
        /// The entry contains all changes made since entry `base`.
        base: U64,
        /// Time of the oldest change in milliseconds since the Unix epoch; 0 if unknown. For
        /// diagnostics only.
        since_ms: U64,
        /// Number of runs.
        runs: U16,
        /// Number of extents used from loans.
        used: U16,
        /// Number of extents freed.
        freed: U16,
        /// Zero.
        reserved: [u8; 2],
    }

    /// An eviction epoch. A leader writes a new one before reading the journal of a client that may
    /// still be alive. Every version is unique; clients only check whether it has changed.
    pub struct EvictionEpoch [48] {
        /// `magic` is `ORbu`; `seq` counts the server's writes of this block.
        header: BlockHeader,
        /// The leader's term.
        term: U64,
        /// The client being evicted, or 0.
        client: U64,
    }

    /// The eviction epoch block, and its copy.
    pub struct EvictionEpochBlock [56] {
        /// The epoch.
        epoch: EvictionEpoch,
        /// 1 if the leader writes the same bytes to block 49 once this write has completed; else 0.
        has_copy: U64,
    }
}

/// A verified entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalEntry<'b> {
    /// Entry number, starting at 1 for each client.
    pub number: u64,
    /// The entry contains all changes made since entry `base`.
    pub base: u64,
    /// Time of the oldest change in milliseconds since the Unix epoch; 0 if unknown.
    pub since_ms: u64,
    /// The changed items: 1 to [`RUNS_MAX`] runs, oldest first.
    pub runs: &'b [RunRecord],
    /// The parts of the client's loans that the changes used.
    pub used: PoolParts<'b>,
    /// The extents that the changes freed. At most [`ENTRY_EXTENTS_MAX`] together with `used`.
    pub freed: PoolParts<'b>,
}

/// The identity of the client that owns a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalOwner {
    /// The client ID.
    pub client: ClientId,
    /// The client's nonce.
    pub nonce: [u8; 16],
}

impl<'b> JournalEntry<'b> {
    /// The entry in a block that was read from `blkno`, if it is an intact one of this author.
    #[must_use]
    pub fn open(
        block: &'b Block,
        volume: &Volume,
        blkno: BlockNo,
        author: &JournalOwner,
    ) -> Option<JournalEntry<'b>> {
        let (magic, seq) = (Magic::JournalEntry, Some(author.client.0));
        block::open(block, volume, &ExpectedHeader { magic, blkno, seq }).ok()?;
        JournalEntry::parse(&block.0, &author.nonce).ok()
    }

    /// Parses a block that [`block::open`] has accepted.
    pub fn parse(bytes: &'b [u8], nonce: &[u8; 16]) -> Result<JournalEntry<'b>, Corruption> {
        let (header, rest) = EntryHeader::ref_from_prefix(bytes).map_err(|_| Corruption::Bounds)?;
        mutant!(ForeignEntryTaken => let nonce = &header.nonce);
        if header.nonce != *nonce {
            return Err(Corruption::Stale);
        }
        if header.reserved != [0; 2] {
            return Err(Corruption::Reserved);
        }
        let [runs, used, freed] =
            [header.runs, header.used, header.freed].map(|count| usize::from(count.get()));
        if !(1..=RUNS_MAX).contains(&runs) || used + freed > ENTRY_EXTENTS_MAX {
            return Err(Corruption::Bounds);
        }
        let (runs, rest) = <[RunRecord]>::ref_from_prefix_with_elems(rest, runs)
            .map_err(|_| Corruption::Bounds)?;
        let (parts, _) = <[PoolPartRecord]>::ref_from_prefix_with_elems(rest, used + freed)
            .map_err(|_| Corruption::Bounds)?;
        let (number, base) = (header.number.get(), header.base.get());
        if number <= base || runs.iter().any(|run| run.parse().is_err()) {
            return Err(Corruption::Value);
        }
        let list = |parts| PoolParts::new(parts).map_err(|_| Corruption::Value);
        let (used, freed) = (list(&parts[..used])?, list(&parts[used..])?);
        Ok(JournalEntry { number, base, since_ms: header.since_ms.get(), runs, used, freed })
    }

    /// Encodes the entry into `block` and seals it for `blkno`.
    pub fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo, author: &JournalOwner) {
        let header = EntryHeader {
            header: BlockHeader::new_zeroed(),
            nonce: author.nonce,
            number: self.number.into(),
            base: self.base.into(),
            since_ms: self.since_ms.into(),
            runs: (self.runs.len() as u16).into(),
            used: (self.used.len() as u16).into(),
            freed: (self.freed.len() as u16).into(),
            reserved: [0; 2],
        };
        let (used, freed) = (self.used.records().as_bytes(), self.freed.records().as_bytes());
        let mut at = 0;
        for bytes in [header.as_bytes(), self.runs.as_bytes(), used, freed] {
            block.0[at..][..bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        }
        block.0[at..].fill(0);
        block::seal(block, volume, Magic::JournalEntry, blkno, author.client.0);
    }
}

/// The run area of half 0 or 1 of a journal.
#[must_use]
pub fn half(journal: Extent, half: u64) -> Extent {
    let blocks = journal.len().saturating_sub(ENTRY_BLOCKS) / 2;
    Extent::new(journal.start().plus(ENTRY_BLOCKS + half * blocks), blocks)
}

/// Returns the entries that a replay would apply if all their runs are intact, in order. `blocks`
/// are the entry blocks of the client's journal, which begins at `start`.
pub fn unreplayed<'b>(
    blocks: [&'b Block; ENTRY_BLOCKS as usize],
    volume: &Volume,
    start: BlockNo,
    owner: (ClientId, &ClientRecord),
) -> impl Iterator<Item = JournalEntry<'b>> + use<'b> {
    replayable(blocks, volume, start, owner, |_| true).into_iter()
}

/// Like [`unreplayed`], but skips the entries that a replay would refuse, and those that depend on
/// them. `is_intact` is called for the runs of each candidate, newest entry first, and must return
/// whether the run [has all its items](super::run_faults::verify_run).
pub fn replayable<'b>(
    blocks: [&'b Block; ENTRY_BLOCKS as usize],
    volume: &Volume,
    start: BlockNo,
    (client, record): (ClientId, &ClientRecord),
    mut is_intact: impl FnMut(&ManifestEntry) -> bool,
) -> Vec<JournalEntry<'b>, { ENTRY_BLOCKS as usize }> {
    let author = JournalOwner { client, nonce: record.nonce };
    let entries: [_; ENTRY_BLOCKS as usize] = core::array::from_fn(|at| {
        JournalEntry::open(blocks[at], volume, start.plus(at as u64), &author)
    });
    let (mut replayed, mut base, mut refused) = (Vec::new(), record.entries_void.get(), None);
    while let Some(entry) = (entries.into_iter().flatten())
        .filter(|entry| entry.base == base && refused.is_none_or(|from| entry.number < from))
        .max_by_key(|entry| entry.number)
    {
        if entry.runs.iter().all(|run| is_intact(&run.entry)) {
            base = entry.number;
            replayed.extend([entry]);
        } else {
            refused = Some(entry.number);
        }
    }
    replayed
}

#[cfg(test)]
mod tests;
