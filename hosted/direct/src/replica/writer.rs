//! The writes of an update's file data, in which the better copy wins.
//!
//! Most planned blocks are new, and are written as they come. But a new file can map *old* blocks:
//! a clone, a file that was restored from a snapshot, or any file after a rebase or a new start. If
//! the two copies of such a block differ, either may be the bad one, and the replica's may be the
//! only good one. So that write waits until the checksums have been tried with both.
//!
//! A block counts as old if it was born before the newest snapshot that the replica has ever
//! listed, or if it has failed its checksum. A snapshot *reaches* the blocks that it maps. A
//! *stand-in* is the zeros for a block that the source could not read. The replica's copy *may be
//! good* if it is no stand-in, and either a listed snapshot reaches it, or it is not zero and the
//! source's copy is suspect: the source knows it as bad, both copies fail, or its checksum is late.
//!
//! A source can add checksums to old data, and computes them from its device. If a block has gone
//! bad before that, its checksum confirms the bad bytes. So a checksum is *late* for a block that
//! the replica doubts already, or has had without it. The table counts it as none.
//!
//! A checksum in a [doubt](outrider_core::format::marks) may describe the bytes from before an
//! overwrite, and after a new start the replica may still have those. So its copy passes such a
//! checksum only if a listed snapshot reaches it, or if the source's copy fails another.
//!
//! The first row that fits applies:
//!
//! | the source's copy | the replica's copy | result |
//! |---|---|---|
//! | passes | passes too, and a listed snapshot reaches it | kept |
//! | passes | any other | written |
//! | any other | passes | kept |
//! | is unreadable | may be good | kept |
//! | any other | may be good | kept, and doubtful |
//! | is unreadable | any other | doubtful, and not written, but not reported as kept |
//! | any other | any other | written |
//!
//! # Invariants
//!
//! * The stand-in for an unreadable block is written only where the replica never had data.
//! * No checksum spares a comparison, because other data passes it once in 2^32 times.

use super::checksums::{Batch, Checksums, ReadData};
use super::disk::part_of;
use super::error::Error;
use super::guard::Guard;
use super::items::{Blocks, range};
use super::remote::Compared;
use super::storage::Replica;
use crate::read::device::read_each;
use crate::repair::block_map::BlockMap;
use outrider_core::format::extent::Extent;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::{Block, BlockNo, Ino};
use outrider_core::mutant;
use std::collections::BTreeMap;
use std::slice::from_ref;

/// The most blocks that wait for a decision: 32 MiB. Of any further ones, the replica keeps its own
/// if that may be good.
const UNDECIDED_MAX: usize = 1 << 13;

pub(super) struct Writer<'d> {
    guard: Guard<'d>,
    /// The planned blocks of which the replica may have a good copy.
    pub(super) old: BlockMap,
    /// The blocks that the source lists as bad.
    pub(super) listed_bad: Blocks,
    /// The source's contents of the old blocks that differ, unless it cannot read them.
    undecided: BTreeMap<u64, Option<Block>>,
    /// What the checksums say of the replica's old blocks, once `undecided` has been full.
    verdicts: Option<Verdicts>,
    /// The blocks that differ, and stay as they are.
    pub(super) kept: Blocks,
    /// The blocks that stay as they are, although nothing confirms them.
    pub(super) doubtful: Blocks,
    /// Those of them whose copy on the source passes a checksum.
    pub(super) disputed: Blocks,
    /// The blocks of listed snapshots that were bad, and are replaced.
    pub(super) corrected: Blocks,
}

fn one(blkno: u64) -> Extent {
    Extent::new(BlockNo(blkno), 1)
}

