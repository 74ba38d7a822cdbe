//! The mount's debug events. Each `trace_*` method returns at once while tracing is off.

use super::Mount;
use super::names::{awaited_name, describe_op};
use super::slots::{Park, PendingAnswer, Stage};
use super::status::MountState;
use crate::client::op::{OpError, Reply};
use crate::format::Ino;
use crate::lock::client::kernel_cache::Invalidation;
use crate::lock::client::{OpId, Revocation};
use crate::lock::{ToClient, ToServer};
use crate::node::Event;
use crate::trace::{Filter, TraceEvent, Traced, Tracer};
use outrider_hal::Instant;

/// The values that the mount last reported.
#[derive(Default)]
pub(super) struct MountTrace {
    state: Option<MountState>,
    lease_until: Instant,
    is_journal_writing: bool,
}

impl<'m> Traced<'m> for Mount<'m> {
    fn tracer(&mut self) -> &mut Tracer<'m> {
        self.engine.fetch_revoke_phases();
        &mut self.engine.tracer
    }

    fn set_trace_filter(&mut self, now: Instant, filter: Filter) {
        self.tracer().set_filter(now, filter);
        self.engine.locks.phase_log.is_enabled = self.engine.tracer.is_enabled();
        self.trace.state = None;
        self.trace_changes(now);
        for at in 0..self.engine.slots.count() as usize {
            if self.is_request(at) {
                let (id, (op, ino), pid) = self.describe_request(at);
                self.engine.emit(now, TraceEvent::RequestPending { id, op, ino, pid });
                self.trace_wait(now, at);
            }
        }
        for (Revocation { lock, to, phase }, users) in self.engine.locks.revocations() {
            self.engine.tracer.emit(now, TraceEvent::RevokePending { lock, to, phase, users });
        }
    }
}

impl Mount<'_> {
    /// Records how the mount's state, lease and journal have changed since the last call.
    #[inline]
    pub(super) fn trace_changes(&mut self, now: Instant) {
        if !self.engine.tracer.is_enabled() {
            return;
        }
        self.engine.tracer.set_now(now);
        let state = self.state();
        if self.trace.state.replace(state) != Some(state) {
            self.engine.emit(now, TraceEvent::MountStateChanged { state: state_name(state) });
        }
        if core::mem::replace(&mut self.trace.lease_until, self.link.lease.until())
            != self.link.lease.until()
        {
            let ms_left = self.link.lease.until().since(now).as_millis() as u64;
            self.engine.emit(now, TraceEvent::LeaseExtended { ms_left });
        }
        let is_writing = self.engine.journal.is_writing();
        if core::mem::replace(&mut self.trace.is_journal_writing, is_writing) != is_writing {
            let waiters =
                self.engine.slots.waiting(|park| matches!(park, Park::Synced { .. })) as u64;
            let event = match is_writing {
                true => TraceEvent::JournalWriteStarted { waiters },
                false => TraceEvent::JournalWriteFinished {},
            };
            self.engine.emit(now, event);
        }
    }

    /// Whether the slot holds a request of the driver, and not background work.
    fn is_request(&mut self, at: usize) -> bool {
        self.engine.slots.stage(at) != Stage::Free && self.engine.slots.body(at).deletes.is_none()
    }

    fn describe_request(&mut self, at: usize) -> (u64, (&'static str, Option<Ino>), u32) {
        let id = self.engine.slots.id(at).0;
        let request = &self.engine.slots.body(at).request;
        (id, describe_op(&request.op), request.caller.pid)
    }

    /// Records that the request in this slot was accepted.
    #[inline]
    pub(super) fn trace_request(&mut self, now: Instant, at: usize) {
        if self.engine.tracer.is_enabled() {
            let (id, (op, ino), pid) = self.describe_request(at);
            self.engine.emit(now, TraceEvent::RequestStarted { id, op, ino, pid });
            self.trace_wait(now, at);
        }
    }

    /// Records what the request in this slot waits for, if it waits.
    #[inline]
    pub(super) fn trace_wait(&mut self, now: Instant, at: usize) {
        if !self.engine.tracer.is_enabled() || !self.is_request(at) {
            return;
        }
        let id = self.engine.slots.id(at).0;
        let is_transfer =
            matches!(self.engine.slots.body(at).answer, Some(PendingAnswer::Transfer(_)));
        let stage = self.engine.slots.stage(at);
        let on = awaited_name(stage, self.may_submit()).or(is_transfer.then_some("data-io"));
        let Some(on) = on else { return };
        let event = match self.engine.locks.wanted_by(OpId(at as u32)) {
            Some((lock, mode)) => TraceEvent::RequestWaitingForLock { id, lock, mode },
            None => TraceEvent::RequestWaiting { id, on },
        };
        self.engine.emit(now, event);
    }

    /// Records the result of the request in this slot.
    #[inline]
    pub(super) fn trace_result(&mut self, at: usize, result: &Result<Reply, OpError>) {
        if self.engine.tracer.is_enabled() {
            let result = result.as_ref().map_or_else(|error| errno_name(*error), |_| "ok");
            let event = TraceEvent::RequestFinished { id: self.engine.slots.id(at).0, result };
            self.engine.emit(self.engine.tracer.now(), event);
        }
    }

    #[inline]
    pub(super) fn trace_lock_received(&mut self, now: Instant, message: &ToClient) {
        let event = match *message {
            ToClient::Grant { name: lock, generation, mode } => {
                TraceEvent::GrantReceived { lock, mode, generation }
            }
            ToClient::Revoke { name: lock, generation, to } => {
                TraceEvent::RevokeReceived { lock, to, generation }
            }
            ToClient::Refuse { name: lock, mode, refusal: reason } => {
                TraceEvent::RefusalReceived { lock, mode, reason }
            }
            ToClient::Recover { .. } => return,
        };
        self.engine.emit(now, event);
    }

    #[inline]
    pub(super) fn trace_lock_sent(&mut self, now: Instant, message: &ToServer) {
        let event = match *message {
            ToServer::Request { name: lock, mode } => TraceEvent::LockRequestSent { lock, mode },
            ToServer::Release { name: lock, generation, kept } => {
                TraceEvent::ReleaseSent { lock, kept, generation }
            }
        };
        self.engine.emit(now, event);
    }

    #[inline]
    pub(super) fn trace_invalidation_started(&mut self, invalidation: &Invalidation) {
        let event =
            TraceEvent::InvalidationStarted { lock: invalidation.name, cache: cache(invalidation) };
        self.engine.emit(self.engine.tracer.now(), event);
    }

    #[inline]
    pub(super) fn trace_invalidation_finished(
        &mut self,
        now: Instant,
        invalidation: &Invalidation,
    ) {
        self.engine.emit(
            now,
            TraceEvent::InvalidationFinished {
                lock: invalidation.name,
                cache: cache(invalidation),
            },
        );
    }

    #[inline]
    pub(super) fn trace_input(&mut self, now: Instant, input: &Event<'_>) {
        if self.engine.tracer.is_enabled() {
            self.engine.fetch_revoke_phases();
            self.engine.tracer.on_input(now, input);
        }
    }
}

