//! Courtesy clients: a silent client keeps its locks and loans until its eviction helps another.
//!
//! ```text
//!             silent for a recovery window               a conflict, or silent for the limit
//!   Mounted ------------------------------> courtesy -----------------------------------> Evicting
//!      ^                                       |
//!      +------------- any message -------------+
//! ```
//!
//! A courtesy client is still [`MemberState::Mounted`]. Its own lease has expired, so it writes
//! nothing until a leader renews it. `docs/internals/cluster/server.md` lists everything that waits
//! for a client, and which of those waits are conflicts.
//!
//! # Invariants
//!
//! * Courtesy only postpones an eviction: none happens earlier than a recovery window after the
//!   client's last message. No safety argument depends on the time of an eviction beyond that.
//! * A conflict with a courtesy client begins its eviction within [`CHECK_INTERVAL`].
//! * Only a client that responds can have a conflict: two silent clients do not evict each other.
//! * A client is evicted when it has been silent for the limit while this leader listened.

use super::members::{Member, MemberState};
use crate::format::ClientId;
use crate::format::wire::message::{EvictionCause, RecentEviction};
use crate::mutant::{Mutant, is_active};
use crate::reservation::Mode;
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::registration::reservation_mode;
use core::time::Duration;
use outrider_hal::Instant;

/// The interval at which the leader looks for conflicts while it has a courtesy client.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The leader's state about courtesy clients and evictions.
#[derive(Debug, Default)]
pub(in crate::server) struct Courtesy {
    /// The time of the next check for conflicts.
    check_at: Instant,
    /// Since the last check, a request has lacked space.
    needs_space: bool,
    /// Since the last check, a new client has lacked a record.
    needs_record: bool,
    /// The last eviction of this term.
    last: Option<(ClientId, EvictionCause)>,
    /// The time of the step in which it began.
    last_at: Option<Instant>,
}

impl Courtesy {
    /// Called when a request lacks space that the eviction of a silent client may free.
    pub(in crate::server) fn on_space_needed(&mut self) {
        self.needs_space = true;
    }

    /// Called when a new client finds no free record.
    pub(in crate::server) fn on_record_needed(&mut self) {
        self.needs_record = true;
    }

    /// Called when any eviction begins.
    pub(super) fn on_eviction(&mut self, client: ClientId) {
        (self.last, self.last_at) = (Some((client, EvictionCause::Other)), None);
    }

    /// The last eviction of this term.
    pub(in crate::server) fn last_eviction(&self, now: Instant) -> Option<RecentEviction> {
        let age = now.since(self.last_at.unwrap_or(now));
        let age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
        self.last.map(|(client, cause)| RecentEviction { client, age_ms, cause })
    }
}

impl Server<'_> {
    /// The next time at which the leader may decide to evict this mounted client.
    pub(in crate::server) fn next_eviction_check(&self, member: &Member) -> Option<Instant> {
        match member.is_courtesy {
            true => Some(self.clients.courtesy.check_at),
            false => self.clients.window_end(member),
        }
    }

    /// Finds the courtesy clients, and begins the evictions that are due.
    pub(super) fn step_courtesy(&mut self, now: Instant) {
        let mut is_due = self.clients.courtesy.check_at <= now;
        for at in 0..self.clients.members.all().len() {
            let member = self.clients.members.all()[at];
            let is_over = self.clients.window_end(&member).is_some_and(|end| end <= now);
            let is_courtesy = member.state == MemberState::Mounted && is_over;
            self.clients.members.all_mut()[at].is_courtesy = is_courtesy;
            if is_courtesy && !member.is_courtesy {
                is_due = true;
                if self.clients.grants_courtesy() {
                    self.log.push(ServerEvent::Courtesy(member.client));
                }
            }
        }
        if is_due {
            for at in 0..self.clients.members.all().len() {
                let member = self.clients.members.all()[at];
                if member.is_courtesy
                    && let Some(cause) = self.eviction_cause(now, &member)
                {
                    self.evict_for(member.client, cause);
                }
            }
            let courtesy = &mut self.clients.courtesy;
            courtesy.check_at = now.plus(CHECK_INTERVAL);
            (courtesy.needs_space, courtesy.needs_record) = (false, false);
        }
        self.clients.courtesy.last_at.get_or_insert(now);
    }

    /// The reason to evict a courtesy client now, if there is one.
    fn eviction_cause(&self, now: Instant, member: &Member) -> Option<EvictionCause> {
        let (clients, locks) = (&self.clients, &self.locks);
        let members = clients.members.all();
        let responds = |other| other != member.client && self.clients.is_connected(other);
        let cause =
            if self.clients.eviction_deadline(member).is_some_and(|deadline| deadline <= now)
                || is_active(Mutant::CourtesyWithoutConflict)
            {
                EvictionCause::Limit
            } else if member.rebooted_at.is_some() {
                EvictionCause::Reboot
            } else if self.delays_preempt(member) {
                EvictionCause::Preempt
            } else if locks.cluster().is_blocking(member.client, responds) {
                EvictionCause::Lock
            } else if locks.cluster().delays_recovery(member.client, responds)
                || member.owes_file_locks && locks.files().has_waiter(responds)
            {
                EvictionCause::Recovery
            } else if locks.files().is_blocking(member.client, responds) {
                EvictionCause::FileLock
            } else if clients.courtesy.needs_space {
                EvictionCause::Space
            } else if clients.courtesy.needs_record
                && !members.iter().any(Member::is_evicting_or_evicted)
            {
                EvictionCause::Record
            } else {
                return None;
            };
        let is_ignored = match cause {
            EvictionCause::Lock => is_active(Mutant::CourtesyIgnoresLocks),
            EvictionCause::Recovery => is_active(Mutant::CourtesyIgnoresRecovery),
            EvictionCause::FileLock => is_active(Mutant::CourtesyIgnoresFileLocks),
            EvictionCause::Space => is_active(Mutant::CourtesyIgnoresSpace),
            _ => false,
        };
        (!is_ignored).then_some(cause)
    }

    /// Whether an evicted client of the same host waits for a preempt, which would stop this one.
    fn delays_preempt(&self, member: &Member) -> bool {
        let mut others = self.clients.members.all().iter();
        reservation_mode(&self.voter) == Mode::Enforce
            && others.any(|other| other.awaits_preempt() && other.key() == member.key())
    }

    /// Begins the eviction of a courtesy client.
    pub(in crate::server) fn evict_for(&mut self, client: ClientId, cause: EvictionCause) {
        if self.clients.grants_courtesy() {
            self.log.push(ServerEvent::Evicting(client, cause));
        }
        self.begin_eviction(client);
        self.clients.courtesy.last = Some((client, cause));
    }
}
