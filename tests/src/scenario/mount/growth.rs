//! The scenario `growth`: the hosts and faults of `mount`, on a volume that grows several times.
//! Each host sees each new size at a random time.

use super::{MOUNTS, SERVERS, populate, required_faults};
use crate::check::Checker;
use crate::check::settings::SettingsChecker;
use crate::cluster::Builder;
use crate::cluster::volume::{BLOCKS, formatted_as};
use crate::scenario::configurer::{Configurer, ConfigurerProgram, Wanted};
use crate::scenario::{Scenario, features};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::mount::MountState;
use outrider_core::format::features::INCOMPAT_SETTINGS;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const GROWS: usize = 3;
const OPERATOR: HostId = HostId(SERVERS + MOUNTS);

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "growth",
    required_work: &["grows"],
    goals: &[("grows", 10_000)],
    world,
    ..super::SCENARIO
};

fn world(seed: u64) -> World {
    let mut rng = Rng::new(seed).fork("growth");
    let mut blocks = BLOCKS;
    let sizes = [(); GROWS].map(|()| {
        blocks += [1, 2, 100, BLOCKS / 2, BLOCKS][rng.below(5) as usize];
        blocks
    });
    let (mut image, volume) = formatted_as(SERVERS, BLOCKS, features::draw(seed));
    image.grow(blocks - BLOCKS);
    let done = Rc::new(Cell::new(0));
    let grower = Grower { sizes, done: Rc::clone(&done), due: Time(0).plus(SECOND * 2), rng };
    let cluster = Builder::new(seed).on((image, volume)).random_faults(required_faults());
    let mut world = populate(cluster, seed, false).world;
    world.add_workload(grower);
    assert_eq!(world.add_host("operator", ConfigurerProgram(volume)), OPERATOR);
    world.hosts().for_each(|host| world.show_blocks(host, BLOCKS));
    world.add_checker(SettingsChecker::new(volume, sizes));
    world.add_checker(AllGrown(done));
    world
}

/// Rescans the hosts, and repeats each grow until it is made.
struct Grower {
    sizes: [u64; GROWS],
    /// The number of grows that were answered.
    done: Rc<Cell<usize>>,
    /// The start of the next grow.
    due: Time,
    rng: Rng,
}

impl Workload for Grower {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let blocks = *self.sizes.get(self.done.get())?;
        if world.now() < self.due {
            return Some(self.due.since(world.now()));
        }
        let answer = world.with(OPERATOR, |at: &mut Configurer, _| at.obstacles.take()).flatten();
        let is_made = answer.is_some_and(|obstacles| obstacles.is_empty());
        for host in world.hosts() {
            // The leader does not wait for an absent mount, which fails if it has the old size.
            let state = world.guest::<Platform>(host).map(|at| at.mount.state());
            let is_absent = host.0 >= SERVERS && state != Some(MountState::Mounted);
            if is_made || is_absent || self.rng.below(40) == 0 {
                world.show_blocks(host, blocks);
            }
        }
        if is_made {
            self.done.set(self.done.get() + 1);
            self.due = world.now().plus(self.rng.span(MILLI, SECOND * 15));
        } else {
            world.with(OPERATOR, |at: &mut Configurer, _| {
                at.ask(Wanted { blocks, features: INCOMPAT_SETTINGS });
            });
        }
        Some(MILLI * 20)
    }
}

/// Requires that every grow is made in the end.
struct AllGrown(Rc<Cell<usize>>);

impl Checker for AllGrown {
    fn name(&self) -> &'static str {
        "grows"
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        (self.0.get() < GROWS).then(|| format!("grow {} is not made", self.0.get() + 1))
    }
}
