//! The benchmark's phases, in groups that run in sequence on the same files.
//!
//! Each thread keeps its directory open and uses relative names, so an operation looks up one name
//! and not a whole path.

use super::cpu::CpuUsage;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{
    self, Advice, AtFlags, CWD, Dir, FallocateFlags, Mode, OFlags, XattrFlags, fadvise, fsync,
    openat, statat,
};
use rustix::io::{Errno, pread, pwrite};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

type Result<T> = rustix::io::Result<T>;

/// A sequence of phases on the same files.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: &'static str,
    /// The thread counts to measure.
    pub(super) threads: &'static [usize],
    pub(super) placement: Placement,
    pub(super) phases: &'static [Phase],
}

/// The distribution of threads over directories and mounts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Placement {
    /// One directory for each thread, all on one mount.
    Directories,
    /// One directory for each thread, and one mount for each if there are several.
    Mounts,
    /// One directory for all threads, and one mount for each if there are several.
    OneDirectory,
}

/// One phase.
#[derive(Debug)]
pub(super) struct Phase {
    /// The operation that is counted. Empty for a phase that only prepares or cleans up.
    pub(super) name: &'static str,
    /// The file system is remounted before this phase.
    pub(super) fresh: bool,
    pattern: Pattern,
    act: fn(&mut Worker, u64) -> Result<u64>,
}

/// The files that a thread visits in a phase.
#[derive(Debug, Clone, Copy)]
enum Pattern {
    /// Creates files for twice the phase's time, because later phases need many.
    Grows,
    /// Cycles through the existing files until the time is up.
    Repeats,
    /// Visits each file once.
    Once,
    /// Visits and removes each file.
    Ends,
    /// Only the first thread acts, once.
    Prepares,
}

const fn phase(
    name: &'static str,
    pattern: Pattern,
    act: fn(&mut Worker, u64) -> Result<u64>,
) -> Phase {
    Phase { name, fresh: false, pattern, act }
}

const FEW_AND_MANY: &[usize] = &[1, 4];
const PAIRS: &[Phase] = &[
    phase("create", Pattern::Grows, create),
    phase("rename", Pattern::Repeats, rename),
    phase("unlink", Pattern::Ends, unlink),
];
const SYNCED: Phase = phase("create, 4 KiB, fsync", Pattern::Grows, write_durable);
/// Size of the large file, in MiB.
const LARGE_MIB: u64 = 64;
const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

pub(super) const GROUPS: &[Group] = &[
    Group {
        name: "names",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[
            phase("create", Pattern::Grows, create),
            phase("stat, the first", Pattern::Once, stat),
            phase("stat, warm", Pattern::Repeats, stat),
            phase("missing name, the first", Pattern::Once, stat_missing),
            phase("missing name, warm", Pattern::Repeats, stat_missing),
            phase("open, close", Pattern::Repeats, open),
            phase("chmod", Pattern::Repeats, chmod),
            phase("setxattr", Pattern::Repeats, setxattr),
            phase("getxattr", Pattern::Repeats, getxattr),
            phase("rename", Pattern::Repeats, rename),
            phase("entries listed", Pattern::Repeats, list),
            phase("entries listed, stat", Pattern::Repeats, list_and_stat),
            phase("unlink", Pattern::Ends, unlink),
        ],
    },
    Group {
        name: "directories",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[phase("mkdir", Pattern::Grows, mkdir), phase("rmdir", Pattern::Ends, rmdir)],
    },
    Group {
        name: "small files",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[
            phase("create, write 4 KiB, close", Pattern::Grows, write_small),
            phase("open, read 4 KiB, close", Pattern::Repeats, read_small),
            phase("", Pattern::Once, read_small),
            phase("open, read 4 KiB, warm", Pattern::Repeats, read_small),
        ],
    },
    Group {
        name: "small files, synced",
        threads: FEW_AND_MANY,
        placement: Placement::Directories,
        phases: &[SYNCED, phase("overwrite, fdatasync", Pattern::Repeats, overwrite_durable)],
    },
    Group {
        name: "four mounts, synced",
        threads: &[4],
        placement: Placement::Mounts,
        phases: &[SYNCED],
    },
    Group {
        name: "fresh mount",
        threads: &[1],
        placement: Placement::Directories,
        phases: &[
            phase("", Pattern::Grows, create),
            Phase { fresh: true, ..phase("stat after a fresh mount", Pattern::Once, stat) },
        ],
    },
    Group { name: "two mounts", threads: &[2], placement: Placement::Mounts, phases: PAIRS },
    Group {
        name: "two mounts, one directory",
        threads: &[2],
        placement: Placement::OneDirectory,
        phases: PAIRS,
    },
    Group {
        name: "large file",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("MiB written, synced", Pattern::Repeats, write_large),
            phase("MiB read cold", Pattern::Repeats, read_large),
        ],
    },
    Group {
        name: "large file, kept",
        threads: &[1],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, write_large),
            phase("", Pattern::Repeats, read_kept),
            phase("MiB read warm", Pattern::Repeats, read_kept),
        ],
    },
    Group {
        name: "direct transfers",
        threads: &[32],
        placement: Placement::OneDirectory,
        phases: &[
            phase("", Pattern::Prepares, write_large),
            phase("4 KiB read, O_DIRECT", Pattern::Repeats, read_direct),
            phase("4 KiB written, O_DIRECT", Pattern::Repeats, write_direct),
            phase("4 KiB to new blocks", Pattern::Repeats, write_new_blocks),
        ],
    },
];

