//! The compaction planner: picks the next compaction, and tracks those in progress.
//!
//! ```text
//!            is due             picked, for a client             enough      durable
//!   Resting ----------> Choosing -----------------> Lending ----------> Lent ---------> Resting
//!      ^                 |  |  |                      | no space              sends the request
//!      |    nothing      |  |  | for the server       v
//!      +-----------------+  |  +-------> Chosen ---> Resting: the local compaction begins
//!      |     durable        | trivial move
//!      +------------------ Moving
//! ```
//!
//! # Triggers
//!
//! A compaction is due when a level has too many runs, when an [idle](super::idle) volume has
//! enough deleted data, or when a loan finds no space (see [`reclaim`](super::reclaim)). The
//! rewrite of a run with a bad block takes precedence over these, and is always local.
//!
//! The picker's purge of tombstones takes turns with the levels. It pauses while snapshots exist
//! and space is tight, because they would keep its inputs.
//!
//! # Invariants
//!
//! * No two compactions share an input: the inputs of running and starting jobs are busy. A picked
//!   run stays in the manifest until its own compaction removes it.
//! * A failed compaction is retried after a delay, by another client if there is one. Each
//!   consecutive failure doubles the time for which that client gets no request.
//! * After a client's read or write error the server retries locally, to learn whether the client
//!   or a run is at fault. A run that the server fails to read [`TRIES`] times, or that has a lost
//!   block, counts as *corrupt* until that block is found valid: it is not an input, and the
//!   [picker](crate::lsm::picker) works around it. A busy run is never moved as a corrupt one.
//! * Only the transactions throttled by [`Planner::throttles_writes`] wait for a compaction. Large
//!   ones are also slowed by [`Planner::backlog_delay`], but never for more than a second.

use super::budget::{Placement, SpaceBudget};
use super::delays::{
    BACKLOG_DELAY_MAX, BACKLOG_DELAY_PER_RUN, COMPACTION_RETRY_DELAY, PICKER_POLL_INTERVAL,
};
use super::idle::IdleSchedule;
use super::job::Job;
use super::reclaim::Reclaim;
use super::remote::Space;
use super::rewrite::RunRef;
use super::space::{Holder, OutputSpace};
use crate::arena::{Arena, ArenaFull};
use crate::error::{Error, Stop};
use crate::format::root::LEVELS;
use crate::format::wire::message::RUNS_MAX;
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{Manifest, Run};
use crate::lsm::picker::{
    Bounds, LOWERS_MAX, Pick, PickProgress, Picker, PickerInput, Policy, UPPERS_MAX, move_down,
};
use crate::mutant;
use crate::node::Next;
use crate::server::clients::members::Members;
use crate::server::counters::CompactionCounters;
use crate::server::limits::ServerLimits;
use crate::server::request::{Context, Halt, Progress};
use crate::store::Store;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Maximum number of concurrent remote compactions.
const JOBS_MAX: usize = 8;
/// Maximum number of input runs of all compactions, remote and local.
const BUSY_MAX: usize = (JOBS_MAX + 1) * (UPPERS_MAX + LOWERS_MAX);
/// Manifest entries examined in one attempt.
const PICKER_STEPS: u32 = 16;
/// The delay of a pick that waits only for the server's next steps.
const PICK_DELAY: Duration = Duration::from_millis(1);
/// Level 0 has a backlog when it has more runs than its limit divided by this: 64 by default.
const BACKLOG_DIVISOR: u64 = 16;
/// Failed local reads after which a run counts as corrupt.
const TRIES: u8 = 3;
/// Capacity of the list of unreadable runs. On overflow the oldest is dropped, until it fails
/// again.
const UNREADABLE_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Resting,
    Starting,
    Choosing,
    Moving,
    /// Picked for a local compaction.
    Chosen,
    Lending,
    Lent,
    /// The work is done, and its commit is becoming durable.
    Ending,
    /// Space is too tight for a remote compaction.
    Declined,
    /// The picker found nothing.
    Idle,
    Failed(Error),
}

