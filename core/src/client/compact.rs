//! Remote compaction: the client merges runs that the leader has picked.
//!
//! ```text
//!        valid request                    all writes done            flushed
//! Idle ----------------------> Merging -------------------> Flushing -------> Done(runs)
//!  ^                              | error                      |  error         |
//!  |                              v                            v                |
//!  |                           Failing --- writes done ----> Done(error) -------+
//!  |                                                                            |
//!  +----------------------------- acknowledged ---------------------------------+
//!
//! On a new leader or an unmount, from any stage:
//!    --> Cancelling --- in-flight I/O has completed ---> Idle
//! ```
//!
//! # Invariants
//!
//! * A request is validated before any work starts. No request causes a panic, and only blocks that
//!   it assigns to new runs are written.
//! * Success is reported after all writes have completed and been flushed, an error after all
//!   writes have completed. After either report, the compaction writes nothing more.
//! * Each compaction has one result, reported only to the leader that requested it. A new leader is
//!   notified once that no earlier compaction is in flight, and requests none before that.
//! * A compaction waits only for the device and for its own memory, never for a lock, a transaction
//!   or the item cache: it reads immutable runs from the device, or copies their cached blocks.
//!
//! # Impact on other work
//!
//! The compactor has its own cache and memory. A [`step`](Compactor::step) merges at most
//! [`ITEMS_PER_STEP`] items, and at most [`IN_FLIGHT_MAX`] block requests are in flight. The mount
//! submits them only when no other component has a request to submit. A job holds its output until
//! it has no buffer left, and then writes those adjacent blocks together.

use crate::arena::{Arena, ArenaFull};
use crate::block::{self, Cache, Pins, RequestId};
use crate::error::{Corruption, Stop, Wait};
use crate::format::bad_block::BadBlock;
use crate::format::extent::Extent;
use crate::format::records::{ManifestEntry, ManifestKey};
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    AT_ONCE_MAX, COMPACT_CHANGE_MAX, COMPACT_INPUTS_MAX, COMPACT_LOWERS_MAX, COMPACT_UPPERS_MAX,
    Compact, CompactReady, Compacted, OUTPUTS_MAX, RunRecord,
};
use crate::format::{Block, RunId};
use crate::lsm::build::{BuildSpace, Sealed};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::merge::{Merge, PINS_PER_MERGE, POOL_MAX, POOL_SMALL, Progress};
use crate::lsm::picker::{LOWERS_MAX, Pick, UPPERS_DOWN_MAX, UPPERS_MAX};
use crate::node::More;
use core::fmt;
use heapless::{Deque, Vec};
use outrider_hal::{BlockOp, BlockRequest, Completion, Tag};
use zerocopy::FromZeros;

/// Items merged per step, across all compactions.
pub const ITEMS_PER_STEP: u32 = 256;
/// Maximum block requests in flight, across all compactions. The platform merges them into a few
/// transfers.
pub const IN_FLIGHT_MAX: u32 = 128;
/// Items that one job merges before the next gets its turn.
const ITEMS_PER_RUN: u32 = 64;
/// Tags per compaction: one for each write, then one for the flush.
const TAGS_PER_JOB: u64 = POOL_MAX as u64 + 1;

const _: () = assert!(POOL_MAX < u128::BITS as usize);
// Every choice of the picker fits a request.
const _: () = assert!(COMPACT_UPPERS_MAX == UPPERS_MAX && COMPACT_LOWERS_MAX == LOWERS_MAX);
const _: () = assert!(COMPACT_INPUTS_MAX >= UPPERS_MAX && COMPACT_CHANGE_MAX == CHANGE_MAX);
const _: () = assert!(COMPACT_INPUTS_MAX >= UPPERS_DOWN_MAX + LOWERS_MAX);

/// Limits on remote compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactLimits {
    /// Concurrent compactions, at most [`AT_ONCE_MAX`]. 0 disables remote compaction.
    pub at_once: u8,
    /// Size of the block cache that all compactions share, in blocks.
    pub frames: u32,
}

