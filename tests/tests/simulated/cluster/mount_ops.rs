//! Mounts compared with the model: concurrent random operations, with small caches and a lock
//! server that revokes locks. The remaining items must form a consistent file system.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use audit::audit;
use outrider_core::client::fs::{HOLDS_MAX, ROOT};
use outrider_core::client::items::Key;
use outrider_core::client::op::{
    Attr, Caller, EntryReader, FallocateMode, Handle, NameBuf, NewMode, NewNode, Omit, Op, OpError,
    OpenAccess, OpenHow, RenameMode, Reply, SetAttr, SetTime, SyncScope, Whence, WriteAt,
    XattrMode, XattrNameBuf,
};
use outrider_core::format::item::{Dirent, FileKind, Inode, Time, VALUE_BYTES_MAX};
use outrider_core::format::key::{self, name_hash};
use outrider_core::format::{Ino, Seq};
use outrider_core::lock::GROUP_KEYS;
use outrider_tests::model::mount_ops::{
    Completed, Counts, Running, SECRET, World, key_bytes, memory, root_items,
};
use outrider_tests::model::{Model, ModelRequest, User, name};
use outrider_tests::sim::rng::{Chance, Rng};
use outrider_tests::trials::trials;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use zerocopy::IntoBytes;

mod audit;

const NAMES: [&str; 6] = ["a", "b", "cc", "ddd", "a-name-that-is-longer", "e"];
const XATTRS: [&str; 6] =
    ["user.a", "user.bb", "trusted.c", "other.d", "security.capability", "system.posix_acl_access"];

/// The operations that may run concurrently: single-step operations on any inode; data operations,
/// each on its own file; or any one operation alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Names,
    Data,
    Alone,
}

/// An open file or directory, in a mount and in the model.
#[derive(Debug, Clone, Copy)]
struct Open {
    mount: usize,
    handle: Handle,
    model: Handle,
    ino: Ino,
    directory: bool,
}

/// A data operation, its request buffer with the used length, and the bytes to write.
type DataOp = (Op, Option<(Vec<u8>, usize)>, Vec<u8>);

struct Play<'m> {
    world: World<'m>,
    model: Model,
    rng: Rng,
    users: Vec<User>,
    /// Maps the mounts' inode numbers to the model's.
    inos: BTreeMap<Ino, Ino>,
    /// Each mount's looked-up inodes, with their lookup counts.
    known: Vec<BTreeMap<Ino, (FileKind, u64)>>,
    opens: Vec<Open>,
    /// Inodes and handles in use by requests in flight.
    used: BTreeMap<u64, (Vec<Ino>, Option<Handle>)>,
    /// The model's handles through which each mount has written each file.
    writers: BTreeMap<(usize, Ino), BTreeSet<Handle>>,
    phase: Phase,
    left: u64,
    clock: i64,
    errors: BTreeMap<OpError, u64>,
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

