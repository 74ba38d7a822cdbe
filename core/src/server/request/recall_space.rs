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
//!   of freed extents, a trim or a compaction. It waits at most [`Timer::Recall`], or
//!   [`RECLAIM_MAX`] if a request on the mount waits for it.
//! * A client that had nothing gets no further recall until it receives a loan, or until a short
//!   delay has passed in which it may have deleted files. On a volume that is really full, loans
//!   therefore rarely wait and recalls do not loop.
//! * The recall state ends with the term. The next leader sends new recalls, and the old ones are
//!   harmless.

use super::Requests;
use super::loan::{LoanState, SpaceWait};
use super::table::{Stage, Work};
use crate::block::Chaos;
use crate::format::ClientId;
use crate::format::records::Pool;
use crate::format::wire::message::{LoanPurpose, ServerRequest};
use crate::server::Server;
use crate::server::clients::members::{Member, MemberState, RecallState};
use crate::server::compaction::reclaim::Pressure;
use crate::server::timers::Timer;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest that a loan waits for compactions.
const RECLAIM_MAX: Duration = Duration::from_secs(5);

/// Whether the volume lacks space for a loan that a request on the mount waits for.
fn is_awaited(loan: &LoanState) -> bool {
    loan.lacks.is_some() && !matches!(loan.purpose, LoanPurpose::Unstated | LoanPurpose::Prefetch)
}

/// The urgency of compaction for a loan.
fn pressure(loan: &LoanState) -> Option<Pressure> {
    let deletes = matches!(loan.purpose, LoanPurpose::Unstated | LoanPurpose::Delete);
    loan.lacks.map(|pool| match pool == Pool::Runs && deletes {
        true => Pressure::Urgent,
        false => Pressure::Mild,
    })
}

impl Requests<'_> {
    /// Whether fault injection makes this loan's first attempt find no space.
    pub(super) fn is_made_short(&mut self, index: usize) -> bool {
        let slot = &self.table.slots[index];
        let is_new = matches!(slot.work, Work::Loan) && slot.loan.space_wait.is_none();
        is_new && self.chaos.as_mut().is_some_and(Chaos::triggers)
    }

    /// The earliest deadline of the loans that wait for space.
    pub(in crate::server) fn recall_deadline(&self) -> Option<Instant> {
        if self.table.throttled() == 0 {
            return None;
        }
        let throttled = self.table.slots.iter().filter(|slot| slot.stage == Stage::Throttled);
        throttled.filter_map(|slot| slot.loan.space_wait.map(|short| short.until)).min()
    }
}

