//! A disk whose requests a test can see, fail and delay: a FUSE mount of one file, over an image.
//!
//! A thread of this process serves it, and nothing is cached. Needs root and /dev/fuse.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl, fstat};
use rustix::io::{Errno, read, writev};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::set_current_timer_slack;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, IoSlice};
use std::num::NonZero;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;
use tempfile::NamedTempFile;

const BLOCK: u64 = 4096;
/// The largest transfer, in blocks.
const TRANSFER_MAX: u32 = 256;
/// The most requests in flight on a deep disk.
const DEPTH: u32 = 1024;
/// The time after which a kernel with request timeouts aborts a deep disk. A killed process whose
/// thread waits for its own disk could not exit otherwise.
const TIMEOUT_S: u32 = 120;
/// `BIG_WRITES`, `ASYNC_DIO` and `MAX_PAGES`.
const FLAGS: u32 = 1 << 5 | 1 << 15 | 1 << 22;
/// Version 7.31, flags, `max_write`, `max_pages`.
const INIT: [(usize, u32); 5] =
    [(0, 7), (1, 31), (3, FLAGS), (5, TRANSFER_MAX * BLOCK as u32), (7, TRANSFER_MAX)];

/// A request, with its blocks of 4 KiB.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A read.
    Read(Range<u64>),
    /// A write or a discard.
    Write(Range<u64>),
    /// A flush.
    Flush,
}

/// What a disk does besides storing data.
pub trait Behaviour: Send + 'static {
    /// Whether the kernel may keep many requests in flight, instead of a dozen.
    const IS_DEEP: bool = false;

    /// Whether the disk supports discards.
    fn takes_discards(&self) -> bool {
        false
    }

    /// Sees a request before it is executed, and may fail it.
    fn admit(&mut self, request: Request) -> Result<(), Errno>;

    /// Takes the reply to the latest FUSE message. The `body` of a write ends with its data.
    fn deliver(&mut self, body: &[u8], reply: Reply);

    /// Sends the replies that are due, and returns the time until the next one.
    fn send_due(&mut self) -> Option<Duration> {
        None
    }
}

/// A reply, which is sent on drop.
pub struct Reply {
    fuse: Arc<File>,
    header: Vec<u8>,
    body: Vec<u8>,
}

impl Drop for Reply {
    fn drop(&mut self) {
        // This fails if the file is unmounted, or the caller has been killed.
        let _ = writev(&self.fuse, &[IoSlice::new(&self.header), IoSlice::new(&self.body)]);
    }
}

/// The mounted file. Dropping it detaches the mount, which serves its open files to their end.
pub struct FuseDisk(NamedTempFile);

impl FuseDisk {
    /// Mounts a file with the contents of `image`.
    pub fn mount(image: File, behaviour: impl Behaviour) -> io::Result<FuseDisk> {
        let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
        fcntl_setfl(&fuse, OFlags::NONBLOCK)?;
        let options = format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd());
        let (options, at) = (CString::new(options)?, NamedTempFile::new()?);
        mount("faulty", at.path(), "fuse", MountFlags::empty(), options.as_c_str())?;
        thread::spawn(move || Server { image, behaviour }.run(&Arc::new(fuse)));
        Ok(FuseDisk(at))
    }

    /// The file's path.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for FuseDisk {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}

/// The opcodes of FUSE.
mod opcode {
    pub(super) const GETATTR: u32 = 3;
    pub(super) const OPEN: u32 = 14;
    pub(super) const READ: u32 = 15;
    pub(super) const WRITE: u32 = 16;
    pub(super) const STATFS: u32 = 17;
    pub(super) const FSYNC: u32 = 20;
    pub(super) const INIT: u32 = 26;
    pub(super) const FALLOCATE: u32 = 43;
    /// FORGET, INTERRUPT and BATCH_FORGET.
    pub(super) const UNANSWERED: [u32; 3] = [2, 36, 42];
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..].as_chunks().0[0])
}

/// A structure of `count` words, which are zero except for these, given by index. The last wins.
fn words(count: usize, values: &[(usize, u32)]) -> Vec<u8> {
    let mut words = vec![[0; 4]; count];
    for (index, value) in values {
        words[*index] = value.to_le_bytes();
    }
    words.into_flattened()
}

struct Server<B> {
    image: File,
    behaviour: B,
}