impl<'m> Play<'m> {
    fn new(memory: &'m mut [std::mem::MaybeUninit<u8>], mounts: usize, seed: u64) -> Play<'m> {
        let user = |uid, gid, groups: &[u32]| User { uid, gid, groups: groups.to_vec() };
        Play {
            world: World::new(memory, mounts, seed, root_items()),
            model: Model::new(0o777, Time::default()),
            rng: Rng::new(seed ^ 0x5eed),
            users: vec![User::ROOT, user(1, 10, &[20, 30]), user(2, 20, &[10])],
            inos: BTreeMap::from([(ROOT, outrider_tests::model::ROOT)]),
            known: vec![BTreeMap::from([(ROOT, (FileKind::Directory, 1))]); mounts],
            opens: Vec::new(),
            used: BTreeMap::new(),
            writers: BTreeMap::new(),
            phase: Phase::Names,
            left: 0,
            clock: 1000,
            errors: BTreeMap::new(),
        }
    }

    fn name(&mut self) -> NameBuf {
        let name = self.rng.pick(&NAMES).unwrap();
        NameBuf::parse(name.as_bytes()).unwrap()
    }

    fn xattr_name(&mut self) -> XattrNameBuf {
        let name = self.rng.pick(&XATTRS).unwrap();
        XattrNameBuf::parse(name.as_bytes()).unwrap()
    }

    fn inode(&mut self, mount: usize, wanted: impl Fn(FileKind) -> bool) -> Ino {
        let known = self.known[mount].iter().filter(|(_, (kind, _))| wanted(*kind));
        let known: Vec<_> = known.map(|(ino, _)| *ino).collect();
        *self.rng.pick(&known).unwrap_or(&ROOT)
    }

    fn any(&mut self, mount: usize) -> Ino {
        self.inode(mount, |_| true)
    }

    fn dir(&mut self, mount: usize) -> Ino {
        if self.rng.chance(Chance(50_000)) {
            return self.any(mount);
        }
        self.inode(mount, |kind| kind == FileKind::Directory)
    }

    fn open_of(&mut self, mount: usize, directory: bool) -> Option<Open> {
        let fit = |open: &&Open| open.mount == mount && open.directory == directory;
        let fitting: Vec<_> = self.opens.iter().filter(fit).copied().collect();
        self.rng.pick(&fitting).copied()
    }

    fn mode(&mut self) -> NewMode {
        let all = [0o777, 0o755, 0o640, 0o4755, 0o2755, 0o2775, 0o1777, 0o2644];
        let permissions = *self.rng.pick(&all).unwrap();
        NewMode { permissions, umask: *self.rng.pick(&[0, 0o022]).unwrap() }
    }

    fn how(&mut self, truncate: bool) -> OpenHow {
        let all = [
            OpenAccess::Read,
            OpenAccess::Write,
            OpenAccess::ReadWrite,
            OpenAccess::ReadWrite,
            OpenAccess::Execute,
        ];
        let access = *self.rng.pick(&all).unwrap();
        OpenHow { access, truncate, clear_setid: self.rng.chance(Chance::EVEN), nonblocking: false }
    }

    fn time(&mut self) -> Option<SetTime> {
        match self.rng.below(4) {
            0 => Some(SetTime::Now),
            1 => Some(SetTime::To(Time { sec: self.rng.below(100) as i64 - 50, nsec: 5 })),
            _ => None,
        }
    }

    fn name_op(&mut self, mount: usize) -> (Op, Option<(Vec<u8>, usize)>) {
        let room = Some((vec![0; 70_000], 0));
        let op = match self.rng.below(28) {
            0..=4 => Op::Lookup { dir: self.dir(mount), name: self.name() },
            5 if self.rng.chance(Chance::EVEN) => Op::Getattr { ino: self.any(mount) },
            5 => Op::Find { ino: self.dir(mount), parent: self.rng.chance(Chance::EVEN) },
            6 if self.rng.chance(Chance::EVEN) => Op::UpdateAtime { ino: self.any(mount) },
            6 => Op::Access { ino: self.any(mount), mask: self.rng.below(8) as u8 },
            7 => return (Op::Readlink { ino: self.any(mount) }, room),
            8 => {
                let len = *self.rng.pick(&[1, 10, 511, 512, 513, 4095, 4096, 0]).unwrap();
                let op = Op::Symlink { dir: self.dir(mount), name: self.name() };
                return (op, Some((vec![b'x'; len], len)));
            }
            9 => {
                let all =
                    [NewNode::Regular, NewNode::Fifo, NewNode::Socket, NewNode::CharDevice(9)];
                let node = *self.rng.pick(&all).unwrap();
                let (dir, name) = (self.dir(mount), self.name());
                Op::Mknod { dir, name, mode: self.mode(), node }
            }
            10..=12 => Op::Mkdir { dir: self.dir(mount), name: self.name(), mode: self.mode() },
            13 if self.rng.chance(Chance::EVEN) => {
                Op::Tmpfile { dir: self.dir(mount), mode: self.mode() }
            }
            13..=15 => {
                let (dir, name, mode) = (self.dir(mount), self.name(), self.mode());
                let exclusive = self.rng.chance(Chance::EVEN);
                Op::Create { dir, name, mode, how: self.how(false), exclusive }
            }
            16..=17 => Op::Unlink { dir: self.dir(mount), name: self.name() },
            18 => Op::Rmdir { dir: self.dir(mount), name: self.name() },
            19..=21 => {
                let all = [
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ];
                let mode = *self.rng.pick(&all).unwrap();
                let (dir, name) = (self.dir(mount), self.name());
                Op::Rename { dir, name, to_dir: self.dir(mount), to_name: self.name(), mode }
            }
            22 => Op::Link { ino: self.any(mount), dir: self.dir(mount), name: self.name() },
            23 => Op::Opendir { ino: self.dir(mount) },
            24 => {
                let Some(open) = self.open_of(mount, true) else {
                    return (Op::Statfs { ino: ROOT }, None);
                };
                let (from, plus) = (self.rng.below(8), self.rng.chance(Chance::EVEN));
                let op = Op::Readdir {
                    ino: open.ino,
                    handle: open.handle,
                    from,
                    plus,
                    omit: Omit::Nothing,
                    rewound: false,
                };
                let room = *self.rng.pick(&[10, 300, 1000, 9000]).unwrap();
                return (op, Some((vec![0; room], 0)));
            }
            25 => {
                let mut set =
                    SetAttr { atime: self.time(), mtime: self.time(), ..Default::default() };
                match self.rng.below(4) {
                    0 => set.permissions = Some(self.mode().permissions),
                    1 => set.uid = Some(self.rng.below(3) as u32),
                    2 => set.gid = Some(10 * self.rng.below(4) as u32),
                    _ => {}
                }
                Op::Setattr { ino: self.any(mount), handle: None, set }
            }
            26 => return self.xattr_op(mount),
            _ => Op::Open { ino: self.any(mount), how: self.how(false) },
        };
        (op, None)
    }

    fn xattr_op(&mut self, mount: usize) -> (Op, Option<(Vec<u8>, usize)>) {
        let (ino, name) = (self.any(mount), self.xattr_name());
        match self.rng.below(4) {
            0 => (Op::Removexattr { ino, name }, None),
            1 => {
                let room = *self.rng.pick(&[None, Some(5), Some(70_000)]).unwrap();
                (Op::Getxattr { ino, name }, room.map(|room| (vec![0; room], 0)))
            }
            _ => {
                let all = [XattrMode::Any, XattrMode::Any, XattrMode::Create, XattrMode::Replace];
                let mode = *self.rng.pick(&all).unwrap();
                let len = *self.rng.pick(&[0, 1, 500, 505, 1500, 9000, 65535]).unwrap();
                let mut value = vec![0; len];
                self.rng.fill(&mut value);
                (Op::Setxattr { ino, name, mode }, Some((value, len)))
            }
        }
    }

    fn offset(&mut self) -> u64 {
        let far = self.rng.chance(Chance(50_000));
        let block = self.rng.below(if far { 2000 } else { 20 });
        let within = if self.rng.chance(Chance::EVEN) { 0 } else { self.rng.below(4096) };
        block * 4096 + within
    }

    fn data_op(&mut self, mount: usize) -> Option<DataOp> {
        if self.rng.chance(Chance(80_000)) {
            let op = match self.rng.below(3) {
                0 => Op::Open { ino: self.any(mount), how: self.how(true) },
                1 => {
                    return Some((
                        Op::Listxattr { ino: self.any(mount) },
                        Some((vec![0; 300], 0)),
                        vec![],
                    ));
                }
                _ => {
                    let set = SetAttr {
                        size: Some(self.offset()),
                        clear_setid: true,
                        ..Default::default()
                    };
                    Op::Setattr { ino: self.any(mount), handle: None, set }
                }
            };
            return Some((op, None, vec![]));
        }
        let Open { handle, ino, .. } = self.open_of(mount, false)?;
        let at = self.offset();
        let len = *self.rng.pick(&[1, 100, 4096, 5000, 20_000, 100_000]).unwrap();
        let op = match self.rng.below(16) {
            0..=6 => {
                let mut data = vec![0; len as usize];
                self.rng.fill(&mut data);
                let at = match self.rng.below(10) {
                    0..3 => WriteAt::End,
                    3 => WriteAt::Mapped(at),
                    _ => WriteAt::Offset(at),
                };
                let (clear_setid, sync) =
                    (self.rng.chance(Chance::EVEN), self.rng.chance(Chance(200_000)));
                let sync = sync.then_some(SyncScope::All);
                return Some((Op::Write { ino, handle, at, len, clear_setid, sync }, None, data));
            }
            7..=9 => Op::Read { ino, handle, at, len: len * 2 },
            10 => {
                let set = SetAttr { size: Some(at), ..Default::default() };
                Op::Setattr { ino, handle: Some(handle), set }
            }
            11..=12 => {
                let all = [
                    FallocateMode::Allocate,
                    FallocateMode::AllocateKeepSize,
                    FallocateMode::PunchHole,
                    FallocateMode::Zero,
                    FallocateMode::ZeroKeepSize,
                ];
                let mode = *self.rng.pick(&all).unwrap();
                Op::Fallocate { ino, handle, at, len: len.into(), mode }
            }
            13 => Op::Lseek { ino, handle, at, whence: Whence::Data },
            14 => Op::Lseek { ino, handle, at, whence: Whence::Hole },
            _ => Op::Fsync { ino, handle, data_only: false },
        };
        Some((op, None, vec![]))
    }

    /// Starts a random operation, if the phase allows one.
    fn begin(&mut self) {
        if self.left == 0 {
            if self.world.is_idle() {
                let all = [Phase::Names, Phase::Names, Phase::Data, Phase::Alone];
                self.phase = *self.rng.pick(&all).unwrap();
                self.left = if self.phase == Phase::Alone { 1 } else { self.rng.within(5..=60) };
            }
            return;
        }
        if self.phase == Phase::Alone && !self.world.is_idle() {
            return;
        }
        let mount = self.rng.below(self.known.len() as u64) as usize;
        let (mut op, lent, data) = match self.phase {
            Phase::Names if self.rng.chance(Chance(150_000)) => return self.close_or_forget(mount),
            Phase::Names => {
                let (op, lent) = self.name_op(mount);
                (op, lent, Vec::new())
            }
            Phase::Data => match self.data_op(mount) {
                Some(op) => op,
                None => {
                    self.left -= 1;
                    return;
                }
            },
            Phase::Alone => {
                let (dir, name, mode) = (self.dir(mount), self.name(), self.mode());
                let how = self.how(true);
                (Op::Create { dir, name, mode, how, exclusive: false }, None, Vec::new())
            }
        };
        let inos: Vec<Ino> = inos_of(&mut op).into_iter().map(|ino| *ino).collect();
        let handle = handle_of(&mut op).map(|handle| *handle);
        let busy = self.used.values().any(|(used, _)| used.iter().any(|ino| inos.contains(ino)));
        // The kernel lists through a handle with one request at a time. Another that starts a
        // listing would move the end of this one, even while it waits.
        let is_listing =
            matches!(op, Op::Readdir { .. }) && self.used.values().any(|(_, used)| *used == handle);
        if self.phase == Phase::Data && busy || is_listing {
            return;
        }
        self.left -= 1;
        self.start(mount, op, inos, handle, lent, data);
    }

    fn start(
        &mut self,
        mount: usize,
        op: Op,
        inos: Vec<Ino>,
        handle: Option<Handle>,
        lent: Option<(Vec<u8>, usize)>,
        data: Vec<u8>,
    ) {
        let user = self.rng.pick(&self.users).unwrap().clone();
        let user = if self.rng.chance(Chance::EVEN) { User::ROOT } else { user };
        self.clock += self.rng.below(2) as i64;
        let now = Time { sec: self.clock, nsec: 0 };
        let caller = (Caller::new(user.uid, user.gid, 1), user.groups);
        if let Some(id) = self.world.begin(mount, caller, now, op, lent, data) {
            self.used.insert(id, (inos, handle));
        }
    }

    /// Closes a handle or forgets an inode that no request in flight uses.
    fn close_or_forget(&mut self, mount: usize) {
        let directory = self.rng.chance(Chance::EVEN);
        if self.rng.chance(Chance::EVEN)
            && let Some(open) = self.open_of(mount, directory)
        {
            if self.used.values().all(|(_, handle)| *handle != Some(open.handle)) {
                self.close(open);
            }
            return;
        }
        let ino = self.any(mount);
        let used = self.used.values().any(|(inos, _)| inos.contains(&ino));
        if ino != ROOT && !used {
            self.forget(mount, ino);
        }
    }

    fn close(&mut self, open: Open) {
        self.opens.retain(|other| (other.mount, other.handle) != (open.mount, open.handle));
        let Open { ino, handle, .. } = open;
        let op = match open.directory {
            true => Op::Releasedir { ino, handle },
            false => Op::Release { ino, handle },
        };
        let model = match open.directory {
            true => Op::Releasedir { ino: self.inos[&ino], handle: open.model },
            false => Op::Release { ino: self.inos[&ino], handle: open.model },
        };
        let asked = ModelRequest {
            user: &User::ROOT,
            now: Time::default(),
            op: &model,
            data: &[],
            reply_capacity: None,
        };
        self.model.execute(&asked).unwrap();
        self.alone(open.mount, &op);
    }

    fn forget(&mut self, mount: usize, ino: Ino) {
        let (_, lookups) = self.known[mount].remove(&ino).unwrap();
        let model = Op::Forget { ino: self.inos[&ino], lookups };
        let asked = ModelRequest {
            user: &User::ROOT,
            now: Time::default(),
            op: &model,
            data: &[],
            reply_capacity: None,
        };
        self.model.execute(&asked).unwrap();
        self.alone(mount, &Op::Forget { ino, lookups });
    }

    /// Runs an operation to completion.
    fn alone(&mut self, mount: usize, op: &Op) {
        let caller = (Caller::new(0, 0, 0), Vec::new());
        let begun = loop {
            match self.world.begin(mount, caller.clone(), Time::default(), op.clone(), None, vec![])
            {
                Some(id) => break id,
                None => self.step(),
            }
        };
        self.used.insert(begun, (Vec::new(), None));
        while self.world.mounts[mount].running().any(|running| running.id == begun) {
            self.step();
        }
    }

    fn step(&mut self) {
        if let Some((mount, ended)) = self.world.step() {
            if ended.deleted {
                assert_matches!(ended.result, Ok(Reply::Count(0 | 1)), "{:?}", ended.result);
            } else {
                self.used.remove(&ended.running.id);
                self.compare(mount, ended);
            }
        }
    }

    /// Runs the same operation on the model, and compares the results.
    fn compare(&mut self, mount: usize, ended: Completed) {
        let Completed { running, result, .. } = ended;
        if matches!(running.op, Op::Forget { .. } | Op::Release { .. } | Op::Releasedir { .. }) {
            assert_eq!(result, Ok(Reply::Empty));
            return;
        }
        if matches!(running.op, Op::Statfs { .. }) {
            return;
        }
        let mut op = running.op.clone();
        let mut inos = inos_of(&mut op).into_iter();
        if result == Err(OpError::Stale) && inos.any(|ino| self.may_go(mount, *ino)) {
            *self.errors.entry(OpError::Stale).or_default() += 1;
            return;
        }
        for ino in inos_of(&mut op) {
            *ino = self.inos[&*ino];
        }
        if let Some(handle) = handle_of(&mut op) {
            let open = self.opens.iter().find(|open| (open.mount, open.handle) == (mount, *handle));
            *handle = open.unwrap().model;
        }
        if let (Op::Write { ino, .. }, Op::Write { handle, .. }, Ok(_)) =
            (&running.op, &op, &result)
        {
            self.writers.entry((mount, *ino)).or_default().insert(*handle);
        }
        let (uid, gid) = (running.caller.uid, running.caller.gid);
        let user = User { uid, gid, groups: running.groups.clone() };
        let brings = matches!(op, Op::Symlink { .. } | Op::Setxattr { .. });
        let lent = running.op_buffer.as_ref();
        let data = match lent {
            Some((buf, len)) if brings => &buf[..*len],
            Some(_) | None => &running.data[..],
        };
        let mut reply_capacity = lent.map(|(buf, _)| buf.len());
        if let (Op::Readdir { .. }, Ok(Reply::Bytes)) = (&op, &result) {
            // A shorter listing is valid, but it must not be empty if there are entries.
            let len = lent.unwrap().1;
            reply_capacity = if len > 0 { Some(len) } else { reply_capacity };
        }
        let asked = ModelRequest { user: &user, now: running.now, op: &op, data, reply_capacity };
        let done = self.model.execute(&asked);
        let context = || format!("{:?} by {user:?}", running.op);
        let (reply, done) = match (result, done) {
            (Err(error), Err(expected)) => {
                // A removed directory has lost its parent, so the mount reports the next applicable
                // error. The model still knows the parent.
                let lost = [OpError::Invalid, OpError::NotEmpty, OpError::Stale];
                let next = [OpError::NotFound, OpError::AccessDenied, OpError::NotPermitted];
                let removed = lost.contains(&expected)
                    && next.contains(&error)
                    && matches!(running.op, Op::Rename { .. });
                let error = if removed { expected } else { error };
                assert_eq!(error, expected, "{}", context());
                *self.errors.entry(error).or_default() += 1;
                return;
            }
            (Ok(reply), Ok(done)) => (reply, done),
            (result, done) => panic!("{result:?} instead of {done:?}: {}", context()),
        };
        match (reply, done.reply) {
            (Reply::Entry(attr), Reply::Entry(expected)) => {
                self.same(&attr, &expected, &running);
                self.look_up(mount, &attr);
            }
            (Reply::Attr(attr), Reply::Attr(expected)) => self.same(&attr, &expected, &running),
            (Reply::Created(attr, handle), Reply::Created(expected, model)) => {
                self.same(&attr, &expected, &running);
                self.look_up(mount, &attr);
                let ino = attr.ino;
                self.opens.push(Open { mount, handle, model, ino, directory: false });
            }
            (Reply::Opened(handle), Reply::Opened(model)) => {
                let (ino, directory) = match running.op {
                    Op::Open { ino, .. } => (ino, false),
                    Op::Opendir { ino } => (ino, true),
                    _ => panic!("opened by {}", context()),
                };
                self.opens.push(Open { mount, handle, model, ino, directory });
            }
            (Reply::Bytes, Reply::Bytes) => self.same_bytes(mount, &running, &done.data),
            (Reply::Count(count), Reply::Count(expected)) => {
                assert_eq!(count, expected, "{}", context());
                if matches!(running.op, Op::Read { .. }) {
                    assert!(running.data == done.data, "other data: {}", context());
                }
            }
            (reply, expected) => assert_eq!(reply, expected, "{}", context()),
        }
    }

    /// Whether another mount has removed the inode's last name and this one does not have it open.
    /// The inode may then be deleted although the kernel still refers to it.
    fn may_go(&mut self, mount: usize, ino: Ino) -> bool {
        let op = Op::Getattr { ino: self.inos[&ino] };
        let user = &User::ROOT;
        let asked =
            ModelRequest { user, now: Time::default(), op: &op, data: &[], reply_capacity: None };
        let named = match self.model.execute(&asked) {
            Ok(done) => !matches!(done.reply, Reply::Attr(attr) if attr.nlink == 0),
            Err(_) => false,
        };
        let open = self.opens.iter().any(|open| (open.mount, open.ino) == (mount, ino));
        !named && !open && !self.world.mounts[mount].fs.uses(ino)
    }

    fn look_up(&mut self, mount: usize, attr: &Attr) {
        self.known[mount].entry(attr.ino).or_insert((attr.kind, 0)).1 += 1;
    }

    fn same(&mut self, attr: &Attr, expected: &Attr, running: &Running) {
        let model = *self.inos.entry(attr.ino).or_insert(expected.ino);
        let directory = attr.kind == FileKind::Directory;
        let size = if directory { expected.size } else { attr.size };
        let attr = Attr { ino: model, sectors: expected.sectors, size, ..*attr };
        assert_eq!(attr, *expected, "{:?}", running.op);
    }

    fn same_bytes(&mut self, mount: usize, running: &Running, expected: &[u8]) {
        let (buf, len) = running.op_buffer.as_ref().unwrap();
        let bytes = &buf[..*len];
        match running.op {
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
                assert_eq!(ours.len(), theirs.len(), "{:?}", running.op);
                for (ours, theirs) in ours.iter().zip(&theirs) {
                    let model = *self.inos.entry(ours.ino).or_insert(theirs.ino);
                    assert_eq!((model, ours.kind), (theirs.ino, theirs.kind));
                    assert_eq!((ours.next, ours.name), (theirs.next, theirs.name));
                    if let (Some(attr), Some(expected)) = (&ours.attr, &theirs.attr) {
                        self.same(attr, expected, running);
                        if plus && ours.next > 2 {
                            self.look_up(mount, attr);
                        }
                    }
                }
            }
            _ => assert!(bytes == expected, "other bytes: {:?}", running.op),
        }
    }

