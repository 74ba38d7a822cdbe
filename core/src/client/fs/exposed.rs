//! What a mount does about the [exposed](crate::format::exposure) blocks of evicted clients.
//!
//! | a task that would | instead |
//! |---|---|
//! | write one | is [redirected](super::redirects), or replaces the reservation |
//! | free one | lists it for the leader's quarantine |
//! | read one that is unstable, or pass one on | waits for its [relocation] |
//!
//! The leader sends the set of files before it grants a lock that such a client has held.
//!
//! # Invariants
//!
//! * No exposed block is written, freed, cloned or moved. No unstable one is sealed.
//! * No unstable block is returned to a program, unless no mount can write.
//! * New blocks get the era of the newest eviction as their birth, so they are not exposed.
//! * An eviction does not count under a lock that the mount has held since before it.
//! * Blocks may come to count as exposed at any time, and may be exposed in name only. That costs
//!   copies, and breaks nothing.

pub(in crate::client) mod copier;
pub(in crate::client) mod relocation;
pub(in crate::client) mod requests;
mod unsynced_relocations;

use super::data::BLOCK;
use super::map::{Change, Eras, Patch};
use super::pools::DataUse;
use super::pools::admission::Effect;
use super::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::exposure::{Evictions, ExposedRange, ExposedSet, Exposure, Risk};
use crate::format::file_set::FileRange;
use crate::format::item::{FileExtent, Inode, Mapping};
use crate::format::key::FileBlock;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::snapshots::{Era, InoKind};
use crate::lock::client::LockClient;
use crate::lock::client::epochs::Epoch;
use crate::mutant;
use core::ops::Range;
use heapless::Deque;

/// While space is ample, blocks are replaced in aligned pieces of this many: 1 MiB.
const PIECE_BLOCKS: u64 = 256;
/// A call for fewer blocks than this, 64 KiB, is taken for a random one. Its copy is as small.
const SMALL_PIECE_BLOCKS: u64 = 16;
/// The evictions that old grants are known to precede. For others they count.
const ARRIVALS_MAX: usize = 8;

/// The news of an eviction.
#[derive(Debug, Clone, Copy)]
struct Arrival {
    /// The grants up to this epoch precede it.
    epoch: Epoch,
    /// The newest eviction that was known until then.
    known: Era,
}

/// The files that may have exposed blocks.
#[derive(Debug, Default)]
pub(in crate::client) struct Exposed {
    files: ExposedSet,
    /// The newest eviction in `files`.
    newest: Era,
    /// The newest that it has ever had.
    known: Era,
    arrivals: Deque<Arrival, ARRIVALS_MAX>,
}

impl Exposed {
    /// Replaces the set. Returns whether a client may have been fenced.
    pub(in crate::client) fn replace(
        &mut self,
        files: ExposedSet,
        locks: &mut LockClient<'_>,
    ) -> bool {
        self.newest = files.newest();
        if self.newest > self.known {
            if self.arrivals.is_full() {
                self.arrivals.pop_front();
            }
            let arrival = Arrival { epoch: locks.epoch(), known: self.known };
            self.arrivals.push_back(arrival).expect("there is room");
            self.known = self.newest;
        }

        // Readahead caches unstable blocks too.
        let may_be_fenced = !self.files.is_empty() && self.files != files;
        if may_be_fenced {
            locks.invalidate_copies();
        }
        self.files = files;
        may_be_fenced
    }

    /// The evictions that concern a file under a grant that has begun this epoch.
    fn under_grant(&self, evictions: Evictions, granted: Epoch) -> Option<Evictions> {
        let later = self.arrivals.iter().find(|arrival| granted <= arrival.epoch);
        let newest = later.map_or(evictions.newest, |later| later.known.min(evictions.newest));
        (newest >= evictions.oldest).then_some(Evictions { newest, ..evictions })
    }

    /// Saves the set. For the new mount, it precedes all grants.
    pub(in crate::client) fn save(&self, sink: &mut Sink<'_>) {
        mutant!(ReloadForgetsExposedFiles => return);
        for range in self.files.ranges().records() {
            let files = FileRange { first: range.first, last: range.last };
            sink(Record::Exposed { files, oldest: range.oldest.get(), newest: range.newest.get() });
        }
    }

