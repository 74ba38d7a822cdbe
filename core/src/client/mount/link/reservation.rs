//! The client's part in [reservations](crate::reservation): it confirms each registration of its
//! host with the leader, and preempts other hosts for the leader.
//!
//! # Invariants
//!
//! * Writes pass only under a registration that a commit has confirmed. The request is sent after
//!   the registration, so the client had not been evicted by then. A lease renewal would not prove
//!   that: a deposed leader answers it from memory.
//! * A client that has never been preemptible needs no confirmation while reservations are off.
//! * A completed preempt is repeated as a proof only for the nodes that it was made for, or earlier
//!   ones of that host.

use crate::client::mount::Mount;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientAnswer, ClientRequest, Outcome, Preempt, Registered};
use crate::mutant::{Mutant, is_active};
use crate::net::Ticket;
use crate::reservation::{Mode, Passage, Registration};
use heapless::Deque;
use outrider_hal::Instant;

/// Completed preempts that are kept for later leaders.
const PROOFS_MAX: usize = 16;

/// The client's registration, and its preempts.
#[derive(Default)]
pub(super) struct ReservationState {
    /// The host's current registration.
    current: Option<Registration>,
    /// The registration in the unanswered request, and when that was made.
    sent: Option<(Registration, Instant)>,
    confirmed: Option<Registration>,
    retry_at: Instant,
    /// The client's record may say that it is preemptible.
    was_preemptible: bool,
    /// The leader's unanswered request.
    asked: Option<(Ticket, Preempt)>,
    /// The platform executes a preempt.
    is_preempting: bool,
    proofs: Deque<Preempt, PROOFS_MAX>,
}

impl Mount<'_> {
    /// How the volume uses reservations.
    #[must_use]
    pub fn reservation_mode(&self) -> Mode {
        Mode::of(self.settings())
    }

    /// Decides what happens to writes under the host's current registration. A platform whose
    /// device has reservations calls this after each step, and steps again if it passes a new one.
    pub fn passage(&mut self, registration: Option<Registration>) -> Passage {
        let is_off = self.reservation_mode() == Mode::Off;
        let state = &mut self.link.reservation;
        let is_exempt = is_off && !state.was_preemptible;
        state.current = registration.filter(|_| !is_exempt);
        let serial = |registration: Option<Registration>| registration.map(|it| it.serial);
        let is_confirmed = serial(state.confirmed) == serial(registration)
            || (is_active(Mutant::ResumeOnRenewal) && self.may_submit());
        match registration {
            _ if self.has_ended() => Passage::Fail,
            Some(_) if is_exempt || is_confirmed => Passage::Open,
            Some(_) | None => Passage::Hold,
        }
    }

    /// Reports the current registration to the leader, unless that is done.
    pub(super) fn send_registration(&mut self, now: Instant) {
        let ReservationState { current, sent, confirmed, retry_at, .. } = self.link.reservation;
        let is_due = current != confirmed && sent.is_none() && retry_at <= now;
        let Some(registration) = current.filter(|_| is_due) else { return };
        let is_preemptible = registration.is_preemptible;
        if self.link.send(&ClientRequest::Registered(Registered { is_preemptible })) {
            self.link.reservation.sent = Some((registration, now));
            self.link.reservation.was_preemptible |= is_preemptible;
        }
    }

    /// Handles the answer to that report. A late one is as void as a late lease renewal.
    pub(super) fn on_registered(&mut self, now: Instant, is_done: bool) {
        let state = &mut self.link.reservation;
        let Some((registration, sent_at)) = state.sent.take() else { return };
        if !is_done {
            state.retry_at = self.engine.retry_time(now);
        } else if now.since(sent_at) < self.engine.config.timing.lease {
            state.confirmed = Some(registration);
        }
    }

    /// Handles the leader's request to preempt a host.
    pub(super) fn on_preempt_request(&mut self, ticket: Ticket, preempt: Preempt) {
        self.link.leader.session.recorded(ticket);
        self.link.reservation.asked = Some((ticket, preempt));
        self.answer_proven_preempt();
        if self.link.reservation.current.is_none() {
            self.answer_preempt(Err(ErrorCode::Busy));
        }
    }

    /// The next host to [preempt](crate::reservation::preempt). No other is returned until
    /// [`preempted`](Self::preempted) has the result.
    pub fn poll_preempt(&mut self) -> Option<Preempt> {
        let state = &mut self.link.reservation;
        let (_, preempt) = state.asked.filter(|_| !state.is_preempting)?;
        state.is_preempting = true;
        Some(preempt)
    }

    /// Reports the result of a preempt: whether it proves the host fenced.
    pub fn preempted(&mut self, preempt: Preempt, is_proof: bool) {
        let state = &mut self.link.reservation;
        state.is_preempting = false;
        if is_proof {
            if state.proofs.is_full() {
                state.proofs.pop_front();
            }
            state.proofs.push_back(preempt).expect("there is room");
        }
        match state.asked {
            Some((_, asked)) if asked == preempt => {
                self.answer_preempt(is_proof.then_some(preempt).ok_or(ErrorCode::Io));
            }
            Some(_) | None => self.answer_proven_preempt(),
        }
    }

    /// Answers the leader's request if an earlier preempt covers it.
    fn answer_proven_preempt(&mut self) {
        let Some((_, asked)) = self.link.reservation.asked else { return };
        let covers = |proof: &Preempt| {
            proof.covers(&asked) || (is_active(Mutant::OldProofReused) && proof.key == asked.key)
        };
        if self.link.reservation.proofs.iter().any(covers) {
            self.answer_preempt(Ok(asked));
        }
    }

    fn answer_preempt(&mut self, result: Result<Preempt, ErrorCode>) {
        let Some((ticket, _)) = self.link.reservation.asked.take() else { return };
        let outcome = match result {
            Ok(proof) => Outcome::Done(ClientAnswer::Preempt(proof)),
            Err(error) => Outcome::Failed(error, None),
        };
        // This fails only for the ticket of an earlier term. The next leader asks again.
        let _ = self.link.leader.session.answer(ticket, &outcome);
    }
}
