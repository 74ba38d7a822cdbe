//! Random operations on any inode that a mount knows, compared with the model reply by reply. The
//! mounts evict items at random, and keep few idle locks.
//!
//! Only operations on different files overlap here, because their order does not matter. The
//! scenario `mount` shows that overlapping operations on names are linearizable.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::fs::{self, ROOT};
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::query::{PREALLOCATED, Query};
use outrider_core::client::op::{Attr, EntryReader, Handle, Op, OpError, Reply, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_core::format::key::FileBlock;
use outrider_core::format::super_block::Super;
use outrider_tests::fixtures::volumes::CheckRunner;
use outrider_tests::model::walk::Executor;
use outrider_tests::model::{self, Model, ModelRequest, OpOutput, User};
use outrider_tests::sim::cluster::Builder;
use outrider_tests::sim::cluster::handle::MountHandle;
use outrider_tests::sim::platform::{Call, REQUEST_BUFFER_BYTES, TIMING};
use outrider_tests::sim::rng::Rng;
use outrider_tests::sim::time::MINUTE;
use outrider_tests::trials::trials;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

mod draw;

/// The time at which a simulated volume is made.
const MADE: Time = Time { sec: 1_000_000, nsec: 0 };
/// The most blocks that a closed log keeps past its end.
const LOG_BLOCKS_MAX: u64 = 256;

/// An open file or directory, in a mount and in the model.
#[derive(Debug, Clone, Copy)]
struct Open {
    mount: usize,
    handle: Handle,
    model: Handle,
    ino: Ino,
    directory: bool,
}

/// A call in progress, and its id on that mount.
struct Running {
    mount: usize,
    id: u64,
    call: Call,
}

struct Play {
    mounts: Vec<MountHandle>,
    volume: Super,
    model: Model,
    rng: Rng,
    users: Vec<User>,
    /// Maps the mounts' inode numbers to the model's.
    inos: BTreeMap<Ino, Ino>,
    /// Each mount's looked-up inodes, with their lookup counts.
    known: Vec<BTreeMap<Ino, (FileKind, u64)>>,
    opens: Vec<Open>,
    /// The model's handles through which each mount has written each file.
    writers: BTreeMap<(usize, Ino), BTreeSet<Handle>>,
    clock: Time,
}

/// The inode numbers in an operation, for translation to the model's.
fn inos_of(op: &mut Op) -> Vec<&mut Ino> {
    match op {
        Op::Lookup { dir, .. }
        | Op::Symlink { dir, .. }
        | Op::Mknod { dir, .. }
        | Op::Mkdir { dir, .. }
        | Op::Create { dir, .. }
        | Op::Tmpfile { dir, .. }
        | Op::Unlink { dir, .. }
        | Op::Rmdir { dir, .. } => vec![dir],
        Op::Rename { dir, to_dir, .. } => vec![dir, to_dir],
        Op::Link { ino, dir, .. } => vec![ino, dir],
        Op::Forget { ino, .. }
        | Op::Find { ino, .. }
        | Op::Getattr { ino }
        | Op::Setattr { ino, .. }
        | Op::Access { ino, .. }
        | Op::UpdateAtime { ino }
        | Op::Readlink { ino }
        | Op::Open { ino, .. }
        | Op::Release { ino, .. }
        | Op::Opendir { ino }
        | Op::Readdir { ino, .. }
        | Op::Releasedir { ino, .. }
        | Op::Read { ino, .. }
        | Op::ReadPages { ino, .. }
        | Op::Write { ino, .. }
        | Op::Flush { ino, .. }
        | Op::Fsync { ino, .. }
        | Op::Fallocate { ino, .. }
        | Op::Lseek { ino, .. }
        | Op::Getxattr { ino, .. }
        | Op::Setxattr { ino, .. }
        | Op::Listxattr { ino }
        | Op::Removexattr { ino, .. } => vec![ino],
        Op::Statfs { .. }
        | Op::Quota(_)
        | Op::Tags { .. }
        | Op::Archive(_)
        | Op::Checksums(_)
        | Op::Clone(_)
        | Op::Query(_) => {
            vec![]
        }
    }
}

fn handle_of(op: &mut Op) -> Option<&mut Handle> {
    match op {
        Op::Setattr { handle, .. } => handle.as_mut(),
        Op::Release { handle, .. }
        | Op::Readdir { handle, .. }
        | Op::Releasedir { handle, .. }
        | Op::Read { handle, .. }
        | Op::ReadPages { handle, .. }
        | Op::Write { handle, .. }
        | Op::Flush { handle, .. }
        | Op::Fsync { handle, .. }
        | Op::Fallocate { handle, .. }
        | Op::Lseek { handle, .. } => Some(handle),
        _ => None,
    }
}

fn request(call: &Call) -> ModelRequest<'_> {
    let Call { user, now, op, data } = call;
    ModelRequest { user, now: *now, op, data, reply_capacity: Some(REQUEST_BUFFER_BYTES) }
}

