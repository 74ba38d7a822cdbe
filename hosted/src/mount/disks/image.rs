//! The open file of an export, and the calls that its [`Ownership`] and its size need.
//!
//! # Invariants
//!
//! * Only opening and closing wait for their answer. So the peer's messages are answered while the
//!   volume is frozen, or has no server.
//! * The disk's size only grows while a guest is connected.

use super::ledger::Ledger;
use super::ownership::{Call, Claim, OpenImage, Ownership, nanoseconds};
use super::request::Disk;
use super::unsynced::{Covered, Unsynced};
use super::{Discard, Export};
use crate::fuse::{Buffer, errno, wall_clock};
use crate::mount::inbox::Notice;
use crate::mount::{Client, Dispatcher, MountNode};
use crate::platform::clock::BootClock;
use crate::platform::node;
use crate::platform::wait::wait;
use crate::sync::locked;
use outrider_core::client::mount::MountState;
use outrider_core::client::op::{
    Caller, Handle, Op, OpBuffer, OpError, OpenAccess, OpenHow, Reply, Request, RequestId,
};
use outrider_hal::{Clock, Instant};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How often the owner of an image looks at its size.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// Room for the value of an attribute.
const VALUE_BYTES: usize = 256;
/// The caller of an export's own requests. Permissions were checked when it was added.
pub(super) const EXPORTER: Caller = Caller::checked(0, 0, 0);

pub(super) type Requests = Dispatcher<node::Handle<MountNode>>;

/// An exported file.
pub(super) struct Image {
    pub(super) requests: Arc<Requests>,
    pub(super) export: Arc<Export>,
    pub(super) ledger: Ledger,
    pub(super) unsynced: Unsynced,
    /// `None` once the file is lost.
    open: Option<(Handle, Ownership)>,
    size: u64,
    has_holes: bool,
    /// The next measurement is the first for a new connection.
    awaits_size: bool,
    measure_at: Instant,
    /// The calls in flight: a measurement, and the ownership's, which may be a sync.
    measuring: Option<RequestId>,
    calling: Option<(RequestId, Option<Covered>)>,
    /// The number of the mount's evictions when the ownership began.
    evictions: u64,
}

impl Image {
    pub(super) fn new(requests: Arc<Requests>, export: Arc<Export>) -> io::Result<Image> {
        Ok(Image {
            requests,
            ledger: Ledger::map(&export.store.ledger)?,
            export,
            unsynced: Unsynced::default(),
            open: None,
            size: 0,
            has_holes: true,
            awaits_size: false,
            measure_at: Instant(0),
            measuring: None,
            calling: None,
            evictions: 0,
        })
    }

    /// The open file, unless it is lost.
    pub(super) fn handle(&self) -> Option<Handle> {
        self.open.as_ref().map(|(handle, _)| *handle)
    }

    /// The ownership, unless the file is lost.
    pub(super) fn owner(&self) -> Option<&Ownership> {
        self.open.as_ref().map(|(_, owner)| owner)
    }

    /// Calls the ownership, unless the file is lost.
    pub(super) fn with_owner<R>(&mut self, act: impl FnOnce(&mut Ownership) -> R) -> Option<R> {
        self.open.as_mut().map(|(_, owner)| act(owner))
    }

    /// Whether all requests of the guest fail.
    pub(super) fn refuses(&self) -> bool {
        self.owner().is_none_or(|owner| owner.claim().refusal().is_some())
            || self.requests.is_failing()
    }

    /// Whether a discard leaves its blocks reserved.
    pub(super) fn keeps_blocks(&self) -> bool {
        match self.export.spec.settings.discard {
            Discard::Auto => self.owner().is_some_and(Ownership::is_reserved),
            Discard::Free => false,
            Discard::Keep => true,
        }
    }

    /// Whether a block was unallocated at the last measurement.
    pub(super) fn has_holes(&self) -> bool {
        self.has_holes
    }

    pub(super) fn disk(&self) -> Disk {
        Disk { size: self.size, is_read_only: self.export.spec.is_read_only }
    }

    /// Starts an operation.
    pub(super) fn submit(&self, op: Op) -> RequestId {
        self.submit_as(EXPORTER, op, &[])
    }

    fn submit_as(&self, caller: Caller, op: Op, payload: &[u8]) -> RequestId {
        let buffer = match op {
            Op::Getxattr { .. } => Some(Buffer::new(VALUE_BYTES)),
            Op::Setxattr { .. } => Some(Buffer::copy(payload)),
            _ => None,
        };
        let (buffer, now) = (buffer.map(|buf| OpBuffer { buf, len: payload.len() }), wall_clock());
        if matches!(op, Op::Write { .. } | Op::Fallocate { .. }) {
            self.ledger.note_mtime(nanoseconds(now));
        }
        self.requests.submit_internal(&self.export.inbox, Request { caller, now, op, buffer })
    }

