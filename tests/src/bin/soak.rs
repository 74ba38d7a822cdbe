//! A soak test on a nearly full volume: two mounts create, write, truncate, rename, link, delete
//! and sync files, in private directories and in a shared one.
//!
//! ```text
//! soak [--minutes N] [--seed S]
//! ```
//!
//! `MNT0`, `MNT1`, `VOLUME` and `OUTRIDER` name the mounts, the volume and the program;
//! `cargo xtask hosted --run` sets them. At the end everything is deleted. The volume must then
//! have nearly the free space of a new one, and exactly that after the mounts have left.
//!
//! # Invariants
//!
//! * Operations fail only with ENOSPC, or by losing a race for a name. Delete, truncate and sync
//!   never fail with ENOSPC.
//! * A file holds what was written to it, and zeros where it was extended.
//! * Each operation completes within [`OPERATION_TIMEOUT`].
//! * Deletes work on a full volume, and their space is free within [`SETTLED`].
//! * `check` is clean both on the full volume and on the emptied one.
//! * Within [`RESTED`] after the mounts have left, each block category has the count of a new
//!   volume of the same size: nothing is pending free, lent or quarantined, and runs and nodes
//!   match. Free blocks and the commit reserve are compared as a sum.

use clap::Parser;
use outrider_tests::sim::rng::Rng;
use rustix::fs::statvfs;
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Threads that work in each mount.
const THREADS: u64 = 4;
/// Timeout of one operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for deleting all files.
const DELETED: Duration = Duration::from_secs(120);
/// Time allowed for deleted space to become free.
const SETTLED: Duration = Duration::from_secs(120);
/// The fraction (one in this many) of the volume that may still be in use then. Mounts keep up to
/// twice the blocks that they request, plus blocks for four full transactions.
const MISSING_PART: u64 = 16;
/// Time allowed for deleting all orphans (three scans), and for a volume without mounts to settle.
const RESTED: Duration = Duration::from_secs(180);
/// Exit status of `check` when the volume changes too fast.
const TOO_BUSY: i32 = 8;
/// Files are no longer than this.
const BYTES_MAX: u64 = 60_000;
/// Files that a thread remembers.
const FILES_MAX: usize = 20_000;

#[derive(Parser)]
#[command(name = "soak", about = "Works on a full volume for a long time")]
struct Options {
    /// Duration in minutes.
    #[arg(long, default_value_t = 5.0)]
    minutes: f64,
    /// Seed of the random operations. Timing is never reproducible.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    match soak(&Options::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("soak: {error}");
            ExitCode::FAILURE
        }
    }
}

fn env_path(name: &str) -> Result<PathBuf, String> {
    std::env::var_os(name).map(PathBuf::from).ok_or(format!("{name} is not set"))
}

fn soak(options: &Options) -> Result<(), String> {
    let mounts = [env_path("MNT0")?, env_path("MNT1")?];
    let (volume, outrider) = (env_path("VOLUME")?, env_path("OUTRIDER")?);
    let fresh = settled(&mounts[0], 0, Duration::from_secs(3))?;
    println!("fresh: {fresh}");
    let work = Work::new(&mounts, options);
    for mount in &mounts {
        fs::create_dir_all(mount.join("both")).map_err(|error| error.to_string())?;
    }
    let outcome = thread::scope(|scope| {
        for index in 0..THREADS * mounts.len() as u64 {
            let work = &work;
            scope.spawn(move || work.run(index));
        }
        work.watch()
    });
    work.report();
    outcome?;
    check(&outrider, &volume)?;
    println!("full: {}", Usage::of(&mounts[0])?);
    let begun = Instant::now();
    delete(&mounts)?;
    println!("deleted in {:.1} s", begun.elapsed().as_secs_f64());
    if begun.elapsed() > DELETED {
        return Err("deleting takes too long".to_owned());
    }
    let least = fresh.free.saturating_sub(fresh.blocks / MISSING_PART);
    let begun = Instant::now();
    let empty = settled(&mounts[0], least, SETTLED)?;
    println!("empty: {empty}, {:.0} s later", begun.elapsed().as_secs_f64());
    if empty.free < least {
        return Err(format!("{} blocks have not come back", fresh.free - empty.free));
    }
    check(&outrider, &volume)?;
    emptied(&outrider, &volume)?;
    leave(&mounts)?;
    rest(&outrider, &volume)
}

