//! The leader's term: the steps until it serves, and its end.
//!
//! # Invariants
//!
//! * All per-term state is reset when the term ends: requests are dropped unanswered, connections
//!   are closed, and the next term starts from the device.
//! * A term ends immediately. The voter resigns, and a new term can begin on this server, only
//!   after all I/O has completed and is flushed.
//! * No request is answered while a term ends, because the next leader may not see its result.

use crate::error::Error;
use crate::format::features::INCOMPAT_KNOWN;
use crate::node::Next;
use crate::quorum::{Notice, Refusal, Slots};
use crate::server::clients::courtesy::Courtesy;
use crate::server::clients::preempts::Preempts;
use crate::server::commits::Commits;
use crate::server::events::ServerEvent;
use crate::server::freeze::Freeze;
use crate::server::relocations::Relocations;
use crate::server::request::handovers::Handovers;
use crate::server::{Phase, Server};
use core::ops::ControlFlow;
use outrider_hal::Instant;

impl Server<'_> {
    /// Handles the voter's notices. Returns whether there were any.
    pub(in crate::server) fn step_notices(&mut self, now: Instant) -> bool {
        let mut has_any = false;
        while let Some(notice) = self.voter.poll_notice(now) {
            has_any = true;
            self.trace_election(now);
            match notice {
                // A server that is stopping has already released its slot.
                Notice::Elected(_) if self.is_stopping => {}
                Notice::Elected(term) => {
                    self.log.push(ServerEvent::Elected(term));
                    self.log.counters.elections += 1;
                    self.transfers.renew_retries();
                    self.store.load();
                    self.phase = Phase::Loading(term);
                }
                Notice::ClaimsClear(reading) => self.on_claims_clear(now, reading),
                Notice::Deposed(term, loss) => {
                    self.log.push(ServerEvent::Deposed(term, loss));
                    self.log.counters.terms_lost += 1;
                    self.end_term();
                    if self.phase == Phase::Following && !self.is_stopping {
                        self.voter.resign(now);
                    }
                }
                Notice::Refused(refusal) => {
                    self.log.push(ServerEvent::Refused(refusal));
                    self.end_term();
                }
                Notice::Stopped(result) => {
                    let gave_up = self.bad_blocks.fatal_block().map(ServerEvent::GaveUp);
                    self.log.push(gave_up.unwrap_or(ServerEvent::Stopped(result)));
                    self.end_term();
                }
                Notice::Listening(term) => {
                    let at = self.listener.listen_address();
                    self.log.push(ServerEvent::Listening(term, at));
                }
                Notice::Resigned(term) => self.log.push(ServerEvent::Resigned(term)),
            }
        }
        has_any
    }

    /// Called when the newest root has been found. Takes over from the leader that wrote it.
    pub(super) fn take_over(&mut self, now: Instant) {
        let Phase::Loading(term) = self.phase else { return };
        let root = self.store.root().expect("loaded");
        let newest = root.term();
        if newest >= term {
            self.voter.outranked(now, newest);
            return self.end_term();
        }
        if self.voter.check_root_lost(now, root.rank()) || !self.can_follow_root(now) {
            return self.end_term();
        }
        if self.voter.check_root_voters(now, newest, self.root_voters()) {
            self.log.push(ServerEvent::VotersChanged);
            return self.end_term();
        }
        match self.store.take_over(term, &self.preempts.fenced_leaders(&self.voter)) {
            Ok(()) => self.phase = Phase::TakingOver(term),
            Err(error) => {
                self.log.push(ServerEvent::TakeoverRefused(error));
                self.end_term();
            }
        }
    }

    /// Begins to accept clients, after all client records have been loaded.
    pub(super) fn serve(&mut self, now: Instant) {
        let Phase::LoadingClients(term) = self.phase else { return };
        self.phase = Phase::Serving(term);
        let stable = self.clients.members.stable(self.store.trees.next_seq);
        self.commits.on_serving(stable);
        self.clients.on_listening(now, self.listener.is_listening());
        self.serving_since = now;
        let clients = &mut self.clients;
        for at in 0..clients.members.all().len() {
            clients.on_booted(now, clients.members.all()[at].client);
        }
        self.requests.recheck_quarantine(now);
        self.preempts = Preempts::new(self.config.identity.host, term);
        self.log.counters.terms_served += 1;
        self.clients.sessions.begin(term);
        self.locks.begin_recovery(now, &mut self.clients.members, self.store.volume());
        self.voter.accepting(self.listener.endpoint());
        self.log.push(ServerEvent::Serving(term));
    }

    /// Stops a leaving server that no client needs, and ends the term of one whose link is down.
    pub(in crate::server) fn step_giving_way(&mut self, now: Instant) -> Next {
        let server = self.conditions();
        // Both parts set the same flag in the quorum block, so only one of them runs.
        if self.leaving.has_begun() {
            match self.leaving.step(now, server, &self.clients, &mut self.voter) {
                ControlFlow::Continue(next) => return next,
                ControlFlow::Break(()) => self.stop(),
            }
        } else if !self.is_stopping
            && self.link.step(now, server, &self.clients, &mut self.voter, &mut self.log)
        {
            self.end_term();
        }
        Next::Idle
    }

    /// Ends the term because the store, or the loading of the client records, has failed.
    pub(super) fn resign(&mut self, error: Error) {
        self.log.push(ServerEvent::StoreFailed(error));
        let is_finding_root = matches!(self.phase, Phase::Loading(_));
        let suspect = self.bad_blocks.block_of(error, is_finding_root, &mut self.store);
        self.end_term();
        self.bad_blocks.on_resigned(suspect);
    }

    /// Ends the term and drops its in-memory state.
    pub(in crate::server) fn end_term(&mut self) {
        if !self.is_in_term() {
            return;
        }
        if let Some(term) = self.serving().filter(|_| self.clients.members.all().is_empty()) {
            self.voter.vacated(term);
        }
        self.log.counters.dropped += self.requests.table.active().count() as u64;
        self.reset_parts();
        self.cancel_retries();
        self.phase = Phase::Ending { is_flushed: !self.transfers.has_written, at: Instant(0) };
        self.next = Next::Again;
    }

    /// Resets all per-term state. Every field is named, so that a new part cannot be forgotten.
    fn reset_parts(&mut self) {
        let Server {
            config,
            store,
            clients,
            requests,
            commits,
            claims,
            locks,
            compactions,
            bad_blocks,
            admin_block,
            health,
            readers,
            waiters,
            settings,
            freeze,
            relocations,
            snapshots,
            recalls,
            handovers,
            courtesy,
            preempts,
            client_info,
            orphans,
            // These outlive a term, or are set when one begins.
            phase: _,
            is_stopping: _,
            serving_since: _,
            voter: _,
            log: _,
            epoch_writer: _,
            fencing: _,
            listener: _,
            probes: _,
            leaving: _,
            link: _,
            registration: _,
            election_trace: _,
            transfers: _,
            actions: _,
            next: _,
            inbox: _,
        } = self;
        requests.reset(&mut store.cache);
        clients.reset();
        claims.reset();
        locks.reset();
        compactions.reset();
        bad_blocks.end_term();
        admin_block.reset();
        health[0].reset();
        readers.reset();
        waiters.reset();
        settings.reset();
        snapshots.reset();
        recalls.reset();
        client_info.reset();
        orphans.reset();
        *handovers = Handovers::default();
        *courtesy = Courtesy::default();
        *preempts = Preempts::default();
        *commits = Commits::new(&config.timing);
        *freeze = Freeze::new();
        *relocations = Relocations::default();
    }

    /// Advances the end of a term, whose I/O may still be in flight.
    pub(in crate::server) fn step_ending(&mut self, now: Instant) -> Next {
        let Phase::Ending { is_flushed, at } = self.phase else { return Next::Idle };
        self.voter.step_down(now);
        if now < at {
            return Next::At(at);
        }
        if self.transfers.in_flight > 0 || !self.bad_blocks.has_judged_resignation() {
            return Next::Idle;
        }
        self.is_stopping |= self.bad_blocks.fatal_block().is_some();
        if !is_flushed {
            self.flush();
            return Next::Idle;
        }
        self.store.reset();
        self.transfers.has_written = false;
        self.phase = Phase::Following;
        if self.is_stopping {
            self.voter.stop();
        } else {
            self.voter.resign(now);
        }
        Next::Idle
    }

    /// Whether this server can continue from the loaded root. If not, the term must end.
    fn can_follow_root(&mut self, now: Instant) -> bool {
        let root = self.store.root().expect("loaded");
        let stored = root.settings();
        if self.config.volume.with_settings(stored.as_ref()).needs_conversion() {
            self.voter.stop_serving(now, Refusal::Unconverted);
            return false;
        }

        let Some(settings) = stored else { return true };
        let unknown = settings.features & !INCOMPAT_KNOWN;
        if unknown != 0 {
            self.voter.stop_serving(now, Refusal::UnknownFeatures(unknown));
            return false;
        }
        !self.voter.check_root_size(root.term(), settings.blocks)
    }

    /// The voters according to the newest durable root.
    pub(super) fn root_voters(&self) -> Slots {
        let volume = &self.config.volume;
        let stored = self.store.root().and_then(|root| root.settings());
        let current = stored.filter(|stored| stored.generation >= volume.generation());
        current.map_or(Slots::of(volume), |current| Slots::from_mask(current.voters))
    }
}
