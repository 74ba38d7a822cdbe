//! The connection to the leader: discovery, the lease, and the checks that both use one device.

mod client_info;
pub(super) mod device_check;
mod leader;
mod lease;
mod reach_probe;
mod verification;

use super::{MountConfig, StartError};
use crate::arena::Arena;
use crate::format::layout::spare_blkno;
use crate::format::wire::message::{ClientAnswer, ClientRequest, Outcome};
use crate::format::wire::{ErrorCode, Kind};
use crate::net::{ClientSessionLimits, Ticket};
use client_info::ClientInfoState;
use device_check::DeviceCheck;
use leader::LeaderLink;
use lease::Lease;
use outrider_hal::Instant;
use verification::Verification;

/// State of the client's relation to the leader.
pub(super) struct Link<'m> {
    pub(super) leader: LeaderLink<'m>,
    pub(super) lease: Lease,
    device_check: DeviceCheck<'m>,
    verification: Verification,
    client_info: ClientInfoState,
}

impl<'m> Link<'m> {
    /// Allocates a disconnected link. The quorum watcher uses block request tags from
    /// `watcher_tags` on, and the device check uses `check_tag`.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ClientSessionLimits,
        config: &MountConfig,
        watcher_tags: u64,
        check_tag: u64,
    ) -> Result<Link<'m>, StartError> {
        let leader =
            LeaderLink::carve(arena, limits, config, watcher_tags)?.ok_or(StartError::Timing)?;
        let volume = config.volume.volume();
        Ok(Link {
            leader,
            lease: Lease::NONE,
            device_check: DeviceCheck::carve(arena, volume, config.timing.lease, check_tag)?,
            verification: Verification::default(),
            client_info: ClientInfoState::default(),
        })
    }

    /// Whether the session is up.
    pub(super) fn is_up(&self) -> bool {
        self.leader.session.is_up()
    }

    /// Whether the session is up and the lease is valid.
    pub(super) fn reaches_leader(&self) -> bool {
        self.is_up() && !self.lease.is_expired()
    }

    /// Whether the session can queue a request of this kind.
    pub(super) fn can_send(&self, kind: Kind) -> bool {
        self.leader.session.can_request(kind).is_ok()
    }

    /// Queues a request. Returns false if the session cannot take it now.
    pub(super) fn send(&mut self, request: &ClientRequest<'_>) -> bool {
        self.leader.session.request(request).is_ok()
    }

    /// Answers a request of the leader.
    pub(super) fn answer(&mut self, ticket: Ticket, result: Result<ClientAnswer<'_>, ErrorCode>) {
        let outcome = result.map_or_else(|error| Outcome::Failed(error, None), Outcome::Done);
        // This fails only for the ticket of an earlier term, whose leader no longer waits.
        let _ = self.leader.session.answer(ticket, &outcome);
    }

    /// Whether the last leader supports these wire features.
    pub(super) fn has_features(&self, features: u64) -> bool {
        self.leader.session.has_features(features)
    }

    /// The host's wall clock in milliseconds since 1970; 0 if unknown.
    pub(super) fn clock_ms(&self, now: Instant) -> u64 {
        self.client_info.clock_ms(now)
    }

    /// Makes no connections, and only reads the quorum blocks and checks the device.
    pub(super) fn watch_only(&mut self, now: Instant, blocks: u64) {
        self.leader.only_watch();
        self.device_check.begin(now, spare_blkno(blocks));
    }

    /// Handles admission by a leader.
    pub(super) fn on_admitted(&mut self, now: Instant) {
        let greeted_at = self.leader.greeted_at();
        self.leader.on_admitted();
        self.device_check.on_admitted(self.leader.greeted(), greeted_at);
        self.lease.on_admitted(now, greeted_at);
        self.verification.forget_journal();
        self.client_info.mark_unsent();
    }
}
