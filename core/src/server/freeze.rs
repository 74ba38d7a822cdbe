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
//! The freeze for a [snapshot](super::snapshots) goes from `Draining` through `Recording`, in which
//! the leader keeps writing, to `Thawing`. Commands neither see nor end it, and their own freeze
//! waits until the snapshot is finished.
//!
//! # Invariants
//!
//! * From the answer to a freeze until the freeze ends, every client has committed all its changes,
//!   and no node writes to the device, except to the quorum blocks. The leader runs no request and
//!   submits no I/O. It still grants locks, which needs neither.
//! * A freeze succeeds only if every client with a record has stopped writing. No new client is
//!   recorded meanwhile.
//! * For a snapshot, no client is asked to stop writing while another writes back mapped pages.
//! * A freeze ends on each node by its own clock. It is not durable, and ends with the term.
//! * A thaw reports success only on evidence from after its arrival: this leader was still frozen,
//!   each client has answered that it was too, and a claim check shows no later leader. The
//!   argument needs no clock.
//! * Only a thaw with the token can be repeated. Without it, a thaw that finds the freeze ended
//!   never succeeds: the earlier thaw may have come before the end of the snapshot.

use super::asked::Asked;
use super::claims::Claims;
use super::clients::Clients;
use super::clients::members::{Member, Members, Quiescence};
use super::events::ServerEvent;
use super::log::Log;
use crate::format::ClientId;
use crate::format::wire::message::{
    FreezeReport, FreezeRequest, FreezeResult, ServerAnswer, ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::node::Next;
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
    /// The clients are quiet, and the leader records a snapshot.
    Recording,
    /// Writes have resumed. The thaw waits for this claim check and this many clients.
    Thawing {
        check: CheckToken,
        awaited: usize,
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
    waiter: Option<Asked>,
    /// How it ended.
    report: FreezeReport,
    /// A thaw without its token has ended it.
    is_taken_over: bool,
    /// The freeze in progress is that of a snapshot, which leaves `token` and `report` alone.
    is_for_snapshot: bool,
    /// How the last such freeze ended.
    snapshot_report: Option<FreezeReport>,
    /// That snapshot is not finished. A command's freeze would stop its job.
    is_creating: bool,
    /// A command's request that waits for it.
    queued: Option<(Asked, FreezeRequest)>,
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
            is_for_snapshot: false,
            snapshot_report: None,
            queued: None,
            is_creating: false,
        }
    }

    /// Whether a freeze is being reached or holds.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Idle | Phase::Thawing { .. })
    }

    /// Whether a command's freeze or thaw is in progress, or waits for its turn.
    pub(super) fn is_commanded(&self) -> bool {
        self.phase != Phase::Idle && !self.is_for_snapshot || self.queued.is_some()
    }

    /// Begins the freeze for a snapshot. No other may be in progress.
    pub(super) fn begin_for_snapshot(&mut self, until: Instant) {
        assert!(self.phase == Phase::Idle);
        (self.phase, self.until) = (Phase::Draining, until);
        (self.is_for_snapshot, self.is_creating, self.snapshot_report) = (true, true, None);
    }

    /// Whether all clients are quiet for a snapshot.
    pub(super) fn is_recording(&self) -> bool {
        self.phase == Phase::Recording
    }

    /// How the last freeze for a snapshot has ended, if it has.
    pub(super) fn snapshot_report(&self) -> Option<FreezeReport> {
        self.snapshot_report
    }

    /// Called when the creation of a snapshot has ended. After a failure its freeze may still hold.
    pub(super) fn on_creation_ended(&mut self, clients: &mut Clients<'_>, log: &mut Log<'_>) {
        self.is_creating = false;
        if self.is_for_snapshot {
            self.end(FreezeResult::Interrupted.into(), clients, log);
        }
    }

    /// Lets the quiet clients write again. Each of them, and the claim check, confirms the freeze.
    pub(super) fn begin_thaw(
        &mut self,
        now: Instant,
        check: CheckToken,
        members: &mut Members<'_>,
    ) {
        let awaited = members.all().iter().filter(|member| self.includes(member)).count();
        mutant!(ThawIgnoresMounts => let awaited = 0);
        (self.phase, self.until) = (Phase::Thawing { check, awaited }, now.plus(CONFIRM_TIMEOUT));
        release_clients(members);
    }

    /// Whether the freeze depends on this client. A snapshot has no quarantined or unwritten
    /// block, so an evicted client that can write no others does not count.
    fn includes(&self, member: &Member) -> bool {
        mutant!(RetainedFileInSnapshot if self.is_for_snapshot => return !member.was_evicted());
        !(self.is_for_snapshot && member.is_harmless())
    }

    /// Whether the leader runs no requests.
    pub(super) fn holds_requests(&self) -> bool {
        self.phase == Phase::Settling || self.holds_io()
    }

    /// Whether the leader submits no I/O.
    pub(super) fn holds_io(&self) -> bool {
        mutant!(FrozenLeaderWrites => return false);
        self.phase == Phase::Frozen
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

    /// Handles a request to freeze the volume.
    pub(super) fn on_freeze(
        &mut self,
        now: Instant,
        asked: Asked,
        request: &FreezeRequest,
        clients: &mut Clients<'_>,
    ) {
        if self.is_commanded() {
            return send_report(clients, asked, FreezeResult::AlreadyFrozen.into());
        }
        if self.is_creating {
            self.queued = Some((asked, *request));
            return;
        }
        *self = Freeze {
            phase: Phase::Draining,
            token: request.token,
            until: now.plus(Duration::from_millis(request.timeout_ms.into())),
            waiter: Some(asked),
            ..Freeze::new()
        };
    }

    /// Handles a request to end the freeze with this token, or any freeze if it is 0.
    pub(super) fn on_thaw(
        &mut self,
        now: Instant,
        asked: Asked,
        token: u64,
        begin_claim_check: impl FnOnce() -> CheckToken,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        mutant!(LateThawSucceeds if token == 0 && self.phase == Phase::Idle => {
            return send_report(clients, asked, self.report);
        });
        let phase = if self.is_for_snapshot { Phase::Idle } else { self.phase };
        let report = match phase {
            _ if token != 0 && token != self.token => FreezeResult::NotFrozen.into(),
            _ if token != 0 && self.is_taken_over => FreezeResult::Interrupted.into(),
            Phase::Idle if token == 0 => self.report_without_token(),
            Phase::Idle => self.report,
            Phase::Draining | Phase::Settling | Phase::Recording => {
                self.end(FreezeResult::Interrupted.into(), clients, log);
                FreezeResult::NotFrozen.into()
            }
            Phase::Frozen => {
                (self.waiter, self.is_taken_over) = (Some(asked), token == 0);
                return self.begin_thaw(now, begin_claim_check(), &mut clients.members);
            }
            Phase::Thawing { .. } => {
                return clients.answer(asked, Err(ErrorCode::Busy));
            }
        };
        send_report(clients, asked, report);
    }

    /// Handles a client's answer to the request to stop writing, or to write back its pages.
    pub(super) fn on_quiesced(
        &mut self,
        client: ClientId,
        error: Option<ErrorCode>,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        let member = clients.members.find(client);
        let Some(member) = member
            .filter(|it| matches!(it.quiescence, Quiescence::Asked | Quiescence::WritingBack))
        else {
            return;
        };
        match error {
            None if member.quiescence == Quiescence::WritingBack => {
                member.quiescence = Quiescence::WrittenBack;
            }
            None => member.quiescence = Quiescence::Quiet,
            Some(ErrorCode::Stopping) => member.quiescence = Quiescence::Departing,
            Some(_) => self.end(FreezeReport::new(FreezeResult::Expired, [client]), clients, log),
        }
    }

    /// Handles a client's answer to the end of a freeze. An error means that it had ended before.
    pub(super) fn on_unfrozen(
        &mut self,
        client: ClientId,
        error: Option<ErrorCode>,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        let Some(member) = clients.members.find(client) else { return };
        member.quiescence = Quiescence::Running;
        if let Phase::Thawing { awaited, .. } = &mut self.phase {
            match error {
                None => *awaited = awaited.saturating_sub(1),
                Some(_) => {
                    self.end(FreezeReport::new(FreezeResult::Unconfirmed, [client]), clients, log);
                }
            }
        }
    }

    /// Advances a freeze or a thaw. `is_settled` if no commit or I/O is in progress.
    pub(super) fn step(
        &mut self,
        now: Instant,
        is_settled: bool,
        claims: &Claims,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) -> Next {
        if let Some(report) = self.ending(now, claims, clients) {
            self.end(report, clients, log);
        }
        if let Some((asked, request)) = self.queued.take_if(|_| !self.is_creating) {
            self.on_freeze(now, asked, &request, clients);
        }
        if self.phase == Phase::Draining && self.write_back_pages(now, clients) {
            self.quiesce_clients(now, clients);
        }
        if self.phase == Phase::Settling && is_settled {
            self.phase = Phase::Frozen;
            log.push(ServerEvent::Frozen);
            if let Some(asked) = self.waiter.take() {
                send_report(clients, asked, FreezeResult::Done.into());
            }
        }
        for member in clients.members.all_mut() {
            if member.quiescence == Quiescence::ReleaseDue
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &ServerRequest::Unfreeze).is_ok()
            {
                member.quiescence = Quiescence::Releasing;
            }
        }
        if self.phase == Phase::Idle { Next::Idle } else { Next::At(self.until) }
    }

    /// The report with which the freeze or the thaw ends now, if it does.
    fn ending(&self, now: Instant, claims: &Claims, clients: &Clients<'_>) -> Option<FreezeReport> {
        let is_expired = self.until <= now;
        let named = |result, is_cause: &dyn Fn(&Member) -> bool| {
            let causes =
                clients.members.all().iter().filter(|it| self.includes(it) && is_cause(it));
            FreezeReport::new(result, causes.map(|member| member.client))
        };
        let any = |result, is_cause: &dyn Fn(&Member) -> bool| {
            Some(named(result, is_cause)).filter(|report| report.count > 0)
        };
        match self.phase {
            Phase::Idle => None,
            Phase::Thawing { check, awaited: 0 } if claims.is_clear(check) => {
                Some(FreezeResult::Done.into())
            }
            Phase::Thawing { .. } => is_expired.then(|| {
                named(FreezeResult::Unconfirmed, &|member| member.quiescence != Quiescence::Running)
            }),
            Phase::Draining | Phase::Settling | Phase::Frozen | Phase::Recording => {
                // A client that disconnects once it is quiet may still confirm at the thaw.
                let is_awaited =
                    |member: &Member| member.is_mounted() && member.quiescence != Quiescence::Quiet;
                let is_silent =
                    |member: &Member| is_awaited(member) && !clients.is_connected(member.client);
                let is_slow =
                    |it: &Member| is_awaited(it) && it.quiescence != Quiescence::WrittenBack;
                // The leader may have recorded a client whose greeting came before the freeze.
                let is_late =
                    |it: &Member| self.is_recording() && it.quiescence != Quiescence::Quiet;
                let is_abandoned = self.waiter.is_some_and(|(at, _)| !clients.sessions.is_up(at));
                any(FreezeResult::Evicted, &Member::is_evicting_or_evicted)
                    .or_else(|| any(FreezeResult::Silent, &is_silent))
                    .or_else(|| any(FreezeResult::Unconfirmed, &is_late))
                    .or_else(|| is_expired.then(|| named(FreezeResult::Expired, &is_slow)))
                    .or_else(|| is_abandoned.then(|| FreezeResult::Interrupted.into()))
            }
        }
    }

    /// Asks the clients to write back their pages for a snapshot. Returns whether all have.
    fn write_back_pages(&self, now: Instant, clients: &mut Clients<'_>) -> bool {
        let request = ServerRequest::WriteBack(self.remaining_ms(now).into());
        let takes_part = |member: &&mut Member| self.is_for_snapshot && member.is_mounted();
        let mut is_done = true;
        for member in clients.members.all_mut().iter_mut().filter(takes_part) {
            if member.quiescence == Quiescence::Running
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &request).is_ok()
            {
                member.quiescence = Quiescence::WritingBack;
            }
            is_done &= matches!(
                member.quiescence,
                Quiescence::WrittenBack | Quiescence::Asked | Quiescence::Quiet
            );
        }
        is_done
    }

    /// Asks the clients to stop writing, and notices when all have.
    fn quiesce_clients(&mut self, now: Instant, clients: &mut Clients<'_>) {
        let request = ServerRequest::Quiesce(self.remaining_ms(now).into());
        let mut is_quiet = true;
        for member in clients.members.all_mut().iter_mut().filter(|it| self.includes(it)) {
            let is_mounted = member.is_mounted();
            if is_mounted
                && matches!(member.quiescence, Quiescence::Running | Quiescence::WrittenBack)
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &request).is_ok()
            {
                member.quiescence = Quiescence::Asked;
            }
            is_quiet &= is_mounted && member.quiescence == Quiescence::Quiet;
        }
        if is_quiet {
            self.phase = if self.is_for_snapshot { Phase::Recording } else { Phase::Settling };
        }
    }

    fn end(&mut self, report: FreezeReport, clients: &mut Clients<'_>, log: &mut Log<'_>) {
        if core::mem::take(&mut self.is_for_snapshot) {
            (self.phase, self.snapshot_report) = (Phase::Idle, Some(report));
            return release_clients(&mut clients.members);
        }
        if matches!(self.phase, Phase::Frozen | Phase::Thawing { .. }) {
            log.push(ServerEvent::Thawed(report.result));
        }
        (self.phase, self.report) = (Phase::Idle, report);
        if let Some(asked) = self.waiter.take() {
            send_report(clients, asked, report);
        }
        release_clients(&mut clients.members);
    }
}

fn send_report(clients: &mut Clients<'_>, asked @ (_, ticket): Asked, report: FreezeReport) {
    let answer = match ticket.kind() {
        Kind::Freeze => ServerAnswer::Freeze(report),
        _ => ServerAnswer::Thaw(report),
    };
    clients.answer(asked, Ok(answer));
}

fn release_clients(members: &mut Members<'_>) {
    for member in members.all_mut() {
        member.quiescence = match member.quiescence {
            Quiescence::WritingBack
            | Quiescence::WrittenBack
            | Quiescence::Asked
            | Quiescence::Quiet => Quiescence::ReleaseDue,
            Quiescence::Departing => Quiescence::Running,
            other => other,
        };
    }
}
