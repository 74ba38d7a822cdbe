//! A small volume that is filled until ENOSPC, and then emptied.
//!
//! The seed chooses the [`Plan`]. One large file takes most of the volume, so that a run is cheap.
//! It is deleted last: until then deletes have only the reserves, and what they free themselves.
//!
//! # What must hold
//!
//! * Every call returns within a bound, and only calls that add something fail with ENOSPC.
//! * Filling the volume leaves the reserves free.
//! * A mount always has the blocks to commit its dirty items.
//! * When the volume is full, statfs(2) reports little free space, and little of the space in use
//!   is speculative preallocation.
//! * When everything is deleted, the volume has the free space of a new one.

mod driver;
mod user;

pub use user::Filler;

use super::Scenario;
use crate::check::Checker;
use crate::check::checksums::ChecksumChecker;
use crate::check::volume::VolumeChecker;
use crate::fixtures::journals;
use crate::scenario::events::snapshots::{Duty, Snapshotter};
use crate::scenario::events::{Event, GROWTH_STEPS, Rules, Schedule};
use crate::scenario::features;
use crate::sim::cluster::Builder;
use crate::sim::cluster::volume::formatted_as;
use crate::sim::faults::FaultSet;
use crate::sim::platform::{Platform, TIMING};
use crate::sim::rng::Rng;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use driver::{Driver, Port, Script, join};
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::extent::Extent;
use outrider_core::format::features::INCOMPAT_CLONES;
use outrider_core::format::layout::BLOCKS_MIN;
use outrider_core::format::super_block::Super;
use outrider_core::server::Server;
use outrider_core::store::finalize::RESERVE_MIN;
use outrider_core::store::reserves::Floors;
use std::cell::{Cell, RefCell};
use std::mem::take;
use std::rc::Rc;
use std::time::Duration;
use user::{Halt, Tree, User};

const SERVER: HostId = HostId(0);
/// Free blocks that a full volume may report for each mount: space that mounts hold for metadata,
/// and the tails of fragments.
const UNUSED_MAX: u64 = 200;
/// Blocks that an emptied volume may lack: a few runs of three blocks that no compaction joins.
const RESIDUE_MAX: u64 = 12;
/// Blocks of the reserves that the server's trees and the overhead of short runs may take.
const RESERVE_SLACK: u64 = 128;
/// Blocks of each file that fragments the volume.
const FRAGMENT_BLOCKS: u64 = 8;

/// Snapshots and clones are part of the plan, because they decide when space comes back.
const EVENTS: Rules =
    Rules { own: &[Event::Snapshot, Event::Clone], ..Rules::lasting(Duration::from_secs(12)) };
/// The events that change the reserves or the size. They begin when the volume is full.
const WHEN_FULL: [Event; 2] = [Event::Growth, Event::Enable];

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "full",
    required_faults: || FaultSet::NONE,
    required_work: &[ENTRIES],
    goals: &[(ENTRIES, 1_000_000)],
    fault_goal: None,
    events: Some(EVENTS),
    world: |seed| world(seed, Plan::draw(seed)),
    faulty: Duration::ZERO,
    settles_within: MINUTE.saturating_mul(30),
};

const ENTRIES: &str = "entries removed from a full volume";

/// The parameters of one run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The kind of content that fills the volume.
    pub filler: Filler,
    /// How many mounts fill it. Each then removes what the next has made.
    pub mounts: u16,
    /// Free blocks that the large file leaves.
    pub free_blocks: u64,
    /// The free space is cut into short extents first.
    pub fragments: bool,
    /// The mounts have large transactions.
    pub large_transactions: bool,
    /// Files are removed in random order.
    pub shuffles: bool,
    /// Another user of the first mount keeps the volume full during the removal.
    pub refills: bool,
    /// The server crashes during the removal.
    pub server_crashes: bool,
    /// The first mount crashes with open, growing files before the volume is filled.
    pub mount_crashes: bool,
    /// The seed's other events occur too, besides snapshots and clones.
    pub has_events: bool,
}

impl Plan {
    /// One mount, and no complications.
    #[must_use]
    pub fn plain(filler: Filler) -> Plan {
        Plan {
            filler,
            mounts: 1,
            free_blocks: 1000,
            fragments: false,
            large_transactions: false,
            shuffles: false,
            refills: false,
            server_crashes: false,
            mount_crashes: false,
            has_events: false,
        }
    }

