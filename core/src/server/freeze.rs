//! Freezing the volume, so that a copy of the device shows one instant.
//!
//! ```text
//!         Freeze             all clients quiet             no commit or I/O in progress: answer
//!   Idle --------> Draining -------------------> Settling --------------------------> Frozen
//!    ^ ^              |                             |                                  |  |
//!    | +--------------+-----------------------------+--- timeout, eviction ------------+  | Thaw
//!    |                                                                                    v
//!    +----------- all clients have confirmed, and no later leader exists: answer ----- Thawing
//! ```
//!
//! # Invariants
//!
//! * From the answer to a freeze until the freeze ends, every client has committed all its changes,
//!   and no node writes to the device, except to the quorum blocks. The leader runs no request and
//!   submits no I/O. It still grants locks, which needs neither.
//! * A freeze succeeds only if every client with a record has stopped writing. No new client is
//!   recorded meanwhile.
//! * A freeze ends on each node by its own clock. It is not durable, and ends with the term.
//! * A thaw reports success only on evidence from after its arrival: this leader was still frozen,
//!   each client has answered that it was too, and a claim check shows no later leader. The
//!   argument needs no clock.
//! * Only a thaw with the token can be repeated. Without it, a thaw that finds the freeze ended
//!   never succeeds: the earlier thaw may have come before the end of the snapshot.

use super::Server;
use super::clients::members::{Member, MemberState, Quiescence};
use super::events::ServerEvent;
use crate::format::ClientId;
use crate::format::wire::message::{
    FreezeReport, FreezeRequest, FreezeResult, Outcome, ServerAnswer, ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant::{Mutant, is_active};
use crate::net::{SessionId, Ticket};
use crate::node::More;
use crate::quorum::CheckToken;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest that a thaw waits for the clients' confirmations.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The clients finish their changes and commit them.
    Draining,
    /// The leader finishes the commit that it is writing.
    Settling,
    Frozen,
    /// Writes have resumed. The thaw waits for this claim check and this many clients.
    Thawing {
        check: CheckToken,
        clients: usize,
    },
}

/// The current or last freeze of a term.
#[derive(Debug)]
pub(super) struct Freeze {
    phase: Phase,
    token: u64,
    /// The time at which the phase fails.
    until: Instant,
    /// The freeze or thaw request that waits for its answer.
    waiter: Option<(SessionId, Ticket)>,
    /// How it ended.
    report: FreezeReport,
    /// A thaw without its token has ended it.
    is_taken_over: bool,
}

impl Freeze {
    pub(super) fn new() -> Freeze {
        Freeze {
            phase: Phase::Idle,
            token: 0,
            until: Instant(0),
            waiter: None,
            report: FreezeResult::NotFrozen.into(),
            is_taken_over: false,
        }
    }

    /// Whether a freeze is being reached or holds.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Draining | Phase::Settling | Phase::Frozen)
    }

    /// Whether the leader runs no requests.
    pub(super) fn holds_requests(&self) -> bool {
        self.phase == Phase::Settling || self.holds_io()
    }

    /// Whether the leader submits no I/O.
    pub(super) fn holds_io(&self) -> bool {
        self.phase == Phase::Frozen && !is_active(Mutant::FrozenLeaderWrites)
    }

    /// The time at which the freeze ends, or a thaw stops waiting.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.phase != Phase::Idle).then_some(self.until)
    }

    /// Milliseconds until the freeze ends by itself; 0 if there is none.
    pub(super) fn remaining_ms(&self, now: Instant) -> u32 {
        let remaining = u32::try_from(self.until.since(now).as_millis()).unwrap_or(u32::MAX);
        if self.is_active() { remaining.max(1) } else { 0 }
    }

    /// The answer to a thaw without a token, once the freeze has ended. It is `Interrupted` only if
    /// the freeze has held until an earlier thaw.
    fn report_without_token(&self) -> FreezeReport {
        match self.report.result {
            FreezeResult::Done => FreezeResult::Interrupted.into(),
            FreezeResult::Interrupted => FreezeResult::NotFrozen.into(),
            _ => self.report,
        }
    }
}

