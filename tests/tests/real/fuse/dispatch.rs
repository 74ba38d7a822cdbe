//! The dispatcher behind a kernel mount, with a fake core that can refuse requests and delay its
//! steps. The core answers from the model, and has its data transferred to and from a device.
//!
//! Needs root and /dev/fuse.

use crate::needs::{Need, skip};
use crate::process::{Process, until};
use crate::teardown;
use outrider_core::client::node::{Counters, MountState};
use outrider_core::client::op::{
    Answer, Direction, IoRange, Op, OpError, Place, Reply, ReplyTtl, Request, RequestId, Resume,
    Transfer, WriteAt,
};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::item::Time;
use outrider_core::format::{BlockNo, CommitNo, Ino, Seq};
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
use outrider_tests::model::{Model, ModelRequest, User};
use rustix::io::Errno;
use rustix::process::Signal;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const DEVICE_BYTES: u64 = 1 << 34;
/// Each inode has its data in a range of this many blocks, which its number selects.
const FILE_BLOCKS: u64 = 1024;

/// A request in progress, and the result of its transfer once that has ended.
type Active = (Request<PoolBuf>, Option<Result<(), OpError>>);

/// A client without a cluster. The model has the names and the sizes, and the device has the data.
struct Core {
    model: Model,
    /// The requests that the next step runs.
    ready: VecDeque<(RequestId, Active)>,
    transferring: BTreeMap<u64, Request<PoolBuf>>,
    answers: VecDeque<(RequestId, Answer<PoolBuf>)>,
    /// Every request is rejected for lack of a slot.
    full: bool,
    refused: u64,
    state: MountState,
    /// Every request takes the fast path, and gets its answer from the step that is then owed.
    is_all_fast: bool,
    is_step_owed: bool,
}

impl Core {
    fn step(&mut self) {
        while let Some((id, (mut request, transferred))) = self.ready.pop_front() {
            if transferred.is_none()
                && let Some(transfer) = self.transfer_of(&request.op)
            {
                self.transferring.insert(id.0, request);
                self.answers.push_back((id, Answer::Transfer(transfer)));
                continue;
            }
            let result = transferred.unwrap_or(Ok(())).and_then(|()| self.execute(&mut request));
            let done = Answer::Done { result, buffer: request.buffer, ttl: ReplyTtl::default() };
            self.answers.push_back((id, done));
        }
    }

    fn execute(&mut self, request: &mut Request<PoolBuf>) -> Result<Reply, OpError> {
        let data = match (&request.op, &request.buffer) {
            (Op::Write { len, .. }, _) => vec![0; *len as usize],
            (_, Some(buffer)) => buffer.buf[..buffer.len].to_vec(),
            (_, None) => Vec::new(),
        };
        let output = self.model.execute(&ModelRequest {
            user: &User::ROOT,
            now: request.now,
            op: &request.op,
            data: &data,
            reply_capacity: request.buffer.as_ref().map(|buffer| buffer.buf.len()),
        })?;
        if let (Reply::Bytes, Some(buffer)) = (&output.reply, &mut request.buffer) {
            buffer.len = output.data.len();
            buffer.buf[..output.data.len()].copy_from_slice(&output.data);
        }
        Ok(output.reply)
    }

    fn size(&mut self, ino: Ino) -> Option<u64> {
        let op = &Op::Getattr { ino };
        let now = Time::default();
        let stat = ModelRequest { user: &User::ROOT, now, op, data: &[], reply_capacity: None };
        let Reply::Attr(attr) = self.model.execute(&stat).ok()?.reply else { return None };
        Some(attr.size)
    }

