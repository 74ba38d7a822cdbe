//! The leader's term: its in-memory state, the steps until it serves, and its end.
//!
//! # Invariants
//!
//! * All per-term state is in [`LeaderState`] and is reset when the term ends: requests are dropped
//!   unanswered, connections are closed, and the next term starts from the device.
//! * A term ends immediately. The voter resigns, and a new term can begin on this server, only
//!   after all I/O has completed and is flushed.
//! * No request is answered while a term ends, because the next leader may not see its result.

use super::clients::Clients;
use super::compaction::Compactions;
use super::config::ServerConfig;
use super::events::ServerEvent;
use super::freeze::Freeze;
use super::limits::ServerLimits;
use super::locks::LockServices;
use super::request::Requests;
use super::settings::SettingsState;
use super::status::AdminState;
use super::timers::Timer;
use super::transfers::RETRIES_MAX;
use super::{Phase, Server};
use crate::arena::{Arena, ArenaFull};
use crate::block::Cache;
use crate::format::quorum::Slot;
use crate::format::wire::message::ManifestRoot;
use crate::format::{CommitNo, Seq, Term};
use crate::quorum::Notice;
use crate::store::fenced::FencedLeaders;
use outrider_hal::Instant;

/// The in-memory state of a leader: one field for each group of modules, and the shared progress.
pub(super) struct LeaderState<'m> {
    pub(super) requests: Requests<'m>,
    pub(super) clients: Clients<'m>,
    pub(super) locks: LockServices<'m>,
    pub(super) admin: AdminState<'m>,
    pub(super) compactions: Compactions<'m>,
    pub(super) settings: SettingsState<'m>,
    pub(super) freeze: Freeze,
    pub(super) progress: TermProgress,
}

/// The progress of a term. Each term begins with the default.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TermProgress {
    /// The last commit that was confirmed.
    pub(super) confirmed: CommitNo,
    /// The manifest root of that commit.
    pub(super) root: ManifestRoot,
    /// The highest sequence number up to which all changes are durable, as of the commit being
    /// written.
    pub(super) stable_closed: Seq,
    /// The same, as of the confirmed commit.
    pub(super) stable: Seq,
    /// Since when clients have been able to reach the leader.
    pub(super) listening_since: Option<Instant>,
}

impl<'m> LeaderState<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        config: &ServerConfig,
    ) -> Result<LeaderState<'m>, ArenaFull> {
        Ok(LeaderState {
            requests: Requests::carve(arena, limits)?,
            clients: Clients::carve(arena, limits.sessions.clients_max.into())?,
            locks: LockServices::carve(arena, limits)?,
            admin: AdminState::carve(arena, limits)?,
            compactions: Compactions::carve(arena, limits, &config.volume)?,
            settings: SettingsState::carve(arena)?,
            freeze: Freeze::new(),
            progress: TermProgress::default(),
        })
    }

    /// Resets all per-term state.
    fn reset(&mut self, cache: &mut Cache<'_>) {
        let LeaderState {
            requests,
            clients,
            locks,
            admin,
            compactions,
            settings,
            freeze,
            progress,
        } = self;
        requests.reset(cache);
        compactions.reset();
        clients.reset();
        locks.reset();
        admin.reset();
        settings.reset();
        *freeze = Freeze::new();
        *progress = TermProgress::default();
    }
}

