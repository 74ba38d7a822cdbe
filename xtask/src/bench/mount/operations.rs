//! The operations that the phases count.
//!
//! Each thread keeps its directory open and uses relative names, so an operation looks up one name
//! and not a whole path.

use super::mapper::Mapper;
use fastrand::Rng;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{
    self, Advice, AtFlags, CWD, Dir, FallocateFlags, Mode, OFlags, XattrFlags, fadvise, fsync,
    openat, statat,
};
use rustix::io::{Errno, pread, pwrite, write};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) type Result<T> = rustix::io::Result<T>;

/// Size of the large file, in MiB.
const LARGE_MIB: u64 = 64;
/// The size of a file that is written once and read once.
const NEW_MIB: u64 = 256;
const MIB: usize = 1 << 20;
const PAGE: usize = 4096;
/// Size of a disk image, in MiB.
const IMAGE_MIB: u64 = 16;
/// Size of a stream, in MiB.
const STREAM_MIB: usize = 2;
/// Files in each directory of the tree.
const TREE_WIDTH: u64 = 1000;
/// Length of a line of the shared log.
const LINE: usize = 100;

/// The paths of one workload thread.
pub(super) struct Place {
    pub(super) dir: PathBuf,
    /// The same directory on the next mount, or on the same one if there is no other.
    pub(super) remote: PathBuf,
    /// For a passthrough file system, the same directory in the underlying one.
    pub(super) below: Option<PathBuf>,
    /// The directory of the applications' inputs, outside the file system.
    pub(super) inputs: PathBuf,
    /// Number of files in the tree.
    pub(super) tree_files: u64,
}

/// The directory and buffers of one workload thread.
pub(super) struct Worker {
    pub(super) place: Place,
    pub(super) thread: usize,
    dir: OwnedFd,
    /// A file that stays open.
    kept: Option<OwnedFd>,
    /// The same file on the next mount.
    remote: Option<OwnedFd>,
    memory: Vec<u8>,
    random: u64,
    /// It makes the same choices on each file system.
    pub(super) rng: Rng,
    pub(super) mapper: Option<Mapper>,
}

impl Worker {
    /// A worker in an existing directory.
    pub(super) fn new(place: Place, thread: usize) -> io::Result<Worker> {
        let dir = &place.dir;
        let dir = openat(CWD, dir, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let memory = vec![b'x'; MIB + PAGE];
        let (random, rng) = (thread as u64, Rng::with_seed(thread as u64));
        Ok(Worker {
            place,
            thread,
            dir,
            kept: None,
            remote: None,
            memory,
            random,
            rng,
            mapper: None,
        })
    }

    /// The offset of a random block in a file of that size.
    fn random_block(&mut self, mib: u64) -> u64 {
        // Knuth's linear congruential generator. Its upper bits are random enough.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % (mib * MIB as u64 / PAGE as u64) * PAGE as u64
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

pub(super) fn create(worker: &mut Worker, number: u64) -> Result<u64> {
    worker.open(&worker.name(number), NEW).map(|_| 1)
}

pub(super) fn stat(worker: &mut Worker, number: u64) -> Result<u64> {
    statat(&worker.dir, worker.name(number), AtFlags::SYMLINK_NOFOLLOW).map(|_| 1)
}

pub(super) fn stat_by_path(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::lstat(worker.place.dir.join(worker.name(number))).map(|_| 1)
}

pub(super) fn stat_missing(worker: &mut Worker, number: u64) -> Result<u64> {
    let name = format!("missing-{number}");
    match statat(&worker.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(1),
        Ok(_) => Err(Errno::EXIST),
        Err(error) => Err(error),
    }
}

pub(super) fn open(worker: &mut Worker, number: u64) -> Result<u64> {
    worker.open(&worker.name(number), OFlags::RDONLY).map(|_| 1)
}

pub(super) fn chmod(worker: &mut Worker, number: u64) -> Result<u64> {
    let mode = Mode::from_raw_mode(0o600);
    fs::chmodat(&worker.dir, worker.name(number), mode, AtFlags::empty()).map(|()| 1)
}

pub(super) fn setxattr(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::setxattr(worker.path(number), "user.colour", b"blue", XattrFlags::empty()).map(|()| 1)
}

pub(super) fn getxattr(worker: &mut Worker, number: u64) -> Result<u64> {
    match fs::getxattr(worker.path(number), "user.colour", &mut [0; 64][..]) {
        // The previous phase may not have reached every file.
        Ok(_) | Err(Errno::NODATA) => Ok(1),
        Err(error) => Err(error),
    }
}

/// Renames a file and renames it back.
pub(super) fn rename(worker: &mut Worker, number: u64) -> Result<u64> {
    let (name, other) = (worker.name(number), format!("{}-renamed", worker.thread));
    fs::renameat(&worker.dir, &name, &worker.dir, &other)?;
    fs::renameat(&worker.dir, &other, &worker.dir, &name)?;
    Ok(2)
}

pub(super) fn list(worker: &mut Worker, _: u64) -> Result<u64> {
    let entries = Dir::read_from(&worker.dir)?;
    entries.into_iter().try_fold(0, |count, entry| entry.map(|_| count + 1))
}

pub(super) fn list_and_stat(worker: &mut Worker, _: u64) -> Result<u64> {
    let mut count = 0;
    for entry in Dir::read_from(&worker.dir)? {
        statat(&worker.dir, entry?.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
        count += 1;
    }
    Ok(count)
}

pub(super) fn unlink(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::unlinkat(&worker.dir, worker.name(number), AtFlags::empty()).map(|()| 1)
}

pub(super) fn mkdir(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::mkdirat(&worker.dir, worker.name(number), Mode::from_raw_mode(0o755)).map(|()| 1)
}

pub(super) fn rmdir(worker: &mut Worker, number: u64) -> Result<u64> {
    fs::unlinkat(&worker.dir, worker.name(number), AtFlags::REMOVEDIR).map(|()| 1)
}

pub(super) fn write_small(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), NEW)?;
    pwrite(file, &worker.memory[..PAGE], 0).map(|_| 1)
}

pub(super) fn write_durable(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), NEW)?;
    pwrite(&file, &worker.memory[..PAGE], 0)?;
    fsync(file).map(|()| 1)
}

