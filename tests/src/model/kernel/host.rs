//! Model kernels on the machines of a world.
//!
//! # Invariants
//!
//! * An entry, attribute, ACL, listing or page that a kernel would use is covered by a lock that
//!   its mount holds, and a dirty page by a write lock. This is checked after each step of a mount
//!   that is joining or has its lease.

use super::front_end::FrontEnd;
use super::history::History;
use super::instance::MountInstance;
use super::threads::Threads;
use super::{Behaviour, Counts, Kernel};
use crate::check::Checker;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::MountState;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Counter of the calls that needed no request.
pub const CACHE_HITS: &str = "kernel cache hits";
/// Counter of those among them that listed a directory.
pub const LISTING_HITS: &str = "cached listings read";
/// Counter of stalls.
pub const STALLS: &str = "replies applied late";
/// Counter of invalidations.
pub const INVALIDATIONS: &str = "kernel caches recalled";
/// Counter of the write-backs of a page that has several blocks.
pub const LARGE_WRITE_BACKS: &str = "large pages written back";

/// The kernels of a world, and the checker of their caches.
#[derive(Clone)]
pub struct Kernels {
    newest: Rc<RefCell<BTreeMap<HostId, Kernel>>>,
    history: Rc<RefCell<History>>,
    counts: Rc<RefCell<Counts>>,
}

impl Kernels {
    /// Adds the checker to a world. The kernels record their requests in `history`.
    pub fn new(world: &mut World, history: Rc<RefCell<History>>) -> Kernels {
        let kernels = Kernels { newest: Rc::default(), history, counts: Rc::default() };
        world.add_checker(kernels.clone());
        kernels
    }

    /// Starts the kernel of a machine that has booted.
    #[must_use]
    pub fn boot(&self, world: &World, host: HostId, behaviour: Behaviour, rng: Rng) -> Host {
        let instance = MountInstance { host, number: world.boots(host) };
        let kernel = Kernel::new(
            instance,
            Rc::clone(&self.history),
            Rc::clone(&self.counts),
            behaviour,
            rng,
        );
        self.newest.borrow_mut().insert(host, kernel.clone());
        Host { front_end: FrontEnd::new(kernel.clone()), kernel, threads: Threads::default() }
    }
}

impl Checker for Kernels {
    fn name(&self) -> &'static str {
        "coherence"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        if let Some(Platform { mount, .. }) = world.guest(host)
            && matches!(mount.state(), MountState::Joining | MountState::Mounted)
            && let Some(kernel) = self.newest.borrow().get(&host)
            && kernel.mount_id().number == world.boots(host)
        {
            let checked = kernel.0.borrow().check_caches(world.clock(host), mount);
            return checked.map_err(|what| format!("{host}: {what}"));
        }
        Ok(())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let counts = self.counts.borrow();
        vec![
            ("requests signalled", counts.interrupts),
            ("requests aborted by a signal", counts.aborted),
            ("requests never read", counts.dropped),
            ("lookups forgotten", counts.forgotten),
            (CACHE_HITS, counts.cache_hits),
            (LISTING_HITS, counts.listing_hits),
            (STALLS, counts.stalls),
            (INVALIDATIONS, counts.invalidations),
            ("cache records saved", counts.reloads),
            (LARGE_WRITE_BACKS, counts.large_write_backs),
            ("threads starved", counts.starvations),
            ("calls of a mount on its own files", counts.own_calls),
            ("grace periods", counts.grace_periods),
        ]
    }
}

/// One boot of a machine: its kernel, its mount's front end, and its programs.
pub struct Host {
    /// The kernel.
    pub kernel: Kernel,
    /// The threads of the programs.
    pub threads: Threads,
    front_end: FrontEnd,
}

impl Host {
    /// Whether the machine has crashed since this boot.
    #[must_use]
    pub fn has_crashed(&self, world: &World) -> bool {
        let MountInstance { host, number } = self.kernel.mount_id();
        world.guest::<Platform>(host).is_none() || world.boots(host) != number
    }

    /// Whether every program, request and invalidation has ended.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.threads.count() == 0 && self.front_end.is_idle()
    }

    /// Exchanges requests and replies, and runs all threads. The machine must be running.
    pub fn tick(&mut self, world: &mut World) {
        let host = self.kernel.mount_id().host;
        self.kernel.tick(world.clock(host));
        if world.guest(host).is_some_and(|platform| self.front_end.has_work(platform)) {
            world.with(host, |platform, now| self.front_end.exchange(platform, now));
        }
        let moment = self.kernel.0.borrow().history.borrow_mut().moment();
        self.kernel.0.borrow_mut().exchanged = moment;
        self.threads.run(&self.kernel.progress());
        self.front_end.run_tasks();
    }

    /// Aborts the connection, and runs the threads until none waits for another.
    pub fn abort(&mut self) {
        self.kernel.abort();
        let progress = self.kernel.progress();
        progress.repeat(|| {
            self.threads.run(&progress);
            self.front_end.run_tasks();
        });
    }
}
