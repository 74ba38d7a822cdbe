//! The files that all hosts append to and map, while their modes change.
//!
//! Linux discards the attributes in a reply if a write overlaps its request, and goes on with the
//! size and the mode that it had. So both are checked beside appenders. The cell is 1 if another
//! user may read the file. All bytes are letters, and the file shrinks only between two rounds.

use crate::request::{Request, Verb};
use outrider_tests::sim::rng::Rng;
use rustix::fs::Uid;
use rustix::mm::{MapFlags, ProtFlags};
use rustix::thread::set_thread_uid;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory, VolatileMemoryError, WriteVolatile};

/// The mode for each value of the cell.
const MODES: [u32; 2] = [0o600, 0o644];
const OTHER_USER: u32 = 65_534;
const LETTER: u8 = b'g';
/// The longest append. A mapping fails only if the kernel's size is in an earlier page.
const APPEND_BYTES_MAX: usize = 4096;
/// How long a request follows a file.
const FOLLOW_TIME: Duration = Duration::from_millis(300);
const APPEND_INTERVAL: Duration = Duration::from_millis(1);
const MAP_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn create(request: &Request) -> io::Result<()> {
    File::options().write(true).create_new(true).mode(MODES[0]).open(request.name())?.sync_all()
}

pub(super) fn execute(request: &Request) -> io::Result<Vec<u64>> {
    match request.verb {
        Verb::Get => is_readable_by_other(request).map(|is_readable| vec![is_readable.into()]),
        Verb::Put | Verb::PutAndSync => change_mode(request).map(|()| Vec::new()),
        Verb::Empty => File::create(request.name())?.sync_all().map(|()| Vec::new()),
        Verb::Follow => follow(request),
        Verb::Create | Verb::Backup => unreachable!("the caller handles {request:?}"),
    }
}

/// Opens the file on a thread that has given up root.
fn is_readable_by_other(request: &Request) -> io::Result<bool> {
    let name = request.name();
    let opener = thread::spawn(move || {
        set_thread_uid(Uid::from_raw(OTHER_USER))?;
        match File::open(name) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
            Err(error) => Err(error),
        }
    });
    opener.join().expect("a panic aborts")
}

fn change_mode(request: &Request) -> io::Result<()> {
    // It is opened before the change, so that its fsync has to report a loss of that.
    let file = File::open(request.name())?;
    file.set_permissions(Permissions::from_mode(MODES[request.value as usize]))?;
    if request.verb == Verb::PutAndSync { file.sync_all() } else { Ok(()) }
}

/// Appends to the file, maps it, or does both. The opens for a mapping renew the kernel's mode, so
/// a host that only appends is the most likely to keep an old one.
fn follow(request: &Request) -> io::Result<Vec<u64>> {
    let (appends, maps) = [(true, false), (false, true), (true, true)][request.way as usize % 3];
    let end = Instant::now() + FOLLOW_TIME;

    thread::scope(|scope| {
        let appender = scope.spawn(|| if appends { append(request, end) } else { Ok(()) });
        let tally = if maps { map(request, end) } else { Ok(Tally::default()) };
        appender.join().expect("a panic aborts")?;

        let Tally { mappings, shrinks, unreadable, zeros, foreign } = tally?;
        Ok(vec![mappings, shrinks, unreadable, zeros, foreign])
    })
}

fn append(request: &Request, end: Instant) -> io::Result<()> {
    let mut rng = Rng::new(request.value);
    let mut file = File::options().append(true).open(request.name())?;

    while Instant::now() < end {
        let len = rng.within(1..=APPEND_BYTES_MAX as u64) as usize;
        file.write_all(&[LETTER; APPEND_BYTES_MAX][..len])?;
        thread::sleep(APPEND_INTERVAL);
    }
    Ok(nix::unistd::close(file)?)
}

/// The mappings of a request, and what was wrong with them.
#[derive(Default)]
struct Tally {
    mappings: u64,
    /// Sizes below an earlier one.
    shrinks: u64,
    /// Last bytes that would have raised SIGBUS.
    unreadable: u64,
    zeros: u64,
    foreign: u64,
}

/// Opens the file again and again, and reads the last byte below its size through a mapping.
fn map(request: &Request, end: Instant) -> io::Result<Tally> {
    let mut tally = Tally::default();
    let mut last_size = 0;

    while Instant::now() < end {
        let file = File::open(request.name())?;
        let size = file.metadata()?.len() as usize;
        tally.shrinks += u64::from(size < last_size);
        last_size = size;

        if size > 0 {
            tally.mappings += 1;
            match last_mapped_byte(file, size)? {
                Some(LETTER) => {}
                Some(0) => tally.zeros += 1,
                Some(_) => tally.foreign += 1,
                None => tally.unreadable += 1,
            }
        }
        thread::sleep(MAP_INTERVAL);
    }
    Ok(tally)
}

/// The last of this many mapped bytes. `None` if its page fault fails.
fn last_mapped_byte(file: File, size: usize) -> io::Result<Option<u8>> {
    let access = ProtFlags::READ.bits().cast_signed();
    let flags = MapFlags::PRIVATE.bits().cast_signed();
    let mapping = MmapRegion::<()>::build(Some(FileOffset::new(file, 0)), size, access, flags)
        .map_err(io::Error::other)?;
    let last = mapping.get_slice(size - 1, 1).map_err(io::Error::other)?;

    // The kernel touches the byte, so a failed fault gives EFAULT instead of ending the agent.
    let (mut sender, mut receiver) = UnixStream::pair()?;
    match sender.write_all_volatile(&last) {
        Ok(()) => {}
        Err(VolatileMemoryError::IOError(error)) if is_bad_address(&error) => return Ok(None),
        Err(error) => return Err(io::Error::other(error)),
    }

    let mut byte = [0];
    receiver.read_exact(&mut byte)?;
    Ok(Some(byte[0]))
}

fn is_bad_address(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::FAULT)
}