/// The reason for a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Trigger {
    /// Some level has too many runs.
    Levels,
    /// Tombstones may have accumulated.
    Purge,
    /// The volume is idle: drop deleted items, with this ratio.
    Idle(u64),
    /// Space is needed: drop deleted items at once, with this ratio.
    Reclaim(u64),
    /// This run has a bad block whose contents are recoverable.
    Rewrite(RunRef),
}

/// The node that runs the compaction being picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Executor {
    Server,
    Client(ClientId, u8),
}

/// The action that follows when the planner has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Planned {
    Nothing,
    /// Begin the local compaction.
    Begin,
    /// Send the request to this client, with the space lent for this job slot.
    Ask(ClientId, u8),
}

/// A run that a local compaction failed to read, and the number of failures.
#[derive(Debug, Clone, Copy)]
struct UnreadableRun {
    run: RunId,
    tries: u8,
}

/// The compaction planner. See the module.
pub(in crate::server) struct Planner<'m> {
    policy: Policy,
    level_0_max: u64,
    run_blocks: u64,
    picker: Option<&'m mut Picker>,
    stage: Stage,
    /// Its index in the request table.
    place: Option<usize>,
    /// The reason for the current pick. Between picks, it tells whose turn it was last.
    trigger: Trigger,
    executor: Executor,
    /// The client that it lends to was removed, or has reset its compaction state.
    is_cancelled: bool,
    /// The id of the job for which space is being lent.
    pub(in crate::server) id: u64,
    pub(in crate::server) taken: OutputSpace,
    pub(in crate::server) jobs: &'m mut [Job],
    unreadable: Vec<UnreadableRun, UNREADABLE_MAX>,
    not_before: Option<Instant>,
    /// `not_before` was set because of a failure.
    is_failing: bool,
    /// The last failure was for lack of space.
    lacked_space: bool,
    /// The free blocks when the last pick began, if deletes were waiting for space; otherwise 0.
    urgent_free: u64,
    /// When the last pick began, only the server had enough space to compact.
    pub(in crate::server) is_tight: bool,
    /// The placement of the picked compaction's outputs.
    pub(in crate::server) placement: Placement,
    pub(in crate::server) reclaim: Reclaim,
    /// An executor is available.
    pub(in crate::server) has_executor: bool,
    pub(in crate::server) last_asked: ClientId,
    pub(in crate::server) idle: IdleSchedule,
    pub(in crate::server) counters: CompactionCounters,
}