    /// Restores one of those records.
    pub(in crate::client) fn restore(
        &mut self,
        FileRange { first, last }: FileRange,
        evictions: Evictions,
    ) -> Result<(), RestoreError> {
        if !self.files.push(ExposedRange::new(Ino(first.get()), Ino(last.get()), evictions)) {
            return Err(RestoreError::Invalid);
        }
        self.newest = self.files.newest();
        self.known = self.newest;
        Ok(())
    }
}

/// Written blocks of one extent that have the same risk.
#[derive(Debug, Clone)]
struct Run {
    extent: FileExtent,
    blocks: Range<u64>,
    risk: Risk,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// The exposure of a file whose lock the task holds, if it can have exposed blocks.
    #[inline]
    pub(super) fn exposure(&mut self, ino: Ino) -> Result<Option<Exposure>, Stop> {
        match self.fs.exposed.files.find(ino) {
            Some(evictions) if self.kind_of(ino) == InoKind::Live => {
                self.exposure_by(ino, evictions)
            }
            Some(_) | None => Ok(None),
        }
    }

    fn exposure_by(&mut self, ino: Ino, evictions: Evictions) -> Result<Option<Exposure>, Stop> {
        let grant = self.cx.locks.grant_of(ino).expect("the task holds the file's lock");
        let Some(evictions) = self.fs.exposed.under_grant(evictions, grant.epoch) else {
            return Ok(None);
        };
        let Some(Inode { size, .. }) = self.find_inode(ino)? else { return Ok(None) };
        Ok(Some(Exposure { evictions, horizon: self.cx.horizon, size, mark: self.doubts(ino)? }))
    }

