//! Choosing what is merged, and knowing what is.
//!
//! ```text
//!            is due             a choice, and a client's turn   enough      durable
//!   Resting ----------> Choosing -----------------> Lending ----------> Lent ---------> Resting
//!      ^                 |  |  |                      | no space                asks the client
//!      |    nothing      |  |  | the server's turn    v
//!      +-----------------+  |  +-------> Chosen ---> Resting: the server's own merge begins
//!      |     durable        | one moves
//!      +------------------ Moving
//! ```
//!
//! # When
//!
//! When a level has too many runs; and, on a volume that is left alone, when what was deleted is
//! worth it: see [`sweeps`](super::idle). Also when a loan finds no space: see
//! [`reclaim`](super::reclaim).
//!
//! # Invariants
//!
//! * No two merges have an input in common: what is merged, or is about to be, is busy. What was
//!   chosen stays in the manifest until that merge takes it out.
//! * What fails is tried again after a pause, by another client if there is one. Each failure in a
//!   row doubles the time in which this client isn't asked.
//! * What a client couldn't read or write is merged by the server itself, so that it sees whether
//!   it is the client, and if not, which run it is. A run that it couldn't read [`TRIES`] times is
//!   *damaged* for the rest of the term: no merge is tried with it any more, and it
//!   [gets out of the way](crate::lsm::picker).
//! * Nobody waits for a merge but the transactions that [`is_pressed`](Planner::is_pressed) holds
//!   back.
//!
//! What this module deliberately doesn't know: how runs are merged, and what makes a good choice.

use super::budget::{Placement, Room};
use super::idle::Sweeps;
use super::job::Job;
use super::reclaim::Reclaim;
use super::remote::Space;
use super::space::{Holder, Taken};
use crate::arena::{Arena, ArenaFull};
use crate::error::{Error, Stop};
use crate::format::root::LEVELS;
use crate::format::wire::message::RUNS_MAX;
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{Manifest, Run};
use crate::lsm::picker::{
    Bounds, Choice, Chooser, Chosen, Field, LOWERS_MAX, Policy, UPPERS_MAX, move_down,
};
use crate::mutant::{Mutant, is_active};
use crate::server::clients::members::Members;
use crate::server::counters::MergeCounters;
use crate::server::limits::ServerLimits;
use crate::server::request::{Context, Halt, Progress};
use crate::server::timers::{MERGE_LOOK, MERGE_RETRY};
use crate::store::Store;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Compactions that clients are at work on, or have been asked for, at a time.
const JOBS_MAX: usize = 8;
/// Runs that are merged at a time: by clients, and by the server.
const BUSY_MAX: usize = (JOBS_MAX + 1) * (UPPERS_MAX + LOWERS_MAX);
/// Entries of the manifest looked at in one run.
const CHOOSER_STEPS: u32 = 16;
/// The delay of a choice that only waits for the server's next steps.
const MOMENT: Duration = Duration::from_millis(1);
/// The server itself tries so often to read a run before it takes it for damaged.
const TRIES: u8 = 3;
/// Runs that couldn't be read, and are remembered. One more makes the first forgotten, until it is
/// found again.
const UNREAD_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Resting,
    Starting,
    Choosing,
    Moving,
    /// The server is to merge it.
    Chosen,
    Lending,
    Lent,
    /// What is to be done is done, and becomes durable.
    Ending,
    /// Space is too tight for the client that was to merge.
    Declined,
    /// There was nothing.
    Idle,
    Failed(Error),
}

/// What is chosen for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Aim {
    /// Some level has too many runs.
    Levels,
    /// The volume is quiet: what was deleted is to go, with this much patience.
    Sweep(u64),
    /// Space is needed: the same, at once.
    Reclaim(u64),
}

/// Who is to merge what is being chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Executor {
    Server,
    Client(ClientId, u8),
}

/// What follows when the planner has come to an end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Next {
    Nothing,
    /// The server's own merge is to begin.
    Begin,
    /// This client is to be asked, for what it was lent in this place.
    Ask(ClientId, u8),
}

/// A run that the server couldn't read when it merged it, and how often.
#[derive(Debug, Clone, Copy)]
struct Unread {
    run: RunId,
    tries: u8,
}

