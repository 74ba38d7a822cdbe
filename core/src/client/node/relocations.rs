//! When the mount [relocates](crate::client::fs::exposed::relocation) exposed blocks: for its own
//! calls, for those of a read-only mount, and in a pass before a snapshot. A read-only mount asks
//! the leader instead.
//!
//! # Invariants
//!
//! * Calls come before a pass, which gives way after each piece.
//! * A call that waits for space is run again every [`RETRY_DELAY`].
//! * No unmount or reload waits for a pass. The leader then asks again.

use super::conditions::{Conditions, Lifecycle};
use super::engine::Engine;
use super::link::Link;
use super::slots::Park;
use super::space::statfs::StatfsCache;
use crate::client::fs::Task;
use crate::client::fs::exposed::relocation::{Job, Outcome, Search};
use crate::client::fs::exposed::requests::{Verdict, Wanted};
use crate::format::snapshots::Era;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientAnswer, ClientRequest, PassRecord, RelocationRecord};
use crate::mutant;
use crate::net::Ticket;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// The delay after a relocation has found no space, or could not begin.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay after the leader was busy with another request.
const BUSY_DELAY: Duration = Duration::from_millis(20);
/// How long a read-only mount relies on the answer that no mount can write.
const IN_PLACE_TIME: Duration = Duration::from_secs(1);

/// For whose sake a job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Call,
    Leader,
    Pass,
    /// A request that has been answered, or whose leader is gone.
    Abandoned,
}

/// A pass that the leader has asked for.
#[derive(Debug)]
struct Pass {
    ticket: Ticket,
    search: Search,
    /// Some blocks cannot be copied. It goes on with the others.
    has_failed: bool,
}

/// The part of a mount that schedules relocations.
#[derive(Debug, Default)]
pub(super) struct Relocator {
    running: Option<Origin>,
    /// The leader's request for a read-only mount.
    asked: Option<(Ticket, Wanted)>,
    pass: Option<Pass>,
    /// A read-only mount's own unanswered request, and the newest eviction at that time.
    sent: Option<(Wanted, Era)>,
    /// No call is served before this time.
    retry_at: Option<Instant>,
}

