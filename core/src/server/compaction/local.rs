//! Local compaction: the server compacts runs itself when no client can.
//!
//! ```text
//!             picked             enough, durable        all written          applied     durable
//!   Idle ---------> Allocating <-----------------> Merging ----> Installing ------> Ending ----+
//!    ^ ^                |       needs more space      |             |                          |
//!    | |                v       no space, an error    v             |                          |
//!    | +------------ Freeing <------------------------+-------------+                          |
//!    |     durable                                                                             |
//!    +-----------------------------------------------------------------------------------------+
//! ```
//!
//! # Invariants
//!
//! * At most one local compaction is in progress. The [planner](super::planner), which knows about
//!   the remote ones, picks its inputs.
//! * Output space is *quarantined* under this leader's round, from the commit that allocates it to
//!   the commit that installs the outputs, and is written only in between. The first commit is
//!   confirmed before the first write is submitted. The last write completes before the second
//!   commit is joined, and is flushed before that commit's root. An interrupted compaction
//!   therefore needs no recovery: a successor finds its space with everything else that this leader
//!   may still be writing, and frees it after the same fence confirmation.
//! * Run ids are allocated with the space. Unused ones are never reused.
//! * One plan removes the inputs, adds the outputs, and frees the inputs' space and the unused
//!   space.
//! * A step merges a bounded number of items. The compaction waits for the device and for commits,
//!   never for a client.
//!
//! A failed compaction frees its space and is retried after a delay. If it failed for lack of
//! space, the retry uses as few runs as possible.

use super::budget::Placement;
use super::space::{Holder, OutputSpace, end_compaction};
use crate::arena::{Arena, ArenaFull};
use crate::error::{Error, Stop};
use crate::format::extent::Extent;
use crate::format::records::LIST_MAX;
use crate::format::super_block::Super;
use crate::format::{Block, RunId};
use crate::lsm::build::{BuildSpace, Sealed};
use crate::lsm::manifest::{Change, Run};
use crate::lsm::merge::{Merge, POOL_SMALL, Progress as Merged};
use crate::lsm::picker::Pick;
use crate::mutant;
use crate::server::limits::ServerLimits;
use crate::server::request::{Context, Halt, Progress};
use heapless::{Deque, Vec};
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};

/// Items merged in one attempt of the request.
const ITEMS_PER_RUN: u32 = 128;
/// Attempts of the request in one step of the server.
const RUNS_PER_STEP: u32 = 16;

const _: () = assert!(POOL_SMALL <= u32::BITS as usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    Allocating,
    Merging,
    Installing,
    Freeing,
    /// The work is done, and its commit is becoming durable.
    Ending,
    /// The allocated space could not be freed. No local compaction follows in this term; a later
    /// term frees the space.
    Stuck,
}

/// The reason for a compaction to wait, apart from the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    Not,
    /// The next step of the server.
    Step,
    /// A write.
    Write,
}

/// The progress of a local compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Outcome {
    /// It continues.
    Continues,
    /// It has succeeded.
    Succeeded,
    /// It has failed with this error.
    Failed(Error),
}

/// The local compaction. See the module.
pub(in crate::server) struct LocalCompaction<'m> {
    run_blocks: u64,
    merge: Option<&'m mut Merge<'m>>,
    stage: Stage,
    pause: Pause,
    /// Its index in the request table.
    place: Option<usize>,
    runs_left: u32,
    /// Its quarantined output space.
    taken: OutputSpace,
    /// Blocks to be written.
    writes: Deque<Sealed<'m>, POOL_SMALL>,
    /// Bit mask of the tags in flight.
    tags: u32,
    /// The error of a failed write.
    write_failed: Option<Error>,
    /// Why the compaction was aborted.
    failed: Option<Error>,
    blocks: u64,
}