/// What chooses, and knows what clients are at work on. See the module.
pub(in crate::server) struct Planner<'m> {
    policy: Policy,
    level_0_max: u64,
    run_blocks: u64,
    chooser: Option<&'m mut Chooser>,
    stage: Stage,
    /// Its place among the requests.
    place: Option<usize>,
    aim: Aim,
    executor: Executor,
    /// The client that it lends to is gone, or has begun anew.
    is_doomed: bool,
    /// The compaction that is being lent for.
    pub(in crate::server) id: u64,
    pub(in crate::server) taken: Taken,
    pub(in crate::server) jobs: &'m mut [Job],
    unread: Vec<Unread, UNREAD_MAX>,
    not_before: Option<Instant>,
    /// That is because something failed.
    is_failing: bool,
    /// The last failure was for want of space.
    is_cramped: bool,
    /// The free blocks when the last choice began, if deletes waited for space then. Else 0.
    urgent_free: u64,
    /// When the last choice began, only the server had room to merge.
    pub(in crate::server) is_tight: bool,
    /// Where the outputs of what was chosen go.
    pub(in crate::server) placement: Placement,
    pub(in crate::server) reclaim: Reclaim,
    /// There is somebody who can merge.
    pub(in crate::server) is_manned: bool,
    pub(in crate::server) last_asked: ClientId,
    pub(in crate::server) sweeps: Sweeps,
    pub(in crate::server) counters: MergeCounters,
}

