//! The open file of an export, and the calls that its [`Ownership`], its size and its path need.
//!
//! The ownership and the resolution of the path do no I/O of their own. [`Image`] submits their
//! calls to the client, and returns the answers. It also *measures* the file, so that a guest sees
//! it grow. The file is *lost* once the export has had to close it, and then all requests fail. See
//! `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * Only opening and closing wait for their answer. So the peer's messages are answered while the
//!   volume is frozen, or has no server.
//! * The disk's size only grows while a guest is connected.

mod opening;
mod times;

use super::calls::{READER, Requests, WRITER, can_pass, request};
use super::ledger::Ledger;
use super::ownership::{Call, Ownership, nanoseconds};
use super::path::Lookups;
use super::request::Disk;
use super::unsynced::{Covered, Unsynced};
use super::{Discard, Export, NoSpace, State};
use crate::fuse::errno;
use crate::platform::clock::BootClock;
use crate::sync::locked;
use outrider_core::client::op::{Caller, Handle, Op, OpError, Reply, RequestId};
use outrider_core::format::Ino;
use outrider_hal::{Clock, Instant};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use times::Times;

/// How often the owner of an image looks at its size.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call may keep failing before the export counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// An exported file.
pub(super) struct Image {
    pub(super) requests: Arc<Requests>,
    pub(super) export: Arc<Export>,
    pub(super) ledger: Ledger,
    pub(super) unsynced: Unsynced,
    pub(super) lookups: Lookups,
    ino: Ino,
    /// The error that cannot pass, for which the file is lost or is about to be.
    loss: Option<OpError>,
    /// `None` once the file is lost.
    open: Option<(Handle, Ownership)>,
    times: Times,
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
    /// The mount's count of failed flushes when this process opened the file, or 0.
    flushes_failed: u64,
}

impl Image {
    pub(super) fn new(requests: Arc<Requests>, export: Arc<Export>) -> io::Result<Image> {
        let ino = locked(&export.spec.target).ino;
        Ok(Image {
            requests,
            ledger: Ledger::map(&export.store.ledger)?,
            export,
            unsynced: Unsynced::default(),
            lookups: Lookups::default(),
            ino,
            loss: None,
            open: None,
            times: Times::default(),
            size: 0,
            has_holes: true,
            awaits_size: false,
            measure_at: Instant(0),
            measuring: None,
            calling: None,
            evictions: 0,
            flushes_failed: 0,
        })
    }

    pub(super) fn ino(&self) -> Ino {
        self.ino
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
        match locked(&self.export.spec.settings).discard {
            Discard::Auto => self.owner().is_some_and(|owner| owner.reserved_bytes() > 0),
            Discard::Free => false,
            Discard::Keep => true,
        }
    }

    /// Whether zeroing a range could need new blocks: for holes, or in place of shared ones.
    pub(super) fn may_lack_blocks(&self) -> bool {
        self.has_holes || self.owner().is_some_and(|owner| owner.image().has_clones)
    }

    /// Whether a request at this offset waits after it has failed for lack of space or quota.
    pub(super) fn waits_after(&self, error: OpError, at: u64) -> bool {
        let may_be_shared =
            |owner: &Ownership| owner.image().has_clones && at < owner.reserved_bytes();
        match locked(&self.export.spec.settings).given_no_space() {
            Some(action) => action == NoSpace::Wait,
            None => error == OpError::NoSpace && self.owner().is_some_and(may_be_shared),
        }
    }

    /// The state of an export that is lost, stuck or outdated, with the cause and the remedy.
    pub(super) fn problem(&self, now: Instant, has_peer: bool) -> Option<(State, String)> {
        let Some(owner) = self.owner() else {
            let why = match self.loss? {
                OpError::Stale => "its file or its snapshot has been deleted".to_owned(),
                error => format!("its file cannot be used: {}", errno(error)),
            };
            return Some((State::Lost, format!("{why}; stop its guest, and remove the export")));
        };

        if let Some((error, since)) = owner.failure()
            && now.since(since) >= STUCK_AFTER
        {
            let why = errno(error);
            let what =
                format!("it cannot lock, examine or sync its file: {why}; see the mount's log");
            return Some((State::Stuck, what));
        }

        let what = match self.lookups.found()? {
            Ok(ino) if ino == self.ino || !has_peer => return None,
            Ok(_) => "its guest has the file that was at its path before, and must not migrate; \
                      start QEMU again to use the new one"
                .to_owned(),
            Err(why) => {
                format!("{why}; correct that, or add the export again with the image's path")
            }
        };
        Some((State::Outdated, what))
    }

    pub(super) fn disk(&self) -> Disk {
        Disk { size: self.size, is_read_only: self.export.spec.is_read_only }
    }

    /// The caller of the export's own requests.
    pub(super) fn caller(&self) -> Caller {
        if self.export.spec.is_read_only { READER } else { WRITER }
    }

    /// Starts an operation.
    pub(super) fn submit(&mut self, op: Op) -> RequestId {
        self.submit_as(self.caller(), op, &[])
    }