/// The work of one thread in one phase.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) count: u64,
    pub(super) took: Duration,
    pub(super) cpu: CpuUsage,
}

impl Phase {
    /// Whether the phase appears in the results.
    pub(super) fn is_measured(&self) -> bool {
        !self.name.is_empty()
    }

    /// Runs the phase on one thread. `made` counts the thread's files, and `most` is their limit.
    pub(super) fn run(
        &self,
        worker: &mut Worker,
        made: &mut u64,
        most: u64,
        time: Duration,
    ) -> io::Result<Done> {
        let (before, begun) = (CpuUsage::by_this_thread()?, Instant::now());
        let (act, mut count) = (self.act, 0);
        match self.pattern {
            Pattern::Grows => {
                while begun.elapsed() < 2 * time && *made < most {
                    count += act(worker, *made)?;
                    *made += 1;
                }
            }
            Pattern::Repeats => {
                for number in 0.. {
                    count += act(worker, number % (*made).max(1))?;
                    if begun.elapsed() >= time {
                        break;
                    }
                }
            }
            Pattern::Once | Pattern::Ends => {
                for number in 0..*made {
                    count += act(worker, number)?;
                }
                if let Pattern::Ends = self.pattern {
                    *made = 0;
                }
            }
            Pattern::Prepares if worker.thread == 0 => count += act(worker, 0)?,
            Pattern::Prepares => {}
        }
        let took = begun.elapsed();
        Ok(Done { count, took, cpu: CpuUsage::by_this_thread()?.since(&before) })
    }
}

/// The directory and buffers of one workload thread.
pub(super) struct Worker {
    dir: OwnedFd,
    /// For a passthrough file system, the same directory in the underlying one.
    below: Option<PathBuf>,
    thread: usize,
    /// A file that stays open.
    kept: Option<OwnedFd>,
    memory: Vec<u8>,
    random: u64,
}

impl Worker {
    /// A worker in `dir`, which is created if necessary.
    pub(super) fn new(dir: &Path, below: Option<PathBuf>, thread: usize) -> io::Result<Worker> {
        match fs::mkdirat(CWD, dir, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let dir = openat(CWD, dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let memory = vec![b'x'; MIB + PAGE];
        Ok(Worker { dir, below, thread, kept: None, memory, random: thread as u64 })
    }

    fn name(&self, number: u64) -> String {
        format!("{}-{number}", self.thread)
    }

    fn open(&self, name: &str, flags: OFlags) -> Result<OwnedFd> {
        openat(&self.dir, name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o644))
    }

    /// The path of a file for calls that take no directory.
    fn path(&self, number: u64) -> String {
        use std::os::fd::AsRawFd;
        format!("/proc/self/fd/{}/{}", self.dir.as_raw_fd(), self.name(number))
    }
}

/// A page-aligned buffer for direct I/O.
fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let at = memory.as_ptr().align_offset(PAGE);
    &mut memory[at..at + MIB]
}

const NEW: OFlags = OFlags::CREATE.union(OFlags::EXCL).union(OFlags::WRONLY);
const LARGE: &str = "large";

fn create(worker: &mut Worker, number: u64) -> Result<u64> {
    worker.open(&worker.name(number), NEW).map(|_| 1)
}

fn stat(worker: &mut Worker, number: u64) -> Result<u64> {
    statat(&worker.dir, worker.name(number), AtFlags::SYMLINK_NOFOLLOW).map(|_| 1)
}

fn stat_missing(worker: &mut Worker, number: u64) -> Result<u64> {
    let name = format!("missing-{number}");
    match statat(&worker.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(1),
        Ok(_) => Err(Errno::EXIST),
        Err(error) => Err(error),
    }
}

fn open(worker: &mut Worker, number: u64) -> Result<u64> {
    worker.open(&worker.name(number), OFlags::RDONLY).map(|_| 1)
}

fn chmod(worker: &mut Worker, number: u64) -> Result<u64> {
    let mode = Mode::from_raw_mode(0o600);
    fs::chmodat(&worker.dir, worker.name(number), mode, AtFlags::empty()).map(|()| 1)
}

fn setxattr(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::setxattr(worker.path(number), "user.colour", b"blue", XattrFlags::empty()).map(|()| 1)
}

fn getxattr(worker: &mut Worker, number: u64) -> Result<u64> {
    match fs::getxattr(worker.path(number), "user.colour", &mut [0; 64][..]) {
        // The previous phase may not have reached every file.
        Ok(_) | Err(Errno::NODATA) => Ok(1),
        Err(error) => Err(error),
    }
}

