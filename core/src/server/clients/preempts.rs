//! Fencing by [reservations](crate::reservation): the leader has a mount preempt a dead host.
//!
//! The leader may have no access to the device's reservations, so it only asks. A *pass* takes the
//! dead hosts in the order of their keys, and asks the connected mounts in turn until one has a
//! proof. Passes are repeated with backoff, and at once when a client is evicted or connects.
//!
//! # Invariants
//!
//! * A host is preempted only if all its recorded clients are durably evicted, and it is not the
//!   leader's. A host without clients is preempted if a preemptible server there still claims an
//!   earlier round after a recovery window.
//! * A proof fences only the clients that were evicted before the request, and only rounds before
//!   the leader's. So it holds however late it arrives, and in later terms.
//! * It fences only a client whose record, or a server whose quorum block, says that it is
//!   preemptible. Any other may write again as soon as its host has registered.
//! * One request is awaited at a time, for at most [`ANSWER_TIMEOUT`].

use super::members::{Member, MemberState};
use crate::format::ClientId;
use crate::format::quorum::{SLOTS, Slot, SlotRecord};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Preempt, ReservationKey, ServerRequest};
use crate::mutant::{Mutant, is_active};
use crate::reservation::Mode;
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::registration::reservation_mode;
use crate::server::timers::Timer;
use core::time::Duration;
use outrider_hal::Instant;

/// How long a mount's answer is awaited before the next mount is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after the first pass. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 9;

/// The preempts of a term. They have no timer: a leader steps at each renewal of its lease.
#[derive(Debug, Default)]
pub(in crate::server) struct Preempts {
    /// The request that was made last in this pass, and the mount that got it.
    last: Option<(Preempt, ClientId)>,
    /// Until when its answer is awaited.
    awaited_until: Option<Instant>,
    /// A host to preempt in the next pass, as a test.
    test: Option<ReservationKey>,
    passes: u32,
    next_pass_at: Instant,
    /// The unfenced nodes and the connected clients, as last counted.
    counted: (usize, usize),
    /// For each slot, the round whose leader was preempted.
    fenced_rounds: [u64; SLOTS],
}

impl Preempts {
    /// Whether the fencing program leaves this evicted client to a preempt for now: while a mount
    /// is being asked, in the first [`ANSWER_TIMEOUT`] after the eviction.
    pub(super) fn delays_program(&self, now: Instant, member: &Member) -> bool {
        let is_recent = member.seen_evicted_at.is_none_or(|at| now.since(at) < ANSWER_TIMEOUT);
        self.awaited_until.is_some() && (is_recent || is_active(Mutant::PreemptsStarveProgram))
    }

    /// Whether the server that wrote this record was preempted in its round.
    pub(in crate::server) fn has_fenced(&self, record: &SlotRecord) -> bool {
        self.fenced_rounds[record.slot.index()] == record.term.round()
    }

    fn restart(&mut self) {
        (self.last, self.passes, self.next_pass_at) = (None, 0, Instant(0));
    }
}

impl Member {
    pub(super) fn key(&self) -> Option<ReservationKey> {
        ReservationKey::of(self.machine.host)
    }

    pub(super) fn awaits_preempt(&self) -> bool {
        self.state == MemberState::Evicted && self.is_preemptible && !self.is_fenced
    }
}

