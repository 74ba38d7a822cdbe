//! The background task that relocates exposed blocks, or searches for them.
//!
//! A *relocation* is a [redirect](crate::client::fs::redirects) without new bytes. It decides what
//! a block contains: a late write that lands afterwards hits only the old one.
//!
//! ```text
//!   exposed --set aside--> the copier copies --one change--> new blocks, and the old in quarantine
//! ```
//!
//! # Invariants
//!
//! * One task runs at a time, and copies at most three pieces.
//! * It changes no inode. So the leader must hear of it as of an
//!   [unversioned write](crate::client::fs::unchanged).
//! * A copy is too new for the doubt of its original. So the change that maps it also settles its
//!   units, for which the copier reads their other blocks too.
//! * Data that is listed as bad is listed at its new place. Withheld and unreadable blocks stay.
//!   So does a mismatching unit of a file whose bad data is not all listed.
//! * It leaves some space, so that a backup of a large file does not stop the writers of others.
//! * It has no claim while it waits for a lock, whose revoke may wait for a write-back.

use super::copier::{Copied, Copier, Source};
use super::requests::{Requests, Wanted};
use super::unsynced_relocations::UnsyncedRelocations;
use super::{PIECE_BLOCKS, Run, SMALL_PIECE_BLOCKS};
use crate::arena::{Arena, ArenaFull};
use crate::client::fs::checksums::ReadUnits;
use crate::client::fs::data::BLOCK;
use crate::client::fs::pools::DataUse;
use crate::client::fs::pools::admission::Effect;
use crate::client::fs::read::value_buf;
use crate::client::fs::{Fs, OpAttempt, Stop, Wait};
use crate::client::op::{BlockSums, OpError};
use crate::format::Ino;
use crate::format::bad_data::Fault;
use crate::format::checksums::Unit;
use crate::format::exposure::Risk;
use crate::format::extent::Extent;
use crate::format::item::{FileKind, Inode, Mapping};
use crate::format::key::{FileBlock, ItemKey, Key};
use crate::format::snapshots::Era;
use crate::format::wire::message::PassRecord;
use crate::lock::{GROUP_KEYS, Mode};
use crate::mutant;
use core::ops::Range;

/// Relocations leave one block in this many available, or 1 GiB if that is less.
const FLOOR_SHARE: u64 = 64;
const FLOOR_BLOCKS_MAX: u64 = 1 << 18;

/// The progress of a search of all exposed files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::client) struct Search {
    /// The inodes that are left, and the first block that is left of the first.
    inos: Range<u64>,
    block: u64,
    /// It skips the files of earlier evictions.
    era: Era,
    counts_only: bool,
    /// The exposed blocks that it has counted.
    pub(in crate::client) blocks: u64,
    /// The next blocks to relocate.
    pub(in crate::client) found: Option<Wanted>,
}

impl Search {
    pub(in crate::client) fn new(pass: &PassRecord) -> Search {
        Search {
            inos: 1..pass.ino_end.get(),
            block: 0,
            era: Era(pass.era.get()),
            counts_only: pass.counts_only == 1,
            blocks: 0,
            found: None,
        }
    }

    fn skip_to(&mut self, ino: u64) {
        if ino > self.inos.start {
            (self.inos.start, self.block) = (ino, 0);
        }
    }
}

/// The work of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::client) enum Job {
    Relocate(Wanted),
    /// The same, and it waits until all changes are durable.
    RelocateAndSync(Wanted),
    /// It goes on with a search, up to the end of a lock group or to what it finds. At the end of
    /// all files, it waits until all changes are durable.
    Search(Search),
}

/// How a job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum Outcome {
    Done,
    /// A search has passed all files.
    Finished,
    NoSpace,
    /// The file is retained too, or its lock was refused.
    Later,
    /// Some of the blocks, or some metadata, cannot be read.
    Failed,
}

/// The state of a task that relocates.
#[derive(Debug, Default)]
pub(in crate::client::fs) struct RelocationTask {
    /// The blocks that are left.
    blocks: Option<Range<u64>>,
    copying: Option<Copying>,
    /// A unit ahead that cannot be read or settled. It stays whole, for one write to replace.
    staying: Option<Range<u64>>,
    has_failed: bool,
}

/// A copy that is not mapped yet.
#[derive(Debug, Clone)]
struct Copying {
    blocks: Range<u64>,
    /// The file's unit, if the blocks are in doubt.
    doubted_unit: Option<Unit>,
    /// The copier has been given the blocks of their units that are before this one.
    read_below: u64,
}

