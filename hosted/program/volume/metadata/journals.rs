//! Offline reader of client journals, for `status`, `check`, `print` and serverless mounts.
//!
//! # Invariants
//!
//! * Nothing is written, and no server is contacted.
//! * The entries are those that a replay under the same root would commit. That takes
//!   [`read_verified`]: [`read`] assumes that their runs are intact.

use crate::failure::Failure;
use crate::volume::metadata::reader::{Run, Volume, whole};
use outrider_core::error::Corruption;
use outrider_core::format::bad_block::BadBlock;
use outrider_core::format::extent::Extent;
use outrider_core::format::journal::{ENTRY_BLOCKS, JournalEntry, half, replayable};
use outrider_core::format::records::{
    ClientKey, ClientPart, ClientRecord, LoanKey, ManifestEntry, Pool, list,
};
use outrider_core::format::root::Root;
use outrider_core::format::run_faults::verify_run;
use outrider_core::format::{Block, ClientId, block};
use outrider_core::lsm::manifest;
use outrider_direct::read::walk::Tree;
use std::collections::BTreeMap;
use std::fmt;

/// A client's journal.
pub(crate) struct Journal {
    pub(crate) client: ClientId,
    /// Its location on the device.
    pub(crate) blocks: Extent,
    pub(crate) record: ClientRecord,
    volume: block::Volume,
    /// Its first blocks.
    head: Vec<Block>,
    /// The runs that have lost items, each with a block that is to blame.
    lost: Vec<(ManifestEntry, Option<BadBlock>)>,
}

/// A block that keeps an entry of a client's journal from being replayed.
#[derive(PartialEq, Eq)]
pub(crate) struct Loss {
    client: ClientId,
    pub(crate) bad: BadBlock,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Loss { client, bad } = self;
        write!(f, "{bad}; the last syncs in the journal of client {client} are not replayed")
    }
}

/// Reads the journals of all clients that are recorded in `root`.
pub(crate) fn read(volume: &Volume, root: &Root) -> Result<Vec<Journal>, Failure> {
    if !volume.super_block.has_journals() {
        return Ok(Vec::new());
    }
    let mut records = BTreeMap::new();
    volume.each(root, Tree::Clients, &mut |key, value| {
        let key = whole::<ClientKey>(key)?;
        if key.part == ClientPart::Client as u8 {
            records.insert(key.client.get(), *whole::<ClientRecord>(value)?);
        }
        Ok(())
    })?;
    let mut journals = Vec::new();
    volume.each(root, Tree::Loans, &mut |key, value| {
        let key = whole::<LoanKey>(key)?;
        if key.pool == Pool::Journal as u8
            && let Some(record) =
                records.remove(&key.client.get()).filter(ClientRecord::has_journal)
        {
            let blocks = Extent::new(list(value)?[0].start(), record.journal_blocks.get().into());
            if !blocks.is_inside(volume.super_block.blocks()) {
                return Err(Corruption::Bounds);
            }
            let (client, volume) = (ClientId(key.client.get()), volume.super_block.volume());
            let (head, lost) = (Vec::new(), Vec::new());
            journals.push(Journal { client, blocks, record, volume, head, lost });
        }
        Ok(())
    })?;
    for journal in &mut journals {
        for at in 0..ENTRY_BLOCKS {
            journal.head.push(*volume.device.read(journal.blocks.start().plus(at))?);
        }
    }
    Ok(journals)
}

/// Like [`read`], and also reads the runs of the entries, as a replay does. The result holds only
/// if no commit has followed `root`: a client reuses the blocks of entries that are committed.
pub(crate) fn read_verified(volume: &Volume, root: &Root) -> Result<Vec<Journal>, Failure> {
    let mut journals = read(volume, root)?;
    let mut buffer = Box::new(Block::ZERO);
    let read_block = |blkno, to: &mut Block| volume.device.read(blkno).map(|it| *to = *it).is_ok();
    for journal in &mut journals {
        let mut lost = Vec::new();
        journal.entries_if(|run| {
            let loss = match run.check(volume.super_block.blocks()) {
                Ok(()) => verify_run(run, &journal.volume, &mut buffer, read_block, drop).map(Some),
                Err(_) => Some(None),
            };
            lost.extend(loss.map(|bad| (*run, bad)));
            loss.is_none()
        });
        journal.lost = lost;
    }
    volume.device.unless_failing(Ok(journals))
}

impl Journal {
    /// The newest usable entry of each uncommitted transaction.
    pub(crate) fn unreplayed(&self) -> impl Iterator<Item = JournalEntry<'_>> {
        self.entries_if(|run| self.lost.iter().all(|(lost, _)| lost != run)).into_iter()
    }

    fn entries_if(&self, is_intact: impl FnMut(&ManifestEntry) -> bool) -> Vec<JournalEntry<'_>> {
        let (head, owner) = (std::array::from_fn(|at| &self.head[at]), (self.client, &self.record));
        replayable(head, &self.volume, self.blocks.start(), owner, is_intact).to_vec()
    }

    /// The blocks that keep entries from being replayed.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        let loss = |bad| Loss { client: self.client, bad };
        let mut losses: Vec<_> = self.lost.iter().filter_map(|(_, bad)| bad.map(loss)).collect();
        losses.dedup();
        losses
    }

    /// The number of uncommitted entries.
    pub(crate) fn entries(&self) -> u64 {
        self.unreplayed().map(|entry| entry.number - entry.base).sum()
    }

    /// The runs of the uncommitted entries, oldest first.
    pub(crate) fn runs(&self) -> impl Iterator<Item = ManifestEntry> {
        self.unreplayed().flat_map(|entry| entry.runs).map(|run| run.entry)
    }

    /// The number of blocks that cannot be reused until the leader commits them.
    pub(crate) fn blocks_filled(&self) -> u64 {
        let filled = |half: Extent| {
            let runs = self.runs().map(|run| run.extent()).filter(|run| half.covers(run));
            runs.map(|run| run.end().0 - half.start().0).max().unwrap_or(0)
        };
        filled(half(self.blocks, 0)) + filled(half(self.blocks, 1))
    }

    /// The time of the oldest uncommitted change, by the client's clock.
    pub(crate) fn since_ms(&self) -> Option<u64> {
        self.unreplayed().next().map(|entry| entry.since_ms).filter(|since| *since > 0)
    }
}

/// A journal's run as a level 0 run of the manifest. `order` is only its position in the journal.
pub(crate) fn as_run(order: usize, entry: &ManifestEntry) -> Run {
    Run { key: manifest::Run::new(0, order as u64, *entry).key(), entry: *entry }
}