fn by_root(op: Op) -> Call {
    Call { user: User::ROOT, now: MADE, op, data: Vec::new() }
}

impl Play {
    fn new(mounts: u16, seed: u64) -> Play {
        let plan = Builder::new(seed).mounts(mounts).each_mount(|mount| {
            mount.evicts_at_random = true;
            mount.limits.locks.idle = if seed.is_multiple_of(2) { 6 } else { 1 };
            mount.limits.fs = fs::Limits { inodes: 4096, handles: 4096 };
        });
        let cluster = plan.start().unwrap();
        let world = Rc::new(RefCell::new(cluster.world));
        let handle = |host| MountHandle { world: Rc::clone(&world), host };
        let user = |uid, gid, groups: &[u32]| User { uid, gid, groups: groups.to_vec() };
        Play {
            mounts: cluster.mounts.into_iter().map(handle).collect(),
            volume: cluster.volume,
            model: Model::new(0o755, MADE),
            rng: Rng::new(seed ^ 0x5eed),
            users: vec![User::ROOT, user(1, 10, &[20, 30]), user(2, 20, &[10])],
            inos: BTreeMap::from([(ROOT, model::ROOT)]),
            known: vec![BTreeMap::from([(ROOT, (FileKind::Directory, 1))]); mounts.into()],
            opens: Vec::new(),
            writers: BTreeMap::new(),
            clock: MADE,
        }
    }

    /// Runs one operation on names, one close or forget, or several operations on different files.
    fn step(&mut self) {
        let mount = self.any_mount();
        match self.rng.below(12) {
            0 => self.close_or_forget(mount),
            1 => self.overlap_data_ops(),
            _ => {
                let (op, data) = self.name_op(mount);
                let running = self.begin(mount, op, data);
                self.end(&running);
            }
        }
    }

    fn any_mount(&mut self) -> usize {
        self.rng.below(self.mounts.len() as u64) as usize
    }

    fn overlap_data_ops(&mut self) {
        let mut running = BTreeMap::new();
        for _ in 0..8 {
            let mount = self.any_mount();
            let Some((mut op, data)) = self.data_op(mount) else { continue };
            let ino = *inos_of(&mut op)[0];
            running.entry(ino).or_insert_with(|| self.begin(mount, op, data));
        }
        running.values().for_each(|running| self.end(running));
    }

    fn begin(&mut self, mount: usize, op: Op, data: Vec<u8>) -> Running {
        let user = self.rng.pick(&self.users).unwrap().clone();
        let user = if self.rng.one_in(2) { User::ROOT } else { user };
        self.clock.sec += self.rng.below(2) as i64;
        let call = Call { user, now: self.clock, op, data };
        Running { mount, id: self.mounts[mount].begin(&request(&call)), call }
    }

    fn end(&mut self, Running { mount, id, call }: &Running) {
        let result = self.mounts[*mount].ended_within(*id, MINUTE);
        self.compare(*mount, call, result.unwrap_or_else(|| panic!("{:?} hangs", call.op)));
    }

    /// Runs an operation of root on a mount and on the model.
    fn run(&mut self, mount: usize, op: Op) {
        let call = by_root(op);
        let result = self.mounts[mount].execute(&request(&call));
        assert!(result.is_ok(), "{:?}: {result:?}", call.op);
        self.compare(mount, &call, result);
    }

    fn close_or_forget(&mut self, mount: usize) {
        let directory = self.rng.one_in(2);
        if self.rng.one_in(2)
            && let Some(open) = self.open_of(mount, directory)
        {
            return self.close(open);
        }
        let ino = self.any(mount);
        if ino != ROOT {
            self.forget(mount, ino);
        }
    }

    fn close(&mut self, Open { mount, handle, ino, directory, .. }: Open) {
        let op = match directory {
            true => Op::Releasedir { ino, handle },
            false => Op::Release { ino, handle },
        };
        self.run(mount, op);
        self.opens.retain(|open| (open.mount, open.handle) != (mount, handle));
    }

