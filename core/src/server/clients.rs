//! The leader's clients: membership, eviction, fencing, and replay of their journals.

pub(super) mod activity;
pub(super) mod client_info;
pub(super) mod courtesy;
mod duplicate_machine_id;
pub(super) mod eviction_epoch;
mod evictions;
pub(super) mod fence;
mod limits_notice;
pub(super) mod members;
pub(super) mod preempts;
mod retained_files;
pub(super) mod version_notices;

use super::asked::Asked;
use super::config::ServerTiming;
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Outcome, ServerAnswer};
use crate::format::{ClientId, Term};
use crate::mutant;
use crate::net::ServerSessions;
use core::time::Duration;
use members::{Member, Members};
use outrider_hal::Instant;

/// The leader's clients: their records, their sessions, and how long each has been silent.
pub(super) struct Clients<'m> {
    /// The clients with a record.
    pub(super) members: Members<'m>,
    /// The connections, also those of admin programs and probes.
    pub(super) sessions: ServerSessions<'m>,
    /// Since when clients have been able to reach the leader.
    listening_since: Option<Instant>,
    timing: ServerTiming,
}

impl<'m> Clients<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
        sessions: ServerSessions<'m>,
        timing: ServerTiming,
    ) -> Result<Clients<'m>, ArenaFull> {
        Ok(Clients {
            members: Members::carve(arena, clients)?,
            sessions,
            listening_since: None,
            timing,
        })
    }

    /// Drops the clients at the end of a term.
    pub(super) fn reset(&mut self) {
        self.members.clear();
        self.sessions.begin(Term::NONE);
        self.listening_since = None;
    }

    /// Answers a request. If its session has ended, the sender repeats it or has gone.
    pub(super) fn answer(
        &mut self,
        (session, ticket): Asked,
        answer: Result<ServerAnswer<'_>, ErrorCode>,
    ) {
        let outcome = answer.map_or_else(|error| Outcome::Failed(error, None), Outcome::Done);
        let _ = self.sessions.answer(session, ticket, &outcome);
    }

    /// Whether the client has a connection.
    pub(super) fn is_connected(&self, client: ClientId) -> bool {
        self.sessions.find(client).is_some_and(|session| self.sessions.is_up(session))
    }

    /// The number of clients with a connection.
    pub(super) fn connected(&self) -> usize {
        self.sessions.sessions().filter(|(session, _)| self.sessions.is_up(*session)).count()
    }

    /// Called when the serving leader begins or ceases to listen. Silence counts only meanwhile.
    pub(super) fn on_listening(&mut self, now: Instant, is_listening: bool) {
        self.listening_since = is_listening.then_some(now);
    }

    /// The time of the client's last message, or since which the leader has listened for one.
    pub(super) fn silent_since(&self, member: &Member) -> Option<Instant> {
        let listening = self.listening_since?;
        let session = self.sessions.find(member.client);
        let seen_at = session.and_then(|session| self.sessions.last_seen(session));
        // A newly recorded client may have lost its connection before it was welcomed.
        let since = listening.max(member.recorded_at);
        mutant!(EvictionWithoutWindow => let since = member.recorded_at);
        Some(seen_at.map_or(since, |seen_at| seen_at.max(since)))
    }

    /// Whether the leader has listened for a whole recovery window.
    fn has_listened_for_window(&self, now: Instant) -> bool {
        self.listening_since.is_some_and(|since| since.plus(self.timing.recovery) <= now)
    }

    /// The silence after which a client is evicted without a conflict.
    pub(super) fn silence_limit(&self) -> Duration {
        self.timing.courtesy.max(self.timing.recovery)
    }

    /// The time at which the client is evicted at the latest, unless a message from it arrives.
    pub(super) fn eviction_deadline(&self, member: &Member) -> Option<Instant> {
        self.silent_since(member).map(|since| since.plus(self.silence_limit()))
    }

    fn window_end(&self, member: &Member) -> Option<Instant> {
        self.silent_since(member).map(|since| since.plus(self.timing.recovery))
    }

    fn grants_courtesy(&self) -> bool {
        self.silence_limit() > self.timing.recovery
    }
}