    fn finish(&mut self) {
        self.left = 0;
        while !self.world.is_idle() {
            self.step();
        }
        while let Some(open) = self.opens.first().copied() {
            self.close(open);
        }
        for mount in 0..self.known.len() {
            let known: Vec<_> = self.known[mount].keys().copied().collect();
            for ino in known.into_iter().filter(|ino| *ino != ROOT) {
                self.forget(mount, ino);
            }
        }
        for _ in 0..2000 {
            self.step();
        }
        while self.world.orphans() > 0 || !self.world.is_idle() {
            self.step();
        }
        self.world.sync();
    }
}

fn play(mounts: usize, seeds: std::ops::Range<u64>, operations: u64) {
    let started = std::time::Instant::now();
    let mut total = Counts::default();
    let (mut errors, mut inodes) = (BTreeMap::new(), 0);
    for seed in seeds {
        eprintln!("seed {seed}");
        let mut memory = memory(mounts);
        let mut play = Play::new(&mut memory, mounts, seed);
        while play.world.counts.requests < operations {
            if play.rng.chance(Chance(300_000)) {
                play.begin();
            }
            play.step();
        }
        play.finish();
        // A file becomes a log when two handles of one mount have extended it.
        let reopened = play.writers.iter().filter(|(_, handles)| handles.len() >= 2);
        let left = audit(&play.world, &reopened.map(|((_, ino), _)| *ino).collect::<Vec<_>>());
        assert_eq!(left, play.model.count_inodes());
        inodes += left;
        total.add(&play.world.counts);
        for (error, count) in play.errors {
            *errors.entry(error).or_insert(0) += count;
        }
    }
    println!("{mounts} mounts, {inodes} inodes left, {:?}", started.elapsed());
    println!("{total:?}");
    println!("refused as by the model: {errors:?}");
}

