//! Eviction of unresponsive clients, and the release of their locks and space.
//!
//! ```text
//!             silent, see `courtesy`,                    idle: Work::Evict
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
//! * The expiry of its retained locks is also recorded, so a later leader does not wait for them
//!   again.
//! * Quarantined space is freed only after confirmation that the client no longer writes: its own
//!   farewell, a later client from another boot of the same machine (a boot ends all earlier I/O),
//!   or an external [fence](super::fence). Elapsed time is not a confirmation. The files that it
//!   has declared, or without a declaration its write locks on inode groups, are retained until the
//!   same confirmation, or for the I/O lifetime. All other locks are released when the eviction is
//!   durable.
//! * A reboot never removes a client that still responds or is not yet evicted. If two hosts [share
//!   a machine-id](super::duplicate_machine_id), both keep running and neither fences the other.

use super::Clients;
use super::members::MemberState;
use crate::format::ClientId;
use crate::format::wire::message::ServerAnswer;
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::request::eviction::{EvictState, RecordUpdate};
use crate::server::request::table::Work;
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// Stops serving the client.
    pub(in crate::server) fn begin_eviction(&mut self, client: ClientId) {
        if let Some(session) = self.clients.sessions.find(client) {
            self.clients.sessions.dismiss(session);
            // Drops the refusals that were queued for it.
            self.send_refusals();
        }
        if let Some(member) = self.clients.members.find(client)
            && member.state == MemberState::Mounted
        {
            member.state = MemberState::Evicting;
            self.log.counters.evictions += 1;
            member.is_courtesy = false;
            self.clients.courtesy.on_eviction(client);
        }
        let dropped = self.compactions.forget(client, &mut self.clients.members);
        self.compactions.planner.on_evicted(dropped);
    }

    /// Begins the evictions that are due, and releases retained locks whose I/O lifetime has
    /// expired.
    pub(in crate::server) fn step_evictions(&mut self, now: Instant) {
        self.step_courtesy(now);
        self.clients.expire_fence_timers(now);
        for at in 0..self.clients.members.all().len() {
            let member = &mut self.clients.members.all_mut()[at];
            // The delay is over even if nothing is to be retried, as after a client's own farewell.
            if member.retry_at <= now && !is_active(Mutant::EvictionRetryStaysDue) {
                member.retry_at = Instant(0);
            }
            let member = *member;
            if member.retain_locks_until.is_some_and(|until| until <= now) {
                self.locks.release_retained(member.client);
                let member = &mut self.clients.members.all_mut()[at];
                (member.retain_locks_until, member.files_slot) = (None, None);
            }
            let member = self.clients.members.all()[at];
            let is_fenced = || {
                let mut later = self.clients.members.all().iter();
                member.is_fenced || later.any(|later| later.proves_fenced(&member))
            };
            let work = match member.state {
                MemberState::Mounted if self.has_duplicate_machine_id(&member) => {
                    Work::UpdateRecord(RecordUpdate::DuplicateMachineId)
                }
                MemberState::Evicting if member.awaits_epoch_write() => continue,
                MemberState::Evicting => Work::Evict(EvictState::default()),
                MemberState::Evicted if is_fenced() => Work::Farewell,
                MemberState::Evicted
                    if member.retain_locks_until.is_none() && !member.is_retention_over =>
                {
                    Work::UpdateRecord(RecordUpdate::RetentionOver)
                }
                MemberState::Evicted
                | MemberState::Mounted
                | MemberState::Greeting
                | MemberState::Leaving => {
                    continue;
                }
            };
            let busy = self.requests.table.active().any(|slot| slot.client == member.client);
            if !busy && member.retry_at <= now {
                let leaves = matches!(work, Work::Farewell);
                // If the table is full, a later step retries.
                if self.requests.table.begin(work, member.client).is_ok() && leaves {
                    self.clients.members.all_mut()[at].state = MemberState::Leaving;
                }
            }
        }
    }

    /// Whether a client record may soon become free: a client is leaving, evicted, being evicted,
    /// or disconnected.
    pub(in crate::server) fn may_free_record(&self) -> bool {
        self.clients.members.all().iter().any(|member| match member.state {
            MemberState::Leaving | MemberState::Evicting | MemberState::Evicted => true,
            MemberState::Greeting => false,
            MemberState::Mounted => {
                let session = self.clients.sessions.find(member.client);
                session.is_none_or(|session| !self.clients.sessions.is_up(session))
            }
        })
    }

    /// Called when an eviction is durable. Releases the client's locks, except those under which it
    /// may still write. `blocks` is the amount of its quarantined space.
    pub(in crate::server) fn on_evicted(&mut self, now: Instant, client: ClientId, blocks: u64) {
        self.begin_retention(now, client);
        self.locks.on_evicted(client);
        self.log.push(ServerEvent::Evicted(client));
        if let Some(member) = self.clients.members.find(client) {
            (member.state, member.evicted) = (MemberState::Evicted, true);
            (member.quarantined, member.owes_file_locks) = (blocks, false);
        }
    }

    /// Schedules the retry of a failed eviction or farewell.
    pub(in crate::server) fn on_eviction_failed(&mut self, now: Instant, client: ClientId) {
        let retry_at = self.timers.after(now, Timer::EvictionRetry);
        if let Some(member) = self.clients.members.find(client) {
            if member.state == MemberState::Leaving {
                let evicted = member.evicted;
                member.state = if evicted { MemberState::Evicted } else { MemberState::Mounted };
            }
            member.retry_at = retry_at;
        }
    }

    /// Called when a farewell is durable. Removes all state of the client.
    pub(in crate::server) fn on_left(&mut self, client: ClientId) {
        let waiter = self.clients.members.remove(client).and_then(|member| member.fence_waiter);
        self.locks.on_left(client);
        self.log.push(ServerEvent::Left(client));
        if let Some(asked) = waiter {
            self.clients.answer(asked, Ok(ServerAnswer::Fence));
        }
    }
}

impl Clients<'_> {
    /// Called when the expiry of an evicted client's retained locks is durable.
    pub(in crate::server) fn on_retention_over(&mut self, client: ClientId) {
        if let Some(member) = self.members.find(client) {
            member.is_retention_over = true;
        }
    }
}
