//! An eviction at each step of a page fault.
//!
//! The kernel locks a page while it reads it. A mount rejoins only after it has dropped all pages,
//! and answers no read until then. So it hangs if it waits for the page of a read that the eviction
//! has aborted. Only a few steps of a read show that, and a random outage rarely meets them.
//!
//! In each run, two threads of one host fault on the pages of a file that the other host has just
//! written. Their mount has one read buffer, so one read waits for the other. The host is paused
//! after a number of the world's turns, and the other host overwrites the pages. The next run
//! pauses it one turn later, until the faults have ended before the pause.
//!
//! # Invariants
//!
//! * The mount rejoins, and no fault fails.
//! * After the rejoin, the pages have the other host's last values.

use super::TICK;
use crate::check::Violation;
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::scenario::coherence::calls::word;
use crate::scenario::coherence::files::Files;
use crate::scenario::coherence::hosts::{Boot, Hosts, Thread};
use crate::sim::cluster::{require, state};
use crate::sim::platform::Platform;
use crate::sim::platform::resources::Resources;
use crate::sim::rng::Chance;
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Handle, Op, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::Ino;
use outrider_hosted::mount::rejoin::RejoinPolicy;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const SEED: u64 = 0;
/// The pages of the file. Each has a thread that faults on it.
const PAGES: u32 = 2;
/// The first word of each page before the pause, and after it.
const OLD: u32 = 1;
const NEW: u32 = 2;
/// It outlasts the recovery window.
const PAUSE: Duration = SECOND.saturating_mul(13);

/// How far a run has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Stage {
    #[default]
    Starting,
    Faulting,
    Paused,
    Rejoined,
}

/// What the script and the threads tell each other.
#[derive(Default)]
struct Progress {
    stage: Cell<Stage>,
    /// The last value that the writer has stored in all pages.
    written: Cell<u32>,
    files_open: Cell<u32>,
    faults_ended: Cell<u32>,
}

impl Progress {
    async fn reach(&self, stage: Stage) {
        until(|| (self.stage.get() >= stage).then_some(())).await;
    }
}

/// Makes a run for each step.
pub(in crate::scenario) fn run() -> Result<(), Violation> {
    for turns in 0.. {
        let at_step = |violation: Violation| Violation {
            what: format!("after a pause at turn {turns}: {}", violation.what),
            ..violation
        };
        let has_met_fault = evict_after(turns).map_err(at_step)?;
        if !has_met_fault {
            break;
        }
    }
    Ok(())
}

/// Pauses the host this many turns after its faults were let go. Returns whether one had not ended.
fn evict_after(turns: u32) -> Result<bool, Violation> {
    let progress = Rc::<Progress>::default();
    let (mut world, host) = start(&progress)?;

    progress.stage.set(Stage::Faulting);
    let mut turns_left = 0..turns;
    world.run_until(MINUTE, |_| turns_left.next().is_none())?;
    let has_met_fault = progress.faults_ended.get() < PAGES;

    world.pause(host, PAUSE);
    progress.stage.set(Stage::Paused);
    let has_rejoined = world.run_until(MINUTE, |world| {
        let rejoins = world.guest::<Platform>(host).map(|it| it.rejoin_counters().rejoins);
        rejoins == Some(1) && state(world, host) == Some(MountState::Mounted)
    })?;
    require(&world, "the mount rejoins", has_rejoined)?;

    progress.stage.set(Stage::Rejoined);
    world.settle(MINUTE)?;
    Ok(has_met_fault)
}

