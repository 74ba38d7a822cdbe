//! What is measured: phases, in groups that follow each other on the same files.
//!
//! * A thread names files relative to its directory, which it has open: each operation is for one
//!   name, and not for those above it.

use super::spent::Spent;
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

/// Phases that follow each other.
#[derive(Debug)]
pub(super) struct Chain {
    pub(super) name: &'static str,
    /// How many threads are at work: each of these is measured.
    pub(super) threads: &'static [usize],
    pub(super) spread: Spread,
    pub(super) steps: &'static [Step],
}

/// Where its threads work.
#[derive(Debug, Clone, Copy)]
pub(super) enum Spread {
    /// In a directory each, through one mount.
    Directories,
    /// In a directory each, through a mount each where there are several.
    Mounts,
    /// The same in one directory.
    OneDirectory,
}

/// One phase.
#[derive(Debug)]
pub(super) struct Step {
    /// What is counted; nothing, if it only prepares or tidies up.
    pub(super) name: &'static str,
    /// It begins on a file system that was mounted anew.
    pub(super) fresh: bool,
    extent: Extent,
    act: fn(&mut Place, u64) -> Result<u64>,
}

/// How far a thread goes.
#[derive(Debug, Clone, Copy)]
enum Extent {
    /// It makes new files, for twice the time: later phases need many.
    Grows,
    /// It goes through the files that it has, again and again.
    Repeats,
    /// It goes through them once.
    Once,
    /// The same, and they are gone.
    Ends,
    /// The first thread acts once.
    Prepares,
}

const fn step(name: &'static str, extent: Extent, act: fn(&mut Place, u64) -> Result<u64>) -> Step {
    Step { name, fresh: false, extent, act }
}

const FEW_AND_MANY: &[usize] = &[1, 4];
const PAIRS: &[Step] = &[
    step("create", Extent::Grows, create),
    step("rename", Extent::Repeats, rename),
    step("unlink", Extent::Ends, unlink),
];
const SYNCED: Step = step("create, 4 KiB, fsync", Extent::Grows, write_durable);
/// Transfers of one phase, in MiB.
const LARGE_MIB: u64 = 64;
const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

pub(super) const CHAINS: &[Chain] = &[
    Chain {
        name: "names",
        threads: FEW_AND_MANY,
        spread: Spread::Directories,
        steps: &[
            step("create", Extent::Grows, create),
            step("stat, the first", Extent::Once, stat),
            step("stat, warm", Extent::Repeats, stat),
            step("missing name, the first", Extent::Once, stat_missing),
            step("missing name, warm", Extent::Repeats, stat_missing),
            step("open, close", Extent::Repeats, open),
            step("chmod", Extent::Repeats, chmod),
            step("setxattr", Extent::Repeats, setxattr),
            step("getxattr", Extent::Repeats, getxattr),
            step("rename", Extent::Repeats, rename),
            step("entries listed", Extent::Repeats, list),
            step("entries listed, stat", Extent::Repeats, list_and_stat),
            step("unlink", Extent::Ends, unlink),
        ],
    },
    Chain {
        name: "directories",
        threads: FEW_AND_MANY,
        spread: Spread::Directories,
        steps: &[step("mkdir", Extent::Grows, mkdir), step("rmdir", Extent::Ends, rmdir)],
    },
    Chain {
        name: "small files",
        threads: FEW_AND_MANY,
        spread: Spread::Directories,
        steps: &[
            step("create, write 4 KiB, close", Extent::Grows, write_small),
            step("open, read 4 KiB, close", Extent::Repeats, read_small),
            step("", Extent::Once, read_small),
            step("open, read 4 KiB, warm", Extent::Repeats, read_small),
        ],
    },
    Chain {
        name: "small files, synced",
        threads: FEW_AND_MANY,
        spread: Spread::Directories,
        steps: &[SYNCED, step("overwrite, fdatasync", Extent::Repeats, overwrite_durable)],
    },
    Chain { name: "four mounts, synced", threads: &[4], spread: Spread::Mounts, steps: &[SYNCED] },
    Chain {
        name: "fresh mount",
        threads: &[1],
        spread: Spread::Directories,
        steps: &[
            step("", Extent::Grows, create),
            Step { fresh: true, ..step("stat after a fresh mount", Extent::Once, stat) },
        ],
    },
    Chain { name: "two mounts", threads: &[2], spread: Spread::Mounts, steps: PAIRS },
    Chain {
        name: "two mounts, one directory",
        threads: &[2],
        spread: Spread::OneDirectory,
        steps: PAIRS,
    },
    Chain {
        name: "large file",
        threads: &[1],
        spread: Spread::OneDirectory,
        steps: &[
            step("MiB written, synced", Extent::Repeats, write_large),
            step("MiB read cold", Extent::Repeats, read_large),
        ],
    },
    Chain {
        name: "large file, kept",
        threads: &[1],
        spread: Spread::OneDirectory,
        steps: &[
            step("", Extent::Prepares, write_large),
            step("", Extent::Repeats, read_kept),
            step("MiB read warm", Extent::Repeats, read_kept),
        ],
    },
    Chain {
        name: "direct transfers",
        threads: &[32],
        spread: Spread::OneDirectory,
        steps: &[
            step("", Extent::Prepares, write_large),
            step("4 KiB read, O_DIRECT", Extent::Repeats, read_direct),
            step("4 KiB written, O_DIRECT", Extent::Repeats, write_direct),
            step("4 KiB to new blocks", Extent::Repeats, write_anew),
        ],
    },
];

