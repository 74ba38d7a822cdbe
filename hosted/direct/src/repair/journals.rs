//! Replays the clients' journals: their runs become the newest of level 0.
//!
//! A client's record says which entries are already committed. If the record is lost or may be
//! outdated, the items say it: an uncommitted entry deletes the change index entries that the
//! volume's inodes still have.
//!
//! # Invariants
//!
//! * An entry is replayed whole or not at all. If one of its runs has lost items, the previous
//!   entry is tried.
//! * An entry is never replayed on top of later changes.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::holdings::Holdings;
use super::report::NoteKind;
use super::run::{self, Run, seq_max};
use super::scan::scan;
use crate::read::device::read_one;
use outrider_core::format::block::{self, ExpectedHeader, Magic};
use outrider_core::format::extent::Extent;
use outrider_core::format::item::Inode;
use outrider_core::format::journal::{ENTRY_BLOCKS, EntryHeader, JournalEntry};
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::records::{ManifestEntry, Pool};
use outrider_core::format::wire::message::{PoolPart, PoolParts};
use outrider_core::format::{Block, BlockNo, ClientId};
use outrider_core::mutant;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use zerocopy::FromBytes;

/// The number of an entry's inodes that are compared with the volume. They are the lowest, which
/// are the likeliest to have existed before.
const INODES_COMPARED: usize = 256;

struct Entry {
    blkno: BlockNo,
    number: u64,
    base: u64,
    runs: Vec<ManifestEntry>,
    used: Vec<Extent>,
    freed: Vec<Extent>,
    references: Vec<PoolPart>,
}

/// What the replays changed.
#[derive(Default)]
pub(crate) struct Replayed {
    /// The number of entries.
    pub(crate) entries: u64,
    /// The blocks that the entries gave to files, and those that they took from files.
    pub(crate) used: Vec<Extent>,
    pub(crate) freed: Vec<Extent>,
    /// Their additions and drops of references. A drop does not show that blocks are unused.
    pub(crate) references: Vec<PoolPart>,
    /// The blocks that decided the outcome, and must stay until the new root is durable.
    pub(crate) evidence: Vec<Extent>,
    pub(crate) client_max: u64,
}

/// What is known about the journals.
pub(crate) struct Journals<'a> {
    pub(crate) holdings: &'a Holdings,
    /// Whether the records in `holdings` belong to the same commit as the manifest.
    pub(crate) is_current: bool,
    /// The entries that a scan of the whole device found, if there was one.
    pub(crate) scanned: Option<&'a [BlockNo]>,
    /// All blocks with a known owner.
    pub(crate) claimed: &'a BlockMap,
}

impl Journals<'_> {
    /// Puts the runs of all uncommitted entries in front of `runs`, which are sorted by age.
    pub(crate) fn replay(
        &self,
        cx: &mut Context<'_, '_>,
        runs: &mut Vec<Run>,
    ) -> Result<Replayed, Error> {
        let mut replayed = Replayed::default();
        if !cx.volume.has_journals() {
            return Ok(replayed);
        }
        for ((client, _), mut entries) in self.read_entries(cx) {
            replayed.client_max = replayed.client_max.max(client.0);
            for entry in &entries {
                replayed.evidence.push(Extent::new(entry.blkno, 1));
            }
            entries.sort_by_key(|entry| (entry.base, Reverse(entry.number)));
            self.replay_one(cx, client, &entries, runs, &mut replayed)?;
        }
        Ok(replayed)
    }

    /// The blocks that may hold entries, each with whether a loan says so.
    fn entry_blocks(&self, cx: &mut Context<'_, '_>) -> BTreeMap<BlockNo, bool> {
        let Holdings { clients, journals, has_all_clients, has_all_loans, .. } = self.holdings;
        let is_unlocated =
            clients.iter().any(|(id, it)| it.has_journal() && !journals.contains_key(id));
        let found = match self.scanned {
            Some(entries) if !self.is_current => entries.to_vec(),
            _ if !has_all_loans && (is_unlocated || !has_all_clients) => {
                let unclaimed: Vec<Extent> = self.claimed.clear_extents(cx.area()).collect();
                let found = scan(cx, &unclaimed);
                if let Some(blkno) = found.unreadable.first() {
                    let text = "the search for journals met an unreadable block; syncs may be lost";
                    cx.note_loss(NoteKind::Journal, Some(*blkno), text);
                }
                found.entries
            }
            _ => Vec::new(),
        };
        let mut blocks: BTreeMap<_, _> = found.into_iter().map(|blkno| (blkno, false)).collect();
        for (client, loan) in journals {
            if clients.get(client).map_or(!has_all_clients, |record| record.has_journal()) {
                let head = loan.split(ENTRY_BLOCKS).0;
                blocks.extend((head.start().0..head.end().0).map(|at| (BlockNo(at), true)));
            }
        }
        blocks
    }

    /// The entries of clients that may have a journal, by client and nonce.
    fn read_entries(&self, cx: &mut Context<'_, '_>) -> BTreeMap<(ClientId, [u8; 16]), Vec<Entry>> {
        let mut entries: BTreeMap<_, Vec<Entry>> = BTreeMap::new();
        for (blkno, is_lent) in self.entry_blocks(cx) {
            let Ok(block) = read_one(cx.device, blkno) else {
                let text = "a journal entry is unreadable; its client's last syncs may be lost";
                cx.note_loss(NoteKind::Journal, Some(blkno), text);
                continue;
            };
            let Some((client, nonce, entry)) = parse(cx, &block, blkno) else { continue };
            let is_owned = match self.holdings.clients.get(&client) {
                Some(record) => record.has_journal() && record.nonce == nonce,
                // An outdated tree lacks the clients that came later.
                None if self.holdings.has_all_clients => {
                    !self.is_current && self.holdings.clients.keys().all(|known| *known < client)
                }
                None if is_lent => {
                    self.holdings.journals.get(&client).is_some_and(|it| it.contains(blkno))
                }
                None => true,
            };
            if is_owned {
                entries.entry((client, nonce)).or_default().push(entry);
            }
        }
        entries
    }

    /// Replays one journal, whose entries are sorted by base, and then newest first.
    fn replay_one(
        &self,
        cx: &mut Context<'_, '_>,
        client: ClientId,
        entries: &[Entry],
        runs: &mut Vec<Run>,
        replayed: &mut Replayed,
    ) -> Result<(), Error> {
        let record = self.holdings.clients.get(&client);
        let mut void = record.map_or(0, |record| record.entries_void.get());
        // Whether the next entry to replay is known to have the base `void`.
        let mut is_exact = self.is_current && record.is_some();
        let mut lost = None;
        for entry in entries {
            if entry.base < void {
                continue;
            }
            if is_exact && entry.base > void {
                lost = lost.or(Some(entry.blkno));
                break;
            }
            replayed.evidence.extend(entry.runs.iter().map(ManifestEntry::extent));
            let mut own: Vec<Run> = entry.runs.iter().map(|run| Run::read(cx, 0, 0, run)).collect();
            if let Some(run) = own.iter().find(|run| run.has_holes()) {
                // Without a record, this may be a committed entry whose runs were overwritten.
                lost = lost.or(run
                    .bad
                    .first()
                    .copied()
                    .filter(|_| record.is_some() || self.is_current));
                continue;
            }
            let is_trusted = is_exact;
            mutant!(RepairReplaysCommittedEntry => let is_trusted = true);
            match if is_trusted { Some(true) } else { is_uncommitted(cx, &own, runs)? } {
                Some(true) => {}
                Some(false) => {
                    void = entry.number;
                    continue;
                }
                None => {
                    let may_be_new =
                        seq_max(&own) > seq_max(runs) || runs.iter().any(Run::has_holes);
                    lost = lost.or(may_be_new.then_some(entry.blkno));
                    void = entry.number;
                    continue;
                }
            }
            let newest = runs.first().filter(|run| run.level == 0).and_then(|run| run.order);
            for (later, run) in (1..).zip(&mut own) {
                run.order = Some(newest.unwrap_or(0).checked_add(later).ok_or(Error::NoNumbers)?);
                run.note(cx);
            }
            runs.splice(..0, own.into_iter().rev());
            replayed.entries += 1;
            replayed.used.extend(&entry.used);
            replayed.freed.extend(&entry.freed);
            replayed.references.extend(&entry.references);
            (void, is_exact) = (entry.number, true);
        }
        if lost.is_some() {
            let text = format!("the journal of client {client} is incomplete; syncs may be lost");
            cx.note_loss(NoteKind::Journal, lost, text);
        }
        Ok(())
    }
}

