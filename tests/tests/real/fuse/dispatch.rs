//! Kernel mounts over the core's file system operations and a block device: a complete hosted mount
//! except for the network, the server and the on-disk metadata.
//!
//! Needs root and /dev/fuse.

use crate::beside::{self, Work};
use crate::needs::{Need, skip};
use crate::process::{Process, until};
use crate::teardown;
use outrider_core::client::node::{Counters, MountState};
use outrider_core::client::op::{
    Answer, Caller, Op, OpBuffer, ReplyTtl, Request, RequestId, Resume,
};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::{CommitNo, Ino, Seq};
use outrider_core::lock::client::View;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::lock::{LockName, Mode};
use outrider_hal::Instant;
use outrider_hosted::fuse::{Mount, Options};
use outrider_hosted::mount::{
    COUNTERS_XATTR, Client, ClientHandle, DataDevice, Dispatcher, IoDeadline, LOCKS_XATTR,
    PID_XATTR, PoolBuf, STATFS_XATTR, VolumeStatus,
};
use outrider_hosted::platform::disk::Access;
use outrider_tests::model::host::Host;
use outrider_tests::model::mount_ops::{Completed, FrontEndWork, World, memory, root_items};
use outrider_tests::model::script::{Callers, Space};
use rustix::io::Errno;
use rustix::process::Signal;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The device's size. Its start is filled with a pattern that must never be read back.
const DEVICE_BYTES: u64 = 1 << 34;
const PREFILLED_BYTES: usize = 64 << 20;
/// The simulation steps between two polls for answers.
const STEPS: u32 = 300;

/// A request in progress.
struct Active {
    id: RequestId,
    op_buffer: Option<PoolBuf>,
}

/// The clients of one simulated world, each acting as the core of a dispatcher.
struct Cores {
    world: World<'static>,
    /// The index of the calling mount.
    at: usize,
    active: BTreeMap<(usize, u64), Active>,
    answers: Vec<VecDeque<(RequestId, Answer<PoolBuf>)>>,
    /// FORGET requests, which are always accepted and run when a slot is free.
    forgotten: VecDeque<(usize, Request<PoolBuf>)>,
    /// Every request is rejected for lack of a slot.
    full: bool,
    refused: u64,
    state: MountState,
    /// Every request takes the fast path, and gets its answer from the step that is then owed.
    is_all_fast: bool,
    is_step_owed: bool,
}

impl Cores {
    fn queue_answer(&mut self, (mount, task): (usize, u64), ended: Completed) {
        let Some(Active { id, op_buffer }) = self.active.remove(&(mount, task)) else { return };
        let Completed { running, result, deleted } = ended;
        assert!(!deleted);
        let buffer = op_buffer.map(|pool_buf| {
            let (bytes, len) = running.op_buffer.expect("the request has a buffer");
            pool_buf[..len].copy_from_slice(&bytes[..len]);
            OpBuffer { buf: pool_buf, len }
        });
        self.answers[mount]
            .push_back((id, Answer::Done { result, buffer, ttl: ReplyTtl::default() }));
    }

    fn turn(&mut self) {
        while let Some((mount, Request { caller, now, op, buffer: _ })) = self.forgotten.pop_front()
        {
            let credentials = (caller.clone(), Vec::new());
            if self.world.begin(mount, credentials, now, op.clone(), None, Vec::new()).is_none() {
                self.forgotten.push_front((mount, Request { caller, now, op, buffer: None }));
                break;
            }
        }
        for _ in 0..STEPS {
            if let Some((mount, ended)) = self.world.step()
                && !ended.deleted
            {
                self.queue_answer((mount, ended.running.id), ended);
            }
            while let Some((mount, task, wants)) =
                self.world.front_end.as_mut().and_then(VecDeque::pop_front)
            {
                let id = self.active.get(&(mount, task)).map(|active| active.id);
                let answer = match (wants, id) {
                    (_, None) => panic!("a deletion moves no data"),
                    (FrontEndWork::Transfer(transfer), Some(_)) => Answer::Transfer(transfer),
                    (FrontEndWork::Ask(caller, question), Some(_)) => Answer::Ask(caller, question),
                };
                self.answers[mount].push_back((id.expect("it is there"), answer));
            }
            if self.world.is_parked() {
                break;
            }
        }
    }

