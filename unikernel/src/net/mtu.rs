//! The size of the packets that a stack sends: the least that any source allows.
//!
//! smoltcp has one MTU for all connections, so the smallest path MTU applies to all peers.

use crate::options::MTU_MIN;
use core::time::Duration;
use outrider_hal::Instant;

/// The largest packet. Connections on a network with jumbo frames agree on this size.
pub const MTU_MAX: u16 = 1500;
/// The time after which a path's MTU is tried again (RFC 1191, 6.3).
const PATH_LIFETIME: Duration = Duration::from_secs(600);

/// The limits.
#[derive(Debug)]
pub(super) struct Mtu {
    /// That of the card and the options.
    fixed: u16,
    /// That of DHCP or of an IPv6 router.
    advertised: Option<u16>,
    /// That of an ICMP error, and its expiry.
    path: Option<(u16, Instant)>,
}

impl Mtu {
    pub(super) fn new(card: u16, given: Option<u16>) -> Mtu {
        Mtu { fixed: card.min(given.unwrap_or(card)), advertised: None, path: None }
    }

    pub(super) fn get(&self, now: Instant) -> u16 {
        let path = self.path.filter(|(_, end)| now < *end).map(|(bytes, _)| bytes);
        let limits = [self.advertised, path].into_iter().flatten();
        limits.fold(self.fixed, u16::min).clamp(MTU_MIN, MTU_MAX)
    }

    pub(super) fn set_advertised(&mut self, bytes: Option<u16>) {
        self.advertised = bytes;
    }

    /// Handles a router's report that a packet was larger than this.
    pub(super) fn on_too_big(&mut self, now: Instant, bytes: u32) {
        if bytes < self.get(now).into() {
            self.path = Some((bytes as u16, now.plus(PATH_LIFETIME)));
        }
    }
}