impl Server<'_> {
    /// Asks the next mount for the next preempt, if one is due.
    pub(in crate::server) fn step_preempts(&mut self, now: Instant) {
        if reservation_mode(&self.voter) != Mode::Enforce {
            self.clients.preempts.awaited_until = None;
            return;
        }
        let members = self.clients.members.all_mut().iter_mut();
        for member in members.filter(|member| member.state == MemberState::Evicted) {
            member.seen_evicted_at.get_or_insert(now);
        }
        let preempts = &mut self.clients.preempts;
        if preempts.awaited_until.is_some_and(|until| now < until) {
            return;
        }
        preempts.awaited_until = None;
        let members = self.clients.members.all().iter();
        let evicted = members.filter(|it| it.state == MemberState::Evicted && !it.is_fenced);
        let overdue = self.unfenced_leaders().filter(|_| self.are_leaders_overdue(now));
        let unfenced = evicted.count() + overdue.count();
        let counted = (unfenced, if unfenced > 0 { self.clients.connected() } else { 0 });
        let preempts = &mut self.clients.preempts;
        let before = core::mem::replace(&mut preempts.counted, counted);
        if counted.0 > before.0 || counted.1 > before.1 {
            preempts.restart();
        }
        if preempts.next_pass_at <= now && !self.ask_next(now) {
            let preempts = &mut self.clients.preempts;
            let delay = RETRY_MIN * (1 << preempts.passes.min(RETRY_DOUBLINGS_MAX));
            (preempts.last, preempts.test) = (None, None);
            (preempts.passes, preempts.next_pass_at) = (preempts.passes + 1, now.plus(delay));
        }
    }

    /// Continues the pass. Returns false at its end.
    fn ask_next(&mut self, now: Instant) -> bool {
        let last = self.clients.preempts.last;
        let (mut from, mut asked) =
            last.map_or((0, ClientId(0)), |(preempt, client)| (preempt.key.number(), client));
        while let Some(preempt) = self.first_dead_host(now, from) {
            if preempt.key.number() != from {
                asked = ClientId(0);
            }
            if let Some(client) = self.ask(&preempt, asked.next()) {
                let preempts = &mut self.clients.preempts;
                preempts.last = Some((preempt, client));
                preempts.awaited_until = Some(now.plus(ANSWER_TIMEOUT));
                return true;
            }
            let Some(next) = preempt.key.number().checked_add(1) else { break };
            (from, asked) = (next, ClientId(0));
        }
        false
    }

    /// Sends the request to the first connected mount of another host, from this client on.
    fn ask(&mut self, preempt: &Preempt, mut from: ClientId) -> Option<ClientId> {
        while let Some(member) = self.clients.members.first_from(from) {
            if member.state == MemberState::Mounted
                && member.key() != Some(preempt.key)
                && let Some(session) = self.clients.sessions.find(member.client)
                && self.clients.sessions.is_up(session)
                && self.clients.sessions.request(session, &ServerRequest::Preempt(*preempt)).is_ok()
            {
                return Some(member.client);
            }
            from = member.client.next();
        }
        None
    }

    /// The preempt of the host with the lowest key, from this number on, that is to be preempted.
    fn first_dead_host(&self, now: Instant, from: u64) -> Option<Preempt> {
        let members = self.clients.members.all().iter();
        let of_clients = members.filter(|member| member.awaits_preempt()).map(Member::key);
        let of_leaders = self.unfenced_leaders().map(|record| ReservationKey::of(record.host));
        let keys = of_clients.chain(of_leaders).flatten();
        let test = self.clients.preempts.test.map(Preempt::test);
        let due = keys.filter_map(|key| self.due_preempt(now, key)).chain(test);
        due.filter(|preempt| preempt.key.number() >= from).min_by_key(|preempt| preempt.key)
    }

    /// The preempt of this host, if it is due.
    fn due_preempt(&self, now: Instant, key: ReservationKey) -> Option<Preempt> {
        let members = self.clients.members.all();
        let of_host = || members.iter().filter(|member| member.key() == Some(key));
        let client = of_host().filter(|it| it.awaits_preempt()).map(|it| it.client).max();
        let is_gone = |member: &Member| member.evicted;
        let is_due = match client {
            Some(_) => of_host().all(is_gone),
            None => of_host().all(|it| it.is_fenced) && self.are_leaders_overdue(now),
        };
        let leaders = self.unfenced_leaders().filter(|it| ReservationKey::of(it.host) == Some(key));
        let round = leaders.map(|record| record.term.round()).max().unwrap_or(0);
        let is_own = ReservationKey::of(self.config.identity.host) == Some(key);
        (is_due && !is_own).then_some(Preempt { key, client: client.unwrap_or(ClientId(0)), round })
    }

    /// The preemptible servers that claim or lead an earlier round, and were not preempted in it.
    fn unfenced_leaders(&self) -> impl Iterator<Item = &SlotRecord> {
        let records = Slot::ALL.into_iter().filter_map(|slot| self.voter.view(slot).record());
        records.filter(|record| {
            let is_preemptible = record.published.is_some_and(|it| it.is_preemptible);
            (is_preemptible || is_active(Mutant::AnyServerPreempted))
                && record.state.is_active()
                && record.term.round() < self.store.term().round()
                && !self.clients.preempts.has_fenced(record)
        })
    }

    /// Whether earlier leaders have had a recovery window to resign.
    fn are_leaders_overdue(&self, now: Instant) -> bool {
        let since = self.clients.listening_since;
        since.is_some_and(|since| since.plus(self.clients.timing.recovery) <= now)
    }

    /// Handles a mount's answer to a preempt request.
    pub(in crate::server) fn on_preempted(
        &mut self,
        now: Instant,
        by: ClientId,
        proof: Option<Preempt>,
    ) {
        let preempts = &mut self.clients.preempts;
        if preempts.last.is_some_and(|(_, asked)| asked == by) {
            preempts.awaited_until = None;
        }
        let Some(proof) = proof else { return };
        preempts.test.take_if(|key| *key == proof.key);
        self.log.push(ServerEvent::Preempted(by, proof));
        for member in self.clients.members.all_mut() {
            let is_covered = member.key() == Some(proof.key) && member.client <= proof.client;
            if is_covered && member.awaits_preempt() {
                member.is_fenced = true;
                self.log.counters.fences += 1;
            }
        }
        let mut fenced_rounds = self.clients.preempts.fenced_rounds;
        for record in self.unfenced_leaders() {
            let round = record.term.round();
            if ReservationKey::of(record.host) == Some(proof.key) && round <= proof.round {
                fenced_rounds[record.slot.index()] = round;
            }
        }
        self.clients.preempts.fenced_rounds = fenced_rounds;
        self.timers.set_at(Timer::Quarantine, now);
    }

    /// Handles a command's request to have its host preempted, as a test.
    pub(in crate::server) fn on_preempt_test(
        &mut self,
        key: ReservationKey,
    ) -> Result<(), ErrorCode> {
        let is_other = |it: &Member| it.state == MemberState::Mounted && it.key() != Some(key);
        if reservation_mode(&self.voter) != Mode::Enforce {
            return Err(ErrorCode::Invalid);
        }
        if !self.clients.members.all().iter().any(is_other) {
            return Err(ErrorCode::NotFound);
        }
        self.clients.preempts.test = Some(key);
        self.clients.preempts.restart();
        Ok(())
    }
}
