//! The connection to the kernel: threads that read requests, answers by number, and the life of a
//! mount.
//!
//! ```text
//!   attach -> greet (INIT) -> readers run -- the kernel ends the connection --> readers have ended
//!                                            (unmounted, or aborted)
//! ```
//!
//! # Invariants
//!
//! * A request is in the table from before the file system hears of it until its answer: an answer
//!   is written at most once. An interrupt for a request that the file system doesn't know is sent
//!   back to the kernel.

use super::buffer::{BUFFER_BYTES, Buffer, Pool};
use super::caller::identify;
use super::decode::{self, Caching, Form, HEAD_BYTES, Memory, Message};
use super::encode;
use super::intake::{self, Intake};
use super::mounting::{self, Detach, MountPoint, Options};
use super::wire::{InHeader, InitIn, InitOut, OutHeader, init, opcode};
use super::{Connection, Filesystem};
use outrider_core::client::op::{Lent, Op, OpError, Reply, Request, RequestId, Valid};
use outrider_core::format::item::Time;
use outrider_core::lock::client::beliefs::BRIEF;
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::io::{Errno, readv, writev};
use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use zerocopy::{FromBytes, IntoBytes};

/// Background requests (readahead, write-back) under way at a time. Beyond the second number the
/// kernel holds back those it can. Beyond the first it would hold back all, though those under way
/// may wait for a lock that waits for the others.
const BACKGROUND: u16 = u16::MAX;
const CONGESTION: u16 = 384;

/// Writes up to this size are copied from where they landed, so that many small ones that wait
/// don't each hold a whole buffer.
const COPIED_BYTES_MAX: usize = 32 * 1024;

/// The protocol this was written for.
const MAJOR: u32 = 7;
const MINOR: u32 = 41;
/// That of Linux 6.16, which writes pages back themselves.
const MINOR_WITHOUT_COPIES: u32 = 44;

const OTHER_PROTOCOL: &str = "the kernel speaks another FUSE protocol than 7";

/// What the kernel must offer: Linux 5.11.
const NEEDED: u64 = init::ATOMIC_O_TRUNC
    | init::BIG_WRITES
    | init::DONT_MASK
    | init::PARALLEL_DIROPS
    | init::MAX_PAGES
    | init::HANDLE_KILLPRIV_V2;

/// What is used if the kernel offers it.
const WANTED: u64 = NEEDED
    | init::ASYNC_READ
    | init::EXPORT_SUPPORT
    | init::DO_READDIRPLUS
    | init::READDIRPLUS_AUTO
    | init::CACHE_SYMLINKS
    | init::ABORT_ERROR
    | init::INIT_EXT
    | init::HAS_EXPIRE_ONLY
    | init::DIRECT_IO_ALLOW_MMAP;

/// What is used besides if locks of files are the mount's, and not the kernel's own.
const LOCKS: u64 = init::POSIX_LOCKS | init::FLOCK_LOCKS;

/// The kernel's device, and the requests under way.
#[derive(Debug)]
pub(super) struct Device {
    fd: OwnedFd,
    in_flight: Mutex<BTreeMap<u64, Form>>,
    /// The kernel can be told that a name has expired.
    pub(super) expires: AtomicBool,
    caching: Caching,
    /// The connection was ended while something was mounted.
    aborted: AtomicBool,
    /// The kernel writes copies of pages back, and drops the pages without waiting for that.
    writes_copies: AtomicBool,
    /// Of each thread that reads requests.
    intakes: Vec<Intake>,
    /// Some program has asked for a lock by fcntl(2), which ends when its process closes the file.
    /// Before that the kernel need not tell of readers that close theirs.
    has_locked: AtomicBool,
}

std::thread_local! {
    /// Whether this thread reads requests.
    static READS: Cell<bool> = const { Cell::new(false) };
}

/// Whether an answer got there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Delivery {
    /// The kernel has it.
    Done,
    /// The connection has ended, or the request was answered before. A lookup that was counted, and
    /// a file that was opened, aren't known to the kernel.
    Gone,
}

