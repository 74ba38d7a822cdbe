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
//! # Invariants
//!
//! * Requests run one at a time, in queue order. A request releases its pins before it waits for
//!   anything but the cache.
//! * A request that changes the volume is answered when its commit is confirmed. Such requests are
//!   answered in commit order.

use crate::error::{Error, Stop, Wait};
use crate::format::CommitNo;
use crate::format::wire::message::{
    ClientRequest, Payload, ServerAnswer, ShardGrant, TransactionDone, Verdict,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::node::Next;
use crate::server::Server;
use crate::server::clients::members::{Member, MemberState};
use crate::server::compaction::Compactions;
use crate::server::compaction::remote::RemoteCompactions;
use crate::server::events::ServerEvent;
use crate::server::request::compaction::{compacted, free_unused_space};
use crate::server::request::eviction::{RecordUpdate, evict, update_record};
use crate::server::request::farewell::farewell;
use crate::server::request::freed::free_quarantined;
use crate::server::request::greeting::greet;
use crate::server::request::load::load;
use crate::server::request::loan::{loan, loan_answer, parse_loan_request};
use crate::server::request::references::unshare::unshare;
use crate::server::request::replay::Replayed;
use crate::server::request::table::{Slot, Stage, Work};
use crate::server::request::transaction::{Opened, parse_transaction, transaction};
use crate::server::request::trim::Trim;
use crate::server::request::{Context, Halt, Progress, Requests, declaration, shard};
use crate::server::trace::WorkStep;
use outrider_hal::Instant;

/// Attempts of requests in one step of the server.
const RUNS_PER_STEP: u32 = 64;

impl Server<'_> {
    /// Runs the requests that are ready.
    pub(in crate::server) fn step_requests(&mut self, now: Instant) -> Next {
        let mut next = self.step_jobs(now) | self.wake_throttled(now);
        for _ in 0..RUNS_PER_STEP {
            self.take_wakeups();
            // The queue is empty once the term has ended.
            let Some(index) = self.requests.table.next() else { break };
            self.run(now, index);
            // A request can give work to any part.
            next = Next::Again;
        }
        next
    }

    /// Queues the requests that the cache has woken. This also wakes the store's own request.
    pub(in crate::server) fn take_wakeups(&mut self) {
        while let Some(woken) = self.store.poll_wake() {
            self.requests.table.wake(woken);
        }
    }

    /// Begins the background jobs that are due. Each is an ordinary request in the table.
    fn step_jobs(&mut self, now: Instant) -> Next {
        if self.serving().is_none() {
            return Next::Idle;
        }
        let Server { requests, store, clients, bad_blocks, log, .. } = self;
        requests.exposed.note_evictions(clients.members.newest_eviction());
        requests.step_space_jobs(now, store, || self.preempts.fenced_leaders(&self.voter))
            | bad_blocks.step(now, store, &mut requests.table)
            | self.compactions.step(now, store, requests, clients, bad_blocks, log)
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
        let result = match self.recalls.is_made_short(&self.requests.table.slots[index]) {
            true => Ok(Progress::OutOfSpace),
            false => self.replay(now, index).unwrap_or_else(|| self.run_handler(now, index)),
        };
        if self.store.freed_lists() != lists {
            self.recalls.on_freed(self.store.current_commit());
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
        let Server { store, clients, .. } = self;
        let slot = &mut self.requests.table.slots[index];
        let commit = match &slot.work {
            Work::Load(_) => {
                slot.stage = Stage::Free;
                return self.serve(now);
            }
            Work::DrainReferences => {
                slot.stage = Stage::Free;
                return self.on_references_drained(now);
            }
            Work::DrainFreed
            | Work::FreeQuarantined { .. }
            | Work::FreeExposed
            | Work::CancelCompaction { .. } => {
                slot.stage = Stage::Free;
                if self.is_drain_behind() || self.requests.drain.is_truncated {
                    self.commits.close_soon(now);
                }
                return;
            }
            Work::Loan => {
                self.recalls.on_lent(slot, store, &mut clients.members, &mut self.compactions);
                slot.loan.commit
            }
            Work::Evict(state) => state.commit,
            Work::CheckBlock => store.current_commit(),
            Work::Trim(_) | Work::Snapshots => store.last_changed_commit(),
            Work::Greet { .. }
            | Work::Transaction { .. }
            | Work::Declare { .. }
            | Work::Shard(_)
            | Work::Unshare(..)
            | Work::Farewell
            | Work::UpdateRecord(_)
            | Work::Configure
            | Work::PickCompaction
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::LocalCompaction => {
                store.open_commit().expect("the request has just changed the commit")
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
            | Work::DrainReferences
            | Work::FreeQuarantined { .. }
            | Work::FreeExposed
            | Work::CancelCompaction { .. }
            | Work::PickCompaction
            | Work::Snapshots
            | Work::LocalCompaction => self.answer(now, index),
            // The client changes nothing for this answer.
            Work::Unshare(answer, _) if answer.blocks.is_empty() => self.answer(now, index),
            Work::CheckBlock if self.bad_blocks.has_found_bad() => {
                self.on_corrupt_block(now, index);
            }
            Work::CheckBlock
            | Work::Configure
            | Work::Greet { .. }
            | Work::Loan
            | Work::Trim(_)
            | Work::Transaction { .. }
            | Work::Declare { .. }
            | Work::Shard(_)
            | Work::Unshare(..)
            | Work::Farewell
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::Evict(_)
            | Work::UpdateRecord(_) => self.join(now, index, self.store.last_changed_commit()),
        }
    }

    /// Makes a request wait until `commit` is confirmed.
    fn join(&mut self, now: Instant, index: usize, commit: CommitNo) {
        let Server { store, commits, locks, compactions, .. } = self;
        self.log.trace_work(now, &self.requests.table.slots[index], WorkStep::Joined(commit));
        let slot = &mut self.requests.table.slots[index];
        slot.stage = Stage::Joined(commit);
        mutant!(AnswerBeforeDurable if matches!(slot.work, Work::Loan | Work::Transaction { .. }) =>
            return self.answer(now, index)
        );
        if commit <= commits.confirmed() {
            self.answer(now, index);
        } else if store.open_commit() == Some(commit) {
            self.handovers.schedule_commit(now, slot, store, locks, &compactions.planner, commits);
        }
    }

    /// Runs the next step of a request's handler.
    fn run_handler(&mut self, now: Instant, index: usize) -> Result<Progress, Halt> {
        let table = &self.requests.table;
        let is_space_awaited = matches!(table.slots[index].work, Work::Trim(_))
            && table.active().any(|slot| slot.loan.space_wait.is_some());
        let error_if_full =
            if self.clients.may_free_record() { ErrorCode::Busy } else { ErrorCode::TooMany };
        let recent_runs = self.handovers.recent_runs(now, &table.slots[index], &self.locks);
        let Server { requests, clients, compactions, store, config, log, bad_blocks, .. } = self;
        let Requests { table, drain, references, exposed, regions, scratch, .. } = requests;
        let Compactions { planner, local } = compactions;
        let members = &mut clients.members;
        let Slot { work, loan: state, pins, payload: buffer, payload_len, client, .. } =
            &mut table.slots[index];
        let client = *client;
        let scratch = scratch.as_deref_mut().expect("carved");
        let volume_blocks = store.volume().blocks();
        let mut cx = Context { store, pins, scratch, volume_blocks, recent_runs, snapshots: None };
        if let Work::Snapshots = work {
            return self.snapshots.run(&mut cx);
        }
        cx.snapshots = self.snapshots.all().ok();
        let payload = &buffer[..*payload_len];
        let asked = |kind| ClientRequest::parse(kind, payload);
        match work {
            Work::Load(loading) => load(&mut cx, loading, members),
            Work::DrainFreed => drain.step(&mut cx, &mut log.counters, regions),
            Work::DrainReferences => references.step(&mut cx, &mut log.counters, regions, exposed),
            Work::FreeExposed => exposed.step(&mut cx, members.newest_eviction()),
            Work::FreeQuarantined { from } => {
                free_quarantined(&mut cx, &self.preempts.fenced_leaders(&self.voter), from)
            }
            Work::Snapshots => unreachable!("it has run above"),
            Work::CheckBlock => bad_blocks.run(&mut cx),
            Work::Configure => {
                let proposal =
                    self.settings.accepted_proposal(&config.volume, &self.voter, members);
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
                let member = member.filter(|member| member.is_mounted());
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
                let (new, seq) = greet(&mut cx, *nonce, *machine, config.volume.has_marks())?;
                let fresh = Member::new(new, *nonce, *machine, MemberState::Greeting);
                let member = Member { seq, floor: seq, ..fresh };
                members.add(member).expect("capacity was checked");
                *client = new;
                Ok(Progress::Done)
            }
            Work::Loan => {
                let request = parse_loan_request(payload)?;
                let lent = loan(&mut cx, client, &request, state);
                if let Some(member) = members.find(client) {
                    member.lent =
                        [0, 1].map(|at| state.totals[at].take().unwrap_or(member.lent[at]));
                    member.has_journal |= state.has_journal();
                }
                lent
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
            Work::Transaction { seq_next, .. } => {
                let request = parse_transaction(payload)?;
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
            Work::Declare { is_marked } => {
                declaration::declare(&mut cx, client, payload, *is_marked)
            }
            Work::Unshare(request, queued) if references.has_applied(*queued, &cx.store.trees) => {
                unshare(&mut cx, request)
            }
            Work::Unshare(..) => Err(Halt::Refuse(ErrorCode::Io)),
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
                    members.retain_files(client, &files, state.era);
                }
                Ok(progress)
            }
            Work::UpdateRecord(what) => update_record(&mut cx, client, *what),
        }
    }

    /// Answers an executed request whose commit is confirmed.
    pub(super) fn answer(&mut self, now: Instant, index: usize) {
        let Server { clients, requests, commits, compactions, bad_blocks, log, .. } = self;
        log.trace_work(now, &requests.table.slots[index], WorkStep::Done);
        let slot = &mut requests.table.slots[index];
        slot.stage = Stage::Free;
        let (client, asked) = (slot.client, slot.asked);
        let answer = match &slot.work {
            Work::Loan => loan_answer(slot.number, &slot.loan.lent),
            Work::Trim(state) => ServerAnswer::Trim(state.answer(slot.payload)),
            Work::Transaction { seq_next, .. } => ServerAnswer::Transaction(TransactionDone {
                number: slot.number,
                seq_next: *seq_next,
                seq_stable: commits.stable(),
                root: commits.root(),
            }),
            Work::Declare { is_marked: false } => ServerAnswer::Declare,
            Work::Declare { is_marked: true } => ServerAnswer::DeclareMarked,
            Work::Unshare(answer, _) => ServerAnswer::Unshare(*answer),
            Work::Shard(shard) => ServerAnswer::Shard(ShardGrant {
                shard: *shard,
                ino_next: self.store.trees.next_ino,
                root: commits.root(),
            }),
            Work::Farewell => {
                self.on_left(client);
                ServerAnswer::Farewell
            }
            &Work::Greet { stream, client, is_read_only, .. } => {
                if let Some(member) = clients.members.find(client) {
                    (member.state, member.is_new) = (MemberState::MOUNTED, true);
                    member.recorded_at = now;
                }
                clients.on_booted(now, client);
                // A client that has disconnected meanwhile returns with the same nonce.
                return self.admit(now, stream, client, is_read_only);
            }
            Work::Evict(state) => {
                let blocks = state.blocks;
                return self.on_evicted(now, client, blocks);
            }
            Work::UpdateRecord(RecordUpdate::RetentionOver) => {
                return clients.on_retention_over(client);
            }
            Work::UpdateRecord(RecordUpdate::Relocated) => {
                return clients.on_relocation_recorded(client);
            }
            Work::UpdateRecord(RecordUpdate::DuplicateMachineId) => {
                return clients.on_machine_id_cleared(client, log);
            }
            Work::UpdateRecord(RecordUpdate::Snapshot(_)) => ServerAnswer::MountSnapshot,
            Work::UpdateRecord(RecordUpdate::Preemptible(is_preemptible)) => {
                if let Some(member) = clients.members.find(client) {
                    member.is_preemptible = *is_preemptible;
                }
                ServerAnswer::Registered
            }
            Work::CheckBlock => {
                if let Some((asked, bad, verdict)) =
                    bad_blocks.on_checked(now, &mut compactions.planner, log)
                {
                    // A block that is out of use may well be bad.
                    if verdict.is_ok_and(|found| found != Verdict::Unused && found.refutes(&bad))
                        && let Some(client) = self.clients.sessions.client(asked.0)
                    {
                        self.health[0].paths.on_refuted(now, client, None);
                    }
                    self.send_verdict(asked, verdict);
                }
                return;
            }
            Work::Snapshots => {
                if self.snapshots.on_done(now) {
                    compactions.planner.on_space_gained();
                }
                return;
            }
            Work::Configure => {
                return self.settings.on_configured(Ok(()), &mut self.voter, clients);
            }
            Work::LocalCompaction => {
                let failure =
                    compactions.on_merged(now, index, &mut requests.table, bad_blocks, log);
                if failure == Some(Error::NoSpace) {
                    self.revoke_pins(now);
                }
                return;
            }
            Work::PickCompaction => {
                return compactions.on_planned(now, &mut requests.table, clients);
            }
            Work::Compacted { failed } => {
                if let Some(error) = *failed {
                    log.push(ServerEvent::CompactionFailed(client, error));
                }
                ServerAnswer::Compacted
            }
            Work::CompactReady { at_once } => {
                if let Some(member) = clients.members.find(client) {
                    member.compactions = RemoteCompactions::ready(*at_once);
                }
                ServerAnswer::CompactReady
            }
            Work::Load(_)
            | Work::DrainFreed
            | Work::DrainReferences
            | Work::FreeQuarantined { .. }
            | Work::FreeExposed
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
                self.clients.on_eviction_failed(now, slot.client);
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
            Work::DrainReferences => self.requests.references.on_refused(),
            Work::Snapshots => self.snapshots.on_refused(now, error),
            // These are retried, or end by themselves.
            Work::FreeQuarantined { .. }
            | Work::FreeExposed
            | Work::PickCompaction
            | Work::LocalCompaction
            | Work::CancelCompaction { .. } => {}
            Work::Loan
            | Work::Trim(_)
            | Work::Transaction { .. }
            | Work::Declare { .. }
            | Work::Shard(_)
            | Work::Unshare(..)
            | Work::Compacted { .. }
            | Work::CompactReady { .. } => {}
        }
    }

    /// Runs the next step of the replay that must precede this request. `None` if none is needed.
    fn replay(&mut self, now: Instant, index: usize) -> Option<Result<Progress, Halt>> {
        let (slot, scratch) = self.requests.slot_and_scratch(index);
        let Slot { work, replay, pins, payload, client, .. } = slot;
        let is_due = match work {
            Work::Evict(state) => state.marked,
            _ => matches!(work, Work::Farewell),
        };
        mutant!(ReplayBeforeMark if matches!(work, Work::Evict(_)) => let is_due = true);
        let members = is_due.then_some(&mut self.clients.members)?;
        let member = members.find(*client).filter(|member| member.has_journal)?;
        let store = &mut self.store;
        let volume_blocks = store.volume().blocks();
        let mut cx =
            Context { store, pins, scratch, volume_blocks, recent_runs: None, snapshots: None };
        let stepped = replay.step(&mut cx, member, payload);
        let client = *client;
        let unreadable = match stepped {
            Ok(Replayed::Unreadable(bad)) => Some(bad.blkno),
            Err(Halt::Stop(Stop::Fail(Error::Io { blkno, .. }))) => Some(blkno),
            Ok(_) | Err(_) => None,
        };
        let was_unreadable = member.is_journal_unreadable;
        if let Some(blkno) = unreadable.filter(|_| !was_unreadable) {
            member.is_journal_unreadable = true;
            self.log.push(ServerEvent::JournalUnreadable(client, blkno));
        }
        let is_stuck = unreadable.is_some() && !member.discards_journal;
        if let Some(asked) = member.fence_waiter.take_if(|_| is_stuck) {
            self.clients.answer(asked, Err(ErrorCode::Io));
        }
        match stepped {
            Ok(Replayed::Entries(count)) => {
                self.compactions.planner.on_recorded(now);
                self.log.counters.replayed += 1;
                self.log.push(ServerEvent::Replayed(client, count));
            }
            Ok(Replayed::Refused(bad)) => {
                self.bad_blocks.list_journal_block(now, bad, &mut self.log);
                self.log.push(ServerEvent::JournalEntryLost(client, bad));
            }
            Ok(Replayed::Unreadable(bad)) => {
                self.bad_blocks.list_journal_block(now, bad, &mut self.log);
                return Some(Err(Halt::Refuse(ErrorCode::Io)));
            }
            Ok(Replayed::Finished { is_complete: false }) => {
                self.log.counters.journals_corrupt += 1;
                self.log.push(ServerEvent::JournalCorrupt(client));
            }
            Ok(Replayed::Finished { is_complete: true }) if was_unreadable => {
                self.bad_blocks.recheck(now);
            }
            Ok(Replayed::Nothing | Replayed::Finished { is_complete: true }) | Err(_) => {}
        }
        Some(stepped.map(|_| Progress::More))
    }
}