/// An invalid compaction limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactLimitsError {
    /// `at_once` exceeds [`AT_ONCE_MAX`].
    AtOnce,
    /// `frames` is too small for one compaction, or too large to index.
    Frames,
}

impl fmt::Display for CompactLimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CompactLimitsError::AtOnce => "compaction: concurrency exceeds the protocol's maximum",
            CompactLimitsError::Frames => "compaction: cache size is out of range",
        })
    }
}

impl CompactLimits {
    /// Checks that a compaction can always finish under these limits.
    pub fn validate(&self) -> Result<(), CompactLimitsError> {
        if self.at_once > AT_ONCE_MAX {
            return Err(CompactLimitsError::AtOnce);
        }
        self.cache().validate().map_err(|_| CompactLimitsError::Frames)
    }

    /// The output buffers of each compaction, which grow with the cache.
    fn buffers(&self) -> usize {
        (self.frames as usize / 8).clamp(POOL_SMALL, POOL_MAX)
    }

    /// Limits of the read-only block cache.
    fn cache(&self) -> block::Limits {
        block::Limits {
            frames: self.frames,
            dirty: 0,
            pins: PINS_PER_MERGE,
            creates: 0,
            requests: u32::from(self.at_once).max(1),
            fresh: 0,
            freed: 0,
        }
    }
}

/// Compaction statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Compactions started.
    pub begun: u64,
    /// Compactions whose success was reported and acknowledged.
    pub done: u64,
    /// Compactions whose failure was reported and acknowledged.
    pub failed: u64,
    /// Compactions cancelled by a new leader or an unmount.
    pub dropped: u64,
    /// Requests refused.
    pub refused: u64,
    /// Blocks written.
    pub blocks: u64,
}

/// The stage of a job; see the module's diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    Merging,
    /// The flush is in flight, or has yet to be submitted.
    Flushing {
        submitted: bool,
    },
    Failing(ErrorCode),
    Cancelling,
    Done(Option<ErrorCode>),
}

/// The event that a merging job waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pause {
    None,
    /// Block reads.
    Cache,
    /// A write.
    Write,
}

struct Job<'m> {
    request: RequestId,
    pins: Pins<'m>,
    merge: Merge<'m>,
    stage: Stage,
    pause: Pause,
    /// The compaction's number.
    id: u64,
    writes: Deque<Sealed<'m>, POOL_MAX>,
    /// All of `writes` are to be submitted.
    is_write_due: bool,
    /// Bitmap of the tags of in-flight writes.
    tags: u128,
    /// The job has issued a write.
    written: bool,
    /// A failed flush may have lost some of its writes.
    writes_suspect: bool,
}

/// Progress of the `CompactReady` handshake with this term's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    /// Not sent: earlier compactions are still being cancelled, or there is no leader.
    Due,
    /// Sent, but not yet acknowledged.
    Sent,
    /// Acknowledged.
    Acknowledged,
}

/// The client's compaction jobs, with their cache and memory.
pub struct Compactor<'m> {
    limits: CompactLimits,
    volume_blocks: u64,
    cache: Cache<'m>,
    jobs: &'m mut [Job<'m>],
    in_flight: u32,
    readiness: Readiness,
    /// The job whose result has been sent but not acknowledged.
    reported: Option<usize>,
    /// No further compaction is accepted.
    closed: bool,
    /// None is accepted for now.
    is_paused: bool,
    records: &'m mut [RunRecord],
    counters: Counters,
}

impl<'m> Compactor<'m> {
    /// Upper bound on its block request tags. A node with other tag ranges adds an offset.
    pub const TAGS: u64 = Cache::TAGS + AT_ONCE_MAX as u64 * TAGS_PER_JOB;