impl<'d> Writer<'d> {
    pub(super) fn new(replica: &Replica<'d>) -> Writer<'d> {
        Writer {
            guard: Guard::new(replica),
            old: BlockMap::new(replica.volume.blocks()),
            listed_bad: Blocks::new(),
            undecided: BTreeMap::new(),
            verdicts: None,
            kept: Blocks::new(),
            doubtful: Blocks::new(),
            disputed: Blocks::new(),
            corrected: Blocks::new(),
        }
    }

    /// Whether a run that continues later would have nothing to report about the blocks so far.
    pub(super) fn is_settled(&self) -> bool {
        self.kept.is_empty() && self.undecided.is_empty()
    }

    /// Whether every block that was held back has been kept or written.
    pub(super) fn is_decided(&self) -> bool {
        self.undecided.is_empty()
    }

    /// Writes the source's new blocks, and holds back the old ones that differ. Adds the blocks
    /// that it changes to `copied`, which costs a read.
    pub(super) fn write(
        &mut self,
        replica: &Replica<'_>,
        compared: &Compared<'_>,
        mut copied: Option<&mut Blocks>,
    ) -> Result<(), Error> {
        let Some(theirs) = compared.theirs else { return Ok(()) };
        let whole = compared.extent;
        let theirs_in = |part: Extent| part_of(theirs, whole.start(), part);

        for new in self.old.clear_extents(whole) {
            if let Some(copied) = &mut copied {
                for (blkno, _) in replica.disk.differing(new.start(), theirs_in(new)) {
                    copied.insert(range(one(blkno)));
                }
            }
            replica.disk.put(new.start(), theirs_in(new))?;
        }

        let old_extents = Vec::from_iter(self.old.set_extents(whole));
        for old in old_extents {
            for (blkno, theirs) in replica.disk.differing(old.start(), theirs_in(old)) {
                let is_readable = !compared.unreadable.contains(&BlockNo(blkno));
                mutant!(ReplicaWritesStandIn => let is_readable = true);
                let is_written = self.hold_back(replica, blkno, is_readable.then_some(theirs))?;
                if is_written && let Some(copied) = &mut copied {
                    copied.insert(range(one(blkno)));
                }
            }
        }
        Ok(())
    }

    /// Has an old block wait for its decision, if there is room. Returns whether it was written.
    fn hold_back(
        &mut self,
        replica: &Replica<'_>,
        blkno: u64,
        theirs: Option<&Block>,
    ) -> Result<bool, Error> {
        if self.kept.contains(&blkno) {
            return Ok(false);
        }
        if self.undecided.len() < UNDECIDED_MAX {
            self.undecided.insert(blkno, theirs.cloned());
            return Ok(false);
        }

        // There is no room, so the block is decided now, without a verdict on the source's copy.
        if self.verdicts.is_none() {
            self.verdicts = Some(verify_own(replica, &self.old)?);
        }
        let mine = self.verdicts.as_ref().map_or(Verdict::Unknown, |all| all.of_own(blkno));
        self.keep_or_write(replica, blkno, theirs, (mine, Verdict::Unknown))
    }

    /// Decides on the blocks that wait, and adds those that it writes to `copied`. The new blocks
    /// of their units must have been written.
    pub(super) fn decide(
        &mut self,
        replica: &Replica<'_>,
        copied: &mut Blocks,
    ) -> Result<(), Error> {
        let undecided = std::mem::take(&mut self.undecided);
        if undecided.is_empty() {
            return Ok(());
        }

        let mut among = BlockMap::new(replica.volume.blocks());
        for blkno in undecided.keys() {
            among.insert(one(*blkno));
        }

        // Try the checksums as the replica has the blocks, and with the source's laid over them.
        let here = verify_own(replica, &among)?;
        let mut read_theirs = |start: BlockNo, blocks: &mut [Block]| {
            read_each(&mut replica.disk.clone(), start, blocks);
            for (blkno, theirs) in undecided.range(start.0..start.0 + blocks.len() as u64) {
                if let Some(theirs) = theirs {
                    blocks[(blkno - start.0) as usize].0 = theirs.0;
                }
            }
        };
        let there = verify(replica, &replica.state.pending, &among, &mut read_theirs)?;
        let there_if_listed = verify(replica, &[], &among, &mut read_theirs)?;

        for (blkno, theirs) in undecided {
            let annex = &replica.state.annex;
            let is_unproven = there_if_listed.of(blkno) != Verdict::Passes;
            mutant!(LateChecksumWins => let is_unproven = false);
            let is_late = annex.lists_doubt(blkno)
                || (is_unproven || annex.is_doubted(None, blkno)) && self.guard.reaches(blkno)?;
            let there = match there.of(blkno) {
                Verdict::Passes if is_late => Verdict::PassesLate,
                verdict => verdict,
            };
            if self.keep_or_write(replica, blkno, theirs.as_ref(), (here.of_own(blkno), there))? {
                copied.insert(range(one(blkno)));
            }
        }
        Ok(())
    }

    /// Applies the module's table to one block. Returns whether it was written.
    fn keep_or_write(
        &mut self,
        replica: &Replica<'_>,
        blkno: u64,
        theirs: Option<&Block>,
        (here, there): (Verdict, Verdict),
    ) -> Result<bool, Error> {
        mutant!(ReplicaOverwritesRemains => let here = Verdict::Unknown);
        let is_reached = self.guard.reaches(blkno)?;
        let may_be_outdated = !is_reached && there != Verdict::Fails;
        mutant!(OutdatedCopyPasses => let may_be_outdated = false);
        let is_mine_sound =
            here == Verdict::Passes || here == Verdict::PassesInDoubt && !may_be_outdated;

        let is_theirs_suspect = (here, there) == (Verdict::Fails, Verdict::Fails)
            || there == Verdict::PassesLate
            || self.listed_bad.contains(&blkno);
        let may_be_good = !replica.state.annex.is_stand_in(blkno)
            && (is_reached
                || is_theirs_suspect && replica.disk.get(one(blkno))[0].0 != Block::ZERO.0);
        let is_theirs_sound = there == Verdict::Passes && theirs.is_some();
        let is_kept = if is_theirs_sound {
            is_mine_sound && is_reached
        } else {
            is_mine_sound || may_be_good
        };

        let block = range(one(blkno));
        if is_kept {
            let is_disputed = matches!(there, Verdict::Passes | Verdict::PassesLate);
            if theirs.is_some() && (is_disputed || !is_mine_sound) {
                self.doubtful.insert(block.clone());
            }
            if theirs.is_some() && is_disputed {
                self.disputed.insert(block.clone());
            }
            self.kept.insert(block);
            return Ok(false);
        }

        let Some(theirs) = theirs else {
            // It may be the only good copy, so it must not count as a stand-in.
            mutant!(KeptBlockIsStandIn => return Ok(false));
            self.doubtful.insert(block);
            return Ok(false);
        };

        assert!(is_theirs_sound || !(is_mine_sound || may_be_good), "the better copy wins");
        if is_reached {
            self.corrected.insert(block);
        }
        replica.disk.put(BlockNo(blkno), from_ref(theirs))?;
        Ok(true)
    }
}

/// What the checksum of a block's unit says.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passes,
    /// It passes, but the checksum may be younger than the difference.
    PassesLate,
    /// It passes, but the checksum may be older than the difference.
    PassesInDoubt,
    Fails,
    /// It has none, or that has not been tried.
    Unknown,
}

