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

use super::Clients;
use super::members::{Member, MemberState};
use crate::format::ClientId;
use crate::format::wire::message::{EvictionCause, RecentEviction};
use crate::mutant;
use crate::node::Next;
use crate::quorum::Voter;
use crate::reservation::Mode;
use crate::server::events::ServerEvent;
use crate::server::locks::LockServices;
use crate::server::log::Log;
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
    /// The last eviction of this term, and the time at which it began.
    last: Option<(ClientId, EvictionCause, Instant)>,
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
    pub(in crate::server) fn on_eviction(
        &mut self,
        now: Instant,
        client: ClientId,
        cause: EvictionCause,
        clients: &Clients<'_>,
        log: &mut Log<'_>,
    ) {
        if cause != EvictionCause::Other && clients.grants_courtesy() {
            log.push(ServerEvent::Evicting(client, cause));
        }
        log.counters.evictions += 1;
        self.last = Some((client, cause, now));
    }

    /// The last eviction of this term.
    pub(in crate::server) fn last_eviction(&self, now: Instant) -> Option<RecentEviction> {
        let (client, cause, at) = self.last?;
        let age_ms = u32::try_from(now.since(at).as_millis()).unwrap_or(u32::MAX);
        Some(RecentEviction { client, age_ms, cause })
    }

    /// Finds the courtesy clients. A check for conflicts is due for a new one.
    pub(in crate::server) fn step(
        &mut self,
        now: Instant,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) -> Next {
        let mut next = Next::Idle;
        for at in 0..clients.members.all().len() {
            let member = &clients.members.all()[at];
            if !member.is_mounted() {
                continue;
            }
            let window_end = clients.window_end(member);
            let is_courtesy = window_end.is_some_and(|end| end <= now);
            if is_courtesy && !member.is_courtesy() {
                self.check_at = now;
                if clients.grants_courtesy() {
                    log.push(ServerEvent::Courtesy(member.client));
                }
            }
            clients.members.all_mut()[at].state = MemberState::Mounted { is_courtesy };
            next |= match is_courtesy {
                true if self.is_check_due(now) => Some(now.plus(CHECK_INTERVAL)),
                true => Some(self.check_at),
                false => window_end,
            };
        }
        next
    }

    /// Whether the courtesy clients must be checked for conflicts in this step.
    pub(in crate::server) fn is_check_due(&self, now: Instant) -> bool {
        self.check_at <= now
    }

    /// Called when all courtesy clients have been checked.
    pub(in crate::server) fn on_checked(&mut self, now: Instant) {
        self.check_at = now.plus(CHECK_INTERVAL);
        (self.needs_space, self.needs_record) = (false, false);
    }

    /// The reason to evict a courtesy client now, if there is one.
    pub(in crate::server) fn eviction_cause(
        &self,
        now: Instant,
        member: &Member,
        clients: &Clients<'_>,
        locks: &LockServices<'_>,
        voter: &Voter<'_>,
    ) -> Option<EvictionCause> {
        mutant!(CourtesyWithoutConflict => return Some(EvictionCause::Limit));
        let members = clients.members.all();
        let responds = |other| other != member.client && clients.is_connected(other);
        let cause = if clients.eviction_deadline(member).is_some_and(|deadline| deadline <= now) {
            EvictionCause::Limit
        } else if member.rebooted_at.is_some() {
            EvictionCause::Reboot
        } else if delays_preempt(member, members, voter) {
            EvictionCause::Preempt
        } else if locks.cluster().is_blocking(member.client, responds) {
            EvictionCause::Lock
        } else if locks.cluster().delays_recovery(member.client, responds)
            || member.owes_file_locks && locks.files().has_waiter(responds)
        {
            EvictionCause::Recovery
        } else if locks.files().is_blocking(member.client, responds) {
            EvictionCause::FileLock
        } else if self.needs_space {
            EvictionCause::Space
        } else if self.needs_record && !members.iter().any(Member::is_evicting_or_evicted) {
            EvictionCause::Record
        } else {
            return None;
        };
        mutant!(CourtesyIgnoresLocks if cause == EvictionCause::Lock => return None);
        mutant!(CourtesyIgnoresRecovery if cause == EvictionCause::Recovery => return None);
        mutant!(CourtesyIgnoresFileLocks if cause == EvictionCause::FileLock => return None);
        mutant!(CourtesyIgnoresSpace if cause == EvictionCause::Space => return None);
        Some(cause)
    }
}

/// Whether an evicted client of the same host waits for a preempt, which would stop this one.
fn delays_preempt(member: &Member, members: &[Member], voter: &Voter<'_>) -> bool {
    reservation_mode(voter) == Mode::Enforce
        && members.iter().any(|other| other.awaits_preempt() && other.key() == member.key())
}