fn cache(invalidation: &Invalidation) -> &'static str {
    match (invalidation.pages, invalidation.includes_entries) {
        (Some(_), _) => "pages",
        (None, true) => "dentries",
        (None, false) => "attributes",
    }
}

fn state_name(state: MountState) -> &'static str {
    match state {
        MountState::Joining => "joining",
        MountState::Mounted => "mounted",
        MountState::Suspended => "suspended",
        MountState::Leaving => "leaving",
        MountState::Left => "left",
        MountState::Evicted => "evicted",
        MountState::Refused => "refused",
    }
}

fn errno_name(error: OpError) -> &'static str {
    match error {
        OpError::NotPermitted => "EPERM",
        OpError::NotFound => "ENOENT",
        OpError::Interrupted => "EINTR",
        OpError::Io => "EIO",
        OpError::NoSuchAddress => "ENXIO",
        OpError::TooBig => "E2BIG",
        OpError::BadHandle => "EBADF",
        OpError::Again | OpError::Restarted | OpError::NotAtEnd => "EAGAIN",
        OpError::NoMemory => "ENOMEM",
        OpError::AccessDenied => "EACCES",
        OpError::Busy => "EBUSY",
        OpError::Exists => "EEXIST",
        OpError::CrossDevice => "EXDEV",
        OpError::NotDirectory => "ENOTDIR",
        OpError::IsDirectory => "EISDIR",
        OpError::Invalid => "EINVAL",
        OpError::TooManyOpen => "ENFILE",
        OpError::FileTooBig => "EFBIG",
        OpError::NoSpace => "ENOSPC",
        OpError::ReadOnly => "EROFS",
        OpError::TooManyLinks => "EMLINK",
        OpError::Range => "ERANGE",
        OpError::Deadlock => "EDEADLK",
        OpError::NoLocks => "ENOLCK",
        OpError::NameTooLong => "ENAMETOOLONG",
        OpError::NotEmpty => "ENOTEMPTY",
        OpError::Loop => "ELOOP",
        OpError::NoData => "ENODATA",
        OpError::NotSupported => "EOPNOTSUPP",
        OpError::Stale => "ESTALE",
        OpError::Quota => "EDQUOT",
        OpError::Offline(_) => "offline",
    }
}