struct Verdicts {
    passed: BlockMap,
    failed: BlockMap,
    /// The blocks that lie in a doubt of some file.
    doubted: BlockMap,
}

impl Verdicts {
    /// A block of several files counts as good if it passes in one.
    fn of(&self, blkno: u64) -> Verdict {
        match (self.passed.overlaps(one(blkno)), self.failed.overlaps(one(blkno))) {
            (true, _) => Verdict::Passes,
            (false, true) => Verdict::Fails,
            (false, false) => Verdict::Unknown,
        }
    }

    /// The same for a copy of the replica, which may be older than the source's.
    fn of_own(&self, blkno: u64) -> Verdict {
        match self.of(blkno) {
            Verdict::Passes if self.doubted.overlaps(one(blkno)) => Verdict::PassesInDoubt,
            verdict => verdict,
        }
    }
}

/// Verifies the units of these blocks as the replica has them.
fn verify_own(replica: &Replica<'_>, among: &BlockMap) -> Result<Verdicts, Error> {
    let mut read = |at, blocks: &mut [_]| drop(read_each(&mut replica.disk.clone(), at, blocks));
    verify(replica, &replica.state.pending, among, &mut read)
}

/// Verifies the units that have a block of `among`, in the listed snapshots and in `pending`.
fn verify(
    replica: &Replica<'_>,
    pending: &[Snapshot],
    among: &BlockMap,
    read: &mut ReadData<'_>,
) -> Result<Verdicts, Error> {
    let items = replica.items();
    let mut passed = BlockMap::new(replica.volume.blocks());
    let mut failed = BlockMap::new(replica.volume.blocks());
    let mut doubted = BlockMap::new(replica.volume.blocks());
    let mut verify = |mut batch: Batch| {
        for block in batch.doubted_blocks() {
            doubted.insert(block);
        }
        for blkno in batch.verify(read) {
            passed.insert(one(blkno.0));
        }
        for block in batch.blocks_from(0) {
            failed.insert(block);
        }
    };

    // The newest snapshot is scanned whole, and each older one where it differs from the next.
    let mut newer = items.manifest(None)?;
    let mut batch = Batch::default();
    for snapshot in replica.state.listed.iter().chain(pending).rev() {
        let own = items.manifest(Some(snapshot))?;
        let mut checksums = Checksums::new(&items, &own);
        items.diff([&newer, &own], |key, [_, value]| {
            let Some(mapped) = value.and_then(|value| items.mapped(key, value)) else {
                return Ok(());
            };
            let Some(file) = checksums.file(Ino(key.first))? else { return Ok(()) };
            for blocks in among.set_extents(mapped.blocks) {
                let mut units = file.units(&mapped.within(&range(blocks)).positions());
                while !units.is_empty() {
                    checksums.add(file, &mut units, &mut batch)?;
                    if batch.is_full() {
                        verify(std::mem::take(&mut batch));
                    }
                }
            }
            Ok(())
        })?;
        drop(checksums);
        newer = own;
    }

    verify(batch);
    Ok(Verdicts { passed, failed, doubted })
}