#[test]
fn one_mount_matches_model_under_revokes() {
    play(1, 0..trials(60), 2500);
}

#[test]
fn two_mounts_match_one_model_under_revokes() {
    play(2, 1000..1000 + trials(60), 2500);
}

/// Runs a single request to completion.
fn end(world: &mut World<'_>, op: Op, data: Vec<u8>) -> Completed {
    begin(world, op, data);
    loop {
        if let Some((_, ended)) = world.step() {
            return ended;
        }
    }
}

fn begin(world: &mut World<'_>, op: Op, data: Vec<u8>) -> u64 {
    let root = (Caller::new(0, 0, 0), Vec::new());
    world.begin(0, root, Time::default(), op, None, data).unwrap()
}

/// Makes a file, and opens it for writing.
fn create(world: &mut World<'_>) -> (Ino, Handle) {
    let mode = NewMode { permissions: 0o644, umask: 0 };
    let how = OpenHow::new(OpenAccess::Write);
    let create = Op::Create { dir: ROOT, name: name("file"), mode, how, exclusive: true };
    match end(world, create, vec![]).result {
        Ok(Reply::Created(Attr { ino, .. }, handle)) => (ino, handle),
        result => panic!("it is made: {result:?}"),
    }
}

#[test]
fn write_waiting_for_blocks_is_interruptible() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let (ino, handle) = create(&mut world);
    let at = WriteAt::Offset(0);
    let write = Op::Write { ino, handle, at, len: 9000, clear_setid: false, sync: None };
    let id = begin(&mut world, write, vec![7; 9000]);
    while world.counts.waits[6] == 0 {
        assert!(world.step().is_none());
    }
    let ended = world.interrupt(0, id).map(|ended| ended.result);
    assert_eq!(ended, Some(Err(OpError::Interrupted)));
}

