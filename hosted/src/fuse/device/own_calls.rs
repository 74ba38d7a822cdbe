//! The daemon's system calls on the files of its own mount, by which it sets their attributes in
//! the kernel, reads them back, waits for their write-back, and moves directories. No notification
//! can do these.
//!
//! The daemon needs the privileges of root to reach a file by its number.
//!
//! # Invariants
//!
//! * A call runs on a thread without the process's descriptors, so SIGKILL ends its wait for a
//!   reply.
//! * That thread has dropped its copy of the mount when the call returns. So no idle thread keeps
//!   an unmount from ending.
//! * The requests of such a call are recognised by their thread.

use super::{Device, Replies};
use crate::fuse::mounting::{OwnFile, OwnMount, shed_descriptors, working_directories};
use crate::fuse::wire::{AttrOut, GetattrOut, InHeader, opcode};
use crate::sync::locked;
use crate::sys::blocking_pool::BlockingPool;
use crate::sys::threads::processor_time;
use outrider_core::client::op::Attr;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use rustix::fs::FileType;
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use zerocopy::IntoBytes;

/// The attributes by which the kernel checks permissions, and ends reads and mappings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Values {
    /// The size in bytes.
    pub size: u64,
    /// The permissions, the owner and the group.
    pub access: (u16, u32, u32),
}

impl From<&Attr> for Values {
    fn from(attr: &Attr) -> Values {
        Values { size: attr.size, access: (attr.permissions, attr.uid, attr.gid) }
    }
}

/// What the kernel has cached of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CachedAttributes {
    /// Its size, mode and owner.
    pub values: Values,
    /// The time of its last change.
    pub ctime: Time,
}

/// A call of the daemon that sends requests for a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnCall {
    /// [`Replies::refresh_attributes`].
    Refresh,
    /// [`Replies::seek_end`].
    Seek,
    /// [`Replies::await_write_backs`].
    Flush,
    /// [`Replies::drop_name_of`].
    Parent,
}

/// The threads for those calls.
#[derive(Debug, Default)]
pub(super) struct OwnCalls {
    pool: OnceLock<Option<BlockingPool>>,
    threads: Mutex<BTreeMap<u32, OwnCall>>,
    /// The length of `threads`, so that other requests take no lock.
    count: AtomicUsize,
}

impl OwnCalls {
    /// The call that this thread is in.
    pub(super) fn of(&self, thread: u32) -> Option<OwnCall> {
        if self.count.load(SeqCst) == 0 {
            return None;
        }
        locked(&self.threads).get(&thread).copied()
    }

    /// Runs `act`, and meanwhile takes the requests of the calling thread for those of this call.
    fn as_call<R>(&self, call: OwnCall, act: impl FnOnce() -> R) -> R {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        locked(&self.threads).insert(thread, call);
        self.count.fetch_add(1, SeqCst);

        let result = act();

        self.count.fetch_sub(1, SeqCst);
        locked(&self.threads).remove(&thread);
        result
    }
}

impl Device {
    /// Answers the GETATTR by which the kernel checks the permission to leave a removed directory
    /// through `..`, which the client would fail. Returns whether the request is one.
    pub(super) fn lets_own_call_leave(&self, header: &InHeader) -> bool {
        if header.opcode != opcode::GETATTR
            || self.own_calls.of(header.pid) != Some(OwnCall::Parent)
        {
            return false;
        }

        // It has no TTL, and grants nothing without the privileges of root.
        let mode = FileType::Directory.as_raw_mode();
        let attr = AttrOut { ino: header.nodeid, mode, ..AttrOut::default() };
        let reply = GetattrOut { attr, ..GetattrOut::default() };
        let _ = self.write_reply(header.unique, 0, &[IoSlice::new(reply.as_bytes())]);
        true
    }
}

impl Replies {
    /// Whether the daemon has the privileges for these calls.
    #[must_use]
    pub fn may_call_own_files() -> bool {
        OwnMount::is_permitted()
    }

    /// The daemon's call that this thread is in.
    #[must_use]
    pub fn own_call(&self, thread: u32) -> Option<OwnCall> {
        self.0.own_calls.of(thread)
    }

    /// The attributes that the kernel has for a file. That sends no request for the file.
    #[must_use]
    pub fn cached_attributes(&self, ino: Ino) -> Option<CachedAttributes> {
        self.visit(move |_, mount| mount.cached_attributes(ino))
    }