    fn forget(&mut self, mount: usize, ino: Ino) {
        let (_, lookups) = self.known[mount].remove(&ino).unwrap();
        self.run(mount, Op::Forget { ino, lookups });
    }

    /// The operation with the model's inode numbers and handle.
    fn translate(&self, mount: usize, op: &Op) -> Op {
        let mut op = op.clone();
        for ino in inos_of(&mut op) {
            *ino = self.inos[&*ino];
        }
        if let Some(handle) = handle_of(&mut op) {
            let open = self.opens.iter().find(|open| (open.mount, open.handle) == (mount, *handle));
            *handle = open.unwrap().model;
        }
        op
    }

    /// Runs the same operation on the model, and compares the results.
    fn compare(&mut self, mount: usize, call: &Call, result: Result<OpOutput, OpError>) {
        let may_go = |ino: &&mut Ino| self.may_go(mount, **ino);
        if result == Err(OpError::Stale) && inos_of(&mut call.op.clone()).iter().any(may_go) {
            return;
        }

        let op = self.translate(mount, &call.op);
        if let (Op::Write { ino, .. }, Op::Write { handle, .. }, Ok(_)) = (&call.op, &op, &result) {
            self.writers.entry((mount, *ino)).or_default().insert(*handle);
        }
        let mut asked = ModelRequest { op: &op, ..request(call) };
        // A shorter listing is valid, but it must not be empty if there are entries.
        if let (Op::Readdir { .. }, Ok(output)) = (&op, &result)
            && !output.data.is_empty()
        {
            asked.reply_capacity = Some(output.data.len());
        }

        let context = || format!("{:?} by {:?}", call.op, call.user);
        match (result, self.model.execute(&asked)) {
            (Ok(output), Ok(expected)) => self.same_output(mount, &call.op, &output, &expected),
            (Err(error), Err(expected)) => {
                // A removed directory has lost its parent, so the mount reports the next applicable
                // error. The model still knows the parent.
                let lost = [OpError::Invalid, OpError::NotEmpty, OpError::Stale];
                let next = [OpError::NotFound, OpError::AccessDenied, OpError::NotPermitted];
                let is_removed = lost.contains(&expected)
                    && next.contains(&error)
                    && matches!(op, Op::Rename { .. });
                assert_eq!(if is_removed { expected } else { error }, expected, "{}", context());
            }
            (result, expected) => panic!("{result:?} instead of {expected:?}: {}", context()),
        }
    }

    /// Whether the inode has no name, and this mount does not have it open. It may then be deleted
    /// although the kernel still refers to it.
    fn may_go(&self, mount: usize, ino: Ino) -> bool {
        let is_named = self.model.links(self.inos[&ino]).is_some_and(|links| links > 0);
        !is_named && !self.opens.iter().any(|open| (open.mount, open.ino) == (mount, ino))
    }

    fn same_output(&mut self, mount: usize, op: &Op, output: &OpOutput, expected: &OpOutput) {
        match (output.reply, expected.reply) {
            (Reply::Entry(attr), Reply::Entry(expected)) => {
                self.same(&attr, &expected, op);
                self.look_up(mount, &attr);
            }
            (Reply::Attr(attr), Reply::Attr(expected)) => self.same(&attr, &expected, op),
            (Reply::Created(attr, handle), Reply::Created(expected, model)) => {
                self.same(&attr, &expected, op);
                self.look_up(mount, &attr);
                self.opens.push(Open { mount, handle, model, ino: attr.ino, directory: false });
            }
            (Reply::Opened(handle), Reply::Opened(model)) => {
                let (Op::Open { ino, .. } | Op::Opendir { ino }) = *op else { panic!("{op:?}") };
                let directory = matches!(op, Op::Opendir { .. });
                self.opens.push(Open { mount, handle, model, ino, directory });
            }
            (reply, expected_reply) => {
                assert_eq!(reply, expected_reply, "{op:?}");
                self.same_bytes(mount, op, &output.data, &expected.data);
            }
        }
    }

    fn look_up(&mut self, mount: usize, attr: &Attr) {
        self.known[mount].entry(attr.ino).or_insert((attr.kind, 0)).1 += 1;
    }

    fn same(&mut self, attr: &Attr, expected: &Attr, op: &Op) {
        let model = *self.inos.entry(attr.ino).or_insert(expected.ino);
        let directory = attr.kind == FileKind::Directory;
        let size = if directory { expected.size } else { attr.size };
        let attr = Attr { ino: model, sectors: expected.sectors, size, ..*attr };
        assert_eq!(attr, *expected, "{op:?}");
    }