    /// Starts an operation. The ledger has the time of a change before the image can have it.
    fn submit_as(&mut self, caller: Caller, op: Op, payload: &[u8]) -> RequestId {
        let mut request = request(caller, op, payload);
        match request.op {
            Op::Getattr { .. } => self.times.note_request(request.now),
            Op::Write { .. } | Op::Fallocate { .. } | Op::Setxattr { .. } => {
                request.now = self.times.for_change(request.now, self.ledger.mtime_max());
                self.ledger.note_mtime(nanoseconds(request.now));
            }
            _ => {}
        }
        self.requests.submit_internal(&self.export.inbox, request)
    }

    /// Continues to resolve the path, if that is due.
    pub(super) fn look_up(&mut self, now: Instant) {
        let Image { requests, export, lookups, .. } = self;
        lookups.step(
            now,
            || locked(&export.spec.target).walk(),
            |op, payload| requests.submit_internal(&export.inbox, request(READER, op, payload)),
        );
    }

    /// Takes the file's present size as that of a new guest's disk.
    pub(super) fn measure_again(&mut self) {
        self.awaits_size = true;
        self.measure_at = Instant(0);
        self.measuring = None;
    }

    /// Whether the size of a new guest's disk is not known yet.
    fn awaits_size(&self) -> bool {
        self.awaits_size && self.open.is_some()
    }

    /// Whether a new peer's messages can be answered.
    pub(super) fn is_ready(&self) -> bool {
        !self.awaits_size() && !self.owner().is_some_and(Ownership::is_probing)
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
            self.describe_again();
            self.measuring = Some(self.submit(Op::Getattr { ino: self.ino }));
        }
        is_due
    }

    /// The ownership's next call. Save its claim, and then [`begin`](Self::begin) the call.
    pub(super) fn poll_call(&mut self, now: Instant) -> Option<Call> {
        let (_, owner) = self.open.as_mut()?;
        if let Some(call) = owner.poll_call(now) {
            return Some(call);
        }

        // The ownership has no call of its own, so a sync that is due can have its turn.
        if self.unsynced.sync_at()? > now {
            return None;
        }
        owner.want_sync();
        owner.poll_call(now)
    }

    /// Submits a call of the ownership.
    pub(super) fn begin(&mut self, call: Call) {
        let covered =
            matches!(call, Call::Op(Op::Fsync { .. }, _)).then(|| self.unsynced.covered());
        let id = match call {
            Call::Op(op, payload) => self.submit_as(self.caller(), op, &payload),
            Call::Lock(command, lock) => {
                self.requests.lock_internal(&self.export.inbox, command, &lock)
            }
        };
        self.calling = Some((id, covered));
    }

    /// When a call or a measurement is due without another event.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let sync_at = self.unsynced.sync_at().filter(|at| *at > now);
        let call_at = self.owner().and_then(Ownership::poll_timeout);
        [call_at, self.measure_at(), sync_at, self.lookups.poll_timeout()]
            .into_iter()
            .flatten()
            .min()
    }

    /// The calls in flight that are not for a request of the guest.
    fn calls(&self) -> impl Iterator<Item = RequestId> {
        [self.measuring, self.calling.map(|(id, _)| id), self.lookups.calling()]
            .into_iter()
            .flatten()
    }

    pub(super) fn is_calling(&self) -> bool {
        self.calls().next().is_some()
    }

    /// Interrupts the calls in flight, which are repeated later.
    pub(super) fn cancel_calls(&self) {
        for id in self.calls() {
            self.requests.cancel(id);
        }
    }

    /// Takes a result that is not one of a guest's request.
    pub(super) fn handle_answer(
        &mut self,
        id: RequestId,
        result: Result<Reply, OpError>,
        bytes: &[u8],
    ) {
        let now = BootClock.now();
        if self.lookups.calling() == Some(id) {
            return match result {
                Err(OpError::Interrupted) if !self.requests.is_failing() => {
                    self.lookups.forget_call();
                }
                result => self.lookups.handle_answer(now, result, bytes),
            };
        }

        let calling = self.calling.take_if(|(other, _)| *other == id);
        let is_measurement = self.measuring.take_if(|other| *other == id).is_some();
        // After an eviction, the next ownership repeats the call.
        if (calling.is_none() && !is_measurement) || (result.is_err() && self.notices_eviction()) {
            return;
        }

        let Some((_, owner)) = &mut self.open else { return };
        // After an error the disk keeps its size, and the guest's requests meet the error too.
        let is_first = is_measurement && std::mem::take(&mut self.awaits_size);
        if let Ok(Reply::Attr(attr)) = result {
            // A claim that lacks the locks has its own copy of this.
            self.ledger.note_mtime(nanoseconds(attr.mtime).max(nanoseconds(attr.ctime)));
            self.times.note_answer();
            self.has_holes = attr.sectors < attr.size / 512;
            self.size = if is_first { attr.size } else { attr.size.max(self.size) };
            if is_measurement {
                owner.handle_measurement(&attr);
            }
        }

        let mut error = result.err();
        if let Some((_, covered)) = calling {
            if result.is_ok()
                && let Some(covered) = covered
            {
                self.unsynced.note_sync(covered);
            }
            owner.handle_answer(now, result, bytes);
            error = owner.failure().map(|(error, _)| error);
            if let Some(error) = owner.poll_warning() {
                self.export.warn(&format!("cannot record the file's writer: {}", errno(error)));
            }
        }

        if error.is_some_and(|error| !can_pass(error)) {
            self.loss = error;
            self.export.ask(|control| control.must_check = true);
        }
    }
}