/// What one thread has done in a phase.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) count: u64,
    pub(super) took: Duration,
    pub(super) spent: Spent,
}

impl Step {
    /// Whether it is measured.
    pub(super) fn is_told(&self) -> bool {
        !self.name.is_empty()
    }

    /// What each thread does; `made` is how many files it has, of `most`.
    pub(super) fn run(
        &self,
        place: &mut Place,
        made: &mut u64,
        most: u64,
        time: Duration,
    ) -> io::Result<Done> {
        let (before, begun) = (Spent::by_this_thread()?, Instant::now());
        let (act, mut count) = (self.act, 0);
        match self.extent {
            Extent::Grows => {
                while begun.elapsed() < 2 * time && *made < most {
                    count += act(place, *made)?;
                    *made += 1;
                }
            }
            Extent::Repeats => {
                for number in 0.. {
                    count += act(place, number % (*made).max(1))?;
                    if begun.elapsed() >= time {
                        break;
                    }
                }
            }
            Extent::Once | Extent::Ends => {
                for number in 0..*made {
                    count += act(place, number)?;
                }
                if let Extent::Ends = self.extent {
                    *made = 0;
                }
            }
            Extent::Prepares if place.thread == 0 => count += act(place, 0)?,
            Extent::Prepares => {}
        }
        let took = begun.elapsed();
        Ok(Done { count, took, spent: Spent::by_this_thread()?.since(&before) })
    }
}

/// Where a thread works.
pub(super) struct Place {
    dir: OwnedFd,
    /// The same directory in the file system below, if it passes files on.
    below: Option<PathBuf>,
    thread: usize,
    /// A file that stays open.
    kept: Option<OwnedFd>,
    memory: Vec<u8>,
    drawn: u64,
}