/// Waits until only the root inode is left. Periodic orphan scans finish incomplete deletions.
fn emptied(outrider: &Path, volume: &Path) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let counts = counts(outrider, volume)?;
        let inodes = counts.as_ref().and_then(|counts| counts["inodes"].as_u64());
        if inodes == Some(1) {
            println!("no inodes left {:.0} s later", begun.elapsed().as_secs_f64());
            return Ok(());
        }
        if begun.elapsed() > RESTED {
            return Err(format!("{inodes:?} inodes are left"));
        }
        thread::sleep(Duration::from_secs(2));
    }
}

/// Unmounts all.
fn leave(mounts: &[PathBuf; 2]) -> Result<(), String> {
    for mount in mounts {
        let status = Command::new("fusermount3").arg("-u").arg(mount).status();
        if !status.is_ok_and(|status| status.success()) {
            return Err(format!("{} can't be unmounted", mount.display()));
        }
    }
    Ok(())
}

/// Waits until each block category has the count of a new volume.
fn rest(outrider: &Path, volume: &Path) -> Result<(), String> {
    let shown = |error: io::Error| error.to_string();
    let bytes = fs::metadata(volume).map_err(shown)?.len();
    let dir = tempfile::tempdir().map_err(shown)?;
    let path = dir.path().join("new");
    let mut mkfs = Command::new(outrider);
    mkfs.args(["mkfs", "-Q", "0,127.0.0.1,7000", "-s", &bytes.to_string()]).arg(&path);
    if !mkfs.status().is_ok_and(|status| status.success()) {
        return Err("a new volume can't be made".to_owned());
    }
    let new = BlockCounts::of(outrider, &path)?.ok_or("the new volume is busy")?;
    println!("new:  {new}");
    let begun = Instant::now();
    loop {
        thread::sleep(Duration::from_secs(2));
        let found = BlockCounts::of(outrider, volume)?;
        let is_over = begun.elapsed() > RESTED;
        if let Some(found) = found.filter(|found| found == &new || is_over) {
            println!("rest: {found}, {:.0} s later", begun.elapsed().as_secs_f64());
            return match found == new {
                true => Ok(()),
                false => Err("block counts differ from those of a new volume".to_owned()),
            };
        }
        if begun.elapsed() > 2 * RESTED {
            return Err("the volume does not settle".to_owned());
        }
    }
}

/// The counts of `check`, which must be clean. `None` if the volume is too busy.
fn counts(outrider: &Path, volume: &Path) -> Result<Option<serde_json::Value>, String> {
    let output = Command::new(outrider).args(["check", "--json"]).arg(volume).output();
    let output = output.map_err(|error| format!("check: {error}"))?;
    match output.status.code() {
        Some(0) => {}
        Some(TOO_BUSY) => return Ok(None),
        Some(_) | None => return Err(format!("check ended with {}", output.status)),
    }
    let mut json: serde_json::Value =
        serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
    Ok(Some(json["counts"].take()))
}

/// Block counts by category.
struct BlockCounts(BTreeMap<String, u64>);

impl BlockCounts {
    /// The counts of `check`. `None` if the volume is too busy.
    fn of(outrider: &Path, volume: &Path) -> Result<Option<BlockCounts>, String> {
        let Some(counts) = counts(outrider, volume)? else { return Ok(None) };
        let blocks = counts["blocks"].as_object().ok_or("check does not count blocks")?;
        let count = |(name, count): (&String, &serde_json::Value)| {
            count.as_u64().map(|count| (name.clone(), count))
        };
        Ok(blocks.iter().map(count).collect::<Option<_>>().map(BlockCounts))
    }

    /// Blocks that are free or in the commit reserve.
    fn spare(&self) -> u64 {
        ["free", "reserve"].iter().filter_map(|name| self.0.get(*name)).sum()
    }
}

