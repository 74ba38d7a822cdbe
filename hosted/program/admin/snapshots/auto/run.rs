//! One run of `auto`: it measures the volume, and takes the steps of its [`Plan`].
//!
//! Writers and the runs of other hosts change the volume meanwhile. So a run measures again after
//! each step, while a dry run only assumes the step's effect. See `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * An early deletion follows two measurements of the same snapshots, during which no deletion was
//!   in progress. So hosts that run at once do not each free the missing space.
//! * It is noted on the volume before it begins.

use super::super::holds::Holds;
use super::super::requests::Snapshots;
use super::plan::{Plan, Reason, Step};
use super::store;
use crate::admin::archiver;
use crate::admin::leader_status::troubles;
use crate::admin::long_extents::{self, Shortage};
use crate::admin::pin::RootPin;
use crate::admin::snapshots::create::{Timeouts, create};
use crate::admin::snapshots::holds::{expire, say};
use crate::admin::snapshots::replicas::{Replica, SPACE_REMEDY};
use crate::admin::snapshots::schedule::{HOUR_S, Outcome, Rules, Schedule, hour_of, name_of};
use crate::admin::snapshots::space::{Costs, FULL_BLOCKS, reserve};
use crate::admin::snapshots::{is_ready, now_s};
use crate::failure::Failure;
use crate::size;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotState};
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_core::store::reserves::Floors;
use outrider_hosted::sys::log;
use std::time::Duration;

/// The difference between the clocks of hosts that gives no warning.
const SKEW_MAX_S: i64 = 300;
/// The time between the two measurements, in which the space of deleted files returns.
const PAUSE: Duration = Duration::from_secs(1);
/// A run must store its outcome and delete what has expired, before its unit ends it at 30 minutes.
const RELOCATION_TIMEOUT: Duration = Duration::from_mins(20);
/// Mounts report failed calls for less than this, so later reports are newer than a deletion.
const REPORT_AGE_MAX_S: u64 = 120;
/// The most of those reports that are fetched.
const REPORTS_MAX: usize = 64;
/// With 1 GiB free, calls that fail ask for too much to justify a deletion.
const FAILING_BLOCKS_MAX: u64 = 1 << 18;

/// The options of the command that apply to a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    /// The run only prints what it would do.
    pub(crate) dry_run: bool,
    /// The rules are not the stored ones, so a failure says nothing about the schedule.
    pub(crate) once: bool,
    /// The longest pause of the writers in each attempt to create a snapshot.
    pub(crate) timeout_s: u32,
}

pub(crate) struct Run<'a> {
    request: Request,
    snapshots: &'a mut Snapshots,
    rules: Rules,
    views: Vec<Ino>,
    /// The token of the new snapshot.
    token: u64,
    /// The usage at which `archive wait` waits.
    wait_bytes: Option<u64>,
    /// The snapshots as of the last measurement.
    all: Vec<Snapshot>,
    holds: Holds,
    /// The snapshots that the leader has refused to delete.
    refused: Vec<Era>,
}

