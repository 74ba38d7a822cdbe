//! The events of a volume in use: an operator's commands, bad data and scarce resources.
//! Every scenario with mounts draws
//! them from the one list here, so that each event meets each workload and each other event.
//!
//! # Invariants
//!
//! * A scenario has every event that its [`Rules`] do not omit with a reason.
//! * Events do not wait for each other, so they overlap.
//! * An event brings its own checkers. It has occurred only if it had an effect: see [`pairs`].

mod bad_disk;
mod checksums;
pub mod clones;
mod fences;
pub mod freezes;
pub mod pairs;
mod patchers;
pub mod reloads;
mod scarcity;
mod settings;
pub(super) mod snapshots;
mod trims;

use super::features;
use crate::check::bad_disk::MET;
use crate::check::shared_blocks::{COUNTED, SharedBlockChecker};
use crate::check::{Checker, discards, settings::GROWS, snapshots::VERIFIED};
use crate::sim::cluster::Cluster;
use crate::sim::rng::Rng;
use crate::sim::time::{MINUTE, Time};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::features::{
    INCOMPAT_CHECKSUMS, INCOMPAT_CLONES, INCOMPAT_ONLINE, INCOMPAT_OVERWRITE_CHECKSUMS,
    INCOMPAT_SNAPSHOTS,
};
use outrider_core::format::super_block::Super;
use snapshots::{Duty, Snapshotter};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

pub(super) use settings::GROWTH_STEPS;

/// The time without faults at the start of some runs.
const FAULT_DELAY: Duration = Duration::from_secs(7);

/// An event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// The volume is frozen and thawed.
    Freeze,
    /// Snapshots are created and deleted.
    Snapshot,
    /// Files in use, and those of snapshots, are cloned.
    Clone,
    /// The checksums of files in use are added, verified and turned off.
    Checksums,
    /// A mount's process is replaced.
    Reload,
    /// Free space is discarded.
    Trim,
    /// The volume grows.
    Growth,
    /// Features are enabled.
    Enable,
    /// File data is read wrong, rots, and becomes unreadable.
    BadDisk,
    /// The mounts have few buffers, slots and places in their queues.
    Scarcity,
}

impl Event {
    /// Every event.
    pub const ALL: [Event; 10] = [
        Event::Freeze,
        Event::Snapshot,
        Event::Clone,
        Event::Checksums,
        Event::Reload,
        Event::Trim,
        Event::Growth,
        Event::Enable,
        Event::BadDisk,
        Event::Scarcity,
    ];

    /// The counter of a report that shows the event's effect.
    #[must_use]
    pub fn counter(self) -> &'static str {
        match self {
            Event::Freeze => freezes::HELD,
            Event::Snapshot => VERIFIED,
            Event::Clone => COUNTED,
            Event::Checksums => checksums::ADDED,
            Event::Reload => reloads::RELOADS,
            Event::Trim => discards::DISCARDS,
            Event::Growth => GROWS,
            Event::Enable => settings::ENABLED,
            Event::BadDisk => MET,
            Event::Scarcity => scarcity::SHORTAGES,
        }
    }

    /// One seed in this many draws the event. The features alone decide on some.
    fn rarity(self) -> u64 {
        match self {
            Event::Snapshot | Event::Clone | Event::Checksums => 1,
            Event::Reload | Event::BadDisk => 2,
            Event::Freeze | Event::Trim | Event::Growth | Event::Enable | Event::Scarcity => 3,
        }
    }
}

/// What a scenario says about its features and events.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The features that its workload needs, in addition to those that a seed draws.
    pub features: u64,
    /// How long events begin.
    pub duration: Duration,
    /// How much longer snapshots are taken and read, because few succeed among some faults.
    pub more_for_snapshots: Duration,
    /// The events of every seed.
    pub always: &'static [Event],
    /// The events that its own workload causes.
    pub own: &'static [Event],
    /// The events that never occur, each with the reason.
    pub omitted: &'static [(Event, &'static str)],
}

impl Rules {
    /// The rules of a scenario that has all events for this long.
    #[must_use]
    pub const fn lasting(duration: Duration) -> Rules {
        let more_for_snapshots = Duration::ZERO;
        Rules { features: 0, duration, more_for_snapshots, always: &[], own: &[], omitted: &[] }
    }

    /// Whether the scenario never has this event.
    #[must_use]
    pub fn omits(&self, event: Event) -> bool {
        self.omitted.iter().any(|(omitted, _)| *omitted == event)
    }

    /// The features and events of a seed.
    #[must_use]
    pub fn draw(self, seed: u64) -> Schedule {
        let mut rng = Rng::new(seed).fork("events");
        let is_drawn =
            |it: &Event| (rng.one_in(it.rarity()) || self.always.contains(it)) && !self.omits(*it);
        let events: Vec<Event> = Event::ALL.into_iter().filter(is_drawn).collect();
        let enables = events.contains(&Event::Enable);
        let enabled = if enables { rng.number() & INCOMPAT_ONLINE } else { 0 };
        Schedule {
            rules: self,
            seed,
            features: features::draw(seed) | self.features,
            enabled,
            events,
        }
    }
}

/// The features and events of one run.
#[derive(Debug, Clone)]
pub struct Schedule {
    rules: Rules,
    seed: u64,
    features: u64,
    /// The features that are enabled in use, unless the volume has them.
    enabled: u64,
    events: Vec<Event>,
}

impl Schedule {
    /// The same on a volume that is made with these features too.
    #[must_use]
    pub fn needing(self, features: u64) -> Schedule {
        Schedule { features: self.features | features, ..self }
    }