impl<'m> LocalCompaction<'m> {
    /// The number of I/O tags that it uses, above a base that the server assigns.
    pub(in crate::server) const TAGS: u64 = POOL_SMALL as u64;

    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        volume: &Super,
    ) -> Result<LocalCompaction<'m>, ArenaFull> {
        let mut space = Some(BuildSpace::carve(arena)?);
        let (of, key) = (volume.volume(), volume.fields().name_key);
        let made = arena.slice(1, |_| Merge::new(space.take().expect("one merge"), &of, &key))?;
        let mut merge = made.first_mut();
        // The share of the cache that item blocks keep while nodes need the rest.
        merge.iter_mut().for_each(|merge| merge.set_readahead(limits.cache.frames / 16));
        for block in arena.slice(POOL_SMALL as u32, |_| Block::ZERO)? {
            merge.as_deref_mut().expect("not measuring").give_block(block);
        }
        Ok(LocalCompaction {
            run_blocks: limits.run_blocks,
            merge,
            stage: Stage::Idle,
            pause: Pause::Not,
            place: None,
            runs_left: 0,
            taken: OutputSpace::default(),
            writes: Deque::new(),
            tags: 0,
            write_failed: None,
            failed: None,
            blocks: 0,
        })
    }

    /// Blocks written since the server started.
    pub(in crate::server) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Whether a compaction can begin.
    pub(in crate::server) fn is_idle(&self) -> bool {
        self.stage == Stage::Idle && self.place.is_none()
    }

    /// The input runs, those of the upper level first.
    pub(in crate::server) fn inputs(&self) -> &[Run] {
        match self.stage {
            Stage::Allocating | Stage::Merging | Stage::Installing => {
                self.merge.as_deref().expect("carved").inputs()
            }
            Stage::Idle | Stage::Freeing | Stage::Ending | Stage::Stuck => &[],
        }
    }

    /// Begins to compact the picked runs, as the request at index `place` of the table.
    pub(in crate::server) fn begin(&mut self, place: usize, pick: &Pick, placement: Placement) {
        (self.stage, self.place, self.pause) = (Stage::Allocating, Some(place), Pause::Not);
        (self.write_failed, self.failed) = (None, None);
        self.taken.plan(pick, placement);
        self.merge.as_deref_mut().expect("carved").begin(pick);
    }

    /// Called at the start of a server step. Returns the request's index if it waited for that.
    pub(in crate::server) fn wake(&mut self) -> Option<usize> {
        self.runs_left = RUNS_PER_STEP;
        if self.pause != Pause::Step {
            return None;
        }
        self.pause = Pause::Not;
        self.place
    }

    /// Called at the end of a term. The allocated space stays quarantined for the successor.
    pub(in crate::server) fn reset(&mut self) {
        self.abandon();
        (self.stage, self.pause, self.place) = (Stage::Idle, Pause::Not, None);
        mutant!(StaleTermMemory => return);
        self.taken.clear();
    }

    /// The next write to submit, with a tag relative to `base`.
    pub(in crate::server) fn poll_request(&mut self, base: Tag) -> Option<BlockRequest<'m>> {
        let Sealed { blkno, block } = self.writes.pop_front()?;
        let tag = self.tags.trailing_ones();
        self.tags |= 1 << tag;
        let tag = Tag(base.0 + u64::from(tag));
        Some(BlockRequest { tag, op: BlockOp::Write(blkno, block) })
    }

    /// Handles the completion of a write, which may belong to an earlier term.
    pub(in crate::server) fn handle_completion(&mut self, base: Tag, done: Completion<'m>) {
        self.tags &= !(1 << (done.tag.0 - base.0));
        let BlockOp::Write(blkno, block) = done.op else {
            unreachable!("a compaction only writes")
        };
        self.merge.as_deref_mut().expect("carved").give_block(block);
        match done.result {
            Ok(()) => self.blocks += 1,
            Err(error) => self.write_failed = Some(Error::Io { blkno, error }),
        }
        if self.pause == Pause::Write {
            self.pause = Pause::Step;
        }
    }

    /// The input run that could not be read, if that is what `error` reports.
    pub(in crate::server) fn unreadable_input(&self, error: Error) -> Option<RunId> {
        let (Error::Corrupt { blkno, .. } | Error::Io { blkno, .. }) = error else { return None };
        let holds =
            |run: &&Run| (run.entry.extent().start()..run.entry.extent().end()).contains(&blkno);
        self.merge.as_deref()?.inputs().iter().find(holds).map(Run::id)
    }

    /// The inputs of the last compaction, even if it has ended.
    pub(in crate::server) fn last_inputs(&self) -> &[Run] {
        self.merge.as_deref().expect("carved").inputs()
    }

    /// Whether it has just installed its outputs in the manifest.
    pub(in crate::server) fn has_installed(&self) -> bool {
        self.stage == Stage::Ending && self.failed.is_none()
    }

    /// Called when the commit that the request joined is confirmed, or if it joined none.
    pub(in crate::server) fn on_durable(&mut self) -> Outcome {
        match self.stage {
            Stage::Allocating => {
                let merge = self.merge.as_deref_mut().expect("carved");
                for (run, extent) in self.taken.grants.iter().copied() {
                    merge.give_space(run, extent).expect("capacity was checked");
                }
                self.taken.grants.clear();
                self.stage = Stage::Merging;
                return Outcome::Continues;
            }
            Stage::Ending | Stage::Freeing => self.stage = Stage::Idle,
            Stage::Merging | Stage::Installing | Stage::Idle | Stage::Stuck => {}
        }
        self.place = None;
        self.failed.take().map_or(Outcome::Succeeded, Outcome::Failed)
    }

    /// Runs the next step. The request ends with [`Progress::AlreadyDone`].
    pub(in crate::server) fn run(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
        let advanced = match self.stage {
            Stage::Idle | Stage::Ending | Stage::Stuck => Ok(Progress::AlreadyDone),
            Stage::Allocating => self.take(cx),
            Stage::Merging => self.merge(cx),
            Stage::Installing => self.change(cx),
            Stage::Freeing => self.free_space(cx),
        };
        match advanced {
            Ok(progress) => Ok(progress),
            Err(Stop::Wait(wait)) => Err(Stop::Wait(wait).into()),
            Err(Stop::Fail(error)) => {
                cx.store.cache.record_failure(&error);
                Ok(self.abort(error))
            }
        }
    }

    fn abort(&mut self, error: Error) -> Progress {
        if self.stage == Stage::Freeing {
            self.stage = Stage::Stuck;
            return Progress::AlreadyDone;
        }
        (self.stage, self.failed) = (Stage::Freeing, Some(error));
        self.abandon();
        Progress::More
    }

    /// Discards the merge state. Buffers with I/O in flight are returned on completion.
    fn abandon(&mut self) {
        self.taken.grants.clear();
        let Some(merge) = self.merge.as_deref_mut() else { return };
        merge.abandon();
        while let Some(sealed) = self.writes.pop_front() {
            merge.give_block(sealed.block);
        }
    }

    fn is_writing(&self) -> bool {
        self.tags != 0 || !self.writes.is_empty()
    }

    fn wait_for_write(&mut self) -> Progress {
        self.pause = Pause::Write;
        Progress::Parked
    }

    fn take(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        let inputs = self.merge.as_deref().expect("carved").inputs().len();
        let holder = Holder::Leader(cx.store.term().round());
        let enough = self.taken.take(holder, inputs, self.run_blocks, cx)?;
        Ok(if enough { Progress::Done } else { Progress::More })
    }

    fn merge(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        if let Some(error) = self.write_failed {
            return Err(error.into());
        }
        let merge = self.merge.as_deref_mut().expect("carved");
        match merge.step(ITEMS_PER_RUN, &mut cx.store.cache, cx.pins)? {
            Merged::Step => {
                self.runs_left = self.runs_left.saturating_sub(1);
                if self.runs_left > 0 {
                    return Ok(Progress::More);
                }
                self.pause = Pause::Step;
                Ok(Progress::Parked)
            }
            Merged::Write => {
                let sealed = merge.poll_write().expect("the merge reported a write");
                self.writes.push_back(sealed).expect("the queue holds every buffer");
                Ok(Progress::More)
            }
            Merged::Block if self.is_writing() => Ok(self.wait_for_write()),
            Merged::Block => unreachable!("a merge has enough buffers to progress"),
            Merged::Space => {
                self.taken.want_more(self.run_blocks);
                self.stage = Stage::Allocating;
                Ok(Progress::More)
            }
            Merged::Change if self.is_writing() => Ok(self.wait_for_write()),
            Merged::Change => {
                self.stage = Stage::Installing;
                Ok(Progress::More)
            }
        }
    }

    /// Replaces the inputs with the outputs in the manifest.
    fn change(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        if let Some(error) = self.write_failed {
            return Err(error.into());
        }
        let merge = self.merge.as_deref().expect("carved");
        let change = merge.change();
        let inputs = change.remove.iter().map(|run| run.entry.extent());
        let mut left: Vec<Extent, LIST_MAX> = inputs.chain(merge.unused()).collect();
        left.sort_unstable_by_key(|extent| extent.start());
        mutant!(RewriteChangesOrder
            if matches!((change.remove, change.add), ([old], [new]) if old.level == new.level) =>
            let change = Change { add: &[Run { level: 0, order: !0, ..change.add[0] }], ..change }
        );
        mutant!(InputsFreedEarly => let change = Change { remove: &[], add: &[] });
        end_compaction(&change, Holder::Leader(cx.store.term().round()), &left, cx)?;
        self.taken.clear();
        self.stage = Stage::Ending;
        Ok(Progress::Done)
    }

    /// Frees the allocated space once no write to it is in flight.
    fn free_space(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        if self.is_writing() {
            return Ok(self.wait_for_write());
        }
        if self.taken.extents.is_empty() {
            self.stage = Stage::Idle;
            return Ok(Progress::AlreadyDone);
        }
        let nothing = Change { remove: &[], add: &[] };
        end_compaction(&nothing, Holder::Leader(cx.store.term().round()), &self.taken.extents, cx)?;
        self.taken.clear();
        self.stage = Stage::Ending;
        Ok(Progress::Done)
    }
}