    /// The plan of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Plan {
        use Filler::{Attributes, Clones, Data, Links, Logs, Names, Pieces};
        let mut rng = Rng::new(seed).fork("plan");
        let filler = match features::draw(seed) & INCOMPAT_CLONES {
            0 => [Attributes, Names, Links, Data, Logs][(seed % 5) as usize],
            _ => {
                if seed % 10 == 9 {
                    Pieces
                } else {
                    Clones
                }
            }
        };
        Plan {
            filler,
            mounts: rng.within(1..=3) as u16,
            free_blocks: rng.within(800..=2000),
            fragments: rng.below(4) == 0,
            large_transactions: rng.below(2) == 0,
            shuffles: rng.below(2) == 0,
            refills: rng.below(3) == 0,
            server_crashes: rng.below(5) == 0,
            mount_crashes: filler == Logs && rng.below(2) == 0,
            has_events: true,
        }
    }
}

/// The world in which a plan is carried out.
///
/// # Panics
///
/// If the volume cannot be formatted.
#[must_use]
pub fn world(seed: u64, plan: Plan) -> World {
    let clones = matches!(plan.filler, Filler::Clones | Filler::Pieces);
    let schedule = EVENTS.draw(seed).needing(if clones { INCOMPAT_CLONES } else { 0 });
    let schedule = if plan.has_events { schedule } else { schedule.only(EVENTS.own) };
    let (image, volume) = formatted_as(1, BLOCKS_MIN, schedule.features());
    let root = journals::newest_root(&image, &volume).expect("mkfs wrote a root");
    let fresh = root.fields().free_blocks.get() + blocks(root.reserve());
    let mut limits = MountLimits::small();
    if plan.large_transactions {
        let items = &mut limits.items;
        (items.items, items.dirty_items) = (12_288, 8192);
        (items.chunks, items.dirty_chunks) = (16_384, 8192);
    }
    let cluster = Builder::new(seed).on((image, volume)).clients_max(8).mounts(plan.mounts);
    let mut world = cluster.boot_ids().each_mount(|it| it.limits = limits).build().world;
    let (port, outcome, removed) = (Port::default(), Rc::default(), Rc::default());
    let rng = Rng::new(seed).fork("script");
    let floor = Floors::of(&volume).data();
    let reserve_min = RESERVE_MIN * volume.volume().node_blocks();
    let snapshots = match volume.has_snapshots() {
        true => Snapshotter::add_to(&mut world, volume, seed, Duty::Wait),
        false => Rc::new(Cell::new(Duty::Wait)),
    };
    let run = Run {
        plan,
        schedule,
        volume,
        port: port.clone(),
        rng,
        removed: Rc::clone(&removed),
        floor,
        reserve_min,
        snapshots,
    };
    world.add_workload(Driver::new(port, Box::pin(run.all()), Rc::clone(&outcome)));
    world.add_checker(Emptied { plan, volume, outcome, removed, fresh, stalls: 0 });
    world.add_checker(VolumeChecker::new(volume));
    world.add_checker(ChecksumChecker::new(volume));
    world
}

fn blocks(extents: &[Extent]) -> u64 {
    extents.iter().map(Extent::len).sum()
}

/// Blocks of the durable root that are free, or reserved for the next commit.
fn spare_blocks(world: &World) -> Option<u64> {
    let root = world.guest::<Server<'static>>(SERVER)?.store().root()?;
    Some(root.fields().free_blocks.get() + blocks(root.reserve()))
}

fn has_snapshot(world: &World) -> bool {
    world.guest::<Server<'static>>(SERVER).is_some_and(|it| !it.store().trees.snapshots.is_empty())
}

/// The script of one run.
struct Run {
    plan: Plan,
    schedule: Schedule,
    volume: Super,
    port: Port,
    rng: Rng,
    removed: Rc<Cell<u64>>,
    /// The free blocks that growth must leave.
    floor: u64,
    /// The blocks of the smallest commit reserve.
    reserve_min: u64,
    /// With that feature, snapshots are taken while the volume fills. They stay into the deletes.
    snapshots: Rc<Cell<Duty>>,
}

impl Run {
    fn user(&mut self, mount: u16) -> User {
        User {
            port: self.port.clone(),
            host: HostId(1 + mount),
            rng: Rng::new(self.rng.number()),
            timeout: SECOND * 30,
            tree: Tree::default(),
            written: 0,
            open: Vec::new(),
        }
    }

    async fn all(mut self) -> Result<(), String> {
        let mut owner = self.user(0);
        let room = self.prepare(&mut owner).await?;
        let mut users: Vec<User> = (0..self.plan.mounts).map(|mount| self.user(mount)).collect();
        self.snapshots.set(Duty::Create);
        self.start_events(|event| !WHEN_FULL.contains(event)).await;
        self.fill(&mut users, room).await?;
        self.start_events(|event| WHEN_FULL.contains(event)).await;
        self.snapshots.set(Duty::Wait);
        self.empty(&mut users).await?;
        self.snapshots.set(Duty::DeleteAll);
        let tree = take(&mut owner.tree);
        owner.remove(tree).await?;
        for user in &users {
            self.unmount(user.host).await;
        }
        Ok(())
    }

