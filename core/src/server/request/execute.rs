//! Request execution, from the run queue through the commit to the answer.
//!
//! ```text
//!                  executed             its commit is confirmed
//!   Ready ------------------> Joined -------------------------> answered
//!     ^ |                                                          ^
//!     | | waits for the cache, or for its owner                    |
//!     | +---> Parked                                               |
//!     | | back-pressure                                            |
//!     | +---> Throttled                  refused, nothing changed  |
//!     +-------+----------------------------------------------------+
//! ```
//!
//! Its commit, meanwhile:
//!
//! ```text
//!   open ---------------> closed ---------> durable ------------------> confirmed
//!     full, or the group     the store          a claim check shows
//!     commit delay is over   writes it          no later leader
//! ```
//!
//! A paused leader that does not know of its successor may read blocks that the successor has since
//! overwritten, and sees them as corrupt. Corruption is real only if no other server has led
//! meanwhile, so a request that reads a corrupt block also waits for a claim check.
//!
//! # Invariants
//!
//! * Requests run one at a time, in queue order. A request releases its pins before it waits for
//!   anything but the cache.
//! * A request that changes the volume is answered when its commit is confirmed. Such requests are
//!   answered in commit order.
//! * All requests that arrive while a commit is being written share the next commit.
//! * A waiting request or commit proceeds only after a claim check that began after the wait, and
//!   found no later leader.
//! * A check for the sake of refusals begins only when none is in progress, so it cannot starve the
//!   check that a commit waits for.