#[test]
fn sync_write_is_durable_when_it_returns() {
    for seed in 0..20 {
        let mut memory = memory(1);
        let mut world = World::new(&mut memory, 1, seed, root_items());
        let (ino, handle) = create(&mut world);
        let at = WriteAt::Offset(0);
        let write = Op::Write {
            ino,
            handle,
            at,
            len: 9000,
            clear_setid: false,
            sync: Some(SyncScope::All),
        };
        let id = begin(&mut world, write, vec![7; 9000]);
        let ended = loop {
            if let Some((_, ended)) = world.step() {
                break ended;
            }
            if world.counts.transfers > 0 {
                assert!(world.interrupt(0, id).is_none(), "what is written may be lost");
            }
        };
        assert_eq!(ended.result, Ok(Reply::Count(9000)));
        let durable = Inode::parse(&world.disk[&key_bytes(key::Key::inode(ino))]).unwrap();
        assert_eq!((durable.size, durable.online_blocks), (9000, 3));
    }
}

#[test]
fn release_of_file_is_not_interruptible() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let (ino, handle) = create(&mut world);
    let id = begin(&mut world, Op::Release { ino, handle }, vec![]);
    assert!(world.interrupt(0, id).is_none());
    while !world.is_idle() {
        world.step();
    }
    assert_eq!(world.mounts[0].fs.handles_open(), 0);
}

