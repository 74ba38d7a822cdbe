//! The thread that takes temporary snapshots, starts walks, and cleans up after both.
//!
//! # Invariants
//!
//! * It waits for no walk, and a job that fails delays no other.
//! * Each step starts from what the volume has. Memory has only the running walks and the delays.
//! * Temporary snapshots are [`SNAPSHOT_GAP`] apart, since each pauses all writers.

mod lanes;
mod orphans;

use super::jobs::Event;
use super::service::Controller;
use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::Api;
use crate::metrics::{JOBS, record_task};
use crate::process::RETRY_DELAY;
use crate::volume::id::Tree;
use crate::volume::jobs::{self, Job, Stage};
use crate::volume::{Mounted, held_space, temporary, walk};
use lanes::Lane;
use outrider_hosted::sys::log;
use outrider_util::escape::plain;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// The longest time between two steps, with unfinished jobs and without any.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const SNAPSHOT_GAP: Duration = Duration::from_secs(2);
/// The longest delays after failures.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(60);
const WALK_DELAY_MAX: Duration = Duration::from_secs(300);
/// The writers' longest pause for a snapshot. A slow disk may need more than the first attempt has.
const PAUSES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];

/// Starts the threads. With a watch, its queue gets the path of each object whose job has changed.
///
/// They also run while new jobs are not allowed, so that the earlier ones end.
pub(super) fn start(
    controller: &Arc<Controller>,
    events: Receiver<Event>,
    watch: Option<(Api, Sender<String>)>,
) {
    let (api, changed) = watch.unzip();
    let runner = Runner::new(Arc::clone(controller), changed);
    std::thread::spawn(move || runner.run(&events));
    if let Some(api) = api {
        let controller = Arc::clone(controller);
        std::thread::spawn(move || orphans::run(&controller, &api));
    }
}

struct Runner {
    controller: Arc<Controller>,
    changed: Option<Sender<String>>,
    has_enabled: bool,
    next_snapshot: Retry,
    known: HashMap<Tree, Known>,
    running: HashMap<Tree, Lane>,
}

/// A job below `building`.
struct Known {
    since: Instant,
    stage: Stage,
    /// The path of its object.
    requester: Option<String>,
    next_walk: Retry,
}

struct Retry {
    at: Instant,
    /// Zero unless the last attempt has failed.
    delay: Duration,
}

impl Retry {
    fn after(time: Duration) -> Retry {
        Retry { at: Instant::now() + time, delay: Duration::ZERO }
    }

    fn back_off(&mut self, most: Duration) {
        self.delay = (self.delay * 2).clamp(RETRY_DELAY, most);
        self.at = Instant::now() + self.delay;
    }

    fn is_due(&self) -> bool {
        self.at <= Instant::now()
    }
}

/// The unfinished jobs, as one step has found them.
#[derive(Default)]
struct Survey {
    waiting: Vec<(Tree, Lane)>,
    /// Each with whether it can only fail, which takes no turn.
    walking: Vec<(Tree, Lane, bool)>,
    snapshots_needed: Vec<(Lane, String)>,
}

impl Runner {
    fn new(controller: Arc<Controller>, changed: Option<Sender<String>>) -> Runner {
        Runner {
            controller,
            changed,
            has_enabled: false,
            next_snapshot: Retry::after(Duration::ZERO),
            known: HashMap::new(),
            running: HashMap::new(),
        }
    }

    fn run(mut self, events: &Receiver<Event>) -> ! {
        let mut errors = ErrorLog::default();
        loop {
            let result = record_task("jobs", self.step());
            let is_unfinished = |it: &&Known| matches!(it.stage, Stage::Waiting | Stage::Walking);
            let unfinished = self.known.values().filter(is_unfinished).count();
            JOBS.set(unfinished as i64);
            let idle = match errors.check(result) {
                None => RETRY_DELAY,
                Some(()) if unfinished == 0 => IDLE_INTERVAL,
                Some(()) if self.next_snapshot.is_due() => BUSY_INTERVAL,
                Some(()) => BUSY_INTERVAL.min(self.next_snapshot.at - Instant::now()),
            };
            for event in events.recv_timeout(idle).into_iter().chain(events.try_iter()) {
                if let Event::Walked(target, result) = event {
                    self.end_walk(&target, result);
                }
            }
        }
    }

    /// A part that fails does not stop the others.
    fn step(&mut self) -> Result<()> {
        let (volume, mut survey) = (self.controller.volume()?, Survey::default());
        let enabled = self.enable(&volume);
        // It comes before the survey, which then finds the jobs that have lost their snapshots.
        let limited = held_space::limit(&volume);
        let targets = jobs::targets(&volume)?;
        for (target, known) in Vec::from_iter(self.known.extract_if(|it, _| !targets.contains(it)))
        {
            self.controller.jobs().troubles().remove(&target);
            self.notify(&known);
        }
        let snapshots = temporary::names(&volume)?;
        let examined = targets.iter().map(|it| self.examine(&volume, it, &snapshots, &mut survey));
        let examined = examined.fold(Ok(()), Result::and);
        self.start_walks(survey.walking);
        self.take_snapshot(&volume, survey.waiting, &survey.snapshots_needed);
        enabled.and(limited).and(examined).and(temporary::collect(&volume))
    }