impl Device {
    pub(super) fn write(&self, parts: &[IoSlice<'_>]) -> rustix::io::Result<()> {
        // The kernel takes a message as a whole or not at all.
        writev(&self.fd, parts).map(|_| ())
    }

    fn in_flight(&self) -> MutexGuard<'_, BTreeMap<u64, Form>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_answer(&self, unique: u64, error: i32, body: &[IoSlice<'_>]) -> Delivery {
        let bytes: usize = body.iter().map(|part| part.len()).sum();
        let len = (size_of::<OutHeader>() + bytes) as u32;
        let header = OutHeader { len, error, unique };
        let mut parts = Vec::with_capacity(1 + body.len());
        parts.push(IoSlice::new(header.as_bytes()));
        parts.extend(body.iter().map(|part| IoSlice::new(part)));
        match self.write(&parts) {
            Ok(()) => Delivery::Done,
            Err(_) => Delivery::Gone,
        }
    }

    fn refuse(&self, unique: u64, errno: Errno) -> Delivery {
        self.write_answer(unique, -errno.raw_os_error(), &[])
    }
}

/// Answers requests, from any thread.
#[derive(Debug, Clone)]
pub struct Replies(pub(super) Arc<Device>);

impl Replies {
    /// Answers with how the operation ended, and what it left in the memory it was lent. The kernel
    /// goes by attributes for as [short](BRIEF) as can be said.
    pub fn reply(&self, id: RequestId, result: Result<Reply, OpError>, lent: &[u8]) -> Delivery {
        self.reply_for(id, result, lent, &Valid { attributes: BRIEF, ..Valid::default() })
    }

    /// The same, and the kernel may go by the answer for some time. Of a name that isn't there, it
    /// may if it has asked for that name only.
    pub fn reply_for(
        &self,
        id: RequestId,
        result: Result<Reply, OpError>,
        lent: &[u8],
        valid: &Valid,
    ) -> Delivery {
        let Some(form) = self.0.in_flight().remove(&id.0) else { return Delivery::Gone };
        let mut body = Vec::new();
        match result {
            Err(OpError::NotFound) if !valid.names.is_zero() => encode::nothing(valid, &mut body),
            Err(error) => return self.0.refuse(id.0, decode::errno(error)),
            Ok(reply) => encode::encode(&reply, form, lent, valid, &mut body),
        }
        self.0.write_answer(id.0, 0, &[IoSlice::new(&body)])
    }

    /// [`Options::caching`].
    #[must_use]
    pub fn caching(&self) -> Caching {
        self.0.caching
    }

    /// Says, before its answer, what the file that a request opens does with pages. Else it
    /// [drops](Caching::Drops) them.
    pub fn open_with(&self, id: RequestId, with: Caching) {
        if let Some(Form::File { caching, .. }) = self.0.in_flight().get_mut(&id.0) {
            *caching = with;
        }
    }

    /// Answers a read with the data: fewer bytes than were asked for mean the end of the file.
    pub fn reply_data(&self, id: RequestId, data: &[IoSlice<'_>]) -> Delivery {
        match self.0.in_flight().remove(&id.0) {
            Some(_) => self.0.write_answer(id.0, 0, data),
            None => Delivery::Gone,
        }
    }

    /// Whether this thread has read the request that it handles, and may wait for a device: another
    /// one reads what comes meanwhile.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        READS.get() && self.0.intakes.iter().any(Intake::is_reading)
    }

    /// Whether pages that were dropped may still be on their way here, to be written.
    #[must_use]
    pub fn writes_copies(&self) -> bool {
        self.0.writes_copies.load(Ordering::Relaxed)
    }

    /// Waits until the file system has what the kernel has asked so far. Not for threads that read
    /// requests.
    pub fn catch_up(&self) {
        intake::catch_up(&self.0.fd, &self.0.intakes);
    }

    /// How many requests are not answered yet.
    #[must_use]
    pub fn count_in_flight(&self) -> usize {
        self.0.in_flight().len()
    }
}

/// A mounted file system. Dropping it ends it, whoever still uses it.
#[derive(Debug)]
pub struct Mount {
    pub(super) device: Arc<Device>,
    point: MountPoint,
    /// The kernel lets programs map files of it shared.
    maps_shared: bool,
    /// Locks of files are asked of it.
    has_locks: bool,
    readers: Mutex<Vec<JoinHandle<()>>>,
}

