//! Changes of the settings in use: the volume grows, and gets features. Each host sees each new
//! size at a random time.
//!
//! # Invariants
//!
//! * Every change is made in the end.

use super::{Counter, Setup};
use crate::check::Checker;
use crate::check::settings::SettingsChecker;
use crate::scenario::configurer::{Configurer, ConfigurerProgram, Wanted};
use crate::sim::cluster::state;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::node::MountState;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// Counter of the features that were enabled in use.
pub(super) const ENABLED: &str = "features enabled";
/// How often a volume grows.
pub(in crate::scenario) const GROWTH_STEPS: u64 = 3;

/// The changes that are still to be made, in their order.
#[derive(Clone, Default)]
pub(super) struct Changes(Rc<RefCell<VecDeque<Wanted>>>);

impl Changes {
    /// Plans the steps of a growth.
    pub(super) fn add_growth(&mut self, setup: &Setup) {
        let (mut rng, first) = (setup.rng("growth"), setup.volume.blocks());
        let mut blocks = first;
        for _ in 0..GROWTH_STEPS {
            blocks += rng.one_of(&[1, 2, 100, first / 2, first]);
            self.0.borrow_mut().push_back(Wanted { blocks, features: 0 });
        }
    }

    /// Plans to enable these features, in up to two changes among the others.
    pub(super) fn add_features(&mut self, setup: &Setup, features: u64) {
        let (mut rng, mut all) = (setup.rng("enabled features"), self.0.borrow_mut());
        let some = features & rng.number();
        for features in [some, features & !some].into_iter().filter(|it| *it != 0) {
            let at = rng.below(all.len() as u64 + 1) as usize;
            all.insert(at, Wanted { blocks: 0, features });
        }
    }

    /// Adds the workload that makes the changes, if there are any.
    pub(super) fn add_to(self, world: &mut World, setup: Setup) {
        if self.0.borrow().is_empty() {
            return;
        }
        let sizes: Vec<u64> =
            self.0.borrow().iter().map(|it| it.blocks).filter(|it| *it > 0).collect();
        if let Some(largest) = sizes.last() {
            let first = setup.volume.blocks();
            world.disk_mut().grow(largest - first);
            world.hosts().for_each(|host| world.show_blocks(host, first));
        }
        world.add_checker(SettingsChecker::new(setup.volume, sizes));
        world.add_checker(self.clone());
        let (enabled, rng) = (Counter::add_to(world, ENABLED), setup.rng("changes of settings"));
        world.add_workload(Changer { changes: self, setup, operator: None, enabled, rng });
    }
}

impl Checker for Changes {
    fn name(&self) -> &'static str {
        "changes of settings"
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        self.0.borrow().front().map(|wanted| format!("{wanted:?} is not made"))
    }

    fn is_settled(&self, _: &World) -> bool {
        self.0.borrow().is_empty()
    }
}

/// The workload. It rescans the hosts, and repeats each change until it is made.
struct Changer {
    changes: Changes,
    setup: Setup,
    operator: Option<HostId>,
    enabled: Counter,
    rng: Rng,
}

impl Changer {
    fn pause(&mut self) -> Duration {
        self.rng.span(MILLI, self.setup.duration / 4)
    }
}

impl Workload for Changer {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        let Some(operator) = self.operator else {
            self.operator = Some(world.add_host("operator", ConfigurerProgram(self.setup.volume)));
            // The workload should have begun, and made some files.
            let busy_after = (SECOND * 3).saturating_sub(Duration::from_nanos(world.now().0));
            return Some(busy_after + self.pause());
        };
        let Wanted { blocks, features } = *self.changes.0.borrow().front()?;
        let answer = world.with(operator, |at: &mut Configurer, _| at.obstacles.take()).flatten();
        let is_made = answer.is_some_and(|obstacles| obstacles.is_empty());
        for host in world.hosts().filter(|_| blocks > 0) {
            // The leader does not wait for an absent mount, which fails if it has the old size.
            let is_absent = self.setup.mounts.contains(&host)
                && state(world, host) != Some(MountState::Mounted);
            if is_made || is_absent || self.rng.one_in(40) {
                world.show_blocks(host, blocks);
            }
        }
        if is_made {
            self.changes.0.borrow_mut().pop_front();
            self.enabled.add(features.count_ones().into());
            return Some(self.pause());
        }
        let wanted = Wanted { blocks, features };
        world.with(operator, |at: &mut Configurer, _| at.ask(wanted));
        Some(MILLI * 20)
    }
}