    /// The transfer of a read or a write that has any bytes.
    fn transfer_of(&mut self, op: &Op) -> Option<Transfer> {
        let (ino, at, len, direction) = match *op {
            Op::Read { ino, at, len, .. } => {
                let left = self.size(ino)?.saturating_sub(at);
                (ino, at, left.min(len.into()) as u32, Direction::Read)
            }
            Op::Write { ino, at: WriteAt::Offset(at), len, .. } => (ino, at, len, Direction::Write),
            _ => return None,
        };
        let file_bytes = self.size(ino)?;
        let place = Place::Blocks(BlockNo(ino.0 * FILE_BLOCKS + at / 4096));
        (len > 0).then(|| Transfer {
            ino,
            direction,
            ranges: [IoRange { at, len, place }].into_iter().collect(),
            epochs: None,
            drops_copies: false,
            extends: at + u64::from(len) > file_bytes,
            file_bytes,
            sums: None,
            copy: None,
            singled_out: None,
            heals: false,
            may_have_begun: false,
            old_sums: Default::default(),
        })
    }
}

impl Client for Core {
    fn submit(
        &mut self,
        _: Instant,
        id: RequestId,
        mut request: Request<PoolBuf>,
    ) -> Result<(), Request<PoolBuf>> {
        if matches!(request.op, Op::Forget { .. }) {
            self.execute(&mut request).expect("the kernel forgets what it knows");
            return Ok(());
        }
        if self.full || self.state == MountState::Left {
            self.refused += 1;
            return Err(request);
        }
        // This core invalidates nothing.
        if let Op::ReadPages { ino, handle, at, len, .. } = request.op {
            request.op = Op::Read { ino, handle, at, len };
        }
        self.ready.push_back((id, (request, None)));
        Ok(())
    }

    fn poll_answer(&mut self) -> Option<(RequestId, Answer<PoolBuf>)> {
        self.answers.pop_front()
    }

    fn note_write_behind(&mut self, is_pending: bool) {
        assert!(!is_pending, "all of a transfer is on the device when it ends");
    }

    fn note_lost_write(&mut self, _: Instant, _: bool) {
        unreachable!("write-behind is off");
    }