#[test]
fn failed_fallocate_returns_its_blocks() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let (ino, handle) = create(&mut world);
    let mode = FallocateMode::Allocate;
    let allocate = Op::Fallocate { ino, handle, at: 0, len: 1 << 20, mode };
    begin(&mut world, allocate, vec![]);
    let ended = loop {
        // At the second wait for space, the file already has its first blocks.
        world.full = world.counts.waits[6] > 1;
        if let Some((_, ended)) = world.step() {
            break ended;
        }
    };
    assert_eq!(ended.result, Err(OpError::NoSpace));
    assert!(!world.lent.is_empty());
    assert_eq!(world.blocks_available(), world.lent.len() as u64);
}

#[test]
fn fallocate_ends_with_more_extents_than_the_cache_holds() {
    const EXTENTS: u64 = 1200;
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let (ino, handle) = create(&mut world);
    let allocate = |at, len| Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Allocate };
    for extent in 0..EXTENTS {
        end(&mut world, allocate(extent * 8192, 4096), vec![]).result.unwrap();
    }
    begin(&mut world, allocate(0, EXTENTS * 8192), vec![]);
    let result = (0..2_000_000).find_map(|_| world.step()).map(|(_, ended)| ended.result);
    assert_eq!(result, Some(Ok(Reply::Empty)));
    assert_eq!(world.lent.len() as u64 - world.blocks_available(), 2 * EXTENTS);
}

