//! The FUSE connection: reader threads, replies by request id, and the mount's lifecycle.
//!
//! ```text
//!   attach -> INIT -> readers run -- the kernel ends the connection --> readers exit
//!                                        (unmount or abort)
//! ```
//!
//! # Invariants
//!
//! * A request is in `Device::in_flight` from before the file system receives it until its reply,
//!   so it gets at most one reply.
//! * An interrupt for a request that the file system does not know is answered with EAGAIN.

use super::atime::Relatime;
use super::buffer::{BUFFER_BYTES, Pool};
use super::calls::Scope;
use super::copy::CopyTargets;
use super::decode::{self, Caching, ReplyFormat};
use super::encode;
use super::mount_table_flag::TableFlag;
use super::mounting::{self, Detach, MountPoint, Options, Staging};
use super::reader_token::ReaderToken;
use super::wire::{OutHeader, init};
use super::{Connection, Filesystem};
use crate::sync::locked;
use negotiate::{LOCKS, WANTED, negotiate_init};
use outrider_core::client::op::{OpError, Reply, ReplyTtl, RequestId};
use outrider_core::lock::client::kernel_cache::BRIEF;
use own_calls::OwnCalls;
use reader::Reader;
use reader_pause::ReaderPause;
use rustix::fd::{AsRawFd, OwnedFd};
use rustix::io::{Errno, ioctl_fionbio, writev};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use superblock::Superblock;
use sync_page::SyncPage;
use write_back::WriteBacks;
use zerocopy::IntoBytes;

mod clone;
mod details;
mod negotiate;
mod own_calls;
mod reader;
mod reader_pause;
mod reload;
mod superblock;
mod sync_page;
mod write_back;

pub use details::Details;
pub use own_calls::{CachedAttributes, OwnCall, Values};
pub use reader::wall_clock;
pub use superblock::{PendingReply, SuperblockHandler};
pub use sync_page::{FORWARDS_SYNC, keep_sync_page};

/// Number of reader threads. One reads at a time.
const READERS: usize = 4;
/// A reply body up to this size is copied behind its header, because the kernel pins each part of a
/// message separately. Entries and attributes fit.
const JOINED_BYTES_MAX: usize = 304;
/// The environment variable that makes a debug build ignore [`init::HAS_RESEND`].
const NO_RESEND: &str = "OUTRIDER_TEST_NO_RESEND";

/// `/dev/fuse`, and the requests in flight.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) fd: OwnedFd,
    in_flight: Mutex<BTreeMap<u64, ReplyFormat>>,
    /// The kernel supports expire-only invalidation of entries.
    pub(super) can_expire: AtomicBool,
    caching: Caching,
    caches_mutable_files: bool,
    is_closed: bool,
    numbering: encode::Numbering,
    /// The connection was aborted while the file system was mounted.
    aborted: AtomicBool,
    /// The kernel writes back copies of pages, and can drop the originals before that completes.
    writes_back_copies: AtomicBool,
    has_cluster_locks: bool,
    token: ReaderToken,
    reader_pause: ReaderPause,
    /// A program has requested an fcntl(2) lock, which any close by its process releases. Until
    /// then, closing a read-only descriptor needs no FLUSH.
    has_locked: AtomicBool,
    /// Present if reads update access times.
    relatime: Option<Relatime>,
    is_writable: TableFlag,
    superblock: Superblock,
    sync_page: Option<Arc<SyncPage>>,
    copy_targets: CopyTargets,
    scope: Scope,
    write_backs: WriteBacks,
    own_calls: OwnCalls,
}

/// The outcome of writing a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Delivery {
    /// The kernel has received it.
    Done,
    /// The connection has ended, or the request already had a reply. The kernel does not know of
    /// the lookup count or open handle in this one.
    Gone,
}

impl Device {
    pub(super) fn write(&self, parts: &[IoSlice<'_>]) -> rustix::io::Result<()> {
        // The kernel accepts a message whole or not at all.
        writev(&self.fd, parts).map(|_| ())
    }

    fn in_flight(&self) -> MutexGuard<'_, BTreeMap<u64, ReplyFormat>> {
        locked(&self.in_flight)
    }

