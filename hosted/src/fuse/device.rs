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

use super::atime::Relatime;
use super::buffer::{BUFFER_BYTES, Pool};
use super::decode::{self, Caching, Form};
use super::encode;
use super::mounting::{self, Detach, MountPoint, Options};
use super::reader_token::Intake;
use super::wire::{OutHeader, init};
use super::{Connection, Filesystem};
use negotiate::{LOCKS, WANTED, greet};
use outrider_core::client::op::{OpError, Reply, RequestId, Valid};
use outrider_core::lock::client::kernel_cache::BRIEF;
use reader::Reader;
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::io::{Errno, ioctl_fionbio, writev};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use superblock::Superblock;
use zerocopy::IntoBytes;

mod negotiate;
mod reader;
mod superblock;

pub use superblock::{PendingReply, SuperblockHandler};

/// Threads that read requests by turns.
const READERS: usize = 4;

/// The kernel's device, and the requests under way.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) fd: OwnedFd,
    in_flight: Mutex<BTreeMap<u64, Form>>,
    /// The kernel can be told that a name has expired.
    pub(super) expires: AtomicBool,
    caching: Caching,
    caches_mutable_files: bool,
    /// The connection was ended while something was mounted.
    aborted: AtomicBool,
    /// The kernel writes copies of pages back, and drops the pages without waiting for that.
    writes_copies: AtomicBool,
    intake: Intake,
    /// Some program has asked for a lock by fcntl(2), which ends when its process closes the file.
    /// Before that the kernel need not tell of readers that close theirs.
    has_locked: AtomicBool,
    /// Present if reads update access times.
    relatime: Option<Relatime>,
    superblock: Superblock,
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

    /// [`Options::caches_mutable_files`].
    #[must_use]
    pub fn caches_mutable_files(&self) -> bool {
        self.0.caches_mutable_files
    }

    /// Says, before its answer, what the file that a request opens does with pages. Else it
    /// [drops](Caching::Drops) them.
    pub fn open_with(&self, id: RequestId, with: Caching) {
        if let Some(Form::File { caching, .. }) = self.0.in_flight().get_mut(&id.0) {
            *caching = with;
        }
    }

    /// Whether it reads or opens with O_DIRECT.
    #[must_use]
    pub fn is_direct(&self, id: RequestId) -> bool {
        matches!(
            self.0.in_flight().get(&id.0),
            Some(Form::Direct | Form::File { direct: true, .. })
        )
    }

    /// Whether it is an ioctl, whose answer has no attributes.
    #[must_use]
    pub fn is_ioctl(&self, id: RequestId) -> bool {
        matches!(self.0.in_flight().get(&id.0), Some(Form::Ioctl(_)))
    }

    /// Answers a read with the data: fewer bytes than were asked for mean the end of the file.
    pub fn reply_data(&self, id: RequestId, data: &[IoSlice<'_>]) -> Delivery {
        if self.0.in_flight().remove(&id.0).is_none() {
            return Delivery::Gone;
        }
        // The answer to an asynchronous read locks the pages that it has filled, which may be
        // waiting to be written here.
        self.0.intake.lay_down();
        self.0.write_answer(id.0, 0, data)
    }

    /// Has another thread read the requests that come, if this one does, and another can. Says
    /// whether it may wait for a device then.
    #[must_use]
    pub fn step_aside(&self) -> bool {
        self.0.intake.step_aside(&self.0.fd)
    }

    /// Whether pages that were dropped may still be on their way here, to be written.
    #[must_use]
    pub fn writes_copies(&self) -> bool {
        self.0.writes_copies.load(Ordering::Relaxed)
    }

    /// Waits until the file system has what the kernel has asked so far. Not for threads that read
    /// requests.
    pub fn catch_up(&self) {
        self.0.intake.catch_up(&self.0.fd);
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
        let intake = Intake::new(READERS)?;
        let relatime = Relatime::new(options)?;
        let (fd, point) = mounting::attach(at, options)?;
        let device = Arc::new(Device {
            fd,
            in_flight: Mutex::default(),
            expires: AtomicBool::new(false),
            caching: options.caching,
            caches_mutable_files: options.caches_mutable_files,
            aborted: AtomicBool::new(false),
            writes_copies: AtomicBool::new(false),
            intake,
            has_locked: AtomicBool::new(false),
            relatime: relatime.map(|relatime| relatime.of(point.device())),
            superblock: Superblock::default(),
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
        ioctl_fionbio(&mount.device.fd, true)?;
        for index in 0..READERS {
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
                .spawn(move || reader.run())?;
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

    /// The mount's `major:minor`.
    #[must_use]
    pub fn device_number(&self) -> &str {
        self.point.device()
    }

    /// Why the mount is of type `fuse` although [`Options::fuseblk`] prefers `fuseblk`.
    #[must_use]
    pub fn fallback_reason(&self) -> Option<&str> {
        self.point.fallback_reason()
    }

    /// Whether sync(2) and syncfs(2) reach this mount. No INIT flag says so, and distributions
    /// backport features, so this makes the kernel sync the mount once and looks for the request.
    #[must_use]
    pub fn receives_syncfs(&self) -> bool {
        let superblock = &self.device.superblock;
        // If the call is refused, no request arrives, and the answer is the safe one.
        let _ = superblock.own_call(|| self.point.sync());
        superblock.has_synced.load(Ordering::SeqCst)
    }

    /// Whether DESTROY has arrived: the file system is mounted nowhere any more.
    #[must_use]
    pub fn is_destroyed(&self) -> bool {
        self.device.superblock.is_destroyed.load(Ordering::SeqCst)
    }

    /// Unmounts, or fails with EBUSY if the mount is in use. Does nothing if it is already gone.
    pub fn unmount(&self) -> io::Result<()> {
        self.take_away(|| self.point.detach(Detach::IfIdle))
    }

    /// Unmounts lazily: the mount lives on until its last user is done.
    pub fn detach(&self) -> io::Result<()> {
        self.take_away(|| self.point.detach(Detach::Lazily))
    }

    /// Aborts the connection: all requests in flight, and all later ones, fail.
    pub fn abort(&self) -> io::Result<()> {
        self.take_away(|| self.point.abort())
    }

    fn take_away(&self, call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // After DESTROY the path and the device number may belong to another mount.
        if self.is_destroyed() { Ok(()) } else { self.device.superblock.own_call(call) }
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
