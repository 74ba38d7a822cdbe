//! The course of a commit, and of the claim check that confirms it.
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
//! * All requests that arrive while a commit is being written share the next commit.
//! * A waiting request or commit proceeds only after a claim check that began after the wait, and
//!   found no later leader.
//! * A check for the sake of refusals begins only when none is in progress, so it cannot starve the
//!   check that a commit waits for.

use crate::format::wire::ErrorCode;
use crate::format::{ClientId, CommitNo};
use crate::mutant;
use crate::node::Next;
use crate::quorum::CheckToken;
use crate::server::events::ServerEvent;
use crate::server::request::load::Loading;
use crate::server::request::table::{Stage, Work};
use crate::server::{Phase, Server};
use crate::store::StoreEvent;
use crate::trace::TraceEvent;
use outrider_hal::Instant;

/// Steps of the store in one step of the server.
const STORE_STEPS: u32 = 64;

impl Server<'_> {
    /// Steps the store and handles its events.
    pub(in crate::server) fn step_store(&mut self, now: Instant) -> Next {
        for _ in 0..STORE_STEPS {
            if !self.is_in_term() {
                return Next::Idle;
            }
            let mut next = Next::Idle;
            if matches!(self.phase, Phase::LoadingClients(_) | Phase::Serving(_)) {
                next = self.commits.step(now, &mut self.store);
            }
            let before = self.store.open_commit();
            next |= self.store.step();
            if let Some(commit) = before.filter(|_| self.store.open_commit() != before) {
                self.log.tracer.emit(now, TraceEvent::CommitStarted { commit });
                let stable = self.clients.members.stable(self.store.trees.next_seq);
                self.commits.on_closed(stable);
            }
            if before.is_none() && self.store.open_commit().is_some() {
                self.handovers.on_commit_opened(now, &mut self.store);
                next = Next::Again;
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
                None if next != Next::Again => return next,
                None => {}
            }
        }
        Next::Again
    }

    /// Called when a request has read a corrupt block. It ends after a claim check.
    pub(super) fn on_corrupt_block(&mut self, now: Instant, index: usize) {
        let check = self.claims.begin_if_idle(now, &mut self.voter);
        self.requests.table.slots[index].stage = Stage::CorruptBlock(check);
    }

    /// Called when a claim check has found no later leader. This also settles all earlier checks.
    pub(super) fn on_claims_clear(&mut self, now: Instant, check: CheckToken) {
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
        let Server { config, voter, store, log, .. } = self;
        log.tracer.emit(now, TraceEvent::CommitConfirmed { commit });
        store.confirm(commit);
        voter.commit_confirmed(commit);
        let (blocks, is_first) =
            (config.volume.blocks(), matches!(self.phase, Phase::TakingOver(_)));
        self.settings.on_confirmed(is_first, store, &mut config.volume, voter, log);
        let requires_encryption = config.volume.settings().requires_encryption();
        mutant!(EncryptionNotRequired => let requires_encryption = false);
        if requires_encryption {
            self.clients.sessions.require_encryption();
        }
        if config.volume.blocks() > blocks {
            self.compactions.planner.on_space_gained();
        }
        self.transfers.renew_retries();
        log.counters.commits += 1;
        self.commits.on_confirmed(commit, store);
        self.requests.drain.on_confirmed();
        self.requests.references.on_confirmed();
        self.readers.on_confirmed(store.term(), commit, &mut self.clients);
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
