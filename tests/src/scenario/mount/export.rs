//! The scenario `export`: a guest on each of three mounts reads, writes, discards and flushes two
//! sparse images, with several requests in flight. Two thirds of the seeds have the faults of
//! [`archive`](super::archive).
//!
//! # Invariants
//!
//! * A sector reads as a write to that sector, or as zeros. No other write that began after that
//!   one had ended was flushed before the read began. Without faults, none had even ended.
//! * When the faults have stopped, each mount can read both images.

use crate::check::Checker;
use crate::model::{OpOutput, name};
use crate::scenario::Scenario;
use crate::scenario::events::{Event, Rules};
use crate::scenario::session::{Process, Session};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{
    FallocateMode, Handle, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::format::Ino;
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

const SECTOR: usize = 512;
const SECTORS: usize = 96;
/// The requests of a guest in flight. The first program opens the images, and flushes.
const DEPTH: usize = 6;
const COMPARED: &str = "sectors compared";
const FLUSHED: &str = "writes flushed";
const NEVER: u64 = u64::MAX;

const EVENTS: Rules = Rules { always: &[Event::Reload], ..super::EVENTS };

/// The scenario.
pub const SCENARIO: Scenario = Scenario {
    name: "export",
    required_work: &[COMPARED, FLUSHED],
    goals: &[(COMPARED, 10_000_000)],
    events: Some(EVENTS),
    world,
    ..super::archive::SCENARIO
};

fn world(seed: u64) -> World {
    let has_faults = !seed.is_multiple_of(3);
    let (mut world, hosts) = super::archive::cluster(EVENTS, seed, has_faults);
    let model = Shared(Rc::new(RefCell::new(Model { has_faults, ..Model::default() })));
    let guests = hosts.into_iter().map(|host| (host, Vec::new())).collect();
    world.add_workload(Guests { guests, model: model.clone(), rng: Rng::new(seed).fork("guests") });
    world.add_checker(model);
    world
}

/// A write or a discard, with the model's times.
struct Change {
    host: HostId,
    sectors: Range<usize>,
    /// The number that fills the sectors.
    value: u64,
    began: u64,
    ended: u64,
    /// The next flush of its host covers it, once it has ended.
    is_intact: bool,
    /// From this time on, earlier changes of its sectors are gone.
    certain: u64,
}

#[derive(Default)]
struct Model {
    has_faults: bool,
    clock: u64,
    images: [Vec<Change>; 2],
    compared: u64,
    flushed: u64,
    violation: Option<String>,
    is_done: bool,
}

impl Model {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn compare(&mut self, image: usize, first: usize, began: u64, data: &[u8]) {
        for (sector, bytes) in (first..).zip(data.chunks(SECTOR)) {
            let changes = || self.images[image].iter().filter(|it| it.sectors.contains(&sector));
            let floor = changes().filter(|it| it.certain < began).map(|it| it.began).max();
            let allowed = changes().filter(|it| Some(it.ended) > floor).map(|it| it.value);
            let allowed: Vec<u64> = allowed.chain(floor.is_none().then_some(0)).collect();
            if !allowed.iter().any(|value| bytes.chunks(8).all(|it| it == value.to_le_bytes())) {
                let what =
                    format!("sector {sector} of {image} has {:?}, not {allowed:?}", &bytes[..8]);
                self.violation.get_or_insert(what);
            }
            self.compared += 1;
        }
    }
}

#[derive(Clone)]
struct Shared(Rc<RefCell<Model>>);

impl Checker for Shared {
    fn name(&self) -> &'static str {
        "export"
    }

    fn after_step(&mut self, _: &World, _: HostId) -> Result<(), String> {
        self.0.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn at_rest(&mut self, world: &World) -> Result<(), String> {
        self.after_step(world, HostId(0))
    }

    fn unsettled(&self, _: &World) -> Option<String> {
        (!self.0.borrow().is_done).then(|| "a guest has not read the images".to_owned())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![(COMPARED, self.0.borrow().compared), (FLUSHED, self.0.borrow().flushed)]
    }
}

/// Runs a guest on each mount, and restarts evicted mounts.
struct Guests {
    guests: Vec<(HostId, Vec<Process>)>,
    model: Shared,
    rng: Rng,
}

impl Workload for Guests {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for &mut (host, ref mut programs) in &mut self.guests {
            if crate::sim::cluster::state(world, host) == Some(MountState::Evicted) {
                world.crash(host);
                world.boot(host);
            }
            let boots = world.boots(host);
            if programs.first().is_none_or(|first| first.boots != boots) {
                let (mut model, files) = (self.model.0.borrow_mut(), Rc::default());
                let now = model.tick();
                for change in model.images.iter_mut().flatten().filter(|it| it.host == host) {
                    (change.ended, change.is_intact) = (change.ended.min(now), false);
                }
                let start = |number| {
                    let (session, rng) = (Rc::<Session>::default(), Rng::new(self.rng.number()));
                    let (model, files) = (Rc::clone(&self.model.0), Rc::clone(&files));
                    let program = Program { host, session: Rc::clone(&session), model, files, rng };
                    Process {
                        boots,
                        session,
                        call: None,
                        program: Some(Box::pin(program.run(number == 0))),
                    }
                };
                *programs = (0..DEPTH).map(start).collect();
            }
            programs.iter_mut().for_each(|program| program.poll(world, host));
        }
        let is_done = self.guests.iter().flat_map(|(_, all)| all).all(|it| it.program.is_none());
        self.model.0.borrow_mut().is_done = is_done;
        (!is_done).then_some(MILLI * 2)
    }
}

