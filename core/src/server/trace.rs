//! The server's debug events. Each `trace_*` method returns at once while tracing is off.
//!
//! Election events come from comparing the voter's public state after each step with the state
//! that was last reported, so the voter itself has no emit points.

use super::Phase;
use super::log::Log;
use super::request::table::{self, Stage, Table, Work};
use crate::format::quorum::{SLOTS, Slot, State};
use crate::format::wire::ErrorCode;
use crate::format::{ClientId, CommitNo, Term};
use crate::lock::{ToClient, ToServer};
use crate::quorum::{Role, SlotView, Voter};
use crate::trace::{TraceEvent, Tracer};
use outrider_hal::Instant;

/// The state of the election as it was last reported.
#[derive(Default)]
pub(super) struct ElectionTrace {
    role: Option<Role>,
    phase: Option<&'static str>,
    slots: [SeenSlot; SLOTS],
}

/// The last reported contents of a quorum slot.
#[derive(Clone, Copy, Default, PartialEq)]
enum SeenSlot {
    #[default]
    Nothing,
    Unreadable,
    Valid {
        state: State,
        term: Term,
        seq: u64,
        changed_at: Instant,
    },
}

/// A step in the life of a request in the server's table.
#[derive(Clone, Copy)]
pub(super) enum WorkStep {
    Queued,
    Throttled,
    Joined(CommitNo),
    Done,
    Refused(ErrorCode),
    Pending(&'static str),
}

impl ElectionTrace {
    /// Records how the quorum slots, the role and the phase have changed since the last call.
    #[inline]
    pub(super) fn record(
        &mut self,
        now: Instant,
        own: Slot,
        phase: Phase,
        voter: &Voter<'_>,
        tracer: &mut Tracer<'_>,
    ) {
        if tracer.is_enabled() {
            tracer.set_now(now);
            Slot::ALL.into_iter().for_each(|slot| self.trace_slot(now, slot, voter, tracer));
            self.trace_role(now, own, voter, tracer);
            let phase = phase_name(phase);
            if self.phase.replace(phase) != Some(phase) {
                tracer.emit(now, TraceEvent::LeaderPhaseChanged { phase });
            }
        }
    }

    fn trace_slot(&mut self, now: Instant, slot: Slot, voter: &Voter<'_>, tracer: &mut Tracer<'_>) {
        let seen = &mut self.slots[slot.index()];
        let reason = match voter.view(slot) {
            SlotView::Unread | SlotView::Blank => return,
            SlotView::Invalid(_) => "corrupt",
            SlotView::Unreadable(_) => "io-error",
            SlotView::Valid(slot_record) => {
                let new = (slot_record.state, slot_record.term);
                let event = match *seen {
                    SeenSlot::Valid { seq, .. } if seq == slot_record.seq => return,
                    SeenSlot::Valid { state, term, .. } if (state, term) == new => {
                        TraceEvent::Heartbeat { slot, seq: slot_record.seq }
                    }
                    SeenSlot::Valid { .. } | SeenSlot::Nothing | SeenSlot::Unreadable => {
                        TraceEvent::SlotChanged { slot, state: new.0, term: new.1 }
                    }
                };
                let (state, term) = new;
                *seen = SeenSlot::Valid { state, term, seq: slot_record.seq, changed_at: now };
                return tracer.emit(now, event);
            }
        };
        if core::mem::replace(seen, SeenSlot::Unreadable) != SeenSlot::Unreadable {
            tracer.emit(now, TraceEvent::SlotUnreadable { slot, reason });
        }
    }

    fn trace_role(&mut self, now: Instant, own: Slot, voter: &Voter<'_>, tracer: &mut Tracer<'_>) {
        let role = voter.role();
        if self.role.replace(role) == Some(role) {
            return;
        }
        if let Role::Candidate(_) = role {
            for slot in Slot::ALL.into_iter().filter(|slot| *slot != own) {
                if let SeenSlot::Valid { state, term, changed_at, .. } = self.slots[slot.index()]
                    && state.is_active()
                {
                    let ms_ago = now.since(changed_at).as_millis() as u64;
                    tracer.emit(now, TraceEvent::SlotIdle { slot, term, ms_ago });
                }
            }
        }
        let (role, term) = match role {
            Role::Starting => ("starting", None),
            Role::Following => ("standby", None),
            Role::Candidate(term) => ("candidate", Some(term)),
            Role::Leading(term) => ("leader", Some(term)),
            Role::Draining(term) => ("stepping-down", Some(term)),
            Role::Stopping => ("stopping", None),
            Role::Stopped => ("stopped", None),
            Role::Refused(_) => ("refused", None),
        };
        tracer.emit(now, TraceEvent::RoleChanged { role, term });
    }
}

impl Log<'_> {
    /// Records the requests that are in progress when tracing begins.
    pub(super) fn trace_pending(&mut self, now: Instant, table: &Table<'_>) {
        for slot in table.slots.iter() {
            let stage = match slot.stage {
                Stage::Free => continue,
                Stage::Ready => "ready",
                Stage::Parked => "waiting",
                Stage::Throttled => "throttled",
                Stage::Joined(_) => "committing",
                Stage::CorruptBlock(_) => "corrupt-block",
            };
            self.trace_work(now, slot, WorkStep::Pending(stage));
        }
    }