impl Server<'_> {
    /// Whether the server leads a frozen volume.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.leader.freeze.holds_io()
    }

    /// Handles a request to freeze the volume.
    pub(super) fn on_freeze(
        &mut self,
        now: Instant,
        asked: (SessionId, Ticket),
        request: &FreezeRequest,
    ) {
        if self.leader.freeze.phase != Phase::Idle {
            return self.send_report(asked, FreezeResult::AlreadyFrozen.into());
        }
        self.leader.freeze = Freeze {
            phase: Phase::Draining,
            token: request.token,
            until: now.plus(Duration::from_millis(request.timeout_ms.into())),
            waiter: Some(asked),
            ..Freeze::new()
        };
    }

    /// Handles a request to end the freeze with this token, or any freeze if it is 0.
    pub(super) fn on_thaw(&mut self, now: Instant, asked: (SessionId, Ticket), token: u64) {
        self.step_freeze(now);
        let freeze = &mut self.leader.freeze;
        let report = match freeze.phase {
            _ if token != 0 && token != freeze.token => FreezeResult::NotFrozen.into(),
            _ if token != 0 && freeze.is_taken_over => FreezeResult::Interrupted.into(),
            Phase::Idle if token == 0 && !is_active(Mutant::LateThawSucceeds) => {
                freeze.report_without_token()
            }
            Phase::Idle => freeze.report,
            Phase::Draining | Phase::Settling => {
                self.end_freeze(FreezeResult::Interrupted.into());
                FreezeResult::NotFrozen.into()
            }
            Phase::Frozen => {
                (freeze.waiter, freeze.is_taken_over) = (Some(asked), token == 0);
                freeze.until = now.plus(CONFIRM_TIMEOUT);
                let clients = match is_active(Mutant::ThawIgnoresMounts) {
                    true => 0,
                    false => self.leader.clients.members.all().len(),
                };
                let check = self.begin_claim_check(now);
                self.leader.freeze.phase = Phase::Thawing { check, clients };
                return self.release_clients();
            }
            Phase::Thawing { .. } => {
                let busy = Outcome::Failed(ErrorCode::Busy, None);
                let _ = self.sessions.answer(asked.0, asked.1, &busy);
                return;
            }
        };
        self.send_report(asked, report);
    }

    /// Handles a client's answer to the request to stop writing.
    pub(super) fn on_quiesced(&mut self, client: ClientId, error: Option<ErrorCode>) {
        let member = self.leader.clients.members.find(client);
        let Some(member) = member.filter(|member| member.quiescence == Quiescence::Asked) else {
            return;
        };
        match error {
            None => member.quiescence = Quiescence::Quiet,
            Some(ErrorCode::Stopping) => member.quiescence = Quiescence::Departing,
            Some(_) => self.end_freeze(FreezeReport::new(FreezeResult::Expired, [client])),
        }
    }

    /// Handles a client's answer to the end of a freeze. An error means that it had ended before.
    pub(super) fn on_unfrozen(&mut self, client: ClientId, error: Option<ErrorCode>) {
        let Some(member) = self.leader.clients.members.find(client) else { return };
        member.quiescence = Quiescence::Running;
        if let Phase::Thawing { clients, .. } = &mut self.leader.freeze.phase {
            match error {
                None => *clients = clients.saturating_sub(1),
                Some(_) => self.end_freeze(FreezeReport::new(FreezeResult::Unconfirmed, [client])),
            }
        }
    }

    /// Advances a freeze or a thaw.
    pub(super) fn step_freeze(&mut self, now: Instant) {
        if let Some(report) = self.freeze_ending(now) {
            self.end_freeze(report);
        }
        if self.leader.freeze.phase == Phase::Draining {
            self.quiesce_clients(now);
        }
        if self.leader.freeze.phase == Phase::Settling
            && self.store.open_commit() == Some(self.leader.progress.confirmed.next())
            && self.transfers.in_flight == 0
        {
            self.leader.freeze.phase = Phase::Frozen;
            self.events.push(ServerEvent::Frozen);
            if let Some(asked) = self.leader.freeze.waiter.take() {
                self.send_report(asked, FreezeResult::Done.into());
            }
        }
        for member in self.leader.clients.members.all_mut() {
            if member.quiescence == Quiescence::ReleaseDue
                && let Some(session) = self.sessions.find(member.client)
                && self.sessions.request(session, &ServerRequest::Unfreeze).is_ok()
            {
                member.quiescence = Quiescence::Releasing;
            }
        }
    }

    /// Lets the store finish the commit that it is writing, while no request runs.
    pub(super) fn step_held_store(&mut self, now: Instant) -> More {
        if self.leader.freeze.holds_io() { More::No } else { self.step_store(now) }
    }

    /// The report with which the freeze or the thaw ends now, if it does.
    fn freeze_ending(&self, now: Instant) -> Option<FreezeReport> {
        let freeze = &self.leader.freeze;
        let is_expired = freeze.until <= now;
        let named = |result, is_cause: &dyn Fn(&Member) -> bool| {
            let causes = self.leader.clients.members.all().iter().filter(|member| is_cause(member));
            FreezeReport::new(result, causes.map(|member| member.client))
        };
        let any = |result, is_cause: &dyn Fn(&Member) -> bool| {
            Some(named(result, is_cause)).filter(|report| report.count > 0)
        };
        match freeze.phase {
            Phase::Idle => None,
            Phase::Thawing { check, clients: 0 } if self.is_claim_check_clear(check) => {
                Some(FreezeResult::Done.into())
            }
            Phase::Thawing { .. } => is_expired.then(|| {
                named(FreezeResult::Unconfirmed, &|member| member.quiescence != Quiescence::Running)
            }),
            Phase::Draining | Phase::Settling | Phase::Frozen => {
                // A client that disconnects once it is quiet may still confirm at the thaw.
                let is_awaited = |member: &Member| {
                    member.state == MemberState::Mounted && member.quiescence != Quiescence::Quiet
                };
                let is_silent =
                    |member: &Member| is_awaited(member) && !self.is_connected(member.client);
                let is_old = |member: &Member| is_awaited(member) && !member.can_freeze;
                let is_abandoned = freeze.waiter.is_some_and(|(at, _)| !self.sessions.is_up(at));
                any(FreezeResult::Evicted, &Member::is_evicting_or_evicted)
                    .or_else(|| any(FreezeResult::Silent, &is_silent))
                    .or_else(|| any(FreezeResult::Unsupported, &is_old))
                    .or_else(|| is_expired.then(|| named(FreezeResult::Expired, &is_awaited)))
                    .or_else(|| is_abandoned.then(|| FreezeResult::Interrupted.into()))
            }
        }
    }

    /// Asks the clients to stop writing, and notices when all have.
    fn quiesce_clients(&mut self, now: Instant) {
        let request = ServerRequest::Quiesce(self.leader.freeze.remaining_ms(now).into());
        let mut is_quiet = true;
        for member in self.leader.clients.members.all_mut() {
            let is_mounted = member.state == MemberState::Mounted;
            if is_mounted
                && member.quiescence == Quiescence::Running
                && let Some(session) = self.sessions.find(member.client)
                && self.sessions.request(session, &request).is_ok()
            {
                member.quiescence = Quiescence::Asked;
            }
            is_quiet &= is_mounted && member.quiescence == Quiescence::Quiet;
        }
        if is_quiet {
            self.leader.freeze.phase = Phase::Settling;
        }
    }

    fn release_clients(&mut self) {
        for member in self.leader.clients.members.all_mut() {
            member.quiescence = match member.quiescence {
                Quiescence::Asked | Quiescence::Quiet => Quiescence::ReleaseDue,
                Quiescence::Departing => Quiescence::Running,
                other => other,
            };
        }
    }

    fn end_freeze(&mut self, report: FreezeReport) {
        let freeze = &mut self.leader.freeze;
        if matches!(freeze.phase, Phase::Frozen | Phase::Thawing { .. }) {
            self.events.push(ServerEvent::Thawed(report.result));
        }
        (freeze.phase, freeze.report) = (Phase::Idle, report);
        if let Some(asked) = freeze.waiter.take() {
            self.send_report(asked, report);
        }
        self.release_clients();
    }

    fn send_report(&mut self, (session, ticket): (SessionId, Ticket), report: FreezeReport) {
        let answer = match ticket.kind() {
            Kind::Freeze => ServerAnswer::Freeze(report),
            _ => ServerAnswer::Thaw(report),
        };
        // The operator may have disconnected.
        let _ = self.sessions.answer(session, ticket, &Outcome::Done(answer));
    }
}