    fn write_reply(&self, unique: u64, error: i32, body: &[IoSlice<'_>]) -> Delivery {
        let bytes: usize = body.iter().map(|part| part.len()).sum();
        let len = (size_of::<OutHeader>() + bytes) as u32;
        let header = OutHeader { len, error, unique };
        self.token.release_for_reply(unique);
        let written = if bytes <= JOINED_BYTES_MAX {
            let (mut message, mut end) = ([0; size_of::<OutHeader>() + JOINED_BYTES_MAX], 0);
            for part in [IoSlice::new(header.as_bytes())].iter().chain(body) {
                message[end..end + part.len()].copy_from_slice(part);
                end += part.len();
            }
            rustix::io::write(&self.fd, &message[..end]).map(drop)
        } else {
            self.write(&[&[IoSlice::new(header.as_bytes())], body].concat())
        };
        match written {
            Ok(()) => Delivery::Done,
            Err(_) => Delivery::Gone,
        }
    }

    fn refuse(&self, unique: u64, errno: Errno) -> Delivery {
        self.write_reply(unique, -errno.raw_os_error(), &[])
    }
}

/// A handle for replying to requests from any thread.
#[derive(Debug, Clone)]
pub struct Replies(pub(super) Arc<Device>);

impl Replies {
    /// Whether the file system is writable, which a remount changes.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.0.is_writable.is_set(&self.0.scope.device)
    }

    /// Replies with an operation's result and the contents of its buffer. Attributes get the
    /// [shortest TTL](BRIEF).
    pub fn reply(
        &self,
        id: RequestId,
        result: Result<Reply, OpError>,
        op_buffer: &[u8],
    ) -> Delivery {
        self.reply_with_ttl(
            id,
            result,
            op_buffer,
            &ReplyTtl { attributes: BRIEF, ..ReplyTtl::default() },
        )
    }

    /// Like [`reply`](Self::reply), with explicit TTLs. `NotFound` with an entry TTL becomes a
    /// negative entry, which is valid only as the reply to a LOOKUP.
    pub fn reply_with_ttl(
        &self,
        id: RequestId,
        result: Result<Reply, OpError>,
        op_buffer: &[u8],
        ttl: &ReplyTtl,
    ) -> Delivery {
        let _busy = self.0.reader_pause.busy();
        let Some(format) = self.0.in_flight().remove(&id.0) else { return Delivery::Gone };
        if let ReplyFormat::File { takes_copies: true, .. } = format
            && let Ok(Reply::Opened(handle) | Reply::Created(_, handle)) = result
        {
            self.0.copy_targets.add(handle);
        }

        let (mut result, mut ttl) = (result, *ttl);
        let rest = self.0.write_backs.prepare_reply(id, &mut result, &mut ttl);

        let mut body = Vec::new();
        match result {
            Err(OpError::NotFound) if !ttl.names.is_zero() => {
                encode::negative_entry(&ttl, &mut body);
            }
            Err(_) if let ReplyFormat::Refused(errno) = format => {
                return self.0.refuse(id.0, errno);
            }
            Err(error) => return self.0.refuse(id.0, decode::errno(error)),
            Ok(reply) => {
                encode::encode(&reply, format, op_buffer, &ttl, self.0.numbering, &mut body);
            }
        }

        match rest {
            Some(rest) => self.reply_after(rest, id, body),
            None => self.0.write_reply(id.0, 0, &[IoSlice::new(&body)]),
        }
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

    /// Sets the page cache use of the file that a request opens. Call it before the reply. The
    /// default [drops](Caching::DropAndBypass) cached pages. For the empty reply at the end of a
    /// listing, [`Caching::Bypass`] leaves the cached listing incomplete.
    pub fn set_open_caching(&self, id: RequestId, with: Caching) {
        match self.0.in_flight().get_mut(&id.0) {
            Some(ReplyFormat::File { caching, .. } | ReplyFormat::Dir(caching)) => *caching = with,
            Some(format @ ReplyFormat::Entries { .. }) if with == Caching::Bypass => {
                *format = ReplyFormat::UncachedEnd;
            }
            Some(_) | None => {}
        }
    }

    /// Whether file locks apply to all hosts.
    #[must_use]
    pub fn has_cluster_locks(&self) -> bool {
        self.0.has_cluster_locks
    }

    /// Whether the mount shows the live tree, and not a snapshot.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.0.numbering == super::Numbering::default()
    }

