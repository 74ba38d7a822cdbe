//! The listener: the endpoint, new connections, and the count of clients that can reach this
//! server.
//!
//! # Invariants
//!
//! * The server listens for as long as its voter takes part in elections, as leader or standby. A
//!   failure to listen is retried after a delay.
//! * A client counts as reaching the server if it is connected or has recently sent a probe.

use crate::format::address::Address;
use crate::node::Action;
use crate::quorum::Role;
use crate::server::Server;
use crate::server::timers::Timer;
use outrider_hal::{Instant, StreamId};

impl<'m> Server<'m> {
    /// The number of clients that have recently sent a probe and are not connected.
    pub(super) fn probing_clients(&self, now: Instant) -> usize {
        let is_connected = |nonce: &[u8; 16]| {
            let members = self.leader.clients.members.all().iter();
            let mut clients = members.filter(|member| member.nonce == *nonce);
            let session = clients.find_map(|member| self.sessions.find(member.client));
            session.is_some_and(|session| self.sessions.is_up(session))
        };
        self.net.probes.recent(now).filter(|nonce| !is_connected(nonce)).count()
    }

    /// Whether the server accepts connections. A failure to listen is retried.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.net.is_listening
    }

    /// Moves a server that has failed to listen to another address. Has no effect on one that
    /// listens, or on a volume without the feature `settings`.
    pub fn set_address(&mut self, address: Address) {
        if self.net.is_listening || !self.voter.has_settings() {
            return;
        }
        self.net.endpoint = address.endpoint;
        self.net.listen_address = self.config.listen.unwrap_or(address.endpoint);
        self.voter.set_address(address);
        if self.serving().is_some() {
            self.voter.accepting(address.endpoint);
        }
    }

    /// Whether the server should listen: its voter takes part in elections.
    fn wants_to_listen(&self) -> bool {
        match self.voter.role() {
            Role::Following | Role::Candidate(_) | Role::Leading(_) | Role::Draining(_) => {
                !self.is_stopping
            }
            Role::Starting | Role::Stopping | Role::Stopped | Role::Refused(_) => false,
        }
    }

    /// Returns the action that starts or stops listening, if one is needed.
    pub(in crate::server) fn poll_listening(&mut self, now: Instant) -> Option<Action<'m>> {
        if !self.wants_to_listen() {
            self.timers.stop(Timer::Listen);
            return core::mem::take(&mut self.net.is_listening).then_some(Action::Unlisten);
        }
        if self.net.is_listening || self.timers.is_running(now, Timer::Listen) {
            return None;
        }
        self.timers.stop(Timer::Listen);
        self.net.is_listening = true;
        self.leader.progress.listening_since = self.serving().map(|_| now);
        Some(Action::Listen(self.net.listen_address))
    }

    pub(in crate::server) fn on_listen_failed(&mut self, now: Instant) {
        self.counters.listen_failures += 1;
        self.leader.progress.listening_since = None;
        if core::mem::take(&mut self.net.is_listening) {
            self.timers.set(now, Timer::Listen);
        }
    }

    pub(in crate::server) fn on_accepted(&mut self, now: Instant, stream: StreamId) {
        let random = self.net.next_challenge(&self.config.secret);
        match self.sessions.accept(now, stream, random) {
            Ok(displaced) => {
                if !self.net.is_listening {
                    self.sessions.closed(stream);
                }
                // If the queue is full, the peer has to detect the dead connection by itself.
                let _ = displaced.map(|stream| self.net.closes.push_back(stream));
            }
            Err(_) => drop(self.net.closes.push_back(stream)),
        }
    }
}
