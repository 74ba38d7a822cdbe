//! Tests of the kernel model, on a model mount whose replies the test schedules. Every
//! call must complete under any interleaving, and leave no outdated attributes in the cache.

use super::calls::{OpenFlags, Path, Process, path};
use super::history::History;
use super::instance::MountInstance;
use super::threads::Threads;
use super::{Failure, Kernel, Pid, Request, Stage};
use crate::model::kernel::Behaviour;
use crate::model::{Model, ModelRequest, OpOutput, ROOT, User};
use crate::sim::platform::REQUEST_BUFFER_BYTES;
use crate::sim::rng::{Chance, Rng};
use crate::sim::trace::HostId;
use outrider_core::client::op::{NameBuf, NewMode, Op, OpError, RenameMode, Reply};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_hal::Instant;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const NOW: Time = Time { sec: 1, nsec: 0 };

struct Fixture {
    kernel: Kernel,
    threads: Threads,
    model: Model,
    pids: u32,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let history = Rc::new(RefCell::new(History::default()));
        let instance = MountInstance { host: HostId(0), number: 1 };
        Fixture {
            kernel: Kernel::new(
                instance,
                history,
                Rc::default(),
                Behaviour { reclaim: Chance(20_000), ..Behaviour::default() },
                Rng::new(seed),
            ),
            threads: Threads::default(),
            model: Model::new(0o755, NOW),
            pids: 0,
        }
    }

    /// Starts a process that makes these calls.
    fn spawn<F: Future<Output = ()> + 'static>(&mut self, calls: impl FnOnce(Process) -> F) -> Pid {
        self.pids += 1;
        let pid = Pid(self.pids);
        let process = Process::new(&self.kernel, pid);
        self.threads.spawn(calls(process));
        self.run();
        pid
    }

    fn run(&mut self) {
        self.kernel.tick(Instant(0));
        self.threads.run(&self.kernel.progress());
    }

    fn execute(&mut self, op: &Op, data: &[u8]) -> Result<OpOutput, OpError> {
        let reply_capacity = Some(REQUEST_BUFFER_BYTES);
        self.model.execute(&ModelRequest { user: &User::ROOT, now: NOW, op, data, reply_capacity })
    }

    /// Replies to a request, and runs the processes.
    fn answer(&mut self, id: u64) {
        let call = self.kernel.0.borrow().requests[&id].call.clone();
        let result = self.execute(&call.op, &call.data);
        let mut state = self.kernel.0.borrow_mut();
        state.queue.retain(|queued| *queued != id);
        state.complete(id, result);
        drop(state);
        self.run();
    }

    /// The queued requests that match the predicate.
    fn queued(&self, matches: impl Fn(&Request) -> bool) -> Vec<u64> {
        let state = self.kernel.0.borrow();
        let waits = |at: &&u64| {
            let request = &state.requests[at];
            request.stage == Stage::Queued && matches(request)
        };
        state.requests.keys().filter(waits).copied().collect()
    }

    /// Replies to the next `count` requests of a process.
    fn serve(&mut self, pid: Pid, count: u32) {
        for _ in 0..count {
            let asked = self.queued(|request| request.pid == Some(pid));
            assert_eq!(asked.len(), 1, "{pid:?} makes one request at a time");
            self.answer(asked[0]);
        }
    }

    /// Replies to requests until none is left, and asserts that all calls have completed.
    fn serve_all(&mut self) {
        while let Some(id) = self.queued(|_| true).first() {
            self.answer(*id);
        }
        assert_eq!(self.threads.count(), 0, "deadlock: {}", self.kernel.describe());
    }

    fn find(&mut self, path: &[NameBuf]) -> Result<Ino, OpError> {
        path.iter().try_fold(ROOT, |dir, name| {
            match self.execute(&Op::Lookup { dir, name: name.clone() }, &[])?.reply {
                Reply::Entry(attr) => Ok(attr.ino),
                other => panic!("not an entry: {other:?}"),
            }
        })
    }

    /// The directory of a path's last name, and that name.
    fn place(&mut self, path: &Path) -> Result<(Ino, NameBuf), OpError> {
        let (name, above) = path.split_last().unwrap();
        Ok((self.find(above)?, name.clone()))
    }

    /// Another mount makes a directory.
    fn remote_mkdir(&mut self, path: &Path) -> Result<(), OpError> {
        let (dir, name) = self.place(path)?;
        let mode = NewMode { permissions: 0o755, umask: 0 };
        self.execute(&Op::Mkdir { dir, name, mode }, &[]).map(|_| ())
    }

    /// Another mount renames an entry.
    fn remote_rename(&mut self, from: &Path, to: &Path, mode: RenameMode) -> Result<(), OpError> {
        let (dir, name) = self.place(from)?;
        let (to_dir, to_name) = self.place(to)?;
        self.execute(&Op::Rename { dir, name, to_dir, to_name, mode }, &[]).map(|_| ())
    }

    /// Creates `p/c/x`, where `c` has a lower inode number than its parent `p`.
    fn with_young_parent() -> Fixture {
        let mut bench = Fixture::new(1);
        for name in ["c", "p"] {
            bench.remote_mkdir(&path(name)).unwrap();
        }
        bench.remote_rename(&path("c"), &path("p/c"), RenameMode::Replace).unwrap();
        bench.remote_mkdir(&path("p/c/x")).unwrap();
        bench
    }
}

