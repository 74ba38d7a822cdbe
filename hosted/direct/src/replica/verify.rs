//! The comparison of a replica with its source, and the correction of the replica.
//!
//! An update reads only what has changed, so it does not notice an old block that has gone bad on
//! either side. A *pass* compares all file data. It proceeds in *rounds*: each collects differing
//! blocks, finds their files, and has the checksums tell which side is right. See
//! `docs/protect/replicas.md`.
//!
//! Metadata has its own checksums, so the source is asked only for the blocks that fail them.
//!
//! # Invariants
//!
//! * A block that a checksum confirms is never replaced by one that fails it.
//! * Without [`Fix::Forced`], a readable block is replaced only by one that a checksum confirms.
//!   For a block that the replica doubts already, no checksum counts.
//! * Each block that stays bad or doubtful on the replica is recorded in its [annex](super::annex).
//! * The source is told of its bad blocks, and the replica's clones of theirs.
//! * A difference counts only in snapshots that the source still has after it was found.

use super::annex::Annex;
use super::checksums::{Batch, Checksums, ReadData};
use super::clones::BadBlock;
use super::disk::Disk;
use super::error::{Error, Files};
use super::host::Host;
use super::items::{Blocks, Mapped, blocks_of, extent, range};
use super::message::Listing;
use super::metadata::Fetcher;
use super::remote::{Compared, Remote};
use super::storage::Replica;
use super::suspects::tell_source;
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
    /// The same for a block that the newest snapshot no longer has. It cannot be restored there, so
    /// it does not count as a difference that is left.
    SourceBadInOlder,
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
    /// The blocks that still differ.
    pub left: u64,
}

