//! The leader's term: its in-memory state, the steps until it serves, and its end.
//!
//! # Invariants
//!
//! * All per-term state is in [`Office`] and is reset when the term ends: requests are dropped
//!   unanswered, connections are closed, and the next term starts from the device.
//! * A term ends immediately. The voter resigns, and a new term can begin on this server, only
//!   after all I/O has completed and is flushed.
//! * No request is answered while a term ends, because the next leader may not see its result.

use super::clients::client_info::Cards;
use super::clients::members::Members;
use super::compaction::local::Merger;
use super::compaction::planner::Planner;
use super::config::{ServerConfig, StartError};
use super::events::ServerEvent;
use super::limits::ServerLimits;
use super::locks::cluster_locks::ClusterLocks;
use super::locks::orphans::Orphans;
use super::request::freed::Entering;
use super::request::table::{Stage, Table};
use super::status::readers::Readers;
use super::timers::Timer;
use super::transfers::RETRIES_MAX;
use super::{Phase, Server};
use crate::arena::Arena;
use crate::block::Cache;
use crate::file_locks::server::FileLockServer;
use crate::format::quorum::Slot;
use crate::format::wire::message::ManifestRoot;
use crate::format::{CommitNo, Seq, Term};
use crate::net::ServerSessionsLimits;
use crate::quorum::Notice;
use crate::store::fenced::Gone;
use outrider_hal::Instant;

/// The in-memory state of a leader.
pub(super) struct Office<'m> {
    /// Requests in progress.
    pub(super) table: Table<'m>,
    /// Clients with a record.
    pub(super) members: Members<'m>,
    pub(super) locks: ClusterLocks<'m>,
    pub(super) file_locks: FileLockServer<'m>,
    pub(super) orphans: Orphans<'m>,
    pub(super) readers: Readers<'m>,
    /// Client information for reports.
    pub(super) cards: Cards<'m>,
    pub(super) planner: Planner<'m>,
    pub(super) merger: Merger<'m>,
    pub(super) claims: Claims,
    /// The progress of the term.
    pub(super) course: Course,
}

/// The state of the claim checks, which are numbered from 1 since the server started.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The last check that began.
    pub(super) begun: u64,
    /// The last check that found no later leader.
    pub(super) clear: u64,
    /// A durable commit that is not yet confirmed, and the check that it waits for.
    pub(super) commit: Option<(CommitNo, u64)>,
}

impl Claims {
    /// Drops the waiting commit at the end of a term.
    pub(super) fn reset(&mut self) {
        *self = Claims { begun: self.begun, clear: self.begun, commit: None };
    }
}

/// The progress of a term. Each term begins with the default.
#[derive(Debug, Clone, Copy)]
pub(super) struct Course {
    /// The last commit that was confirmed.
    pub(super) confirmed: CommitNo,
    /// The manifest root of that commit.
    pub(super) root: ManifestRoot,
    /// The highest sequence number up to which all changes are durable, as of the commit being
    /// written.
    pub(super) stable_closed: Seq,
    /// The same, as of the confirmed commit.
    pub(super) stable: Seq,
    /// The progress of draining the freed lists.
    pub(super) entering: Entering,
    /// The last commit in which blocks were freed. The next commit drains them into the free trees.
    pub(super) returned: CommitNo,
    /// When the leader began to serve.
    pub(super) serving_since: Instant,
    /// Since when clients have been able to reach the leader.
    pub(super) listening_since: Option<Instant>,
}

impl Default for Course {
    fn default() -> Course {
        Course {
            confirmed: CommitNo(0),
            root: ManifestRoot::default(),
            stable_closed: Seq(0),
            stable: Seq(0),
            entering: Entering::NEW,
            returned: CommitNo(0),
            serving_since: Instant(0),
            listening_since: None,
        }
    }
}

impl<'m> Office<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        config: &ServerConfig,
    ) -> Result<Office<'m>, StartError> {
        let ServerSessionsLimits { clients_max, session, .. } = limits.sessions;
        Ok(Office {
            table: Table::carve(arena, limits)?,
            members: Members::carve(arena, clients_max.into())?,
            locks: ClusterLocks::carve(arena, &limits.locks, clients_max, session.answers_max)?,
            file_locks: FileLockServer::carve(arena, &limits.file_locks)?,
            orphans: Orphans::carve(arena, clients_max.into())?,
            readers: Readers::carve(arena, limits)?,
            cards: Cards::carve(arena, clients_max.into())?,
            planner: Planner::carve(arena, limits)?,
            merger: Merger::carve(arena, limits, &config.volume)?,
            claims: Claims::default(),
            course: Course::default(),
        })
    }

    /// Resets all state at the end of a term.
    fn reset(&mut self, cache: &mut Cache<'_>) {
        let Office {
            table,
            members,
            locks,
            file_locks,
            orphans,
            readers,
            cards,
            planner,
            merger,
            claims,
            course,
        } = self;
        table.clear(cache);
        merger.reset();
        planner.reset();
        members.clear();
        locks.reset();
        file_locks.reset();
        orphans.reset();
        readers.reset();
        cards.reset();
        claims.reset();
        *course = Course::default();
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
                    self.events.push(ServerEvent::Stopped(result));
                    self.end_term();
                }
                Notice::Listening(term) => {
                    let at = self.config.listen.unwrap_or(self.endpoint);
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
        if self.voter.has_lost(now, root.rank()) {
            return self.end_term();
        }
        match self.store.take_over(term, &self.gone()) {
            Ok(()) => self.phase = Phase::TakingOver(term),
            Err(_) => self.end_term(),
        }
    }

    /// Begins to accept clients, after all client records have been loaded.
    pub(super) fn serve(&mut self, now: Instant) {
        let Phase::Reading(term) = self.phase else { return };
        self.phase = Phase::Serving(term);
        let stable = self.office.members.stable(self.store.trees.next_seq);
        let course = &mut self.office.course;
        (course.stable_closed, course.stable) = (stable, stable);
        (course.serving_since, course.listening_since) = (now, self.is_listening.then_some(now));
        for at in 0..self.office.members.all().len() {
            self.on_booted(now, self.office.members.all()[at].client);
        }
        self.timers.set_at(Timer::Quarantine, now);
        self.counters.terms_served += 1;
        self.sessions.begin(term);
        self.start_locks(now);
        self.start_file_locks();
        self.voter.accepting(self.endpoint);
        self.events.push(ServerEvent::Serving(term));
    }

    /// Ends the term and drops its in-memory state.
    pub(super) fn end_term(&mut self) {
        if !self.is_in_office() {
            return;
        }
        if let Some(term) = self.serving().filter(|_| self.office.members.all().is_empty()) {
            self.voter.vacated(term);
        }
        let slots = self.office.table.slots.iter();
        self.counters.dropped += slots.filter(|slot| slot.stage != Stage::Free).count() as u64;
        self.office.reset(&mut self.store.cache);
        self.sessions.begin(Term::NONE);
        self.timers.end_term();
        self.give_up_retries();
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
    pub(super) fn gone(&self) -> Gone {
        let is_unknown = |slot: &Slot| {
            self.config.volume.voter(slot.number()).is_some()
                && !self.voter.sight(*slot).is_certain()
        };
        if Slot::ALL.iter().any(is_unknown) {
            return Gone::NOBODY;
        }
        let records = Slot::ALL.into_iter().filter_map(|slot| self.voter.sight(slot).ballot());
        let acting = records.filter(|record| record.state.is_active());
        Gone::all_but(acting.map(|record| record.term.round()))
    }
}
