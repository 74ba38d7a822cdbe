//! The tasks that wait for a [relocation](super::relocation), and their requests.
//!
//! Such a task holds no lock and no claim. It is run again after each relocation, and asks again
//! for what it still needs. So a request may be dropped.
//!
//! # Invariants
//!
//! * A task reads a relocated block only when that is [durable](super::unsynced_relocations).
//! * A verdict counts only for the tasks that were waiting before it.

use super::PIECE_BLOCKS;
use crate::client::fs::data::BLOCK;
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::exposure::Risk;
use crate::format::snapshots::Era;
use crate::format::wire::message::{RELOCATION_BLOCKS_MAX, RelocationRecord};
use crate::mutant;
use core::ops::Range;
use heapless::Deque;
use outrider_hal::Instant;

const WANTED_MAX: usize = 16;
const VERDICTS_MAX: usize = 8;

/// Blocks of a file that are to be relocated, as far as they are exposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::client) struct Wanted {
    pub(in crate::client) ino: Ino,
    /// At most [`RELOCATION_BLOCKS_MAX`].
    pub(in crate::client) blocks: Range<u64>,
}

impl Wanted {
    pub(in crate::client) fn of(record: &RelocationRecord) -> Wanted {
        let first = record.first.get();
        Wanted { ino: Ino(record.ino.get()), blocks: first..first + u64::from(record.blocks.get()) }
    }

    pub(in crate::client) fn record(&self) -> RelocationRecord {
        let Range { start, end } = self.blocks;
        let blocks = ((end - start) as u32).into();
        RelocationRecord { ino: self.ino.0.into(), first: start.into(), blocks, reserved: [0; 4] }
    }
}

/// What holds for the blocks of a request that still count as exposed after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::client) enum Verdict {
    /// They cannot be copied.
    Failed,
    /// Another mount has found that the evictions up to this era have not exposed them.
    Stable(Era),
}

/// The requests of a mount's tasks, and the last verdicts.
#[derive(Debug, Default)]
pub(in crate::client) struct Requests {
    wanted: Deque<Wanted, WANTED_MAX>,
    /// With their numbers, which count from 1.
    verdicts: Deque<(u64, Wanted, Verdict), VERDICTS_MAX>,
    /// Unstable blocks are read in place until this time, because no mount can write.
    pub(in crate::client) in_place_until: Instant,
    /// A call waits for the space to replace an exposed block.
    pub(in crate::client) lacks_space: bool,
}

impl Requests {
    pub(in crate::client) fn first(&self) -> Option<&Wanted> {
        self.wanted.front()
    }

    pub(in crate::client) fn take(&mut self) -> Option<Wanted> {
        self.wanted.pop_front()
    }

    /// Forgets the requests, because their tasks are run again.
    pub(in crate::client) fn clear(&mut self) {
        self.wanted.clear();
    }

    pub(in crate::client) fn judge(&mut self, wanted: Wanted, verdict: Verdict) {
        let number = self.last_verdict() + 1;
        if self.verdicts.is_full() {
            self.verdicts.pop_front();
        }
        self.verdicts.push_back((number, wanted, verdict)).expect("there is room");
    }

    fn last_verdict(&self) -> u64 {
        self.verdicts.back().map_or(0, |(number, ..)| *number)
    }

    /// The newest verdict after this one that concerns a block, and the end of its blocks.
    fn verdict(&self, after: u64, ino: Ino, block: u64) -> Option<(Verdict, u64)> {
        let mut later = self.verdicts.iter().rev().take_while(|(number, ..)| *number > after);
        let found = later.find(|(_, it, _)| it.ino == ino && it.blocks.contains(&block));
        found.map(|(_, wanted, verdict)| (*verdict, wanted.blocks.end))
    }

    fn want(&mut self, wanted: Wanted) {
        if !self.wanted.iter().any(|other| *other == wanted) {
            let _ = self.wanted.push_back(wanted);
        }
    }
}

