//! The removal of the flag from cloned blocks that no other file has any more.
//!
//! ```text
//!   cloned --the leader removes their record--> --one change, and a sync--> written in place
//! ```
//!
//! That costs a commit and a sync. So a task asks only about a long extent, or if space is short,
//! and always before it fails for lack of space.
//!
//! # Invariants
//!
//! * The task has the file's exclusive claim and its write lock from the question to the change, so
//!   no clone is made meanwhile. This mount's earlier additions to the blocks are committed.
//! * No snapshot maps the blocks.
//! * The change makes the file pending: a clone of a flagged extent does not wait for the late
//!   writes of an evicted client.

use super::disks::AVAILABLE_MIN;
use super::map::Change;
use super::pools::admission::Effect;
use super::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::Ino;
use crate::format::extent::Extent;
use crate::format::item::{FileExtent, Mapping};
use crate::format::key::FileBlock;
use crate::format::wire::message::UnshareRecord;
use crate::mutant;
use core::time::Duration;
use outrider_hal::Instant;

/// The length from which an extent is worth a question while space is ample: 1 MiB.
const BLOCKS_MIN: u64 = 256;
/// The pause after a question about a file has unshared little or nothing.
const PAUSE: Duration = Duration::from_secs(10);

/// The end of that pause, by the remainder of the inode number.
#[derive(Debug, Default)]
pub(super) struct UnsharePauses([Instant; 31]);

impl UnsharePauses {
    fn end(&mut self, ino: Ino) -> &mut Instant {
        &mut self.0[(ino.0 % self.0.len() as u64) as usize]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Unsent,
    Sent,
    Answered(Option<Extent>),
}

/// A task's question to the leader.
#[derive(Debug, Default)]
pub(in crate::client) struct Unsharing {
    question: Option<UnshareRecord>,
    stage: Stage,
    /// The task has found no space.
    is_last_resort: bool,
}

impl Unsharing {
    /// Offers an unsent question to `request`, which returns whether it has taken it.
    pub(in crate::client) fn send(&mut self, request: impl FnOnce(UnshareRecord) -> bool) {
        if self.stage == Stage::Unsent && self.question.is_some_and(request) {
            self.stage = Stage::Sent;
        }
    }

    /// Whether the leader has the question.
    pub(in crate::client) fn is_sent(&self) -> bool {
        self.stage == Stage::Sent
    }

    /// Records the blocks that have one reference; `None` if the leader cannot tell now.
    pub(in crate::client) fn answer(&mut self, blocks: Option<Extent>) {
        self.stage = Stage::Answered(blocks);
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Gets the `space` to change this block of a shared extent. If the block can be unshared
    /// instead, the attempt ends with a wait, and a later one finds it so.
    pub(super) fn unshare_or<T>(
        &mut self,
        (ino, extent): (Ino, &FileExtent),
        block: FileBlock,
        space: impl FnOnce(&mut Self) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        mutant!(ClonedForEver => return space(self));
        let blocks = match extent.mapping {
            Mapping::Data(it) if it.is_cloned && it.birth >= self.cx.horizon => {
                Extent::new(it.at, extent.len)
            }
            _ => return space(self),
        };
        let blkno = blocks.start().plus(block.0 - extent.first().0);
        let question = Some(UnshareRecord { blocks, blkno: blkno.0.into() });
        if self.task.unsharing.question == question {
            self.take_answer(ino, extent.first(), blocks)?;
        }
        let mut uncommitted = self.cx.blocks.references.uncommitted().iter().map(|it| it.extent());
        let is_counted =
            !uncommitted.any(|it| it.start() < blocks.end() && blocks.start() < it.end());
        mutant!(UnsharedBeforeAddition => let is_counted = true);
        let is_due = is_counted
            && self.task.unsharing.question.is_none()
            && (extent.len >= BLOCKS_MIN || self.cx.volume.blocks_available < AVAILABLE_MIN)
            && *self.fs.unshare_pauses.end(ino) <= self.cx.now;
        if !is_due {
            match space(self) {
                Err(Stop::Fail(OpError::NoSpace)) if is_counted => {}
                Err(Stop::Fail(OpError::NoSpace)) => return Err(Wait::Durable.into()),
                result => return result,
            }
        }
        self.task.unsharing = Unsharing { question, stage: Stage::Unsent, is_last_resort: !is_due };
        Err(Wait::Unshare.into())
    }

    /// Acts on the answer about an extent with these blocks. Returns if the task needs space.
    fn take_answer(&mut self, ino: Ino, first: FileBlock, blocks: Extent) -> Result<(), Stop> {
        let Stage::Answered(answer) = self.task.unsharing.stage else {
            return Err(Wait::Unshare.into());
        };
        let Some(part) = answer.filter(|it| !it.is_empty() && blocks.covers(it)) else {
            *self.fs.unshare_pauses.end(ino) = self.cx.now.plus(PAUSE);
            let fails =
                core::mem::take(&mut self.task.unsharing).is_last_resort && answer.is_some();
            return if fails { Err(OpError::NoSpace.into()) } else { Ok(()) };
        };
        if part.len() < BLOCKS_MIN && self.cx.volume.blocks_available >= AVAILABLE_MIN {
            *self.fs.unshare_pauses.end(ino) = self.cx.now.plus(PAUSE);
        }
        let first = first.0 + (part.start().0 - blocks.start().0);
        let patch = self.patch_run(ino, first, part.len(), Change::Unshare)?;
        self.fs.changes.clear();
        self.put_patch(ino, &patch);
        self.fs.changes.make_pending(ino);
        self.apply_invisible(if part == blocks { Effect::Frees } else { Effect::Converts })?;
        self.task.unsharing = Unsharing::default();
        Err(Wait::Synced { data_only: false }.into())
    }
}