    /// Waits for a result. No request of a guest may be in flight, and other results are dropped.
    fn call(&mut self, caller: Caller, op: Op) -> Result<Reply, OpError> {
        (self.measuring, self.calling) = (None, None);
        let is_opening = matches!(op, Op::Getattr { .. } | Op::Open { .. });
        let (id, inbox) = (self.submit_as(caller, op, &[]), &self.export.inbox);
        loop {
            if let Some((_, Notice::Done(result, _))) =
                inbox.take().into_iter().find(|(other, _)| *other == id)
            {
                // The sleep may have taken a wake-up that was meant for the thread's main loop.
                inbox.waker.wake();
                return result;
            }
            if is_opening && locked(&self.export.control).is_removed {
                self.requests.cancel(id);
            }
            if inbox.may_sleep() {
                // Check again, whatever ended the wait.
                let _ = wait(&inbox.waker, &[], BootClock.now(), None);
            }
        }
    }

    /// Continues with a file that is open, or lost.
    pub(super) fn inherit(&mut self, open: Option<(Handle, Claim)>, size: u64) {
        let Export { spec, is_serverless, .. } = &*self.export;
        let has_clones = self.requests.client().with(|node, _| node.config().volume.has_clones());
        self.open = open.map(|(handle, claim)| {
            let image = OpenImage {
                ino: spec.ino,
                handle,
                pid: std::process::id(),
                is_writable: !spec.is_read_only,
                is_shared: spec.is_shared,
                is_serverless: *is_serverless,
                has_clones,
            };
            (handle, Ownership::new(image, claim, RandomState::new().hash_one(0)))
        });
        (self.size, self.calling, self.evictions) = (size, None, self.count_evictions());
        locked(&self.export.control).opened = self.handle().map(|handle| (handle, size));
    }

    fn count_evictions(&self) -> u64 {
        self.requests.client().with(|node, _| node.rejoin().counters().evictions)
    }

    /// Opens the file, for a guest with this claim.
    pub(super) fn open(&mut self, caller: Caller, claim: Claim) -> Result<(), String> {
        let (ino, is_read_only) = (self.export.spec.ino, self.export.spec.is_read_only);
        let failed = |answer: Result<Reply, OpError>| {
            format!("the mount cannot open it: {}", errno(answer.err().unwrap_or(OpError::Io)))
        };
        let answer = self.call(EXPORTER, Op::Getattr { ino });
        let Ok(Reply::Attr(attr)) = answer else { return Err(failed(answer)) };
        // A handle for both could be mapped, for which the mount makes provisions.
        let how = OpenHow::new(if is_read_only { OpenAccess::Read } else { OpenAccess::Write });
        let answer = self.call(caller, Op::Open { ino, how });
        let Ok(Reply::Opened(handle)) = answer else { return Err(failed(answer)) };
        self.inherit(Some((handle, claim)), attr.size.max(self.size));
        Ok(())
    }

    /// Takes the file's present size as that of a new guest's disk.
    pub(super) fn measure_again(&mut self) {
        (self.awaits_size, self.measure_at, self.measuring) = (true, Instant(0), None);
    }

    /// Whether that size is not known yet.
    pub(super) fn awaits_size(&self) -> bool {
        self.awaits_size && self.open.is_some()
    }

    /// When the next measurement begins. Only the owner repeats it: on another host, it would take
    /// the file's cluster lock from the guest that runs.
    fn measure_at(&self) -> Option<Instant> {
        let is_wanted = self.awaits_size() || self.owner().is_some_and(Ownership::may_read);
        (is_wanted && self.measuring.is_none()).then_some(self.measure_at)
    }

    /// Starts a measurement if one is due. Returns whether it has.
    pub(super) fn measure(&mut self, now: Instant) -> bool {
        let is_due = self.measure_at().is_some_and(|at| at <= now);
        if is_due {
            self.measure_at = now.plus(MEASURE_INTERVAL);
            self.measuring = Some(self.submit(Op::Getattr { ino: self.export.spec.ino }));
        }
        is_due
    }

    /// The ownership's next call. Save its claim, and then [`begin`](Self::begin) the call.
    pub(super) fn poll_call(&mut self, now: Instant) -> Option<Call> {
        let (_, owner) = self.open.as_mut()?;
        owner.poll_call(now).or_else(|| {
            self.unsynced.sync_at().filter(|at| *at <= now)?;
            owner.want_sync();
            owner.poll_call(now)
        })
    }

