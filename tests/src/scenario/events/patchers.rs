//! A workload that changes protected data in every way, at odd offsets.
//!
//! Most workloads overwrite a few files again and again, which soon have no checksums left. So a
//! program on each mount keeps making pairs of new files, and patches, resizes, clones and moves
//! parts of them. It has no model: it gives a bad disk and scarce resources more to meet.
//!
//! # Invariants
//!
//! * Every call ends.

use super::{Counter, Setup, Unfinished};
use crate::check::bad_disk::BadDisk;
use crate::scenario::session::{Process, Session};
use crate::sim::rng::Rng;
use crate::sim::time::MILLI;
use crate::sim::trace::HostId;
use crate::sim::world::{Workload, World};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::checksums::{ChecksumAction, ChecksumOp};
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::{FallocateMode, Handle, NewMode, Op, Reply, SetAttr, WriteAt};
use outrider_core::format::checksums::Unit;
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The name of the count of its calls that have succeeded.
const PATCHES: &str = "calls on new files";
const BLOCK: u64 = BLOCK_BYTES as u64;
/// The most bytes with which a file begins: a large unit and a few blocks.
const SIZE_MAX: u64 = Unit::Large.bytes() + 4 * BLOCK;
/// The calls on one pair of files.
const STEPS: u32 = 10;
/// The pairs of each host. Those that the faults prevent are made up for afterwards.
const PAIRS: u32 = 24;

struct Patchers {
    setup: Setup,
    rng: Rng,
    patches: Counter,
    work: Unfinished,
    disk: Option<BadDisk>,
    processes: BTreeMap<HostId, Process>,
    /// The pairs that each host has yet to make.
    pairs_left: BTreeMap<HostId, Rc<Cell<u32>>>,
}

pub(super) fn add_to(world: &mut World, setup: Setup, disk: Option<BadDisk>) {
    let rng = setup.rng("patchers");
    let patches = Counter::add_to(world, PATCHES);
    let work = Unfinished::add_to(world, "the patching of new files");
    let pairs_left = setup.mounts.iter().map(|host| (*host, Rc::new(PAIRS.into()))).collect();
    let processes = BTreeMap::new();
    world.add_workload(Patchers { setup, rng, patches, work, disk, processes, pairs_left });
}

impl Workload for Patchers {
    fn tick(&mut self, world: &mut World) -> Option<Duration> {
        for &host in &self.setup.mounts {
            let boots = world.boots(host);
            if self.processes.get(&host).is_none_or(|process| process.boots != boots) {
                let rng = Rng::new(self.rng.number());
                let patches = self.patches.clone();
                let disk = self.disk.clone();
                let pairs_left = Rc::clone(&self.pairs_left[&host]);
                let run = |session| {
                    Program { session, rng, patches, disk }.run(self.setup.clone(), pairs_left)
                };
                self.processes.insert(host, Process::start(boots, run));
            }
            self.processes.get_mut(&host).expect("it was started").poll(world, host);
        }

        let is_pending = self.processes.values().any(|process| process.program.is_some());
        self.work.is_pending.set(is_pending);
        is_pending.then_some(MILLI * 5)
    }
}

/// An open file without a name.
#[derive(Debug, Clone, Copy)]
struct File {
    ino: Ino,
    handle: Handle,
    /// The size with which it began.
    size: u64,
}

impl File {
    fn write(self, at: WriteAt, len: u64) -> Op {
        let File { ino, handle, .. } = self;
        Op::Write { ino, handle, at, len: len as u32, clear_setid: false, sync: None }
    }

    fn checksums(self, action: ChecksumAction) -> Op {
        Op::Checksums(ChecksumOp { ino: self.ino, from: 0, end: u64::MAX, action })
    }
}

struct Program {
    session: Rc<Session>,
    rng: Rng,
    patches: Counter,
    disk: Option<BadDisk>,
}