    fn task(&self, id: RequestId) -> Option<u64> {
        let mut active = self.active.iter();
        active.find(|((mount, _), active)| *mount == self.at && active.id == id).map(|(at, _)| at.1)
    }
}

impl Client for Cores {
    fn submit(
        &mut self,
        _: Instant,
        id: RequestId,
        request: Request<PoolBuf>,
    ) -> Result<(), Request<PoolBuf>> {
        let Request { caller, now, op, buffer } = request;
        if matches!(op, Op::Forget { .. }) {
            self.forgotten.push_back((self.at, Request { caller, now, op, buffer }));
            return Ok(());
        }
        if self.full || self.state == MountState::Left {
            self.refused += 1;
            return Err(Request { caller, now, op, buffer });
        }
        // These cores invalidate nothing.
        let op = match op {
            Op::ReadPages { ino, handle, at, len, .. } => Op::Read { ino, handle, at, len },
            op => op,
        };
        let copy = buffer.as_ref().map(|op_buffer| (op_buffer.buf.to_vec(), op_buffer.len));
        let credentials: (Caller, Vec<u32>) = (caller.clone(), Vec::new());
        let begun = self.world.begin(self.at, credentials, now, op.clone(), copy, Vec::new());
        let Some(task) = begun else {
            self.refused += 1;
            return Err(Request { caller, now, op, buffer });
        };
        let active = Active { id, op_buffer: buffer.map(|op_buffer| op_buffer.buf) };
        self.active.insert((self.at, task), active);
        Ok(())
    }

    fn poll_answer(&mut self) -> Option<(RequestId, Answer<PoolBuf>)> {
        self.answers[self.at].pop_front()
    }

    fn note_write_behind(&mut self, is_pending: bool) {
        assert!(!is_pending, "all of a transfer is on the device when it ends");
    }

    fn note_lost_write(&mut self, _: Instant, _: bool) {
        unreachable!("write-behind is off");
    }

    fn resume(&mut self, _: Instant, id: RequestId, resume: Resume) {
        let Some(task) = self.task(id) else { return };
        match resume {
            Resume::Transferred(result) => {
                self.world.transferred(self.at, task, result.is_ok());
            }
            Resume::Summed(_) => unreachable!("the volume has no checksums"),
            Resume::Verdict(question, verdict) => {
                self.world.answer_question(self.at, task, question, verdict);
            }
            Resume::Interrupted => {
                if let Some(ended) = self.world.interrupt(self.at, task) {
                    self.queue_answer((self.at, task), ended);
                }
            }
        }
    }

    fn request_file_lock(
        &mut self,
        _: Instant,
        _: RequestId,
        _: LockCommand,
        _: &FileLock,
    ) -> bool {
        false
    }

    fn close_file_locks(&mut self, _: Ino, _: u64) {}

    fn poll_invalidation(&mut self) -> Option<Invalidation> {
        None
    }

    fn replies_applied(&mut self, _now: Instant, _invalidation: &Invalidation) {}

    fn invalidated(&mut self, _now: Instant, _invalidation: &Invalidation) {}

    fn state(&self) -> MountState {
        self.state
    }

    fn counters(&self) -> Counters {
        Counters { transactions_durable: self.world.counts.transactions, ..Counters::default() }
    }

    fn volume_status(&self) -> VolumeStatus {
        VolumeStatus {
            sync_policy: Default::default(),
            read_only: false,
            fsid: 0xfeed,
            client: None,
            stable: Seq(7),
            root: CommitNo(0),
            space: (0, 0),
        }
    }