    /// Makes the kernel ask for a file's attributes, `unless` it has these values. Returns those
    /// that it has afterwards.
    #[must_use]
    pub fn refresh_attributes(&self, ino: Ino, unless: Option<Values>) -> Option<CachedAttributes> {
        self.visit(move |device, mount| {
            let cached = mount.cached_attributes(ino)?;
            if Some(cached.values) == unless {
                return Ok(cached);
            }

            // The mount fails that request if the kernel may not have new attributes yet.
            let _ = device.own_calls.as_call(OwnCall::Refresh, || mount.refresh_attributes(ino));
            mount.cached_attributes(ino)
        })
    }

    /// Asks for a file's attributes as any program would, so that the kernel has them afterwards.
    pub fn stat(&self, ino: Ino) {
        self.visit(move |_, mount| mount.refresh_attributes(ino));
    }

    /// Opens a file, and seeks to its end.
    pub fn seek_end(&self, ino: Ino) {
        self.visit(move |device, mount| {
            // The mount fails the seek's request when it no longer needs the inode lock.
            let seek = || mount.open_file(ino).map(|file| drop(file.seek_end()));
            device.own_calls.as_call(OwnCall::Seek, seek)
        });
    }

    /// Waits until all write-backs that the kernel has begun for a file have ended, by opening and
    /// closing it. That takes its inode lock, and consumes the error of a failed one, which it
    /// returns. `None` if the file cannot be opened.
    #[must_use]
    pub fn await_write_backs(&self, ino: Ino) -> Option<io::Result<()>> {
        self.visit(move |device, mount| {
            let flush = || device.write_backs.open_file(mount, ino).map(OwnFile::close);
            device.own_calls.as_call(OwnCall::Flush, flush)
        })
    }

    /// Makes the kernel look these names up, from the root down. Returns whether that finds `dir`.
    #[must_use]
    pub fn look_up(&self, names: Vec<Box<[u8]>>, dir: Ino) -> bool {
        self.visit(move |_, mount| mount.look_up(&names)) == Some(dir)
    }

    /// Makes the kernel drop the name of a directory that was removed. Returns whether it could.
    #[must_use]
    pub fn drop_name_of(&self, dir: Ino) -> bool {
        let place = self.visit(move |device, mount| {
            device.own_calls.as_call(OwnCall::Parent, || mount.cached_place(dir))
        });
        place.is_some_and(|(parent, name)| self.notifier().drop_entry(parent, &name).is_ok())
    }

    /// The directories of this mount in which processes work, and the processor time that it has
    /// taken to find them.
    #[must_use]
    pub fn working_directories(&self) -> (BTreeSet<Ino>, Duration) {
        let find =
            |device: &Device| Ok(processor_time(|| working_directories(&device.scope.device)));
        self.isolated(find).unwrap_or_default()
    }

    /// Makes calls on the mount in another thread, and waits for that. `None` if they fail.
    fn visit<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Device, &OwnMount) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        self.isolated(|device| call(device, &OwnMount::enter(&device.scope.device)?))
    }

    /// Runs a call in a thread without the process's descriptors, and waits for that.
    fn isolated<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Device) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let pool = self.0.own_calls.pool.get_or_init(|| BlockingPool::new("own-call").ok());
        let pool = pool.as_ref()?;
        let device = Arc::clone(&self.0);
        let (sender, receiver) = sync_channel(1);

        let result = self.0.superblock.own_call(|| {
            pool.run(move || {
                isolate_thread();
                let result = call(&device);
                // The last reference closes descriptors, which this thread does not have.
                drop(device);
                let _ = sender.send(result);
            });
            receiver.recv().ok()
        });
        let log = |error: &io::Error| tracing::debug!(target: "lock", %error, "an own call fails");
        result?.inspect_err(log).ok()
    }
}

/// Sheds the descriptors of the calling thread, at its first call.
fn isolate_thread() {
    thread_local! {
        static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
    }

    // The thread lasts. Its copy of a pipe would outlive the daemon's detaching from that.
    if !IS_ISOLATED.replace(true)
        && shed_descriptors()
        && let Ok(null) = File::options().read(true).write(true).open("/dev/null")
    {
        let _ = dup2_stdin(&null).and(dup2_stdout(&null)).and(dup2_stderr(&null));
    }
}
