//! The server's network side: the listener, incoming messages, reachability probes, and leaving the
//! quorum.

mod incoming;
mod leaving;
mod link;
mod listener;
mod reach_probes;

use super::config::ServerConfig;
use super::limits::ServerLimits;
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::greeting::RANDOM_BYTES;
use blake2::{Blake2s256, Digest};
use heapless::Deque;
use link::Link;
use outrider_hal::{Endpoint, StreamId};
use reach_probes::ReachProbes;

/// The network state of a server, apart from its sessions. It outlives terms.
pub(super) struct Network<'m> {
    /// The slot's address, to which clients connect.
    endpoint: Endpoint,
    /// The address to listen on. It differs from `endpoint` if connections are forwarded.
    listen_address: Endpoint,
    is_listening: bool,
    /// Connections that were displaced or rejected, and must be closed.
    closes: Deque<StreamId, 16>,
    probes: ReachProbes<'m>,
    /// The number of challenges generated.
    challenges: u64,
    /// The server stops as soon as no client needs it.
    is_leaving: bool,
    link: Link,
}

impl<'m> Network<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
        config: &ServerConfig,
        endpoint: Endpoint,
    ) -> Result<Network<'m>, ArenaFull> {
        let clients = limits.sessions.clients_max.into();
        Ok(Network {
            endpoint,
            listen_address: config.listen.unwrap_or(endpoint),
            is_listening: false,
            closes: Deque::new(),
            probes: ReachProbes::carve(arena, clients, config.quorum.probe_ttl())?,
            challenges: 0,
            is_leaving: false,
            link: Link::Up,
        })
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    pub(super) fn listen_address(&self) -> Endpoint {
        self.listen_address
    }

    /// Returns the next connection to close.
    pub(super) fn poll_close(&mut self) -> Option<StreamId> {
        self.closes.pop_front()
    }

    /// Generates an unpredictable challenge for a client.
    fn next_challenge(&mut self, secret: &[u8; 32]) -> [u8; RANDOM_BYTES] {
        self.challenges += 1;
        let mut hash = Blake2s256::new();
        hash.update(secret);
        hash.update(self.challenges.to_le_bytes());
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}