    fn locks(&self) -> Vec<View> {
        let view = |at: u64| View {
            name: LockName::inode(Ino(at << 10)),
            mode: Mode::Read,
            asked: Mode::Write,
            revoke: None,
            users: [1, 0, 0],
            waiters: 2,
        };
        (0..5000).map(view).collect()
    }

    fn file_locks(&self) -> Vec<FileLock> {
        Vec::new()
    }
}

/// One of the mounts.
#[derive(Clone)]
struct OneCore {
    at: usize,
    shared: Arc<(Mutex<Cores>, Condvar)>,
}

impl ClientHandle for OneCore {
    type Client = Cores;

    fn with<R>(&self, act: impl FnOnce(&mut Cores, Instant) -> R) -> R {
        let mut cores = self.shared.0.lock().unwrap();
        cores.at = self.at;
        let result = act(&mut cores, Instant(0));
        self.shared.1.notify_one();
        result
    }

    fn work<R>(
        &self,
        act: impl FnOnce(&mut Cores, Instant) -> R,
        mut see: impl FnMut(&mut Cores),
    ) -> R {
        self.with(|cores, now| {
            let result = act(cores, now);
            cores.is_step_owed = false;
            cores.turn();
            see(cores);
            result
        })
    }

    fn work_fast<R>(
        &self,
        act: impl FnOnce(&mut Cores, Instant) -> R,
        see: impl FnMut(&mut Cores),
    ) -> (R, bool) {
        let mut cores = self.shared.0.lock().unwrap();
        if !cores.is_all_fast {
            drop(cores);
            return (self.work(act, see), false);
        }
        (cores.at, cores.is_step_owed) = (self.at, true);
        (act(&mut cores, Instant(0)), true)
    }
}