    async fn start_events(&self, is_due: impl Fn(&Event) -> bool) {
        let events: Vec<Event> = Event::ALL.into_iter().filter(is_due).collect();
        let (schedule, volume) = (self.schedule.clone().only(&events), self.volume);
        let mounts: Vec<HostId> = (1..=self.plan.mounts).map(HostId).collect();
        let start = move |world: &mut World| {
            schedule.start(world, volume, &mounts);
            Some(())
        };
        self.port.until(start).await;
    }

    /// Takes all but the plan's free blocks. Returns how many blocks the users can fill.
    async fn prepare(&mut self, owner: &mut User) -> Result<u64, String> {
        self.port.sleep(SECOND * 5).await;
        let taken =
            if self.plan.fragments { 2 * self.plan.free_blocks } else { self.plan.free_blocks };
        // What the mounts have borrowed counts as available. It adds to the room for garbage.
        let borrowed = |world: &mut World| {
            let mounts = world.hosts().filter_map(|host| world.guest::<Platform>(host));
            let loans = mounts.map(|at| at.mount.loan_counters());
            Some(loans.map(|it| it.blocks_lent - it.blocks_returned).sum::<u64>())
        };
        let available = owner.available().await? - self.port.until(borrowed).await;
        owner.allocate(available - taken).await?;
        if self.plan.fragments {
            let large = take(&mut owner.tree);
            while owner.available().await? > UNUSED_MAX {
                for _ in 0..8 {
                    match owner.allocate(FRAGMENT_BLOCKS).await {
                        // A loan for runs can take the rest at any time.
                        Err(Halt::Full) if owner.available().await? <= UNUSED_MAX => break,
                        result => result?,
                    }
                }
            }
            owner.fill(Filler::Data).await?;
            owner.close_all().await?;
            let mut holes = Tree::default();
            for (at, file) in take(&mut owner.tree.files).into_iter().enumerate() {
                [&mut holes, &mut owner.tree][at % 2].files.push(file);
            }
            owner.remove(holes).await?;
            owner.tree.files.extend(large.files);
            owner.tree.dirs.extend(large.dirs);
        }
        let room = owner.available().await?;
        if !self.plan.mount_crashes {
            return Ok(room);
        }
        while owner.written < room / 3 * BLOCK_BYTES as u64 {
            owner.grow(Filler::Logs).await?;
        }
        self.port.sleep(SECOND * 2).await;
        owner.open.clear();
        restart(&self.port, owner.host).await;
        self.port.sleep(SECOND * 20).await;
        Ok(room - room / 3)
    }