impl<B: Behaviour> Server<B> {
    /// Answers requests until the file is unmounted.
    fn run(mut self, fuse: &Arc<File>) {
        // If this fails, replies are up to 50 us late.
        let _ = set_current_timer_slack(NonZero::new(1000));
        let mut buffer = vec![0; (TRANSFER_MAX as usize + 1) * BLOCK as usize];
        loop {
            let timeout = self.behaviour.send_due().and_then(|it| Timespec::try_from(it).ok());
            match read(fuse, &mut buffer[..]) {
                Ok(len) => self.handle(fuse, &buffer[..len]),
                // The next read reports an error.
                Err(Errno::AGAIN | Errno::INTR) => {
                    _ = poll(&mut [PollFd::new(fuse, PollFlags::IN)], timeout.as_ref());
                }
                Err(_) => return,
            }
        }
    }

    fn handle(&mut self, fuse: &Arc<File>, message: &[u8]) {
        let (code, body) = (word(message, 4), &message[40..]);
        if opcode::UNANSWERED.contains(&code) {
            return;
        }
        let (error, reply) = match self.answer(code, body) {
            Ok(reply) => (0, reply),
            Err(errno) => (-errno.raw_os_error(), Vec::new()),
        };
        let mut header = words(4, &[(0, 16 + reply.len() as u32), (1, error.cast_unsigned())]);
        header[8..].copy_from_slice(&message[8..16]);
        self.behaviour.deliver(body, Reply { fuse: Arc::clone(fuse), header, body: reply });
    }

    fn answer(&mut self, code: u32, body: &[u8]) -> Result<Vec<u8>, Errno> {
        let size = fstat(&self.image)?.st_size.cast_unsigned();
        match code {
            // Version 7.37, INIT_EXT, max_background and congestion_threshold,
            // REQUEST_TIMEOUT, request_timeout.
            opcode::INIT if B::IS_DEEP => {
                let depth = [(1, 37), (3, FLAGS | 1 << 30), (4, DEPTH << 16 | DEPTH)];
                Ok(words(16, &[&INIT[..], &depth, &[(8, 1 << 10), (10, TIMEOUT_S)]].concat()))
            }
            opcode::INIT => Ok(words(16, &INIT)),
            // ino, size, mode, nlink.
            opcode::GETATTR => {
                let (low, high) = (size as u32, (size >> 32) as u32);
                Ok(words(26, &[(4, 1), (6, low), (7, high), (19, 0o100_600), (20, 1)]))
            }
            // FOPEN_DIRECT_IO and FOPEN_PARALLEL_DIRECT_WRITES.
            opcode::OPEN => Ok(words(4, &[(2, 1 | u32::from(B::IS_DEEP) << 6)])),
            // bsize, which a loop device takes as its unit of discards.
            opcode::STATFS if self.behaviour.takes_discards() => {
                Ok(words(20, &[(10, BLOCK as u32)]))
            }
            opcode::FALLOCATE if self.behaviour.takes_discards() => {
                let [at, len] = [1, 2].map(|nth| u64::from_le_bytes(body.as_chunks().0[nth]));
                self.behaviour.admit(Request::Write(at / BLOCK..(at + len).div_ceil(BLOCK)))?;
                let mode = FallocateFlags::from_bits_retain(word(body, 24));
                fallocate(&self.image, mode, at, len).map(|()| Vec::new())
            }
            opcode::STATFS => Ok(words(20, &[])),
            opcode::FSYNC => self.behaviour.admit(Request::Flush).map(|()| Vec::new()),
            opcode::READ | opcode::WRITE => {
                let at = u64::from_le_bytes(body.as_chunks().0[1]);
                let len = size.saturating_sub(at).min(word(body, 16).into());
                let blocks = at / BLOCK..(at + len).div_ceil(BLOCK);
                if code == opcode::WRITE {
                    self.behaviour.admit(Request::Write(blocks))?;
                    self.image
                        .write_all_at(&body[40..][..len as usize], at)
                        .map_err(|_| Errno::IO)?;
                    return Ok(words(2, &[(0, len as u32)]));
                }
                let mut bytes = vec![0; len as usize];
                if len > 0 {
                    self.behaviour.admit(Request::Read(blocks))?;
                    self.image.read_exact_at(&mut bytes, at).map_err(|_| Errno::IO)?;
                }
                Ok(bytes)
            }
            _ => Err(Errno::NOSYS),
        }
    }
}
