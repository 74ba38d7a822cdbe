//! The files that are backdated after each change, so that their readers use the page cache.
//!
//! The first block is the cell. All later bytes are letters. No truncation reaches the first
//! [`STABLE`] bytes, so a mapping of those gets neither SIGBUS nor the zeros beyond the end.
//!
//! No read is repeated after EINTR, so that such an error fails the request.

use super::blocks::BLOCK;
use super::{decode, encode};
use crate::request::{Request, TRUNCATING, Verb};
use outrider_tests::sim::rng::Rng;
use rustix::mm::{MapFlags, ProtFlags};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};

const STABLE: usize = 2 * BLOCK;
/// A larger file is truncated by its next change, or else stops growing.
const SIZE_MAX: usize = 16 * BLOCK;
/// How long a request follows a file. That outlasts two puts.
const FOLLOW_TIME: Duration = Duration::from_millis(800);
/// The time that a put leaves the readers to open the file.
const HEAD_START: Duration = Duration::from_millis(30);
const READ_INTERVAL: Duration = Duration::from_millis(2);
const CHANGE_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn create(request: &Request) -> io::Result<()> {
    let mut file = File::create_new(request.name())?;
    file.write_all(&[[0; BLOCK], [b'a'; BLOCK]].concat())?;
    file.set_modified(SystemTime::UNIX_EPOCH)?;
    file.sync_all()
}

pub(super) fn put(request: &Request) -> io::Result<()> {
    let Request { verb, object, way, count, value, .. } = *request;
    let mut rng = Rng::new(value);
    let letters = [b'a' + (value % 26) as u8; STABLE];

    thread::sleep(HEAD_START);
    let file = File::options().write(true).open(request.name())?;
    let mut appender = File::options().append(true).open(request.name())?;
    if verb == Verb::PutAndSync {
        file.set_len(STABLE as u64)?;
        file.write_all_at(&letters[BLOCK..], BLOCK as u64)?;
    }
    file.write_all_at(&encode(object, 0, value, BLOCK), 0)?;

    for _ in 0..count {
        let size = file.metadata()?.len();
        let len = rng.one_of(&[99, STABLE as u64]);
        let len = rng.within(1..=len);
        let is_large = size > SIZE_MAX as u64;
        if way == TRUNCATING && (is_large || rng.one_in(3)) {
            file.set_len(rng.within(STABLE as u64..=size))?;
        } else if is_large {
            let at = rng.within(BLOCK as u64..=size - len);
            file.write_all_at(&letters[..len as usize], at)?;
        } else if rng.one_in(3) {
            let at = rng.within(BLOCK as u64..=size);
            file.write_all_at(&letters[..len as usize], at)?;
        } else {
            appender.write_all(&letters[..len as usize])?;
        }
        thread::sleep(CHANGE_INTERVAL);
    }

    file.set_modified(SystemTime::UNIX_EPOCH)?;
    if verb == Verb::PutAndSync {
        file.sync_all()?;
    }
    nix::unistd::close(appender)?;
    Ok(nix::unistd::close(file)?)
}

/// The reader of the first resting file. It stays if it is paged, so that the events meet it. The
/// other file is opened for each request, so that it meets a first change each time.
#[derive(Default)]
pub(super) struct Readers(Option<Reader>);

impl Readers {
    /// Carries out a get or a follow.
    pub(super) fn read(&mut self, request: &Request) -> io::Result<Vec<u64>> {
        let kept = self.0.take_if(|_| request.is_first_of_kind());
        let reader = kept.map_or_else(|| Reader::open(request), Ok)?;

        let reply = match request.verb {
            Verb::Follow => reader.follow()?,
            _ => vec![reader.cell(request)?],
        };

        if request.is_first_of_kind() && reader.is_paged {
            self.0 = Some(reader);
        }
        Ok(reply)
    }
}

struct Reader {
    file: Arc<File>,
    /// The first [`STABLE`] bytes.
    mapping: Option<MmapRegion>,
    /// Whether a read was seen to need no request.
    is_paged: bool,
}

impl Reader {
    fn open(request: &Request) -> io::Result<Reader> {
        let file = Arc::new(File::open(request.name())?);

        // The reads of other processes are counted too, so one trial proves little.
        let mut is_paged = false;
        for _ in 0..4 {
            let before = read_requests()?;
            read_start(&file, &mut [0])?;
            is_paged |= read_requests()? == before;
        }

        let map = || {
            let [access, flags] = [ProtFlags::READ.bits(), MapFlags::SHARED.bits()];
            let start = Some(FileOffset::from_arc(Arc::clone(&file), 0));
            MmapRegion::build(start, STABLE, access.cast_signed(), flags.cast_signed())
        };
        let mapping = (request.way % 2 == 1).then(map).transpose().map_err(io::Error::other)?;
        Ok(Reader { file, mapping, is_paged })
    }

    fn cell(&self, request: &Request) -> io::Result<u64> {
        let mut block = [0; BLOCK];
        match self.mapping.as_ref().filter(|_| request.way % 2 == 1) {
            Some(mapping) => _ = mapping.as_volatile_slice().copy_to(&mut block),
            None => read_start(&self.file, &mut block)?,
        }
        Ok(decode(request.object, 0, &block))
    }

    fn follow(&self) -> io::Result<Vec<u64>> {
        let mut reads = 0;
        let mut cut_zeros = 0;
        let mut zeros = 0;
        let mut foreign = 0;
        // The bytes begin after the cell.
        let mut count = |bytes: &[u8]| {
            for (at, byte) in (BLOCK..).zip(bytes) {
                match byte {
                    b'a'..=b'z' => {}
                    0 if at >= STABLE => cut_zeros += 1,
                    0 => zeros += 1,
                    _ => foreign += 1,
                }
            }
        };

        let (mut room, end) = (vec![0; 2 * SIZE_MAX], Instant::now() + FOLLOW_TIME);
        while Instant::now() < end {
            let len = self.file.read_at(&mut room, BLOCK as u64)?;
            count(&room[..len]);
            reads += 1;

            if let Some(mapping) = &self.mapping {
                mapping.as_volatile_slice().copy_to(&mut room[..STABLE]);
                count(&room[BLOCK..STABLE]);
            }
            thread::sleep(READ_INTERVAL);
        }
        Ok(vec![reads, reads * u64::from(self.is_paged), cut_zeros, zeros, foreign])
    }
}

/// Reads the first bytes of a file with one call.
fn read_start(file: &File, bytes: &mut [u8]) -> io::Result<()> {
    let len = file.read_at(bytes, 0)?;
    if len == bytes.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// The line of the mount's counters that counts READ requests.
fn read_requests() -> io::Result<String> {
    // The working directory is `load`, in the root.
    let mut text = vec![0; 1 << 16];
    let len = rustix::fs::getxattr("..", "outrider.counters", &mut text[..])?;

    let text = String::from_utf8_lossy(&text[..len]);
    let line = text.lines().find(|line| line.starts_with("fuse.read "));
    line.map(String::from).ok_or_else(|| io::Error::other("the mount has no counter fuse.read"))
}
