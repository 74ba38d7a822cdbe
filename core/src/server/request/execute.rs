//! A request from its turn to its answer.
//!
//! ```text
//!                 carried out           its commit is confirmed
//!   Ready ------------------> Joined -------------------------> answered
//!     ^ |                                                          ^
//!     | | waits for the cache, or for whoever it belongs to        |
//!     | +---> Parked                                               |
//!     | | waits for room for what it does                          |
//!     | +---> Held                       refused, nothing changed  |
//!     +-------+----------------------------------------------------+
//! ```
//!
//! Its commit, meanwhile:
//!
//! ```text
//!   open ---------------> ended ----------> durable ------------------> confirmed
//!     enough have joined,    the store          a reading of the claims
//!     or waited              writes it          shows no later leader
//! ```
//!
//! A leader that was paused and doesn't know its successor reads blocks that the successor may have
//! written since: to the one they are damaged, to the other they are not. So damage is damage only
//! if nobody led meanwhile, and a request that met a damaged block waits for such a reading too.
//!
//! # Invariants
//!
//! * A request is run by itself, once in its turn, and gives back all blocks it has obtained before
//!   it waits for anything but the cache.
//! * What changes the volume is answered when the commit it joined is confirmed, and requests that
//!   joined one are answered in the order of commits.
//! * One commit is shared by all that came while the one before it was under way.
//! * Who waits is served by a reading that began after it came to wait, and found no later leader.
//! * A reading for the sake of refusals begins only when none is under way, so it can't put off the
//!   one that a commit waits for again and again.
//!
//! What this module deliberately doesn't know: what requests do to the trees, and how claims are
//! read.

