//! A mount's journal: transactions that are written down instead of sent.
//!
//! ```text
//!   | 0 | 1 | 2 | 3 | runs of one half ...        | runs of the other half ...  |
//!    \_____/ \_____/
//!    entries of one half, and of the other: each pair is written in turn
//! ```
//!
//! An *entry* is its mount's open transaction as it stood at some moment: all of it, so only the
//! newest of a transaction matters. Entries are numbered through the mount's life. The client's
//! record says up to which number they are *void*, because the volume has what they hold; each
//! entry says on top of which number it is to be recorded, its *base*.
//!
//! # Invariants
//!
//! * An entry is one block, so it is whole or not there.
//! * Its header bears its client's number, and it has the mount's nonce: what others have left in
//!   these blocks is no entry.
//!
//! What this module deliberately doesn't know: when entries are written, and who reads them.

use super::block::{self, BlockHeader, Magic, Promise, Volume};
use super::extent::Extent;
use super::records::ClientRecord;
use super::wire::message::{FREED_MAX, PoolPartRecord, PoolParts, RUNS_MAX, RunRecord, USED_MAX};
use super::{BLOCK_BYTES, Block, BlockNo, ClientId};
use crate::error::Corruption;
use crate::mutant::{Mutant, is_active};
use crate::record;
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// Blocks for entries, with which a journal begins.
pub const ENTRY_BLOCKS: u64 = 4;
/// Blocks of the smallest journal.
pub const JOURNAL_BLOCKS_MIN: u16 = 64;
/// Numbers for runs that are lent with a journal, and used in a circle: more than it has blocks.
pub const JOURNAL_RUN_IDS: u32 = 1 << 16;
/// Extents used and freed, together, that an entry has room for.
pub const ENTRY_EXTENTS_MAX: usize =
    (BLOCK_BYTES - size_of::<EntryHeader>() - RUNS_MAX * size_of::<RunRecord>())
        / size_of::<PoolPartRecord>();

const _: () = assert!(ENTRY_EXTENTS_MAX <= USED_MAX && ENTRY_EXTENTS_MAX <= FREED_MAX);

record! {
    /// Stands before the lists of an entry: runs, oldest first; extents used; extents freed.
    pub struct EntryHeader [80] {
        /// `magic` is `ORje`, `seq` the client's number.
        header: BlockHeader,
        /// As in the client's record.
        nonce: [u8; 16],
        /// Counts the mount's entries, from 1.
        number: U64,
        /// It holds all changes since the entry of this number.
        base: U64,
        /// When the oldest of them was made, for people: milliseconds since 1970; 0 if unknown.
        since_ms: U64,
        /// Runs.
        runs: U16,
        /// Extents of loans used.
        used: U16,
        /// Extents freed.
        freed: U16,
        /// Zero.
        reserved: [u8; 2],
    }

    /// What a leader writes before it reads the journal of a mount that may be alive. No two are
    /// the same, and only that matters to mounts.
    pub struct Bulletin [48] {
        /// `magic` is `ORbu`; `seq` counts those that the server has written.
        header: BlockHeader,
        /// The leader's term.
        term: U64,
        /// Who is evicted.
        client: U64,
    }
}

/// An entry, verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalEntry<'b> {
    /// Counts the mount's entries, from 1.
    pub number: u64,
    /// It holds all changes since the entry of this number.
    pub base: u64,
    /// When the oldest of them was made: milliseconds since 1970; 0 if unknown.
    pub since_ms: u64,
    /// The changed items, oldest run first. One run at least, [`RUNS_MAX`] at the most.
    pub runs: &'b [RunRecord],
    /// What the changes have used of the mount's loans.
    pub used: PoolParts<'b>,
    /// What they have freed. With `used` at most [`ENTRY_EXTENTS_MAX`].
    pub freed: PoolParts<'b>,
}

/// Whose entries are written, or looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Author {
    /// The mount's number.
    pub client: ClientId,
    /// Its nonce.
    pub nonce: [u8; 16],
}

impl<'b> JournalEntry<'b> {
    /// The entry in the bytes of a block that [`block::open`] has accepted.
    pub fn parse(bytes: &'b [u8], nonce: &[u8; 16]) -> Result<JournalEntry<'b>, Corruption> {
        let (header, rest) = EntryHeader::ref_from_prefix(bytes).map_err(|_| Corruption::Bounds)?;
        if header.nonce != *nonce && !is_active(Mutant::ForeignEntryTaken) {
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

    /// Makes a block of it, for this address.
    pub fn seal(&self, block: &mut Block, volume: &Volume, blkno: BlockNo, author: &Author) {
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

/// The blocks for the runs of half 0 or 1 of a journal.
#[must_use]
pub fn half(journal: Extent, half: u64) -> Extent {
    let blocks = journal.len().saturating_sub(ENTRY_BLOCKS) / 2;
    Extent::new(journal.start().plus(ENTRY_BLOCKS + half * blocks), blocks)
}

/// What a replay would record, in its order, of a client whose journal begins at `start` with these
/// blocks.
pub fn unreplayed<'b>(
    blocks: [&'b Block; ENTRY_BLOCKS as usize],
    volume: &Volume,
    start: BlockNo,
    (client, record): (ClientId, &ClientRecord),
) -> impl Iterator<Item = JournalEntry<'b>> + use<'b> {
    let entries: [_; ENTRY_BLOCKS as usize] = core::array::from_fn(|at| {
        let (magic, blkno) = (Magic::JournalEntry, start.plus(at as u64));
        block::open(blocks[at], volume, &Promise { magic, blkno, seq: Some(client.0) }).ok()?;
        JournalEntry::parse(&blocks[at].0, &record.nonce).ok()
    });
    let newest = move |base| {
        let following = entries.into_iter().flatten().filter(|entry| entry.base == base);
        following.max_by_key(|entry| entry.number)
    };
    core::iter::successors(newest(record.entries_void.get()), move |entry| newest(entry.number))
}

#[cfg(test)]
mod tests;