impl<'m> Server<'m> {
    /// Handles the voter's notices.
    pub(super) fn step_notices(&mut self, now: Instant) {
        while let Some(notice) = self.voter.poll_notice(now) {
            self.trace_election(now);
            match notice {
                // A server that is stopping has already released its slot.
                Notice::Elected(_) if self.is_stopping => {}
                Notice::Elected(term) => {
                    self.events.push(ServerEvent::Elected(term));
                    self.counters.elections += 1;
                    self.transfers.retries_left = RETRIES_MAX;
                    self.store.load();
                    self.phase = Phase::Loading(term);
                }
                Notice::ClaimsClear(reading) => self.on_claims_clear(now, reading),
                Notice::Deposed(term, loss) => {
                    self.events.push(ServerEvent::Deposed(term, loss));
                    self.counters.terms_lost += 1;
                    self.end_term();
                    if self.phase == Phase::Following && !self.is_stopping {
                        self.voter.resign(now);
                    }
                }
                Notice::Refused(refusal) => {
                    self.events.push(ServerEvent::Refused(refusal));
                    self.end_term();
                }
                Notice::Stopped(result) => {
                    let gave_up = self.fatal_block().map(ServerEvent::GaveUp);
                    self.events.push(gave_up.unwrap_or(ServerEvent::Stopped(result)));
                    self.end_term();
                }
                Notice::Listening(term) => {
                    let at = self.net.listen_address();
                    self.events.push(ServerEvent::Listening(term, at));
                }
                Notice::Resigned(term) => self.events.push(ServerEvent::Resigned(term)),
            }
        }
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
            self.events.push(ServerEvent::VotersChanged);
            return self.end_term();
        }
        match self.store.take_over(term, &self.fenced_leaders()) {
            Ok(()) => self.phase = Phase::TakingOver(term),
            Err(error) => {
                self.events.push(ServerEvent::TakeoverRefused(error));
                self.end_term();
            }
        }
    }

    /// Begins to accept clients, after all client records have been loaded.
    pub(super) fn serve(&mut self, now: Instant) {
        let Phase::LoadingClients(term) = self.phase else { return };
        self.phase = Phase::Serving(term);
        let stable = self.leader.clients.members.stable(self.store.trees.next_seq);
        let course = &mut self.leader.progress;
        (course.stable_closed, course.stable) = (stable, stable);
        self.leader.progress.listening_since = self.is_listening().then_some(now);
        self.leader.admin.on_serving(now);
        let clients = &mut self.leader.clients;
        for at in 0..clients.members.all().len() {
            clients.on_booted(now, clients.members.all()[at].client);
        }
        self.timers.set_at(Timer::Quarantine, now);
        self.counters.terms_served += 1;
        self.sessions.begin(term);
        self.start_locks(now);
        self.start_file_locks();
        self.voter.accepting(self.net.endpoint());
        self.events.push(ServerEvent::Serving(term));
    }

    /// Ends the term and drops its in-memory state.
    pub(super) fn end_term(&mut self) {
        if !self.is_in_term() {
            return;
        }
        if let Some(term) = self.serving().filter(|_| self.leader.clients.members.all().is_empty())
        {
            self.voter.vacated(term);
        }
        self.counters.dropped += self.leader.requests.table.active().count() as u64;
        self.leader.reset(&mut self.store.cache);
        self.bad_blocks.end_term();
        self.sessions.begin(Term::NONE);
        self.timers.end_term();
        self.cancel_retries();
        self.phase = Phase::Ending { is_flushed: !self.transfers.has_written };
        self.timers.set_at(Timer::Flush, Instant(0));
    }

    /// Advances the end of a term, whose I/O may still be in flight.
    pub(super) fn step_ending(&mut self, now: Instant) {
        let Phase::Ending { is_flushed } = self.phase else { return };
        self.voter.step_down(now);
        if self.transfers.in_flight > 0 || !self.timers.is_due(now, Timer::Flush) {
            return;
        }
        if !self.has_judged_resignation() {
            return;
        }
        if !is_flushed {
            return self.flush();
        }
        self.store.reset();
        self.transfers.has_written = false;
        self.timers.stop(Timer::Flush);
        self.phase = Phase::Following;
        if self.is_stopping {
            self.voter.stop();
        } else {
            self.voter.resign(now);
        }
    }

    /// The leaders of earlier rounds that are known to be fenced, according to the last scan of all
    /// slots. A configured slot with unknown contents could belong to any of them.
    pub(super) fn fenced_leaders(&self) -> FencedLeaders {
        if self.voter.has_unknown_leader() {
            return FencedLeaders::NONE;
        }
        let records = Slot::ALL.into_iter().filter_map(|slot| self.voter.view(slot).record());
        let preempts = &self.leader.clients.preempts;
        let acting =
            records.filter(|record| record.state.is_active() && !preempts.has_fenced(record));
        FencedLeaders::all_but(acting.map(|record| record.term.round()))
    }
}
