//! Evaluation of scan results: when to scan again, when to claim, and when a term ends.

use super::{
    Check, DeviceProblem, Exclusion, Identity, LeaderState, Loss, ManualFence, Notice, Phase,
    Refusal, Slots, Voter,
};
use crate::format::Term;
use crate::format::quorum::{ROUND_MAX, Slot, SlotRecord, State};
use crate::mutant;
use crate::quorum::scan::SlotView;
use crate::quorum::timing::{Timing, earlier, ms};
use core::time::Duration;
use outrider_hal::{BlockResult, Instant};

/// Number of scans at each fast poll interval before it doubles.
const SCANS_PER_FAST_INTERVAL: u32 = 2;

impl Voter<'_> {
    pub(super) fn scan_due(&self) -> Option<Instant> {
        if self.scan.number() == 0 {
            return Some(Instant::default());
        }
        let timing = &self.config.timing;
        let began = self.scan.began();
        let interval = match began < self.fast_poll_until {
            true => timing.fast_poll(self.fast_scans / SCANS_PER_FAST_INTERVAL),
            false => ms(timing.scan_ms),
        };
        let usual = began.plus(interval.max(timing.backoff(self.reads_failed)));
        let later = |at: Instant| (at > began).then_some(at);
        match &self.phase {
            Phase::Watching { .. } => {
                let quiet = self.scan.quiet_at(self.config.slot, timing).and_then(later);
                earlier(Some(usual), quiet)
            }
            Phase::Joining { .. } => Some(usual),
            Phase::Following { .. } | Phase::Leading(_) if self.is_leaving_scan_due() => {
                Some(began)
            }
            Phase::Leading(_) if self.known.wants_scan => Some(began),
            Phase::Following { claim_at } => {
                let quiet = self.others().filter_map(|record| {
                    let active = record.state.is_active();
                    if active {
                        self.scan.quiet_at(record.slot, timing).and_then(later)
                    } else {
                        None
                    }
                });
                let next = claim_at.unwrap_or(self.join_settled_at());
                earlier(earlier(Some(usual), later(next)), quiet.min())
            }
            Phase::Verifying { .. } => Some(began),
            Phase::Leading(leader) => match leader.check {
                Some(Check::Waiting { at, .. }) => Some(at),
                Some(Check::Clear(_)) | None => {
                    Some(began.plus(timing.lease().max(timing.backoff(self.reads_failed))))
                }
            },
            Phase::Claiming { .. }
            | Phase::Taking { .. }
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Stopping { .. }
            | Phase::Ended(_) => None,
        }
    }

    /// Returns true if a scan is needed to find out which other voters are leaving.
    fn is_leaving_scan_due(&self) -> bool {
        self.leaving_scan.is_some_and(|scan| self.scan.number() < scan)
    }

    /// Returns the valid records of the other slots.
    pub(super) fn others(&self) -> impl Iterator<Item = &SlotRecord> {
        let own = self.config.slot;
        let others = Slot::ALL.into_iter().filter(move |slot| *slot != own);
        others.filter_map(|slot| self.scan.view(slot).record())
    }

    pub(super) fn wrote(&self, record: &SlotRecord) -> bool {
        record.incarnation == self.identity.incarnation
    }

    /// Returns a configured slot, possibly the own one, whose state is unknown.
    fn unknown_slot(&self) -> Option<Slot> {
        self.required().iter().find(|slot| !self.scan.known().contains(*slot))
    }

    /// Returns true if the read of a configured voter's block failed.
    fn has_read_error(&self) -> bool {
        let mut views = self.required().iter().map(|slot| self.scan.view(slot));
        views.any(|view| matches!(view, SlotView::Unreadable(_)))
    }

    pub(super) fn on_scan(&mut self, now: Instant) {
        self.record_scan();
        self.record_settings();
        self.record_members();
        self.record_unknown(now);
        if let Some(refusal) = self.refusal().or_else(|| self.settings_refusal()) {
            self.refuse(now, refusal);
            return;
        }
        match self.phase {
            Phase::Watching { .. } => self.on_scan_watching(),
            Phase::Following { claim_at } => self.on_scan_following(now, claim_at),
            Phase::Verifying { term, scan, lease_end } if self.scan.number() >= scan => {
                self.on_scan_verifying(now, term, lease_end);
            }
            Phase::Leading(_) => self.on_scan_leading(now),
            Phase::Joining { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Stopping { .. }
            | Phase::Ended(_) => {}
        }
    }

    /// Updates `highest_round` and `confirmed` from the last scan.
    fn record_scan(&mut self) {
        for slot in Slot::ALL {
            if let Some(record) = self.scan.view(slot).record() {
                self.highest_round = self.highest_round.max(record.highest_round);
                self.confirmed = self.confirmed.max(record.confirmed);
            }
        }
    }

    /// Updates the read failure state from the last scan.
    fn record_unknown(&mut self, now: Instant) {
        let problem = self.unknown_slot().map(|slot| match self.scan.view(slot) {
            SlotView::Unreadable(error) if self.scan.known() == Slots::NONE => {
                DeviceProblem::Unreadable(*error)
            }
            _ => DeviceProblem::UnreadableSlot(slot),
        });

        if problem.is_some() {
            self.reads_failed = self.reads_failed.saturating_add(1);
            self.device_problem = problem;
        } else {
            self.reads_failed = 0;
            self.device_problem.take_if(|old| !matches!(old, DeviceProblem::OwnWrite(_)));
        }

        if matches!(problem, Some(DeviceProblem::Unreadable(_))) {
            self.device_failures.on_failure(now, self.config.timing.lease());
        } else if self.writes_failed == 0 {
            self.device_failures.end();
        }
    }

    /// Returns the reason why this voter must not continue, if the last scan shows one.
    fn refusal(&self) -> Option<Refusal> {
        let newest = self.others().map(|record| record.config_gen).max();
        if let Some(config_gen) = newest.filter(|newest| *newest > self.config.config_gen) {
            return Some(Refusal::OutdatedConfig(config_gen));
        }
        let own = self.scan.view(self.config.slot);
        let is_fresh = self.scan.began() >= self.joined_at;
        if is_fresh && own.record().is_some_and(|record| self.is_unissued(record)) {
            return Some(Refusal::Reverted);
        }
        match self.phase {
            Phase::Watching { since } => {
                // A corrupt block does not identify its writer, and may be a bad read.
                if let SlotView::Invalid(_) = own {
                    return None;
                }
                let changed = since? != self.scan.unchanged_since(self.config.slot)?;
                // A failed first write may still have reached the device.
                let ours = own.record().is_some_and(|record| self.wrote(record));
                (changed && !ours).then_some(Refusal::SlotInUse)
            }
            Phase::Joining { .. } | Phase::Stopping { .. } | Phase::Ended(_) => None,
            Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Leading(_)
            | Phase::Draining { .. }
            | Phase::Resigning { .. } => match own {
                SlotView::Valid(record) if self.wrote(record) => None,
                // The first write became durable while this scan was in progress.
                _ if !is_fresh => None,
                SlotView::Valid(_) | SlotView::Blank => Some(Refusal::SlotInUse),
                SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_) => None,
            },
        }
    }

    /// Returns true if the own block proves that no other voter can be in the slot, so that the
    /// observation period can be skipped.
    fn is_alone(&self) -> bool {
        let Identity { host, boot, exclusion, .. } = self.identity;
        match (self.scan.view(self.config.slot), exclusion) {
            (SlotView::Valid(last), _) if last.state != State::Stopped => {
                (last.host, last.boot) == (host, boot)
            }
            (SlotView::Blank | SlotView::Valid(_), Exclusion::Volume) => true,
            (SlotView::Blank | SlotView::Valid(_), Exclusion::Host) => false,
            (SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_), _) => false,
        }
    }

    /// Joins if the slot is free: its last user is known to be dead, and either its block has been
    /// unchanged for a lease or no other voter can be in the slot.
    fn on_scan_watching(&mut self) {
        let slot = self.config.slot;
        let since = self.scan.unchanged_since(slot);
        let is_corrupt = matches!(self.scan.view(slot), SlotView::Invalid(_));
        // The next read that is not corrupt restarts the observation.
        self.phase = Phase::Watching { since: since.filter(|_| !is_corrupt) };
        let Identity { manual_fence, exclusion, .. } = self.identity;
        let is_last_user_dead = manual_fence == ManualFence::All || exclusion == Exclusion::Volume;
        if is_corrupt && !is_last_user_dead {
            // A voter running in the slot would repair the block soon, and the next read may find
            // it valid.
            let timeout = self.config.timing.observe();
            if since.is_some_and(|since| since.plus(timeout) <= self.scan.began()) {
                self.end(Some(Refusal::Corrupt));
            }
            return;
        }
        if !self.is_alone() && !self.scan.is_quiet(slot, &self.config.timing) {
            return;
        }
        match *self.scan.view(slot) {
            SlotView::Blank => {}
            SlotView::Valid(last) => {
                let proven = last.state == State::Stopped
                    || last.host == self.identity.host
                    || manual_fence == ManualFence::Incarnation(last.incarnation)
                    || manual_fence == ManualFence::All;
                if !proven {
                    let SlotRecord { incarnation, host, .. } = last;
                    self.end(Some(Refusal::Unfenced { incarnation, host }));
                    return;
                }
                self.seq = last.seq;
                self.held = last.held;
                if last.vacant {
                    self.vacated = last.held;
                }
            }
            // The unknown last writer is known to be dead.
            SlotView::Invalid(_) => {}
            SlotView::Unread | SlotView::Unreadable(_) => {
                unreachable!("the slot was read successfully")
            }
        }
        self.phase = Phase::Joining { watched: self.scan.began() };
    }

    /// Returns true if the last scan proves that an active voter's lease has expired.
    fn is_lease_expired(&self, record: &SlotRecord) -> bool {
        mutant!(EvictByOwnClock => {
            return self.scan.began().since(self.joined_at) >= self.config.timing.observe();
        });
        self.scan.is_quiet(record.slot, &self.config.timing)
    }

    /// Returns true if another voter may be leading or about to lead.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        self.others().any(|record| record.state.is_active() && !self.is_lease_expired(record))
    }

    /// Returns another live voter that more mounts can reach than this one.
    fn better_reached(&self) -> Option<Slot> {
        let better = |record: &&SlotRecord| {
            record.mounts > self.mounts
                && self.may_succeed(record)
                && record.state != State::Stopped
                && !self.scan.is_quiet(record.slot, &self.config.timing)
        };
        self.others().find(better).map(|record| record.slot)
    }

    fn on_scan_following(&mut self, now: Instant, claim_at: Option<Instant>) {
        if self.has_live_leader() {
            self.claims_failed = 0;
        }
        let is_unfit = self.writes_failed > 0 || !self.may_claim();
        if self.has_live_leader() || self.unknown_slot().is_some() || is_unfit {
            self.phase = Phase::Following { claim_at: None };
            return;
        }
        match claim_at {
            Some(at) if at <= self.scan.began() => self.claim(now),
            Some(_) => {}
            None => self.plan_claim(now),
        }
    }

    /// Returns the time by which a voter that joined the same slot concurrently will have written.
    fn join_settled_at(&self) -> Instant {
        match self.identity.exclusion {
            Exclusion::Host => self.joined_at.plus(ms(self.config.timing.renew_ms)),
            Exclusion::Volume => self.joined_at,
        }
    }

    /// Claims now, or schedules the claim. Called when there is no leader.
    fn plan_claim(&mut self, now: Instant) {
        let from = self.claim_from.max(self.join_settled_at());
        let claim_delay = self.claim_delay();
        if claim_delay.is_zero() && from <= self.scan.began() {
            self.claim(now);
        } else {
            self.phase = Phase::Following { claim_at: Some(now.plus(claim_delay).max(from)) };
        }
    }

    /// Returns true if another configured voter may be running.
    fn has_peers(&self) -> bool {
        Slot::ALL.into_iter().any(|slot| {
            let other = slot != self.config.slot && self.config.voters.contains(slot);
            let is_vacant = match self.scan.view(slot) {
                SlotView::Blank => true,
                SlotView::Valid(record) => record.state == State::Stopped,
                SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_) => false,
            };
            other && !is_vacant
        })
    }

    /// Returns true if the record belongs to a configured voter that is still writing.
    pub(super) fn is_live(&self, record: &SlotRecord) -> bool {
        self.config.voters.contains(record.slot)
            && record.state != State::Stopped
            && !self.scan.is_quiet(record.slot, &self.config.timing)
    }

    /// Returns the number of live configured voters in lower slots.
    fn rank(&self) -> u32 {
        let before =
            self.others().filter(|record| record.slot < self.config.slot && self.is_live(record));
        before.fold(0, |rank, _| rank + 1)
    }

    /// Returns the delay before claiming. All voters notice a missing leader at about the same
    /// time, so the delay staggers their claims.
    fn claim_delay(&mut self) -> Duration {
        if !self.has_peers() {
            return Duration::ZERO;
        }
        let most = ms(self.config.timing.renew_ms);
        let turn = most * self.rank() / 4;
        let jitter = if turn.is_zero() { turn } else { self.draw(most / 8) };
        let wait = (turn + jitter).min(most);
        match self.better_reached() {
            Some(_) => wait + self.config.timing.observe(),
            None => wait,
        }
    }

    fn claim(&mut self, now: Instant) {
        let round = self.highest_round + 1;
        if round > ROUND_MAX {
            self.refuse(now, Refusal::RoundsExhausted);
            return;
        }
        self.highest_round = round;
        let term = Term::new(round, self.config.slot.number());
        self.phase = Phase::Claiming { term };
    }

    /// Evaluates a scan that started after the claim became durable.
    fn on_scan_verifying(&mut self, now: Instant, term: Term, lease_end: Instant) {
        let own = self.scan.view(self.config.slot).record();
        let is_claim_intact = own.is_some_and(|record| record.seq == self.seq);
        let has_rival = self.others().any(|record| record.term.round() >= term.round());
        let is_unfit = !is_claim_intact || !self.is_member();
        if is_unfit || has_rival || self.has_live_leader() || self.unknown_slot().is_some() {
            self.withdraw(now);
        } else {
            self.floor = self.confirmed;
            self.membership.electors = self.scan.known();
            self.phase = Phase::Taking { term, lease_end };
        }
    }

    /// Withdraws a claim and sets a randomized exponential backoff before the next.
    pub(super) fn withdraw(&mut self, now: Instant) {
        self.claims_failed = self.claims_failed.saturating_add(1);
        let Timing { renew_ms, retry_max_ms, .. } = self.config.timing;
        let range = u64::from(renew_ms) << self.claims_failed.min(31);
        let range = Duration::from_millis(range.min(u64::from(retry_max_ms)));
        self.claim_from = now.plus(self.draw(range));
        self.phase = Phase::Following { claim_at: None };
    }

    fn on_scan_leading(&mut self, now: Instant) {
        let (began, unreadable) = (self.scan.began(), self.has_read_error());
        if let Phase::Leading(leader) = &mut self.phase
            && !unreadable
        {
            leader.read_at = leader.read_at.max(began);
        }
        let Phase::Leading(LeaderState { term, check, outnumbered_since, .. }) = self.phase else {
            return;
        };
        let later = |record: &&SlotRecord| {
            record.term.round() > term.round() || record.held.round() == term.round()
        };
        let by = self.others().find(later).map(|record| record.term);
        if let Some(by) = by {
            self.depose(now, Loss::LaterClaim(by));
            return;
        }
        let better = self.better_reached();
        let since = better.map(|_| outnumbered_since.unwrap_or(now));
        if let (Some(slot), Some(since)) = (better, since)
            && now.since(since) >= self.config.timing.lease() * 2
        {
            self.depose(now, Loss::Outnumbered(slot));
            return;
        }
        let check = match check {
            Some(Check::Waiting { token, scan, .. }) if self.scan.number() >= scan => {
                Some(if self.unknown_slot().is_none() {
                    Check::Clear(token)
                } else {
                    let at = now.plus(self.config.timing.backoff(self.reads_failed));
                    Check::Waiting { token, scan, at }
                })
            }
            other => other,
        };
        if let Phase::Leading(leader) = &mut self.phase {
            leader.outnumbered_since = since;
            leader.check = check;
        }
    }

    /// Ends a term or a claim whose lease has expired.
    pub(super) fn expire(&mut self, now: Instant) {
        match &self.phase {
            Phase::Leading(leader) if now >= leader.lease_end => {
                self.depose(now, Loss::LeaseExpired);
            }
            Phase::Leading(leader)
                if now.since(leader.read_at) >= self.config.timing.scan_failure_timeout() =>
            {
                self.depose(now, Loss::ScansFailing);
            }
            Phase::Verifying { lease_end, .. } | Phase::Taking { lease_end, .. }
                if now >= *lease_end =>
            {
                mutant!(ClaimWithoutLease => return);
                self.withdraw(now);
            }
            Phase::Watching { .. }
            | Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Leading(_)
            | Phase::Draining { .. }
            | Phase::Resigning { .. }
            | Phase::Stopping { .. }
            | Phase::Ended(_) => {}
        }
    }

    pub(super) fn depose(&mut self, now: Instant, loss: Loss) {
        let Phase::Leading(LeaderState { term, .. }) = self.phase else {
            return;
        };
        let refusal = match loss {
            Loss::Refused(refusal) => Some(refusal),
            Loss::LeaseExpired
            | Loss::LaterClaim(_)
            | Loss::Outnumbered(_)
            | Loss::Outranked(_)
            | Loss::Restored
            | Loss::ScansFailing => None,
        };
        self.withdraw(now);
        self.phase = Phase::Draining { term, refusal };
        self.notify(Notice::Deposed(term, loss));
    }

    /// Refuses the voter. A term in progress is drained first.
    pub(super) fn refuse(&mut self, now: Instant, refusal: Refusal) {
        match &mut self.phase {
            Phase::Leading(_) => self.depose(now, Loss::Refused(refusal)),
            Phase::Draining { refusal: pending, .. } => *pending = Some(refusal),
            // The slot may still be another voter's.
            Phase::Watching { .. } => self.end(Some(refusal)),
            Phase::Joining { .. }
            | Phase::Following { .. }
            | Phase::Claiming { .. }
            | Phase::Verifying { .. }
            | Phase::Taking { .. }
            | Phase::Resigning { .. } => self.release_slot(refusal),
            Phase::Stopping { .. } | Phase::Ended(_) => {}
        }
    }

    /// Ends the voter with `refusal`. No I/O of a term may be in flight.
    pub(super) fn release_slot(&mut self, refusal: Refusal) {
        if refusal.still_owns_slot() {
            self.phase = Phase::Stopping { refusal: Some(refusal) };
            self.retry_at = Instant::default();
        } else {
            self.end(Some(refusal));
        }
    }

    /// Handles the result of the attempt to make the `Stopped` record durable.
    pub(super) fn on_slot_released(&mut self, refusal: Option<Refusal>, result: BlockResult) {
        match refusal {
            Some(_) => self.end(refusal),
            None => self.stopped(result),
        }
    }

    pub(super) fn end(&mut self, refusal: Option<Refusal>) {
        self.phase = Phase::Ended(refusal);
        if let Some(refusal) = refusal {
            self.notify(Notice::Refused(refusal));
        }
    }

    pub(super) fn stopped(&mut self, result: BlockResult) {
        self.end(None);
        self.notify(Notice::Stopped(result));
    }

    pub(super) fn notify(&mut self, notice: Notice) {
        self.notices.push_back(notice).expect("the owner drains the notice queue");
    }

    /// Returns a random duration of up to `most`, using splitmix64.
    pub(super) fn draw(&mut self, most: Duration) -> Duration {
        self.jitter = self.jitter.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.jitter;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;
        let most = u64::try_from(most.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(((u128::from(z) * u128::from(most)) >> 64) as u64)
    }
}