    fn same_bytes(&mut self, mount: usize, op: &Op, bytes: &[u8], expected: &[u8]) {
        match *op {
            Op::Listxattr { .. } => {
                let names = |bytes: &[u8]| -> BTreeSet<Vec<u8>> {
                    bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
                };
                assert_eq!(names(bytes), names(expected));
                assert_eq!(bytes.len(), expected.len());
            }
            Op::Readdir { plus, .. } => {
                let ours: Vec<_> = EntryReader::new(bytes).collect();
                let theirs: Vec<_> = EntryReader::new(expected).collect();
                assert_eq!(ours.len(), theirs.len(), "{op:?}");
                for (ours, theirs) in ours.iter().zip(&theirs) {
                    let model = *self.inos.entry(ours.ino).or_insert(theirs.ino);
                    assert_eq!((model, ours.kind), (theirs.ino, theirs.kind));
                    assert_eq!((ours.next, ours.name), (theirs.next, theirs.name));
                    if let (Some(attr), Some(expected)) = (&ours.attr, &theirs.attr) {
                        self.same(attr, expected, op);
                        if plus && ours.next > 2 {
                            self.look_up(mount, attr);
                        }
                    }
                }
            }
            _ => assert!(bytes == expected, "other bytes: {op:?}"),
        }
    }

    /// Closes and forgets everything, and gives the mounts time to delete the orphans.
    fn release_all(&mut self) {
        while let Some(open) = self.opens.first().copied() {
            self.close(open);
        }
        for mount in 0..self.mounts.len() {
            let known: Vec<_> = self.known[mount].keys().copied().collect();
            for ino in known.into_iter().filter(|ino| *ino != ROOT) {
                self.forget(mount, ino);
            }
        }
        self.mounts[0].world.borrow_mut().run(3 * TIMING.orphan_scan).unwrap();
    }

    /// Checks that a closed file has blocks past its end only from fallocate, or as a log.
    fn audit_tail(&mut self, ino: Ino) {
        let stat = by_root(Op::Getattr { ino: self.inos[&ino] });
        let attr = match self.model.execute(&request(&stat)).map(|output| output.reply) {
            Ok(Reply::Attr(attr)) if attr.kind == FileKind::Regular => attr,
            _ => return,
        };
        // A file becomes a log when two handles of one mount have extended it.
        let mut writers = self.writers.iter();
        let is_log = writers.any(|((_, written), handles)| *written == ino && handles.len() >= 2);
        let end = attr.size.div_ceil(4096);
        let from = FileBlock(end + if is_log { end.min(LOG_BLOCKS_MAX) } else { 0 });

        let mut ask = |op| self.mounts[0].execute(&request(&by_root(op))).unwrap();
        let marks = ask(Op::Query(Query::Allocated(ino))).reply;
        let is_preallocated = matches!(marks, Reply::Count(bits) if bits & PREALLOCATED != 0);
        let tail = ask(Op::Archive(ArchiveOp::Extents { ino, from })).data;
        assert!(is_preallocated || tail.is_empty(), "{ino} has blocks past EOF");
    }

    /// Unmounts. The volume must then be consistent, and have no inode that the model lacks.
    fn audit_volume(&self) {
        self.mounts.iter().for_each(MountHandle::unmount);
        let image = self.mounts[0].world.borrow().disk().image();
        let report = CheckRunner::new(&self.volume).check(&image);
        assert!(report.findings.is_empty(), "{:?}", report.findings);
        assert_eq!(report.counts.inodes, self.model.count_inodes() as u64);
    }
}

fn play(mounts: u16, seed: u64) {
    eprintln!("seed {seed}");
    let mut play = Play::new(mounts, seed);
    let set = SetAttr { permissions: Some(0o777), ..SetAttr::default() };
    play.run(0, Op::Setattr { ino: ROOT, handle: None, set });
    (0..2000).for_each(|_| play.step());

    play.release_all();
    play.inos.clone().into_keys().for_each(|ino| play.audit_tail(ino));
    play.audit_volume();
}

#[test]
fn one_mount_matches_model_under_revokes() {
    (0..trials(6)).for_each(|seed| play(1, seed));
}

#[test]
fn two_mounts_match_one_model_under_revokes() {
    (0..trials(6)).for_each(|seed| play(2, 1000 + seed));
}
