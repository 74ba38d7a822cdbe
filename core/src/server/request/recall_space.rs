//! Recall of unused loans when a client needs the space.
//!
//! ```text
//!              recall sent     has blocks           blocks returned
//!   Unknown ---------> Asked -------------> Coming ---------------> Unknown
//!      ^                 | has none
//!      |  new loan       v
//!      +--------------- None
//! ```
//!
//! Clients borrow ahead, so on a full volume idle clients may hold the remaining space. A loan that
//! finds no space therefore does not fail at once: the leader sends a recall to all other clients,
//! and the loan waits for the blocks that they return.
//!
//! # Invariants
//!
//! * A loan waits only for work in progress: the answer to a recall, announced blocks, the draining
//!   of freed extents, a trim or a compaction. It waits at most [`RECALL_MAX`], or
//!   [`RECLAIM_MAX`] if a request on the mount waits for it.
//! * A client that had nothing gets no further recall until it receives a loan, or until a short
//!   delay has passed in which it may have deleted files. On a volume that is really full, loans
//!   therefore rarely wait and recalls do not loop.
//! * The recall state ends with the term. The next leader sends new recalls, and the old ones are
//!   harmless.

use super::loan::{LoanState, SpaceWait};
use super::table::{Slot, Table, Work};
use crate::block::Chaos;
use crate::format::records::Pool;
use crate::format::wire::message::{LoanPurpose, ServerRequest};
use crate::format::{ClientId, CommitNo};
use crate::server::clients::Clients;
use crate::server::clients::members::{Members, RecallState};
use crate::server::commits::Commits;
use crate::server::compaction::Compactions;
use crate::server::compaction::reclaim::Pressure;
use crate::server::log::Log;
use crate::store::Store;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest that a loan waits for a recall. A client answers within milliseconds.
const RECALL_MAX: Duration = Duration::from_secs(1);
/// The longest that a loan waits for compactions.
const RECLAIM_MAX: Duration = Duration::from_secs(5);

impl LoanState {
    /// Whether the volume lacks space for it, and a request on the mount waits for it.
    pub(in crate::server) fn is_awaited(&self) -> bool {
        self.lacks.is_some()
            && !matches!(self.purpose, LoanPurpose::Unstated | LoanPurpose::Prefetch)
    }

    /// The urgency of compaction after it has found no space. Mild pressure is applied once.
    pub(in crate::server) fn pressure(&self) -> Option<Pressure> {
        let deletes = matches!(self.purpose, LoanPurpose::Unstated | LoanPurpose::Delete);
        match self.lacks? == Pool::Runs && deletes {
            true => Some(Pressure::Urgent),
            false => self.space_wait.is_none().then_some(Pressure::Mild),
        }
    }

    /// Begins or continues to wait for more than `free` blocks, if any are coming.
    pub(in crate::server) fn wait(&mut self, now: Instant, free: u64, is_coming: bool) {
        let wait = if self.is_awaited() { RECLAIM_MAX } else { RECALL_MAX };
        let until = self.space_wait.map_or(now.plus(wait), |short| short.until);
        self.space_wait = Some(SpaceWait { until, free });
        self.is_last = now >= until || !is_coming;
    }
}

/// The leader's state about returned space.
#[derive(Default)]
pub(in crate::server) struct Recalls {
    /// The last commit in which blocks were freed. The next commit drains them into the free trees.
    last_freeing_commit: CommitNo,
    /// Fault injection: makes the first attempt of a loan find no space.
    chaos: Option<Chaos>,
}

impl Recalls {
    /// Called at the end of a term.
    pub(in crate::server) fn reset(&mut self) {
        self.last_freeing_commit = CommitNo(0);
    }

    /// Called when a request has freed blocks in this commit.
    pub(in crate::server) fn on_freed(&mut self, commit: CommitNo) {
        self.last_freeing_commit = commit;
    }

    /// Whether freed blocks wait for the confirmation of their commit.
    pub(in crate::server) fn awaits_commit(&self, commits: &Commits) -> bool {
        self.last_freeing_commit > commits.confirmed()
    }

    pub(in crate::server) fn inject(&mut self, chaos: Chaos) {
        self.chaos = Some(chaos);
    }

    /// Whether fault injection makes this loan's first attempt find no space.
    pub(in crate::server) fn is_made_short(&mut self, slot: &Slot<'_>) -> bool {
        let is_new = matches!(slot.work, Work::Loan) && slot.loan.space_wait.is_none();
        is_new && self.chaos.as_mut().is_some_and(Chaos::triggers)
    }

    /// Called after a loan. The client may have unused blocks again, and may have returned some.
    pub(in crate::server) fn on_lent(
        &mut self,
        slot: &Slot<'_>,
        store: &Store<'_>,
        members: &mut Members<'_>,
        compactions: &mut Compactions<'_>,
    ) {
        let is_block = |pool: u8| pool == Pool::Data as u8 || pool == Pool::Runs as u8;
        let has_more = slot.loan.lent.iter().any(|extent| is_block(extent.pool));
        let (client, commit) = (slot.client, slot.loan.commit);
        if slot.loan.lent.iter().any(|extent| extent.pool == Pool::Runs as u8) {
            compactions.planner.reclaim.lower_pressure();
            if store.trees.free.free_blocks() < store.floors().data() {
                // Compaction refills the reserve while deletes use it.
                compactions.press(Pressure::Mild, store);
            }
        }
        let Some(member) = members.find(client) else { return };
        if matches!(member.recall, RecallState::Coming(_)) {
            self.last_freeing_commit = commit;
            member.recall = RecallState::Unknown;
        } else if has_more && matches!(member.recall, RecallState::None(_)) {
            member.recall = RecallState::Unknown;
        }
    }
}

/// Sends a recall to all clients except `but`.
pub(in crate::server) fn recall(
    now: Instant,
    but: ClientId,
    clients: &mut Clients<'_>,
    log: &mut Log<'_>,
) {
    let until = now.plus(RECALL_MAX);
    for member in clients.members.all_mut() {
        if member.client != but
            && member.is_mounted()
            && member.recall.is_unknown(now)
            && let Some(session) = clients.sessions.find(member.client)
            && clients.sessions.request(session, &ServerRequest::Recall).is_ok()
        {
            member.recall = RecallState::Asked(until);
            log.counters.recalls += 1;
        }
    }
}

/// Whether any client may soon return blocks: it was asked for them, or is discarding them.
pub(in crate::server) fn is_returning(
    now: Instant,
    members: &Members<'_>,
    table: &Table<'_>,
) -> bool {
    let waits =
        |client| table.active().any(|slot| slot.client == client && slot.loan.space_wait.is_some());
    members.all().iter().any(|member| match member.recall {
        _ if member.is_mounted() && member.trimming > 0 => true,
        RecallState::Asked(until) => now < until,
        // A client that waits for blocks returns none meanwhile.
        RecallState::Coming(until) => now < until && !waits(member.client),
        RecallState::Unknown | RecallState::None(_) => false,
    })
}

/// Handles a client's answer that it is returning this many blocks.
pub(in crate::server) fn on_recalled(
    now: Instant,
    client: ClientId,
    blocks: u64,
    members: &mut Members<'_>,
) {
    let Some(member) = members.find(client) else { return };
    let until = now.plus(RECALL_MAX);
    member.recall = if blocks == 0 { RecallState::None(until) } else { RecallState::Coming(until) };
}