/// Runs a new cluster until the file is written and open. Returns the host that will fault on it.
fn start(progress: &Rc<Progress>) -> Result<(World, HostId), Violation> {
    let (cluster, files) = Files::make(SEED, 1, 0);
    let cluster = cluster.each_mount(|it| it.rejoins = Some((RejoinPolicy::Auto, 2)));
    let cluster = cluster.mounts(2).build();
    let host = cluster.mounts[0];

    let mut hosts = Hosts::new(SEED, Duration::ZERO, programs(files.of("mapped").ino, progress));
    hosts.tick = TICK;
    hosts.behaviour.stalls = Chance::default();
    let mut world = hosts.run_on(cluster);

    let is_ready = world.run_until(MINUTE, |_| progress.files_open.get() == PAGES)?;
    require(&world, "the file is written and open", is_ready)?;

    let resources = Resources { read_buffers: 1, ..Resources::AMPLE };
    world.with(host, |platform: &mut Platform, _| platform.restrict(resources));
    Ok((world, host))
}

fn programs(ino: Ino, progress: &Rc<Progress>) -> impl Fn(&mut Boot) + use<> {
    let progress = Rc::clone(progress);
    move |boot| {
        let is_writer = boot.index == 1;
        let threads = if is_writer { 1 } else { PAGES };
        for index in 0..threads {
            let progress = Rc::clone(&progress);
            let id = Pid(1 + index);
            boot.spawn(id.0, async move |thread| {
                let program = Program { thread, id, ino, progress };
                let ended =
                    if is_writer { program.write().await } else { program.fault(index).await };
                program.thread.log.ok(ended);
            });
        }
    }
}

struct Program {
    thread: Thread,
    id: Pid,
    ino: Ino,
    progress: Rc<Progress>,
}

impl Program {
    /// Writes all pages before the faults, and again during the pause.
    async fn write(&self) -> Result<(), Failure> {
        let ino = self.ino;
        let handle = self.open(OpenAccess::Write).await?;

        for (stage, value) in [(Stage::Starting, OLD), (Stage::Paused, NEW)] {
            self.thread.process.idle(self.progress.reach(stage)).await;
            for page in 0..PAGES {
                let at = WriteAt::Offset(self.offset_of(page));
                let op = Op::Write { ino, handle, at, len: 4, clear_setid: false, sync: None };
                self.thread.kernel.request(self.id, op, value.to_le_bytes().to_vec()).await?;
            }
            self.progress.written.set(value);
        }
        self.close(handle).await
    }

    /// Touches a page beside the pause, and again after the rejoin.
    async fn fault(&self, page: u32) -> Result<(), Failure> {
        let Program { thread: Thread { process, kernel, log, .. }, progress, .. } = self;
        let written = |value| until(move || (progress.written.get() == value).then_some(()));
        let handle = self.open(OpenAccess::Read).await?;
        let place = (self.ino, handle, self.offset_of(page));

        process.idle(written(OLD)).await;
        progress.files_open.update(|count| count + 1);
        process.idle(progress.reach(Stage::Faulting)).await;
        let first = word(&kernel.touch_page(self.id, place, None).await?, 0);
        progress.faults_ended.update(|count| count + 1);

        process.idle(progress.reach(Stage::Rejoined)).await;
        process.idle(written(NEW)).await;
        let second = word(&kernel.touch_page(self.id, place, None).await?, 0);

        if ![OLD, NEW].contains(&first) || second != NEW {
            log.fail(format!("page {page} has {first} beside the pause, and {second} after it"));
        }
        self.close(handle).await
    }

    fn offset_of(&self, page: u32) -> u64 {
        u64::from(page) * self.thread.kernel.page_bytes()
    }

    async fn open(&self, access: OpenAccess) -> Result<Handle, Failure> {
        let op = Op::Open { ino: self.ino, how: OpenHow::new(access) };
        match self.thread.kernel.request(self.id, op, Vec::new()).await?.reply {
            Reply::Opened(handle) => Ok(handle),
            reply => panic!("an open gives {reply:?}"),
        }
    }

    async fn close(&self, handle: Handle) -> Result<(), Failure> {
        let op = Op::Release { ino: self.ino, handle };
        self.thread.kernel.request(self.id, op, Vec::new()).await.map(drop)
    }
}
