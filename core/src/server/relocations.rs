//! The leader's part in the relocation of [exposed](crate::format::exposure) blocks. It knows no
//! files, so it has a writable mount do the work: for a read-only mount, and before a snapshot.
//!
//! ```text
//!        a snapshot             the copies fit             answered
//!   Idle ---------> Counting ------------------> Copying ----------> Idle
//! ```
//!
//! # Invariants
//!
//! * A mount is asked only when it has the current set of exposed files.
//! * A pass counts for the clients that were evicted when it began to count.
//! * Its copies leave a tenth of the volume available, or else half of what was.
//! * It goes on when the snapshot's request has ended, so that a later one finds it done.

use super::asked::Asked;
use super::clients::Clients;
use super::clients::members::{Member, Members, Relocation};
use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{
    FreezeReport, FreezeResult, PassRecord, RelocationRecord, ServerAnswer, ServerRequest, Statfs,
};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// The delay after a mount could not take a pass.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    Counting,
    /// The count has found this many blocks.
    Copying(u64),
    /// The copies of this many blocks do not fit.
    Unfit(u64),
    /// No mount can write, or a block cannot be copied.
    Failed,
}

/// The part of a leader that has blocks relocated.
#[derive(Debug, Default)]
pub(super) struct Relocations {
    phase: Phase,
    /// The mount that works on the phase.
    worker: Option<ClientId>,
    retry_at: Option<Instant>,
    /// The request of a read-only mount, and the mount that works on it.
    forwarded: Option<(Asked, ClientId)>,
}

/// Whether a client can relocate blocks, now or when it has connected again.
pub(super) fn may_relocate(member: &Member) -> bool {
    member.is_mounted() && !member.is_courtesy() && !member.is_read_only
}

impl Relocations {
    /// Begins a pass, unless one is in progress. Returns false if none is needed, or if retained
    /// files would prevent the snapshot anyway.
    pub(super) fn begin_pass(&mut self, members: &Members<'_>) -> bool {
        let retains = |it: &Member| it.was_evicted() && !it.is_harmless() && !it.needs_relocation();
        let all = members.all();
        let is_needed = all.iter().any(Member::needs_relocation) && !all.iter().any(retains);
        mutant!(ExposedInSnapshot => let is_needed = false);
        if is_needed && !self.is_running() {
            self.phase = Phase::Counting;
        }
        is_needed
    }