    /// Allocates the compactor from the arena. The limits must be valid.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &CompactLimits,
        volume: &Super,
    ) -> Result<Compactor<'m>, ArenaFull> {
        assert!(limits.validate().is_ok(), "the node has validated the limits");
        let cache = limits.cache();
        let at_once = u32::from(limits.at_once);
        let mut parts = Vec::<_, { AT_ONCE_MAX as usize }>::new();
        for _ in 0..at_once {
            let carved = (Pins::carve(arena, &cache)?, BuildSpace::carve(arena)?);
            parts.push(carved).map_err(drop).expect("at most AT_ONCE_MAX jobs");
        }
        let blocks = arena.slice(at_once * limits.buffers() as u32, |_| Block::ZERO)?;
        let mut blocks = blocks.iter_mut();
        let (of, key) = (volume.volume(), volume.fields().name_key);
        let jobs = arena.slice(at_once, |index| {
            let (pins, space) = parts.pop().expect("one part per job");
            let mut merge = Merge::new(space, &of, &key);
            merge.set_readahead((limits.frames - PINS_PER_MERGE) / at_once);
            blocks.by_ref().take(limits.buffers()).for_each(|block| merge.give_block(block));
            Job {
                request: RequestId { index, generation: 0 },
                pins,
                merge,
                stage: Stage::Idle,
                pause: Pause::None,
                id: 0,
                writes: Deque::new(),
                is_write_due: false,
                tags: 0,
                written: false,
                writes_suspect: false,
            }
        })?;
        Ok(Compactor {
            limits: *limits,
            volume_blocks: volume.blocks(),
            cache: Cache::carve(arena, &cache, volume.volume())?,
            jobs,
            in_flight: 0,
            readiness: Readiness::Due,
            reported: None,
            closed: false,
            is_paused: false,
            records: arena
                .slice(OUTPUTS_MAX as u32, |_| RunRecord::new(&ManifestEntry::new_zeroed()))?,
            counters: Counters::default(),
        })
    }

    /// Changes the size against which compactions are checked.
    pub fn set_volume_blocks(&mut self, blocks: u64) {
        self.volume_blocks = blocks;
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Handles a failed flush from any component. Earlier writes may be lost even if the next flush
    /// succeeds. Their buffers have been reused, so the affected compactions fail.
    pub fn handle_failed_flush(&mut self) {
        self.jobs.iter_mut().for_each(|job| job.writes_suspect |= job.written);
    }

    /// Whether no job is active. Reads of cancelled jobs may still be in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.jobs.iter().all(|job| job.stage == Stage::Idle)
    }

    /// Handles a session with a new leader, which knows no earlier request: cancels all jobs.
    pub fn handle_new_leader(&mut self) {
        self.cancel_all();
        (self.readiness, self.reported) = (Readiness::Due, None);
    }

    /// Cancels all jobs and refuses new ones, at unmount or eviction.
    pub fn close(&mut self) {
        self.cancel_all();
        self.closed = true;
    }

    /// Refuses new jobs and fails those that are merging, or accepts jobs again.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        for job in self.jobs.iter_mut().filter(|job| is_paused && job.stage == Stage::Merging) {
            job.fail(ErrorCode::Busy, &mut self.cache);
        }
    }

    /// Whether the leader has acknowledged `CompactReady`.
    #[must_use]
    pub fn is_announced(&self) -> bool {
        self.readiness == Readiness::Acknowledged
    }

    /// Takes over a predecessor's `CompactReady`. A second one could cross a request: the leader
    /// would free that job's space while the job writes to it.
    pub fn assume_announced(&mut self) {
        self.readiness = Readiness::Acknowledged;
    }

    fn cancel_all(&mut self) {
        for job in self.jobs.iter_mut().filter(|job| job.stage != Stage::Idle) {
            if job.stage != Stage::Cancelling {
                self.counters.dropped += 1;
                job.abandon(&mut self.cache);
            }
            let flushing = matches!(job.stage, Stage::Flushing { submitted: true });
            job.stage = Stage::Cancelling;
            // A cancelled job's flush may complete late. Until then it counts as a write.
            job.tags |= if flushing { 1 << POOL_MAX } else { 0 };
            job.end_if_drained();
        }
    }

    /// Starts the requested compaction. Fails with [`ErrorCode::Busy`] or [`ErrorCode::Stopping`]
    /// if this client cannot run it now, and with [`ErrorCode::Invalid`] if no client could.
    pub fn handle_compact(&mut self, compact: &Compact<'_>) -> Result<(), ErrorCode> {
        let begun = self.begin(compact);
        match begun {
            Ok(()) => self.counters.begun += 1,
            Err(_) => self.counters.refused += 1,
        }
        begun
    }

    fn begin(&mut self, compact: &Compact<'_>) -> Result<(), ErrorCode> {
        if self.closed {
            return Err(ErrorCode::Stopping);
        }
        if self.is_paused {
            return Err(ErrorCode::Busy);
        }
        if self.readiness == Readiness::Due || self.jobs.iter().any(|job| job.id == compact.id) {
            return Err(ErrorCode::Busy);
        }
        let job = self.jobs.iter_mut().find(|job| job.stage == Stage::Idle);
        let job = job.ok_or(ErrorCode::Busy)?;
        let pick = parse_pick(compact, self.volume_blocks).map_err(|_| ErrorCode::Invalid)?;
        check_spaces(compact, &pick, self.volume_blocks).map_err(|_| ErrorCode::Invalid)?;
        job.merge.begin(&pick);
        for (run, extent) in compact.spaces() {
            job.merge.give_space(run, extent).expect("at most CHANGE_MAX outputs");
        }
        job.request.generation = job.request.generation.wrapping_add(1);
        job.pins.begin(job.request);
        (job.stage, job.pause, job.id) = (Stage::Merging, Pause::None, compact.id);
        (job.written, job.writes_suspect) = (false, false);
        Ok(())
    }

    /// Advances all runnable jobs.
    pub fn step(&mut self) -> More {
        while let Some(RequestId { index, generation }) = self.cache.poll_wake() {
            let job = &mut self.jobs[index as usize];
            if job.request.generation == generation && job.pause == Pause::Cache {
                job.pause = Pause::None;
            }
        }
        let mut left = ITEMS_PER_STEP;
        while left > 0 {
            let mut ran = false;
            for job in self.jobs.iter_mut().filter(|job| job.is_runnable()) {
                (ran, left) = (true, left.saturating_sub(ITEMS_PER_RUN));
                job.run(&mut self.cache);
            }
            if !ran {
                return More::No;
            }
        }
        More::Yes
    }

    /// Completes the queued reads of blocks that are in `cache`. Returns whether there was one.
    pub(super) fn read_from(&mut self, cache: &Cache<'_>) -> bool {
        self.cache.read_from(cache)
    }

    /// The next request to submit.
    pub fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let of_jobs = self.jobs.iter_mut().enumerate().find_map(|(index, job)| {
            let (tag, op) = job.poll_request()?;
            let base = Cache::TAGS + index as u64 * TAGS_PER_JOB;
            Some(BlockRequest { tag: Tag(base + u64::from(tag)), op })
        });
        let request = of_jobs.or_else(|| self.cache.poll_transfer())?;
        self.in_flight += 1;
        Some(request)
    }

    /// Handles the completion of one of its block requests.
    pub fn handle_completion(&mut self, done: Completion<'m>) {
        self.in_flight -= 1;
        let Some(tag) = done.tag.0.checked_sub(Cache::TAGS) else {
            return self.cache.handle_completion(done);
        };
        let job = &mut self.jobs[(tag / TAGS_PER_JOB) as usize];
        let failed = done.result.is_err();
        match done.op {
            BlockOp::Write(_, block) => {
                job.merge.give_block(block);
                job.tags &= !(1 << (tag % TAGS_PER_JOB));
                self.counters.blocks += u64::from(!failed);
            }
            BlockOp::Flush if job.stage == Stage::Cancelling => job.tags &= !(1 << POOL_MAX),
            BlockOp::Flush if !failed && !job.writes_suspect => job.stage = Stage::Done(None),
            BlockOp::Flush => job.stage = Stage::Done(Some(ErrorCode::Io)),
            BlockOp::Read(..) | BlockOp::Discard(..) => unreachable!("a job only writes"),
        }
        if job.pause == Pause::Write {
            job.pause = Pause::None;
        }
        if failed && job.stage == Stage::Merging {
            job.fail(ErrorCode::Io, &mut self.cache);
        }
        job.end_if_drained();
    }

    /// The next block of an input whose read has failed. The run may have left the manifest.
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.cache.poll_bad_block()
    }

    /// The `CompactReady` message, if it is due. The leader requests nothing before it.
    #[must_use]
    pub fn ready(&self) -> Option<CompactReady> {
        let due = self.readiness == Readiness::Due && !self.closed && self.limits.at_once > 0;
        (due && self.is_idle()).then_some(CompactReady { at_once: self.limits.at_once })
    }

    /// Records that `CompactReady` was sent.
    pub fn handle_ready_sent(&mut self) {
        self.readiness = Readiness::Sent;
    }

    /// Handles the reply to `CompactReady`. After an error it is sent again.
    pub fn handle_ready_answered(&mut self, error: Option<ErrorCode>) {
        if self.readiness == Readiness::Sent {
            self.readiness = if error.is_some() { Readiness::Due } else { Readiness::Acknowledged };
        }
    }

    /// Whether a result is ready to be sent.
    #[must_use]
    pub fn has_result(&self) -> bool {
        self.reported.is_none() && self.jobs.iter().any(|job| matches!(job.stage, Stage::Done(_)))
    }

    /// The next result to send. Only one is outstanding at a time.
    pub fn result(&mut self) -> Option<Compacted<'_>> {
        if self.reported.is_some() {
            return None;
        }
        let done = self.jobs.iter().find(|job| matches!(job.stage, Stage::Done(_)))?;
        if let Stage::Done(Some(error)) = done.stage {
            return Some(Compacted::failed(done.id, error));
        }
        let made = done.merge.change().add;
        for (record, run) in self.records.iter_mut().zip(made) {
            *record = RunRecord::new(&run.entry);
        }
        let made = self.records.get(..made.len());
        Some(Compacted::new(done.id, made.expect("at most OUTPUTS_MAX runs")).expect("sorted"))
    }

    /// Records that the session has queued the result. It resends it while this leader lasts.
    pub fn handle_result_sent(&mut self) {
        self.reported = self.jobs.iter().position(|job| matches!(job.stage, Stage::Done(_)));
    }

    /// Handles the reply to a result. After [`ErrorCode::Busy`] the result is sent again; any other
    /// reply ends the job.
    pub fn handle_result_answered(&mut self, error: Option<ErrorCode>) {
        let Some(job) = self.reported.take().map(|at| &mut self.jobs[at]) else { return };
        if error == Some(ErrorCode::Busy) {
            return;
        }
        match job.stage {
            Stage::Done(None) => self.counters.done += 1,
            Stage::Done(Some(_)) => self.counters.failed += 1,
            Stage::Idle
            | Stage::Merging
            | Stage::Flushing { .. }
            | Stage::Failing(_)
            | Stage::Cancelling => return,
        }
        job.end();
    }
}

