//! Writes of the own block: device check, write, flush, and the resulting phase change.

use super::super_copies::{Context, Expected};
use super::{DeviceProblem, LeaderState, Notice, Phase, Refusal, Voter};
use crate::format::layout::root_blkno;
use crate::format::quorum::{SLOTS, Slot, SlotRecord, State, seq_after};
use crate::format::{CommitNo, Term};
use crate::mutant;
use crate::quorum::timing::ms;
use outrider_hal::{BlockOp, BlockRequest, Completion, Instant, IoError, Tag};

pub(super) const WRITE: u64 = SLOTS as u64;
pub(super) const FLUSH: u64 = WRITE + 1;
pub(super) const DEVICE_CHECK: u64 = FLUSH + 1;

/// The contents and submission time of a write of the own block.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    state: State,
    term: Term,
    leaving: bool,
    at: Instant,
}

#[derive(Debug)]
pub(super) enum Writing {
    Idle,
    /// A device check that started at this time is in progress.
    DeviceCheck(Instant),
    Write(Sent),
    FlushDue(Sent),
    Flush(Sent),
}

/// The state and term that the own block should hold, and the interval for rewriting it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Desired {
    state: State,
    term: Term,
    again_ms: Option<u32>,
}

impl<'m> Voter<'m> {
    fn desired(&self) -> Option<Desired> {
        let timing = &self.config.timing;
        let at_rest = if self.held == Term::NONE { State::Idle } else { State::Resigned };
        let heartbeat = Some(timing.heartbeat_ms);
        let (state, term, again_ms) = match &self.phase {
            Phase::Watching { .. } | Phase::Draining { .. } | Phase::Ended(_) => return None,
            Phase::Joining { .. } | Phase::Following { .. } => (at_rest, self.held, heartbeat),
            Phase::Claiming { term } | Phase::Verifying { term, .. } => {
                (State::Claiming, *term, None)
            }
            Phase::Taking { term, .. } => (State::Elected, *term, None),
            Phase::Leading(LeaderState { term, endpoint, .. }) => match endpoint {
                None => (State::Elected, *term, Some(timing.renew_ms)),
                Some(_) => (State::Listening, *term, Some(timing.renew_ms)),
            },
            Phase::Resigning { term } => (State::Resigned, *term, None),
            Phase::Stopping { .. } => (State::Stopped, self.held, None),
        };
        Some(Desired { state, term, again_ms })
    }

    pub(super) fn write_due(&self) -> Option<Instant> {
        let desired = self.desired()?;
        let is_flag_current = self.leaving_durable == self.leaving;
        let due = if self.durable_state == Some((desired.state, desired.term)) && is_flag_current {
            let (again, soon) = (ms(desired.again_ms?), self.config.timing.fast_poll(0));
            let is_awaited = self.awaited > self.writes;
            self.written_at.plus(if is_awaited { soon } else { again })
        } else {
            Instant::default()
        };
        Some(due.max(self.retry_at))
    }

    pub(super) fn is_not_writing(&self) -> bool {
        match self.writing {
            Writing::Idle => true,
            Writing::DeviceCheck(_)
            | Writing::Write(_)
            | Writing::FlushDue(_)
            | Writing::Flush(_) => false,
        }
    }