impl Fix {
    /// Whether it corrects this difference.
    #[must_use]
    pub fn corrects(self, difference: Difference) -> bool {
        match difference {
            Difference::ReplicaBad => self != Fix::No,
            Difference::SourceBad | Difference::SourceBadInOlder | Difference::BothBad => false,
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
        let is_theirs_good = self.theirs_good.contains(&blkno)
            && !is_mine_good
            && !annex.is_doubted(Some(ino), blkno);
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

    /// Adds the blocks of one answer of the source that differ, or that either side cannot read.
    fn add(&mut self, disk: &Disk<'_>, compared: &Compared<'_>) {
        let Some(theirs) = compared.theirs else { return };
        let start = compared.extent.start();
        let mut mine = vec![Block::ZERO; theirs.len()];
        let unreadable = read_each(&mut disk.clone(), start, &mut mine);

        for (at, (mine, theirs)) in mine.iter().zip(theirs).enumerate() {
            let blkno = start.plus(at as u64);
            let is_mine_unreadable = unreadable.contains(&at);
            if is_mine_unreadable {
                self.unreadable.insert(blkno.0..blkno.0 + 1);
            }
            if compared.unreadable.contains(&blkno) {
                self.theirs.insert(blkno, None);
            } else if mine.0 != theirs.0 || is_mine_unreadable {
                self.theirs.insert(blkno, Some(Box::new(theirs.clone())));
            }
        }
    }

    /// Verifies a batch with the replica's blocks, and again with the source's.
    fn verify(&mut self, mut batch: Batch, read: &mut ReadData<'_>) {
        let one = |blkno: BlockNo| blkno.0..blkno.0 + 1;
        let mut mine = batch.clone();
        let mine_good = mine.verify(read);
        self.mine_good.extend(mine_good.iter().copied().map(one));
        self.mine_bad.extend(mine.blocks_from(0).map(range));

        let theirs_good = batch.verify(&mut |start, blocks| {
            read(start, blocks);
            for (blkno, theirs) in self.theirs.range(start..start.plus(blocks.len() as u64)) {
                if let Some(theirs) = theirs {
                    blocks[(blkno.0 - start.0) as usize].0 = theirs.0;
                }
            }
        });
        let theirs_good = Blocks::from_iter(theirs_good.into_iter().map(one));
        self.theirs_good.extend(theirs_good.iter().cloned());
        self.theirs_bad.extend(batch.blocks_from(0).map(range));

        // In a doubt, a mismatch alone proves nothing. Beside a copy that matches, it does.
        mutant!(VerifyExcusesWorseCopy => return);
        let better_here = mine_good.into_iter().filter(|blkno| !theirs_good.contains(&blkno.0));
        self.theirs_bad.extend(better_here.map(one));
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
        self.check_source(source)?;
        self.check_key(source)?;
        let base = self.state.base().ok_or(Error::NoState)?;
        source.find(base).ok_or(Error::NoBase(base.spec.name))?;

        let mut verified = Verified::default();
        let common = self.verify_metadata(remote, source, options.fix, &mut verified, host)?;
        let data = self.items().data(&common)?;
        let area = self.area();

        let pass = &mut self.state.record.verify;
        if options.time_s.is_none() {
            pass.cursor = 0.into();
            pass.differing = 0.into();
        }
        // Each run finds the same bad metadata.
        pass.differing = pass.differing.get().max(verified.left).into();
        let end_s = options.time_s.map(|time_s| host.now_s().saturating_add_unsigned(time_s));

        loop {
            let start =
                BlockNo(self.state.record.verify.cursor.get()).clamp(area.start(), area.end());
            let rest = Extent::between(start, area.end());
            let (round, end) =
                self.find_differences(remote, (&data, rest), end_s, &mut verified, host)?;

            let is_full = round.theirs.len() >= ROUND_BLOCKS;
            let left_before = verified.left;
            self.forget_equal(&data, start..end, &round);
            self.examine(remote, round, options.fix, &mut verified, host)?;

            verified.is_complete =
                data.set_extents(Extent::between(end, area.end())).next().is_none();
            let pass = &mut self.state.record.verify;
            pass.cursor = end.0.into();
            pass.differing =
                pass.differing.get().saturating_add(verified.left - left_before).into();
            if verified.is_complete {
                pass.ended_s = host.now_s().into();
                pass.differed = pass.differing;
                pass.cursor = 0.into();
                pass.differing = 0.into();

                // Accepted bad data is equal on both sides, so only without any is all well.
                if pass.differed == 0 && self.state.record.accepted_s == 0 {
                    // Between the runs of a longer pass, an update may have found new doubts.
                    if options.time_s.is_none() {
                        let all = Blocks::from_iter([range(area)]);
                        self.state.annex.forget(&all, |fault| fault == Fault::Doubtful);
                    }
                    self.state.annex.forget_overflow();
                }
            }
            self.store()?;

            // Each further round would scan all metadata, only to lengthen the report.
            if verified.is_complete || !is_full || options.fix == Fix::No && verified.left > 0 {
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

        for blkno in round.theirs.keys() {
            equal.remove(blkno.0..blkno.0 + 1);
        }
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
        let mut fetcher = Fetcher::new(self);
        let mut common = Vec::new();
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
        let count = |part| data.set_extents(part).map(|extent| extent.len()).sum::<u64>();
        let total = count(self.area());
        let mut meter = Progress { phase: Phase::CompareSource, done: total - count(rest), total };
        let mut round = Round::default();
        let mut end = rest.start();
        let mut stored_s = host.now_s();

        // `is_over` ends the requests. The answers to those in flight still count.
        let disk = self.disk.clone();
        let is_over = Cell::new(false);
        let mut extents = data.set_extents(rest).flat_map(requests).take_while(|_| !is_over.get());
        remote.compare(&disk, &mut extents, &mut |compared| {
            round.add(&disk, &compared);
            end = compared.extent.end();
            meter.done += compared.extent.len();
            verified.blocks += compared.extent.len();
            host.on_progress(meter);

            let is_full = round.theirs.len() >= ROUND_BLOCKS;
            is_over.set(is_full || end_s.is_some_and(|end_s| host.now_s() >= end_s));
            // The stored cursor passes no difference that has not been examined.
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
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        if round.theirs.is_empty() {
            return Ok(());
        }
        round.theirs_listed = remote.bad_blocks()?;

        let owners = self.find_owners(remote, &mut round, verified)?;
        let differences = self.classify(&round, &owners, fix, verified);
        self.tell_source(remote, &owners, &differences, host)?;
        self.tell_clones(&round, &owners, &differences, fix, host);
        self.correct(&round, differences, fix, verified)
    }

    /// Names the source's bad blocks to it, each in the newest snapshot that has it. Those that
    /// only older snapshots have are named once, so that the operator can accept them there.
    fn tell_source(
        &mut self,
        remote: &mut Remote<'_>,
        owners: &[(Snapshot, Vec<Mapped>)],
        differences: &BTreeMap<BlockNo, Difference>,
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        use Difference::{BothBad, SourceBad, SourceBadInOlder};
        let mut left = Blocks::new();
        for (BlockNo(blkno), difference) in differences {
            if matches!(difference, SourceBad | SourceBadInOlder | BothBad) {
                left.insert(*blkno..blkno + 1);
            }
        }

        for (snapshot, found) in owners {
            let mut suspects = Vec::new();
            for mapped in found {
                let parts = left.overlapping(range(mapped.blocks));
                suspects.extend(parts.map(|part| mapped.within(part)));
            }
            for mapped in &suspects {
                left.remove(range(mapped.blocks));
            }

            let is_older = !self.is_base(snapshot);
            let findings = &mut self.state.findings;
            suspects.retain(|mapped| !is_older || findings.is_untold(mapped.blocks.start()));
            if tell_source(remote, snapshot, &suspects, host)? {
                suspects.iter().for_each(|mapped| findings.note_told(mapped.blocks.start()));
            }
        }
        Ok(())
    }

    /// Passes on the blocks that are corrected for a reason, and those that no checksum covers.
    fn tell_clones(
        &self,
        round: &Round,
        owners: &[(Snapshot, Vec<Mapped>)],
        differences: &BTreeMap<BlockNo, Difference>,
        fix: Fix,
        host: &mut dyn Host,
    ) {
        let mut found = BTreeMap::new();
        for mapped in owners.iter().flat_map(|(_, found)| found) {
            for blkno in range(mapped.blocks).map(BlockNo) {
                let right = match differences[&blkno] {
                    _ if found.contains_key(&blkno) => continue,
                    Difference::ReplicaBad if fix != Fix::No => round.theirs[&blkno].clone(),
                    Difference::Undecided => None,
                    _ => continue,
                };
                let own = Box::new(self.disk.get(Extent::new(blkno, 1)).remove(0));
                found.insert(blkno, BadBlock { blkno, birth: mapped.birth, own, right });
            }
        }

        if !found.is_empty() {
            host.on_bad_blocks(&Vec::from_iter(found.into_values()));
        }
    }

    fn is_base(&self, snapshot: &Snapshot) -> bool {
        self.state.base().is_some_and(|base| base.era == snapshot.era)
    }

    /// Returns the extents with differing blocks in each snapshot that the source still has, newest
    /// first. Tries their checksums with both copies, and notes the results in `round`.
    fn find_owners(
        &self,
        remote: &mut Remote<'_>,
        round: &mut Round,
        verified: &Verified,
    ) -> Result<Vec<(Snapshot, Vec<Mapped>)>, Error> {
        let items = self.items();
        let disk = self.disk.clone();
        let mut read = |start, blocks: &mut [_]| drop(read_each(&mut disk.clone(), start, blocks));
        let blocks = Blocks::from_iter(round.theirs.keys().map(|blkno| blkno.0..blkno.0 + 1));

        let mut owners = Vec::new();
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

            let mut checksums = Checksums::new(&items, &manifest);
            let mut batch = Batch::default();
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
        Ok(owners)
    }

    /// Decides which side is bad for each differing block of `owners`, and reports its files.
    /// Records in the annex the blocks that stay bad or doubtful on the replica.
    fn classify(
        &mut self,
        round: &Round,
        owners: &[(Snapshot, Vec<Mapped>)],
        fix: Fix,
        verified: &mut Verified,
    ) -> BTreeMap<BlockNo, Difference> {
        let mut owned = BTreeMap::new();
        let mut left = Vec::new();
        for (snapshot, found) in owners {
            for mapped in found {
                for blkno in range(mapped.blocks).map(BlockNo) {
                    let judge = || match round.difference(mapped.ino, blkno, &self.state.annex) {
                        Difference::SourceBad if !self.is_base(snapshot) => {
                            Difference::SourceBadInOlder
                        }
                        difference => difference,
                    };
                    let difference = *owned.entry(blkno).or_insert_with(judge);
                    verified.files.entry(difference).or_default().add(snapshot, mapped.ino);

                    if fix.corrects(difference) || self.state.annex.is_stand_in(blkno.0) {
                        continue;
                    }
                    let fault = match difference {
                        Difference::SourceBad | Difference::SourceBadInOlder => continue,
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

        for (mapped, fault) in &left {
            self.state.annex.add(mapped, *fault);
        }
        owned
    }

    /// Writes the source's copy of the blocks that `fix` corrects, and reads them back.
    fn correct(
        &mut self,
        round: &Round,
        differences: BTreeMap<BlockNo, Difference>,
        fix: Fix,
        verified: &mut Verified,
    ) -> Result<(), Error> {
        let mut written = Vec::new();
        for (blkno, difference) in differences {
            if let Some(theirs) = round.theirs[&blkno].as_deref()
                && fix.corrects(difference)
            {
                self.disk.put(blkno, from_ref(theirs))?;
                written.push((blkno, theirs));
            } else if difference != Difference::SourceBadInOlder {
                verified.left += 1;
            }
        }
        self.disk.sync()?;

        verified.fixed += written.len() as u64;
        let corrected = Blocks::from_iter(written.iter().map(|(blkno, _)| blkno.0..blkno.0 + 1));
        self.state.annex.forget(&corrected, |_| true);

        for (blkno, theirs) in written {
            if self.disk.get(Extent::new(blkno, 1))[0].0 != theirs.0 {
                return Err(crate::Error::ReadBack(blkno).into());
            }
        }
        Ok(())
    }
}