/// A writer waits for earlier readers, and a later reader waits for both.
#[test]
fn readers_do_not_starve_writer() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let (ino, handle) = create(&mut world);
    let at = WriteAt::Offset(0);
    let write = Op::Write { ino, handle, at, len: 4096, clear_setid: false, sync: None };
    let read = Op::Read { ino, handle, at: 0, len: 4096 };
    end(&mut world, write.clone(), vec![7; 4096]);
    world.front_end = Some(VecDeque::new());
    let ids = [read.clone(), write, read].map(|op| {
        let id = begin(&mut world, op, vec![7; 4096]);
        (0..2000).for_each(|_| assert!(world.step().is_none()));
        id
    });
    let mut moved = Vec::new();
    while !world.is_idle() {
        if let Some((_, id, _)) = world.front_end.as_mut().unwrap().pop_front() {
            moved.push(id);
            world.transferred(0, id, true);
        }
        world.step();
    }
    assert_eq!(moved, ids);
}

/// Lists all names of an open directory, and calls `meanwhile` after each part.
fn list(
    world: &mut World<'_>,
    (ino, handle): (Ino, Handle),
    mut meanwhile: impl FnMut(&mut World<'_>),
) -> Vec<String> {
    let (mut names, mut from) = (Vec::new(), 0);
    loop {
        let root = (Caller::new(0, 0, 0), Vec::new());
        let op =
            Op::Readdir { ino, handle, from, plus: false, omit: Omit::Nothing, rewound: false };
        world.begin(0, root, Time::default(), op, Some((vec![0; 60], 0)), vec![]).unwrap();
        let ended = loop {
            if let Some((_, ended)) = world.step() {
                break ended;
            }
        };
        let (buf, len) = ended.running.op_buffer.unwrap();
        let before = names.len();
        for entry in EntryReader::new(&buf[..len]) {
            names.push(String::from_utf8(entry.name.to_vec()).unwrap());
            from = entry.next;
        }
        if names.len() == before {
            return names;
        }
        assert!(names.len() < 100, "it has no end");
        meanwhile(world);
    }
}

#[test]
fn readdir_terminates_and_lists_each_stable_name() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let make = |world: &mut World<'_>, text| {
        let (mode, node) = (NewMode { permissions: 0o644, umask: 0 }, NewNode::Regular);
        let made = end(world, Op::Mknod { dir: ROOT, name: name(text), mode, node }, vec![]);
        assert!(made.result.is_ok());
    };
    ["a", "b", "c"].into_iter().for_each(|text| make(&mut world, text));
    let Ok(Reply::Opened(handle)) = end(&mut world, Op::Opendir { ino: ROOT }, vec![]).result
    else {
        panic!("it is there")
    };
    // As editors save files.
    let names = list(&mut world, (ROOT, handle), |world| {
        make(world, "new");
        let (dir, to_dir, mode) = (ROOT, ROOT, RenameMode::Replace);
        let rename = Op::Rename { dir, name: name("new"), to_dir, to_name: name("b"), mode };
        assert_eq!(end(world, rename, vec![]).result, Ok(Reply::Empty));
    });
    assert_eq!(names, [".", "..", "a", "b", "c"]);
    make(&mut world, "d");
    assert_eq!(list(&mut world, (ROOT, handle), |_| ()), [".", "..", "a", "b", "c", "d"]);
}