    pub(super) fn begin(&mut self, call: Call) {
        let covered =
            matches!(call, Call::Op(Op::Fsync { .. }, _)).then(|| self.unsynced.covered());
        let id = match call {
            Call::Op(op, payload) => self.submit_as(EXPORTER, op, &payload),
            Call::Lock(command, lock) => {
                self.requests.lock_internal(&self.export.inbox, command, &lock)
            }
        };
        self.calling = Some((id, covered));
    }

    /// When a call or a measurement is due without another event.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let sync_at = self.unsynced.sync_at().filter(|at| *at > now);
        [self.owner()?.poll_timeout(), self.measure_at(), sync_at].into_iter().flatten().min()
    }

    fn calls(&self) -> impl Iterator<Item = RequestId> {
        self.measuring.into_iter().chain(self.calling.map(|(id, _)| id))
    }

    pub(super) fn is_calling(&self) -> bool {
        self.calls().next().is_some()
    }

    /// Interrupts the calls in flight, which are repeated later.
    pub(super) fn cancel_calls(&self) {
        self.calls().for_each(|id| self.requests.cancel(id));
    }

    /// Takes a result that is not one of a guest's request.
    pub(super) fn handle_answer(
        &mut self,
        id: RequestId,
        result: Result<Reply, OpError>,
        bytes: &[u8],
    ) {
        let Some((_, owner)) = &mut self.open else { return };
        if let Ok(Reply::Attr(attr)) = result {
            // A claim that lacks the locks has its own copy of this.
            self.ledger.note_mtime(nanoseconds(attr.mtime));
            self.has_holes = attr.sectors < attr.size / 512;
        }
        if let Some((_, covered)) = self.calling.take_if(|(other, _)| *other == id) {
            covered
                .filter(|_| result.is_ok())
                .into_iter()
                .for_each(|it| self.unsynced.note_sync(it));
            owner.handle_answer(BootClock.now(), result, bytes);
            if let Some(error) = owner.poll_warning() {
                self.export.warn(&format!("cannot record the file's writer: {}", errno(error)));
            }
        } else if self.measuring.take_if(|other| *other == id).is_some() {
            // After an error the disk keeps its size, and the guest's requests meet the error too.
            let is_first = std::mem::take(&mut self.awaits_size);
            if let Ok(Reply::Attr(attr)) = result {
                self.size = if is_first { attr.size } else { attr.size.max(self.size) };
            }
        }
    }

    /// Handles an eviction. It ends the locks, and loses a writable file. If `may_reopen`, that is
    /// opened again for a guest that has lost nothing.
    pub(super) fn check_client(&mut self, may_reopen: bool) {
        let Some((handle, owner)) = &self.open else { return };
        let is_lost = self.requests.client().with(|node, _| {
            let has_failed =
                matches!(Client::state(node), MountState::Evicted | MountState::Refused);
            has_failed || node.rejoin().handles().is_lost(*handle)
        });
        let claim = owner.claim().clone().without_locks(self.ledger.mtime_max(), false);
        if is_lost {
            let reopens = may_reopen && (owner.is_idle() || self.export.spec.is_read_only);
            self.release();
            if !reopens || self.open(EXPORTER, claim).is_err() {
                self.export.warn(
                    "all requests fail after the eviction, and unflushed writes are lost; stop the \
                     guest, and then add the export again",
                );
            }
        } else if self.evictions != self.count_evictions() {
            self.inherit(Some((*handle, claim)), self.size);
        }
    }

    /// Makes the writes durable, and closes the file.
    pub(super) fn close(&mut self) -> Result<(), String> {
        let (ino, writes) = (self.export.spec.ino, !self.export.spec.is_read_only);
        let handle = self.handle().filter(|_| writes);
        let synced =
            handle.map(|handle| self.call(EXPORTER, Op::Fsync { ino, handle, data_only: false }));
        if self.owner().is_some_and(Ownership::has_dirty_mark) {
            self.export.warn("its guest must boot again: the end of its writes is not recorded");
        }
        let has_failed = self.with_owner(Ownership::take_sync_error) == Some(true);
        self.release();
        match has_failed || synced.is_some_and(|synced| synced.is_err()) {
            true => {
                Err("it is removed, but writes that the guest has not flushed may be lost".into())
            }
            false => Ok(()),
        }
    }

    /// Closes the file, which ends its locks.
    fn release(&mut self) {
        let ino = self.export.spec.ino;
        // This fails only in a client that has ended.
        let _ = self.handle().map(|handle| self.call(EXPORTER, Op::Release { ino, handle }));
        self.inherit(None, self.size);
    }
}
