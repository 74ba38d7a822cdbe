//! Write-back of a file's dirty pages in large requests, while they are being invalidated.
//!
//! An invalidation sends each dirty page by itself, and waits for the reply. The kernel merges
//! pages only in ordinary write-back, which takes a system call on the file. So after a
//! [run](runs) of single pages, the mount makes that call:
//!
//! ```text
//!   invalidation   page, page, page ... waits for the reply ............. drops clean pages
//!   helper                         open the file, start its write-back --^ close
//! ```
//!
//! The invalidation is paused, because the write-back could not overtake the page that it has
//! locked. One that finds few dirty pages causes no call at all.
//!
//! # Invariants
//!
//! * The reply is held for at most [`HOLD_MAX`]. Nothing but a reload waits for a helper, whose
//!   requests may wait for ever. A reload would otherwise leave them unanswered.
//! * The helper's GETATTR gets the `mtime` that the kernel has, and no TTL. A new one would make
//!   the helper itself invalidate the pages.
//! * Its close sends no FLUSH, which would consume a write-back error that a program must get.
//! * No helper runs on a kernel that writes back copies of pages. There an invalidation waits only
//!   for the write-backs that it has started itself.

use super::{Delivery, Device, OwnCall, Replies};
use crate::fuse::decode::{Caching, ReplyFormat};
use crate::fuse::mounting::{OwnFile, OwnMount};
use crate::sync::locked;
use crate::sys::procfs;
use outrider_core::client::op::{Op, OpError, Reply, ReplyTtl, RequestId, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use runs::Runs;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

mod runs;

/// How long an invalidation waits for a helper.
const HOLD_MAX: Duration = Duration::from_millis(50);
/// Most helpers at a time.
const HELPERS_MAX: usize = 4;

/// The part of a file that is to be written back.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rest {
    ino: Ino,
    from: u64,
}

/// The treatment of a request's reply.
#[derive(Debug, Clone, Copy)]
enum Mark {
    /// It is held while a helper starts.
    Hold(Rest),
    /// It reports this `mtime`.
    Mtime(Time),
}

/// The state of one connection's bulk write-backs.
#[derive(Debug, Default)]
pub(super) struct WriteBacks {
    runs: Mutex<Runs>,
    /// The number of helpers.
    helpers: AtomicUsize,
    /// The threads that are opening a file, with the file and its cached `mtime`.
    openers: Mutex<BTreeMap<u32, (Ino, Time)>>,
    /// The length of `openers`, so that other requests take no lock.
    opening: AtomicUsize,
    marks: Mutex<BTreeMap<RequestId, Mark>>,
    /// The length of `marks`, so that other replies take no lock.
    marked: AtomicUsize,
}

impl WriteBacks {
    fn mark(&self, id: RequestId, mark: Mark) {
        let mut marks = locked(&self.marks);
        marks.insert(id, mark);
        self.marked.store(marks.len(), SeqCst);
    }

    fn take_mark(&self, id: RequestId) -> Option<Mark> {
        if self.marked.load(SeqCst) == 0 {
            return None;
        }

        let mut marks = locked(&self.marks);
        let mark = marks.remove(&id);
        self.marked.store(marks.len(), SeqCst);
        mark
    }

    /// Opens a file in such a way that the kernel invalidates none of its pages.
    pub(super) fn open_file(&self, mount: &OwnMount, ino: Ino) -> io::Result<OwnFile> {
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        let mtime = mount.cached_mtime(ino)?;
        locked(&self.openers).insert(thread, (ino, mtime));
        self.opening.fetch_add(1, SeqCst);

        let file = mount.open_file(ino);

        self.opening.fetch_sub(1, SeqCst);
        locked(&self.openers).remove(&thread);
        file
    }

    /// The file's cached `mtime`, if this thread is opening it that way.
    fn opener(&self, thread: u32, ino: Ino) -> Option<Time> {
        if self.opening.load(SeqCst) == 0 {
            return None;
        }

        let (file, mtime) = *locked(&self.openers).get(&thread)?;
        (file == ino).then_some(mtime)
    }

    /// Adapts a reply. Returns what to [write back](Replies::reply_after) before it is sent.
    pub(super) fn prepare_reply(
        &self,
        id: RequestId,
        result: &mut Result<Reply, OpError>,
        ttl: &mut ReplyTtl,
    ) -> Option<Rest> {
        match (self.take_mark(id)?, result) {
            (Mark::Hold(rest), Ok(_)) => Some(rest),
            (Mark::Mtime(mtime), Ok(Reply::Attr(attr))) => {
                (attr.mtime, *ttl) = (mtime, ReplyTtl::default());
                None
            }
            (Mark::Hold(_) | Mark::Mtime(_), _) => None,
        }
    }
}

