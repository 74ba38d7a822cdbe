//! The comparison of a replica with its source, and the correction of the replica.
//!
//! Metadata has its own checksums, so the source is asked only for the blocks that fail them.
//!
//! # Invariants
//!
//! * A block that a checksum confirms is never replaced by one that fails it.
//! * Without [`Fix::Forced`], a readable block is replaced only by one that a checksum confirms.
//! * Each block that stays bad or doubtful on the replica is recorded in its [annex](super::annex).
//! * A difference counts only in snapshots that the source still has after it was found.

use super::annex::{Annex, blocks_of};
use super::checksums::{Batch, Checksums, ReadData};
use super::error::{Error, Files};
use super::host::Host;
use super::items::{Blocks, Mapped, extent, range};
use super::message::Listing;
use super::metadata::Fetcher;
use super::remote::Remote;
use super::storage::Replica;
use super::update::checkpoint;
use crate::read::device::{read_each, requests};
use crate::repair::block_map::BlockMap;
use crate::repair::options::{Phase, Progress};
use outrider_core::format::bad_data::Fault;
use outrider_core::format::extent::Extent;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::{Block, BlockNo, Ino};
use outrider_core::mutant;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::slice::from_ref;

/// The differing blocks after which no more are requested until those are examined: 32 MiB.
const ROUND_BLOCKS: usize = 8192;

/// Which differing blocks are replaced with the source's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fix {
    /// None.
    #[default]
    No,
    /// Those with [`Difference::ReplicaBad`].
    Confirmed,
    /// Also those with [`Difference::Undecided`].
    Forced,
}

/// The choices of the operator.
#[derive(Debug, Clone, Copy, Default)]
pub struct VerifyOptions {
    /// What to correct.
    pub fix: Fix,
    /// The time for the file data, in seconds. With it, the run continues the last one's pass.
    pub time_s: Option<u64>,
}

/// What is known about a block that differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// The replica's block is corrupt or unreadable.
    ReplicaBad,
    /// The source's block is, and the replica's is not known to be.
    SourceBad,
    /// The source's block is, and the replica's is bad or doubtful too.
    BothBad,
    /// No checksum tells which one is right.
    Undecided,
}

/// The result of a comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// The blocks of file data that were compared.
    pub blocks: u64,
    /// Whether the pass over them has ended.
    pub is_complete: bool,
    /// The bad blocks of the replica's metadata, including its super block.
    pub metadata_blocks: u64,
    /// The files that differ.
    pub files: BTreeMap<Difference, Files>,
    /// The blocks of either kind that were corrected.
    pub fixed: u64,
    /// Those that still differ.
    pub left: u64,
}

impl Fix {
    /// Whether it corrects this difference.
    #[must_use]
    pub fn corrects(self, difference: Difference) -> bool {
        match difference {
            Difference::ReplicaBad => self != Fix::No,
            Difference::SourceBad | Difference::BothBad => false,
            Difference::Undecided => {
                mutant!(VerifyFixesUnconfirmed => return self != Fix::No);
                self == Fix::Forced
            }
        }
    }
}

/// The blocks that differ.
#[derive(Default)]
struct Round {
    /// The source's contents, unless it cannot read them.
    theirs: BTreeMap<BlockNo, Option<Box<Block>>>,
    /// Those that the replica cannot read.
    unreadable: Blocks,
    /// Those that pass a checksum on the replica, and those that fail one.
    mine_good: Blocks,
    mine_bad: Blocks,
    /// Those that pass one, and those that fail one, with the source's contents.
    theirs_good: Blocks,
    theirs_bad: Blocks,
    /// The blocks that the source lists as bad.
    theirs_listed: Blocks,
}