impl<'m> Job<'m> {
    fn is_runnable(&self) -> bool {
        self.stage == Stage::Merging && self.pause == Pause::None
    }

    fn is_writing(&self) -> bool {
        self.tags != 0 || !self.writes.is_empty()
    }

    fn run(&mut self, cache: &mut Cache<'m>) {
        let progress = match self.merge.step(ITEMS_PER_RUN, cache, &mut self.pins) {
            Ok(progress) => progress,
            Err(Stop::Wait(Wait::Again)) => return,
            Err(Stop::Wait(Wait::Block(_) | Wait::Frame)) => {
                self.pause = Pause::Cache;
                return;
            }
            Err(Stop::Wait(Wait::Commit)) => unreachable!("the cache is read-only"),
            Err(Stop::Fail(error)) => {
                cache.record_failure(&error);
                return self.fail(error.into(), cache);
            }
        };
        cache.release(&mut self.pins);
        self.pins.begin(self.request);
        match progress {
            Progress::Step => {}
            Progress::Write => {
                let sealed = self.merge.poll_write().expect("the merge reported a write");
                self.writes.push_back(sealed).map_err(drop).expect("at most POOL_MAX writes");
                self.written = true;
            }
            Progress::Block | Progress::Change if self.is_writing() => {
                (self.pause, self.is_write_due) = (Pause::Write, !self.writes.is_empty());
            }
            Progress::Block => unreachable!("an idle merge has enough blocks"),
            Progress::Space => self.fail(ErrorCode::NoSpace, cache),
            Progress::Change if self.written => self.stage = Stage::Flushing { submitted: false },
            Progress::Change => self.stage = Stage::Done(None),
        }
    }