impl Program {
    async fn run(mut self, setup: Setup, pairs_left: Rc<Cell<u32>>) {
        while pairs_left.get() > 0 {
            let is_over = self.session.now.get() >= setup.end;
            let longest = if is_over { MILLI } else { setup.duration * 2 / PAIRS };
            self.session.sleep(self.rng.span(MILLI, longest)).await;

            let mut files: Vec<File> = self.create().await.into_iter().collect();
            files.extend(self.create().await);
            if is_over || files.len() == 2 {
                pairs_left.update(|left| left - 1);
            }

            for _ in 0..STEPS {
                self.rng.shuffle(&mut files);
                let [file, other] = files[..] else { break };
                let longest = self.rng.one_of(&[MILLI, MILLI, MILLI, MILLI * 50]);
                self.session.sleep(self.rng.span(MILLI, longest)).await;
                let op = self.draw(file, other);
                self.call(op).await;
            }

            for File { ino, handle, .. } in files {
                self.call(Op::Release { ino, handle }).await;
                self.call(Op::Forget { ino, lookups: 1 }).await;
            }
        }
    }

    /// Makes a call. It may fail because of a fault, a missing feature, or a file's present size.
    async fn call(&mut self, op: Op) {
        let len = if let Op::Write { len, .. } = op { len as usize } else { 0 };
        let data = vec![self.rng.number() as u8; len];
        self.patches.add(self.session.call(op, &data).await.is_ok().into());
    }

    async fn create(&mut self) -> Option<File> {
        let op = Op::Tmpfile { dir: ROOT, mode: NewMode { permissions: 0o600, umask: 0 } };
        let reply = self.session.call(op, &[]).await.ok()?.reply;
        let Reply::Created(attr, handle) = reply else { panic!("{reply:?}") };

        if let Some(disk) = &self.disk {
            disk.tolerate(attr.ino);
        }

        let most = self.rng.one_of(&[3 * BLOCK, 3 * BLOCK, SIZE_MAX]);
        let grain = self.rng.one_of(&[1, 1, BLOCK]);
        let file =
            File { ino: attr.ino, handle, size: self.rng.within(1..=most).next_multiple_of(grain) };

        if self.rng.one_in(3) {
            let unit = Some(self.rng.one_of(&[Unit::Small, Unit::Large]));
            self.call(file.checksums(ChecksumAction::Add { unit, includes: true })).await;
        }
        self.call(file.write(WriteAt::Offset(0), file.size)).await;
        if self.rng.one_in(2) {
            self.call(Op::Fsync { ino: file.ino, handle, data_only: false }).await;
        }
        Some(file)
    }

    /// A random call on a file, which may take blocks from the other.
    fn draw(&mut self, file: File, other: File) -> Op {
        let File { ino, handle, size } = file;
        let at = self.rng.below(size);
        let len = self.rng.within(1..=2 * BLOCK);
        let block = at - at % BLOCK;
        // Places for another file's blocks: over its data, behind it, and within a new unit.
        let to = self.rng.one_of(&[block, size.next_multiple_of(BLOCK), 2 * Unit::Large.bytes()]);
        let from = self.rng.one_of(&[0, (other.size - 1) / BLOCK * BLOCK]);

        match self.rng.below(16) {
            0..=2 => Op::Read { ino, handle, at: 0, len: SIZE_MAX as u32 },
            3..=4 => file.write(WriteAt::Offset(at), len),
            5..=6 => file.write(WriteAt::End, len / 16 + 1),
            7 => file.write(WriteAt::Mapped(block), len.next_multiple_of(BLOCK)),
            8 => file.write(WriteAt::Disk(at), len.min(size - at)),
            9 => {
                let size = self.rng.one_of(&[at, size + len, 3 * Unit::Large.bytes()]);
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                Op::Setattr { ino, handle: Some(handle), set }
            }
            10 => {
                let mode = self.rng.one_of(&[FallocateMode::PunchHole, FallocateMode::Zero]);
                Op::Fallocate { ino, handle, at, len, mode }
            }
            11 => Op::Fsync { ino, handle, data_only: false },
            12 => {
                let add = ChecksumAction::Add { unit: None, includes: true };
                file.checksums(self.rng.one_of(&[add, ChecksumAction::Verify]))
            }
            13..=14 => {
                let mode = self.rng.one_of(&[CloneMode::Step, CloneMode::Copy(other.handle)]);
                Op::Clone(CloneOp { source: other.ino, from, ino, handle, to, len: SIZE_MAX, mode })
            }
            _ => {
                let range = ByteRange { at: from, len: other.size - from };
                Op::Archive(ArchiveOp::Move { source: other.ino, range, ino, to })
            }
        }
    }
}