impl Round {
    fn difference(&self, ino: Ino, BlockNo(blkno): BlockNo, annex: &Annex) -> Difference {
        let is_mine_good = self.mine_good.contains(&blkno);
        let is_mine_lost = self.unreadable.contains(&blkno) || annex.is_stand_in(blkno);
        let is_theirs_good = self.theirs_good.contains(&blkno);
        let is_theirs_suspect =
            self.theirs_bad.contains(&blkno) || self.theirs_listed.contains(&blkno);
        let is_theirs_bad =
            self.theirs[&BlockNo(blkno)].is_none() || is_theirs_suspect && !is_theirs_good;

        if is_theirs_bad {
            let is_suspect =
                is_mine_lost || self.mine_bad.contains(&blkno) || annex.may_be_bad(ino, blkno);
            if is_suspect && !is_mine_good { Difference::BothBad } else { Difference::SourceBad }
        } else if is_theirs_good || is_mine_lost {
            Difference::ReplicaBad
        } else {
            Difference::Undecided
        }
    }

    /// Verifies a batch with the replica's blocks, and again with the source's.
    fn verify(&mut self, mut batch: Batch, read: &mut ReadData<'_>) {
        let one = |blkno: BlockNo| blkno.0..blkno.0 + 1;
        let mut mine = batch.clone();
        self.mine_good.extend(mine.verify(read).into_iter().map(one));
        self.mine_bad.extend(mine.blocks_from(0).map(range));

        let good = batch.verify(&mut |start, blocks| {
            read(start, blocks);
            for (blkno, theirs) in self.theirs.range(start..start.plus(blocks.len() as u64)) {
                theirs.iter().for_each(|it| blocks[(blkno.0 - start.0) as usize].0 = it.0);
            }
        });
        self.theirs_good.extend(good.into_iter().map(one));
        self.theirs_bad.extend(batch.blocks_from(0).map(range));
    }
}