/// What a task knows about exposed blocks.
#[derive(Debug, Default)]
pub(in crate::client::fs) struct ExposureTask {
    /// The last verdict before its first wait.
    waits_after: Option<u64>,
    /// The evictions up to this era have put none of its blocks below this one at risk.
    unexposed_below: (Era, u64),
    /// It has found no space to replace an exposed block.
    pub(in crate::client::fs) lacks_space: bool,
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Waits until no late write can change these bytes of a file, which fit in one request.
    pub(in crate::client::fs) fn await_stable(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let exposure = self.exposure(ino)?;
        let mut blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        while let Some(exposure) = &exposure
            && let Some(run) = self.first_run((ino, exposure), blocks.clone(), Risk::Unstable)?
        {
            if self.cx.now < self.fs.relocations.requests.in_place_until {
                self.fs.retained.note_pages_in_place();
                return Ok(());
            }
            let era = exposure.evictions.newest;
            blocks.start = self.await_relocation(ino, run.blocks.start..blocks.end, era)?;
        }

        // An extension can copy the last block without a relocation.
        let may_have_copy = exposure.is_some();
        mutant!(ZeroedTailReadBeforeSync => let may_have_copy = false);
        if may_have_copy {
            self.await_not_pending(ino)?;
        }
        self.await_synced_relocations(ino, bytes)
    }

    /// The same for the blocks that a change of these bytes keeps a part of.
    pub(in crate::client::fs) fn await_stable_edges(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        let Some(exposure) = self.exposure(ino)?.filter(|it| it.mark.is_some()) else {
            return Ok(());
        };
        let passed_end = (bytes.end > exposure.size).then_some(exposure.size);
        for edge in [bytes.start, bytes.end].into_iter().chain(passed_end) {
            if !edge.is_multiple_of(BLOCK) && edge < exposure.size.next_multiple_of(BLOCK) {
                self.await_stable(ino, &(edge..edge + 1))?;
            }
        }
        Ok(())
    }

    /// Waits until no written block with these bytes is exposed. A task asks about one range.
    pub(in crate::client::fs) fn await_unexposed(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        self.await_risk_below(Risk::Exposed, ino, bytes)
    }

    /// The same for the blocks with at least this risk.
    pub(in crate::client::fs) fn await_risk_below(
        &mut self,
        risk: Risk,
        ino: Ino,
        bytes: &Range<u64>,
    ) -> Result<(), Stop> {
        mutant!(ExposedPassedOn => return Ok(()));
        let Some(exposure) = self.exposure(ino)? else { return Ok(()) };
        let era = exposure.evictions.newest;
        let mut blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        if self.task.exposure.unexposed_below.0 == era {
            blocks.start = blocks.start.max(self.task.exposure.unexposed_below.1);
        }

        while let Some(run) = self.next_run((ino, &exposure), &blocks)? {
            let Range { start, end } = run.blocks;
            blocks.start = if run.risk < risk {
                end
            } else {
                let end = blocks.end.min((start + 1).next_multiple_of(PIECE_BLOCKS));
                self.await_relocation(ino, start..end, era)?
            };
            self.task.exposure.unexposed_below = (era, blocks.start);
        }
        Ok(())
    }

    /// Waits, without locks, for the relocation of these blocks, of which the first is exposed by
    /// the evictions up to `era`. Returns only if a verdict says otherwise, with the end of that.
    fn await_relocation(&mut self, ino: Ino, blocks: Range<u64>, era: Era) -> Result<u64, Stop> {
        let requests = &mut self.fs.relocations.requests;
        let after = *self.task.exposure.waits_after.get_or_insert(requests.last_verdict());
        match requests.verdict(after, ino, blocks.start) {
            Some((Verdict::Failed, _)) => return Err(OpError::Io.into()),
            Some((Verdict::Stable(known), end)) if known >= era => return Ok(end),
            Some((Verdict::Stable(_), _)) | None => {}
        }

        let end = blocks.end.min(blocks.start + u64::from(RELOCATION_BLOCKS_MAX));
        requests.want(Wanted { ino, blocks: blocks.start..end });
        self.fs.release_locks(self.cx, self.task);
        Err(Wait::Relocation.into())
    }
}