impl Place {
    /// In this directory, which is made if there is none.
    pub(super) fn new(dir: &Path, below: Option<PathBuf>, thread: usize) -> io::Result<Place> {
        match fs::mkdirat(CWD, dir, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let dir = openat(CWD, dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let memory = vec![b'x'; MIB + PAGE];
        Ok(Place { dir, below, thread, kept: None, memory, drawn: thread as u64 })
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

/// Memory for direct transfers.
fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let at = memory.as_ptr().align_offset(PAGE);
    &mut memory[at..at + MIB]
}

const NEW: OFlags = OFlags::CREATE.union(OFlags::EXCL).union(OFlags::WRONLY);
const LARGE: &str = "large";

fn create(place: &mut Place, number: u64) -> Result<u64> {
    place.open(&place.name(number), NEW).map(|_| 1)
}

fn stat(place: &mut Place, number: u64) -> Result<u64> {
    statat(&place.dir, place.name(number), AtFlags::SYMLINK_NOFOLLOW).map(|_| 1)
}

fn stat_missing(place: &mut Place, number: u64) -> Result<u64> {
    let name = format!("missing-{number}");
    match statat(&place.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(1),
        Ok(_) => Err(Errno::EXIST),
        Err(error) => Err(error),
    }
}

fn open(place: &mut Place, number: u64) -> Result<u64> {
    place.open(&place.name(number), OFlags::RDONLY).map(|_| 1)
}

fn chmod(place: &mut Place, number: u64) -> Result<u64> {
    let mode = Mode::from_raw_mode(0o600);
    fs::chmodat(&place.dir, place.name(number), mode, AtFlags::empty()).map(|()| 1)
}

fn setxattr(place: &mut Place, number: u64) -> Result<u64> {
    fs::setxattr(place.path(number), "user.colour", b"blue", XattrFlags::empty()).map(|()| 1)
}

fn getxattr(place: &mut Place, number: u64) -> Result<u64> {
    match fs::getxattr(place.path(number), "user.colour", &mut [0; 64][..]) {
        // Not all have it where fewer were set than there are files.
        Ok(_) | Err(Errno::NODATA) => Ok(1),
        Err(error) => Err(error),
    }
}

/// There and back.
fn rename(place: &mut Place, number: u64) -> Result<u64> {
    let (name, other) = (place.name(number), format!("{}-renamed", place.thread));
    fs::renameat(&place.dir, &name, &place.dir, &other)?;
    fs::renameat(&place.dir, &other, &place.dir, &name)?;
    Ok(2)
}

fn list(place: &mut Place, _: u64) -> Result<u64> {
    let entries = Dir::read_from(&place.dir)?;
    entries.into_iter().try_fold(0, |count, entry| entry.map(|_| count + 1))
}

fn list_and_stat(place: &mut Place, _: u64) -> Result<u64> {
    let mut count = 0;
    for entry in Dir::read_from(&place.dir)? {
        statat(&place.dir, entry?.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
        count += 1;
    }
    Ok(count)
}

fn unlink(place: &mut Place, number: u64) -> Result<u64> {
    fs::unlinkat(&place.dir, place.name(number), AtFlags::empty()).map(|()| 1)
}

fn mkdir(place: &mut Place, number: u64) -> Result<u64> {
    fs::mkdirat(&place.dir, place.name(number), Mode::from_raw_mode(0o755)).map(|()| 1)
}

fn rmdir(place: &mut Place, number: u64) -> Result<u64> {
    fs::unlinkat(&place.dir, place.name(number), AtFlags::REMOVEDIR).map(|()| 1)
}

fn write_small(place: &mut Place, number: u64) -> Result<u64> {
    let file = place.open(&place.name(number), NEW)?;
    pwrite(file, &place.memory[..PAGE], 0).map(|_| 1)
}

fn write_durable(place: &mut Place, number: u64) -> Result<u64> {
    let file = place.open(&place.name(number), NEW)?;
    pwrite(&file, &place.memory[..PAGE], 0)?;
    fsync(file).map(|()| 1)
}

fn overwrite_durable(place: &mut Place, _: u64) -> Result<u64> {
    if place.kept.is_none() {
        place.kept = Some(place.open(&place.name(0), OFlags::WRONLY)?);
    }
    let file = place.kept.as_ref().ok_or(Errno::BADF)?;
    pwrite(file, &place.memory[..PAGE], 0)?;
    fs::fdatasync(file).map(|()| 1)
}

/// How long the disk below all file systems takes to write a block and flush it, in a new file.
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

fn read_small(place: &mut Place, number: u64) -> Result<u64> {
    let file = place.open(&place.name(number), OFlags::RDONLY)?;
    pread(file, &mut place.memory[..PAGE], 0).map(|_| 1)
}

fn write_large(place: &mut Place, _: u64) -> Result<u64> {
    let file = place.open(LARGE, OFlags::CREATE | OFlags::WRONLY)?;
    for number in 0..LARGE_MIB {
        pwrite(&file, aligned(&mut place.memory), number * MIB as u64)?;
    }
    fsync(file)?;
    Ok(LARGE_MIB)
}

fn read_large(place: &mut Place, _: u64) -> Result<u64> {
    let file = place.open(LARGE, OFlags::RDONLY)?;
    forget(&file)?;
    if let Some(below) = &place.below {
        forget(openat(CWD, below.join(LARGE), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)?;
    }
    read_whole(place, &file)
}

fn read_kept(place: &mut Place, _: u64) -> Result<u64> {
    let file = place.open(LARGE, OFlags::RDONLY)?;
    read_whole(place, &file)
}

fn read_whole(place: &mut Place, file: &OwnedFd) -> Result<u64> {
    for number in 0..LARGE_MIB {
        pread(file, aligned(&mut place.memory), number * MIB as u64)?;
    }
    Ok(LARGE_MIB)
}

/// Has the kernel drop a file's pages.
fn forget(file: impl AsFd) -> Result<()> {
    fadvise(file, 0, None, Advice::DontNeed)
}

fn read_direct(place: &mut Place, _: u64) -> Result<u64> {
    let at = prepare_direct(place)?;
    let file = place.kept.as_ref().ok_or(Errno::BADF)?;
    pread(file, &mut aligned(&mut place.memory)[..PAGE], at).map(|_| 1)
}

fn write_direct(place: &mut Place, _: u64) -> Result<u64> {
    let at = prepare_direct(place)?;
    let file = place.kept.as_ref().ok_or(Errno::BADF)?;
    pwrite(file, &aligned(&mut place.memory)[..PAGE], at).map(|_| 1)
}

/// What a write costs that doesn't go to the place of what it replaces.
fn write_anew(place: &mut Place, _: u64) -> Result<u64> {
    let at = prepare_direct(place)?;
    let file = place.kept.as_ref().ok_or(Errno::BADF)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fs::fallocate(file, hole, at, PAGE as u64)?;
    pwrite(file, &aligned(&mut place.memory)[..PAGE], at).map(|_| 1)
}

/// Opens the file, once, and draws a place in it.
fn prepare_direct(place: &mut Place) -> Result<u64> {
    if place.kept.is_none() {
        place.kept = Some(place.open(LARGE, OFlags::RDWR | OFlags::DIRECT)?);
    }
    // Knuth's multiplier for linear congruences: the upper bits are random enough.
    place.drawn = place.drawn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    Ok((place.drawn >> 33) % (LARGE_MIB * MIB as u64 / PAGE as u64) * PAGE as u64)
}