    pub(super) fn poll_write(&mut self, now: Instant) -> Option<BlockRequest<'m>> {
        if let Phase::Joining { watched } = self.phase
            && self.is_not_writing()
            && now.since(watched) > self.config.timing.observe()
        {
            // The voter stalled between its last scan and its first write. Another voter may have
            // taken the slot.
            self.scan.restart_observation(self.config.slot, now);
            self.phase = Phase::Watching { since: Some(now) };
        }
        let may_heal = matches!(self.phase, Phase::Following { .. } | Phase::Leading(_));
        if self.device_check.skip_write(now, &self.expected_super(), may_heal) {
            self.end_device_check(now, false);
        }
        if self.device_check.has_requests() {
            return self.poll_device_check();
        }
        if let Writing::FlushDue(sent) = self.writing {
            if self
                .desired()
                .is_some_and(|desired| (desired.state, desired.term) == (sent.state, sent.term))
            {
                self.writing = Writing::Flush(sent);
                return Some(self.request(FLUSH, BlockOp::Flush));
            }
            self.durable_state = None;
            self.writing = Writing::Idle;
        }
        if !self.is_not_writing() || self.write_due().is_none_or(|due| due > now) {
            return None;
        }
        let desired = self.desired()?;
        // Repeat the device check if the voter has stalled since the last one.
        let is_fresh = |at: &Instant| now.since(*at) < self.config.timing.lease();
        let is_checked = self.device_checked_at.take().is_some_and(|at| is_fresh(&at));
        mutant!(WriteWithoutDeviceCheck => let is_checked = true);
        if !is_checked {
            self.begin_device_check(now);
            return self.poll_device_check();
        }
        let record = self.record_for(desired);
        self.assert_may_write(now, &record);
        let block = self.own.take().expect("the buffer is free while no write is in flight");
        record.emit(block, &self.config.volume, self.config.base);
        self.seq = record.seq;
        self.writes += 1;
        self.written_at = now;
        let SlotRecord { state, term, leaving, .. } = record;
        self.writing = Writing::Write(Sent { state, term, leaving, at: now });
        let blkno = self.config.slot.blkno(self.config.base);
        Some(self.request(WRITE, BlockOp::Write(blkno, block)))
    }

    /// Asserts the election's invariants for a record that is about to be written.
    fn assert_may_write(&self, now: Instant, record: &SlotRecord) {
        if mutant::is_any_active() {
            return;
        }
        let SlotRecord { slot, term, held, highest_round, .. } = *record;
        assert!(term == Term::NONE || term.slot() == slot.number(), "the term is the slot's own");
        assert!(self.held <= held && held <= term, "a slot keeps announcing its last term");
        assert!(term.round() <= highest_round, "the next claim is of a later round");
        match self.phase {
            Phase::Claiming { .. } | Phase::Verifying { .. } => {
                assert!(self.held.round() < term.round(), "a claim is of a new round");
            }
            Phase::Taking { lease_end, .. } => {
                assert!(self.held.round() < term.round(), "a term never resumes");
                assert!(now < lease_end, "an expired claim is withdrawn");
            }
            Phase::Leading(_) => {
                assert!(term == self.held, "a leader renews the term of its election");
                assert!(self.may_act(now), "an expired lease is not renewed");
            }
            Phase::Joining { .. } | Phase::Following { .. } | Phase::Resigning { .. } => {
                assert!(term == self.held && !record.state.is_active(), "a follower has no claim");
            }
            Phase::Stopping { refusal } => {
                assert!(refusal.is_none_or(Refusal::still_owns_slot), "a slot has one writer");
            }
            Phase::Watching { .. } | Phase::Draining { .. } | Phase::Ended(_) => {
                unreachable!("nothing is written in this phase")
            }
        }
    }

    fn poll_device_check(&mut self) -> Option<BlockRequest<'m>> {
        let (nth, op) = self.device_check.poll_request(&self.expected_super())?;
        Some(self.request(DEVICE_CHECK + nth, op))
    }

    fn expected_super(&self) -> Expected {
        let config = &self.config;
        let (generation, lease) = (config.config_gen, config.timing.lease());
        Expected { volume: config.volume, generation, spare: config.spare, lease }
    }

    pub(super) fn check_context(&self) -> Context {
        let (own, base) = (self.config.slot, self.config.base);
        // The last slots are the least likely to have a voter, whose late write could restore it.
        let other = Slot::ALL[SLOTS - if own.index() == SLOTS - 1 { 2 } else { 1 }];
        // mkfs writes the first commit.
        let (term, commit) = self.confirmed.max((Term::NONE, CommitNo(1)));
        let fixed = [own.blkno(base), other.blkno(base), root_blkno(term, commit)];
        Context { is_leader: self.leader_state().is_some(), fixed }
    }

    fn request(&self, tag: u64, op: BlockOp<'m>) -> BlockRequest<'m> {
        BlockRequest { tag: Tag(self.config.tag_base + tag), op }
    }

    fn record_for(&self, desired: Desired) -> SlotRecord {
        let held = match desired.state {
            State::Idle | State::Claiming => self.held,
            State::Elected | State::Listening | State::Resigned | State::Stopped => desired.term,
        };
        SlotRecord {
            slot: self.config.slot,
            seq: seq_after(self.seq),
            state: desired.state,
            term: desired.term,
            held,
            highest_round: self.highest_round,
            config_gen: self.config.config_gen,
            confirmed: self.confirmed,
            lease_ms: self.config.timing.lease_ms,
            mounts: self.mounts,
            incarnation: self.identity.incarnation,
            host: self.identity.host,
            boot: self.identity.boot,
            endpoint: self.leader_state().and_then(|leader| leader.endpoint),
            leaving: self.leaving,
            vacant: desired.state == State::Stopped && held != Term::NONE && held == self.vacated,
            published: self.published(),
        }
    }

    pub(super) fn on_device_check(&mut self, now: Instant, nth: u64, done: Completion<'m>) {
        let expected = self.expected_super();
        if let Some(is_gone) = self.device_check.handle_completion(now, nth, done, &expected) {
            self.end_device_check(now, is_gone);
        }
    }

    fn end_device_check(&mut self, now: Instant, is_gone: bool) {
        let Writing::DeviceCheck(at) = core::mem::replace(&mut self.writing, Writing::Idle) else {
            unreachable!("no such request is in flight")
        };
        match is_gone.then_some(Refusal::VolumeGone).or_else(|| self.own_block_refusal()) {
            Some(refusal) => self.refuse_without_write(now, refusal),
            None => self.pass_device_check(at),
        }
    }

    pub(super) fn on_write_step(&mut self, now: Instant, done: Completion<'m>) {
        if let BlockOp::Write(_, block) = done.op {
            self.own = Some(block);
        }
        let step = core::mem::replace(&mut self.writing, Writing::Idle);
        match (step, done.result) {
            (Writing::Write(sent), Ok(())) => self.writing = Writing::FlushDue(sent),
            (Writing::Flush(sent), Ok(())) => {
                self.writes_failed = 0;
                // No other write has started since this one.
                self.durable = self.writes;
                self.durable_state = Some((sent.state, sent.term));
                self.on_leaving_durable(sent.leaving);
                if matches!(self.device_problem, Some(DeviceProblem::OwnWrite(_))) {
                    self.device_problem = None;
                }
                self.on_write_durable(now, sent);
            }
            (Writing::Write(sent) | Writing::Flush(sent), Err(error)) => {
                self.on_write_failed(now, sent, error);
            }
            (Writing::Idle | Writing::DeviceCheck(_) | Writing::FlushDue(_), _) => {
                unreachable!("no such request is in flight")
            }
        }
    }

    /// Refuses the voter without a further write, even if it is about to release its slot.
    fn refuse_without_write(&mut self, now: Instant, refusal: Refusal) {
        match self.phase {
            Phase::Stopping { .. } => self.end(Some(refusal)),
            Phase::Watching { .. }
            | Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Leading(_)
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Ended(_) => self.refuse(now, refusal),
        }
    }

    /// Records the durable value of the `leaving` flag.
    fn on_leaving_durable(&mut self, leaving: bool) {
        self.leaving_durable = leaving;
        if leaving && self.leaving && self.leaving_scan.is_none() {
            self.leaving_scan = Some(self.scan.number() + 1);
        }
    }

    /// Advances the phase after `sent` has become durable.
    fn on_write_durable(&mut self, now: Instant, sent: Sent) {
        let lease_from = sent.at;
        mutant!(LeaseFromCompletion => let lease_from = now);
        let lease_end = lease_from.plus(self.config.timing.lease());
        match &mut self.phase {
            Phase::Joining { .. } => {
                self.joined_at = now;
                self.phase = Phase::Following { claim_at: None };
            }
            Phase::Claiming { term } => {
                let term = *term;
                if (sent.state, sent.term) == (State::Claiming, term) {
                    let scan = self.scan.number() + 1;
                    self.phase = Phase::Verifying { term, scan, lease_end };
                    mutant!(ClaimWithoutScan => self.phase = Phase::Taking { term, lease_end });
                }
            }
            Phase::Taking { term, .. } => {
                let term = *term;
                if (sent.state, sent.term) == (State::Elected, term) {
                    self.become_leader(now, term, lease_end);
                }
            }
            Phase::Leading(leader) => {
                if sent.term == leader.term {
                    leader.lease_end = leader.lease_end.max(lease_end);
                    if sent.state == State::Listening && !leader.listening {
                        leader.listening = true;
                        let term = leader.term;
                        self.notify(Notice::Listening(term));
                    }
                }
            }
            Phase::Resigning { term } => {
                let term = *term;
                if sent.state == State::Resigned {
                    self.phase = Phase::Following { claim_at: None };
                    self.notify(Notice::Resigned(term));
                }
            }
            Phase::Stopping { refusal } => {
                let refusal = *refusal;
                if sent.state == State::Stopped {
                    self.on_slot_released(refusal, Ok(()));
                }
            }
            Phase::Watching { .. }
            | Phase::Following { .. }
            | Phase::Verifying { .. }
            | Phase::Draining { .. }
            | Phase::Ended(_) => {}
        }
    }

    fn become_leader(&mut self, now: Instant, term: Term, lease_end: Instant) {
        self.held = term;
        if now >= lease_end {
            self.withdraw(now);
            return;
        }
        self.claims_failed = 0;
        self.phase = Phase::Leading(LeaderState {
            term,
            lease_end,
            endpoint: None,
            listening: false,
            check: None,
            outnumbered_since: None,
            read_at: now,
        });
        self.notify(Notice::Elected(term));
    }

    fn on_write_failed(&mut self, now: Instant, sent: Sent, error: IoError) {
        self.writes_failed = self.writes_failed.saturating_add(1);
        self.retry_at = now.plus(self.config.timing.backoff(self.writes_failed));
        self.durable_state = None;
        self.device_problem = Some(DeviceProblem::OwnWrite(error));
        self.device_failures.on_failure(now, self.config.timing.lease());
        match &self.phase {
            Phase::Claiming { .. } | Phase::Verifying { .. } | Phase::Taking { .. } => {
                self.withdraw(now);
            }
            Phase::Stopping { refusal }
                if sent.state == State::Stopped && !self.is_just_restored() =>
            {
                let refusal = *refusal;
                self.on_slot_released(refusal, Err(error));
            }
            // The failed write predates the shutdown or a restore. The one attempt to write
            // `Stopped` is still to be made.
            Phase::Stopping { .. } => self.retry_at = Instant::default(),
            Phase::Watching { .. }
            | Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Leading(_)
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Ended(_) => {}
        }
    }
}