pub(super) fn overwrite_durable(worker: &mut Worker, _: u64) -> Result<u64> {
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

pub(super) fn read_small(worker: &mut Worker, number: u64) -> Result<u64> {
    let file = worker.open(&worker.name(number), OFlags::RDONLY)?;
    pread(file, &mut worker.memory[..PAGE], 0).map(|_| 1)
}

pub(super) fn write_large(worker: &mut Worker, _: u64) -> Result<u64> {
    write_whole(worker, LARGE_MIB)
}

pub(super) fn write_new_large(worker: &mut Worker, _: u64) -> Result<u64> {
    write_whole(worker, NEW_MIB)
}

fn write_whole(worker: &mut Worker, mib: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::CREATE | OFlags::WRONLY)?;
    for number in 0..mib {
        pwrite(&file, aligned(&mut worker.memory), number * MIB as u64)?;
    }
    fsync(file)?;
    Ok(mib)
}

pub(super) fn read_large(worker: &mut Worker, _: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::RDONLY)?;
    drop_pages(&file)?;
    if let Some(below) = &worker.place.below {
        drop_pages(openat(
            CWD,
            below.join(LARGE),
            OFlags::RDONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)?;
    }
    read_whole(worker, &file, NEW_MIB)
}

pub(super) fn read_kept(worker: &mut Worker, _: u64) -> Result<u64> {
    let file = worker.open(LARGE, OFlags::RDONLY)?;
    read_whole(worker, &file, LARGE_MIB)
}

fn read_whole(worker: &mut Worker, file: &OwnedFd, mib: u64) -> Result<u64> {
    for number in 0..mib {
        pread(file, aligned(&mut worker.memory), number * MIB as u64)?;
    }
    Ok(mib)
}

/// Drops a file's pages from the page cache.
fn drop_pages(file: impl AsFd) -> Result<()> {
    fadvise(file, 0, None, Advice::DontNeed)
}

pub(super) fn read_direct(worker: &mut Worker, _: u64) -> Result<u64> {
    let at = prepare_direct(worker)?;
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    pread(file, &mut aligned(&mut worker.memory)[..PAGE], at).map(|_| 1)
}

pub(super) fn write_direct(worker: &mut Worker, _: u64) -> Result<u64> {
    let at = prepare_direct(worker)?;
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    pwrite(file, &aligned(&mut worker.memory)[..PAGE], at).map(|_| 1)
}

/// A write to newly allocated blocks instead of in place.
pub(super) fn write_new_blocks(worker: &mut Worker, _: u64) -> Result<u64> {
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
    Ok(worker.random_block(LARGE_MIB))
}

