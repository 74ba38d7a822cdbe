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

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientAnswer, ClientRequest, Preempt, Registered};
use crate::mutant;
use crate::net::Ticket;
use crate::node::Next;
use crate::reservation::{Mode, Passage, Registration};
use heapless::Deque;
use outrider_hal::Instant;

/// Completed preempts that are kept for later leaders.
const PROOFS_MAX: usize = 16;

/// The client's registration, and its preempts.
#[derive(Default)]
pub(super) struct Reservation {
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

impl Reservation {
    /// Records the current registration, and decides what happens to writes under it.
    pub(super) fn passage(
        &mut self,
        registration: Option<Registration>,
        mode: Mode,
        mount: Conditions,
    ) -> Passage {
        let is_exempt = mode == Mode::Off && !self.was_preemptible;
        self.current = registration.filter(|_| !is_exempt);
        let serial = |registration: Option<Registration>| registration.map(|it| it.serial);
        let is_confirmed = serial(self.confirmed) == serial(registration);
        mutant!(ResumeOnRenewal if mount.may_submit => let is_confirmed = true);
        match registration {
            _ if mount.has_ended() => Passage::Fail,
            Some(_) if is_exempt || is_confirmed => Passage::Open,
            Some(_) | None => Passage::Hold,
        }
    }

    /// Reports the current registration to the leader, unless that is done.
    pub(super) fn send_registration(&mut self, now: Instant, link: &mut Link<'_>) -> Next {
        let is_new = self.current != self.confirmed && self.sent.is_none();
        let Some(registration) = self.current.filter(|_| is_new) else { return Next::Idle };
        if now < self.retry_at {
            return Next::At(self.retry_at);
        }
        let is_preemptible = registration.is_preemptible;
        if link.send(&ClientRequest::Registered(Registered { is_preemptible })) {
            self.sent = Some((registration, now));
            self.was_preemptible |= is_preemptible;
        }
        Next::Idle
    }

    /// Handles the answer to that report. A late one is as void as a late lease renewal.
    pub(super) fn on_registered(&mut self, now: Instant, is_done: bool, engine: &Engine<'_>) {
        let Some((registration, sent_at)) = self.sent.take() else { return };
        if !is_done {
            self.retry_at = engine.retry_time(now);
        } else if now.since(sent_at) < engine.config.timing.lease {
            self.confirmed = Some(registration);
        }
    }

    /// Handles the leader's request to preempt a host.
    pub(super) fn on_preempt_request(
        &mut self,
        ticket: Ticket,
        preempt: Preempt,
        link: &mut Link<'_>,
    ) {
        self.asked = Some((ticket, preempt));
        self.answer_proven_preempt(link);
        if self.current.is_none() {
            self.answer_preempt(Err(ErrorCode::Busy), link);
        }
    }

    /// The preempt that the leader has asked for, unless the platform executes one.
    pub(super) fn poll_preempt(&mut self) -> Option<Preempt> {
        let (_, preempt) = self.asked.filter(|_| !self.is_preempting)?;
        self.is_preempting = true;
        Some(preempt)
    }

    /// Handles its result.
    pub(super) fn preempted(&mut self, preempt: Preempt, is_proof: bool, link: &mut Link<'_>) {
        self.is_preempting = false;
        if is_proof {
            if self.proofs.is_full() {
                self.proofs.pop_front();
            }
            self.proofs.push_back(preempt).expect("there is room");
        }
        match self.asked {
            Some((_, asked)) if asked == preempt => {
                self.answer_preempt(is_proof.then_some(preempt).ok_or(ErrorCode::Io), link);
            }
            Some(_) | None => self.answer_proven_preempt(link),
        }
    }

    /// Answers the leader's request if an earlier preempt covers it.
    fn answer_proven_preempt(&mut self, link: &mut Link<'_>) {
        let Some((_, asked)) = self.asked else { return };
        mutant!(OldProofReused if self.proofs.iter().any(|proof| proof.key == asked.key) => {
            return self.answer_preempt(Ok(asked), link);
        });
        if self.proofs.iter().any(|proof| proof.covers(&asked)) {
            self.answer_preempt(Ok(asked), link);
        }
    }

    fn answer_preempt(&mut self, result: Result<Preempt, ErrorCode>, link: &mut Link<'_>) {
        if let Some((ticket, _)) = self.asked.take() {
            link.answer(ticket, result.map(ClientAnswer::Preempt));
        }
    }
}