    async fn fill(&self, users: &mut [User], room: u64) -> Result<(), String> {
        let filler = self.plan.filler;
        join(users.iter_mut().map(|user| Box::pin(user.fill(filler)) as Script<'_>).collect())
            .await?;
        let unused_max = UNUSED_MAX * u64::from(self.plan.mounts);
        let mut available = users[0].available().await?;
        if available > unused_max && self.plan.mounts > 1 {
            // statfs(2) may show the allocations of other mounts a second late.
            self.port.sleep(SECOND).await;
            available = users[0].available().await?;
        }
        if available > unused_max {
            return Err(format!("ENOSPC with {available} of {room} blocks free"));
        }
        let written = users.iter().map(|user| user.written).sum::<u64>() / BLOCK_BYTES as u64;
        if filler == Filler::Logs && written + unused_max < room {
            return Err(format!("ENOSPC after {written} of {room} blocks were written"));
        }
        // The commit reserve, and compactions in flight, take and return blocks all the time.
        self.port.sleep(SECOND).await;
        let (spare, floor) = (self.port.until(|world| spare_blocks(world)).await, self.floor);
        if spare < floor + self.reserve_min - RESERVE_SLACK {
            return Err(format!(
                "growth has used the reserves: {spare} blocks of {floor} are left"
            ));
        }
        for user in users {
            user.close_all().await?;
        }
        Ok(())
    }

    async fn empty(&mut self, users: &mut [User]) -> Result<(), String> {
        let mut trees: Vec<Tree> = users.iter_mut().map(|user| take(&mut user.tree)).collect();
        trees.rotate_left(1);
        for Tree { files, .. } in &mut trees {
            self.removed.set(self.removed.get() + files.len() as u64);
            for at in (1..files.len()).filter(|_| self.plan.shuffles) {
                files.swap(at, self.rng.below(at as u64 + 1) as usize);
            }
        }
        let (mut rival, crash_after) = (self.user(0), self.rng.span(Duration::ZERO, SECOND));
        let removing = Cell::new(users.len());
        let mut scripts: Vec<Script<'_>> = Vec::new();
        for (user, tree) in users.iter().zip(trees) {
            scripts.push(Box::pin(async {
                user.chmod(&tree.files[..tree.files.len() / 4]).await?;
                user.remove(tree).await?;
                removing.set(removing.get() - 1);
                Ok(())
            }));
        }
        if self.port.until(|world| Some(has_snapshot(world))).await {
            scripts.push(Box::pin(async {
                self.port.sleep(crash_after * 15).await;
                self.snapshots.set(Duty::DeleteAll);
                Ok(())
            }));
        }
        if self.plan.refills {
            scripts.push(Box::pin(async {
                while removing.get() > 0 {
                    match rival.grow(Filler::Attributes).await {
                        Ok(()) => {}
                        Err(Halt::Full) => self.port.sleep(SECOND / 10).await,
                        Err(Halt::Violation(what)) => return Err(what),
                    }
                }
                Ok(())
            }));
        }
        if self.plan.server_crashes {
            scripts.push(Box::pin(async {
                self.port.sleep(crash_after).await;
                restart(&self.port, SERVER).await;
                Ok(())
            }));
        }
        join(scripts).await?;
        let tree = take(&mut rival.tree);
        Ok(rival.remove(tree).await?)
    }

    async fn unmount(&self, host: HostId) {
        // Unlinked inodes are deleted in the background, and a mount that leaves abandons them. The
        // search for orphans must have found no more.
        let deleted =
            move |world: &mut World| Some(world.guest::<Platform>(host)?.mount.counters().deleted);
        loop {
            let before = self.port.until(deleted).await;
            self.port.sleep(TIMING.orphan_scan + SECOND).await;
            if self.port.until(deleted).await == before {
                break;
            }
        }
        let leave =
            move |world: &mut World| world.with(host, |at: &mut Platform, now| at.mount.leave(now));
        self.port.until(leave).await;
        let has_left = move |world: &mut World| {
            (world.guest::<Platform>(host)?.mount.state() == MountState::Left).then_some(())
        };
        self.port.until(has_left).await;
    }
}

async fn restart(port: &Port, host: HostId) {
    port.until(move |world| {
        world.crash(host);
        world.boot(host);
        Some(())
    })
    .await;
}

/// Checks that the script ends without a violation, and that all space comes back.
struct Emptied {
    plan: Plan,
    volume: Super,
    outcome: Rc<RefCell<Option<Result<(), String>>>>,
    removed: Rc<Cell<u64>>,
    /// Blocks of the new volume that were free, or reserved for the next commit.
    fresh: u64,
    /// The most transactions of one process that have lacked blocks. Such a transaction keeps its
    /// mount from releasing locks.
    stalls: u64,
}

impl Emptied {
    /// How many of the new volume's free blocks are not free now.
    fn missing(&self, world: &World) -> Option<u64> {
        let root = world.guest::<Server<'static>>(SERVER)?.store().root()?;
        let fresh = match root.settings().map_or(0, |it| it.blocks - self.volume.blocks()) {
            0 => self.fresh,
            // Each former spare super block stays in the quarantine, whose tree takes a node.
            added => self.fresh + added - GROWTH_STEPS - self.volume.volume().node_blocks(),
        };
        Some(fresh.saturating_sub(spare_blocks(world)?))
    }
}

impl Checker for Emptied {
    fn name(&self) -> &'static str {
        "emptied"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let stalls = world.guest(host).map_or(0, |at: &Platform| at.mount.loan_counters().stalls);
        self.stalls = self.stalls.max(stalls);
        Ok(())
    }

    fn at_rest(&mut self, _: &World) -> Result<(), String> {
        let outcome = self.outcome.borrow().clone().expect("the world has settled");
        let outcome = outcome.and(match self.stalls {
            0 => Ok(()),
            stalls => Err(format!("{stalls} times a transaction lacked blocks for its runs")),
        });
        outcome.map_err(|what| format!("{what}; {:?}", self.plan))
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        let describe = || format!("{:?} blocks in use; {:?}", self.missing(world), self.plan);
        (!self.is_settled(world)).then(describe)
    }

    fn is_settled(&self, world: &World) -> bool {
        match *self.outcome.borrow() {
            None => false,
            Some(Ok(())) if self.stalls > 0 => true,
            Some(Ok(())) => self.missing(world).is_some_and(|missing| missing <= RESIDUE_MAX),
            Some(Err(_)) => true,
        }
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(ENTRIES, self.removed.get())]
    }
}