/// Opens a file with `O_CREAT` and closes it.
async fn create(process: &Process, path: &Path) -> Result<(), Failure> {
    let flags = OpenFlags { create: true, ..OpenFlags::default() };
    let file = process.open(path, flags).await?;
    process.close(file).await
}

async fn rename(process: Process, from: &str, to: &str, mode: RenameMode) {
    // Only completion matters, not success.
    let _ = process.rename(&path(from), &path(to), mode).await;
}

/// Renames `p/c/x` to `p/y` while `p/c` is being removed. In between, the kernel drops the dentry
/// of `p/c`.
fn rename_beside_rmdir(lose_name: impl FnOnce(&mut Fixture)) {
    let mut bench = Fixture::with_young_parent();
    let renamer = bench.spawn(|at| rename(at, "p/c/x", "p/y", RenameMode::Replace));
    bench.serve(renamer, 2);
    lose_name(&mut bench);
    let remover = bench.spawn(|at| async move {
        let removed = at.remove(&path("p/c"), true).await;
        assert_eq!(removed, Err(Failure::Op(OpError::NotEmpty)), "the rmdir ran before the rename");
    });
    bench.serve(remover, 1);
    // The rmdir holds the lock of `p` and looks up `c`. The rename now takes its locks.
    bench.serve(renamer, 1);
    bench.serve(remover, 1);
    bench.serve_all();
}

#[test]
fn busy_directory_keeps_parent_after_reclaim() {
    rename_beside_rmdir(|bench| bench.kernel.0.borrow_mut().shrink(Chance::ALWAYS));
}

#[test]
fn busy_directory_keeps_parent_after_failed_revalidation() {
    rename_beside_rmdir(|bench| {
        bench.remote_rename(&path("p/c"), &path("away"), RenameMode::Replace).unwrap();
        let statter = bench.spawn(|at| async move {
            assert!(at.stat(&path("p/c")).await.is_err());
        });
        bench.serve(statter, 3);
        bench.remote_rename(&path("away"), &path("p/c"), RenameMode::Replace).unwrap();
    });
}

#[test]
fn directory_is_not_reparented_during_cross_directory_rename() {
    let mut bench = Fixture::new(1);
    for name in ["a", "a/d", "a/d/x"] {
        bench.remote_mkdir(&path(name)).unwrap();
    }
    bench.spawn(|at| async move { assert_eq!(at.stat(&path("a/d")).await, Ok(())) });
    bench.serve_all();
    // The mkdir holds the lock of `a`. The rename waits for it, because `a` is the parent of `d`.
    let maker = bench.spawn(|at| async move { assert!(at.mkdir(&path("a/z")).await.is_ok()) });
    bench.serve(maker, 2);
    let renamer = bench.spawn(|at| rename(at, "a/d/x", "a/y", RenameMode::Replace));
    bench.serve(renamer, 3);
    bench.remote_rename(&path("a/d"), &path("d"), RenameMode::Replace).unwrap();
    let statter = bench.spawn(|at| async move {
        assert_eq!(at.stat(&path("d")).await, Err(Failure::Op(OpError::Stale)));
    });
    bench.serve(statter, 2);
    bench.serve_all();
    bench.spawn(|at| async move { assert_eq!(at.stat(&path("d")).await, Ok(())) });
    bench.serve_all();
}

#[test]
fn an_exchange_locks_the_directory_before_the_file() {
    let mut bench = Fixture::new(1);
    bench.spawn(|at| async move {
        create(&at, &path("f")).await.unwrap();
        for directory in ["e", "e/d"] {
            at.mkdir(&path(directory)).await.unwrap();
        }
    });
    bench.serve_all();
    // The link holds the lock of `e/d` and looks up `g`. The rename then locks both inodes, and
    // finally the link needs the lock of `f`.
    let linker = bench.spawn(|at| async move {
        let linked = at.link(&path("f"), &path("e/d/g")).await;
        assert!(linked.is_ok(), "the link ran first: {linked:?}");
    });
    bench.serve(linker, 3);
    let renamer = bench.spawn(|at| rename(at, "f", "e/d", RenameMode::Exchange));
    bench.serve(renamer, 3);
    bench.serve(linker, 1);
    bench.serve_all();
}

