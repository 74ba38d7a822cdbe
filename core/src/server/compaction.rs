//! Compaction scheduling: the choice of an executor, and the requests to clients.
//!
//! * [`planner`]: which runs are compacted, and when.
//! * [`job`]: a compaction that was requested from a client.
//! * [`remote`]: a client's compaction state.
//! * [`local`]: compaction by the server itself.
//! * [`budget`]: the size limit of a compaction.
//! * [`reclaim`]: compaction when a loan finds no space.
//! * [`space`]: the output space of a compaction.
//! * [`rewrite`]: the reference to a run with a bad block.
//! * [`delays`]: delays and timeouts.
//! * [`idle`]: compaction of an idle volume.
//!
//! # Executors
//!
//! Compactions go round-robin to the clients that have announced that they accept them, at most two
//! at a time for each. The server compacts by itself, one job at a time, if no client can, or while
//! level 0 is so far above its threshold that transactions are throttled. It also performs trivial
//! moves, which write nothing. On a nearly full or fragmented volume only the server compacts.
//!
//! # Ownership of output space
//!
//! Output space is a loan. Before the request is sent, it is recorded in the loan tree under the
//! client's id, in a separate list for each of the client's two job slots. It is released only when
//! the client is known to have stopped writing to it:
//!
//! * The client reports its result or an error.
//! * The client, welcomed by another server, reports that it has no compaction in progress. It gets
//!   no request before that, so all lists under its id are then left over from earlier terms.
//! * The client sends its farewell or is evicted, which ends all its loans.
//!
//! In particular, the inputs of an unresponsive client are reassigned, but it keeps the space.
//!
//! # Invariants
//!
//! * A request is sent only when the space, the job id and all inputs are durable: the inputs were
//!   durable when they were picked, and the space was allocated after that.

mod budget;
pub(super) mod delays;
mod idle;
pub(super) mod job;
pub(super) mod local;
pub(super) mod planner;
pub(super) mod reclaim;
pub(super) mod remote;
pub(super) mod rewrite;
pub(super) mod space;

use super::bad_blocks::BadBlocks;
use super::clients::Clients;
use super::clients::members::{Member, Members};
use super::counters::CompactionCounters;
use super::events::ServerEvent;
use super::limits::ServerLimits;
use super::log::Log;
use super::request::Requests;
use super::request::table::{Table, Work};
use crate::arena::{Arena, ArenaFull};
use crate::error::Error;
use crate::format::ClientId;
use crate::format::super_block::Super;
use crate::format::wire::message::{Compact, CompactRunRecord, CompactSpaceRecord, ServerRequest};
use crate::format::wire::{ErrorCode, Kind};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::picker::{LOWERS_MAX, UPPERS_MAX};
use crate::net::{RequestId, ServerSessions, SessionId};
use crate::node::Next;
use crate::store::Store;
use crate::store::trees::Trees;
use budget::Placement;
use core::time::Duration;
use delays::{COMPACTION_RETRY_DELAY, REMOTE_BUSY_DELAY};
use heapless::Vec;
use local::{LocalCompaction, Outcome};
use outrider_hal::Instant;
use planner::{Executor, Planned, Planner, Trigger};
use reclaim::Pressure;
use remote::Space;

/// The leader's compactions.
pub(super) struct Compactions<'m> {
    /// Picks compactions, and tracks the remote ones.
    pub(super) planner: Planner<'m>,
    /// The server's own compaction.
    pub(super) local: LocalCompaction<'m>,
}