impl PartialEq for BlockCounts {
    fn eq(&self, other: &BlockCounts) -> bool {
        let others = |of: &BlockCounts| {
            let mut others = of.0.clone();
            others.retain(|name, _| name != "free" && name != "reserve");
            others
        };
        self.spare() == other.spare() && others(self) == others(other)
    }
}

impl std::fmt::Display for BlockCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} free or in reserve;", self.spare())?;
        self.0.iter().try_for_each(|(name, blocks)| write!(f, " {name} {blocks}"))
    }
}

/// Space usage of a volume, in blocks.
#[derive(Debug, Clone, Copy)]
struct Usage {
    blocks: u64,
    free: u64,
}

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} blocks free", self.free, self.blocks)
    }
}

impl Usage {
    fn of(mount: &Path) -> Result<Usage, String> {
        let found = statvfs(mount).map_err(|error| format!("statfs: {error}"))?;
        Ok(Usage { blocks: found.f_blocks, free: found.f_bavail })
    }
}

/// Waits until `least` blocks are free and two successive polls agree.
fn settled(mount: &Path, least: u64, timeout: Duration) -> Result<Usage, String> {
    let end = Instant::now() + timeout;
    let mut before = Usage::of(mount)?;
    loop {
        thread::sleep(Duration::from_secs(2));
        let now = Usage::of(mount)?;
        if (now.free >= least && now.free == before.free) || Instant::now() > end {
            return Ok(now);
        }
        before = now;
    }
}

fn check(outrider: &Path, volume: &Path) -> Result<(), String> {
    let status = Command::new(outrider).arg("check").arg(volume).status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("check ended with {status}")),
        Err(error) => Err(format!("check: {error}")),
    }
}

/// Deletes everything, each mount its part.
fn delete(mounts: &[PathBuf; 2]) -> Result<(), String> {
    let part = |at: usize| -> io::Result<()> {
        let mount = &mounts[at];
        for entry in fs::read_dir(mount)? {
            let name = entry?.file_name();
            let theirs = name.to_string_lossy().ends_with(if at == 0 { "-1" } else { "-0" });
            if !theirs && (at == 0 || name != "both") {
                fs::remove_dir_all(mount.join(&name))?;
            }
        }
        // The kernel does not forward syncfs.
        File::open(mount)?.sync_all()
    };
    thread::scope(|scope| {
        let parts = [0, 1].map(|at| scope.spawn(move || part(at)));
        parts.into_iter().try_for_each(|part| match part.join() {
            Ok(done) => done.map_err(|error| format!("deleting: {error}")),
            Err(_) => Err("deleting: a thread has died".to_owned()),
        })
    })
}

/// State shared by the threads.
struct Work {
    mounts: [PathBuf; 2],
    seed: u64,
    begun: Instant,
    end: Instant,
    /// The first failure.
    failure: Mutex<Option<String>>,
    failed: AtomicBool,
    /// Start time of each thread's current operation, in milliseconds; `u64::MAX` once it has
    /// exited.
    at: Vec<AtomicU64>,
    operations: AtomicU64,
    refused: AtomicU64,
    longest_ms: AtomicU64,
    /// Free blocks per thousand at the last poll.
    free_share: AtomicU64,
    /// Number of polls, and of those that found the volume at least 95 % full.
    polls: [AtomicU64; 2],
}