use super::compaction::{compacted, free_unused_space};
use super::eviction::{RecordUpdate, evict, update_record};
use super::farewell::farewell;
use super::freed::free_quarantined;
use super::greeting::greet;
use super::load::{Loading, load};
use super::loan::{loan, loan_answer, parse_loan_request};
use super::table::{Slot as Place, Stage, Work};
use super::transaction::{Opened, transaction};
use super::trim::Trim;
use super::{Context, Halt, Progress, Requests, declaration, shard};
use crate::error::{Error, Stop, Wait};
use crate::format::wire::message::{
    ClientRequest, Payload, ServerAnswer, ShardGrant, TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use crate::quorum::CheckToken;
use crate::server::clients::members::{Member, MemberState};
use crate::server::compaction::Compactions;
use crate::server::compaction::remote::RemoteCompactions;
use crate::server::events::ServerEvent;
use crate::server::trace::WorkStep;
use crate::server::{Phase, Server};
use crate::store::StoreEvent;
use crate::store::fenced::FencedLeaders;
use crate::trace::TraceEvent;
use outrider_hal::Instant;

/// Attempts of requests in one step of the server.
const RUNS_PER_STEP: u32 = 64;
/// Steps of the store in one step of the server.
const STORE_STEPS: u32 = 64;

impl Server<'_> {
    /// Runs the requests that are ready.
    pub(in crate::server) fn step_requests(&mut self, now: Instant) -> More {
        self.begin_jobs(now);
        self.wake_throttled(now);
        for _ in 0..RUNS_PER_STEP {
            while let Some(woken) = self.store.poll_wake() {
                self.requests.table.wake(woken);
            }
            if !self.is_in_term() {
                return More::No;
            }
            let Some(index) = self.requests.table.next() else {
                return if self.compactions.local.wants_step() { More::Yes } else { More::No };
            };
            self.run(now, index);
        }
        More::Yes
    }

    /// Runs one attempt of a request.
    pub(in crate::server) fn run(&mut self, now: Instant, index: usize) {
        if self.should_throttle(now, index) {
            let slot = &mut self.requests.table.slots[index];
            // The pinned blocks may have changed by the time it resumes.
            self.store.cache.release(&mut slot.pins);
            slot.pins.begin(slot.id);
            self.requests.table.throttle(index);
            self.log.counters.throttled += 1;
            self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Throttled);
            return;
        }
        let lists = self.store.freed_lists();
        let result = match self.requests.is_made_short(index) {
            true => Ok(Progress::OutOfSpace),
            false => self.replay(now, index).unwrap_or_else(|| self.run_handler(now, index)),
        };
        if self.store.freed_lists() != lists {
            self.requests.last_freeing_commit = self.store.current_commit();
        }
        let slot = &mut self.requests.table.slots[index];
        if let Err(Halt::Stop(Stop::Fail(error))) = result {
            self.store.cache.record_failure(&error);
            // The leader cannot serve without the client records.
            if matches!(slot.work, Work::Load(_)) {
                return self.resign(error);
            }
        }
        match result {
            Ok(progress) => {
                self.store.cache.release(&mut slot.pins);
                slot.pins.begin(slot.id);
                match progress {
                    Progress::More => self.requests.table.ready(index),
                    Progress::Done => self.on_done(now, index),
                    Progress::AlreadyDone => self.on_known(now, index),
                    Progress::Parked => slot.stage = Stage::Parked,
                    Progress::OutOfSpace => self.on_out_of_space(now, index),
                }
                // Background changes become durable after a delay.
                if self.store.open_commit().is_some() && !self.store.cache.is_unchanged() {
                    self.commits.close_eventually(now);
                }
            }
            Err(Halt::Refuse(error)) => self.refuse(now, index, error),
            Err(Halt::Stop(Stop::Fail(Error::Corrupt { .. }))) => {
                self.store.cache.release(&mut slot.pins);
                self.on_corrupt_block(now, index);
            }
            Err(Halt::Stop(Stop::Fail(error))) => self.refuse(now, index, error.into()),
            Err(Halt::Stop(Stop::Wait(Wait::Again))) => self.requests.table.ready(index),
            Err(Halt::Stop(Stop::Wait(Wait::Block(_) | Wait::Frame | Wait::Commit))) => {
                slot.stage = Stage::Parked;
            }
        }
    }

    /// Called when a request is complete. Its answer waits for the commit.
    fn on_done(&mut self, now: Instant, index: usize) {
        let slot = &mut self.requests.table.slots[index];
        let commit = match &slot.work {
            Work::Load(_) => {
                slot.stage = Stage::Free;
                return self.serve(now);
            }
            Work::DrainFreed | Work::FreeQuarantined { .. } | Work::CancelCompaction { .. } => {
                slot.stage = Stage::Free;
                if self.is_drain_behind() || self.requests.drain.is_truncated {
                    self.commits.close_soon(now);
                }
                return;
            }
            Work::Loan => {
                let commit = slot.loan.commit;
                self.on_lent(index);
                commit
            }
            Work::Evict(state) => state.commit,
            Work::CheckBlock => self.store.current_commit(),
            Work::Trim(_) => self.store.last_changed_commit(),
            Work::Greet { .. }
            | Work::Transaction { .. }
            | Work::Declare
            | Work::Shard(_)
            | Work::Farewell
            | Work::UpdateRecord(_)
            | Work::Configure
            | Work::PickCompaction
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::LocalCompaction => {
                self.store.open_commit().expect("the request has just changed the commit")
            }
        };
        self.join(now, index, commit);
    }

    /// Called for a request that was executed before. The state that it read may be as new as the
    /// last change.
    fn on_known(&mut self, now: Instant, index: usize) {
        match &self.requests.table.slots[index].work {
            // These have no client to answer.
            Work::Load(_)
            | Work::DrainFreed
            | Work::FreeQuarantined { .. }
            | Work::CancelCompaction { .. }
            | Work::PickCompaction
            | Work::LocalCompaction => self.answer(now, index),
            Work::CheckBlock if self.bad_blocks.has_found_bad() => {
                self.on_corrupt_block(now, index);
            }
            Work::CheckBlock
            | Work::Configure
            | Work::Greet { .. }
            | Work::Loan
            | Work::Trim(_)
            | Work::Transaction { .. }
            | Work::Declare
            | Work::Shard(_)
            | Work::Farewell
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::Evict(_)
            | Work::UpdateRecord(_) => self.join(now, index, self.store.last_changed_commit()),
        }
    }

    /// Makes a request wait until `commit` is confirmed.
    fn join(&mut self, now: Instant, index: usize, commit: CommitNo) {
        self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Joined(commit));
        let slot = &mut self.requests.table.slots[index];
        slot.stage = Stage::Joined(commit);
        let early = is_active(Mutant::AnswerBeforeDurable)
            && matches!(slot.work, Work::Loan | Work::Transaction { .. });
        if commit <= self.commits.confirmed() || early {
            self.answer(now, index);
        } else if self.store.open_commit() == Some(commit) {
            self.schedule_commit(now, index);
        }
    }

    /// Runs the next step of a request's handler.
    fn run_handler(&mut self, now: Instant, index: usize) -> Result<Progress, Halt> {
        let fenced = match &self.requests.table.slots[index].work {
            Work::FreeQuarantined { .. } => self.fenced_leaders(),
            _ => FencedLeaders::NONE,
        };
        let is_change = matches!(self.requests.table.slots[index].work, Work::Configure);
        let proposal = is_change
            .then(|| {
                self.settings.accepted_proposal(
                    &self.config.volume,
                    &self.voter,
                    &self.clients.members,
                )
            })
            .flatten();
        let table = &self.requests.table;
        let is_space_awaited = matches!(table.slots[index].work, Work::Trim(_))
            && table.active().any(|slot| slot.loan.space_wait.is_some());
        let error_if_full =
            if self.may_free_record() { ErrorCode::Busy } else { ErrorCode::TooMany };
        let is_forwarded = now < self.requests.handover_window_end || self.hands_over(index);
        let Server { requests, clients, compactions, store, config, log, bad_blocks, .. } = self;
        let Requests { table, drain, regions, scratch, recent_runs, .. } = requests;
        let Compactions { planner, local } = compactions;
        let members = &mut clients.members;
        let Place { work, loan: state, pins, payload: buffer, payload_len, client, .. } =
            &mut table.slots[index];
        let client = *client;
        let scratch = scratch.as_deref_mut().expect("carved");
        let volume_blocks = store.volume().blocks();
        let recent_runs = is_forwarded.then_some(recent_runs);
        let mut cx = Context { store, pins, scratch, volume_blocks, recent_runs };
        let payload = &buffer[..*payload_len];
        let asked = |kind| ClientRequest::parse(kind, payload);
        match work {
            Work::Load(loading) => load(&mut cx, loading, members),
            Work::DrainFreed => drain.step(&mut cx, &mut log.counters, regions),
            Work::FreeQuarantined { from } => free_quarantined(&mut cx, &fenced, from),
            Work::CheckBlock => bad_blocks.run(&mut cx),
            Work::Configure => {
                cx.store.configure(&proposal.ok_or(Halt::Refuse(ErrorCode::Busy))?, cx.pins)?;
                Ok(Progress::Done)
            }
            Work::PickCompaction => planner.run(&mut cx, members, local.inputs()),
            Work::LocalCompaction => {
                let progress = local.run(&mut cx)?;
                if progress == Progress::Done && local.has_installed() {
                    planner.on_changed();
                }
                Ok(progress)
            }
            Work::Compacted { failed } => {
                let Ok(ClientRequest::Compacted(result)) = asked(Kind::Compacted) else {
                    return Err(Halt::Refuse(ErrorCode::Invalid));
                };
                let done = compacted(&mut cx, now, planner, members.find(client), &result);
                let (progress, error) = done.map_err(|halt| match halt {
                    // The client resends the result, and the retry may succeed.
                    Halt::Stop(Stop::Fail(error)) => {
                        cx.store.cache.record_failure(&error);
                        Halt::Refuse(ErrorCode::Busy)
                    }
                    Halt::Stop(Stop::Wait(_)) | Halt::Refuse(_) => halt,
                })?;
                *failed = error;
                Ok(progress)
            }
            Work::CompactReady { .. } => free_unused_space(&mut cx, client, None),
            Work::CancelCompaction { place } => {
                let member = members.find(client);
                let member = member.filter(|member| member.state == MemberState::Mounted);
                let Some(member) = member.filter(|member| member.compactions.is_back(*place))
                else {
                    return Ok(Progress::AlreadyDone);
                };
                let progress = free_unused_space(&mut cx, client, Some(*place))?;
                member.compactions.release(*place);
                Ok(if progress == Progress::More { Progress::Done } else { progress })
            }
            Work::Greet { nonce, machine, client, .. } => {
                if members.is_full() {
                    return Err(Halt::Refuse(error_if_full));
                }
                let (new, seq) = greet(&mut cx, *nonce, *machine)?;
                let fresh = Member::new(new, *nonce, *machine, MemberState::Greeting);
                let member = Member { seq, floor: seq, ..fresh };
                members.add(member).expect("capacity was checked");
                *client = new;
                Ok(Progress::Done)
            }
            Work::Loan => {
                let mut request = parse_loan_request(payload)?;
                if !config.volume.has_journals() {
                    request.journal_blocks = 0;
                }
                let lent = loan(&mut cx, client, &request, state);
                if let Some(member) = members.find(client) {
                    member.lent =
                        [0, 1].map(|at| state.totals[at].take().unwrap_or(member.lent[at]));
                    member.has_journal |= state.has_journal();
                }
                lent
            }
            Work::Trim(_) if !config.volume.has_settings() => {
                Err(Halt::Refuse(ErrorCode::BadFeature))
            }
            Work::Trim(state) => {
                if state.is_recent() {
                    regions.age(now);
                }
                let stepped =
                    Trim { client, state, buffer, regions, is_space_awaited }.step(&mut cx);
                if let Some(member) = members.find(client) {
                    member.trimming = state.held.take().unwrap_or(member.trimming);
                }
                stepped
            }
            Work::Transaction { seq_next } => {
                let Ok(ClientRequest::Transaction(request)) = asked(Kind::Transaction) else {
                    return Err(Halt::Refuse(ErrorCode::Invalid));
                };
                let (opened, progress) = match transaction(&mut cx, client, &request)? {
                    Opened::Before { seq_next } => (seq_next, Progress::AlreadyDone),
                    Opened::Now { seq_next, floor, has } => {
                        if request.runs().len() > 0 {
                            planner.on_recorded(now);
                        }
                        if let Some(member) = members.find(client) {
                            (member.seq, member.floor, member.lent) = (seq_next, floor, has);
                        }
                        (seq_next, Progress::Done)
                    }
                };
                *seq_next = opened;
                Ok(progress)
            }
            Work::Declare => declaration::declare(&mut cx, client, payload),
            Work::Shard(assigned) => shard::assign(&mut cx, client, members, assigned),
            Work::Farewell => {
                let progress = farewell(&mut cx, client, members.open_seq(client))?;
                if progress == Progress::Done {
                    members.close(client);
                }
                Ok(progress)
            }
            Work::Evict(state) => {
                let progress = evict(&mut cx, client, members.open_seq(client), state)?;
                if state.is_closed {
                    members.close(client);
                }
                if progress == Progress::Done
                    && let Some(files) = declaration::read(&mut cx, client)?
                {
                    members.retain_files(client, &files);
                }
                Ok(progress)
            }
            Work::UpdateRecord(what) => update_record(&mut cx, client, *what),
        }
    }

    /// Answers an executed request whose commit is confirmed.
    pub(super) fn answer(&mut self, now: Instant, index: usize) {
        self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Done);
        let slot = &mut self.requests.table.slots[index];
        slot.stage = Stage::Free;
        let (client, asked) = (slot.client, slot.asked);
        let answer = match &slot.work {
            Work::Loan => loan_answer(slot.number, &slot.loan.lent),
            Work::Trim(state) => ServerAnswer::Trim(state.answer(slot.payload)),
            Work::Transaction { seq_next } => ServerAnswer::Transaction(TransactionDone {
                number: slot.number,
                seq_next: *seq_next,
                seq_stable: self.commits.stable(),
                root: self.commits.root(),
            }),
            Work::Declare => ServerAnswer::Declare,
            Work::Shard(shard) => ServerAnswer::Shard(ShardGrant {
                shard: *shard,
                ino_next: self.store.trees.next_ino,
                root: self.commits.root(),
            }),
            Work::Farewell => {
                self.on_left(client);
                ServerAnswer::Farewell
            }
            Work::Greet { stream, client, .. } => {
                let (stream, client) = (*stream, *client);
                if let Some(member) = self.clients.members.find(client) {
                    (member.state, member.is_new) = (MemberState::Mounted, true);
                    member.recorded_at = now;
                }
                self.clients.on_booted(now, client);
                // A client that has disconnected meanwhile returns with the same nonce.
                return self.admit(now, stream, client);
            }
            Work::Evict(state) => {
                let blocks = state.blocks;
                return self.on_evicted(now, client, blocks);
            }
            Work::UpdateRecord(RecordUpdate::RetentionOver) => {
                return self.clients.on_retention_over(client);
            }
            Work::UpdateRecord(RecordUpdate::DuplicateMachineId) => {
                return self.on_machine_id_cleared(client);
            }
            Work::UpdateRecord(RecordUpdate::Preemptible(is_preemptible)) => {
                if let Some(member) = self.clients.members.find(client) {
                    member.is_preemptible = *is_preemptible;
                }
                ServerAnswer::Registered
            }
            Work::CheckBlock => {
                return self.bad_blocks.on_checked(
                    now,
                    &mut self.compactions.planner,
                    &mut self.clients,
                    &mut self.log,
                );
            }
            Work::Configure => {
                return self.settings.on_configured(Ok(()), &mut self.voter, &mut self.clients);
            }
            Work::LocalCompaction => {
                let failure = self.compactions.on_merged(
                    now,
                    index,
                    &mut self.requests.table,
                    &mut self.bad_blocks,
                    &mut self.log,
                );
                if failure == Some(Error::NoSpace) {
                    self.revoke_pins(now);
                }
                return;
            }
            Work::PickCompaction => {
                return self.compactions.on_planned(
                    now,
                    &mut self.requests.table,
                    &mut self.clients,
                );
            }
            Work::Compacted { failed } => {
                if let Some(error) = *failed {
                    self.log.push(ServerEvent::CompactionFailed(client, error));
                }
                ServerAnswer::Compacted
            }
            Work::CompactReady { at_once } => {
                if let Some(member) = self.clients.members.find(client) {
                    member.compactions = RemoteCompactions::ready(*at_once);
                }
                ServerAnswer::CompactReady
            }
            Work::Load(_)
            | Work::DrainFreed
            | Work::FreeQuarantined { .. }
            | Work::CancelCompaction { .. } => return,
        };
        self.log.counters.requests += 1;
        if let Some(asked) = asked {
            self.clients.answer(asked, Ok(answer));
        }
    }

    /// Refuses a request, which has changed nothing.
    pub(super) fn refuse(&mut self, now: Instant, index: usize, error: ErrorCode) {
        self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Refused(error));
        let slot = &mut self.requests.table.slots[index];
        self.store.cache.release(&mut slot.pins);
        slot.stage = Stage::Free;
        self.log.counters.refused += 1;
        if let Some(asked) = slot.asked {
            self.clients.answer(asked, Err(error));
        }
        if error == ErrorCode::NoSpace {
            self.revoke_pins(now);
        }
        let slot = &self.requests.table.slots[index];
        match slot.work {
            Work::Greet { stream, .. } => self.clients.sessions.refuse(now, stream, error),
            Work::Farewell | Work::Evict(_) | Work::UpdateRecord(_) => {
                self.on_eviction_failed(now, slot.client);
            }
            Work::Load(_) => {
                self.log.push(ServerEvent::ClientsNotLoaded(error));
                self.end_term();
            }
            Work::Configure => {
                self.settings.on_configured(Err(error), &mut self.voter, &mut self.clients);
            }
            Work::CheckBlock => unreachable!("a check ends with a finding"),
            Work::DrainFreed => self.requests.drain.on_refused(),
            // These are retried, or end by themselves.
            Work::FreeQuarantined { .. }
            | Work::PickCompaction
            | Work::LocalCompaction
            | Work::CancelCompaction { .. } => {}
            Work::Loan
            | Work::Trim(_)
            | Work::Transaction { .. }
            | Work::Declare
            | Work::Shard(_)
            | Work::Compacted { .. }
            | Work::CompactReady { .. } => {}
        }
    }

    /// Called when a request has found too little space. Revokes all pins if that frees any.
    pub(in crate::server) fn revoke_pins(&mut self, now: Instant) {
        if self.store.deferred.blocks() > 0 {
            self.store.deferred.drop_pins();
            self.readers.step(now, &mut self.store, &mut self.clients, &mut self.log);
            self.requests.drain.take_released(&mut self.store);
        }
    }
}

