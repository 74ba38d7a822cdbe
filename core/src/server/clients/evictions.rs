//! Eviction: what becomes of a client that is not heard any more, and of what it has.
//!
//! ```text
//!             not heard for a recovery window,           idle: Work::Evict
//!             or broke the protocol                      marked, replayed, quarantined, durable
//!   Mounted ------------------------------> Evicting -------------------------> Evicted
//!                                            ^                                    |
//!                a later term reads the mark |          farewell: it was there    v
//!                                            +---- all the time, and has stopped: gone
//!                                                  or its machine has booted again,
//!                                                  or it was fenced
//! ```
//!
//! # Invariants
//!
//! * Only a leader that listens and may act evicts, and only who it has not heard for a whole
//!   recovery window of listening.
//! * From the decision on the client is not served. Once the mark in its record is durable it never
//!   will be again, by any leader; it comes back as a new client. Nothing of what it has is given
//!   away before that.
//! * That its locks on file ranges are not waited for any more is recorded too: a later leader does
//!   not wait again.
//! * Quarantined space waits for proof that the client writes no more: its own farewell, a client
//!   that came later from another boot of the same machine, because a boot ends all I/O of those
//!   before it, or what `fence` has from outside. Time is no proof. Its locks on file ranges wait
//!   for the same proof, or for the lifetime of I/O; all others are free when the eviction is
//!   durable.
//! * That a machine has booted ends no client that is still heard, or not yet evicted: if two
//!   machines by mistake have one name, both go on, and [prove nothing](super::duplicate_machine_id) of each
//!   other.
//!
//! What this module deliberately doesn't know: why a client isn't heard.

use super::members::{Member, Standing};
use crate::format::ClientId;
use crate::format::wire::message::{Outcome, ServerAnswer};
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::request::eviction::{EvictState, Note};
use crate::server::request::table::{Stage, Work};
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// The client is not served any more.
    pub(in crate::server) fn begin_eviction(&mut self, client: ClientId) {
        if let Some(session) = self.sessions.find(client) {
            self.sessions.dismiss(session);
            // What was to be said to it is said to nobody.
            self.send_refusals();
        }
        if let Some(member) = self.office.members.find(client)
            && member.standing == Standing::Mounted
        {
            member.standing = Standing::Evicting;
            self.counters.evictions += 1;
        }
        let dropped = self.forget_compactions(client);
        self.office.planner.on_evicted(dropped);
    }

    /// When a client has not been heard for too long, unless it is heard until then.
    pub(in crate::server) fn lost_at(&self, member: &Member) -> Option<Instant> {
        let listening = self.office.course.listening_since?;
        let session = self.sessions.find(member.client);
        let heard = session.and_then(|session| self.sessions.heard(session));
        // Who was just recorded may have lost its connection before it could be welcomed.
        let since = match is_active(Mutant::EvictionWithoutWindow) {
            true => member.recorded_at,
            false => listening.max(member.recorded_at),
        };
        let heard = heard.map_or(since, |heard| heard.max(since));
        Some(self.timers.after(heard, Timer::Silence))
    }

    /// Begins the evictions that are due, and ends the waiting for writes that can't be coming.
    pub(in crate::server) fn step_evictions(&mut self, now: Instant) {
        for at in 0..self.office.members.all().len() {
            let member = self.office.members.all()[at];
            let lost = self.lost_at(&member).is_some_and(|lost| lost <= now);
            if member.standing == Standing::Mounted && lost {
                self.begin_eviction(member.client);
            }
            if member.ghost_until.is_some_and(|until| until <= now) {
                self.office.locks.server.release_ghost(member.client);
                self.office.members.all_mut()[at].ghost_until = None;
            }
            let member = self.office.members.all()[at];
            let is_gone = || {
                let mut later = self.office.members.all().iter();
                member.is_gone || later.any(|later| later.proves_gone(&member))
            };
            let work = match member.standing {
                Standing::Mounted if self.has_namesake(&member) => Work::Note(Note::Namesake),
                Standing::Evicting if member.awaits_bulletin() => continue,
                Standing::Evicting => Work::Evict(EvictState::default()),
                Standing::Evicted if is_gone() => Work::Farewell,
                Standing::Evicted if member.ghost_until.is_none() && !member.is_ghost_over => {
                    Work::Note(Note::GhostOver)
                }
                Standing::Evicted | Standing::Mounted | Standing::Greeting | Standing::Leaving => {
                    continue;
                }
            };
            let mut slots = self.office.table.slots.iter().filter(|slot| slot.stage != Stage::Free);
            let busy = slots.any(|slot| slot.client == member.client);
            if !busy && member.retry_at <= now {
                self.office.members.all_mut()[at].retry_at = Instant(0);
                let leaves = matches!(work, Work::Farewell);
                // If all slots are taken, there is a next time.
                if self.office.table.begin(work, member.client).is_ok() && leaves {
                    self.office.members.all_mut()[at].standing = Standing::Leaving;
                }
            }
        }
    }

    /// Whether one of those on record may soon be gone, so that there is a place for another: it
    /// leaves, is or may be evicted, or is not connected.
    pub(in crate::server) fn is_place_coming(&self) -> bool {
        self.office.members.all().iter().any(|member| match member.standing {
            Standing::Leaving | Standing::Evicting | Standing::Evicted => true,
            Standing::Greeting => false,
            Standing::Mounted => {
                let session = self.sessions.find(member.client);
                session.is_none_or(|session| !self.sessions.is_up(session))
            }
        })
    }

    /// An eviction is durable: what the client held is others', but for what it may still write.
    /// So many blocks are quarantined on its account.
    pub(in crate::server) fn on_evicted(&mut self, now: Instant, client: ClientId, blocks: u64) {
        self.office.locks.server.evict(client);
        self.free_file_locks(client);
        self.events.push(ServerEvent::Evicted(client));
        let until = self.timers.after(now, Timer::Ghost);
        if let Some(member) = self.office.members.find(client) {
            (member.standing, member.evicted) = (Standing::Evicted, true);
            member.quarantined = blocks;
            if !member.is_ghost_over {
                member.ghost_until = member.ghost_until.or(Some(until));
            }
        }
    }

    /// It is durable that nobody waits for what this evicted client may still write in place.
    pub(in crate::server) fn on_ghost_over(&mut self, client: ClientId) {
        if let Some(member) = self.office.members.find(client) {
            member.is_ghost_over = true;
        }
    }

    /// An eviction or a farewell could not be carried out.
    pub(in crate::server) fn on_eviction_failed(&mut self, now: Instant, client: ClientId) {
        let retry_at = self.timers.after(now, Timer::Eviction);
        if let Some(member) = self.office.members.find(client) {
            if member.standing == Standing::Leaving {
                let evicted = member.evicted;
                member.standing = if evicted { Standing::Evicted } else { Standing::Mounted };
            }
            member.retry_at = retry_at;
        }
    }

    /// A farewell is durable: nothing of the client is left.
    pub(in crate::server) fn on_left(&mut self, client: ClientId) {
        let word = self.office.members.remove(client).and_then(|member| member.word);
        self.office.locks.server.release_ghost(client);
        self.office.locks.server.farewell(client);
        self.free_file_locks(client);
        self.events.push(ServerEvent::Left(client));
        if let Some((session, ticket)) = word {
            // An operator who doesn't wait any more need not be told.
            let _ = self.sessions.answer(session, ticket, &Outcome::Done(ServerAnswer::Fence));
        }
    }
}