    fn resume(&mut self, _: Instant, id: RequestId, resume: Resume) {
        match resume {
            Resume::Transferred(result) => {
                let request = self.transferring.remove(&id.0).expect("it has a transfer");
                self.ready.push_back((id, (request, Some(result.map_err(|_| OpError::Io)))));
            }
            // A request waits for nothing but its transfer.
            Resume::Interrupted => {}
            Resume::Summed(_) | Resume::Verdict(..) => unreachable!("the core asks for neither"),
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
        Counters { transactions_durable: 7, ..Counters::default() }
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

/// The core, and the signal for the thread that steps it.
#[derive(Clone)]
struct Shared(Arc<(Mutex<Core>, Condvar)>);

impl ClientHandle for Shared {
    type Client = Core;

    fn with<R>(&self, act: impl FnOnce(&mut Core, Instant) -> R) -> R {
        let (core, has_work) = &*self.0;
        let result = act(&mut core.lock().unwrap(), Instant(0));
        has_work.notify_one();
        result
    }

    fn work<R>(
        &self,
        act: impl FnOnce(&mut Core, Instant) -> R,
        mut see: impl FnMut(&mut Core),
    ) -> R {
        self.with(|core, now| {
            let result = act(core, now);
            core.is_step_owed = false;
            core.step();
            see(core);
            result
        })
    }

    fn work_fast<R>(
        &self,
        act: impl FnOnce(&mut Core, Instant) -> R,
        see: impl FnMut(&mut Core),
    ) -> (R, bool) {
        let mut core = self.0.0.lock().unwrap();
        if !core.is_all_fast {
            drop(core);
            return (self.work(act, see), false);
        }
        core.is_step_owed = true;
        (act(&mut core, Instant(0)), true)
    }
}

/// A kernel mount, and the thread that steps its core. Dropping it unmounts it.
struct Rig {
    front_end: Arc<Dispatcher<Shared>>,
    mount: Option<Mount>,
    at: PathBuf,
    shared: Shared,
    ended: Arc<AtomicBool>,
    driver: Option<JoinHandle<()>>,
    _dir: tempfile::TempDir,
}

fn rig() -> Option<Rig> {
    if !Need::Mounts.is_met() {
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    teardown::enroll_dir(dir.path());
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let [volume, at] = ["volume", "mount"].map(|name| dir.path().join(name));
    fs::File::create_new(&volume).unwrap().set_len(DEVICE_BYTES).unwrap();
    fs::create_dir(&at).unwrap();

    let core = Core {
        model: Model::new(0o777, Time::default()),
        ready: VecDeque::new(),
        transferring: BTreeMap::new(),
        answers: VecDeque::new(),
        full: false,
        refused: 0,
        state: MountState::Mounted,
        is_all_fast: false,
        is_step_owed: false,
    };
    let shared = Shared(Arc::new((Mutex::new(core), Condvar::new())));
    let device = DataDevice::open(&volume, Access::ReadWrite, 1 << 20).unwrap();
    let front_end = Dispatcher::new(shared.clone(), device).unwrap();
    let ended = Arc::new(AtomicBool::new(false));
    let driver = thread::spawn({
        let front_end = Arc::clone(&front_end);
        let shared = shared.clone();
        let ended = Arc::clone(&ended);
        move || drive(&front_end, &shared, &ended)
    });

    let mount = Mount::new(&at, &Options::default(), |replies| {
        front_end.attach(replies);
        Arc::clone(&front_end)
    });
    let mount = Some(mount.unwrap());
    Some(Rig { front_end, mount, at, shared, ended, driver: Some(driver), _dir: dir })
}

/// Steps the core until the test ends.
fn drive(front_end: &Arc<Dispatcher<Shared>>, shared: &Shared, ended: &AtomicBool) {
    let (core, has_work) = &*shared.0;
    while !ended.load(Ordering::SeqCst) {
        let mut core = core.lock().unwrap();
        core.step();
        let mut answers = std::mem::take(&mut core.answers);
        if answers.is_empty() {
            drop(has_work.wait_timeout(core, Duration::from_millis(20)).unwrap());
        } else {
            drop(core);
            front_end.handle_answers(&mut answers);
        }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        drop(self.mount.take());
        self.front_end.close();
        self.ended.store(true, Ordering::SeqCst);
        if let Some(driver) = self.driver.take() {
            let ended = driver.join();
            assert!(thread::panicking() || ended.is_ok());
        }
    }
}

impl Rig {
    fn path(&self, name: &str) -> PathBuf {
        self.at.join(name)
    }

    fn core<R>(&self, act: impl FnOnce(&mut Core) -> R) -> R {
        act(&mut self.shared.0.0.lock().unwrap())
    }
}

#[test]
fn many_threads_work_at_once_and_wait_for_a_slot() {
    let Some(rig) = rig() else { return };
    let threads: usize = 12;
    rig.core(|core| core.full = true);
    thread::scope(|scope| {
        for thread in 0..threads {
            let at = &rig.at;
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
        while rig.core(|core| core.refused) == 0 {
            thread::sleep(Duration::from_millis(1));
        }
        rig.core(|core| core.full = false);
        // The next request also admits the queued ones.
        rustix::fs::statvfs(&rig.at).unwrap();
    });
    assert_eq!(fs::read_dir(&rig.at).unwrap().count(), 0);
    let counters = counters(&rig);
    assert_eq!(counters["fuse.mkdir"], threads as u64);
    assert!(counters["sink.queued"] > 0 && counters["mount.commits"] == 7);
}

fn counters(rig: &Rig) -> BTreeMap<String, u64> {
    let mut bytes = vec![0; 65536];
    let len = rustix::fs::getxattr(&rig.at, COUNTERS_XATTR, &mut bytes).unwrap();
    let text = std::str::from_utf8(&bytes[..len]).unwrap();
    let lines = text.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

#[test]
fn status_xattrs_report_pid_counters_and_locks() {
    let Some(rig) = rig() else { return };
    let mut bytes = [0; 16];
    let len = rustix::fs::getxattr(&rig.at, PID_XATTR, &mut bytes).unwrap();
    assert_eq!(&bytes[..len], std::process::id().to_string().as_bytes());
    fs::write(rig.path("f"), b"x").unwrap();
    assert_eq!(counters(&rig)["fuse.create"], 1);
    let ask = format!("import os; os.setuid(1234); os.getxattr({:?}, 'outrider.counters')", rig.at);
    match Command::new("python3").args(["-c", &ask]).stderr(Stdio::null()).status() {
        Err(_) => skip("python3"),
        Ok(status) => assert!(!status.success()),
    }
    let mut bytes = vec![0; 65536];
    let len = rustix::fs::getxattr(&rig.at, STATFS_XATTR, &mut bytes[..]).unwrap();
    let text = std::str::from_utf8(&bytes[..len]).unwrap();
    assert_eq!(text, "fsid 000000000000feed\nclient 0\ncommitted_seq 7\nroot_commit 0\n");
    let mut lines = Vec::new();
    loop {
        let name = format!("{LOCKS_XATTR}{}", lines.len());
        let len = rustix::fs::getxattr(&rig.at, name, &mut bytes[..]).unwrap();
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
    let before = rig.core(|core| {
        core.full = true;
        core.refused
    });
    let mut command = Command::new("stat");
    let command = command.arg(rig.path("nothing")).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().unwrap();
    while rig.core(|core| core.refused) == before {
        thread::sleep(Duration::from_millis(1));
    }
    child
}

#[test]
fn reader_owes_no_step_when_it_sleeps() {
    let Some(rig) = rig() else { return };
    fs::write(rig.path("f"), b"cached").unwrap();
    let file = fs::File::open(rig.path("f")).unwrap();
    rig.core(|core| core.is_all_fast = true);
    for _ in 0..40 {
        // The owed step yields a transfer, which ends at once and takes the fast path again.
        file.read_exact_at(&mut [0; 6], 0).unwrap();
        // The reader learns that spinning is in vain.
        thread::sleep(Duration::from_millis(2));
        until("the step is made", || rig.core(|core| (!core.is_step_owed).then_some(())));
    }
}

#[test]
fn request_waiting_for_a_slot_is_killable() {
    let Some(rig) = rig() else { return };
    let mut child = start_waiting(&rig);
    child.kill().unwrap();
    assert_eq!(child.wait().unwrap().signal(), Some(9));
    rig.core(|core| core.full = false);
    fs::write(rig.path("f"), b"goes on").unwrap();
}

#[test]
fn transfer_waiting_for_the_lease_can_be_aborted() {
    let Some(rig) = rig() else { return };
    let front_end = &rig.front_end;
    let content = vec![7; 1 << 20];
    fs::write(rig.path("f"), &content).unwrap();
    let start = |operands: &[&str]| {
        let before = counters(&rig)["sink.transfers"];
        let mut dd = Command::new("dd");
        dd.args(["bs=1M", "count=1"]).args(operands).current_dir(&rig.at);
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
    let Some(rig) = rig() else { return };
    fs::write(rig.path("f"), b"x").unwrap();
    let mut child = start_waiting(&rig);
    rig.front_end.fail_requests(true);
    assert!(!child.wait().unwrap().success());
    assert_eq!(failure(&rig.path("f")), Errno::IO);
    rig.core(|core| core.full = false);
    rig.front_end.fail_requests(false);
    assert_eq!(fs::read(rig.path("f")).unwrap(), b"x");
    // A core that has left accepts no request, and no request waits for it.
    rig.core(|core| core.state = MountState::Left);
    assert_eq!(failure(&rig.path("f")), Errno::IO);
}
