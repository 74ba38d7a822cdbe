//! The listener: the endpoint, and new connections.
//!
//! # Invariants
//!
//! * The server listens for as long as its voter takes part in elections, as leader or standby. A
//!   failure to listen is retried after a delay.

use crate::format::address::Address;
use crate::format::wire::greeting::RANDOM_BYTES;
use crate::net::ServerSessions;
use crate::node::Action;
use crate::quorum::{Role, Voter};
use crate::server::Conditions;
use crate::server::clients::Clients;
use crate::server::config::ServerConfig;
use crate::server::log::Log;
use blake2::{Blake2s256, Digest};
use core::time::Duration;
use heapless::Deque;
use outrider_hal::{Endpoint, Instant, StreamId};

/// The listener. See the module.
pub(in crate::server) struct Listener {
    /// The slot's address, to which clients connect.
    endpoint: Endpoint,
    /// The address to listen on instead, if connections are forwarded.
    forwarded_to: Option<Endpoint>,
    is_listening: bool,
    retry: Duration,
    /// The time of the next attempt, after a failure to listen.
    retry_at: Option<Instant>,
    /// Connections that were displaced or rejected, and must be closed.
    closes: Deque<StreamId, 16>,
    /// The number of challenges generated.
    challenges: u64,
}

impl Listener {
    pub(in crate::server) fn new(config: &ServerConfig, endpoint: Endpoint) -> Listener {
        Listener {
            endpoint,
            forwarded_to: config.listen,
            is_listening: false,
            retry: config.timing.listen_retry,
            retry_at: None,
            closes: Deque::new(),
            challenges: 0,
        }
    }

    pub(in crate::server) fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    pub(in crate::server) fn listen_address(&self) -> Endpoint {
        self.forwarded_to.unwrap_or(self.endpoint)
    }

    pub(in crate::server) fn is_listening(&self) -> bool {
        self.is_listening
    }

    /// Changes the endpoint, unless the server listens.
    pub(in crate::server) fn move_to(
        &mut self,
        address: Address,
        server: Conditions,
        voter: &mut Voter<'_>,
    ) {
        if self.is_listening {
            return;
        }
        self.endpoint = address.endpoint;
        voter.set_address(address);
        if server.is_serving {
            voter.accepting(address.endpoint);
        }
    }

    /// Returns the action that starts or stops listening, if one is needed.
    pub(in crate::server) fn poll_action<'m>(
        &mut self,
        now: Instant,
        server: Conditions,
        role: Role,
        clients: &mut Clients<'_>,
    ) -> Option<Action<'m>> {
        let takes_part = match role {
            Role::Following | Role::Candidate(_) | Role::Leading(_) | Role::Draining(_) => true,
            Role::Starting | Role::Stopping | Role::Stopped | Role::Refused(_) => false,
        };
        if !takes_part || server.is_stopping {
            self.retry_at = None;
            return core::mem::take(&mut self.is_listening).then_some(Action::Unlisten);
        }
        self.retry_at.take_if(|at| *at <= now);
        if self.is_listening || self.retry_at.is_some() {
            return None;
        }
        self.is_listening = true;
        clients.on_listening(now, server.is_serving);
        Some(Action::Listen(self.listen_address()))
    }

    /// The time for which [`poll_action`](Self::poll_action) waits.
    pub(in crate::server) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(in crate::server) fn on_failed(
        &mut self,
        now: Instant,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        log.counters.listen_failures += 1;
        clients.on_listening(now, false);
        if core::mem::take(&mut self.is_listening) {
            self.retry_at = Some(now.plus(self.retry));
        }
    }

    pub(in crate::server) fn on_accepted(
        &mut self,
        now: Instant,
        stream: StreamId,
        secret: &[u8; 32],
        sessions: &mut ServerSessions<'_>,
    ) {
        let random = self.next_challenge(now, secret);
        match sessions.accept(now, stream, random) {
            Ok(displaced) => {
                if !self.is_listening {
                    sessions.closed(stream);
                }
                // If the queue is full, the peer has to detect the dead connection by itself.
                let _ = displaced.map(|stream| self.closes.push_back(stream));
            }
            Err(_) => drop(self.closes.push_back(stream)),
        }
    }

    /// Returns the next connection to close.
    pub(in crate::server) fn poll_close(&mut self) -> Option<StreamId> {
        self.closes.pop_front()
    }

    /// Generates an unpredictable challenge for a client. After a revert, the time makes it differ
    /// from earlier ones even if the platform has had no fresh entropy.
    fn next_challenge(&mut self, now: Instant, secret: &[u8; 32]) -> [u8; RANDOM_BYTES] {
        self.challenges += 1;
        let mut hash = Blake2s256::new();
        hash.update(secret);
        hash.update(self.challenges.to_le_bytes());
        hash.update(now.0.to_le_bytes());
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}