use super::compaction::{compacted, give_back_all};
use super::eviction::{Note, evict, note};
use super::farewell::farewell;
use super::freed::free_quarantined;
use super::greeting::greet;
use super::load::{Loading, load};
use super::loan::{loan, loan_answer, parse_loan_request};
use super::table::{Slot as Place, Stage, Work};
use super::transaction::{Opened, transaction};
use super::{Context, Halt, Progress};
use crate::error::{Error, Stop, Wait};
use crate::format::wire::message::{
    ClientRequest, ManifestRoot, Outcome, Payload, ServerAnswer, TransactionDone,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
use crate::quorum::CheckToken;
use crate::server::clients::members::{Member, Standing};
use crate::server::compaction::remote::Helper;
use crate::server::events::ServerEvent;
use crate::server::term::{Claims, Office};
use crate::server::timers::Timer;
use crate::server::trace::WorkStep;
use crate::server::transfers::RETRIES_MAX;
use crate::server::{Phase, Server};
use crate::store::StoreEvent;
use crate::store::fenced::Gone;
use crate::trace::TraceEvent;
use outrider_hal::Instant;

/// Requests run in a step.
const RUNS_PER_STEP: u32 = 64;
/// Steps of the store in a step.
const STORE_STEPS: u32 = 64;

impl Server<'_> {
    /// Runs those that can.
    pub(in crate::server) fn step_requests(&mut self, now: Instant) -> More {
        self.begin_jobs(now);
        self.wake_held(now);
        for _ in 0..RUNS_PER_STEP {
            while let Some(woken) = self.store.poll_wake() {
                self.office.table.wake(woken);
            }
            if !self.is_in_office() {
                return More::No;
            }
            let Some(index) = self.office.table.next() else {
                return if self.office.merger.wants_step() { More::Yes } else { More::No };
            };
            self.run(now, index);
        }
        More::Yes
    }

    /// Runs a request once.
    pub(in crate::server) fn run(&mut self, now: Instant, index: usize) {
        if self.is_to_wait(now, index) {
            let slot = &mut self.office.table.slots[index];
            // What it had obtained may have changed when it goes on.
            self.store.cache.release(&mut slot.pins);
            slot.pins.begin(slot.id);
            self.office.table.hold(index);
            self.counters.held += 1;
            self.trace_work(now, index, WorkStep::Throttled);
            return;
        }
        let lists = self.store.freed_lists();
        let result = match self.is_made_short(index) {
            true => Ok(Progress::Short),
            false => self.replay(now, index).unwrap_or_else(|| self.carry_out(now, index)),
        };
        if self.store.freed_lists() != lists {
            self.office.course.returned = self.store.commit_now();
        }
        let slot = &mut self.office.table.slots[index];
        match result {
            Ok(progress) => {
                self.store.cache.release(&mut slot.pins);
                slot.pins.begin(slot.id);
                match progress {
                    Progress::More => self.office.table.ready(index),
                    Progress::Done => self.on_done(now, index),
                    Progress::Known => self.on_known(now, index),
                    Progress::Waits => slot.stage = Stage::Parked,
                    Progress::Short => self.on_short(now, index),
                }
                // What nobody waits for becomes durable in a while.
                if self.store.open_commit().is_some() && !self.store.cache.is_unchanged() {
                    self.timers.start(now, Timer::Tidy);
                }
            }
            Err(Halt::Refuse(error)) => self.refuse(now, index, error),
            Err(Halt::Stop(Stop::Fail(Error::Corrupt { .. }))) => {
                self.store.cache.release(&mut slot.pins);
                self.doubt_damage(now, index);
            }
            Err(Halt::Stop(Stop::Fail(error))) => self.refuse(now, index, error.into()),
            Err(Halt::Stop(Stop::Wait(Wait::Again))) => self.office.table.ready(index),
            Err(Halt::Stop(Stop::Wait(Wait::Block(_) | Wait::Frame | Wait::Commit))) => {
                slot.stage = Stage::Parked;
            }
        }
    }

    /// A request has been carried out, and its answer waits.
    fn on_done(&mut self, now: Instant, index: usize) {
        let slot = &mut self.office.table.slots[index];
        let commit = match &slot.work {
            Work::Load(_) => {
                slot.stage = Stage::Free;
                return self.serve(now);
            }
            Work::EnterFreed | Work::FreeQuarantined { .. } | Work::GiveBack { .. } => {
                slot.stage = Stage::Free;
                if self.is_behind() || self.office.course.entering.is_cut {
                    self.timers.start(now, Timer::Gather);
                }
                return;
            }
            Work::Loan => {
                let commit = slot.loan.commit;
                self.on_lent(index);
                commit
            }
            Work::Evict(state) => state.commit,
            Work::Greet { .. }
            | Work::Transaction { .. }
            | Work::Farewell
            | Work::Note(_)
            | Work::Compact
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::Merge => self.store.open_commit().expect("it has just changed it"),
        };
        self.join(now, index, commit);
    }

    /// A request had been carried out before. What it found may be as new as the last change.
    fn on_known(&mut self, now: Instant, index: usize) {
        match &self.office.table.slots[index].work {
            // Nobody is told.
            Work::Load(_)
            | Work::EnterFreed
            | Work::FreeQuarantined { .. }
            | Work::GiveBack { .. }
            | Work::Compact
            | Work::Merge => self.answer(now, index),
            Work::Greet { .. }
            | Work::Loan
            | Work::Transaction { .. }
            | Work::Farewell
            | Work::Compacted { .. }
            | Work::CompactReady { .. }
            | Work::Evict(_)
            | Work::Note(_) => self.join(now, index, self.store.changed()),
        }
    }

    /// A request is answered when this commit is confirmed.
    fn join(&mut self, now: Instant, index: usize, commit: CommitNo) {
        self.trace_work(now, index, WorkStep::Joined(commit));
        let slot = &mut self.office.table.slots[index];
        slot.stage = Stage::Joined(commit);
        let early = is_active(Mutant::AnswerBeforeDurable)
            && matches!(slot.work, Work::Loan | Work::Transaction { .. });
        if commit <= self.office.course.confirmed || early {
            self.answer(now, index);
        } else if self.store.open_commit() == Some(commit) {
            // Who waits for a lock doesn't wait for others to join as well.
            let hands_over = matches!(slot.work, Work::Transaction { .. })
                && self.office.locks.server.is_contended(slot.client);
            match hands_over {
                true => self.timers.set_at(Timer::Gather, now),
                false => self.timers.start(now, Timer::Gather),
            }
        }
    }

    /// Does the next part of a request.
    fn carry_out(&mut self, now: Instant, index: usize) -> Result<Progress, Halt> {
        let gone = match &self.office.table.slots[index].work {
            Work::FreeQuarantined { .. } => self.gone(),
            _ => Gone::NOBODY,
        };
        let crowded = if self.is_place_coming() { ErrorCode::Busy } else { ErrorCode::TooMany };
        let Server { office, store, scratch, config, counters, .. } = self;
        let Office { table, members, planner, merger, course, .. } = office;
        let Place { work, loan: state, pins, payload, payload_len, client, .. } =
            &mut table.slots[index];
        let client = *client;
        let scratch = scratch.as_deref_mut().expect("carved");
        let mut cx = Context { store, pins, scratch, volume_blocks: config.volume.blocks() };
        let payload = &payload[..*payload_len];
        let asked = |kind| ClientRequest::parse(kind, payload);
        match work {
            Work::Load(loading) => load(&mut cx, loading, members),
            Work::EnterFreed => course.entering.step(&mut cx, counters),
            Work::FreeQuarantined { from } => free_quarantined(&mut cx, &gone, from),
            Work::Compact => planner.run(&mut cx, members, merger.inputs()),
            Work::Merge => {
                let progress = merger.run(&mut cx)?;
                if progress == Progress::Done && merger.has_changed() {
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
                    // It is said again, and by then may be possible.
                    Halt::Stop(Stop::Fail(_)) => Halt::Refuse(ErrorCode::Busy),
                    Halt::Stop(Stop::Wait(_)) | Halt::Refuse(_) => halt,
                })?;
                *failed = error;
                Ok(progress)
            }
            Work::CompactReady { .. } => give_back_all(&mut cx, client, None),
            Work::GiveBack { place } => {
                let member = members.find(client);
                let member = member.filter(|member| member.standing == Standing::Mounted);
                let Some(member) = member.filter(|member| member.helper.is_back(*place)) else {
                    return Ok(Progress::Known);
                };
                let progress = give_back_all(&mut cx, client, Some(*place))?;
                member.helper.release(*place);
                Ok(if progress == Progress::More { Progress::Done } else { progress })
            }
            Work::Greet { nonce, machine, client, .. } => {
                if members.is_full() {
                    return Err(Halt::Refuse(crowded));
                }
                let (new, seq) = greet(&mut cx, *nonce, *machine)?;
                let fresh = Member::new(new, *nonce, *machine, Standing::Greeting);
                let member = Member { seq, floor: seq, ..fresh };
                members.add(member).expect("it was not full");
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
                    member.lent = state.has.take().unwrap_or(member.lent);
                    member.has_journal |= state.has_journal();
                }
                lent
            }
            Work::Transaction { seq_next } => {
                let Ok(ClientRequest::Transaction(request)) = asked(Kind::Transaction) else {
                    return Err(Halt::Refuse(ErrorCode::Invalid));
                };
                let (opened, progress) = match transaction(&mut cx, client, &request)? {
                    Opened::Before { seq_next } => (seq_next, Progress::Known),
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
                Ok(progress)
            }
            Work::Note(what) => note(&mut cx, client, *what),
        }
    }

    /// Answers a request that was carried out, its commit being confirmed.
    pub(in crate::server) fn answer(&mut self, now: Instant, index: usize) {
        self.trace_work(now, index, WorkStep::Done);
        let slot = &mut self.office.table.slots[index];
        slot.stage = Stage::Free;
        let (client, asked) = (slot.client, slot.asked);
        let answer = match &slot.work {
            Work::Loan => loan_answer(slot.number, &slot.loan.lent),
            Work::Transaction { seq_next } => ServerAnswer::Transaction(TransactionDone {
                number: slot.number,
                seq_next: *seq_next,
                seq_stable: self.office.course.stable,
                root: self.office.course.root,
            }),
            Work::Farewell => {
                self.on_left(client);
                ServerAnswer::Farewell
            }
            Work::Greet { stream, client, .. } => {
                let (stream, client) = (*stream, *client);
                if let Some(member) = self.office.members.find(client) {
                    (member.standing, member.is_new) = (Standing::Mounted, true);
                    member.recorded_at = now;
                }
                self.on_booted(now, client);
                // Who has gone meanwhile comes back with the same nonce.
                return self.admit(now, stream, client);
            }
            Work::Evict(state) => {
                let blocks = state.blocks;
                return self.on_evicted(now, client, blocks);
            }
            Work::Note(Note::GhostOver) => return self.on_ghost_over(client),
            Work::Note(Note::Namesake) => return self.on_unnamed(client),
            Work::Merge => return self.on_merged(now, index),
            Work::Compact => return self.on_planned(now),
            Work::Compacted { failed } => {
                if let Some(error) = *failed {
                    self.events.push(ServerEvent::CompactionFailed(client, error));
                }
                ServerAnswer::Compacted
            }
            Work::CompactReady { at_once } => {
                if let Some(member) = self.office.members.find(client) {
                    member.helper = Helper::ready(*at_once);
                }
                ServerAnswer::CompactReady
            }
            Work::Load(_)
            | Work::EnterFreed
            | Work::FreeQuarantined { .. }
            | Work::GiveBack { .. } => return,
        };
        self.counters.requests += 1;
        if let Some((session, ticket)) = asked {
            // A session that is over has nobody who waits.
            let _ = self.sessions.answer(session, ticket, &Outcome::Done(answer));
        }
    }

    /// Refuses a request, which has changed nothing.
    pub(in crate::server) fn refuse(&mut self, now: Instant, index: usize, error: ErrorCode) {
        self.trace_work(now, index, WorkStep::Refused(error));
        let slot = &mut self.office.table.slots[index];
        self.store.cache.release(&mut slot.pins);
        slot.stage = Stage::Free;
        self.counters.refused += 1;
        if let Some((session, ticket)) = slot.asked {
            let _ = self.sessions.answer(session, ticket, &Outcome::Failed(error, None));
        }
        if error == ErrorCode::NoSpace {
            self.give_up_readers(now);
        }
        let slot = &self.office.table.slots[index];
        match slot.work {
            Work::Greet { stream, .. } => self.sessions.refuse(now, stream, error),
            Work::Farewell | Work::Evict(_) | Work::Note(_) => {
                self.on_eviction_failed(now, slot.client);
            }
            // Without the records there is no serving.
            Work::Load(_) => self.end_term(),
            Work::EnterFreed => self.office.course.entering.on_refused(),
            // None is refused for long: it is tried again, or ends by itself.
            Work::FreeQuarantined { .. } | Work::Compact | Work::Merge | Work::GiveBack { .. } => {}
            Work::Loan
            | Work::Transaction { .. }
            | Work::Compacted { .. }
            | Work::CompactReady { .. } => {}
        }
    }
}