    /// Records that a write is an append, which the kernel takes to begin at this offset, or that
    /// it is none.
    pub fn set_append_at(&self, id: RequestId, at: Option<u64>) {
        let direct = self.is_direct(id);
        if let Some(format) = self.0.in_flight().get_mut(&id.0) {
            *format = match at {
                Some(at) => ReplyFormat::Append { at, direct },
                None if direct => ReplyFormat::Direct,
                None => ReplyFormat::Plain,
            };
        }
    }

    /// Sets the error with which a request is about to fail.
    pub fn set_errno(&self, id: RequestId, errno: Errno) {
        if let Some(format) = self.0.in_flight().get_mut(&id.0) {
            *format = ReplyFormat::Refused(errno);
        }
    }

    /// Replies to a read. Fewer bytes than requested mean EOF.
    pub fn reply_data(&self, id: RequestId, data: &[IoSlice<'_>]) -> Delivery {
        let _busy = self.0.reader_pause.busy();
        if self.0.in_flight().remove(&id.0).is_none() {
            return Delivery::Gone;
        }
        // The reply to an asynchronous read locks the destination pages, which may be waiting for
        // write-back to this mount.
        self.0.token.release();
        self.0.write_reply(id.0, 0, data)
    }

    /// Hands the reader token to another thread, if the calling thread is a reader and another is
    /// available. Returns whether the caller may now block on the device.
    #[must_use]
    pub fn hand_off(&self) -> bool {
        self.0.token.hand_off(&self.0.fd)
    }

    /// Whether write-backs can still arrive for pages that the kernel has already dropped.
    #[must_use]
    pub fn writes_back_copies(&self) -> bool {
        self.0.writes_back_copies.load(Ordering::Relaxed)
    }

    /// Waits until the file system has received all requests that the kernel has queued so far.
    /// Must not be called on a reader thread.
    pub fn drain_requests(&self) {
        self.0.token.drain_requests(&self.0.fd);
    }

    /// The number of requests without a reply.
    #[must_use]
    pub fn count_in_flight(&self) -> usize {
        self.0.in_flight().len()
    }
}

/// A mounted file system. Dropping it aborts the connection and unmounts, even if it is in use.
#[derive(Debug)]
pub struct Mount {
    pub(super) device: Arc<Device>,
    point: MountPoint,
    /// The negotiated flags.
    flags: u64,
    /// The connection's first open file, if requests are read from [another](clone).
    anchor: Option<OwnedFd>,
    readers: Mutex<Vec<JoinHandle<()>>>,
}

impl Mount {
    /// Mounts at an existing directory. `filesystem` builds the file system from its reply handle.
    pub fn new<F: Filesystem>(
        at: &Path,
        options: &Options,
        filesystem: impl FnOnce(Replies) -> Arc<F>,
    ) -> io::Result<Mount> {
        let Some(subdir) = &options.subdir else { return Mount::whole(at, options, filesystem) };
        let (target, staging) = (mounting::mount_point(at)?, Staging::new()?);
        let mut mount = Mount::whole(&staging.mount_point(), options, filesystem)?;
        mount.point.move_to(&mount.device.fd, subdir, target)?;
        Ok(mount)
    }