    fn enable(&mut self, volume: &Mounted) -> Result<()> {
        if self.controller.jobs().rules.volume_snapshots && !self.has_enabled {
            temporary::enable(volume)?;
            self.has_enabled = true;
        }
        Ok(())
    }

    fn examine(
        &mut self,
        volume: &Mounted,
        target: &Tree,
        snapshots: &[String],
        survey: &mut Survey,
    ) -> Result<()> {
        let Some(job) = Job::find_building(volume, target)? else {
            self.controller.note_deletion();
            return jobs::remove(volume, target, true);
        };
        self.note(&job);
        let (lane, deadline) = (Lane::of(&job), self.controller.jobs().rules.snapshot_deadline);
        survey.snapshots_needed.extend(job.snapshot().map(|it| (lane.clone(), it.to_owned())));
        match job.stage {
            Stage::Waiting => survey.waiting.push((job.target, lane)),
            Stage::Walking => {
                let is_hopeless = walk::obstacle(&job, snapshots, deadline).is_some();
                survey.walking.push((job.target, lane, is_hopeless));
            }
            Stage::Failed(_) if job.discard_leftovers(volume)? => self.controller.note_deletion(),
            Stage::Failed(_) | Stage::Complete => {}
        }
        Ok(())
    }

    /// Tells a job's object of a new stage.
    fn note(&mut self, job: &Job) {
        let old = self.known.get(&job.target);
        if old.is_some_and(|it| it.stage == job.stage) {
            return;
        }
        let known = Known {
            since: old.map_or_else(Instant::now, |it| it.since),
            stage: job.stage.clone(),
            requester: job.request.requester.as_ref().map(|it| it.path.clone()),
            next_walk: Retry::after(Duration::ZERO),
        };
        self.controller.jobs().troubles().remove(&job.target);
        self.notify(&known);
        self.known.insert(job.target.clone(), known);
    }

    fn notify(&self, known: &Known) {
        if let Some((changed, path)) = self.changed.as_ref().zip(known.requester.clone()) {
            changed.send(path).expect("the queue's thread does not end");
        }
    }

    fn set_trouble(&self, target: &Tree, error: &Status) {
        let Some(known) = self.known.get(target) else { return };
        let why = format!("it will be tried again: {}", plain(error.message()));
        self.controller.jobs().troubles().insert(target.clone(), why);
        self.notify(known);
    }

    fn take_snapshot(
        &mut self,
        volume: &Mounted,
        waiting: Vec<(Tree, Lane)>,
        needed: &[(Lane, String)],
    ) {
        let (due, postponed): (Vec<_>, _) =
            waiting.into_iter().partition(|it| it.1.may_take(needed));
        for (target, _) in postponed {
            let why = "it waits until earlier snapshots and clones are ready".to_owned();
            self.controller.jobs().troubles().insert(target, why);
        }
        let targets = Vec::from_iter(due.into_iter().map(|(target, _)| target));
        if targets.is_empty() || !self.next_snapshot.is_due() {
            return;
        }
        let pause = PAUSES[usize::from(!self.next_snapshot.delay.is_zero())];
        let deadline = self.controller.jobs().rules.snapshot_deadline;
        match temporary::take(volume, &targets, pause, deadline) {
            Ok(()) => {
                self.next_snapshot = Retry::after(SNAPSHOT_GAP);
                self.controller.jobs().wake();
            }
            Err(error) => {
                log::warn(&format!("no temporary snapshot: {}", error.message()));
                self.next_snapshot.back_off(SNAPSHOT_DELAY_MAX);
                targets.iter().for_each(|target| self.set_trouble(target, &error));
            }
        }
    }

    /// The jobs that this controller has known longest come first.
    fn start_walks(&mut self, mut walking: Vec<(Tree, Lane, bool)>) {
        walking.sort_by_key(|(target, ..)| self.known[target].since);
        for (target, lane, is_hopeless) in walking {
            let has_turn = is_hopeless || lane.may_walk(&Vec::from_iter(self.running.values()));
            let is_due = self.known[&target].next_walk.is_due();
            if !has_turn || !is_due || self.running.contains_key(&target) {
                continue;
            }
            self.controller.jobs().troubles().remove(&target);
            self.running.insert(target.clone(), lane);
            let controller = Arc::clone(&self.controller);
            std::thread::spawn(move || {
                let deadline = controller.jobs().rules.snapshot_deadline;
                let check = || controller.state().lock_publishing().map(drop);
                let volume = controller.volume();
                let result = volume.and_then(|it| walk::run(&it, &target, deadline, check));
                controller.jobs().send(Event::Walked(target, result));
            });
        }
    }

    fn end_walk(&mut self, target: &Tree, result: Result<()>) {
        self.running.remove(target);
        // It may have discarded what an earlier walk has left.
        self.controller.note_deletion();
        let (Err(error), Some(known)) = (result, self.known.get_mut(target)) else { return };
        match error.code() {
            // Another controller has it.
            Code::Aborted => return known.next_walk = Retry::after(RETRY_DELAY),
            Code::Unavailable => known.next_walk = Retry::after(RETRY_DELAY),
            _ => known.next_walk.back_off(WALK_DELAY_MAX),
        }
        log::warn(&format!("{target}: {}", plain(error.message())));
        self.set_trouble(target, &error);
    }
}
