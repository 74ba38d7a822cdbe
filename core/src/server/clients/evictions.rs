//! Eviction of unresponsive clients, and the release of their locks and space.
//!
//! ```text
//!             unresponsive for a recovery window,        idle: Work::Evict
//!             or protocol violation                      marked, replayed, quarantined, durable
//!   Mounted ------------------------------> Evicting -------------------------> Evicted
//!                                            ^                                    |
//!                a later term reads the mark |                                    v
//!                                            +----                             removed, after its
//!                                                   farewell, a reboot of its host, or a fence
//! ```
//!
//! # Invariants
//!
//! * A leader evicts only while it listens and may act, and only after a full recovery window of
//!   listening (`listening_since`) without a message from the client.
//! * The client is not served once the decision is made. When the mark in its record is durable, no
//!   leader serves it again; it must return as a new client. None of its locks or loans are
//!   reassigned before that.
//! * The expiry of its retained locks on file ranges is also recorded, so a later leader does not
//!   wait for them again.
//! * Quarantined space is freed only after confirmation that the client no longer writes: its own
//!   farewell, a later client from another boot of the same machine (a boot ends all earlier I/O),
//!   or an external [fence](super::fence). Elapsed time is not a confirmation. Its locks on file
//!   ranges are retained until the same confirmation, or for the I/O lifetime. All other locks are
//!   released when the eviction is durable.
//! * A reboot never removes a client that still responds or is not yet evicted. If two hosts [share
//!   a machine-id](super::duplicate_machine_id), both keep running and neither fences the other.

use super::Clients;
use super::members::{Member, Standing};
use crate::format::ClientId;
use crate::format::wire::message::{Outcome, ServerAnswer};
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::request::eviction::{EvictState, Note};
use crate::server::request::table::Work;
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// Stops serving the client.
    pub(in crate::server) fn begin_eviction(&mut self, client: ClientId) {
        if let Some(session) = self.sessions.find(client) {
            self.sessions.dismiss(session);
            // Drops the refusals that were queued for it.
            self.send_refusals();
        }
        if let Some(member) = self.office.clients.members.find(client)
            && member.standing == Standing::Mounted
        {
            member.standing = Standing::Evicting;
            self.counters.evictions += 1;
        }
        let dropped = self.forget_compactions(client);
        self.office.compactions.planner.on_evicted(dropped);
    }

    /// The time at which the client is evicted, unless a message from it arrives first.
    pub(in crate::server) fn lost_at(&self, member: &Member) -> Option<Instant> {
        let listening = self.office.course.listening_since?;
        let session = self.sessions.find(member.client);
        let heard = session.and_then(|session| self.sessions.heard(session));
        // A newly recorded client may have lost its connection before it was welcomed.
        let since = match is_active(Mutant::EvictionWithoutWindow) {
            true => member.recorded_at,
            false => listening.max(member.recorded_at),
        };
        let heard = heard.map_or(since, |heard| heard.max(since));
        Some(self.timers.after(heard, Timer::Silence))
    }

    /// Begins the evictions that are due, and releases retained locks whose I/O lifetime has
    /// expired.
    pub(in crate::server) fn step_evictions(&mut self, now: Instant) {
        for at in 0..self.office.clients.members.all().len() {
            let member = self.office.clients.members.all()[at];
            let lost = self.lost_at(&member).is_some_and(|lost| lost <= now);
            if member.standing == Standing::Mounted && lost {
                self.begin_eviction(member.client);
            }
            if member.ghost_until.is_some_and(|until| until <= now) {
                self.office.locks.release_retained(member.client);
                self.office.clients.members.all_mut()[at].ghost_until = None;
            }
            let member = self.office.clients.members.all()[at];
            let is_fenced = || {
                let mut later = self.office.clients.members.all().iter();
                member.is_gone || later.any(|later| later.proves_gone(&member))
            };
            let work = match member.standing {
                Standing::Mounted if self.has_namesake(&member) => Work::Note(Note::Namesake),
                Standing::Evicting if member.awaits_bulletin() => continue,
                Standing::Evicting => Work::Evict(EvictState::default()),
                Standing::Evicted if is_fenced() => Work::Farewell,
                Standing::Evicted if member.ghost_until.is_none() && !member.is_ghost_over => {
                    Work::Note(Note::GhostOver)
                }
                Standing::Evicted | Standing::Mounted | Standing::Greeting | Standing::Leaving => {
                    continue;
                }
            };
            let busy = self.office.requests.table.active().any(|slot| slot.client == member.client);
            if !busy && member.retry_at <= now {
                self.office.clients.members.all_mut()[at].retry_at = Instant(0);
                let leaves = matches!(work, Work::Farewell);
                // If the table is full, a later step retries.
                if self.office.requests.table.begin(work, member.client).is_ok() && leaves {
                    self.office.clients.members.all_mut()[at].standing = Standing::Leaving;
                }
            }
        }
    }

    /// Whether a client record may soon become free: a client is leaving, evicted, being evicted,
    /// or disconnected.
    pub(in crate::server) fn is_place_coming(&self) -> bool {
        self.office.clients.members.all().iter().any(|member| match member.standing {
            Standing::Leaving | Standing::Evicting | Standing::Evicted => true,
            Standing::Greeting => false,
            Standing::Mounted => {
                let session = self.sessions.find(member.client);
                session.is_none_or(|session| !self.sessions.is_up(session))
            }
        })
    }

    /// Called when an eviction is durable. Releases the client's locks, except those under which it
    /// may still write. `blocks` is the amount of its quarantined space.
    pub(in crate::server) fn on_evicted(&mut self, now: Instant, client: ClientId, blocks: u64) {
        self.office.locks.on_evicted(client);
        self.events.push(ServerEvent::Evicted(client));
        let until = self.timers.after(now, Timer::Ghost);
        if let Some(member) = self.office.clients.members.find(client) {
            (member.standing, member.evicted) = (Standing::Evicted, true);
            (member.quarantined, member.owes_file_locks) = (blocks, false);
            if !member.is_ghost_over {
                member.ghost_until = member.ghost_until.or(Some(until));
            }
        }
    }

    /// Schedules the retry of a failed eviction or farewell.
    pub(in crate::server) fn on_eviction_failed(&mut self, now: Instant, client: ClientId) {
        let retry_at = self.timers.after(now, Timer::Eviction);
        if let Some(member) = self.office.clients.members.find(client) {
            if member.standing == Standing::Leaving {
                let evicted = member.evicted;
                member.standing = if evicted { Standing::Evicted } else { Standing::Mounted };
            }
            member.retry_at = retry_at;
        }
    }

    /// Called when a farewell is durable. Removes all state of the client.
    pub(in crate::server) fn on_left(&mut self, client: ClientId) {
        let waiter = self.office.clients.members.remove(client).and_then(|member| member.word);
        self.office.locks.on_left(client);
        self.events.push(ServerEvent::Left(client));
        if let Some((session, ticket)) = waiter {
            // The operator may have disconnected.
            let _ = self.sessions.answer(session, ticket, &Outcome::Done(ServerAnswer::Fence));
        }
    }
}

impl Clients<'_> {
    /// Called when the expiry of an evicted client's retained locks is durable.
    pub(in crate::server) fn on_ghost_over(&mut self, client: ClientId) {
        if let Some(member) = self.members.find(client) {
            member.is_ghost_over = true;
        }
    }
}