    /// Records a step of the request in this slot of the table.
    #[inline]
    pub(super) fn trace_work(&mut self, now: Instant, slot: &table::Slot<'_>, step: WorkStep) {
        if !self.tracer.is_enabled() {
            return;
        }
        let (client, work) = (slot.client, work_name(&slot.work));
        // Only a client's request has a number. The field is stale for the server's own work.
        let number = if slot.asked.is_some() { slot.number } else { 0 };
        let event = match step {
            WorkStep::Queued => TraceEvent::WorkQueued { client, work, number },
            WorkStep::Throttled => TraceEvent::WorkThrottled { client, work, number },
            WorkStep::Joined(commit) => TraceEvent::CommitJoined { client, work, number, commit },
            WorkStep::Done => TraceEvent::WorkDone { client, work, number },
            WorkStep::Refused(error) => TraceEvent::WorkRefused { client, work, number, error },
            WorkStep::Pending(stage) => TraceEvent::WorkPending { client, work, number, stage },
        };
        self.tracer.emit(now, event);
    }

    #[inline]
    pub(super) fn trace_lock_received(
        &mut self,
        now: Instant,
        client: ClientId,
        lock_request: &ToServer,
    ) {
        let event = match *lock_request {
            ToServer::Request { name: lock, mode } => {
                TraceEvent::LockRequestReceived { client, lock, mode }
            }
            ToServer::Release { name: lock, generation, kept } => {
                TraceEvent::ReleaseReceived { client, lock, kept, generation }
            }
        };
        self.tracer.emit(now, event);
    }

    #[inline]
    pub(super) fn trace_lock_sent(&mut self, client: ClientId, message: &ToClient) {
        if !self.tracer.is_enabled() {
            return;
        }
        let event = match *message {
            ToClient::Grant { name: lock, generation, mode } => {
                TraceEvent::GrantSent { client, lock, mode, generation }
            }
            ToClient::Revoke { name: lock, generation, to } => {
                TraceEvent::RevokeSent { client, lock, to, generation }
            }
            ToClient::Refuse { name: lock, mode, refusal: reason } => {
                TraceEvent::RefusalSent { client, lock, mode, reason }
            }
            ToClient::Recover { .. } => return,
        };
        self.tracer.emit(self.tracer.now(), event);
    }
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Following => "none",
        Phase::Loading(_) => "finding-root",
        Phase::TakingOver(_) => "first-commit",
        Phase::LoadingClients(_) => "loading-clients",
        Phase::Serving(_) => "serving",
        Phase::Ending { .. } => "ending-term",
    }
}

fn work_name(work: &Work) -> &'static str {
    match work {
        Work::Load(_) => "load-clients",
        Work::DrainFreed => "free-extents",
        Work::DrainReferences => "count-references",
        Work::Snapshots => "snapshots",
        Work::FreeQuarantined { .. } => "free-quarantined",
        Work::FreeExposed => "free-exposed",
        Work::Configure => "configure",
        Work::CheckBlock => "check-block",
        Work::PickCompaction => "pick-compaction",
        Work::LocalCompaction => "local-compaction",
        Work::Compacted { .. } => "compaction-result",
        Work::CompactReady { .. } => "compaction-ready",
        Work::CancelCompaction { .. } => "cancel-compaction",
        Work::Greet { .. } => "greeting",
        Work::Loan => "loan",
        Work::Trim(_) => "trim",
        Work::Transaction { .. } => "transaction",
        Work::Declare { .. } => "declaration",
        Work::Shard(_) => "shard",
        Work::Unshare(..) => "unshare",
        Work::Farewell => "farewell",
        Work::Evict(_) => "eviction",
        Work::UpdateRecord(_) => "update-client",
    }
}
