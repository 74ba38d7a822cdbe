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
//!   durable. A client that has marked its overwrites retains nothing. Its files are
//!   [exposed](crate::format::exposure) until the confirmation.
//! * No eviction begins while a snapshot is being created. The client may have overwritten blocks
//!   that count as shared until that snapshot has failed.
//! * A reboot never removes a client that still responds or is not yet evicted. If two hosts [share
//!   a machine-id](super::duplicate_machine_id), both keep running and neither fences the other.

use super::Clients;
use super::members::{Member, MemberState, Relocation, Retention};
use crate::format::ClientId;
use crate::mutant;
use crate::node::Next;
use crate::server::locks::LockServices;
use crate::server::request::eviction::{EvictState, RecordUpdate};
use crate::server::request::table::{Table, Work};
use core::time::Duration;
use outrider_hal::Instant;

/// The delay after a failed eviction or farewell.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Clients<'_> {
    /// Begins the requests that evictions need, and releases retained locks whose I/O lifetime has
    /// expired.
    pub(in crate::server) fn step_evictions(
        &mut self,
        now: Instant,
        is_creating_snapshot: bool,
        locks: &mut LockServices<'_>,
        table: &mut Table<'_>,
    ) -> Next {
        let mut next = Next::Idle;
        for at in 0..self.members.all().len() {
            let member = &mut self.members.all_mut()[at];
            // The delay is over even if nothing is to be retried, as after a client's own farewell.
            member.retry_at.take_if(|at| {
                mutant!(EvictionRetryStaysDue => return false);
                *at <= now
            });
            next |= member.retry_at;
            if let Some(eviction) = member.eviction_mut()
                && let Retention::Until(until) = eviction.retention
            {
                if until <= now {
                    (eviction.retention, eviction.files_slot) = (Retention::Inactive, None);
                    locks.release_retained(member.client);
                } else {
                    next |= Next::At(until);
                }
            }
            let member = self.members.all()[at];
            let is_fenced = || {
                let mut later = self.members.all().iter();
                member.is_fenced || later.any(|later| later.proves_fenced(&member))
            };
            let work = match member.state {
                MemberState::Mounted { .. } if self.has_duplicate_machine_id(&member) => {
                    Work::UpdateRecord(RecordUpdate::DuplicateMachineId)
                }
                MemberState::Evicting(_) if member.awaits_epoch_write() => continue,
                MemberState::Evicting(_) if is_creating_snapshot => continue,
                MemberState::Evicting(_) => Work::Evict(EvictState::default()),
                MemberState::Evicted(_) if is_fenced() => Work::Farewell,
                MemberState::Evicted(eviction) if eviction.retention == Retention::Inactive => {
                    Work::UpdateRecord(RecordUpdate::RetentionOver)
                }
                MemberState::Evicted(eviction) if eviction.relocation == Relocation::Done => {
                    Work::UpdateRecord(RecordUpdate::Relocated)
                }
                MemberState::Evicted(_)
                | MemberState::Mounted { .. }
                | MemberState::Greeting
                | MemberState::Leaving(_) => {
                    continue;
                }
            };
            let busy = table.active().any(|slot| slot.client == member.client);
            if !busy && member.may_retry(now) {
                let leaves = matches!(work, Work::Farewell);
                // If the table is full, a later step retries.
                if table.begin(work, member.client).is_ok() && leaves {
                    self.members.all_mut()[at].begin_leaving();
                }
            }
        }
        next
    }

    /// Whether a client record may soon become free: a client is leaving, evicted, being evicted,
    /// or disconnected.
    pub(in crate::server) fn may_free_record(&self) -> bool {
        self.members.all().iter().any(|member| match member.state {
            MemberState::Leaving(_) | MemberState::Evicting(_) | MemberState::Evicted(_) => true,
            MemberState::Greeting => false,
            MemberState::Mounted { .. } => !self.is_connected(member.client),
        })
    }

    /// Schedules the retry of a failed eviction or farewell.
    pub(in crate::server) fn on_eviction_failed(&mut self, now: Instant, client: ClientId) {
        let retry_at = now.plus(RETRY_DELAY);
        if let Some(member) = self.members.find(client) {
            if let MemberState::Leaving(eviction) = member.state {
                member.state = eviction.map_or(MemberState::MOUNTED, MemberState::Evicted);
            }
            member.retry_at = Some(retry_at);
        }
    }

    /// Called when the expiry of an evicted client's retained locks is durable.
    pub(in crate::server) fn on_retention_over(&mut self, client: ClientId) {
        if let Some(eviction) = self.members.find(client).and_then(Member::eviction_mut) {
            eviction.retention = Retention::Over;
        }
    }

    /// Called when it is durable that an evicted client's exposed blocks are relocated.
    pub(in crate::server) fn on_relocation_recorded(&mut self, client: ClientId) {
        if let Some(eviction) = self.members.find(client).and_then(Member::eviction_mut) {
            eviction.relocation = Relocation::Recorded;
        }
    }
}