impl Relocator {
    /// Ends a job, and begins the next.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
        statfs: &mut StatfsCache,
    ) -> Next {
        if let Some((job, outcome)) = engine.fs.relocations.poll_ended() {
            // The next relocation depends on what other mounts have taken or freed.
            statfs.refresh();
            self.on_ended(now, job, outcome, engine, link);
        }
        if mount.lifecycle != Lifecycle::Mounted || mount.is_preparing_reload {
            self.refuse_requests(link);
        }

        if core::mem::take(&mut engine.fs.relocations.requests.lacks_space) {
            self.retry_at.get_or_insert(now.plus(RETRY_DELAY));
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            mutant!(RelocationNotRetried => {
                self.retry_at = Some(now.plus(RETRY_DELAY));
                return self.retry_at.into();
            });
            engine.slots.wake(|park| *park == Park::Relocation);
        }

        if mount.is_read_only {
            self.ask_leader(engine, link);
        } else if self.running.is_none()
            && mount.may_submit
            && !engine.slots.are_deletions_paused()
            && let Some((origin, job)) = self.next_job(engine)
        {
            self.running = Some(origin);
            engine.fs.relocations.begin(job);
            engine.slots.begin_relocation(Task::of_relocation());
        }
        self.retry_at.into()
    }

    fn next_job(&mut self, engine: &mut Engine<'_>) -> Option<(Origin, Job)> {
        if let Some((_, wanted)) = &self.asked {
            return Some((Origin::Leader, Job::RelocateAndSync(wanted.clone())));
        }
        if self.retry_at.is_none()
            && let Some(wanted) = engine.fs.relocations.requests.take()
        {
            return Some((Origin::Call, Job::Relocate(wanted)));
        }

        let search = &mut self.pass.as_mut()?.search;
        let job = search.found.take().map_or_else(|| Job::Search(search.clone()), Job::Relocate);
        Some((Origin::Pass, job))
    }

    fn on_ended(
        &mut self,
        now: Instant,
        job: Job,
        outcome: Outcome,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) {
        let error = match outcome {
            Outcome::Done | Outcome::Finished => None,
            Outcome::NoSpace => Some(ErrorCode::NoSpace),
            Outcome::Later => Some(ErrorCode::Busy),
            Outcome::Failed => Some(ErrorCode::Io),
        };
        match (self.running.take(), job) {
            (Some(Origin::Call), Job::Relocate(wanted)) => {
                match outcome {
                    Outcome::Done | Outcome::Finished => {}
                    Outcome::NoSpace | Outcome::Later => {
                        self.retry_at = Some(now.plus(RETRY_DELAY));
                    }
                    Outcome::Failed => {
                        engine.fs.relocations.requests.judge(wanted, Verdict::Failed);
                    }
                }
                wake_calls(engine);
            }
            (Some(Origin::Leader), _) => {
                let (ticket, _) = self.asked.take().expect("its job has run");
                link.answer(ticket, error.map_or(Ok(ClientAnswer::Relocate), Err));
            }
            (Some(Origin::Pass), job) => self.advance_pass(job, outcome, error, link),
            (Some(Origin::Call | Origin::Abandoned) | None, _) => {}
        }
    }

    fn advance_pass(
        &mut self,
        job: Job,
        outcome: Outcome,
        error: Option<ErrorCode>,
        link: &mut Link<'_>,
    ) {
        let pass = self.pass.as_mut().expect("its job has run");
        let result = match (job, error) {
            (Job::Search(search), None) if outcome == Outcome::Done => return pass.search = search,
            (Job::Search(_), None) if pass.has_failed => Err(ErrorCode::Io),
            (Job::Search(search), None) => Ok(ClientAnswer::RelocateAll(search.blocks)),
            (Job::Relocate(_) | Job::RelocateAndSync(_), None) => return,
            (Job::Relocate(_), Some(ErrorCode::Io)) => return pass.has_failed = true,
            (_, Some(error)) => Err(error),
        };
        link.answer(pass.ticket, result);
        self.pass = None;
    }

    /// Handles the leader's request for a read-only mount.
    pub(super) fn on_request(
        &mut self,
        ticket: Ticket,
        blocks: &RelocationRecord,
        mount: Conditions,
        link: &mut Link<'_>,
    ) {
        if mount.is_read_only || self.asked.is_some() {
            return link.answer(ticket, Err(ErrorCode::Busy));
        }
        self.asked = Some((ticket, Wanted::of(blocks)));
    }

    /// Handles its request for a pass.
    pub(super) fn on_pass(
        &mut self,
        ticket: Ticket,
        pass: &PassRecord,
        mount: Conditions,
        link: &mut Link<'_>,
    ) {
        if mount.is_read_only || self.pass.is_some() {
            return link.answer(ticket, Err(ErrorCode::Busy));
        }
        self.pass = Some(Pass { ticket, search: Search::new(pass), has_failed: false });
    }

    fn refuse_requests(&mut self, link: &mut Link<'_>) {
        let asked = self.asked.take().map(|(ticket, _)| ticket);
        for ticket in asked.into_iter().chain(self.pass.take().map(|pass| pass.ticket)) {
            link.answer(ticket, Err(ErrorCode::Busy));
        }
        self.abandon_job();
    }

    fn abandon_job(&mut self) {
        if matches!(self.running, Some(Origin::Leader | Origin::Pass)) {
            self.running = Some(Origin::Abandoned);
        }
    }

    /// Forgets the requests to and from an earlier leader.
    pub(super) fn on_new_leader(&mut self, engine: &mut Engine<'_>) {
        (self.asked, self.pass) = (None, None);
        self.abandon_job();
        if self.sent.take().is_some() {
            wake_calls(engine);
        }
    }

    fn ask_leader(&mut self, engine: &mut Engine<'_>, link: &mut Link<'_>) {
        let era = engine.fs.newest_eviction();
        let requests = &mut engine.fs.relocations.requests;
        if self.sent.is_none()
            && self.retry_at.is_none()
            && let Some(wanted) = requests.first()
            && link.is_up()
            && link.send(&ClientRequest::AskRelocation(wanted.record()))
        {
            self.sent = requests.take().map(|wanted| (wanted, era));
        }
    }

    /// Handles the answer to that request.
    pub(super) fn on_answered(
        &mut self,
        now: Instant,
        error: Option<ErrorCode>,
        engine: &mut Engine<'_>,
    ) {
        let Some((wanted, era)) = self.sent.take() else { return };
        let requests = &mut engine.fs.relocations.requests;
        match error {
            None => requests.judge(wanted, Verdict::Stable(era)),
            Some(ErrorCode::Io) => requests.judge(wanted, Verdict::Failed),
            Some(ErrorCode::NotFound) => requests.in_place_until = now.plus(IN_PLACE_TIME),
            Some(ErrorCode::Busy) => self.retry_at = Some(now.plus(BUSY_DELAY)),
            Some(_) => self.retry_at = Some(now.plus(RETRY_DELAY)),
        }
        wake_calls(engine);
    }
}

/// Runs the waiting calls again. Each asks for what it still needs.
fn wake_calls(engine: &mut Engine<'_>) {
    engine.fs.relocations.requests.clear();
    engine.slots.wake(|park| *park == Park::Relocation);
}
