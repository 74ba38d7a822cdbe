//! The connection to the leader: discovery, messages, the lease, and the checks that both use one
//! device.

mod bad_blocks;
mod client_info;
pub(super) mod device_check;
mod leader;
mod lease;
mod messages;
mod reach_probe;
mod reservation;

use super::{MountConfig, StartError};
use crate::arena::Arena;
use crate::format::layout::spare_blkno;
use crate::format::wire::Kind;
use crate::format::wire::message::ClientRequest;
use crate::net::ClientSessionLimits;
use bad_blocks::BadBlocks;
use client_info::ClientInfoState;
use device_check::DeviceCheck;
use leader::LeaderLink;
use lease::Lease;
use outrider_hal::Instant;
use reservation::ReservationState;

/// State of the client's relation to the leader.
pub(super) struct Link<'m> {
    pub(super) leader: LeaderLink<'m>,
    pub(super) lease: Lease,
    device_check: DeviceCheck<'m>,
    client_info: ClientInfoState,
    bad_blocks: BadBlocks,
    reservation: ReservationState,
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
            client_info: ClientInfoState::default(),
            bad_blocks: BadBlocks::default(),
            reservation: ReservationState::default(),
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
    fn on_admitted(&mut self, now: Instant) {
        let greeted_at = self.leader.greeted_at();
        self.leader.on_admitted();
        self.device_check.on_admitted(self.leader.greeted(), greeted_at);
        self.lease.on_admitted(now, greeted_at);
        self.client_info.mark_unsent();
    }
}