/// Kernel mounts, and the thread that drives their cores. Dropping it unmounts them.
struct Rig {
    front_ends: Vec<Arc<Dispatcher<OneCore>>>,
    mounts: Vec<Mount>,
    ats: Vec<PathBuf>,
    shared: Arc<(Mutex<Cores>, Condvar)>,
    ended: Arc<AtomicBool>,
    driver: Option<JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

fn rig(mounts: usize, seed: u64) -> Option<Rig> {
    if !Need::Mounts.is_met() {
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    teardown::enroll_dir(dir.path());
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let volume = dir.path().join("volume");
    fs::write(&volume, vec![0xee; PREFILLED_BYTES]).unwrap();
    fs::File::options().write(true).open(&volume).unwrap().set_len(DEVICE_BYTES).unwrap();
    let mut world = World::new(Vec::leak(memory(mounts)), mounts, seed, root_items());
    world.front_end = Some(VecDeque::new());
    let cores = Cores {
        world,
        at: 0,
        active: BTreeMap::new(),
        answers: (0..mounts).map(|_| VecDeque::new()).collect(),
        forgotten: VecDeque::new(),
        full: false,
        refused: 0,
        state: MountState::Mounted,
        is_all_fast: false,
        is_step_owed: false,
    };
    let mut rig = Rig {
        front_ends: Vec::new(),
        mounts: Vec::new(),
        ats: Vec::new(),
        shared: Arc::new((Mutex::new(cores), Condvar::new())),
        ended: Arc::new(AtomicBool::new(false)),
        driver: None,
        _dir: dir,
    };
    for at in 0..mounts {
        let core = OneCore { at, shared: Arc::clone(&rig.shared) };
        let device = DataDevice::open(&volume, Access::ReadWrite, 1 << 20).unwrap();
        rig.front_ends.push(Dispatcher::new(core, device).unwrap());
    }
    let (front_ends, shared, ended) =
        (rig.front_ends.clone(), Arc::clone(&rig.shared), rig.ended.clone());
    rig.driver = Some(thread::spawn(move || drive(&front_ends, &shared, &ended)));
    for (index, front_end) in rig.front_ends.iter().enumerate() {
        let at = rig._dir.path().join(format!("mount{index}"));
        fs::create_dir(&at).unwrap();
        let mount = Mount::new(&at, &Options::default(), |replies| {
            front_end.attach(replies);
            Arc::clone(front_end)
        });
        rig.mounts.push(mount.unwrap());
        rig.ats.push(at);
    }
    Some(rig)
}

/// Steps the world until the test ends.
fn drive(
    front_ends: &[Arc<Dispatcher<OneCore>>],
    shared: &(Mutex<Cores>, Condvar),
    ended: &AtomicBool,
) {
    while !ended.load(Ordering::SeqCst) {
        let mut cores = shared.0.lock().unwrap();
        cores.turn();
        let taken: Vec<_> = cores.answers.iter_mut().map(std::mem::take).collect();
        if taken.iter().all(VecDeque::is_empty) {
            // A mount that waits for another's lock continues after the holder's idle timeout.
            let pause = if cores.world.is_parked() { 20 } else { 1 };
            drop(shared.1.wait_timeout(cores, Duration::from_millis(pause)).unwrap());
            continue;
        }
        drop(cores);
        for (front_end, mut taken) in front_ends.iter().zip(taken) {
            front_end.handle_answers(&mut taken);
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.mounts.clear();
        for front_end in &self.front_ends {
            front_end.close();
        }
        self.ended.store(true, Ordering::SeqCst);
        if let Some(driver) = self.driver.take() {
            let ended = driver.join();
            assert!(thread::panicking() || ended.is_ok());
        }
    }
}

impl Rig {
    fn path(&self, name: &str) -> PathBuf {
        self.ats[0].join(name)
    }

    fn cores<R>(&self, act: impl FnOnce(&mut Cores) -> R) -> R {
        act(&mut self.shared.0.lock().unwrap())
    }
}

fn compare(seed: u64, cast: Callers, space: Space, steps: usize) -> usize {
    let Some(rig) = rig(1, seed) else { return 0 };
    let work = Work { seed, cast, space, steps, compare_every: 20 };
    beside::compare(&mut Host::new(rig.ats[0].clone()), work).unwrap_or_else(|| {
        skip("ext4");
        0
    })
}

#[test]
fn mount_matches_ext4_for_root() {
    let succeeded: usize = (0..4).map(|seed| compare(seed, Callers::Root, Space::Holes, 400)).sum();
    println!("{succeeded} calls succeeded");
}

#[test]
fn mount_matches_ext4_for_all_users() {
    let seeds = 100..104;
    let succeeded: usize =
        seeds.map(|seed| compare(seed, Callers::Everyone, Space::Reserved, 400)).sum();
    println!("{succeeded} calls succeeded");
}

fn pattern(at: u64, len: usize) -> Vec<u8> {
    (at..at + len as u64).map(|at| (at / 7 % 251) as u8).collect()
}

#[test]
fn large_and_sparse_files_hold_what_was_written() {
    let Some(rig) = rig(1, 1) else { return };
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).write(true).create_new(true).open(rig.path("large")).unwrap();
    for at in [3 << 20, 0, 100 << 20] {
        file.write_all_at(&pattern(at, 1 << 20), at).unwrap();
    }
    let mut bytes = vec![0; 1 << 20];
    for at in [0, 100 << 20, 3 << 20] {
        file.read_exact_at(&mut bytes, at).unwrap();
        assert!(bytes == pattern(at, 1 << 20), "at {at}");
    }
    file.read_exact_at(&mut bytes, 50 << 20).unwrap();
    assert!(bytes.iter().all(|byte| *byte == 0));
    // An unaligned write that spans several requests and existing extents.
    file.write_all_at(&pattern(12345, 3_000_000), 12345).unwrap();
    let mut bytes = vec![0; 3_000_002];
    file.read_exact_at(&mut bytes, 12344).unwrap();
    assert!(bytes[1..3_000_001] == pattern(12345, 3_000_000));
    assert_eq!(file.metadata().unwrap().len(), 101 << 20);
    // The unwritten tail of a block, and the bytes past a truncation point, read as zeros.
    let small = fs::File::create_new(rig.path("small")).unwrap();
    small.write_all_at(b"x", 5000).unwrap();
    small.set_len(4500).unwrap();
    small.set_len(9000).unwrap();
    assert!(fs::read(rig.path("small")).unwrap() == vec![0; 9000]);
    small.sync_all().unwrap();
}

#[test]
fn concurrent_writes_to_shared_blocks_lose_nothing() {
    const PIECE: u64 = 1000;
    const THREADS: u64 = 8;
    const ROUNDS: u64 = 60;
    let Some(rig) = rig(1, 6) else { return };
    let end = PIECE * THREADS * ROUNDS;
    let file = fs::File::create_new(rig.path("shared")).unwrap();
    file.set_len(end).unwrap();
    thread::scope(|scope| {
        for thread in 0..THREADS {
            let file = &file;
            // Adjacent pieces share blocks. The second pass overwrites existing data.
            scope.spawn(move || {
                for round in (0..ROUNDS).chain(0..ROUNDS) {
                    let at = (round * THREADS + thread) * PIECE;
                    file.write_all_at(&pattern(at, PIECE as usize), at).unwrap();
                }
            });
        }
        scope.spawn(|| {
            let mut file = fs::File::options().append(true).open(rig.path("shared")).unwrap();
            for round in 0..ROUNDS {
                let at = end + round * PIECE;
                file.write_all(&pattern(at, PIECE as usize)).unwrap();
            }
        });
    });
    let whole = (end + ROUNDS * PIECE) as usize;
    assert!(fs::read(rig.path("shared")).unwrap() == pattern(0, whole));
}

#[test]
fn many_threads_work_at_once_and_wait_for_a_slot() {
    let Some(rig) = rig(1, 2) else { return };
    let threads: usize = 12;
    rig.cores(|cores| cores.full = true);
    thread::scope(|scope| {
        for thread in 0..threads {
            let at = &rig.ats[0];
            scope.spawn(move || {
                let dir = at.join(format!("d{thread}"));
                fs::create_dir(&dir).unwrap();
                for round in 0..15 {
                    let (one, two) = (dir.join("one"), at.join(format!("two {thread}")));
                    let text = format!("{thread} {round}").repeat(1000 * (round % 4) + 1);
                    fs::write(&one, &text).unwrap();
                    fs::rename(&one, &two).unwrap();
                    assert!(fs::read_to_string(&two).unwrap() == text);
                    fs::remove_file(&two).unwrap();
                }
                fs::remove_dir(&dir).unwrap();
            });
        }
        while rig.cores(|cores| cores.refused) == 0 {
            thread::sleep(Duration::from_millis(1));
        }
        rig.cores(|cores| cores.full = false);
        // The next request also admits the queued ones.
        rustix::fs::statvfs(&rig.ats[0]).unwrap();
    });
    assert_eq!(fs::read_dir(&rig.ats[0]).unwrap().count(), 0);
    let counters = counters(&rig);
    assert_eq!(counters["fuse.mkdir"], threads as u64);
    assert!(counters["sink.queued"] > 0 && counters["mount.commits"] > 0);
}

fn counters(rig: &Rig) -> BTreeMap<String, u64> {
    let mut bytes = vec![0; 65536];
    let len = rustix::fs::getxattr(&rig.ats[0], COUNTERS_XATTR, &mut bytes).unwrap();
    let text = std::str::from_utf8(&bytes[..len]).unwrap();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

#[test]
fn large_directories_and_attributes_are_complete() {
    let Some(rig) = rig(1, 3) else { return };
    let volume = || rustix::fs::statvfs(&rig.ats[0]).unwrap().f_fsid;
    let empty = volume();
    let name = |number| format!("a name of some length that is counted {number}");
    for number in 0..400 {
        fs::write(rig.path(&name(number)), b"").unwrap();
    }
    let mut seen: Vec<String> = fs::read_dir(&rig.ats[0])
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    let mut expected: Vec<String> = (0..400).map(name).collect();
    seen.sort();
    expected.sort();
    assert_eq!(seen, expected);
    let file = rig.path(&name(0));
    let value = vec![0x5a; 65535];
    let set = rustix::fs::XattrFlags::CREATE;
    rustix::fs::setxattr(&file, "user.large", &value, set).unwrap();
    let mut got = vec![0; 65536];
    assert_eq!(rustix::fs::getxattr(&file, "user.large", &mut got), Ok(65535));
    assert!(got[..65535] == value);
    assert_eq!(rustix::fs::getxattr(&file, "user.large", &mut got[..10]), Err(Errno::RANGE));
    assert_eq!(rustix::fs::listxattr(&file, &mut got[..3]), Err(Errno::RANGE));
    let target = "t".repeat(4000);
    std::os::unix::fs::symlink(&target, rig.path("s")).unwrap();
    assert_eq!(fs::read_link(rig.path("s")).unwrap(), Path::new(&target));
    assert_eq!(fs::metadata(&file).unwrap().nlink(), 1);
    assert_eq!(volume(), empty, "it is the same volume, however many files it has");
}

#[test]
fn status_xattrs_report_pid_counters_and_locks() {
    let Some(rig) = rig(1, 4) else { return };
    let mut bytes = [0; 16];
    let len = rustix::fs::getxattr(&rig.ats[0], PID_XATTR, &mut bytes).unwrap();
    assert_eq!(&bytes[..len], std::process::id().to_string().as_bytes());
    fs::write(rig.path("f"), b"x").unwrap();
    assert_eq!(counters(&rig)["fuse.create"], 1);
    let ask =
        format!("import os; os.setuid(1234); os.getxattr({:?}, 'outrider.counters')", rig.ats[0]);
    match Command::new("python3").args(["-c", &ask]).stderr(Stdio::null()).status() {
        Err(_) => skip("python3"),
        Ok(status) => assert!(!status.success()),
    }
    let mut bytes = vec![0; 65536];
    let len = rustix::fs::getxattr(&rig.ats[0], STATFS_XATTR, &mut bytes[..]).unwrap();
    let text = std::str::from_utf8(&bytes[..len]).unwrap();
    assert_eq!(text, "fsid 000000000000feed\nclient 0\ncommitted_seq 7\nroot_commit 0\n");
    let mut lines = Vec::new();
    loop {
        let name = format!("{LOCKS_XATTR}{}", lines.len());
        let len = rustix::fs::getxattr(&rig.ats[0], name, &mut bytes[..]).unwrap();
        let text = std::str::from_utf8(&bytes[..len]).unwrap();
        if text.is_empty() {
            break;
        }
        lines.extend(text.lines().map(str::to_owned));
    }
    assert_eq!((lines.len(), &*lines[4999]), (5000, "inodes 5118976 read write - 1 0 0 2"));
    // Every inode has them, because any may be the root of a mount.
    let len = rustix::fs::getxattr(rig.path("f"), PID_XATTR, &mut bytes[..]).unwrap();
    assert_eq!(&bytes[..len], std::process::id().to_string().as_bytes());
}

/// Starts a process that makes a request, and waits until the core has denied that request a slot.
fn start_waiting(rig: &Rig) -> std::process::Child {
    let before = rig.cores(|cores| {
        cores.full = true;
        cores.refused
    });
    let mut command = Command::new("stat");
    let command = command.arg(rig.path("nothing")).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().unwrap();
    while rig.cores(|cores| cores.refused) == before {
        thread::sleep(Duration::from_millis(1));
    }
    child
}

#[test]
fn reader_owes_no_step_when_it_sleeps() {
    let Some(rig) = rig(1, 5) else { return };
    fs::write(rig.path("f"), b"cached").unwrap();
    let file = fs::File::open(rig.path("f")).unwrap();
    rig.cores(|cores| cores.is_all_fast = true);
    for _ in 0..40 {
        // The owed step yields a transfer, which ends at once and takes the fast path again.
        file.read_exact_at(&mut [0; 6], 0).unwrap();
        // The reader learns that spinning is in vain.
        thread::sleep(Duration::from_millis(2));
        until("the step is made", || rig.cores(|cores| (!cores.is_step_owed).then_some(())));
    }
}

#[test]
fn request_waiting_for_a_slot_is_killable() {
    let Some(rig) = rig(1, 5) else { return };
    let mut child = start_waiting(&rig);
    child.kill().unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(9));
    rig.cores(|cores| cores.full = false);
    fs::write(rig.path("f"), b"goes on").unwrap();
}

#[test]
fn transfer_waiting_for_the_lease_can_be_aborted() {
    let Some(rig) = rig(1, 5) else { return };
    let (front_end, content) = (&rig.front_ends[0], vec![7; 1 << 20]);
    fs::write(rig.path("f"), &content).unwrap();
    let start = |operands: &[&str]| {
        let before = counters(&rig)["sink.transfers"];
        let mut dd = Command::new("dd");
        dd.args(["bs=1M", "count=1"]).args(operands).current_dir(&rig.ats[0]);
        let dd = Process::start(dd.stdout(Stdio::null()));
        until("it waits", || (counters(&rig)["sink.transfers"] > before).then_some(()));
        dd
    };
    front_end.set_io_deadline(IoDeadline::Until(Instant(0)));
    for operands in [&["if=f"][..], &["if=/dev/zero", "of=f", "conv=notrunc"]] {
        let mut dd = start(operands);
        dd.signal(Signal::KILL);
        assert_eq!(dd.wait().signal(), Some(9));
        let mut dd = start(operands);
        front_end.fail_requests(true);
        assert_eq!(dd.wait().code(), Some(1));
        front_end.fail_requests(false);
    }
    let mut patient = start(&["if=f"]);
    thread::sleep(Duration::from_millis(600));
    front_end.set_io_deadline(IoDeadline::Until(Instant(u64::MAX)));
    assert!(patient.wait().success());
    assert!(fs::read(rig.path("f")).unwrap() == content);
}

/// The errno of a stat that must fail. Retries on EINTR.
fn failure(path: &Path) -> Errno {
    loop {
        let error = fs::metadata(path).unwrap_err();
        match Errno::from_io_error(&error).unwrap() {
            Errno::INTR => {}
            errno => return errno,
        }
    }
}

#[test]
fn fail_requests_ends_waiting_and_new_requests() {
    let Some(rig) = rig(1, 6) else { return };
    fs::write(rig.path("f"), b"x").unwrap();
    let mut child = start_waiting(&rig);
    rig.front_ends[0].fail_requests(true);
    assert!(!child.wait().unwrap().success());
    assert_eq!(failure(&rig.path("f")), Errno::IO);
    rig.cores(|cores| cores.full = false);
    rig.front_ends[0].fail_requests(false);
    assert_eq!(fs::read(rig.path("f")).unwrap(), b"x");
    // A core that has left accepts no request, and no request waits for it.
    rig.cores(|cores| cores.state = MountState::Left);
    assert_eq!(failure(&rig.path("f")), Errno::IO);
}

#[test]
fn two_mounts_show_one_tree() {
    let Some(rig) = rig(2, 7) else { return };
    let (one, two) = (&rig.ats[0], &rig.ats[1]);
    for round in 0..20 {
        let (name, other) = (format!("file{round}"), format!("moved{round}"));
        let text = format!("round {round}").repeat(300);
        fs::write(one.join(&name), &text).unwrap();
        assert!(fs::read_to_string(two.join(&name)).unwrap() == text);
        fs::rename(two.join(&name), two.join(&other)).unwrap();
        assert!(!one.join(&name).exists());
        let appended = fs::File::options().append(true).open(two.join(&other)).unwrap();
        std::io::Write::write_all(&mut &appended, b"more").unwrap();
        assert!(fs::read_to_string(one.join(&other)).unwrap() == text.clone() + "more");
        fs::remove_file(one.join(&other)).unwrap();
        assert_eq!(fs::read_dir(two).unwrap().count(), 0);
    }
}