impl<'m> Compactions<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        volume: &Super,
    ) -> Result<Compactions<'m>, ArenaFull> {
        Ok(Compactions {
            planner: Planner::carve(arena, limits)?,
            local: LocalCompaction::carve(arena, limits, volume)?,
        })
    }

    /// Abandons all compactions at the end of a term.
    pub(super) fn reset(&mut self) {
        self.local.reset();
        self.planner.reset();
    }

    pub(super) fn counters(&self) -> CompactionCounters {
        CompactionCounters { blocks: self.local.blocks(), ..self.planner.counters() }
    }

    /// Whether a compaction is running, or an on-demand round will start one.
    pub(super) fn is_compacting(&self) -> bool {
        self.planner.reclaim.ratio().is_some()
            || self.planner.is_active()
            || self.is_local_running()
    }

    /// Starts on-demand compaction.
    pub(super) fn press(&mut self, pressure: Pressure, store: &Store<'_>) {
        let seq = store.root().map_or(0, |root| root.fields().next_seq.get());
        self.planner.reclaim.press(pressure, seq);
    }

    /// Whether transactions must wait for compaction.
    pub(super) fn throttles_writes(&self, trees: &Trees) -> bool {
        self.planner.throttles_writes(&trees.level_runs, self.is_local_running())
    }

    /// The delay of a transaction whose runs have this many blocks.
    pub(super) fn backlog_delay(&self, trees: &Trees, blocks: impl FnOnce() -> u64) -> Duration {
        self.planner.backlog_delay(&trees.level_runs, self.is_local_running(), blocks)
    }

    fn is_local_running(&self) -> bool {
        !self.local.inputs().is_empty()
    }

    /// Supervises the remote compactions, and starts the picker when a compaction is due.
    pub(super) fn step(
        &mut self,
        now: Instant,
        store: &Store<'_>,
        requests: &mut Requests<'_>,
        clients: &mut Clients<'_>,
        bad_blocks: &mut BadBlocks<'_>,
        log: &mut Log<'_>,
    ) -> Next {
        let next = self.abandon_overdue(now, clients, log)
            | free_unstarted_space(now, &mut clients.members, &mut requests.table);
        self.begin_rewrite(bad_blocks, &mut requests.table);
        self.begin_local_retry(&mut requests.table);
        next | self.begin_pick(now, store, requests, clients)
    }

    fn begin_pick(
        &mut self,
        now: Instant,
        store: &Store<'_>,
        requests: &mut Requests<'_>,
        clients: &Clients<'_>,
    ) -> Next {
        let executor = self.executor(now, store, clients);
        self.planner.has_executor = executor.is_some();
        let aim = match self.planner.due(now, store, self.local.inputs()) {
            Ok(aim) => aim,
            Err(next) => return next,
        };
        if self.planner.is_tight && requests.needs_drain(&store.trees) {
            // The inputs of the last compaction, once free, are the space for the next.
            return Next::At(self.planner.defer(now));
        }
        if let Some(executor) = executor
            && let Ok(index) = requests.table.begin(Work::PickCompaction, ClientId(0))
        {
            if let Executor::Client(client, _) = executor {
                self.planner.last_asked = client;
            }
            self.planner.begin(index, aim, executor);
            Next::Idle
        } else {
            self.planner.postpone(now)
        }
    }

    /// Begins to rewrite a run with a bad block.
    fn begin_rewrite(&mut self, bad_blocks: &mut BadBlocks<'_>, table: &mut Table<'_>) {
        if let Some(run) = bad_blocks.next_rewrite()
            && self.planner.is_resting()
            && self.local.is_idle()
            && let Ok(index) = table.begin(Work::PickCompaction, ClientId(0))
        {
            bad_blocks.on_rewrite_begun(run.id);
            self.planner.begin(index, Trigger::Rewrite(run), Executor::Server);
        }
    }

    /// Retries locally a compaction that a client failed. If the request table is full, the runs
    /// are picked again later.
    fn begin_local_retry(&mut self, table: &mut Table<'_>) {
        if self.local.is_idle()
            && let Some(pick) = self.planner.take_local_retry()
            && let Ok(index) = table.begin(Work::LocalCompaction, ClientId(0))
        {
            self.local.begin(index, &pick, Placement::default());
        }
    }

    /// The executor of the next compaction: the next client in round-robin order, or the server if
    /// no client can compact or level 0 is at its limit.
    fn executor(&self, now: Instant, store: &Store<'_>, clients: &Clients<'_>) -> Option<Executor> {
        let willing = |member: &&Member| {
            member.is_mounted()
                && !self.planner.is_tight
                && member.compactions.is_willing(now)
                && clients.is_connected(member.client)
        };
        let can = |member: &Member| {
            let session = clients.sessions.find(member.client)?;
            let can_send = clients.sessions.can_request(session, Kind::Compact).is_ok();
            let place = member.compactions.vacant().filter(|_| can_send)?;
            Some((member.client, place))
        };
        let is_full = self.planner.is_level_0_full(&store.trees.level_runs);
        // Transactions have waited for one client in vain. Another job would restart that wait.
        let is_stalled =
            is_full && self.planner.jobs.iter().any(|job| job.pick.is_some() && job.is_slow);
        let is_free = self.planner.jobs.iter().any(|job| job.pick.is_none());
        let members = || clients.members.all().iter().filter(willing);
        let last = self.planner.last_asked;
        let candidates = members().filter_map(can).filter(|_| is_free && !is_stalled);
        let next = candidates.min_by_key(|(client, _)| (*client <= last, *client));
        let by_itself = members().next().is_none() || is_full;
        let own = (by_itself && self.local.is_idle()).then_some(Executor::Server);
        next.map(|(client, place)| Executor::Client(client, place)).or(own)
    }

    /// Abandons the jobs of clients that are disconnected or overdue.
    fn abandon_overdue(&mut self, now: Instant, clients: &Clients<'_>, log: &mut Log<'_>) -> Next {
        let mut next = Next::Idle;
        for at in 0..self.planner.jobs.len() {
            let client = self.planner.jobs[at].client;
            let is_up = clients.is_connected(client);
            let job = &mut self.planner.jobs[at];
            job.down_since = if is_up { None } else { Some(job.down_since.unwrap_or(now)) };
            job.is_slow |= job.slow_at().is_some_and(|at| at <= now);
            if job.abandon_at().is_some_and(|at| at <= now) {
                job.pick = None;
                self.planner.counters.lost += 1;
                self.planner.recheck();
                let event = ServerEvent::CompactionFailed(client, ErrorCode::NotConnected);
                log.push(event);
            } else {
                next |= job.next();
            }
        }
        next
    }

    /// Called when a step of the local compaction is durable. Returns the error if it has failed.
    pub(super) fn on_merged(
        &mut self,
        now: Instant,
        index: usize,
        table: &mut Table<'_>,
        bad_blocks: &mut BadBlocks<'_>,
        log: &mut Log<'_>,
    ) -> Option<Error> {
        let error = match self.local.on_durable() {
            Outcome::Continues => {
                table.ready(index);
                return None;
            }
            Outcome::Succeeded => {
                for run in self.local.last_inputs() {
                    bad_blocks.on_compacted(now, run.id());
                }
                self.planner.on_local_done(now, None);
                return None;
            }
            Outcome::Failed(error) => error,
        };
        if let Some(run) = self.local.unreadable_input(error) {
            self.planner.on_unreadable(run);
            log.push(ServerEvent::RunUnreadable(run, error));
        }
        self.planner.on_local_done(now, Some(error));
        Some(error)
    }

    /// Called when the planner has finished. Starts the compaction that it picked, if any.
    pub(super) fn on_planned(
        &mut self,
        now: Instant,
        table: &mut Table<'_>,
        clients: &mut Clients<'_>,
    ) {
        match self.planner.on_durable(now) {
            Planned::Nothing => {}
            Planned::Begin => {
                if let Ok(index) = table.begin(Work::LocalCompaction, ClientId(0)) {
                    let planner = &self.planner;
                    self.local.begin(index, planner.picked(), planner.placement);
                }
            }
            Planned::Ask(client, place) => self.request_remote(now, client, place, clients),
        }
    }

    fn request_remote(
        &mut self,
        now: Instant,
        client: ClientId,
        place: u8,
        clients: &mut Clients<'_>,
    ) {
        let session = clients.sessions.find(client);
        let name = session.and_then(|session| self.send_pick(session, &mut clients.sessions));
        let id = self.planner.id;
        let Some(member) = clients.members.find(client) else { return };
        let space = &mut member.compactions.spaces[usize::from(place)];
        let free = self.planner.jobs.iter().position(|job| job.pick.is_none());
        let (Some(name), Some(free)) = (name, free) else {
            // The request was not sent.
            *space = Space::Back(now);
            return;
        };
        *space = Space::Asked(id, Some(name));
        self.planner.counters.asked += 1;
        let pick = self.planner.picked().clone();
        let grants = core::mem::take(&mut self.planner.taken.grants);
        let job = &mut self.planner.jobs[free];
        (job.client, job.id, job.pick, job.grants) = (client, id, Some(pick), grants);
        (job.asked_at, job.down_since) = (now, None);
        (job.is_slow, job.needs_local_retry) = (false, false);
    }

    fn send_pick(
        &mut self,
        session: SessionId,
        sessions: &mut ServerSessions<'_>,
    ) -> Option<RequestId> {
        let (pick, id) = (self.planner.picked(), self.planner.id);
        let record = |run: &Run| CompactRunRecord::new(run.order, &run.entry);
        let uppers: Vec<_, UPPERS_MAX> = pick.uppers.iter().map(record).collect();
        let lowers: Vec<_, LOWERS_MAX> = pick.lowers.iter().map(record).collect();
        let grants = self.planner.taken.grants.iter();
        let spaces: Vec<_, CHANGE_MAX> =
            grants.map(|(run, extent)| CompactSpaceRecord::new(*run, *extent)).collect();
        let fixed = Compact::fixed(id, pick.target, pick.drop_tombstones, pick.tail_after);
        let compact = Compact::new(fixed, &uppers, &lowers, &spaces).ok()?;
        sessions.request(session, &ServerRequest::Compact(compact)).ok()
    }

    /// Handles a client's acceptance or refusal of a compaction request.
    pub(super) fn on_answer(
        &mut self,
        now: Instant,
        client: ClientId,
        name: RequestId,
        error: Option<ErrorCode>,
        members: &mut Members<'_>,
    ) {
        let Some(member) = members.find(client) else { return };
        let remote_state = &mut member.compactions;
        for space in &mut remote_state.spaces {
            let Space::Asked(id, Some(of)) = *space else { continue };
            if of != name {
                continue;
            }
            let Some(_) = error else {
                *space = Space::Out(id);
                continue;
            };
            *space = Space::Back(now);
            remote_state.ask_after = now.plus(REMOTE_BUSY_DELAY);
            self.planner.counters.refused += 1;
            if let Some(job) = self.planner.find(id) {
                self.planner.jobs[job].pick = None;
                self.planner.recheck();
            }
        }
    }

    /// Called when a client is removed, or reports that it has no compaction in progress. The
    /// client gets no more requests, and its inputs become available to others. The caller releases
    /// its output space. Returns the number of compactions that it may have been running.
    pub(super) fn forget(&mut self, client: ClientId, members: &mut Members<'_>) -> u64 {
        self.planner.forget(client);
        let Some(member) = members.find(client) else { return 0 };
        let remote_state = core::mem::take(&mut member.compactions);
        remote_state.spaces.iter().filter(|space| space.out().is_some()).count() as u64
    }
}

/// Begins to free the output space of jobs that clients have not started.
fn free_unstarted_space(now: Instant, members: &mut Members<'_>, table: &mut Table<'_>) -> Next {
    let mut next = Next::Idle;
    for at in 0..members.all().len() {
        let member @ Member { client, compactions, .. } = members.all()[at];
        let due = |space: &Space| matches!(space, Space::Back(from) if *from <= now);
        if member.is_mounted()
            && let Some(place) = compactions.spaces.iter().position(due)
            && table.begin(Work::CancelCompaction { place: place as u8 }, client).is_ok()
        {
            // Retried if it fails.
            members.all_mut()[at].compactions.spaces[place] =
                Space::Back(now.plus(COMPACTION_RETRY_DELAY));
        }
        for space in compactions.spaces {
            if let Space::Back(from) = space
                && from > now
            {
                next |= Next::At(from);
            }
        }
    }
    next
}