    /// Whether it needs no step.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_running() && self.forwarded.is_none()
    }

    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Counting | Phase::Copying(_))
    }

    /// Why the last pass lets no snapshot begin, if it does not.
    pub(super) fn report(&self, members: &Members<'_>) -> Option<FreezeReport> {
        let result = match self.phase {
            Phase::Idle => return None,
            Phase::Counting | Phase::Copying(_) => FreezeResult::Relocating,
            Phase::Unfit(_) => FreezeResult::NoRoom,
            Phase::Failed => FreezeResult::Evicted,
        };
        let causes = members.all().iter().filter(|member| member.needs_relocation());
        Some(FreezeReport::new(result, causes.map(|it| it.client))).filter(|it| it.count > 0)
    }

    /// The blocks for whose copies the last pass has found no room; 0 if it has ended otherwise.
    pub(super) fn unfit_blocks(&self) -> u64 {
        if let Phase::Unfit(blocks) = self.phase { blocks } else { 0 }
    }

    /// Whether the last pass has found no writable mount, or a block that cannot be copied.
    pub(super) fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    /// Gives the pass to a mount, and gives up on mounts that are gone.
    pub(super) fn step(&mut self, now: Instant, space: &Statfs, clients: &mut Clients<'_>) -> Next {
        if let Some((asked, _)) = self.forwarded.take_if(|(_, it)| !clients.is_connected(*it)) {
            clients.answer(asked, Err(ErrorCode::Busy));
        }
        self.worker.take_if(|worker| !clients.is_connected(*worker));
        self.retry_at.take_if(|at| *at <= now);
        if !self.is_running() || self.worker.is_some() || self.retry_at.is_some() {
            return self.retry_at.into();
        }

        let exposing = clients.members.all().iter().filter(|member| member.needs_relocation());
        let Some(era) = exposing.filter_map(|member| Some(member.eviction()?.era)).min() else {
            self.phase = Phase::Idle;
            return Next::Again;
        };
        let counts_only = self.phase == Phase::Counting;
        let request = ServerRequest::RelocateAll(PassRecord {
            ino_end: space.ino_next.0.into(),
            era: era.0.into(),
            counts_only: counts_only.into(),
            reserved: [0; 3],
        });

        match ask_a_writer(&request, clients) {
            Ok(worker) => {
                self.worker = Some(worker);
                if counts_only {
                    advance(&mut clients.members, Relocation::Due, Relocation::Begun);
                }
            }
            Err(ErrorCode::NotFound) => self.phase = Phase::Failed,
            Err(_) => self.retry_at = Some(now.plus(RETRY_DELAY)),
        }
        Next::Again
    }

    /// Handles a mount's answer to a pass.
    pub(super) fn on_pass_answered(
        &mut self,
        now: Instant,
        (from, result): (ClientId, Result<u64, ErrorCode>),
        space: &Statfs,
        members: &mut Members<'_>,
    ) {
        if self.worker.take_if(|worker| *worker == from).is_none() {
            return;
        }
        let room = space.blocks_free - (space.blocks / 10).min(space.blocks_free / 2);
        mutant!(PassIgnoresSpace => let room = u64::MAX);

        self.phase = match (self.phase, result) {
            (Phase::Counting, Ok(blocks)) if blocks > room => Phase::Unfit(blocks),
            (Phase::Counting, Ok(blocks @ 1..)) => Phase::Copying(blocks),
            (_, Ok(_)) => {
                advance(members, Relocation::Begun, Relocation::Done);
                Phase::Idle
            }
            (Phase::Copying(blocks), Err(ErrorCode::NoSpace)) => Phase::Unfit(blocks),
            (phase, Err(ErrorCode::Busy)) => {
                self.retry_at = Some(now.plus(RETRY_DELAY));
                phase
            }
            (_, Err(_)) => Phase::Failed,
        };
    }

    /// Passes the request of a read-only mount on.
    pub(super) fn on_request(
        &mut self,
        asked: Asked,
        blocks: RelocationRecord,
        clients: &mut Clients<'_>,
    ) {
        let worker = match self.forwarded {
            Some(_) => Err(ErrorCode::Busy),
            None => ask_a_writer(&ServerRequest::Relocate(blocks), clients),
        };
        match worker {
            Ok(worker) => self.forwarded = Some((asked, worker)),
            Err(error) => clients.answer(asked, Err(error)),
        }
    }

    /// Passes the answer back.
    pub(super) fn on_answered(
        &mut self,
        from: ClientId,
        error: Option<ErrorCode>,
        clients: &mut Clients<'_>,
    ) {
        if let Some((asked, _)) = self.forwarded.take_if(|(_, worker)| *worker == from) {
            let result = match error {
                None => Ok(ServerAnswer::AskRelocation),
                Some(error @ (ErrorCode::Io | ErrorCode::NoSpace)) => Err(error),
                Some(_) => Err(ErrorCode::Busy),
            };
            clients.answer(asked, result);
        }
    }
}

/// Sends a request to a writable mount. Fails with `NotFound` if there is none, and with `Busy` if
/// none can take it now.
fn ask_a_writer(
    request: &ServerRequest<'_>,
    clients: &mut Clients<'_>,
) -> Result<ClientId, ErrorCode> {
    let (_, version) = clients.members.retained.exposed();
    let mut error = ErrorCode::NotFound;
    mutant!(ReadOnlyAwaitsWriter => error = ErrorCode::Busy);

    for member in clients.members.all().iter().filter(|member| may_relocate(member)) {
        if member.exposed_sent == version
            && let Some(session) = clients.sessions.find(member.client)
            && clients.sessions.is_up(session)
            && clients.sessions.request(session, request).is_ok()
        {
            return Ok(member.client);
        }
        error = ErrorCode::Busy;
    }
    Err(error)
}

/// Moves the evicted clients that are in one state to another.
fn advance(members: &mut Members<'_>, from: Relocation, to: Relocation) {
    let exposing = members.all_mut().iter_mut().filter(|member| member.needs_relocation());
    for eviction in exposing.filter_map(Member::eviction_mut).filter(|it| it.relocation == from) {
        eviction.relocation = to;
    }
}
