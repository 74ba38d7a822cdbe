//! A year of `auto` on a model of a volume, which counts its space without [`Costs`].

use super::{Costs, Era, FULL, Plan, Reason, Rules, SNAPSHOTS_MAX, Step};
use outrider_core::mutant::{Mutant, activate};
use proptest::prelude::*;
use proptest::test_runner::TestRng;
use std::collections::{BTreeMap, BTreeSet};

const BLOCKS: i64 = 100_000;
const OVERWRITES: i64 = BLOCKS / 128;
const THREE_DAYS: i64 = 72;

#[derive(Clone, Default)]
struct Model {
    era: u32,
    hour: i64,
    /// By era: its hour unless it has another name, its reserve, and the end of its hold.
    snapshots: BTreeMap<u32, (Option<i64>, i64, i64)>,
    /// The birth and the blocks of each file.
    files: Vec<(u32, i64)>,
    /// The blocks of deleted data, by birth and death.
    held: BTreeMap<(u32, u32), i64>,
}

impl Model {
    fn live(&self) -> i64 {
        self.files.iter().map(|it| it.1).sum()
    }

    fn reserve(&self) -> i64 {
        self.snapshots.values().last().map_or(0, |it| it.1)
    }

    fn free(&self) -> i64 {
        BLOCKS - self.live() - self.held.values().sum::<i64>() - self.reserve()
    }

    fn delete(&mut self, eras: &[Era]) {
        eras.iter().for_each(|era| _ = self.snapshots.remove(&era.0));
        let next = |birth: u32| self.snapshots.range(birth + 1..).next();
        self.held.retain(|(birth, death), _| next(*birth).is_some_and(|(era, _)| era <= death));
    }

    fn without(&self, eras: &[Era]) -> Model {
        let mut copy = self.clone();
        copy.delete(eras);
        copy
    }

    fn create(&mut self, hour: Option<i64>) {
        self.era += 1;
        self.snapshots.insert(self.era, (hour, self.live() / 100, 0));
    }

    fn write(&mut self, blocks: i64, floor: i64) {
        let blocks = blocks.min(self.free() - floor);
        self.files.extend((blocks > 0).then_some((self.era, blocks)));
    }

    /// Overwrites this many of the oldest blocks.
    fn overwrite(&mut self, mut blocks: i64) {
        while blocks > 0 {
            let (birth, left) = &mut self.files[0];
            let taken = blocks.min(*left);
            *left -= taken;
            *self.held.entry((*birth, self.era)).or_default() += taken;

            self.files.retain(|(_, blocks)| *blocks > 0);
            self.files.push((self.era, taken));
            blocks -= taken;
        }
        self.delete(&[]);
    }

    /// What users and the operator do in an hour.
    fn work(&mut self, rng: &mut TestRng) {
        let event = rng.random_range(0..200);
        let burst = if event == 0 { 10 } else { 1 };
        for _ in 0..self.files.len().min(if event < 25 { burst } else { 0 }) {
            let (birth, blocks) = self.files.swap_remove(rng.random_range(0..self.files.len()));
            *self.held.entry((birth, self.era)).or_default() += blocks;
            self.delete(&[]);
            self.write(if event < 12 { blocks } else { 0 }, -OVERWRITES);
        }
        let chosen = rng.random_range(0..=self.snapshots.len());
        let hold = self.hour + rng.random_range(1..300);
        let other = self.snapshots.iter().find(|it| it.1.0.is_none()).map(|it| Era(*it.0));
        match (event, other) {
            (25..45, _) if self.live() < BLOCKS / 2 => self.write(rng.random_range(1..3000), 0),
            (45, _) if rng.random_range(0..4) == 0 => (0..20).for_each(|_| self.write(3000, 0)),
            (46, _) => self.snapshots.values_mut().skip(chosen).take(1).for_each(|it| it.2 = hold),
            (47, None) if self.free() > BLOCKS / 50 => self.create(None),
            (47..51, Some(era)) => self.delete(&[era]),
            _ => {}
        }
    }

    fn own(&self) -> Vec<(Era, i64)> {
        self.snapshots.iter().filter_map(|(era, it)| Some((Era(*era), it.0?))).collect()
    }

    fn deletable(&self) -> Vec<Era> {
        let own = self.snapshots.iter().filter(|(_, it)| it.0.is_some() && it.2 <= self.hour);
        own.map(|(era, _)| Era(*era)).collect()
    }

    /// The age of the oldest automatic snapshot, in hours, but at most three days.
    fn reach(&self) -> Option<i64> {
        self.own().first().map(|(_, hour)| (self.hour - hour).min(THREE_DAYS))
    }

    /// The first snapshot of each day, newest first.
    fn daily(&self) -> Vec<Era> {
        self.own().chunk_by(|a, b| a.1 / 24 == b.1 / 24).rev().map(|day| day[0].0).collect()
    }
}

/// A model with its options.
struct Year {
    model: Model,
    rules: Rules,
    min_free: i64,
    archiver_free: Option<i64>,
    /// The kinds of steps that were taken.
    seen: BTreeSet<String>,
}

