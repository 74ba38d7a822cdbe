//! The state that is kept for a request from its arrival until its reply.

use super::copying::Copying;
use super::failed_writes::write_handle;
use super::sums::Sums;
use crate::fuse::Buffer;
use crate::mount::buffers::PoolBuf;
use crate::mount::coherence::Tracked;
use crate::mount::control::status::RequestTimer;
use crate::mount::inbox::Inbox;
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Caller, Handle as OpenFile, Op, Request, WriteAt};
use outrider_core::file_locks::FileLock;
use outrider_core::format::Ino;
use std::sync::Arc;
use std::time::Instant;

/// A request in flight.
#[derive(Debug)]
pub(super) struct Pending {
    /// The calling thread.
    pub(super) pid: u32,
    /// The file or directory that it is about.
    pub(super) subject: Option<Ino>,
    /// The state that its reply depends on.
    pub(super) kind: RequestKind,
    pub(super) tracked: Tracked,
    /// It is a read that bypasses the page cache.
    pub(super) is_direct_read: bool,
    pub(super) signal: Signal,
    /// The files that it changes without the kernel's knowledge.
    pub(super) changed: Changed,
    /// Its copy, once it is submitted, if it can meet offline data or be restarted.
    pub(super) repeat: Option<Box<Repeat>>,
    /// The file lock for which it waits.
    pub(super) awaited_lock: Option<Box<FileLock>>,
    /// The copy of which it is a step.
    pub(super) copying: Option<Box<Copying>>,
    /// The sums of its transfer in progress, if that has asked for them.
    pub(super) sums: Option<Box<Sums>>,
    /// Where its answers go, if it is internal.
    pub(super) inbox: Option<Arc<Inbox>>,
    /// Its latency timer. `None` for an access time update, and for a wait for waiters.
    pub(super) timer: Option<RequestTimer>,
}

impl Pending {
    /// A request that does not affect the kernel's caches.
    pub(super) fn new(pid: u32, kind: RequestKind, timer: Option<RequestTimer>) -> Pending {
        let (tracked, changed) = (Tracked::default(), Changed::default());
        Pending {
            pid,
            subject: None,
            kind,
            tracked,
            changed,
            repeat: None,
            awaited_lock: None,
            copying: None,
            sums: None,
            inbox: None,
            is_direct_read: false,
            signal: Signal::None,
            timer,
        }
    }
}

/// What the next attempt of a request needs.
#[derive(Debug)]
pub(super) struct Repeat {
    pub(super) caller: Caller,
    pub(super) op: Op,
    /// When it first met offline data, and when its caller was last checked.
    pub(super) waiting: Option<(Instant, Instant)>,
}

impl Repeat {
    /// The copy of a request that can meet offline data.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Box<Repeat>> {
        let may_wait = match &request.op {
            Op::Read { .. } | Op::ReadPages { .. } | Op::Write { .. } | Op::Fallocate { .. } => {
                true
            }
            Op::Open { how, .. } => how.access.writes(),
            Op::Setattr { set, .. } => set.size.is_some(),
            _ => false,
        };
        let Request { caller, op, .. } = request;
        may_wait.then(|| Box::new(Repeat { caller: caller.clone(), op: op.clone(), waiting: None }))
    }
}

/// The files that a call changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Changed {
    pub(super) files: [Option<Ino>; 2],
    /// It changes their contents too, or forbids that.
    pub(super) has_contents: bool,
    /// The file whose waiters may have their data afterwards.
    pub(super) fills: Option<Ino>,
}

impl Changed {
    /// The files that an operation changes if it is an ioctl.
    pub(super) fn of(op: &Op) -> Changed {
        match op {
            Op::Archive(op) => {
                Changed { files: op.changed_files(), has_contents: true, fills: Some(op.ino()) }
            }
            Op::Clone(clone) => {
                Changed { files: [Some(clone.ino), None], has_contents: true, fills: None }
            }
            Op::Setxattr { ino, .. } | Op::Removexattr { ino, .. } => {
                Changed { files: [Some(*ino), None], ..Changed::default() }
            }
            // Stores to a mapping cannot be written back once the file has such a flag.
            Op::Setattr { ino, set, .. }
                if set.protection.is_some_and(|flags| flags.immutable || flags.append_only) =>
            {
                Changed { files: [Some(*ino), None], has_contents: true, fills: None }
            }
            _ => Changed::default(),
        }
    }

    /// One file, with its contents.
    pub(super) fn contents(ino: Ino) -> Changed {
        Changed { files: [Some(ino), None], has_contents: true, fills: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files == [None; 2]
    }
}

/// The signal state of a request's thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    None,
    Received,
    /// The thread is being killed, so the request is cancelled.
    Fatal,
}

#[derive(Debug)]
pub(super) enum RequestKind {
    /// No further state.
    Plain,
    /// A file lock request.
    Lock,
    /// A wait for waiters, which any signal ends.
    Watch,
    /// A lookup, which may be revalidating a cached name.
    Lookup,
    /// The open of a directory.
    Opendir,
    /// An unlink, rmdir or rename.
    RemovesName,
    /// The kernel accepts a reply of at most this many bytes.
    Sized(usize),
    /// A read. It gets `buf` at its first transfer. That starts with the block of offset `base`.
    Read { at: u64, len: u32, base: u64, buf: Option<PoolBuf> },
    /// A write. `base` is its file offset, once known. `data` is absent while an I/O worker has it.
    /// `through` is its handle, unless it writes back a mapping.
    Write { base: Option<u64>, data: Option<Buffer>, through: Option<OpenFile> },
}

impl RequestKind {
    /// Classifies a request, and takes the data out of a write.
    pub(super) fn of(request: &mut Request<Buffer>) -> RequestKind {
        let Request { op, buffer, .. } = request;
        match op {
            Op::Query(Query::AwaitWaiters { .. }) => RequestKind::Watch,
            Op::Getxattr { .. }
            | Op::Listxattr { .. }
            | Op::Query(_)
            | Op::Quota(_)
            | Op::Tags { .. } => {
                RequestKind::Sized(buffer.as_ref().map_or(0, |op_buffer| op_buffer.buf.len()))
            }
            Op::Read { at, len, .. } | Op::ReadPages { at, len, .. } => {
                RequestKind::Read { at: *at, len: *len, base: *at, buf: None }
            }
            Op::Write { at, .. } => {
                // A write-back can leave out its first bytes, so no transfer tells its offset.
                let base = if let WriteAt::Mapped(at) = *at { Some(at) } else { None };
                let data = buffer.take().map(|op_buffer| op_buffer.buf.truncate(op_buffer.len));
                RequestKind::Write { base, data, through: write_handle(op) }
            }
            Op::Lookup { .. } => RequestKind::Lookup,
            Op::Opendir { .. } => RequestKind::Opendir,
            Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } => RequestKind::RemovesName,
            _ => RequestKind::Plain,
        }
    }
}