impl Server<'_> {
    /// Steps the store and handles its events.
    pub(in crate::server) fn step_store(&mut self, now: Instant) -> More {
        let mut more = More::Yes;
        for _ in 0..STORE_STEPS {
            if !self.is_in_term() {
                return More::No;
            }
            if matches!(self.phase, Phase::LoadingClients(_) | Phase::Serving(_)) {
                self.commits.step(now, &mut self.store);
            }
            let before = self.store.open_commit();
            more = self.store.step();
            if let Some(commit) = before.filter(|_| self.store.open_commit() != before) {
                self.log.tracer.emit(now, TraceEvent::CommitStarted { commit });
                let stable = self.clients.members.stable(self.store.trees.next_seq);
                self.commits.on_closed(stable);
            }
            if before.is_none() && self.store.open_commit().is_some() {
                self.on_commit_opened(now);
            }
            match self.store.poll_event() {
                Some(StoreEvent::Loaded) => self.take_over(now),
                Some(StoreEvent::Durable(commit)) => {
                    self.log.tracer.emit(now, TraceEvent::CommitDurable { commit });
                    self.voter.committing(now, self.root_voters());
                    self.claims.on_durable(now, commit, &mut self.voter);
                }
                Some(StoreEvent::Refused(error)) => {
                    self.log.tracer.emit(now, TraceEvent::StoreFailed {});
                    self.log.push(ServerEvent::TakeoverRefused(error));
                    self.end_term();
                }
                Some(StoreEvent::Failed(error)) => {
                    self.log.tracer.emit(now, TraceEvent::StoreFailed {});
                    self.resign(error);
                }
                None if more == More::No => return More::No,
                None => {}
            }
        }
        more
    }

    /// Called when a request has read a corrupt block. It ends after a claim check.
    pub(super) fn on_corrupt_block(&mut self, now: Instant, index: usize) {
        let check = self.claims.begin_if_idle(now, &mut self.voter);
        self.requests.table.slots[index].stage = Stage::CorruptBlock(check);
    }

    /// Called when a claim check has found no later leader. This also settles all earlier checks.
    pub(in crate::server) fn on_claims_clear(&mut self, now: Instant, check: CheckToken) {
        if !self.voter.may_act(now) {
            return;
        }
        if let Some(commit) = self.claims.on_clear(check) {
            self.confirm(now, commit);
        }
        let mut waiting = false;
        for index in 0..self.requests.table.slots.len() {
            let slot = &self.requests.table.slots[index];
            if let Stage::CorruptBlock(wanted) = slot.stage {
                match self.claims.is_clear(wanted) {
                    true if matches!(slot.work, Work::CheckBlock) => self.answer(now, index),
                    true => self.refuse(now, index, ErrorCode::Corrupt),
                    false => waiting = true,
                }
            }
        }
        if waiting && self.is_in_term() {
            self.claims.begin_if_idle(now, &mut self.voter);
        }
    }

    /// Confirms a commit, and answers all requests that joined it.
    fn confirm(&mut self, now: Instant, commit: CommitNo) {
        self.log.tracer.emit(now, TraceEvent::CommitConfirmed { commit });
        self.store.confirm(commit);
        self.voter.commit_confirmed(commit);
        let (blocks, is_first) =
            (self.config.volume.blocks(), matches!(self.phase, Phase::TakingOver(_)));
        self.settings.on_confirmed(
            is_first,
            &self.store,
            &mut self.config.volume,
            &mut self.voter,
            &mut self.log,
        );
        if self.config.volume.blocks() > blocks {
            // A compaction that lacked space may now have it.
            self.compactions.planner.on_changed();
        }
        self.transfers.renew_retries();
        self.log.counters.commits += 1;
        self.commits.on_confirmed(commit, &self.store);
        self.requests.drain.on_confirmed();
        self.readers.on_confirmed(self.store.term(), commit, &mut self.clients);
        if let Phase::TakingOver(term) = self.phase {
            self.phase = Phase::LoadingClients(term);
            let load = Work::Load(Loading::FIRST);
            self.requests.table.begin(load, ClientId(0)).expect("no other request");
        }
        for index in 0..self.requests.table.slots.len() {
            if self.requests.table.slots[index].stage == Stage::Joined(commit) {
                self.answer(now, index);
            }
        }
    }
}