impl Year {
    fn plan(&self) -> Plan {
        let Year { ref model, rules, min_free, archiver_free, .. } = *self;
        let (own, held) = (model.own(), model.snapshots.iter().filter(|it| it.1.2 > model.hour));
        let mut plan = Plan {
            rules,
            hour: model.hour,
            common_hour: model.hour,
            others: model.snapshots.len() - own.len(),
            own,
            protected: held.map(|it| Era(*it.0)).collect(),
            costs: Costs::default(),
            free: model.free(),
            min_free,
            failing_below: None,
            long_shortage: None,
            next_reserve: model.live() / 100,
            overwrites: OVERWRITES,
            archiver_free,
        };
        model.snapshots.iter().for_each(|(era, it)| plan.costs.push(Era(*era), it.1));
        if plan.is_short() {
            model.held.iter().for_each(|(it, n)| plan.costs.add_held(Era(it.0), Era(it.1), *n));
        }
        plan
    }

    fn run(&mut self) {
        loop {
            match self.plan().next() {
                Step::Delete(eras, reason) => {
                    assert!(!eras.is_empty());
                    self.delete(&eras, reason);
                    continue;
                }
                // The leader refuses a snapshot without room for its reserve.
                Step::Create if self.min_free == 0 && self.model.free() < BLOCKS / 100 => {}
                Step::Create => {
                    assert!(self.model.snapshots.len() < SNAPSHOTS_MAX);
                    self.model.create(Some(self.model.hour));
                    assert!(self.model.free() >= self.min_free, "the reserve crosses --min-free");
                }
                Step::GiveUp => self.check_hopeless(),
                Step::Done => {}
            }
            break;
        }
        self.delete(&self.plan().expired(), Reason::Expired);
    }

    fn check_hopeless(&mut self) {
        self.seen.insert("GiveUp".to_owned());
        let (model, mut all) = (&self.model, self.model.deletable());
        let (free, most) = (model.free(), model.without(&all).free());
        assert!(free >= FULL || most < 2 * FULL, "writes keep failing");
        assert!(free > -OVERWRITES || most < -OVERWRITES / 2, "overwrites keep failing");
        assert!(
            self.archiver_free.is_none_or(|it| free >= it || most < it),
            "writers keep waiting"
        );
        let daily = model.daily();
        let is_old = |era: &&Era| model.snapshots[&era.0].0 < Some(model.hour - THREE_DAYS);
        let kept = [daily.first(), daily.iter().find(is_old).or(daily.last())];
        all.retain(|era| !kept.contains(&Some(era)));
        let after = model.without(&all);
        let after = after.free() + after.reserve() - model.reserve().max(model.live() / 100);
        let is_at_watermark = self.archiver_free.is_some_and(|it| (it..it + 1000).contains(&free));
        assert!(after < self.min_free || is_at_watermark, "a snapshot could be created");
    }

    fn delete(&mut self, eras: &[Era], reason: Reason) {
        if eras.is_empty() {
            return;
        }
        self.seen.insert(format!("{reason:?}"));
        let (model, allowed, daily) = (&self.model, self.model.deletable(), self.model.daily());
        assert!(eras.iter().all(|era| allowed.contains(era)), "a hold is broken");
        let may_lose_reach = match reason {
            Reason::Expired => self.rules.daily <= 3,
            Reason::Full | Reason::Archiver => true,
            Reason::MinFree | Reason::Fragmented => false,
        };
        let keeps_reach = model.without(eras).reach() == model.reach();
        assert!(keeps_reach || may_lose_reach, "{reason:?} deletes the state of three days ago");

        if reason == Reason::Expired {
            let hourly = model.own().into_iter().rev().take(self.rules.hourly.into());
            let daily = daily.into_iter().take(self.rules.daily.into());
            assert!(hourly.map(|it| it.0).chain(daily).all(|era| !eras.contains(&era)));
            return self.model.delete(eras);
        }
        let (free, after) = (model.free(), model.without(eras));
        let is_needed = match reason {
            Reason::Full => free < FULL,
            Reason::Archiver => {
                self.archiver_free.is_some_and(|it| free < it && it <= after.free())
            }
            _ => free < self.min_free + model.live() / 100 && !eras.contains(&daily[0]),
        };
        assert!(self.min_free > 0 && is_needed, "{reason:?} with {free} free");
        for spared in 0..eras.len() {
            let less = model.without(&[&eras[..spared], &eras[spared + 1..]].concat());
            let gains = after.held.len() < less.held.len() || after.free() > less.free();
            assert!(gains, "{:?} is deleted for no gain", eras[spared]);
        }
        self.model = after;
    }
}

/// Whether the hosts run in this hour: always, in office hours, or once on three days a week.
fn is_on(pattern: usize, hour: i64) -> bool {
    let (weekday, time) = (hour / 24 % 7, hour % 24);
    [true, weekday < 5 && (8..18).contains(&time), [0, 2, 4].contains(&weekday) && time == 9]
        [pattern]
}