impl Server<'_> {
    /// Called when a loan has found no space. It resumes when more is free, or when there is
    /// nothing to wait for.
    pub(super) fn on_out_of_space(&mut self, now: Instant, index: usize) {
        let slot = &self.requests.table.slots[index];
        let (client, short) = (slot.client, slot.loan.space_wait);
        let (is_awaited, pressure) = (is_awaited(&slot.loan), pressure(&slot.loan));
        if slot.loan.lacks.is_some() && slot.loan.purpose != LoanPurpose::Prefetch {
            self.clients.courtesy.on_space_needed();
        }
        self.recall(now, client);
        self.revoke_pins(now);
        if let Some(pressure) = pressure.filter(|at| short.is_none() || *at == Pressure::Urgent) {
            self.press(pressure);
        }
        if self.requests.last_freeing_commit > self.commits.confirmed() {
            self.commits.close_soon(now);
        }
        let wait = if is_awaited { RECLAIM_MAX } else { self.timers.duration(Timer::Recall) };
        let until = short.map_or(now.plus(wait), |short| short.until);
        let free = self.store.trees.free.free_blocks();
        let is_last = now >= until || !self.is_space_coming(now, is_awaited);
        let loan = &mut self.requests.table.slots[index].loan;
        (loan.space_wait, loan.is_last) = (Some(SpaceWait { until, free }), is_last);
        self.requests.table.ready(index);
    }

    /// Whether a loan waits for blocks.
    pub(super) fn waits_for_space(&self, now: Instant, loan: &LoanState) -> bool {
        let Some(short) = loan.space_wait.filter(|_| !loan.is_last) else { return false };
        let has_more = self.store.trees.free.free_blocks() > short.free;
        !has_more && now < short.until && self.is_space_coming(now, is_awaited(loan))
    }

    /// Starts on-demand compaction.
    fn press(&mut self, pressure: Pressure) {
        let seq = self.store.root().map_or(0, |root| root.fields().next_seq.get());
        self.compactions.planner.reclaim.press(pressure, seq);
    }

    /// Sends a recall to all clients except `but`.
    fn recall(&mut self, now: Instant, but: ClientId) {
        let until = self.timers.after(now, Timer::Recall);
        for member in self.clients.members.all_mut() {
            if member.client != but
                && member.state == MemberState::Mounted
                && member.recall.is_unknown(now)
                && let Some(session) = self.clients.sessions.find(member.client)
                && self.clients.sessions.request(session, &ServerRequest::Recall).is_ok()
            {
                member.recall = RecallState::Asked(until);
                self.log.counters.recalls += 1;
            }
        }
    }

    /// Handles a client's answer that it is returning this many blocks.
    pub(in crate::server) fn on_recalled(&mut self, now: Instant, client: ClientId, blocks: u64) {
        let until = self.timers.after(now, Timer::Recall);
        if let Some(member) = self.clients.members.find(client) {
            member.recall = match blocks {
                0 => RecallState::None(until),
                _ => RecallState::Coming(until),
            };
        }
    }

    /// Called after a loan. The client may have unused blocks again, and may have returned some.
    pub(super) fn on_lent(&mut self, index: usize) {
        let slot = &self.requests.table.slots[index];
        let is_block = |pool: u8| pool == Pool::Data as u8 || pool == Pool::Runs as u8;
        let has_more = slot.loan.lent.iter().any(|extent| is_block(extent.pool));
        let (client, commit) = (slot.client, slot.loan.commit);
        if slot.loan.lent.iter().any(|extent| extent.pool == Pool::Runs as u8) {
            self.compactions.planner.reclaim.lower_pressure();
            if self.store.trees.free.free_blocks() < self.store.floors().data() {
                // Compaction refills the reserve while deletes use it.
                self.press(Pressure::Mild);
            }
        }
        let Some(member) = self.clients.members.find(client) else { return };
        if matches!(member.recall, RecallState::Coming(_)) {
            self.requests.last_freeing_commit = commit;
            member.recall = RecallState::Unknown;
        } else if has_more && matches!(member.recall, RecallState::None(_)) {
            member.recall = RecallState::Unknown;
        }
    }

    /// Whether more space may soon be free.
    fn is_space_coming(&self, now: Instant, awaits_compaction: bool) -> bool {
        let is_compacting = self.compactions.is_compacting();
        let drain = &self.requests.drain;
        let is_draining =
            (!drain.is_over || drain.is_truncated) && !self.store.trees.freed.is_empty();
        let waits = |client| {
            self.requests.table.slots.iter().any(|slot| {
                slot.client == client && slot.stage != Stage::Free && slot.loan.space_wait.is_some()
            })
        };
        let is_trimming =
            |member: &Member| member.state == MemberState::Mounted && member.trimming > 0;
        is_draining
            || self.clients.members.all().iter().any(is_trimming)
            || (awaits_compaction && is_compacting)
            || self.requests.last_freeing_commit > self.commits.confirmed()
            || self.clients.members.all().iter().any(|member| match member.recall {
                RecallState::Asked(until) => now < until,
                // A client that waits for blocks returns none meanwhile.
                RecallState::Coming(until) => now < until && !waits(member.client),
                RecallState::Unknown | RecallState::None(_) => false,
            })
    }
}