impl Device {
    /// Examines a request of this thread, which is in flight, before the file system gets it.
    pub(super) fn observe_request(&self, id: RequestId, thread: u32, op: &Op) {
        let write_backs = &self.write_backs;
        match *op {
            Op::Write { ino, at: WriteAt::Mapped(at), len, .. } => {
                let (from, page) = (at.saturating_add(len.into()), rustix::param::page_size());
                let is_due = locked(&write_backs.runs).note_write(ino, at..from, page as u64);
                if is_due && self.allows_helpers() {
                    write_backs.mark(id, Mark::Hold(Rest { ino, from }));
                }
            }
            Op::Getattr { ino, .. } => {
                if let Some(mtime) = write_backs.opener(thread, ino) {
                    write_backs.mark(id, Mark::Mtime(mtime));
                }
            }
            Op::Open { ino, .. }
                if write_backs.opener(thread, ino).is_some()
                    || self.own_calls.of(thread).is_some() =>
            {
                if let Some(ReplyFormat::File { writes, .. }) = self.in_flight().get_mut(&id.0) {
                    // Only the close of a file that is written sends a FLUSH, and waits.
                    *writes = self.own_calls.of(thread) == Some(OwnCall::Flush);
                }
            }
            _ => {}
        }
    }

    /// Whether a helper is safe, its open drops no pages, and its requests can be recognised.
    fn allows_helpers(&self) -> bool {
        !self.writes_back_copies.load(SeqCst)
            && self.caching != Caching::DropAndBypass
            && procfs::is_own_namespace()
    }
}

/// A successful reply that is sent when this is dropped.
struct HeldReply {
    device: Arc<Device>,
    id: RequestId,
    body: Vec<u8>,
}

impl Drop for HeldReply {
    fn drop(&mut self) {
        // A write's reply has nothing that must be undone if the connection has ended.
        let _ = self.device.write_reply(self.id.0, 0, &[IoSlice::new(&self.body)]);
    }
}

/// A place among the helpers, which holds a reload up.
struct Helper(Arc<Device>);

impl Helper {
    fn acquire(device: &Arc<Device>) -> Option<Helper> {
        device.reader_pause.begin();
        let others = device.write_backs.helpers.fetch_add(1, SeqCst);

        let helper = Helper(Arc::clone(device));
        (others < HELPERS_MAX).then_some(helper)
    }

    /// Has another thread start the write-back, sends the reply, and waits for that thread.
    fn run(&self, rest: Rest, held: HeldReply) -> io::Result<()> {
        let (device, (started, has_started)) = (Arc::clone(&self.0), channel::<()>());
        let thread = OwnMount::visit(self.0.scope.device.clone(), move |mount| {
            let file = device.write_backs.open_file(mount, rest.ino)?;
            let result = file.start_write_back(rest.from);
            drop(started);
            result
        })?;

        // A failure drops the sender too.
        let _ = has_started.recv_timeout(HOLD_MAX);
        drop(held);

        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        self.0.write_backs.helpers.fetch_sub(1, SeqCst);
        self.0.reader_pause.end();
    }
}

impl Replies {
    /// Announces that a file's pages are about to be invalidated. If many turn out to be dirty,
    /// most are written back in large requests. This call does not block.
    pub fn write_back(&self, ino: Ino) {
        locked(&self.0.write_backs.runs).announce(ino);
    }

    /// Sends the reply to a page's write-back when that of the `rest` has started, or has failed
    /// to. The invalidation then writes those pages itself.
    pub(super) fn reply_after(&self, rest: Rest, id: RequestId, body: Vec<u8>) -> Delivery {
        let held = HeldReply { device: Arc::clone(&self.0), id, body };
        let Some(helper) = Helper::acquire(&self.0) else { return Delivery::Done };

        let _ = thread::Builder::new().name("write-back".to_owned()).spawn(move || {
            if let Err(error) = helper.0.superblock.own_call(|| helper.run(rest, held)) {
                tracing::debug!(target: "lock", ino = rest.ino.0, %error, "no bulk write-back");
            }
        });
        Delivery::Done
    }
}