impl Work {
    fn new(mounts: &[PathBuf; 2], options: &Options) -> Work {
        let begun = Instant::now();
        Work {
            mounts: mounts.clone(),
            seed: options.seed,
            begun,
            end: begun + Duration::from_secs_f64(options.minutes * 60.0),
            failure: Mutex::new(None),
            failed: AtomicBool::new(false),
            at: (0..2 * THREADS).map(|_| AtomicU64::new(0)).collect(),
            operations: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            longest_ms: AtomicU64::new(0),
            free_share: AtomicU64::new(1000),
            polls: [AtomicU64::new(0), AtomicU64::new(0)],
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn fail(&self, what: String) {
        self.failed.store(true, Ordering::Relaxed);
        self.failure.lock().expect("not poisoned").get_or_insert(what);
    }

    /// Monitors the threads until all have exited or one hangs.
    fn watch(&self) -> Result<(), String> {
        loop {
            thread::sleep(Duration::from_millis(500));
            match Usage::of(&self.mounts[0]) {
                Ok(usage) => {
                    let share = usage.free * 1000 / usage.blocks.max(1);
                    self.free_share.store(share, Ordering::Relaxed);
                    self.polls[0].fetch_add(1, Ordering::Relaxed);
                    self.polls[1].fetch_add(u64::from(share <= 50), Ordering::Relaxed);
                }
                Err(error) => self.fail(error),
            }
            let now = self.now_ms();
            let busy = self.at.iter().map(|at| at.load(Ordering::Relaxed));
            let busy: Vec<u64> = busy.filter(|at| *at != u64::MAX).collect();
            if busy.is_empty() {
                break;
            }
            let since = busy.iter().min().copied().unwrap_or(now);
            if now.saturating_sub(since) > OPERATION_TIMEOUT.as_millis() as u64 {
                // A thread blocked in the kernel cannot be joined.
                eprintln!("soak: an operation has not ended for {} ms", now - since);
                std::process::exit(1);
            }
        }
        self.failure.lock().expect("not poisoned").take().map_or(Ok(()), Err)
    }

    fn report(&self) {
        println!(
            "{} operations, {} failed with ENOSPC, the longest took {} ms",
            self.operations.load(Ordering::Relaxed),
            self.refused.load(Ordering::Relaxed),
            self.longest_ms.load(Ordering::Relaxed)
        );
        let [polls, full] = [0, 1].map(|at| self.polls[at].load(Ordering::Relaxed));
        println!("at least 95 % full for {} % of the time", full * 100 / polls.max(1));
    }

    /// A thread's work.
    fn run(&self, index: u64) {
        let mount = (index % 2) as usize;
        let mut worker = Worker {
            rng: Rng::new(self.seed.wrapping_mul(1000) + index),
            top: self.mounts[mount].join(format!("{}-{mount}", index / 2)),
            both: self.mounts[mount].join("both"),
            made: 0,
            index,
            files: Vec::new(),
        };
        if let Err(error) = fs::create_dir_all(&worker.top) {
            self.fail(format!("{}: {error}", worker.top.display()));
        }
        while Instant::now() < self.end && !self.failed.load(Ordering::Relaxed) {
            let begun = self.now_ms();
            self.at[index as usize].store(begun, Ordering::Relaxed);
            match worker.step(self.free_share.load(Ordering::Relaxed)) {
                Ok(()) => {}
                Err(Fault::Io(error)) if error.kind() == ErrorKind::StorageFull => {
                    self.refused.fetch_add(1, Ordering::Relaxed);
                }
                // Both mounts rename and delete files in the shared directory.
                Err(Fault::Io(error)) if error.kind() == ErrorKind::NotFound => {}
                Err(Fault::Io(error)) => self.fail(format!("thread {index}: {error}")),
                Err(Fault::Wrong(what)) => self.fail(format!("thread {index}: {what}")),
            }
            self.operations.fetch_add(1, Ordering::Relaxed);
            self.longest_ms.fetch_max(self.now_ms() - begun, Ordering::Relaxed);
        }
        self.at[index as usize].store(u64::MAX, Ordering::Relaxed);
    }
}

/// The failure of a step.
enum Fault {
    Io(io::Error),
    Wrong(String),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        Fault::Io(error)
    }
}

/// A file, and the byte it is full of.
struct Made {
    path: PathBuf,
    byte: u8,
}

struct Worker {
    rng: Rng,
    top: PathBuf,
    both: PathBuf,
    made: u64,
    index: u64,
    files: Vec<Made>,
}

/// Treats ENOSPC as a violation.
fn needs_no_space(what: &str, done: io::Result<()>) -> Result<(), Fault> {
    match done {
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            Err(Fault::Wrong(format!("the volume is too full to {what} a file")))
        }
        done => Ok(done?),
    }
}