/// Builds the items of a directory tree from (number, parent's number, name). Each directory has
/// its own lock group and index region.
fn directories(all: &[(u64, u64, &str)]) -> BTreeMap<Key, Vec<u8>> {
    let ino = |number: u64| Ino((number * GROUP_KEYS).max(ROOT.0));
    let mut items = root_items();
    let root = Inode::parse(&items[&key_bytes(key::Key::inode(ROOT))]).unwrap();
    for number in 0..=all.len() as u64 {
        let below = all.iter().filter(|(_, dir, _)| *dir == number);
        let mut inode = Inode { meta_seq: Seq(number * GROUP_KEYS), ..root };
        for (at, _, text) in below {
            let (name, pos) = (name(text), inode.next_readdir_pos);
            let hash = name_hash(&SECRET, name.bytes());
            let (kind, dir, at) = (FileKind::Directory, ino(number), ino(*at));
            let mut buf = [0; VALUE_BYTES_MAX];
            let entry = Dirent { ino: at, hash, pos, kind, name: name.name() };
            let value = entry.emit(&mut buf).to_vec();
            items.insert(key_bytes(key::Key::dirent(dir, hash, pos)), value.clone());
            items.insert(key_bytes(key::Key::readdir(dir, pos)), value.clone());
            items.insert(key_bytes(key::Key::backref(at, dir, pos)), value);
            inode.next_readdir_pos += 1;
            inode.nlink += 1;
            inode.size += text.len() as u64;
        }
        items.insert(key_bytes(key::Key::inode(ino(number))), inode.emit().as_bytes().to_vec());
        items.insert(key_bytes(key::Key::meta_seq(inode.meta_seq, ino(number))), vec![]);
    }
    items
}

/// The listed inodes' locks precede the directory's in the lock order, and idle locks are not
/// cached.
#[test]
fn readdirplus_terminates_without_cached_locks() {
    let tree = [(1, 2, "first"), (2, 0, "dir")];
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, directories(&tree));
    let ino = Ino(2 * GROUP_KEYS);
    let Ok(Reply::Opened(handle)) = end(&mut world, Op::Opendir { ino }, vec![]).result else {
        panic!("it is there")
    };
    for (from, text) in [(0, "."), (1, ".."), (2, "first")] {
        let root = (Caller::new(0, 0, 0), Vec::new());
        let op = Op::Readdir { ino, handle, from, plus: true, omit: Omit::Nothing, rewound: false };
        world.begin(0, root, Time::default(), op, Some((vec![0; 200], 0)), vec![]).unwrap();
        let ended = (0..10_000).find_map(|_| world.step());
        let (_, ended) = ended.expect("it ends");
        let (buf, len) = ended.running.op_buffer.unwrap();
        let listed = EntryReader::new(&buf[..len]).next().map(|entry| entry.name.to_vec());
        assert_eq!(listed.as_deref(), Some(text.as_bytes()));
    }
}

/// No other operation needs as many locks, and the ancestor search has taken some before.
#[test]
fn a_rename_holds_the_locks_of_all_that_it_changes() {
    let tree = [(1, 0, "a"), (2, 0, "b"), (3, 2, "from"), (4, 1, "to"), (5, 3, "x"), (6, 4, "y")];
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, directories(&tree));
    let [dir, to_dir] = [3, 4].map(|number| Ino(number * GROUP_KEYS));
    let (name, to_name, mode) = (name("x"), name("y"), RenameMode::Replace);
    let rename = Op::Rename { dir, name, to_dir, to_name, mode };
    assert_eq!(end(&mut world, rename, vec![]).result, Ok(Reply::Empty));
    while world.orphans() > 0 || !world.is_idle() || world.counts.deleted == 0 {
        world.step();
    }
    world.sync();
    assert_eq!(audit(&world, &[]), tree.len());
}

/// During each wait, other creates take the inode number that this one would get. The next number
/// is in another group, whose lock is cached.
#[test]
fn a_create_that_waits_long_holds_only_its_own_locks() {
    let mut memory = memory(1);
    let mut world = World::new(&mut memory, 1, 1, root_items());
    let create = |text: &str| Op::Mknod {
        dir: ROOT,
        name: name(text),
        mode: NewMode { permissions: 0o644, umask: 0 },
        node: NewNode::Regular,
    };
    // Every commit moves to another index region, whose lock must be waited for.
    (world.inos_lent, world.seq_steps) = (2, GROUP_KEYS..=GROUP_KEYS);
    end(&mut world, create("first"), vec![]);
    world.stalled = Some(begin(&mut world, create("late"), vec![]));
    let names = 2 * (HOLDS_MAX + 1);
    for number in 0..names {
        if number % 2 == 0 {
            world.sync();
            for _ in 0..20 {
                assert!(world.run(0, 0).is_none(), "it waits");
            }
        }
        end(&mut world, create(&format!("{number}")), vec![]);
    }
    world.stalled = None;
    let ended = loop {
        if let Some((_, ended)) = world.step() {
            break ended;
        }
    };
    assert_matches!(ended.result, Ok(Reply::Entry(_)), "{:?}", ended.result);
    world.sync();
    assert_eq!(audit(&world, &[]), names + 3);
}