impl<'a> Run<'a> {
    pub(crate) fn new(
        request: Request,
        snapshots: &'a mut Snapshots,
        rules: Rules,
        views: Vec<Ino>,
        token: u64,
    ) -> Result<Run<'a>, Failure> {
        let holds = Holds::query(snapshots)?;
        let wait_bytes = archiver::wait_bytes(&snapshots.served.device);
        Ok(Run {
            request,
            snapshots,
            rules,
            views,
            token,
            wait_bytes,
            all: Vec::new(),
            holds,
            refused: Vec::new(),
        })
    }

    /// Carries out the run. If it fails, the `stored` rules stay in effect.
    pub(crate) fn finish(mut self, stored: Rules) -> Result<(), Failure> {
        let mut plan = self.measure()?;
        if plan.is_hopeless() {
            self.keep_as_much_as(stored, &mut plan);
        }
        if let Some((_, newest)) = plan.own.last()
            && newest * HOUR_S > now_s() + SKEW_MAX_S
        {
            log::warn(&format!(
                "the newest snapshot, {}, is ahead of this host's time; check all hosts' clocks",
                name_of(*newest).as_str()
            ));
        }

        let created = self.make_room_and_create(&mut plan);
        if !self.request.dry_run {
            plan = self.measure()?;
        }

        // Another host may have created the snapshot that this run could not.
        let outcome = if created.is_ok() || !plan.is_due() {
            Outcome::Success
        } else if plan.is_short() {
            Outcome::NoSpace
        } else {
            Outcome::Failure
        };
        if !self.request.once || outcome == Outcome::Success {
            self.note(|schedule| schedule.note_outcome(outcome, now_s()));
        }

        // Snapshots expire after a failure too, but none that the stored rules keep.
        if created.is_err() {
            self.keep_as_much_as(stored, &mut plan);
        }
        created.and(self.delete(&plan.expired()))
    }

    /// Raises the counts of this run to at least those of `other`.
    fn keep_as_much_as(&mut self, other: Rules, plan: &mut Plan) {
        self.rules.hourly = self.rules.hourly.max(other.hourly);
        self.rules.daily = self.rules.daily.max(other.daily);
        plan.rules = self.rules;
    }

    /// Takes the steps of the plan until the snapshot exists, or cannot be created.
    fn make_room_and_create(&mut self, plan: &mut Plan) -> Result<(), Failure> {
        let is_dry_run = self.request.dry_run;
        let mut measured_before = None;

        loop {
            match plan.next() {
                Step::Done => return Ok(()),
                Step::Create if is_dry_run => {
                    plan.assume_created(Era::NEVER);
                    return say("would create", name_of(plan.hour));
                }
                Step::Create => {
                    let name = name_of(plan.hour);
                    let is_new = create(
                        self.snapshots,
                        (name, self.token),
                        &self.views,
                        self.rules.is_private,
                        Timeouts {
                            pause_s: self.request.timeout_s,
                            relocation: RELOCATION_TIMEOUT,
                        },
                    )?;
                    return if is_new { say("created", name) } else { Ok(()) };
                }
                Step::GiveUp => return Err(self.lack_of_space(plan)),
                // An early deletion waits for a second measurement of the same snapshots.
                Step::Delete(
                    _,
                    Reason::MinFree | Reason::Full | Reason::Fragmented | Reason::Archiver,
                ) if !is_dry_run && measured_before.as_ref() != Some(&plan.own) => {
                    measured_before = Some(plan.own.clone());
                    std::thread::sleep(PAUSE);
                }
                Step::Delete(eras, reason) => {
                    self.report(plan, &eras, reason);
                    self.delete(&eras)?;
                    plan.assume_deleted(&eras);
                }
            }

            if !is_dry_run {
                *plan = self.measure()?;
            }
        }
    }

    fn lack_of_space(&self, plan: &Plan) -> Failure {
        let name = self.snapshots.served.reader.name();
        let min_free = self.rules.min_free;
        let what = match plan.archiver_free {
            _ if plan.free < plan.min_free => format!("less than {min_free} of {name} is free"),
            Some(wanted) if (plan.min_free..=plan.free).contains(&wanted) => {
                format!("a snapshot's reserve would take {name} above the archiver's --high")
            }
            _ => {
                format!("less than {min_free} of {name} would be free beside a snapshot's reserve")
            }
        };

        let fallback = plan.costly_fallback().map(|hour| {
            let name = name_of(hour);
            format!("; {} stays, because an accident may need it for three days", name.as_str())
        });
        Failure::new(format!(
            "{what}, so no snapshot is created{}; delete files or snapshots, or lower --min-free{}",
            fallback.unwrap_or_default(),
            self.replica_space(plan)
        ))
    }

    /// The end of a message about missing space, if replicas hold some.
    fn replica_space(&self, plan: &Plan) -> String {
        let describe = |replica: Replica<'_>| {
            let blocks = replica.held_blocks(&plan.costs, &self.all);
            let held = size::show(blocks.saturating_mul(BLOCK_BYTES as u64));
            (blocks >= FULL_BLOCKS)
                .then(|| format!("; the replica {:?} holds {held}", replica.name))
        };
        let text: String = Replica::all(&self.all).into_iter().filter_map(describe).collect();
        if text.is_empty() { text } else { format!("{text}: {SPACE_REMEDY}") }
    }

    /// Logs an early deletion, and notes it for `status`.
    fn report(&mut self, plan: &Plan, eras: &[Era], reason: Reason) {
        let why = match reason {
            Reason::Expired => return,
            Reason::MinFree => &format!("to keep {} free", self.rules.min_free),
            Reason::Full => "because the volume is full",
            Reason::Fragmented => "because the free space is too fragmented for metadata",
            Reason::Archiver => "because outrider archive wait needs their space",
        };
        log::warn(&format!("snapshots must go early {why}{}", self.replica_space(plan)));

        let deleted = plan.own.iter().filter(|(era, _)| eras.contains(era));
        let hours = Vec::from_iter(deleted.map(|(_, hour)| *hour));
        self.note(|schedule| schedule.note_early(&hours, now_s()));
    }

    /// Stores a result. A volume that cannot do that still needs the rest of the run.
    fn note(&mut self, edit: impl Fn(&mut Schedule)) {
        if !self.request.dry_run
            && let Err(Failure { what, .. }) = store(self.snapshots, edit)
        {
            log::warn(&format!("outrider status will not show the result of this run: {what}"));
        }
    }

    fn delete(&mut self, eras: &[Era]) -> Result<(), Failure> {
        for old in self.all.iter().filter(|snapshot| eras.contains(&snapshot.era)) {
            if self.request.dry_run {
                say("would delete", old.spec.name)?;
            } else if !expire(self.snapshots, old, &self.holds)? {
                self.refused.push(old.era);
            }
        }
        Ok(())
    }

    /// Measures the volume. If space is missing, that waits for the deletions in progress.
    fn measure(&mut self) -> Result<Plan, Failure> {
        // A leader that is short of space may reuse the blocks being read.
        self.measure_once().or_else(|_| self.measure_once())
    }

    fn measure_once(&mut self) -> Result<Plan, Failure> {
        use SnapshotState::{Closing, Deleting};
        loop {
            let all = self.snapshots.list()?;
            self.holds = Holds::query(self.snapshots)?;
            self.all = all;

            let (mut plan, shortage) = self.plan()?;
            if !plan.is_short() {
                return Ok(plan);
            }

            let is_leaving = |snapshot: &Snapshot| matches!(snapshot.state, Closing | Deleting);
            let begun = Vec::from_iter(self.all.iter().copied().filter(is_leaving));
            if begun.is_empty() {
                let volume = self.snapshots.volume()?;
                plan.costs.read_held(&volume)?;
                if let Some(((_, costs), shortage)) = plan.long_shortage.as_mut().zip(shortage) {
                    costs.read_extents(&volume, shortage.extent_blocks_min)?;
                }
            } else {
                self.snapshots.await_removal(&begun)?;
            }

            // The costs are valid only for the snapshots that were listed.
            if self.snapshots.list()? == self.all {
                return Ok(plan);
            }
        }
    }

    /// Whether calls keep failing for lack of space since the last early deletion.
    fn are_calls_failing(&mut self, volume: &Volume) -> Result<bool, Failure> {
        let reports = self
            .snapshots
            .ask(|leader| leader.space().and_then(|_| troubles(leader, REPORTS_MAX)).map(Ok))?;
        let reports = reports.map_err(|error| self.snapshots.rejected(error))?;

        let early_s = Schedule::read(volume)?.0.early_s.get();
        Ok(reports.iter().any(|report| report.refusals != 0)
            && now_s().abs_diff(early_s) > REPORT_AGE_MAX_S)
    }

    /// The plan, without the held blocks, and the shortage that it is based on.
    fn plan(&mut self) -> Result<(Plan, Option<Shortage>), Failure> {
        let space = self.snapshots.space()?;
        let volume = self.snapshots.volume()?;
        let costs = Costs::new(&volume.super_block, &self.all);
        let floors = Floors::of(&volume.super_block);
        let overwrites = floors.overwrites();
        let common_hour = self.snapshots.median_time_s()? / HOUR_S;

        // Failing calls count only if little is free, or long extents are missing.
        let little = FAILING_BLOCKS_MAX.min(space.blocks / 100);
        let are_failing = self.are_calls_failing(&volume)?;
        let long = self.snapshots.ask(|leader| long_extents::query(leader).map(Ok))?;
        let long = long.map_err(|error| self.snapshots.rejected(error))?;
        let _pin = RootPin::begin(&volume.device, &volume.super_block);
        let shortage = Shortage::measure(&volume, long, are_failing)?;
        let is_failing = are_failing && (space.blocks_free < little || shortage.is_some());

        let mut free = space.blocks_free.cast_signed();
        if free == 0 {
            // The leader does not report how much of the reserves is in use.
            let root = volume.newest_root()?;
            let unused = root.fields().free_blocks.get() + volume.lent(&root)?;
            let floor = floors.data() - floors.overwrites() + overwrites;
            free = (unused.cast_signed() - floor.cast_signed() - costs.reserve()).min(0);
        }
        let run_blocks = volume.runs()?.iter().map(|run| run.entry.extent().len()).sum();

        // Only its name marks a snapshot as automatic.
        let ready = self.all.iter().filter(|snapshot| is_ready(snapshot));
        let with_hour = |snapshot: &Snapshot| Some((snapshot.era, hour_of(snapshot.spec.name)?));
        let own = Vec::from_iter(ready.clone().filter_map(with_hour));
        let held = self.all.iter().filter(|snapshot| self.holds.describe(snapshot).is_some());
        let protected = held.map(|snapshot| snapshot.era).chain(self.refused.iter().copied());

        let free_below = |bytes: u64| space.blocks.saturating_sub(bytes / BLOCK_BYTES as u64) + 1;
        let plan = Plan {
            rules: self.rules,
            hour: now_s() / HOUR_S,
            common_hour,
            others: ready.count() - own.len(),
            own,
            protected: protected.collect(),
            long_shortage: shortage
                .map(|missing| (missing.blocks.cast_signed(), costs.without_reserves())),
            costs,
            free,
            min_free: self.rules.min_free.blocks(space.blocks),
            failing_below: is_failing.then_some(little.cast_signed()),
            next_reserve: reserve(&volume.super_block, run_blocks),
            overwrites: overwrites.cast_signed(),
            archiver_free: self.wait_bytes.map(|bytes| free_below(bytes).cast_signed()),
        };
        Ok((plan, shortage))
    }
}