impl Worker {
    /// Runs a random operation. On a full volume deletes are likelier than creates.
    fn step(&mut self, free_share: u64) -> Result<(), Fault> {
        let make = match free_share {
            0..10 => 30,
            10..50 => 45,
            _ => 70,
        };
        let full = self.files.len() >= FILES_MAX;
        match self.rng.below(100) {
            _ if self.files.is_empty() => self.make(),
            drawn if drawn < make && !full => self.make(),
            _ if self.rng.below(2) == 0 => self.delete(),
            drawn => {
                let at = self.rng.below(self.files.len() as u64) as usize;
                match drawn % 7 {
                    0 => self.write(at),
                    1 => self.rename(at),
                    2 => self.link(at),
                    3 => self.resize(at),
                    4 => self.read(at),
                    5 => self.mark(at),
                    _ => self.list(),
                }
            }
        }
    }

    fn name(&mut self) -> PathBuf {
        self.made += 1;
        let name = format!("f{}-{}", self.index, self.made);
        match self.made % 500 {
            _ if self.rng.below(8) == 0 => self.both.join(name),
            1 => {
                self.top.push(format!("d{}", self.made % 7));
                match fs::create_dir_all(&self.top) {
                    Ok(()) => self.top.join(name),
                    Err(_) => {
                        self.top.pop();
                        self.top.join(name)
                    }
                }
            }
            250 if self.top.components().count() > self.both.components().count() => {
                self.top.pop();
                self.top.join(name)
            }
            _ => self.top.join(name),
        }
    }

    fn make(&mut self) -> Result<(), Fault> {
        let path = self.name();
        let byte = 1 + self.rng.below(255) as u8;
        let len = self.rng.below(40_000) as usize;
        let file = OpenOptions::new().write(true).create_new(true).open(&path)?;
        // After a failed write the file is empty or partly written.
        self.files.push(Made { path, byte });
        Ok(file.write_all_at(&vec![byte; len], 0)?)
    }

    fn delete(&mut self) -> Result<(), Fault> {
        let at = self.rng.below(self.files.len() as u64) as usize;
        let Made { path, .. } = self.files.swap_remove(at);
        needs_no_space("delete", fs::remove_file(path))
    }

    fn write(&mut self, at: usize) -> Result<(), Fault> {
        let Made { path, byte } = &self.files[at];
        let file = OpenOptions::new().write(true).open(path)?;
        file.write_all_at(&[*byte; 100], self.rng.below(BYTES_MAX))?;
        match self.rng.below(2) {
            0 => needs_no_space("sync", file.sync_all()),
            _ => Ok(()),
        }
    }

    fn rename(&mut self, at: usize) -> Result<(), Fault> {
        let to = self.name();
        fs::rename(&self.files[at].path, &to)?;
        self.files[at].path = to;
        Ok(())
    }

    fn link(&mut self, at: usize) -> Result<(), Fault> {
        let path = self.name();
        fs::hard_link(&self.files[at].path, &path)?;
        let byte = self.files[at].byte;
        self.files.push(Made { path, byte });
        Ok(())
    }

    fn resize(&mut self, at: usize) -> Result<(), Fault> {
        let file = OpenOptions::new().write(true).open(&self.files[at].path)?;
        let len = self.rng.below(BYTES_MAX);
        match len <= file.metadata()?.len() {
            true => needs_no_space("shorten", file.set_len(len)),
            false => Ok(file.set_len(len)?),
        }
    }

    fn read(&mut self, at: usize) -> Result<(), Fault> {
        let Made { path, byte } = &self.files[at];
        let mut bytes = Vec::new();
        File::open(path)?.read_to_end(&mut bytes)?;
        match bytes.iter().position(|found| found != byte && *found != 0) {
            None => Ok(()),
            Some(at) => {
                let what = format!("{}: byte {at} is {}, not {byte}", path.display(), bytes[at]);
                Err(Fault::Wrong(what))
            }
        }
    }

    /// Syncs a file that is open for reading, as a backup might.
    fn mark(&mut self, at: usize) -> Result<(), Fault> {
        needs_no_space("sync", File::open(&self.files[at].path)?.sync_all())
    }

    fn list(&mut self) -> Result<(), Fault> {
        let dir = if self.rng.below(4) == 0 { &self.both } else { &self.top };
        for entry in fs::read_dir(dir)? {
            entry?;
        }
        Ok(())
    }
}