/// Starts a call that looks up these files and then changes them. Drops their dentries before the
/// reply, and asserts that the reply still drops their cached attributes.
fn change_without_dentries<F: Future<Output = ()> + 'static>(
    files: &[&'static str],
    call: impl FnOnce(Process) -> F,
) {
    let mut bench = Fixture::new(1);
    for &file in files {
        bench.spawn(|at| async move { create(&at, &path(file)).await.unwrap() });
        bench.serve_all();
    }
    let inos: Vec<Ino> = files.iter().map(|file| bench.find(&path(file)).unwrap()).collect();
    let caller = bench.spawn(call);
    for _ in files {
        for request in bench.kernel.0.borrow_mut().requests.values_mut() {
            request.cache_info.ttl.attributes = Duration::from_secs(1);
        }
        bench.serve(caller, 1);
    }
    for file in files {
        bench.kernel.0.borrow_mut().drop_name(ROOT, &path(file)[0]);
    }
    let cached = |bench: &Fixture| {
        inos.iter().filter_map(|ino| bench.kernel.getattr_cached(None, *ino)).count()
    };
    assert_eq!(cached(&bench), files.len());
    bench.serve_all();
    assert_eq!(cached(&bench), 0);
}

#[test]
fn rename_drops_attributes_of_files_without_dentries() {
    for mode in [RenameMode::Replace, RenameMode::Exchange] {
        change_without_dentries(&["f", "g"], |at| rename(at, "f", "g", mode));
    }
}

#[test]
fn unlink_drops_attributes_of_a_file_without_a_dentry() {
    change_without_dentries(
        &["f"],
        |at| async move { at.remove(&path("f"), false).await.unwrap() },
    );
}

/// The random calls of one process. Their results are ignored.
async fn make_calls(process: Process, mut rng: Rng) {
    for _ in 0..12 {
        let (from, to) = (random_path(&mut rng), random_path(&mut rng));
        let _ = match rng.below(20) {
            0..4 => process.mkdir(&from).await.map(|_| ()),
            4..6 => process.remove(&from, true).await,
            6 => process.remove(&from, false).await,
            7 => process.link(&from, &to).await,
            8..12 => process.rename(&from, &to, RenameMode::Replace).await,
            12..15 => process.rename(&from, &to, RenameMode::Exchange).await,
            15 => process.stat(&from).await,
            16..18 => process.list(&from).await,
            _ => create(&process, &from).await,
        };
    }
    process.exit();
}

fn random_path(rng: &mut Rng) -> Path {
    let names = ["a", "b"];
    let mut random = Path::new();
    while random.is_empty() || random.len() < 4 && rng.below(2) == 0 {
        random.extend(path(names[rng.below(2) as usize]));
    }
    random
}

/// Runs random calls while other mounts rename directories, memory is reclaimed and replies arrive
/// in any order.
fn every_call_ends(seed: u64) {
    let mut bench = Fixture::new(seed);
    let mut rng = Rng::new(seed).fork("bench");
    for _ in 0..5 {
        let calls = Rng::new(rng.number());
        bench.spawn(|at| make_calls(at, calls));
    }
    loop {
        let asked = bench.queued(|_| true);
        let Some(id) = rng.pick(&asked) else { break };
        bench.answer(*id);
        let (from, to) = (random_path(&mut rng), random_path(&mut rng));
        // Invalid operations fail, which is fine.
        match rng.below(40) {
            0..3 => drop(bench.remote_rename(&from, &to, RenameMode::Replace)),
            3 => drop(bench.remote_rename(&from, &to, RenameMode::Exchange)),
            4 => drop(bench.remote_mkdir(&from)),
            5..8 => bench.kernel.0.borrow_mut().shrink(Chance(500_000)),
            _ => {}
        }
    }
    assert_eq!(bench.threads.count(), 0, "seed {seed}: {}", bench.kernel.describe());
    bench.kernel.shrink_all();
    let state = bench.kernel.0.borrow();
    assert!(state.inodes.keys().all(|ino| *ino == ROOT), "seed {seed}: inodes are left");
}

#[test]
fn random_renames_do_not_deadlock() {
    (0..15_000).for_each(every_call_ends);
}