/// Writes a number, and reads it through the next mount. A stale number is an error.
pub(super) fn write_then_read(worker: &mut Worker, number: u64) -> Result<u64> {
    if worker.kept.is_none() {
        worker.kept = Some(worker.open("turns", OFlags::CREATE | OFlags::WRONLY)?);
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        worker.remote = Some(fs::open(worker.place.remote.join("turns"), flags, Mode::empty())?);
    }
    let (near, far) = worker.kept.as_ref().zip(worker.remote.as_ref()).ok_or(Errno::BADF)?;
    let (written, mut read) = ((number + 1).to_le_bytes(), [0; 8]);
    pwrite(near, &written, 0)?;
    pread(far, &mut read, 0)?;
    if read == written { Ok(1) } else { Err(Errno::STALE) }
}

/// Appends a line that consists of the thread's number.
pub(super) fn append_line(worker: &mut Worker, _: u64) -> Result<u64> {
    if worker.kept.is_none() {
        worker.kept = Some(worker.open("log", OFlags::CREATE | OFlags::WRONLY | OFlags::APPEND)?);
    }
    write(worker.kept.as_ref().ok_or(Errno::BADF)?, &[worker.thread as u8; LINE]).map(|_| 1)
}

/// Checks that the log has exactly `appended` whole lines of the thread.
pub(super) fn count_lines(worker: &mut Worker, appended: u64) -> Result<u64> {
    let log = std::fs::read(worker.place.dir.join("log"));
    let log = log.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    let found = log.chunks(LINE).filter(|line| *line == [worker.thread as u8; LINE]).count();
    if found as u64 == appended { Ok(0) } else { Err(Errno::STALE) }
}

/// Writes two disk images into one directory, and one each into two further directories.
pub(super) fn write_images(worker: &mut Worker, _: u64) -> Result<u64> {
    for thread in 0..2 {
        fs::mkdirat(&worker.dir, thread.to_string(), Mode::from_raw_mode(0o755))?;
        for name in [format!("image{thread}"), format!("{thread}/image")] {
            let file = worker.open(&name, NEW)?;
            for number in 0..IMAGE_MIB {
                pwrite(&file, aligned(&mut worker.memory), number * MIB as u64)?;
            }
            fsync(file)?;
        }
    }
    Ok(0)
}

pub(super) fn use_image_together(worker: &mut Worker, _: u64) -> Result<u64> {
    use_image(worker, |thread| format!("image{thread}"))
}

pub(super) fn use_image_apart(worker: &mut Worker, _: u64) -> Result<u64> {
    use_image(worker, |thread| format!("{thread}/image"))
}

/// Writes one random block of the thread's image, and reads another.
fn use_image(worker: &mut Worker, name: fn(usize) -> String) -> Result<u64> {
    if worker.kept.is_none() {
        worker.kept = Some(worker.open(&name(worker.thread), OFlags::RDWR | OFlags::DIRECT)?);
    }
    let (to, from) = (worker.random_block(IMAGE_MIB), worker.random_block(IMAGE_MIB));
    let file = worker.kept.as_ref().ok_or(Errno::BADF)?;
    let block = &mut aligned(&mut worker.memory)[..PAGE];
    pwrite(file, block, to)?;
    pread(file, block, from).map(|_| 1)
}

/// Writes a file in pieces of these sizes, in turn, and syncs it. Counts MiB.
pub(super) fn stream(worker: &Worker, pieces: &[usize]) -> Result<u64> {
    let file = worker.open("stream", OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY)?;
    let (mut left, mut pieces) = (STREAM_MIB * MIB, pieces.iter().cycle());
    while let Some(piece) = pieces.next().filter(|_| left > 0) {
        left -= write(&file, &worker.memory[..left.min(*piece)])?;
    }
    fsync(file).map(|()| STREAM_MIB as u64)
}

/// Creates the tree's empty files, and syncs them.
pub(super) fn make_tree(worker: &mut Worker, _: u64) -> Result<u64> {
    for number in 0..worker.place.tree_files {
        let dir = number / TREE_WIDTH;
        if number % TREE_WIDTH == 0 {
            fs::mkdirat(&worker.dir, dir.to_string(), Mode::from_raw_mode(0o755))?;
        }
        let (name, mode) = (format!("{dir}/file-{number}"), Mode::from_raw_mode(0o644));
        fs::mknodat(&worker.dir, name, fs::FileType::RegularFile, mode, 0)?;
    }
    fsync(&worker.dir).map(|()| worker.place.tree_files)
}