/// Renames a file and renames it back.
fn rename(worker: &mut Worker, number: u64) -> Result<u64> {
    let (name, other) = (worker.name(number), format!("{}-renamed", worker.thread));
    fs::renameat(&worker.dir, &name, &worker.dir, &other)?;
    fs::renameat(&worker.dir, &other, &worker.dir, &name)?;
    Ok(2)
}

fn list(worker: &mut Worker, _: u64) -> Result<u64> {
    let entries = Dir::read_from(&worker.dir)?;
    entries.into_iter().try_fold(0, |count, entry| entry.map(|_| count + 1))
}

fn list_and_stat(worker: &mut Worker, _: u64) -> Result<u64> {
    let mut count = 0;
    for entry in Dir::read_from(&worker.dir)? {
        statat(&worker.dir, entry?.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
        count += 1;
    }
    Ok(count)
}

fn unlink(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::unlinkat(&worker.dir, worker.name(number), AtFlags::empty()).map(|()| 1)
}

fn mkdir(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::mkdirat(&worker.dir, worker.name(number), Mode::from_raw_mode(0o755)).map(|()| 1)
}

fn rmdir(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::unlinkat(&worker.dir, worker.name(number), AtFlags::REMOVEDIR).map(|()| 1)
}

fn write_small(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), NEW)?;
    pwrite(file, &worker.memory[..PAGE], 0).map(|_| 1)
}

fn write_durable(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), NEW)?;
    pwrite(&file, &worker.memory[..PAGE], 0)?;
    fsync(file).map(|()| 1)
}

fn overwrite_durable(worker: &mut Worker, _: u64) -> Result<u64> {
    if worker.kept.is_none() {
        worker.kept = Some(worker.open(&worker.name(0), OFlags::WRONLY)?);
    }
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    pwrite(file, &worker.memory[..PAGE], 0)?;
    fs::fdatasync(file).map(|()| 1)
}

/// The time that the underlying disk takes to write and flush one block of a new file.
pub(super) fn bare_sync(path: &Path, time: Duration) -> io::Result<Duration> {
    let file = openat(CWD, path, NEW | OFlags::DIRECT, Mode::from_raw_mode(0o600))?;
    let (mut memory, begun, mut count) = (vec![0; MIB + PAGE], Instant::now(), 0);
    while count == 0 || begun.elapsed() < time {
        pwrite(&file, &aligned(&mut memory)[..PAGE], 0)?;
        fs::fdatasync(&file)?;
        count += 1;
    }
    Ok(begun.elapsed() / count)
}

fn read_small(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), OFlags::RDONLY)?;
    pread(file, &mut worker.memory[..PAGE], 0).map(|_| 1)
}

fn write_large(worker: &mut Worker, _: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::CREATE | OFlags::WRONLY)?;
    for number in 0..LARGE_MIB {
        pwrite(&file, aligned(&mut worker.memory), number * MIB as u64)?;
    }
    fsync(file)?;
    Ok(LARGE_MIB)
}

fn read_large(worker: &mut Worker, _: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::RDONLY)?;
    drop_pages(&file)?;
    if let Some(below) = &worker.below {
        drop_pages(openat(
            CWD,
            below.join(LARGE),
            OFlags::RDONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)?;
    }
    read_whole(worker, &file)
}

fn read_kept(worker: &mut Worker, _: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::RDONLY)?;
    read_whole(worker, &file)
}

fn read_whole(worker: &mut Worker, file: &OwnedFd) -> Result<u64> {
    for number in 0..LARGE_MIB {
        pread(file, aligned(&mut worker.memory), number * MIB as u64)?;
    }
    Ok(LARGE_MIB)
}

/// Drops a file's pages from the page cache.
fn drop_pages(file: impl AsFd) -> Result<()> {
    fadvise(file, 0, None, Advice::DontNeed)
}

fn read_direct(worker: &mut Worker, _: u64) -> Result<u64> {
    let at = prepare_direct(worker)?;
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    pread(file, &mut aligned(&mut worker.memory)[..PAGE], at).map(|_| 1)
}

fn write_direct(worker: &mut Worker, _: u64) -> Result<u64> {
    let at = prepare_direct(worker)?;
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    pwrite(file, &aligned(&mut worker.memory)[..PAGE], at).map(|_| 1)
}

/// A write to newly allocated blocks instead of in place.
fn write_new_blocks(worker: &mut Worker, _: u64) -> Result<u64> {
    let at = prepare_direct(worker)?;
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fs::fallocate(file, hole, at, PAGE as u64)?;
    pwrite(file, &aligned(&mut worker.memory)[..PAGE], at).map(|_| 1)
}

/// Opens the large file on first use, and returns a random offset in it.
fn prepare_direct(worker: &mut Worker) -> Result<u64> {
    if worker.kept.is_none() {
        worker.kept = Some(worker.open(LARGE, OFlags::RDWR | OFlags::DIRECT)?);
    }
    // Knuth's linear congruential generator. Its upper bits are random enough.
    worker.random = worker.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    Ok((worker.random >> 33) % (LARGE_MIB * MIB as u64 / PAGE as u64) * PAGE as u64)
}