    /// Mounts the root of the volume.
    fn whole<F: Filesystem>(
        at: &Path,
        options: &Options,
        filesystem: impl FnOnce(Replies) -> Arc<F>,
    ) -> io::Result<Mount> {
        let relatime = Relatime::new(options)?;
        let (sync_page, page_file) = SyncPage::if_needed(options).unzip();
        let (fd, point) = mounting::attach(at, options, page_file)?;
        let sync_page = sync_page.filter(|_| point.fallback_reason().is_none());
        let mut mount = Mount::assemble(fd, point, sync_page, options, relatime)?;

        let locks = if options.file_locks { LOCKS } else { 0 };
        let idmap = if options.idmap { init::ALLOW_IDMAP } else { 0 };
        let reads_pages = options.caching == Caching::ReadThrough;
        let pages = if reads_pages { init::AUTO_INVAL_DATA } else { 0 };
        let wanted = WANTED | init::POSIX_ACL | pages | locks | idmap;
        let agreed = negotiate_init(&mount.device, wanted)?;
        if agreed & idmap != idmap {
            let what = "-o idmap needs Linux 6.12 or later; mount without it";
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        if reads_pages {
            // A failure only makes reads slower.
            let _ = mount.point.set_readahead(BUFFER_BYTES);
        }
        // Tests run as on a kernel before Linux 6.9.
        let hides_resend = cfg!(debug_assertions) && std::env::var_os(NO_RESEND).is_some();
        let flags = if hides_resend { agreed & !init::HAS_RESEND } else { agreed };
        mount.start(flags, options, filesystem).map(|()| mount)
    }

    /// A mount without readers. If that fails, it is unmounted.
    fn assemble(
        fd: OwnedFd,
        point: MountPoint,
        sync_page: Option<Arc<SyncPage>>,
        options: &Options,
        relatime: Option<Relatime>,
    ) -> io::Result<Mount> {
        let parts = ReaderToken::new(READERS)
            .and_then(|token| Ok((token, TableFlag::new(|mount| mount.is_writable)?)));
        let (token, is_writable) = parts.inspect_err(|_| {
            let _ = point.abort(&fd).and(point.detach(Some(&fd), Detach::Lazily));
        })?;
        let device = Arc::new(Device {
            fd,
            in_flight: Mutex::default(),
            can_expire: AtomicBool::new(false),
            caching: options.caching,
            caches_mutable_files: options.caches_mutable_files,
            is_closed: options.is_closed,
            has_cluster_locks: options.file_locks,
            numbering: options.numbering,
            aborted: AtomicBool::new(false),
            writes_back_copies: AtomicBool::new(false),
            token,
            reader_pause: ReaderPause::default(),
            has_locked: AtomicBool::new(false),
            relatime: relatime.map(|relatime| relatime.with_device(point.device())),
            is_writable,
            superblock: Superblock::default(),
            sync_page,
            copy_targets: CopyTargets::default(),
            scope: Scope { device: point.device().to_owned(), is_subdir: options.subdir.is_some() },
            write_backs: WriteBacks::default(),
            own_calls: OwnCalls::default(),
        });
        Ok(Mount { device, point, flags: 0, anchor: None, readers: Mutex::default() })
    }

    /// Builds the file system, and starts the readers. `flags` are the negotiated ones.
    fn start<F: Filesystem>(
        &mut self,
        flags: u64,
        options: &Options,
        filesystem: impl FnOnce(Replies) -> Arc<F>,
    ) -> io::Result<()> {
        self.flags = flags;
        if options.is_restartable {
            self.prepare_for_crash();
        }
        let has_locks = self.has_locks();
        self.device.can_expire.store(flags & init::HAS_EXPIRE_ONLY != 0, Ordering::Relaxed);
        let filesystem = filesystem(Replies(Arc::clone(&self.device)));
        if let Some(page) = &self.device.sync_page {
            page.attach(&self.device);
        }

        let pool = Arc::new(Pool::default());
        ioctl_fionbio(&self.device.fd, true)?;
        for index in 0..READERS {
            let device = Arc::clone(&self.device);
            let filesystem = Arc::clone(&filesystem);
            let reader = Reader {
                device,
                filesystem,
                has_locks,
                receive_buffer: pool.take(),
                pool: Arc::clone(&pool),
            };
            let thread = std::thread::Builder::new()
                .name(format!("fuse-{index}"))
                .spawn(move || reader.run())?;
            self.readers().push(thread);
        }
        Ok(())
    }

    fn readers(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        locked(&self.readers)
    }

    /// Whether shared mappings work, which some databases need. Before Linux 6.6, mmap(2) fails
    /// with ENODEV.
    #[must_use]
    pub fn maps_shared(&self) -> bool {
        self.flags & init::DIRECT_IO_ALLOW_MMAP != 0
    }

    /// Whether the connection was aborted while the file system was mounted. The kernel then keeps
    /// using its caches until their TTLs expire.
    #[must_use]
    pub fn was_aborted(&self) -> bool {
        self.device.aborted.load(Ordering::Relaxed)
    }

    /// Whether flock(2) and fcntl(2) locks reach this mount instead of being local to the kernel.
    #[must_use]
    pub fn has_locks(&self) -> bool {
        self.flags & LOCKS != 0
    }

    /// Identifies the connection to a process that may have to [shut it
    /// down](super::SpareConnection::shut_down).
    #[must_use]
    pub fn connection(&self) -> Connection {
        let fd = self.anchor.as_ref().unwrap_or(&self.device.fd).as_raw_fd();
        Connection { fd, number: self.point.number() }
    }

    /// A handle for replying to requests.
    #[must_use]
    pub fn replies(&self) -> Replies {
        Replies(Arc::clone(&self.device))
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.point.path()
    }

    /// The mount's `major:minor`.
    #[must_use]
    pub fn device_number(&self) -> &str {
        self.point.device()
    }

    /// Whether sync(2) and syncfs(2) reach this mount. No INIT flag indicates that, and
    /// distributions backport features, so this makes the kernel sync the mount once and checks for
    /// the request.
    #[must_use]
    pub fn receives_syncfs(&self) -> bool {
        let superblock = &self.device.superblock;
        // If the call is refused, no request arrives, and the answer is the safe one.
        let _ = superblock.own_call(|| self.point.sync());
        superblock.has_synced.load(Ordering::SeqCst)
    }

    /// Makes sync(2) and syncfs(2) wait for a new mount that does not [receive
    /// them](Self::receives_syncfs), by its sync page.
    ///
    /// # Errors
    ///
    /// If the mount has no page, or its loop device cannot be written.
    pub fn use_sync_page(&self) -> io::Result<()> {
        let why = match (&self.device.sync_page, self.point.fallback_reason()) {
            (Some(page), _) => return page.start_writer(self.point.device()),
            (None, Some(reason)) => reason,
            (None, None) => "the kernel does not forward them",
        };
        Err(io::Error::other(why))
    }

    /// Whether DESTROY has arrived: the file system is no longer mounted anywhere.
    #[must_use]
    pub fn is_destroyed(&self) -> bool {
        self.device.superblock.is_destroyed.load(Ordering::SeqCst)
    }

    /// Unmounts, or fails with EBUSY if the mount is in use. Does nothing if it is already gone.
    pub fn unmount(&self) -> io::Result<()> {
        self.unless_destroyed(|| self.point.detach(Some(&self.device.fd), Detach::IfIdle))
    }

    /// Unmounts lazily: the mount lives on until its last user is done.
    pub fn detach(&self) -> io::Result<()> {
        self.unless_destroyed(|| self.point.detach(Some(&self.device.fd), Detach::Lazily))
    }

    /// Aborts the connection: all requests in flight, and all later ones, fail.
    pub fn abort(&self) -> io::Result<()> {
        self.unless_destroyed(|| self.point.abort(&self.device.fd))
    }

    fn unless_destroyed(&self, call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // After DESTROY the path and the device number may belong to another mount.
        if self.is_destroyed() { Ok(()) } else { self.device.superblock.own_call(call) }
    }

    /// Waits until the kernel has ended the connection, after the last use of the mount or an
    /// abort. All lookup counts and open handles are then void.
    pub fn wait(&self) {
        let readers = std::mem::take(&mut *self.readers());
        for reader in readers {
            // The panic hook has already reported a reader's panic.
            let _ = reader.join();
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let aborted = self.abort();
        let detached = self.detach();
        // If either failed, the readers exit only when another process unmounts.
        if aborted.is_ok() && detached.is_ok() {
            self.wait();
        }
    }
}