impl<'m> Planner<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<Planner<'m>, ArenaFull> {
        Ok(Planner {
            policy: limits.merging,
            level_0_max: limits.level_0_max,
            run_blocks: limits.run_blocks,
            chooser: arena.slice(1, |_| Chooser::new(limits.merging))?.first_mut(),
            stage: Stage::Resting,
            place: None,
            aim: Aim::Levels,
            executor: Executor::Server,
            is_doomed: false,
            id: 0,
            taken: Taken::default(),
            jobs: arena.slice(JOBS_MAX as u32, |_| Job::NONE)?,
            unread: Vec::new(),
            not_before: None,
            is_failing: false,
            is_cramped: false,
            urgent_free: 0,
            is_tight: false,
            placement: Placement::default(),
            reclaim: Reclaim::default(),
            is_manned: true,
            last_asked: ClientId(0),
            sweeps: Sweeps::NEW,
            counters: MergeCounters::default(),
        })
    }

    pub(in crate::server) fn counters(&self) -> MergeCounters {
        self.counters
    }

    /// The term is over: what was lent stays where a successor finds it.
    pub(in crate::server) fn reset(&mut self) {
        self.counters.dropped += self.jobs.iter().filter(|job| job.choice.is_some()).count() as u64;
        self.jobs.iter_mut().for_each(|job| job.choice = None);
        (self.stage, self.place, self.is_doomed) = (Stage::Resting, None, false);
        (self.not_before, self.is_failing, self.is_cramped) = (None, false, false);
        (self.is_manned, self.sweeps) = (true, Sweeps::NEW);
        (self.is_tight, self.reclaim) = (false, Reclaim::default());
        self.unread.clear();
    }

    /// What is merged now, `own` by the server; and how many of each level are on top of a merge.
    fn busy(&self, own: &[Run]) -> (Vec<RunId, BUSY_MAX>, [u64; LEVELS]) {
        let (mut busy, mut pending) = (Vec::new(), [0; LEVELS]);
        let mut add = |run: &Run, on_top: bool| {
            busy.push(run.id()).expect("as many as can be merged at a time");
            pending[usize::from(run.level)] += u64::from(on_top);
        };
        for choice in self.jobs.iter().filter_map(|job| job.choice.as_ref()) {
            choice.uppers.iter().for_each(|run| add(run, true));
            choice.lowers.iter().for_each(|run| add(run, false));
        }
        let level = own.first().map(|run| run.level);
        own.iter().for_each(|run| add(run, Some(run.level) == level));
        (busy, pending)
    }

    /// What should be chosen for, if there is somebody to merge it.
    pub(in crate::server) fn due(
        &mut self,
        now: Instant,
        store: &Store<'_>,
        own: &[Run],
    ) -> Option<Aim> {
        // Waiting deletes end the pause after a lack of space, if a merge has more room now.
        let has_more_room = self.is_failing
            && self.is_cramped
            && self.reclaim.is_urgent()
            && store.trees.free.free_blocks() > self.urgent_free;
        self.not_before = self.not_before.filter(|at| *at > now && !has_more_room);
        self.is_failing &= self.not_before.is_some();
        if self.place.is_some() || self.not_before.is_some() {
            return None;
        }
        let mut level_runs = store.trees.level_runs;
        // What is not durable yet can't be merged, and with it the rest would seem to be enough.
        let durable = store.root().map_or(0, |root| root.fields().level_runs[0].get());
        level_runs[0] = level_runs[0].min(durable);
        if self.is_wanted(&level_runs, own) {
            return Some(Aim::Levels);
        }
        let sweep = self.sweeps.due(now).map(Aim::Sweep);
        let aim = self.reclaim.patience().map(Aim::Reclaim).or(sweep)?;
        if self.is_at_work() || !own.is_empty() {
            self.put_off(now);
            return None;
        }
        Some(aim)
    }

    /// What is due cannot begin now.
    pub(in crate::server) fn put_off(&mut self, now: Instant) {
        self.sweeps.put_off(now);
        self.reclaim.put_off(now);
    }

    /// What is due begins after a moment.
    pub(in crate::server) fn defer(&mut self, now: Instant) {
        self.not_before = Some(now.plus(MOMENT));
    }

    /// A transaction has brought runs.
    pub(in crate::server) fn on_recorded(&mut self, now: Instant) {
        self.sweeps.on_recorded(now);
    }

    /// Whether a level has too many runs, those left out that are on top of a merge.
    fn is_wanted(&self, level_runs: &[u64; LEVELS], own: &[Run]) -> bool {
        let (_, pending) = self.busy(own);
        let mut idle = *level_runs;
        idle.iter_mut().zip(pending).for_each(|(runs, busy)| *runs = runs.saturating_sub(busy));
        self.policy.is_due(&idle)
    }

    /// When to look again whether something is due.
    pub(in crate::server) fn poll_timeout(&self) -> Option<Instant> {
        let look =
            [self.sweeps.poll_timeout(), self.reclaim.poll_timeout()].into_iter().flatten().min();
        let look = self.not_before.or(look);
        let look = look.filter(|_| self.place.is_none());
        let jobs = self.jobs.iter().flat_map(|job| [job.lost_at(), job.slow_at()]);
        jobs.flatten().chain(look).min()
    }

    /// Whether anything is being chosen, or is at work with a client.
    pub(in crate::server) fn is_at_work(&self) -> bool {
        self.place.is_some() || self.jobs.iter().any(|job| job.choice.is_some())
    }

    /// Whether transactions with runs are to wait: level 0 is far above its threshold, and merging
    /// goes on, with the server if `own` says so, or is about to.
    pub(in crate::server) fn is_pressed(&self, level_runs: &[u64; LEVELS], own: bool) -> bool {
        let is_quick = |job: &Job| job.choice.is_some() && !job.is_slow;
        let begins =
            || self.not_before.is_none() && self.is_manned && self.is_wanted(level_runs, &[]);
        let goes_on = || self.place.is_some() || self.jobs.iter().any(is_quick) || begins();
        self.is_crowded(level_runs) && (own || goes_on())
    }

    pub(in crate::server) fn is_crowded(&self, level_runs: &[u64; LEVELS]) -> bool {
        level_runs[0] >= self.level_0_max
    }

    pub(in crate::server) fn begin(&mut self, place: usize, aim: Aim, executor: Executor) {
        (self.stage, self.place, self.not_before) = (Stage::Starting, Some(place), None);
        (self.aim, self.executor, self.is_doomed) = (aim, executor, false);
        let patience = match aim {
            Aim::Levels => None,
            Aim::Sweep(patience) | Aim::Reclaim(patience) => Some(patience),
        };
        self.chooser.as_deref_mut().expect("carved").aim(patience);
    }

    /// Begins to choose for the server itself.
    #[cfg(test)]
    pub(in crate::server) fn begin_own(&mut self, place: usize, aim: Aim) {
        self.begin(place, aim, Executor::Server);
    }

    /// What was chosen.
    pub(in crate::server) fn choice(&self) -> &Choice {
        self.chooser.as_deref().expect("carved").choice()
    }

    /// The runs of the manifest have changed.
    pub(in crate::server) fn on_changed(&mut self) {
        self.counters.merges += 1;
        // A merge that failed for lack of space may fit now.
        self.is_failing &= !core::mem::take(&mut self.is_cramped);
        self.look_again();
    }

    /// What was busy is so no more.
    pub(in crate::server) fn look_again(&mut self) {
        self.reclaim.wake();
        if !self.is_failing {
            self.not_before = None;
        }
    }

    /// A merge was given up.
    pub(in crate::server) fn on_failed(&mut self, now: Instant, pause: Duration, is_cramped: bool) {
        self.counters.failures += 1;
        if is_cramped && !core::mem::replace(&mut self.is_cramped, true) {
            // The smallest merge is tried at once.
            return self.defer(now);
        }
        self.sweeps.on_nothing();
        self.reclaim.abandon();
        (self.not_before, self.is_failing) = (Some(now.plus(pause)), true);
    }

    /// The server's own merge has ended.
    pub(in crate::server) fn on_own(&mut self, now: Instant, failed: Option<Error>) {
        match failed {
            Some(error) => self.on_failed(now, MERGE_RETRY, error == Error::NoSpace),
            None => self.look_again(),
        }
    }

    /// The server's own merge was given up because it couldn't read this run.
    pub(in crate::server) fn on_unread(&mut self, run: RunId) {
        if let Some(known) = self.unread.iter_mut().find(|unread| unread.run == run) {
            known.tries = known.tries.saturating_add(1);
            return;
        }
        if self.unread.is_full() {
            self.unread.remove(0);
        }
        self.unread.push(Unread { run, tries: 1 }).expect("room was made");
    }

    /// What a client couldn't merge, for the server to try it, if it is not about to merge
    /// something else.
    pub(in crate::server) fn take_doubted(&mut self) -> Option<Choice> {
        if self.place.is_some() && self.executor == Executor::Server {
            return None;
        }
        self.jobs.iter_mut().find(|job| job.is_doubted && job.choice.is_some())?.choice.take()
    }

    /// Drops what this client was asked for.
    pub(in crate::server) fn forget(&mut self, client: ClientId) {
        if matches!(self.executor, Executor::Client(of, _) if of == client) {
            self.is_doomed = true;
        }
        for job in self.jobs.iter_mut().filter(|job| job.client == client) {
            job.choice = None;
        }
        self.look_again();
    }

    /// Of these it is counted that an eviction ended them.
    pub(in crate::server) fn on_evicted(&mut self, dropped: u64) {
        self.counters.evicted += dropped;
    }

    pub(in crate::server) fn find(&self, id: u64) -> Option<usize> {
        self.jobs.iter().position(|job| job.choice.is_some() && job.id == id)
    }

    /// The commit that the job has joined is confirmed, or it joined none.
    pub(in crate::server) fn on_durable(&mut self, now: Instant) -> Next {
        let stage = core::mem::replace(&mut self.stage, Stage::Resting);
        self.place = None;
        match (stage, self.executor) {
            (Stage::Chosen, _) => return Next::Begin,
            (Stage::Lent, Executor::Client(client, place)) if !self.is_doomed => {
                return Next::Ask(client, place);
            }
            (Stage::Idle, _) => match self.aim {
                Aim::Levels => self.not_before = Some(now.plus(MERGE_LOOK)),
                Aim::Sweep(_) => self.sweeps.on_nothing(),
                Aim::Reclaim(patience) => self.reclaim.on_nothing(patience),
            },
            (Stage::Declined, _) => self.defer(now),
            (Stage::Failed(error), _) => self.on_failed(now, MERGE_RETRY, error == Error::NoSpace),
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
        Next::Nothing
    }

    /// Does the next part. It ends with [`Progress::Known`], or when a commit is durable.
    pub(in crate::server) fn run(
        &mut self,
        cx: &mut Context<'_, '_>,
        members: &mut Members<'_>,
        own: &[Run],
    ) -> Result<Progress, Halt> {
        if self.is_doomed {
            self.stage = Stage::Ending;
            return Ok(Progress::Known);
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
            | Stage::Failed(_) => Ok(Progress::Known),
        };
        match advanced {
            Ok(progress) => Ok(progress),
            Err(Stop::Wait(wait)) => Err(Stop::Wait(wait).into()),
            Err(Stop::Fail(error)) => {
                if let (Stage::Lending, Some(space)) = (self.stage, self.space(members))
                    && *space != Space::Free
                {
                    *space = Space::Back(Instant(0));
                }
                self.stage = Stage::Failed(error);
                Ok(Progress::Known)
            }
        }
    }

    /// The space that is being lent.
    fn space<'a>(&self, members: &'a mut Members<'_>) -> Option<&'a mut Space> {
        let Executor::Client(client, place) = self.executor else { return None };
        let member = members.find(client)?;
        Some(&mut member.helper.spaces[usize::from(place)])
    }

    /// Fits the choice to the free space. Returns whether the executor can merge in it.
    fn fit(&mut self, cx: &mut Context<'_, '_>) -> Result<bool, Stop> {
        let room = Room::measure(cx)?;
        let is_remote = self.executor != Executor::Server;
        self.is_tight = room.is_tight();
        let free = cx.store.trees.free.free_blocks();
        self.urgent_free = if self.reclaim.is_urgent() { free } else { 0 };
        self.placement = room.placement(is_remote, self.reclaim.is_urgent());
        let bounds = match self.is_cramped {
            true => Bounds::SMALLEST,
            false => room.bounds(self.placement, if is_remote { self.run_blocks } else { 0 }),
        };
        self.chooser.as_deref_mut().expect("carved").bound(bounds);
        Ok(!(is_remote && self.is_tight))
    }

    fn choose(&mut self, cx: &mut Context<'_, '_>, own: &[Run]) -> Result<Progress, Stop> {
        if self.stage == Stage::Starting && !self.fit(cx)? {
            self.stage = Stage::Declined;
            return Ok(Progress::Known);
        }
        let (mut busy, mut pending) = self.busy(own);
        if is_active(Mutant::CompactionBusyIgnored) {
            busy.clear();
            pending = [0; LEVELS];
        }
        let merges = self.counters.merges;
        let damaged = self.unread.iter().filter(|unread| unread.tries >= TRIES);
        let damaged: Vec<RunId, UNREAD_MAX> = damaged.map(|unread| unread.run).collect();
        let chooser = self.chooser.as_deref_mut().expect("carved");
        let durable = cx.store.root().map_or(0, |root| root.fields().next_seq.get());
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
        let field = Field {
            manifest: &Manifest::new(trees.manifest, cx.volume_blocks),
            level_runs: &trees.level_runs,
            busy: &busy,
            damaged: &damaged,
            pending: &pending,
            merges,
            next_order: durable.saturating_mul(RUNS_MAX as u64),
        };
        if self.stage == Stage::Starting {
            chooser.begin(&field);
            self.stage = Stage::Choosing;
        }
        for _ in 0..CHOOSER_STEPS {
            match chooser.step(&field, cache, cx.pins)? {
                Chosen::Step => {}
                Chosen::Nothing => {
                    self.stage = Stage::Idle;
                    return Ok(Progress::Known);
                }
                Chosen::Choice => {
                    self.stage = match (chooser.choice().moved(), self.executor) {
                        (Some(_), _) => Stage::Moving,
                        (None, Executor::Server) => Stage::Chosen,
                        (None, Executor::Client(..)) => Stage::Lending,
                    };
                    self.taken.begin(chooser.choice(), self.placement, self.run_blocks);
                    return Ok(match self.stage {
                        Stage::Chosen => Progress::Known,
                        _ => Progress::More,
                    });
                }
            }
        }
        Ok(Progress::More)
    }

    /// Moves a run down as it is.
    fn move_down(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Stop> {
        let choice = self.choice();
        let (from, to) = (choice.uppers[0], choice.moved().expect("it was to be moved"));
        let (from, to) = ([from], [to]);
        let mut edits = cx.store.edits();
        edits.change(&move_down(&from, &to));
        cx.store.make(&edits, cx.pins)?;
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
            unreachable!("it is a client's")
        };
        let inputs = self.choice().runs().count();
        let first = self.taken.extents.is_empty();
        let enough = self.taken.take(Holder::Client(client, place), inputs, self.run_blocks, cx)?;
        if first {
            self.id = cx.store.trees.next_job;
            cx.store.trees.next_job += 1;
        }
        let space = self.space(members).expect("it was forgotten, if it is gone");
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