impl Replica<'_> {
    /// Compares the listed snapshots with the source's. `source` is `remote`'s first listing.
    pub fn verify(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        options: VerifyOptions,
        host: &mut dyn Host,
    ) -> Result<Verified, Error> {
        self.check_source(source).and_then(|()| self.check_key(source))?;
        let base = self.state.base().ok_or(Error::NoState)?;
        source.find(base).ok_or(Error::NoBase(base.spec.name))?;
        let mut verified = Verified::default();
        let common = self.verify_metadata(remote, source, options.fix, &mut verified, host)?;
        let (data, area) = (self.items().data(&common)?, self.area());
        let pass = &mut self.state.record.verify;
        if options.time_s.is_none() {
            (pass.cursor, pass.differing) = (0.into(), 0.into());
        }
        // Each run finds the same bad metadata.
        pass.differing = pass.differing.get().max(verified.left).into();
        let end_s = options.time_s.map(|it| host.now_s().saturating_add_unsigned(it));
        loop {
            let start =
                BlockNo(self.state.record.verify.cursor.get()).clamp(area.start(), area.end());
            let rest = Extent::between(start, area.end());
            let (round, end) =
                self.find_differences(remote, (&data, rest), end_s, &mut verified, host)?;
            let (is_full, left) = (round.theirs.len() >= ROUND_BLOCKS, verified.left);
            self.forget_equal(&data, start..end, &round);
            self.examine(remote, round, options.fix, &mut verified)?;
            verified.is_complete =
                data.set_extents(Extent::between(end, area.end())).next().is_none();
            let pass = &mut self.state.record.verify;
            pass.cursor = end.0.into();
            pass.differing = pass.differing.get().saturating_add(verified.left - left).into();
            if verified.is_complete {
                (pass.ended_s, pass.differed) = (host.now_s().into(), pass.differing);
                (pass.cursor, pass.differing) = (0.into(), 0.into());
            }
            self.store()?;
            // Each further round would scan all metadata, only to lengthen the report.
            if verified.is_complete || !is_full || options.fix == Fix::No {
                return Ok(verified);
            }
        }
    }

    /// Ends the doubt about the blocks of `data` that were `compared`, and equal the source's.
    fn forget_equal(&mut self, data: &BlockMap, compared: Range<BlockNo>, round: &Round) {
        let mut equal = Blocks::new();
        for listed in self.state.annex.own.all().iter().map(blocks_of) {
            let part = listed.start.max(compared.start.0)..listed.end.min(compared.end.0);
            if !part.is_empty() {
                equal.extend(data.set_extents(extent(&part)).map(range));
            }
        }

        round.theirs.keys().for_each(|blkno| equal.remove(blkno.0..blkno.0 + 1));
        self.state.annex.forget(&equal, |fault| fault == Fault::Doubtful);
    }

    /// Returns the snapshots whose file data can be compared.
    fn verify_metadata(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        fix: Fix,
        verified: &mut Verified,
        host: &mut dyn Host,
    ) -> Result<Vec<Snapshot>, Error> {
        let (mut fetcher, mut common) = (Fetcher::new(self), Vec::new());
        verified.metadata_blocks = self.has_bad_super.into();
        let listed = source.remaining(&self.state.listed);
        for (done, snapshot) in (0..).zip(&listed) {
            host.on_progress(Progress { phase: Phase::Runs, done, total: listed.len() as u64 });
            match fetcher.check(remote, snapshot, fix != Fix::No) {
                Ok(bad) => verified.metadata_blocks += bad,
                Err(Error::SourceCorrupt(_)) if self.list(remote)?.find(snapshot).is_none() => {
                    continue;
                }
                Err(Error::SourceCorrupt(blkno) | Error::Corrupt(blkno)) => {
                    let name = snapshot.spec.name;
                    host.warn(&format!(
                        "block {blkno} of the snapshot {name:?} is lost on both sides"
                    ));
                    verified.left += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }
            common.push(*snapshot);
        }
        if fix != Fix::No {
            self.write_fixed()?;
            fetcher.read_back()?;
            verified.fixed = verified.metadata_blocks;
            return Ok(common);
        }
        verified.left += verified.metadata_blocks;
        if verified.metadata_blocks > 0 {
            let items = self.items();
            common.retain(|snapshot| items.data(from_ref(snapshot)).is_ok());
        }
        Ok(common)
    }

    /// Compares the blocks of `data` in `rest`, until the time ends or the round is full. Returns
    /// the differences, and the end of the blocks that were compared.
    fn find_differences(
        &mut self,
        remote: &mut Remote<'_>,
        (data, rest): (&BlockMap, Extent),
        end_s: Option<i64>,
        verified: &mut Verified,
        host: &mut dyn Host,
    ) -> Result<(Round, BlockNo), Error> {
        let count = |part| data.set_extents(part).map(|it| it.len()).sum::<u64>();
        let total = count(self.area());
        let mut meter = Progress { phase: Phase::CompareSource, done: total - count(rest), total };
        let (mut round, mut end, mut stored_s) = (Round::default(), rest.start(), host.now_s());
        let (disk, is_over) = (self.disk.clone(), Cell::new(false));
        let mut extents = data.set_extents(rest).flat_map(requests).take_while(|_| !is_over.get());
        remote.compare(&disk, &mut extents, &mut |it| {
            if let Some(theirs) = it.theirs {
                let mut mine = vec![Block::ZERO; theirs.len()];
                let unreadable = read_each(&mut disk.clone(), it.extent.start(), &mut mine);
                for (at, (mine, theirs)) in mine.iter().zip(theirs).enumerate() {
                    let blkno = it.extent.start().plus(at as u64);
                    round
                        .unreadable
                        .extend(unreadable.contains(&at).then_some(blkno.0..blkno.0 + 1));
                    if it.unreadable.contains(&blkno) {
                        round.theirs.insert(blkno, None);
                    } else if mine.0 != theirs.0 || unreadable.contains(&at) {
                        round.theirs.insert(blkno, Some(Box::new(theirs.clone())));
                    }
                }
            }
            (end, meter.done) = (it.extent.end(), meter.done + it.extent.len());
            verified.blocks += it.extent.len();
            host.on_progress(meter);
            is_over.set(
                round.theirs.len() >= ROUND_BLOCKS || end_s.is_some_and(|it| host.now_s() >= it),
            );
            if round.theirs.is_empty() {
                self.state.record.verify.cursor = end.0.into();
            }
            checkpoint(self, host, &mut stored_s)
        })?;
        Ok((round, end))
    }

    /// Finds the files of the differing blocks, and corrects those that `fix` allows.
    fn examine(
        &mut self,
        remote: &mut Remote<'_>,
        mut round: Round,
        fix: Fix,
        verified: &mut Verified,
    ) -> Result<(), Error> {
        if round.theirs.is_empty() {
            return Ok(());
        }
        round.theirs_listed = remote.bad_blocks()?;

        let (items, disk, mut owners) = (self.items(), self.disk.clone(), Vec::new());
        let mut read = |start, blocks: &mut [_]| drop(read_each(&mut disk.clone(), start, blocks));
        let blocks = Blocks::from_iter(round.theirs.keys().map(|blkno| blkno.0..blkno.0 + 1));
        for snapshot in self.list(remote)?.remaining(&self.state.listed).into_iter().rev() {
            let scan = || {
                let manifest = items.manifest(Some(&snapshot))?;
                items.owners(&manifest, &blocks).map(|found| (manifest, found))
            };
            let (manifest, found): (_, Vec<Mapped>) = match scan() {
                // That has been reported.
                Err(Error::Corrupt(_)) if verified.left > 0 => continue,
                scanned => scanned?,
            };
            let (mut checksums, mut batch) = (Checksums::new(&items, &manifest), Batch::default());
            for mapped in &found {
                let Some(file) = checksums.file(mapped.ino)? else { continue };
                let mut units = file.units(&mapped.positions());
                while !units.is_empty() {
                    checksums.add(file, &mut units, &mut batch)?;
                    if batch.is_full() {
                        round.verify(std::mem::take(&mut batch), &mut read);
                    }
                }
            }
            round.verify(batch, &mut read);
            owners.push((snapshot, found));
        }
        let (mut owned, mut left) = (BTreeMap::new(), Vec::new());
        for (snapshot, found) in &owners {
            for mapped in found {
                for blkno in range(mapped.blocks).map(BlockNo) {
                    let difference = *owned
                        .entry(blkno)
                        .or_insert_with(|| round.difference(mapped.ino, blkno, &self.state.annex));
                    verified.files.entry(difference).or_default().add(snapshot, mapped.ino);

                    let fault = match difference {
                        _ if fix.corrects(difference) || self.state.annex.is_stand_in(blkno.0) => {
                            continue;
                        }
                        Difference::SourceBad => continue,
                        Difference::BothBad if !round.mine_bad.contains(&blkno.0) => {
                            Fault::Doubtful
                        }
                        Difference::ReplicaBad | Difference::BothBad => Fault::Corrupt,
                        Difference::Undecided => Fault::Doubtful,
                    };
                    left.push((mapped.within(&(blkno.0..blkno.0 + 1)), fault));
                }
            }
        }
        left.iter().for_each(|(mapped, fault)| self.state.annex.add(mapped, *fault));

        let mut written = Vec::new();
        for (blkno, difference) in owned {
            match round.theirs[&blkno].as_deref().filter(|_| fix.corrects(difference)) {
                Some(theirs) => {
                    disk.put(blkno, from_ref(theirs)).map(|()| written.push((blkno, theirs)))?;
                }
                None => verified.left += 1,
            }
        }
        disk.sync()?;
        verified.fixed += written.len() as u64;
        let corrected = Blocks::from_iter(written.iter().map(|(blkno, _)| blkno.0..blkno.0 + 1));
        self.state.annex.forget(&corrected, |_| true);
        let is_lost =
            |(blkno, it): &(BlockNo, &Block)| disk.get(Extent::new(*blkno, 1))[0].0 != it.0;
        let lost = written.into_iter().find(is_lost);
        lost.map_or(Ok(()), |(blkno, _)| Err(crate::Error::ReadBack(blkno).into()))
    }
}