fn parse(
    cx: &Context<'_, '_>,
    block: &Block,
    blkno: BlockNo,
) -> Option<(ClientId, [u8; 16], Entry)> {
    let expected = ExpectedHeader { magic: Magic::JournalEntry, blkno, seq: None };
    block::open(block, &cx.volume.volume(), &expected).ok()?;
    let (header, _) = EntryHeader::ref_from_prefix(&block.0).ok()?;
    let JournalEntry { number, base, runs, used, freed, .. } =
        JournalEntry::parse(&block.0, &header.nonce).ok()?;
    let data = |parts: PoolParts<'_>| {
        let parts = parts.iter().filter(|part| part.pool == Pool::Data);
        parts.map(|part| Extent::new(BlockNo(part.start), part.count.into())).collect()
    };
    let runs: Vec<ManifestEntry> = runs.iter().map(|run| run.entry).collect();
    let is_valid = runs.iter().all(|run| run.check(cx.volume.blocks()).is_ok());
    let references = freed.iter().filter(|it| it.pool.is_reference()).collect();
    let entry =
        Entry { blkno, number, base, runs, used: data(used), freed: data(freed), references };
    is_valid.then_some((ClientId(header.header.seq.get()), header.nonce, entry))
}

/// Whether the runs of an entry, oldest first, continue from exactly the state in `runs`, or are
/// part of it. `None` if the inodes show neither.
fn is_uncommitted(
    cx: &mut Context<'_, '_>,
    own: &[Run],
    runs: &[Run],
) -> Result<Option<bool>, Error> {
    let (mut inodes, mut deleted) = (BTreeMap::new(), BTreeSet::new());
    for run in own {
        for (key, value) in run.items(cx)? {
            match (ItemKey::parse(&key), value) {
                (Ok(ItemKey::Inode(ino)), value) => _ = inodes.insert(ino, value),
                (Ok(ItemKey::MetaSeq { .. }), None) => _ = deleted.insert(key),
                _ => {}
            }
        }
    }
    let seq_of = |value: Option<Vec<u8>>| Some(Inode::parse(&value?).ok()?.meta_seq);
    let (mut continues, mut is_contained, mut differs) = (false, false, false);
    for (ino, value) in inodes.into_iter().take(INODES_COMPARED) {
        let Some(seq) = seq_of(run::lookup(cx, runs, Key::inode(ino))?) else { continue };
        if deleted.contains(&Key::meta_seq(seq, ino)) {
            continues = true;
        } else if seq_of(value) == Some(seq) {
            is_contained = true;
        } else {
            differs = true;
        }
    }
    Ok(if continues { (!differs).then_some(true) } else { is_contained.then_some(false) })
}