    /// The same without any but these events.
    #[must_use]
    pub fn only(mut self, events: &[Event]) -> Schedule {
        self.events.retain(|event| events.contains(event));
        self
    }

    /// The features with which the volume is made.
    #[must_use]
    pub fn features(&self) -> u64 {
        self.features
    }

    /// Whether the faults begin late, as in one run of three. Among them, a freeze or a reload
    /// seldom succeeds.
    #[must_use]
    pub fn delays_faults(&self) -> bool {
        Rng::new(self.seed).fork("delay of faults").one_in(3)
    }

    /// Whether the run attempts this event. Faults can still prevent it.
    #[must_use]
    pub fn has(&self, event: Event) -> bool {
        let gets = |features| (self.features | self.enabled) & features != 0;
        let is_possible = match event {
            Event::Freeze | Event::Reload | Event::Trim | Event::Growth | Event::Scarcity => true,
            Event::Snapshot => gets(INCOMPAT_SNAPSHOTS),
            Event::Clone => gets(INCOMPAT_CLONES | INCOMPAT_SNAPSHOTS),
            Event::Checksums | Event::BadDisk => gets(INCOMPAT_CHECKSUMS),
            Event::Enable => self.enabled & !self.features != 0,
        };
        is_possible && self.events.contains(&event)
    }

    /// Starts the events and their checkers. An event whose feature is enabled later is refused
    /// until then.
    pub fn start(&self, world: &mut World, volume: Super, mounts: &[HostId]) {
        let Rules { duration, more_for_snapshots, own, .. } = self.rules;
        let end = world.now().plus(duration);
        let setup = Setup { volume, mounts: mounts.to_vec(), seed: self.seed, duration, end };
        let later = end.plus(more_for_snapshots * self.has(Event::Snapshot).into());
        if self.has(Event::Clone) || self.has(Event::Snapshot) {
            SharedBlockChecker::add_to(world, volume);
        }
        if self.delays_faults() {
            world.delay_faults(FAULT_DELAY);
        }
        let mut changes = settings::Changes::default();
        let mut disk = None;
        for event in Event::ALL.into_iter().filter(|it| self.has(*it) && !own.contains(it)) {
            let setup = setup.clone();
            match event {
                Event::Freeze => freezes::Freezes::add_to(world, setup),
                Event::Snapshot => {
                    Snapshotter::add_to(world, volume, self.seed, Duty::Alternate(later));
                }
                Event::Clone => clones::Cloners::add_to(world, &setup, later),
                Event::Checksums => checksums::ChecksumCalls::add_to(world, setup),
                Event::Reload => reloads::Reloads::add_to(world, setup),
                Event::Trim => trims::Trims::add_to(world, setup),
                Event::Growth => changes.add_growth(&setup),
                Event::Enable => changes.add_features(&setup, self.enabled & !self.features),
                Event::BadDisk => disk = Some(bad_disk::add_to(world, setup)),
                Event::Scarcity => {
                    scarcity::add_to(
                        world,
                        Setup { end: later, ..setup },
                        self.has(Event::Snapshot),
                    );
                }
            }
        }
        if self.has(Event::BadDisk) || self.has(Event::Scarcity) {
            patchers::add_to(world, setup.clone(), disk);
        }
        let enables_marks = self.enabled & !self.features & INCOMPAT_OVERWRITE_CHECKSUMS != 0;
        fences::Fences::add_to(world, setup.clone(), enables_marks && self.has(Event::Enable));
        changes.add_to(world, setup);
    }

    /// The same on all mounts of a cluster.
    #[must_use]
    pub fn start_on(&self, mut cluster: Cluster) -> Cluster {
        self.start(&mut cluster.world, cluster.volume, &cluster.mounts);
        cluster
    }
}

/// Where and for how long an event occurs.
#[derive(Clone)]
struct Setup {
    /// The volume as it was made.
    volume: Super,
    mounts: Vec<HostId>,
    seed: u64,
    duration: Duration,
    /// No event begins after this time.
    end: Time,
}

impl Setup {
    fn rng(&self, purpose: &str) -> Rng {
        Rng::new(self.seed).fork(purpose)
    }

    /// A random pause. `longest` is for a run of a minute; a shorter run has shorter pauses.
    fn pause(&self, rng: &mut Rng, shortest: Duration, longest: Duration) -> Duration {
        let seconds = self.duration.clamp(MINUTE / 3, MINUTE).as_secs() as u32;
        rng.span(shortest, longest * seconds / 60)
    }

    fn is_over(&self, world: &World) -> bool {
        world.now() >= self.end
    }
}

/// Work of an event that must end for the world to settle.
#[derive(Clone)]
struct Unfinished {
    name: &'static str,
    is_pending: Rc<Cell<bool>>,
}

impl Unfinished {
    fn add_to(world: &mut World, name: &'static str) -> Unfinished {
        let work = Unfinished { name, is_pending: Rc::new(Cell::new(true)) };
        world.add_checker(work.clone());
        work
    }
}

impl Checker for Unfinished {
    fn name(&self) -> &'static str {
        self.name
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        self.is_pending.get().then(|| "a call has not ended".to_owned())
    }
}

/// A counter in the report of a run.
#[derive(Clone)]
struct Counter {
    name: &'static str,
    count: Rc<Cell<u64>>,
}

impl Counter {
    fn add_to(world: &mut World, name: &'static str) -> Counter {
        let counter = Counter { name, count: Rc::default() };
        world.add_checker(counter.clone());
        counter
    }

    fn add(&self, more: u64) {
        self.count.update(|count| count + more);
    }
}

impl Checker for Counter {
    fn name(&self) -> &'static str {
        self.name
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(self.name, self.count.get())]
    }
}