impl Server<'_> {
    /// Moves the store on, and takes note of what has become of it.
    pub(in crate::server) fn step_store(&mut self, now: Instant) -> More {
        let mut more = More::Yes;
        for _ in 0..STORE_STEPS {
            if !self.is_in_office() {
                return More::No;
            }
            let due =
                [Timer::Gather, Timer::Tidy].iter().any(|timer| self.timers.is_due(now, *timer));
            let may = matches!(self.phase, Phase::Reading(_) | Phase::Serving(_));
            if may && self.store.open_commit().is_some() && (due || self.store.is_commit_wanted()) {
                self.stop_commit_timers();
                self.store.commit();
            }
            let before = self.store.open_commit();
            more = self.store.step();
            if let Some(commit) = before.filter(|_| self.store.open_commit() != before) {
                self.emit(now, TraceEvent::CommitStarted { commit });
                let stable = self.office.members.stable(self.store.trees.next_seq);
                self.office.course.stable_closed = stable;
                self.stop_commit_timers();
            }
            match self.store.poll_event() {
                Some(StoreEvent::Loaded) => self.take_over(now),
                Some(StoreEvent::Durable(commit)) => {
                    self.emit(now, TraceEvent::CommitDurable { commit });
                    self.read_claims(now);
                    self.office.claims.commit = Some((commit, self.office.claims.begun));
                }
                Some(StoreEvent::Refused(_) | StoreEvent::Failed(_)) => {
                    self.emit(now, TraceEvent::StoreFailed {});
                    self.end_term();
                }
                None if more == More::No => return More::No,
                None => {}
            }
        }
        more
    }

    fn stop_commit_timers(&mut self) {
        self.timers.stop(Timer::Gather);
        self.timers.stop(Timer::Tidy);
    }

    fn read_claims(&mut self, now: Instant) {
        self.office.claims.begun += 1;
        self.voter.check_claims(now, CheckToken(self.office.claims.begun));
    }

    /// A request has met a damaged block.
    pub(in crate::server) fn doubt_damage(&mut self, now: Instant, index: usize) {
        let Claims { begun, clear, .. } = self.office.claims;
        self.office.table.slots[index].stage = Stage::Doubted(begun + 1);
        if begun == clear {
            self.read_claims(now);
        }
    }

    /// A reading has found no later leader, and neither have those before it any more.
    pub(in crate::server) fn on_claims_clear(
        &mut self,
        now: Instant,
        CheckToken(reading): CheckToken,
    ) {
        if !self.voter.may_act(now) {
            return;
        }
        let claims = &mut self.office.claims;
        claims.clear = reading;
        if let Some((commit, _)) = claims.commit.filter(|(_, began)| *began <= reading) {
            claims.commit = None;
            self.confirm(now, commit);
        }
        let mut waiting = false;
        for index in 0..self.office.table.slots.len() {
            if let Stage::Doubted(wanted) = self.office.table.slots[index].stage {
                match wanted <= reading {
                    true => self.refuse(now, index, ErrorCode::Corrupt),
                    false => waiting = true,
                }
            }
        }
        if waiting && self.office.claims.begun == reading && self.is_in_office() {
            self.read_claims(now);
        }
    }

    /// This commit may be answered: all that joined it are.
    fn confirm(&mut self, now: Instant, commit: CommitNo) {
        self.emit(now, TraceEvent::CommitConfirmed { commit });
        self.store.confirm(commit);
        self.voter.commit_confirmed(commit);
        self.transfers.retries_left = RETRIES_MAX;
        self.counters.commits += 1;
        let root = self.manifest_root();
        let course = &mut self.office.course;
        (course.confirmed, course.root) = (commit, root);
        course.stable = course.stable_closed;
        course.entering.on_confirmed();
        self.answer_readers(commit);
        if let Phase::TakingOver(term) = self.phase {
            self.phase = Phase::Reading(term);
            let load = Work::Load(Loading::FIRST);
            self.office.table.begin(load, ClientId(0)).expect("no other request");
        }
        for index in 0..self.office.table.slots.len() {
            if self.office.table.slots[index].stage == Stage::Joined(commit) {
                self.answer(now, index);
            }
        }
    }

    /// The manifest of the newest durable root.
    fn manifest_root(&self) -> ManifestRoot {
        let Some(root) = self.store.root() else { return ManifestRoot::default() };
        let manifest = &root.fields().manifest;
        ManifestRoot {
            commit: root.commit(),
            blkno: manifest.node.blkno(),
            seq: manifest.node.seq(),
            height: manifest.height,
        }
    }
}