impl Mount {
    /// Mounts at an existing directory. `filesystem` makes the file system, given the way to
    /// answer.
    pub fn new<F: Filesystem>(
        at: &Path,
        options: &Options,
        filesystem: impl FnOnce(Replies) -> Arc<F>,
    ) -> io::Result<Mount> {
        let (fd, point) = mounting::attach(at, options)?;
        let device = Arc::new(Device {
            fd,
            in_flight: Mutex::default(),
            expires: AtomicBool::new(false),
            caching: options.caching,
            aborted: AtomicBool::new(false),
            writes_copies: AtomicBool::new(false),
            intakes: (0..options.readers.max(1)).map(|_| Intake::default()).collect(),
            has_locked: AtomicBool::new(false),
        });
        let (maps_shared, has_locks, readers) = (false, false, Mutex::default());
        let mut mount = Mount { device, point, maps_shared, has_locks, readers };
        let locks = if options.file_locks { LOCKS } else { 0 };
        let acls = if options.acls { init::POSIX_ACL } else { 0 };
        let idmap = if options.idmap { init::ALLOW_IDMAP } else { 0 };
        let reads_pages = options.caching == Caching::Reads;
        let pages = if reads_pages { init::AUTO_INVAL_DATA } else { 0 };
        let agreed = greet(&mount.device, WANTED | pages | locks | acls | idmap)?;
        if agreed & idmap != idmap {
            let what = "-o idmap needs Linux 6.12 or later; mount without it";
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        if reads_pages {
            // Without, it is only slower.
            let _ = mount.point.read_ahead(BUFFER_BYTES);
        }
        mount.maps_shared = agreed & init::DIRECT_IO_ALLOW_MMAP != 0;
        let has_locks = agreed & LOCKS != 0;
        mount.has_locks = has_locks;
        mount.device.expires.store(agreed & init::HAS_EXPIRE_ONLY != 0, Ordering::Relaxed);
        let filesystem = filesystem(Replies(Arc::clone(&mount.device)));
        let pool = Arc::new(Pool::default());
        for index in 0..mount.device.intakes.len() {
            let device = Arc::clone(&mount.device);
            let filesystem = Arc::clone(&filesystem);
            let reader = Reader {
                device,
                filesystem,
                has_locks,
                landing: pool.take(),
                pool: Arc::clone(&pool),
            };
            let thread = std::thread::Builder::new()
                .name(format!("fuse-{index}"))
                .spawn(move || reader.run(index))?;
            mount.readers().push(thread);
        }
        Ok(mount)
    }

    fn readers(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether programs can map its files shared, as some databases must. Linux 6.6 and later let
    /// them; before, mmap(2) fails with ENODEV.
    #[must_use]
    pub fn maps_shared(&self) -> bool {
        self.maps_shared
    }

    /// Whether the connection was ended while something was mounted. Then the kernel still goes by
    /// what it was told, for as long as that holds.
    #[must_use]
    pub fn was_aborted(&self) -> bool {
        self.device.aborted.load(Ordering::Relaxed)
    }

    /// Whether locks of files by flock(2) and fcntl(2) are asked of it, and not the kernel's own.
    #[must_use]
    pub fn has_locks(&self) -> bool {
        self.has_locks
    }

    /// For who is to [wind it up](super::Spare::wind_up).
    #[must_use]
    pub fn connection(&self) -> Connection {
        Connection { fd: self.device.fd.as_raw_fd(), number: self.point.number() }
    }

    /// A way to answer requests.
    #[must_use]
    pub fn replies(&self) -> Replies {
        Replies(Arc::clone(&self.device))
    }

    /// Unmounts, unless something in it is in use: then EBUSY. Nothing happens if that was done
    /// before, by whomever.
    pub fn unmount(&self) -> io::Result<()> {
        self.point.detach(Detach::IfIdle)
    }

    /// Takes the mount from the tree. It goes on for those who use it, until the last has ended.
    pub fn detach(&self) -> io::Result<()> {
        self.point.detach(Detach::Lazily)
    }

    /// Ends the connection: all that is under way or comes later fails.
    pub fn abort(&self) -> io::Result<()> {
        self.point.abort()
    }

    /// Waits until the kernel has ended the connection: nobody uses the mount any more, or it was
    /// aborted. All that was looked up or open is forgotten.
    pub fn wait(&self) {
        let readers = std::mem::take(&mut *self.readers());
        for reader in readers {
            // A reader that panicked has been reported by the panic itself.
            let _ = reader.join();
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let aborted = self.abort();
        let detached = self.detach();
        // Without either, the readers end when somebody else unmounts: not to be waited for here.
        if aborted.is_ok() && detached.is_ok() {
            self.wait();
        }
    }
}

/// Agrees with the kernel on the protocol; the flags that both know.
fn greet(device: &Device, wanted: u64) -> io::Result<u64> {
    let mut message = vec![0; 2 * BUFFER_BYTES];
    let len = loop {
        match rustix::io::read(&device.fd, &mut message) {
            Err(Errno::INTR) => {}
            result => break result?,
        }
    };
    let unsupported = |what: &str| io::Error::new(io::ErrorKind::Unsupported, what.to_owned());
    let (header, body) = InHeader::read_from_prefix(&message[..len])
        .map_err(|_| unsupported("the kernel's first FUSE message is too short"))?;
    let answer = match header.opcode {
        opcode::INIT => agree(body, rustix::param::page_size(), wanted),
        _ => Err(OTHER_PROTOCOL),
    };
    let answer = answer.map_err(|what| {
        let _ = device.refuse(header.unique, Errno::PROTO);
        unsupported(what)
    })?;
    let copies =
        InitIn::read_from_prefix(body).is_ok_and(|(at, _)| at.minor < MINOR_WITHOUT_COPIES);
    device.writes_copies.store(copies, Ordering::Relaxed);
    match device.write_answer(header.unique, 0, &[IoSlice::new(answer.as_bytes())]) {
        Delivery::Done => Ok(u64::from(answer.flags) | u64::from(answer.flags2) << 32),
        Delivery::Gone => Err(unsupported("the kernel ended the connection")),
    }
}

/// What is answered to the kernel's offer, the body of its INIT, or why there is no agreement.
fn agree(offer: &[u8], page_bytes: usize, wanted: u64) -> Result<InitOut, &'static str> {
    let (offer, rest) = InitIn::read_from_prefix(offer).map_err(|_| OTHER_PROTOCOL)?;
    if offer.major != MAJOR {
        return Err(OTHER_PROTOCOL);
    }
    let mut offered = u64::from(offer.flags);
    // Kernels before Linux 5.17 know 32 flags, and send nothing behind them.
    if offered & init::INIT_EXT != 0
        && let Ok((flags2, _)) = u32::read_from_prefix(rest)
    {
        offered |= u64::from(flags2) << 32;
    }
    if offered & NEEDED != NEEDED {
        return Err("the kernel's FUSE is too old: Linux 5.11 or later is needed");
    }
    let agreed = offered & wanted;
    Ok(InitOut {
        major: MAJOR,
        minor: offer.minor.min(MINOR),
        max_readahead: offer.max_readahead,
        flags: agreed as u32,
        flags2: (agreed >> 32) as u32,
        max_background: BACKGROUND,
        congestion_threshold: CONGESTION,
        max_write: BUFFER_BYTES as u32,
        time_gran: 1,
        // The only bound on a read. Not all pages have 4 KiB.
        max_pages: (BUFFER_BYTES / page_bytes) as u16,
        ..InitOut::default()
    })
}

/// A thread that reads requests.
struct Reader<F> {
    device: Arc<Device>,
    filesystem: Arc<F>,
    /// Locks of files are the mount's.
    has_locks: bool,
    pool: Arc<Pool>,
    landing: Buffer,
}

impl<F: Filesystem> Reader<F> {
    fn run(mut self, index: usize) {
        let mut head = [0; HEAD_BYTES];
        let mut message = Vec::new();
        READS.set(true);
        self.device.intakes[index].begin();
        loop {
            let mut parts = [IoSliceMut::new(&mut head), IoSliceMut::new(&mut self.landing)];
            self.device.intakes[index].step();
            let read = readv(&self.device.fd, &mut parts);
            self.device.intakes[index].step();
            let len = match read {
                Ok(len) => len,
                // The request was interrupted before it was read, or this thread was.
                Err(Errno::NOENT | Errno::INTR | Errno::AGAIN) => continue,
                // Unmounted.
                Err(Errno::NODEV) => return,
                Err(_) => return self.device.aborted.store(true, Ordering::Relaxed),
            };
            let landed = len.saturating_sub(HEAD_BYTES);
            let Ok((header, body)) = InHeader::read_from_prefix(&head[..len.min(HEAD_BYTES)])
            else {
                continue;
            };
            let decoded = if header.opcode == opcode::WRITE {
                decode::decode(&header, body, landed)
            } else {
                message.clear();
                message.extend_from_slice(body);
                message.extend_from_slice(&self.landing[..landed]);
                decode::decode(&header, &message, 0)
            };
            self.on_message(&header, decoded);
        }
    }

    fn on_message(&mut self, header: &InHeader, message: Message) {
        match message {
            Message::Operation(op, memory, form) => {
                let tells = self.device.has_locked.load(Ordering::Relaxed);
                let form = if tells { form.closed_aloud() } else { form };
                self.device.in_flight().insert(header.unique, form);
                let lent = self.lend(memory);
                self.hand_over(header, op, lent);
            }
            Message::Close(ino, owner, op) => {
                if self.has_locks {
                    self.filesystem.handle_close(ino, owner);
                }
                self.device.in_flight().insert(header.unique, Form::Plain);
                self.hand_over(header, op, None);
            }
            Message::Lock(want, lock) => {
                self.device.has_locked.store(true, Ordering::Relaxed);
                self.device.in_flight().insert(header.unique, Form::Plain);
                self.filesystem.handle_lock(RequestId(header.unique), header.pid, want, &lock);
            }
            Message::Forget(forgets) => {
                for (ino, lookups) in forgets {
                    self.hand_over(header, Op::Forget { ino, lookups }, None);
                }
            }
            Message::Interrupt(unique) => {
                if !self.filesystem.handle_interrupt(RequestId(unique)) {
                    // Not heard of yet, or answered: the kernel knows which, and repeats it or not.
                    let _ = self.device.refuse(header.unique, Errno::AGAIN);
                }
            }
            Message::Destroy => {
                let _ = self.device.write_answer(header.unique, 0, &[]);
            }
            Message::Refused(errno) => {
                let _ = self.device.refuse(header.unique, errno);
            }
        }
    }

    fn lend(&mut self, memory: Memory) -> Option<Lent<Buffer>> {
        match memory {
            Memory::None => None,
            Memory::Room(size) => Some(Lent { buf: Buffer::new(size), len: 0 }),
            Memory::Payload(buf) => {
                let len = buf.len();
                Some(Lent { buf, len })
            }
            Memory::Landed(len) if len <= COPIED_BYTES_MAX => {
                Some(Lent { buf: Buffer::copy(&self.landing[..len]), len })
            }
            Memory::Landed(len) => {
                let fresh = self.pool.take();
                Some(Lent { buf: std::mem::replace(&mut self.landing, fresh), len })
            }
        }
    }

    fn hand_over(&self, header: &InHeader, op: Op, lent: Option<Lent<Buffer>>) {
        let now = clock_gettime(ClockId::Realtime);
        let now = Time { sec: now.tv_sec, nsec: now.tv_nsec as u32 };
        let caller = identify(header, &op);
        let request = Request { caller, now, op, lent };
        self.filesystem.handle_request(RequestId(header.unique), request);
    }
}

#[cfg(test)]
mod tests {
    use super::{InitOut, MAJOR, NEEDED, WANTED, agree, init};
    use zerocopy::IntoBytes;

    /// What is answered to a kernel that sends these numbers behind the protocol's.
    fn answer(numbers: &[u32], page_bytes: usize) -> Result<InitOut, &'static str> {
        agree([&[MAJOR, 34][..], numbers].concat().as_bytes(), page_bytes, WANTED)
    }

    #[test]
    fn a_kernel_is_answered_with_as_many_flags_as_it_knows() {
        let (readahead, old) = (128 << 10, NEEDED as u32 | 1);
        let agreed = answer(&[readahead, old], 4096).unwrap();
        assert_eq!((agreed.minor, agreed.max_readahead), (34, readahead));
        assert_eq!((agreed.flags, agreed.flags2), (old, 0), "Linux 5.11 to 5.16");

        let new = old | init::INIT_EXT as u32;
        let known = ((init::DIRECT_IO_ALLOW_MMAP | init::HAS_EXPIRE_ONLY) >> 32) as u32;
        let mut numbers = vec![readahead, new, u32::MAX];
        numbers.extend([0; 11]);
        let agreed = answer(&numbers, 4096).unwrap();
        assert_eq!((agreed.flags, agreed.flags2), (new, known), "Linux 5.17 and later");
        numbers[1] = old;
        assert_eq!(answer(&numbers, 4096).unwrap().flags2, 0, "these are no flags");

        assert!(answer(&[readahead, 1], 4096).is_err_and(|why| why.contains("too old")));
        assert!(answer(&[readahead], 4096).is_err());
    }

    #[test]
    fn a_request_fits_into_a_buffer_whatever_a_page_is() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            let agreed = answer(&[0, NEEDED as u32], page_bytes).unwrap();
            assert_eq!(usize::from(agreed.max_pages) * page_bytes, 1 << 20);
        }
    }
}