/// One of a guest's sequences of requests.
struct Program {
    host: HostId,
    session: Rc<Session>,
    model: Rc<RefCell<Model>>,
    /// The images that the guest has open.
    files: Rc<RefCell<Vec<(Ino, Handle)>>>,
    rng: Rng,
}

impl Program {
    async fn run(mut self, is_first: bool) {
        while self.files.borrow().len() < 2 {
            if !is_first || self.open().await.is_none() {
                self.session.sleep(MILLI * 100).await;
            }
        }
        while self.session.now.get() < Time(0).plus(SCENARIO.faulty) {
            // The programs of a guest begin their bursts together.
            let period = (700 + 130 * u64::from(self.host.0)) * 1_000_000;
            let now = self.session.now.get().0;
            self.session.sleep(Duration::from_nanos(period - now % period)).await;
            for _ in 0..3 {
                let (image, unit) = ((now / period % 2) as usize, self.rng.one_of(&[1, 8]));
                let first = self.rng.below((SECTORS / unit) as u64) as usize * unit;
                let sectors = first..SECTORS.min(first + unit * self.rng.within(1..=3) as usize);
                match self.rng.below(3) {
                    _ if is_first => self.flush(image).await,
                    0 => _ = self.read(image, sectors).await,
                    _ => self.change(image, sectors).await,
                }
            }
        }
        while is_first && !(self.read(0, 0..SECTORS).await && self.read(1, 0..SECTORS).await) {
            self.session.sleep(SECOND).await;
        }
    }

    /// Makes a call, which only a fault may fail.
    async fn call(&self, op: Op, data: &[u8]) -> Option<OpOutput> {
        let result = self.session.call(op.clone(), data).await;
        let mut model = self.model.borrow_mut();
        if let Err(error) = result
            && !(model.has_faults && matches!(error, OpError::Io | OpError::Again))
        {
            model.violation.get_or_insert(format!("{op:?} fails with {error:?}"));
        }
        result.ok()
    }

    /// Opens the next image, and makes it durable with its size.
    async fn open(&self) -> Option<()> {
        let (name, how) =
            (name(&self.files.borrow().len().to_string()), OpenHow::new(OpenAccess::Write));
        let mode = NewMode { permissions: 0o600, umask: 0 };
        let created =
            self.call(Op::Create { dir: ROOT, name, mode, how, exclusive: false }, &[]).await?;
        let Reply::Created(attr, handle) = created.reply else { panic!("{created:?}") };
        let set = SetAttr { size: Some((SECTORS * SECTOR) as u64), ..SetAttr::default() };
        self.call(Op::Setattr { ino: attr.ino, handle: Some(handle), set }, &[]).await?;
        self.call(Op::Fsync { ino: attr.ino, handle, data_only: false }, &[]).await?;
        self.files.borrow_mut().push((attr.ino, handle));
        Some(())
    }

    /// The open file, and the model's time.
    fn begin(&self, image: usize) -> ((Ino, Handle), u64) {
        (self.files.borrow()[image], self.model.borrow_mut().tick())
    }

    async fn read(&self, image: usize, sectors: Range<usize>) -> bool {
        let ((ino, handle), began) = self.begin(image);
        let (at, len) = ((sectors.start * SECTOR) as u64, (sectors.len() * SECTOR) as u32);
        let Some(read) = self.call(Op::Read { ino, handle, at, len }, &[]).await else {
            return false;
        };
        assert_eq!(read.reply, Reply::Count(len));
        self.model.borrow_mut().compare(image, sectors.start, began, &read.data);
        true
    }

    async fn change(&mut self, image: usize, sectors: Range<usize>) {
        let ((ino, handle), began) = self.begin(image);
        let (at, len) = ((sectors.start * SECTOR) as u64, (sectors.len() * SECTOR) as u32);
        let mode = self.rng.one_of(&[FallocateMode::PunchHole, FallocateMode::ZeroKeepSize]);
        let (op, value) = match self.rng.one_in(5) {
            true => (Op::Fallocate { ino, handle, at, len: len.into(), mode }, 0),
            false => (
                Op::Write {
                    ino,
                    handle,
                    at: WriteAt::Disk(at),
                    len,
                    clear_setid: true,
                    sync: None,
                },
                began,
            ),
        };
        let (host, ended, certain) = (self.host, NEVER, NEVER);
        let number = self.model.borrow().images[image].len();
        self.model.borrow_mut().images[image].push(Change {
            host,
            sectors,
            value,
            began,
            ended,
            is_intact: true,
            certain,
        });
        let done = self.call(op, &value.to_le_bytes().repeat(len as usize / 8)).await;
        let model = &mut *self.model.borrow_mut();
        let (now, change) = (model.tick(), &mut model.images[image][number]);
        change.is_intact &=
            done.is_some_and(|it| [Reply::Empty, Reply::Count(len)].contains(&it.reply));
        (change.ended, change.certain) = (now, if model.has_faults { NEVER } else { now });
    }

    async fn flush(&self, image: usize) {
        let ((ino, handle), began) = self.begin(image);
        let is_ok = self.call(Op::Fsync { ino, handle, data_only: true }, &[]).await.is_some();
        let model = &mut *self.model.borrow_mut();
        let now = model.tick();
        for change in model.images[image].iter_mut().filter(|it| it.host == self.host) {
            change.is_intact &= is_ok;
            if change.is_intact && change.ended < began {
                (change.certain, change.is_intact) = (change.certain.min(now), false);
                model.flushed += 1;
            }
        }
    }
}