impl Copying {
    /// The blocks of the units that it settles, or else its own.
    fn widened(&self) -> Range<u64> {
        whole_units(&self.blocks, self.doubted_unit)
    }
}

/// The blocks of the units that have any of these. Without checksums, a unit is a block.
fn whole_units(blocks: &Range<u64>, unit: Option<Unit>) -> Range<u64> {
    let len = unit.map_or(1, Unit::blocks);
    blocks.start - blocks.start % len..blocks.end.next_multiple_of(len)
}

/// The relocations of a mount.
pub(in crate::client) struct Relocations<'m> {
    pub(in crate::client) requests: Requests,
    pub(in crate::client) copier: Copier<'m>,
    pub(super) unsynced: UnsyncedRelocations,
    job: Option<Job>,
    /// `None` while the job's task runs.
    outcome: Option<Outcome>,
    /// The last job has found no space.
    pub(super) is_short: bool,
    /// The blocks that it has relocated.
    pub(in crate::client) blocks: u64,
}

impl<'m> Relocations<'m> {
    /// Reserves buffers for this many blocks.
    pub(in crate::client::fs) fn carve(
        arena: &mut Arena<'m>,
        blocks: u32,
    ) -> Result<Relocations<'m>, ArenaFull> {
        Ok(Relocations {
            requests: Requests::default(),
            copier: Copier::carve(arena, blocks)?,
            unsynced: UnsyncedRelocations::default(),
            job: None,
            outcome: None,
            is_short: false,
            blocks: 0,
        })
    }

    /// Sets the job, for which a task must then be run.
    pub(in crate::client) fn begin(&mut self, job: Job) {
        assert!(self.job.is_none(), "one task runs at a time");
        (self.job, self.outcome) = (Some(job), None);
    }

    /// Called when that task ends, also if the mount has failed it.
    pub(in crate::client::fs) fn on_ended(&mut self) {
        self.copier.end();
        self.is_short = *self.outcome.get_or_insert(Outcome::Failed) == Outcome::NoSpace;
    }

    /// The job whose task has ended.
    pub(in crate::client) fn poll_ended(&mut self) -> Option<(Job, Outcome)> {
        let outcome = self.outcome.take()?;
        Some((self.job.take()?, outcome))
    }
}