    /// Fails the job. Its in-flight I/O still has to complete.
    fn fail(&mut self, error: ErrorCode, cache: &mut Cache<'m>) {
        self.abandon(cache);
        self.stage = Stage::Failing(error);
        self.end_if_drained();
    }

    fn abandon(&mut self, cache: &mut Cache<'m>) {
        if self.stage == Stage::Merging {
            cache.release(&mut self.pins);
        }
        self.merge.abandon();
        while let Some(sealed) = self.writes.pop_front() {
            self.merge.give_block(sealed.block);
        }
    }

    /// Ends a failing or cancelled job once it has no I/O in flight.
    fn end_if_drained(&mut self) {
        match self.stage {
            Stage::Failing(error) if self.tags == 0 => self.stage = Stage::Done(Some(error)),
            Stage::Cancelling if self.tags == 0 => self.end(),
            Stage::Idle
            | Stage::Merging
            | Stage::Flushing { .. }
            | Stage::Failing(_)
            | Stage::Cancelling
            | Stage::Done(_) => {}
        }
    }

    fn end(&mut self) {
        self.merge.abandon();
        (self.stage, self.id) = (Stage::Idle, 0);
    }

    fn poll_request(&mut self) -> Option<(u32, BlockOp<'m>)> {
        if let Stage::Flushing { submitted: submitted @ false } = &mut self.stage {
            *submitted = true;
            return Some((POOL_MAX as u32, BlockOp::Flush));
        }
        if !self.is_write_due {
            return None;
        }
        let Sealed { blkno, block } = self.writes.pop_front()?;
        self.is_write_due = !self.writes.is_empty();
        let tag = self.tags.trailing_ones();
        self.tags |= 1 << tag;
        Some((tag, BlockOp::Write(blkno, block)))
    }
}