fn year(pattern: usize, keep: (u8, u8), free: (i64, Option<i64>), rng: &mut TestRng) -> Year {
    let rules = Rules { hourly: keep.0, daily: keep.1, ..Rules::DEFAULT };
    let (model, seen) = Default::default();
    let mut year = Year { model, rules, min_free: free.0, archiver_free: free.1, seen };
    for hour in (0..365 * 24).filter(|hour| is_on(pattern, *hour)) {
        year.model.hour = hour;
        year.model.work(rng);
        year.run();
    }
    year
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4))]

    #[test]
    fn year_of_runs_deletes_only_for_gain_and_never_stays_stuck(
        pattern in 0..3_usize,
        keep in (0..30_u8, 1..20_u8),
        min_free in prop::sample::select(&[0, 1000, 5000, 20_000][..]),
        archiver_free in prop::option::of(5000..30_000_i64),
        mut rng in Just(()).prop_perturb(|(), rng| rng),
    ) {
        year(pattern, keep, (min_free, archiver_free), &mut rng);
    }
}

#[test]
fn year_of_the_model_has_each_kind_of_step() {
    let mut rng = TestRng::deterministic_rng(prop::test_runner::RngAlgorithm::ChaCha);
    let seen = [None, Some(15_000)].map(|it| year(1, (24, 14), (5000, it), &mut rng).seen);
    let all = Vec::from_iter(&seen[0] | &seen[1]);
    assert_eq!(all, ["Archiver", "Expired", "Full", "GiveUp", "MinFree"]);
}

/// A year in which a faulty job overwrites files every 15 days, for three hours, and leaves 4%
/// free. The accidents begin at every hour of the day, and on every day of the week.
fn year_of_accidents(pattern: usize) {
    let (model, seen) = Default::default();
    let mut year = Year { model, rules: Rules::DEFAULT, min_free: 5000, archiver_free: None, seen };
    year.model.write(BLOCKS * 7 / 10, 0);
    let starts = Vec::from_iter((0..24).map(|nth| (10 + 15 * nth) * 24 + nth));

    for hour in 0..365 * 24 {
        let model = &mut year.model;
        model.hour = hour;
        let start = starts.iter().rfind(|start| **start <= hour);
        if let Some(hours_left @ 1..) = start.map(|start| start + 3 - hour) {
            let blocks = (model.free() - BLOCKS * 4 / 100) / hours_left;
            model.overwrite(blocks);
            assert!(model.free() >= FULL, "writes succeed");
        }
        // After five days the operator has restored the files, and makes room.
        if let Some(start) = start.filter(|start| hour == *start + 5 * 24 && model.free() < 5000) {
            let before = model.own().into_iter().filter(|(_, hour)| *hour < start + 3);
            model.delete(&Vec::from_iter(before.map(|(era, _)| era)));
        }
        if is_on(pattern, hour) {
            year.run();
        }

        let oldest = year.model.own().first().map(|(_, hour)| *hour);
        let is_unnoticed = start.is_some_and(|start| hour <= start + THREE_DAYS);
        assert!(!is_unnoticed || oldest < start.copied(), "the state before {start:?} is gone");
    }
    assert!(year.seen.contains("GiveUp") && year.model.era > 50, "{:?}", year.seen);
}

#[test]
fn state_from_before_an_accident_stays_for_three_days() {
    (0..3).for_each(year_of_accidents);

    activate(Some(Mutant::ScheduleKeepsNoOldState));
    let wrong = std::panic::catch_unwind(|| year_of_accidents(0));
    activate(None);
    assert!(wrong.is_err());
}

#[test]
fn weekly_runs_stay_below_the_limit() {
    let (model, seen) = Default::default();
    let mut year = Year { model, rules: Rules::DEFAULT, min_free: 0, archiver_free: None, seen };
    for week in 0..300 {
        year.model.hour = week * 7 * 24;
        year.run();
    }
    assert_eq!(year.model.era, 300);
}

#[test]
fn newest_daily_snapshot_goes_if_large_writes_keep_failing() {
    let (model, seen) = Default::default();
    let mut year = Year { model, rules: Rules::DEFAULT, min_free: 5000, archiver_free: None, seen };
    year.run();
    year.model.held.insert((0, 1), BLOCKS - 900);
    let steps =
        [None, Some(900), Some(901)].map(|it| Plan { failing_below: it, ..year.plan() }.next());
    assert_eq!(steps, [Step::GiveUp, Step::GiveUp, Step::Delete(vec![Era(1)], Reason::Full)]);
}

#[test]
fn shortage_of_long_extents_costs_the_newest_daily_snapshot_only_if_that_ends_failures() {
    let (model, seen) = Default::default();
    let mut year = Year { model, rules: Rules::DEFAULT, min_free: 5000, archiver_free: None, seen };
    year.run();
    let mut held = year.plan().costs.without_reserves();
    held.add_held(Era(0), Era(1), 900);
    let steps = [(900, None), (901, Some(1)), (900, Some(1))].map(|(missing, failing_below)| {
        let long_shortage = Some((missing, held.clone()));
        Plan { long_shortage, failing_below, ..year.plan() }.next()
    });
    assert_eq!(steps, [Step::Done, Step::Done, Step::Delete(vec![Era(1)], Reason::Fragmented)]);
}