impl Fs<'_> {
    /// The era of the newest eviction of a client that is not fenced; 0 if there is none.
    pub(in crate::client) fn newest_eviction(&self) -> Era {
        self.exposed.newest
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Runs an attempt of the job.
    pub(in crate::client::fs) fn run_relocation(&mut self) -> Result<(), Stop> {
        let result = match self.fs.relocations.job.clone().expect("the task has a job") {
            Job::Relocate(wanted) => self.relocate(&wanted),
            Job::RelocateAndSync(wanted) => self.relocate(&wanted).and_then(|outcome| {
                self.await_sync()?;
                Ok(outcome)
            }),
            Job::Search(mut search) => {
                let result = self.search(&mut search);
                self.fs.relocations.job = Some(Job::Search(search));
                result
            }
        };

        self.fs.relocations.outcome = Some(match result {
            Ok(outcome) => outcome,
            Err(Stop::Fail(OpError::NoSpace)) => Outcome::NoSpace,
            Err(Stop::Fail(OpError::Again)) => Outcome::Later,
            Err(Stop::Fail(_)) => Outcome::Failed,
            Err(stop) => return Err(stop),
        });
        Ok(())
    }

    /// Relocates the exposed blocks among those, and around them if space is ample.
    fn relocate(&mut self, &Wanted { ino, ref blocks }: &Wanted) -> Result<Outcome, Stop> {
        self.claim(ino, true)?;
        self.lock_inodes(&[(ino, Mode::Write)])
            .inspect_err(|_| self.fs.release_claims(self.cx, self.task))?;
        if self.find_inode(ino)?.is_none_or(|inode| inode.kind != FileKind::Regular) {
            return Ok(Outcome::Done);
        }
        if self.is_retained(ino)? {
            return Ok(Outcome::Later);
        }

        let is_small = blocks.end - blocks.start < SMALL_PIECE_BLOCKS;
        let piece =
            self.piece_around(blocks, if is_small { SMALL_PIECE_BLOCKS } else { PIECE_BLOCKS });
        self.finish_copy(ino)?;
        while let left = self.task.relocation().blocks.get_or_insert(piece.clone()).clone()
            && let Some(exposure) = self.exposure(ino)?
            && let Some(run) = self.next_run((ino, &exposure), &left)?
        {
            let end = self.copy_or_skip(ino, &run)?;
            self.task.relocation().blocks = Some(end..left.end);
        }
        Ok(if self.task.relocation().has_failed { Outcome::Failed } else { Outcome::Done })
    }

    /// Begins to copy the first blocks of a run, which ends the attempt. If they stay, it returns
    /// their end.
    fn copy_or_skip(&mut self, ino: Ino, run: &Run) -> Result<u64, Stop> {
        let Range { start, mut end } = run.blocks;
        if run.risk == Risk::None {
            return Ok(end);
        }
        end = end.min((start + 1).next_multiple_of(PIECE_BLOCKS));
        let staying = self.task.relocation().staying.clone();
        match staying.filter(|unit| unit.start < end && start < unit.end) {
            Some(unit) if unit.start <= start => return Ok(unit.end.min(end)),
            Some(unit) => end = unit.start,
            None => {}
        }
        // Its entry would stay behind.
        while end > start && self.is_withheld(ino, &(start * BLOCK..end * BLOCK))? {
            end = start + (end - start) / 2;
        }
        if end == start {
            self.task.relocation().has_failed = true;
            return Ok(start + 1);
        }

        let volume = &self.cx.volume;
        let floor = (volume.blocks / FLOOR_SHARE).min(FLOOR_BLOCKS_MAX);
        mutant!(RelocationFillsVolume => let floor = 0);
        if volume.blocks_available < floor {
            return Err(OpError::NoSpace.into());
        }

        if run.risk == Risk::Unstable {
            self.await_list_for_relocation()?;
        }
        let inode = self.file(ino)?;
        self.await_admission(Effect::Converts)?;
        self.redirect((ino, &run.extent), start * BLOCK..end * BLOCK, DataUse::Growth)?;

        let to = self.fs.redirects.target(self.cx.op).expect("it has begun");
        let first = run.extent.mapping.blkno().expect("exposed blocks are on the device");
        let blocks = Extent::new(first.plus(start - run.extent.first().0), to.len());
        let from = Source { first: FileBlock(start), blocks, size: inode.size };
        self.fs.relocations.copier.begin_copy(from, to.start());

        let doubted_unit = inode.checksums.active_unit().filter(|_| run.risk == Risk::Unstable);
        mutant!(RelocationKeepsChecksum => let doubted_unit = None);
        let copying = Copying { blocks: start..start + to.len(), doubted_unit, read_below: 0 };
        self.task.relocation().copying = Some(copying);
        Err(Wait::Copy.into())
    }

    /// Maps the blocks of the task's copy, if it has one.
    fn finish_copy(&mut self, ino: Ino) -> Result<(), Stop> {
        let Some(copying) = self.task.relocation().copying.clone() else { return Ok(()) };
        let inode = self.file(ino)?;
        match self.fs.relocations.copier.outcome().ok_or(Wait::Copy)? {
            Copied::All => {
                self.read_rest_of_units((ino, &inode), &copying)?;
                self.settle_and_map_copy((ino, &inode), &copying)?;
            }
            Copied::Unreadable(FileBlock(block)) => {
                self.note_bad_data(ino, block * BLOCK..(block + 1) * BLOCK, Fault::Unreadable)?;
                self.give_up_copy(whole_units(&(block..block + 1), inode.checksums.active_unit()));
            }
            Copied::Failed => return Err(OpError::Io.into()),
        }
        self.fs.relocations.copier.end();
        self.task.relocation().copying = None;
        Ok(())
    }

    /// Drops the task's copy, because these blocks must stay.
    fn give_up_copy(&mut self, staying: Range<u64>) {
        self.fs.redirects.cancel(self.cx.op, self.cx.blocks);
        let state = self.task.relocation();
        state.staying = Some(staying);
        state.has_failed = true;
    }

    /// Waits until the copier has the sums of all data in the units that a copy settles.
    fn read_rest_of_units(
        &mut self,
        (ino, inode): (Ino, &Inode),
        copying: &Copying,
    ) -> Result<(), Stop> {
        mutant!(RelocationSumsOnlyCopy => return Ok(()));
        let widened = copying.widened();
        for side in [widened.start..copying.blocks.start, copying.blocks.end..widened.end] {
            let mut at = side.start.max(copying.read_below);
            while at < side.end {
                let (mapping, len) = self.run_at(ino, at, side.end - at)?;
                if let Some(Mapping::Data(data)) = mapping {
                    let blocks = Extent::new(data.at, len);
                    let from = Source { first: FileBlock(at), blocks, size: inode.size };
                    self.fs.relocations.copier.begin_reading(from);
                    self.task.relocation().copying =
                        Some(Copying { read_below: at + len, ..copying.clone() });
                    return Err(Wait::Copy.into());
                }
                at += len;
            }
        }
        Ok(())
    }

    /// Maps a copy, with the checksums that its units need.
    fn settle_and_map_copy(
        &mut self,
        (ino, inode): (Ino, &Inode),
        copying: &Copying,
    ) -> Result<(), Stop> {
        self.fs.changes.clear();
        let Some(unit) = copying.doubted_unit else { return self.map_copy(ino, &copying.blocks) };

        let widened = copying.widened();
        let sums = BlockSums::from_iter(self.fs.relocations.copier.sums(&widened).iter().copied());
        let read = ReadUnits { unit, first: FileBlock(widened.start), sums: &sums };
        let decision = self.decide_units((ino, inode), read)?;
        if let Some(number) = decision.undecided {
            self.give_up_copy(number * unit.blocks()..(number + 1) * unit.blocks());
            return Ok(());
        }

        let settled = self.plan_settled_checksums(ino, read, &decision)?;
        self.map_copy(ino, &copying.blocks)?;
        self.fs.note_settled(settled);
        Ok(())
    }

    /// Maps the task's copy of these blocks, together with the edits that are collected.
    fn map_copy(&mut self, ino: Ino, blocks: &Range<u64>) -> Result<(), Stop> {
        let to = self.fs.redirects.target(self.cx.op).expect("the task has kept its claim");
        let patch = self.redirect_patch(ino)?.expect("it has a redirect");
        let (old, _) = self.run_at(ino, blocks.start, 1)?;
        let from = old.and_then(|old| old.blkno()).expect("the task has kept its lock");
        self.reserve_unsynced()?;
        self.apply_replacement(ino, &patch)?;

        // From here on, nothing stops.
        self.note_unsynced(ino, blocks);
        self.fs.redirects.finish(self.cx.op, self.cx.blocks);
        self.fs.relocations.blocks += to.len();
        self.relist_bad_data((ino, FileBlock(blocks.start)), from, to);
        self.invalidate_copies_of(ino);
        let is_reported = true;
        mutant!(RelocationUnreported => let is_reported = false);
        if is_reported {
            self.fs.unchanged.begin_write(self.task, ino);
        }

        if let Some(left) = &mut self.task.relocation().blocks {
            left.start = blocks.end;
        }
        Ok(())
    }

    /// Searches the files that are left in one lock group.
    fn search(&mut self, search: &mut Search) -> Result<Outcome, Stop> {
        loop {
            let next = self.fs.exposed.files.next_file(Ino(search.inos.start), search.era);
            let Some(next) = next.filter(|next| search.inos.contains(&next.0)) else {
                self.fs.release_locks(self.cx, self.task);
                return self.await_sync().map(|()| Outcome::Finished);
            };
            search.skip_to(next.0);
            if *self.task.at.get_or_insert(next.0 / GROUP_KEYS) != next.0 / GROUP_KEYS {
                return Ok(Outcome::Done);
            }

            self.lock_only(&[(next, Mode::Read)])?;
            let (last, mut room) = (self.cx.locks.span(next).last(), value_buf());
            let Some(item) = self.next(Key::inode(next), last, &mut room)? else {
                search.skip_to(last.first.saturating_add(1));
                continue;
            };
            let ItemKey::Inode(ino) = item.key else { return Err(OpError::Io.into()) };
            if ino > next {
                search.skip_to(ino.0);
                continue;
            }

            if Inode::parse(item.value)?.kind == FileKind::Regular {
                self.search_file(ino, search)?;
            }
            if search.found.is_some() {
                return Ok(Outcome::Done);
            }
            search.skip_to(ino.0 + 1);
        }
    }

    /// Counts the exposed blocks that are left in a file, or finds the first.
    fn search_file(&mut self, ino: Ino, search: &mut Search) -> Result<(), Stop> {
        let Some(exposure) = self.exposure(ino)? else { return Ok(()) };
        let end = FileBlock::MAX.0 + 1;
        while let Some(run) = self.next_run((ino, &exposure), &(search.block..end))? {
            let Range { start, end } = run.blocks;
            search.block = end;
            match run.risk {
                Risk::None => {}
                Risk::Exposed | Risk::Unstable if search.counts_only => {
                    search.blocks += end - start;
                }
                Risk::Exposed | Risk::Unstable => {
                    search.block = (start + 1).next_multiple_of(PIECE_BLOCKS);
                    search.found = Some(Wanted { ino, blocks: start..search.block });
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