/// Parses and validates the inputs of a request.
fn parse_pick(compact: &Compact<'_>, volume_blocks: u64) -> Result<Pick, Corruption> {
    let run = |level: u8, (order, entry): (u64, &ManifestEntry)| {
        let (first, _) = entry.range().ok_or(Corruption::Order)?;
        let key = ManifestKey { level, first, order: order.into() };
        Run::parse(&key, entry, volume_blocks)
    };
    let uppers = compact.uppers().map(|upper| run(compact.level(), upper));
    let lowers = compact.lowers().map(|lower| run(compact.target, lower));
    let pick = Pick {
        uppers: uppers.collect::<Result<_, _>>()?,
        lowers: lowers.collect::<Result<_, _>>()?,
        target: compact.target,
        tail_after: compact.tail_after,
        drop_tombstones: compact.drop_tombstones,
    };
    pick.check()?;
    Ok(pick)
}

/// Checks that the output extents lie within the volume and overlap neither each other nor an
/// input.
fn check_spaces(compact: &Compact<'_>, pick: &Pick, volume_blocks: u64) -> Result<(), Corruption> {
    let mut taken: Vec<Extent, CHANGE_MAX> = pick.runs().map(|run| run.entry.extent()).collect();
    let mut runs: Vec<RunId, CHANGE_MAX> = pick.runs().map(Run::id).collect();
    for (run, extent) in compact.spaces() {
        if extent.len() > SEGMENT_BLOCKS || !extent.is_inside(volume_blocks) || runs.contains(&run)
        {
            return Err(Corruption::Bounds);
        }
        runs.push(run).map_err(|_| Corruption::Bounds)?;
        taken.push(extent).map_err(|_| Corruption::Bounds)?;
    }
    taken.sort_unstable_by_key(Extent::start);
    match taken.is_sorted_by(|a, b| a.end() <= b.start()) {
        true => Ok(()),
        false => Err(Corruption::Mismatch),
    }
}

#[cfg(test)]
mod tests;
