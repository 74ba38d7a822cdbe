//! Being heard: the endpoint, new connections, and how many mounts reach this voter.
//!
//! # Invariants
//!
//! * A server listens from when its voter takes part until that ends, whether it leads or not. An
//!   endpoint that can't be listened at is tried again after a pause.
//! * A mount counts as reaching the voter if it is connected, or has knocked lately.
//!
//! What this module deliberately doesn't know: what is said over a connection.

use crate::format::wire::greeting::RANDOM_BYTES;
use crate::node::Action;
use crate::quorum::Role;
use crate::server::Server;
use crate::server::timers::Timer;
use blake2::{Blake2s256, Digest};
use outrider_hal::{Instant, StreamId};

impl<'m> Server<'m> {
    /// Mounts that have knocked lately and are not connected.
    pub(in crate::server) fn knocking(&self, now: Instant) -> usize {
        let is_connected = |nonce: &[u8; 16]| {
            let members = self.office.members.all().iter();
            let mut clients = members.filter(|member| member.nonce == *nonce);
            let session = clients.find_map(|member| self.sessions.find(member.client));
            session.is_some_and(|session| self.sessions.is_up(session))
        };
        self.knocks.recent(now).filter(|nonce| !is_connected(nonce)).count()
    }

    /// Whether connections are accepted. While they should be and can't, it is tried again.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.is_listening
    }

    /// Whether it should be heard: its voter takes part.
    fn wants_to_listen(&self) -> bool {
        match self.voter.role() {
            Role::Following | Role::Standing(_) | Role::Leading(_) | Role::Draining(_) => {
                !self.is_stopping
            }
            Role::Starting | Role::Stopping | Role::Stopped | Role::Refused(_) => false,
        }
    }

    /// What is to be done about the endpoint now.
    pub(in crate::server) fn poll_listening(&mut self, now: Instant) -> Option<Action<'m>> {
        if !self.wants_to_listen() {
            self.timers.stop(Timer::Listen);
            return core::mem::take(&mut self.is_listening).then_some(Action::Unlisten);
        }
        if self.is_listening || self.timers.is_running(now, Timer::Listen) {
            return None;
        }
        self.timers.stop(Timer::Listen);
        self.is_listening = true;
        self.office.course.listening_since = self.serving().map(|_| now);
        Some(Action::Listen(self.config.listen.unwrap_or(self.endpoint)))
    }

    pub(in crate::server) fn on_listen_failed(&mut self, now: Instant) {
        self.counters.listen_failures += 1;
        self.office.course.listening_since = None;
        if core::mem::take(&mut self.is_listening) {
            self.timers.set(now, Timer::Listen);
        }
    }

    pub(in crate::server) fn on_accepted(&mut self, now: Instant, stream: StreamId) {
        let random = self.draw();
        match self.sessions.accept(now, stream, random) {
            Ok(displaced) => {
                if !self.is_listening {
                    self.sessions.closed(stream);
                }
                // With so many to close, the peer is left to notice by itself.
                let _ = displaced.map(|stream| self.closes.push_back(stream));
            }
            Err(_) => drop(self.closes.push_back(stream)),
        }
    }

    /// Bytes that nobody foresees, to challenge a client with.
    fn draw(&mut self) -> [u8; RANDOM_BYTES] {
        self.draws += 1;
        let mut hash = Blake2s256::new();
        hash.update(self.config.secret);
        hash.update(self.draws.to_le_bytes());
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}