impl<'m> Planner<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<Planner<'m>, ArenaFull> {
        Ok(Planner {
            policy: limits.compaction,
            level_0_max: limits.level_0_max,
            run_blocks: limits.run_blocks,
            picker: arena.slice(1, |_| Picker::new(limits.compaction))?.first_mut(),
            stage: Stage::Resting,
            place: None,
            trigger: Trigger::Levels,
            executor: Executor::Server,
            is_cancelled: false,
            id: 0,
            taken: OutputSpace::default(),
            jobs: arena.slice(JOBS_MAX as u32, |_| Job::NONE)?,
            unreadable: Vec::new(),
            not_before: None,
            is_failing: false,
            lacked_space: false,
            urgent_free: 0,
            is_tight: false,
            placement: Placement::default(),
            reclaim: Reclaim::default(),
            has_executor: true,
            last_asked: ClientId(0),
            idle: IdleSchedule::NEW,
            counters: CompactionCounters::default(),
        })
    }

    pub(in crate::server) fn counters(&self) -> CompactionCounters {
        self.counters
    }

    /// Called at the end of a term. Lent space stays recorded for the successor.
    pub(in crate::server) fn reset(&mut self) {
        self.counters.dropped += self.jobs.iter().filter(|job| job.pick.is_some()).count() as u64;
        self.jobs.iter_mut().for_each(|job| job.pick = None);
        (self.stage, self.place, self.is_cancelled) = (Stage::Resting, None, false);
        (self.not_before, self.is_failing, self.lacked_space) = (None, false, false);
        (self.has_executor, self.idle) = (true, IdleSchedule::NEW);
        (self.is_tight, self.reclaim) = (false, Reclaim::default());
        self.unreadable.clear();
        self.picker.as_deref_mut().expect("carved").abandon_purge();
    }

    /// The inputs of all compactions, with `own` those of the local one; and the number of upper
    /// inputs in each level.
    fn busy(&self, own: &[Run]) -> (Vec<RunId, BUSY_MAX>, [u64; LEVELS]) {
        let (mut busy, mut pending) = (Vec::new(), [0; LEVELS]);
        let mut add = |run: &Run, on_top: bool| {
            busy.push(run.id()).expect("BUSY_MAX covers all inputs");
            pending[usize::from(run.level)] += u64::from(on_top);
        };
        for picked in self.jobs.iter().filter_map(|job| job.pick.as_ref()) {
            picked.uppers.iter().for_each(|run| add(run, true));
            picked.lowers.iter().for_each(|run| add(run, false));
        }
        let level = own.first().map(|run| run.level);
        own.iter().for_each(|run| add(run, Some(run.level) == level));
        (busy, pending)
    }

    /// The reason for which a compaction is due now, or else when to ask again.
    pub(in crate::server) fn due(
        &mut self,
        now: Instant,
        store: &Store<'_>,
        own: &[Run],
    ) -> Result<Trigger, Next> {
        // Waiting deletes end the pause after a lack of space, if a merge has more room now.
        let has_more_room = self.is_failing
            && self.lacked_space
            && self.reclaim.is_urgent()
            && store.trees.free.free_blocks() > self.urgent_free;
        self.not_before = self.not_before.filter(|at| *at > now && !has_more_room);
        self.is_failing &= self.not_before.is_some();
        if self.place.is_some() || self.not_before.is_some() {
            return Err(self.not_before.into());
        }
        let mut level_runs = store.trees.level_runs;
        // Only durable runs can be compacted, so the others must not count towards the trigger.
        let durable = store.root().map_or(0, |root| root.fields().level_runs[0].get());
        level_runs[0] = level_runs[0].min(durable);
        let is_wanted = self.is_wanted(&level_runs, own);
        if !(is_wanted && self.trigger == Trigger::Purge) && self.is_purge_due(store, own) {
            return Ok(Trigger::Purge);
        }
        if is_wanted {
            return Ok(Trigger::Levels);
        }
        let idle = self.idle.due(now).map(Trigger::Idle);
        let aim = self.reclaim.ratio().map(Trigger::Reclaim).or(idle);
        let aim = aim.ok_or(Next::from(self.idle.poll_timeout()))?;
        if self.is_active() || !own.is_empty() {
            return Err(self.postpone(now));
        }
        Ok(aim)
    }

    fn is_purge_due(&self, store: &Store<'_>, own: &[Run]) -> bool {
        let picker = self.picker.as_deref().expect("carved");
        picker.is_purge_due(|run| self.busy(own).0.contains(&run))
            && self.reclaim.ratio().is_none()
            && !(self.is_tight && store.floors().snapshots() > 0)
    }

    /// Postpones a due compaction that cannot begin now.
    pub(in crate::server) fn postpone(&mut self, now: Instant) -> Next {
        self.idle.postpone(now);
        Next::At(now.plus(PICKER_POLL_INTERVAL))
    }

    /// Delays the next pick by a moment, and returns its time.
    pub(in crate::server) fn defer(&mut self, now: Instant) -> Instant {
        *self.not_before.insert(now.plus(PICK_DELAY))
    }

    /// Called when a transaction has added runs.
    pub(in crate::server) fn on_recorded(&mut self, now: Instant) {
        self.idle.on_recorded(now);
    }

    /// Whether a level has too many runs, not counting the upper inputs of running compactions.
    fn is_wanted(&self, level_runs: &[u64; LEVELS], own: &[Run]) -> bool {
        let (_, pending) = self.busy(own);
        let mut idle = *level_runs;
        idle.iter_mut().zip(pending).for_each(|(runs, busy)| *runs = runs.saturating_sub(busy));
        self.policy.is_due(&idle)
    }

    /// Whether a pick can begin.
    pub(in crate::server) fn is_resting(&self) -> bool {
        self.place.is_none()
    }

    /// Whether the picker or a remote compaction is running.
    pub(in crate::server) fn is_active(&self) -> bool {
        self.place.is_some() || self.jobs.iter().any(|job| job.pick.is_some())
    }

    /// Whether transactions are throttled: level 0 is at its limit, and a compaction is running or
    /// about to start. `own` is true if a local compaction is running.
    pub(in crate::server) fn throttles_writes(
        &self,
        level_runs: &[u64; LEVELS],
        own: bool,
    ) -> bool {
        self.is_level_0_full(level_runs) && self.is_progressing(level_runs, own)
    }

    /// How long after its arrival a transaction with runs of this many blocks is executed. A bulk
    /// load would otherwise fill level 0 to its limit, and every host's lookups would pay for that.
    pub(in crate::server) fn backlog_delay(
        &self,
        level_runs: &[u64; LEVELS],
        own: bool,
        blocks: impl FnOnce() -> u64,
    ) -> Duration {
        let allowed = (self.level_0_max / BACKLOG_DIVISOR).max(self.policy.level_0_runs);
        let backlog = level_runs[0].saturating_sub(allowed);
        // The transaction may free the space that compaction needs.
        let needs_space = self.is_tight || self.reclaim.ratio().is_some();
        if backlog == 0
            || needs_space
            || !self.is_progressing(level_runs, own)
            || blocks() < self.run_blocks
        {
            return Duration::ZERO;
        }

        let backlog = u32::try_from(backlog).unwrap_or(u32::MAX);
        BACKLOG_DELAY_PER_RUN.saturating_mul(backlog).min(BACKLOG_DELAY_MAX)
    }

    /// Whether a compaction is running or about to start.
    fn is_progressing(&self, level_runs: &[u64; LEVELS], own: bool) -> bool {
        let is_quick = |job: &Job| job.pick.is_some() && !job.is_slow;
        let begins =
            || self.not_before.is_none() && self.has_executor && self.is_wanted(level_runs, &[]);
        own || self.place.is_some() || self.jobs.iter().any(is_quick) || begins()
    }

    pub(in crate::server) fn is_level_0_full(&self, level_runs: &[u64; LEVELS]) -> bool {
        level_runs[0] >= self.level_0_max
    }

    pub(in crate::server) fn begin(&mut self, place: usize, aim: Trigger, executor: Executor) {
        (self.stage, self.place, self.not_before) = (Stage::Starting, Some(place), None);
        (self.trigger, self.executor, self.is_cancelled) = (aim, executor, false);
        let picker = self.picker.as_deref_mut().expect("carved");
        match aim {
            Trigger::Levels | Trigger::Rewrite(_) => picker.set_idle_ratio(None),
            Trigger::Idle(ratio) | Trigger::Reclaim(ratio) => picker.set_idle_ratio(Some(ratio)),
            Trigger::Purge => picker.set_purge(),
        }
    }

    /// Begins to pick for a local compaction.
    #[cfg(test)]
    pub(in crate::server) fn begin_local(&mut self, place: usize, aim: Trigger) {
        self.begin(place, aim, Executor::Server);
    }

    /// The picked runs.
    pub(in crate::server) fn picked(&self) -> &Pick {
        self.picker.as_deref().expect("carved").picked()
    }

    /// Called when a compaction has changed the manifest.
    pub(in crate::server) fn on_changed(&mut self) {
        self.counters.merges += 1;
        self.on_space_gained();
    }

    /// Called when a compaction that failed for lack of space may fit.
    pub(in crate::server) fn on_space_gained(&mut self) {
        self.is_failing &= !core::mem::take(&mut self.lacked_space);
        self.recheck();
    }

    /// Called when busy runs have become available.
    pub(in crate::server) fn recheck(&mut self) {
        if !self.is_failing {
            self.not_before = None;
        }
    }

    /// Called when a compaction has failed.
    pub(in crate::server) fn on_failed(
        &mut self,
        now: Instant,
        pause: Duration,
        lacked_space: bool,
    ) {
        self.counters.failures += 1;
        if lacked_space && !core::mem::replace(&mut self.lacked_space, true) {
            // The smallest compaction is tried at once.
            self.defer(now);
            return;
        }
        self.idle.on_nothing();
        self.reclaim.abandon();
        self.picker.as_deref_mut().expect("carved").abandon_purge();
        (self.not_before, self.is_failing) = (Some(now.plus(pause)), true);
    }

    /// Called when the local compaction has ended.
    pub(in crate::server) fn on_local_done(&mut self, now: Instant, failed: Option<Error>) {
        match failed {
            Some(error) => self.on_failed(now, COMPACTION_RETRY_DELAY, error == Error::NoSpace),
            None => self.recheck(),
        }
    }

    /// Called when the local compaction failed because it could not read `run`.
    pub(in crate::server) fn on_unreadable(&mut self, run: RunId) {
        if let Some(known) = self.unreadable.iter_mut().find(|unread| unread.run == run) {
            known.tries = known.tries.saturating_add(1);
            return;
        }
        if self.unreadable.is_full() {
            self.unreadable.remove(0);
        }
        self.unreadable.push(UnreadableRun { run, tries: 1 }).expect("an entry was removed");
    }

    /// Called when a block of `run` is known to be lost.
    pub(in crate::server) fn on_corrupt(&mut self, run: RunId) {
        (0..TRIES).for_each(|_| self.on_unreadable(run));
    }

    /// Called when no block of `run` is known to be lost, and one that had failed was read.
    pub(in crate::server) fn on_readable(&mut self, run: RunId) {
        if let Some(at) = self.unreadable.iter().position(|unread| unread.run == run) {
            self.unreadable.remove(at);
            // Idle compaction has skipped the run.
            self.idle = IdleSchedule::NEW;
        }
    }

    /// Takes a job that a client failed, for a local retry. `None` while the planner is picking
    /// another local compaction.
    pub(in crate::server) fn take_local_retry(&mut self) -> Option<Pick> {
        if self.place.is_some() && self.executor == Executor::Server {
            return None;
        }
        self.jobs.iter_mut().find(|job| job.needs_local_retry && job.pick.is_some())?.pick.take()
    }

    /// Drops this client's jobs.
    pub(in crate::server) fn forget(&mut self, client: ClientId) {
        if matches!(self.executor, Executor::Client(of, _) if of == client) {
            self.is_cancelled = true;
        }
        for job in self.jobs.iter_mut().filter(|job| job.client == client) {
            job.pick = None;
        }
        self.recheck();
    }

    /// Counts jobs that an eviction ended.
    pub(in crate::server) fn on_evicted(&mut self, dropped: u64) {
        self.counters.evicted += dropped;
    }

    pub(in crate::server) fn find(&self, id: u64) -> Option<usize> {
        self.jobs.iter().position(|job| job.pick.is_some() && job.id == id)
    }

    /// Called when the commit that the request joined is confirmed, or if it joined none.
    pub(in crate::server) fn on_durable(&mut self, now: Instant) -> Planned {
        let stage = core::mem::replace(&mut self.stage, Stage::Resting);
        self.place = None;
        match (stage, self.executor) {
            (Stage::Chosen, _) => return Planned::Begin,
            (Stage::Lent, Executor::Client(client, place)) if !self.is_cancelled => {
                return Planned::Ask(client, place);
            }
            (Stage::Idle, _) => match self.trigger {
                Trigger::Levels => self.not_before = Some(now.plus(PICKER_POLL_INTERVAL)),
                Trigger::Idle(_) => self.idle.on_nothing(),
                Trigger::Reclaim(ratio) => self.reclaim.on_nothing(ratio),
                // It keeps its turn, or the levels could always take its runs first.
                Trigger::Purge if self.picker.as_deref().is_some_and(Picker::is_purge_blocked) => {
                    self.trigger = Trigger::Levels;
                }
                // The next check of its block asks again. A purge keeps its own position.
                Trigger::Rewrite(_) | Trigger::Purge => {}
            },
            (Stage::Declined, _) => {
                self.defer(now);
            }
            (Stage::Failed(error), _) => {
                self.on_failed(now, COMPACTION_RETRY_DELAY, error == Error::NoSpace);
            }
            (
                Stage::Resting
                | Stage::Starting
                | Stage::Choosing
                | Stage::Moving
                | Stage::Lending
                | Stage::Lent
                | Stage::Ending,
                _,
            ) => {}
        }
        Planned::Nothing
    }

    /// Runs the next step. The request ends with [`Progress::AlreadyDone`], or when its commit is
    /// durable.
    pub(in crate::server) fn run(
        &mut self,
        cx: &mut Context<'_, '_>,
        members: &mut Members<'_>,
        own: &[Run],
    ) -> Result<Progress, Halt> {
        if self.is_cancelled {
            self.stage = Stage::Ending;
            return Ok(Progress::AlreadyDone);
        }
        let advanced = match self.stage {
            Stage::Starting | Stage::Choosing => self.choose(cx, own),
            Stage::Moving => self.move_down(cx),
            Stage::Lending => self.lend(cx, members),
            Stage::Resting
            | Stage::Chosen
            | Stage::Lent
            | Stage::Ending
            | Stage::Declined
            | Stage::Idle
            | Stage::Failed(_) => Ok(Progress::AlreadyDone),
        };
        match advanced {
            Ok(progress) => Ok(progress),
            Err(Stop::Wait(wait)) => Err(Stop::Wait(wait).into()),
            Err(Stop::Fail(error)) => {
                cx.store.cache.record_failure(&error);
                if let (Stage::Lending, Some(space)) = (self.stage, self.space(members))
                    && *space != Space::Free
                {
                    *space = Space::Back(Instant(0));
                }
                self.stage = Stage::Failed(error);
                Ok(Progress::AlreadyDone)
            }
        }
    }

    /// The job slot for which space is being lent.
    fn space<'a>(&self, members: &'a mut Members<'_>) -> Option<&'a mut Space> {
        let Executor::Client(client, place) = self.executor else { return None };
        let member = members.find(client)?;
        Some(&mut member.compactions.spaces[usize::from(place)])
    }

    /// Limits the pick to the free space. Returns whether the executor can compact within it.
    fn fit(&mut self, cx: &mut Context<'_, '_>) -> Result<bool, Stop> {
        let room = SpaceBudget::measure(cx)?;
        let is_remote = self.executor != Executor::Server;
        self.is_tight = room.is_tight();
        let free = cx.store.trees.free.free_blocks();
        self.urgent_free = if self.reclaim.is_urgent() { free } else { 0 };
        self.placement = room.placement(is_remote, self.reclaim.is_urgent());
        let bounds = match self.lacked_space {
            true => Bounds::SMALLEST,
            false => room.bounds(self.placement, if is_remote { self.run_blocks } else { 0 }),
        };
        self.picker.as_deref_mut().expect("carved").set_bounds(bounds);
        Ok(!(is_remote && self.is_tight))
    }

    fn choose(&mut self, cx: &mut Context<'_, '_>, own: &[Run]) -> Result<Progress, Stop> {
        if self.stage == Stage::Starting && !self.fit(cx)? {
            self.stage = Stage::Declined;
            return Ok(Progress::AlreadyDone);
        }
        let (busy, pending) = self.busy(own);
        mutant!(CompactionBusyIgnored => let busy = Vec::new());
        mutant!(CompactionBusyIgnored => let pending = [0; LEVELS]);
        if let Trigger::Rewrite(run) = self.trigger {
            return self.choose_rewrite(&run, &busy, cx);
        }
        let merges = self.counters.merges;
        let is_corrupt =
            |unread: &&UnreadableRun| unread.tries >= TRIES && !busy.contains(&unread.run);
        let corrupt = self.unreadable.iter().filter(is_corrupt);
        let corrupt: Vec<RunId, UNREADABLE_MAX> = corrupt.map(|unread| unread.run).collect();
        let picker = self.picker.as_deref_mut().expect("carved");
        let durable = cx.store.root().map_or(0, |root| root.fields().next_seq.get());
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
        let field = PickerInput {
            manifest: &Manifest::new(trees.manifest, cx.volume_blocks),
            level_runs: &trees.level_runs,
            busy: &busy,
            corrupt: &corrupt,
            pending: &pending,
            merges,
            next_order: durable.saturating_mul(RUNS_MAX as u64),
        };
        if self.stage == Stage::Starting {
            picker.begin(&field);
            self.stage = Stage::Choosing;
        }
        for _ in 0..PICKER_STEPS {
            match picker.step(&field, cache, cx.pins)? {
                PickProgress::Step => {}
                PickProgress::Nothing => {
                    self.stage = Stage::Idle;
                    return Ok(Progress::AlreadyDone);
                }
                PickProgress::Choice => {
                    self.stage = match (picker.picked().trivial_move(), self.executor) {
                        (Some(_), _) => Stage::Moving,
                        (None, Executor::Server) => Stage::Chosen,
                        (None, Executor::Client(..)) => Stage::Lending,
                    };
                    self.taken.begin(picker.picked(), self.placement, self.run_blocks);
                    return Ok(match self.stage {
                        Stage::Chosen => Progress::AlreadyDone,
                        _ => Progress::More,
                    });
                }
            }
        }
        Ok(Progress::More)
    }

    /// Picks the rewrite of a run, unless it has left its place or is being compacted.
    fn choose_rewrite(
        &mut self,
        run: &RunRef,
        busy: &[RunId],
        cx: &mut Context<'_, '_>,
    ) -> Result<Progress, Stop> {
        let manifest = Manifest::new(cx.store.trees.manifest, cx.volume_blocks);
        let found = run.find(&manifest, &mut cx.store.cache, cx.pins)?;
        self.stage = Stage::Idle;
        if let Some(run) = found.filter(|run| !busy.contains(&run.id())) {
            self.picker.as_deref_mut().expect("carved").pick_rewrite(run);
            self.stage = Stage::Chosen;
        }
        Ok(Progress::AlreadyDone)
    }

    /// Moves a run down one level without rewriting it.
    fn move_down(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        let picked = self.picked();
        let (from, to) = (picked.uppers[0], picked.trivial_move().expect("the pick is a move"));
        let (from, to) = ([from], [to]);
        let mut edits = cx.store.edits();
        edits.change(&move_down(&from, &to));
        cx.store.apply(&edits, cx.pins)?;
        self.stage = Stage::Ending;
        self.on_changed();
        self.counters.moves += 1;
        Ok(Progress::Done)
    }

    /// Lends the next extent to the client.
    fn lend(
        &mut self,
        cx: &mut Context<'_, '_>,
        members: &mut Members<'_>,
    ) -> Result<Progress, Stop> {
        let Executor::Client(client, place) = self.executor else {
            unreachable!("only remote compactions borrow space")
        };
        let inputs = self.picked().runs().count();
        let first = self.taken.extents.is_empty();
        let enough = self.taken.take(Holder::Client(client, place), inputs, self.run_blocks, cx)?;
        if first {
            self.id = cx.store.trees.next_job;
            cx.store.trees.next_job += 1;
        }
        let space = self.space(members).expect("a removed client cancels the pick");
        *space = Space::Asked(self.id, None);
        if !enough {
            return Ok(Progress::More);
        }
        self.stage = Stage::Lent;
        Ok(Progress::Done)
    }
}

#[cfg(test)]
mod tests;