    /// The eras for a file with this exposure.
    pub(super) fn eras<'e>(&self, exposure: Option<&'e Exposure>) -> Eras<'e> {
        Eras { horizon: self.cx.horizon, eviction: self.fs.exposed.newest, exposure }
    }

    /// Plans a change of these blocks of a file: see [`Patch::plan`].
    pub(super) fn plan(
        &mut self,
        (ino, old): (Ino, &[FileExtent]),
        first: FileBlock,
        last: FileBlock,
        change: Change,
    ) -> Result<Patch, Stop> {
        let exposure = self.exposure(ino)?;
        Ok(Patch::plan(old, first, last, change, &self.eras(exposure.as_ref())))
    }

    /// Where a step should end that frees blocks from `first` up to `last`, so that it quarantines
    /// only exposed ones. An earlier end divides no unit.
    pub(super) fn end_of_same_risk(
        &mut self,
        ino: Ino,
        first: FileBlock,
        last: FileBlock,
    ) -> Result<FileBlock, Stop> {
        let Some(exposure) = self.exposure(ino)? else { return Ok(last) };
        let start = self.extent(ino, first)?.map(|extent| extent.first().max(first));
        let Some(start) = start.filter(|start| *start <= last) else { return Ok(last) };
        Ok(FileBlock(start.0 + exposure.same_doubt(start.0, last.0 - start.0 + 1) - 1))
    }

    /// Whether the first of these bytes of an extent is in an exposed block, and the end of those
    /// for which that is the same.
    pub(super) fn exposed_until(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: &Range<u64>,
    ) -> Result<(bool, u64), Stop> {
        let Some(exposure) = self.exposure(ino)? else { return Ok((false, bytes.end)) };
        let first = bytes.start / BLOCK;
        let (risk, len) = exposure.run(first, extent.mapping, bytes.end.div_ceil(BLOCK) - first);
        Ok((risk != Risk::None, bytes.end.min((first + len) * BLOCK)))
    }

    /// The patch that takes the exposed partial block at EOF from a file that shrinks to `size`. It
    /// belongs in the change of the size, after which nothing tells that block from the others.
    pub(super) fn plan_cut_of_last_block(
        &mut self,
        ino: Ino,
        size: u64,
    ) -> Result<Option<Patch>, Stop> {
        mutant!(TruncationFreesLastBlock => return Ok(None));
        let last = self.exposure(ino)?.and_then(|exposure| exposure.partial_block());
        let Some(last) = last.filter(|last| last * BLOCK >= size) else { return Ok(None) };

        let patch = self.patch_run(ino, last, 1, Change::Free)?;
        if !self.cx.blocks.has_room(patch.released()) {
            return Err(Wait::Durable.into());
        }
        Ok((!patch.exposed.is_empty()).then_some(patch))
    }

    /// Gives a write to these bytes of an exposed reservation a new one, or the start of that.
    pub(super) fn replace_reservation(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        bytes: &Range<u64>,
        usage: DataUse,
    ) -> Result<(), Stop> {
        let needed = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        let piece = self.piece_around(&needed, PIECE_BLOCKS);
        let piece = piece.start.max(extent.first().0)..piece.end.min(extent.last.0 + 1);

        // A write in flight may have begun before the extent counted as exposed.
        let piece_bytes = ((piece.end - piece.start) * BLOCK) as u32;
        let is_written = self.fs.last_transfers.is_written(ino, piece.start * BLOCK, piece_bytes);
        let Range { start, end } = if is_written { needed } else { piece };

        let run = self.peek_new_blocks(end - start, usage)?;
        let patch = self.patch_run(ino, start, run.len(), Change::Fill(run.start()))?;
        self.fs.changes.clear();
        self.apply_replacement(ino, &patch)?;
        self.cx.blocks.take(run);
        Ok(())
    }

    /// Applies a patch that gives a file other blocks for the same contents, together with the
    /// edits that are collected.
    fn apply_replacement(&mut self, ino: Ino, patch: &Patch) -> Result<(), Stop> {
        if !self.cx.blocks.has_room(patch.released()) {
            return Err(Wait::Durable.into());
        }
        self.put_patch(ino, patch);
        self.apply_invisible(Effect::Converts)?;
        self.cx.blocks.release(patch);
        Ok(())
    }

    /// The blocks to replace together with these, in aligned pieces of this many.
    fn piece_around(&self, blocks: &Range<u64>, piece: u64) -> Range<u64> {
        let volume = &self.cx.volume;
        if self.fs.relocations.is_short || volume.blocks_available < volume.blocks / 10 {
            return blocks.clone();
        }
        blocks.start - blocks.start % piece..blocks.end.next_multiple_of(piece)
    }

    /// Records that a refusal for lack of space is due to exposed blocks. The call then waits.
    pub(super) fn note_lack_of_space(&mut self, stop: Stop) -> Stop {
        self.task.exposure.lacks_space |= stop == Stop::Fail(OpError::NoSpace);
        stop
    }

    /// The first written blocks among these that may be exposed, or others before them.
    fn next_run(
        &mut self,
        (ino, exposure): (Ino, &Exposure),
        blocks: &Range<u64>,
    ) -> Result<Option<Run>, Stop> {
        let from = exposure.next_candidate(blocks.start).filter(|from| *from < blocks.end);
        let Some(from) = from else { return Ok(None) };
        let extent = self.extent(ino, FileBlock(from))?.filter(|it| it.first().0 < blocks.end);
        let Some(extent) = extent else { return Ok(None) };

        let start = from.max(extent.first().0);
        let most = blocks.end.min(extent.last.0 + 1) - start;
        let (risk, len) = match extent.mapping {
            Mapping::Data(_) => exposure.run(start, extent.mapping, most),
            Mapping::Reserved(..) | Mapping::Offline | Mapping::OfflineReserved(_) => {
                (Risk::None, most)
            }
        };
        Ok(Some(Run { extent, blocks: start..start + len, risk }))
    }

    /// The first run among a few blocks that has at least this risk.
    fn first_run(
        &mut self,
        file: (Ino, &Exposure),
        mut blocks: Range<u64>,
        risk: Risk,
    ) -> Result<Option<Run>, Stop> {
        while let Some(run) = self.next_run(file, &blocks)? {
            if run.risk >= risk {
                return Ok(Some(run));
            }
            blocks.start = run.blocks.end;
        }
        Ok(None)
    }

    /// Whether a late write can still change any of these few bytes of a file.
    pub(super) fn is_unstable(&mut self, ino: Ino, bytes: &Range<u64>) -> Result<bool, Stop> {
        let Some(exposure) = self.exposure(ino)? else { return Ok(false) };
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        Ok(self.first_run((ino, &exposure), blocks, Risk::Unstable)?.is_some())
    }
}
