//! Cluster locks: passes messages between the sessions and the lock server.
//!
//! ```text
//!   lock request --> lock server --> a notification for each revoke and grant, window permitting
//!     | answered at once                       a grant has the newest confirmed manifest root
//!     | if the window is full, a refusal is queued here, and so is the answer
//!
//!   welcome --> Recover from the first key --> batches --> an empty batch: the client is served
//! ```
//!
//! # Invariants
//!
//! * Once in each term, every client is asked for the locks that it holds, before it gets any other
//!   lock message. A client whose record was created in this term holds none.
//! * The root in a grant is confirmed, and no older than any root answered before the grant. It
//!   therefore includes everything committed under the lock.
//! * `refused_len` is bounded by the clients' windows, because each queued refusal keeps its
//!   request unanswered.

use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use crate::format::key::KeyBytes;
use crate::format::wire::greeting::{FEATURE_FILE_LOCKS, FEATURE_FREEZE, FEATURE_SETTINGS};
use crate::format::wire::message::{
    ClientAnswer, Exclusions, HELD_LOCKS_MAX, HeldLocks, LockNotify, LockRecord, Outcome,
    PartialGrant, ServerAnswer, ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::lock::server::{GreetingError, Limits, LockServer};
use crate::lock::{Held, ToClient, ToServer};
use crate::mutant::{Mutant, is_active};
use crate::net::SessionId;
use crate::node::More;
use crate::server::Server;
use crate::server::clients::Asked;
use crate::server::clients::members::{Member, MemberState};
use crate::trace::TraceEvent;
use heapless::Vec;
use outrider_hal::{Instant, StreamId};

/// Units of the lock server's work in a step.
const LOCK_STEPS: u32 = 256;

/// A protocol violation by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) struct ProtocolViolation;

/// A refusal that waits for the window, and the request it answers.
#[derive(Debug, Clone, Copy)]
struct Refused {
    asked: Asked,
    message: ToClient,
}

/// The lock server, and the refusals that wait for a window.
pub(super) struct ClusterLocks<'m> {
    pub(super) server: LockServer<'m>,
    refused: &'m mut [Option<Refused>],
    refused_len: usize,
}

impl<'m> ClusterLocks<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &Limits,
        clients_max: u16,
        requests_max: u16,
    ) -> Result<ClusterLocks<'m>, ArenaFull> {
        Ok(ClusterLocks {
            server: LockServer::carve(arena, limits)?,
            refused: arena.slice(u32::from(clients_max) * u32::from(requests_max), |_| None)?,
            refused_len: 0,
        })
    }

    /// Drops all state at the end of a term.
    pub(super) fn reset(&mut self) {
        self.server.reset();
        self.refused_len = 0;
    }

    fn refuse_later(&mut self, refused: Refused) {
        let place = &mut self.refused[self.refused_len];
        *place = Some(refused);
        self.refused_len += 1;
    }
}

impl Server<'_> {
    /// Begins lock recovery, after all client records have been loaded.
    pub(in crate::server) fn start_locks(&mut self, now: Instant) {
        for member in self.clients.members.all().iter().filter(|member| !member.is_retention_over) {
            let recorded = self.locks.cluster.server.record(member.client);
            recorded.expect("the lock server has an entry for every record");
        }
        self.locks.cluster.server.start();
        for at in 0..self.clients.members.all().len() {
            let Member { client, state, is_retention_over, has_journal, .. } =
                self.clients.members.all()[at];
            // Its journal may have changes under any lock, so recovery lasts until the replay ends.
            let is_replayed = !has_journal || is_active(Mutant::LocksBeforeReplay);
            if state == MemberState::Evicting && !is_retention_over && is_replayed {
                // The eviction is durable, but the locks that it held are no longer known.
                self.begin_retention(now, client);
            }
        }
    }

    /// Admits a client to the lock server and its session, or refuses it with a reason.
    pub(in crate::server) fn admit(&mut self, now: Instant, stream: StreamId, client: ClientId) {
        // A connection that has ended shows nothing.
        if self.clients.sessions.has_features(stream, 0)
            && let Some(member) = self.clients.members.find(client)
        {
            member.notices.on_greeted(self.clients.sessions.has_features(stream, FEATURE_SETTINGS));
        }
        if self.settings.is_too_old(stream, &self.config.volume, &self.clients) {
            return self.clients.sessions.refuse(now, stream, ErrorCode::BadFeature);
        }
        if !self.clients.sessions.has_features(stream, FEATURE_FILE_LOCKS) {
            self.owes_no_file_locks(client);
        }
        if let Some(member) = self.clients.members.find(client) {
            member.can_freeze = self.clients.sessions.has_features(stream, FEATURE_FREEZE);
        }
        let greeted = self.locks.cluster.server.handle_greeting(client);
        match greeted {
            Ok(()) => {
                // If admission fails, the connection has been refused with a reason.
                let _ = self.clients.sessions.admit(now, stream, client);
                self.settings.send_notices(&self.config.volume, &mut self.clients);
            }
            // The locks of departed clients are still being released.
            Err(GreetingError::Full) => self.clients.sessions.refuse(now, stream, ErrorCode::Busy),
            Err(GreetingError::Departed) => {
                self.clients.sessions.refuse(now, stream, ErrorCode::Evicted);
            }
        }
    }

    /// Handles a client's lock request or release.
    pub(in crate::server) fn on_lock_request(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        record: &LockRecord,
    ) -> Result<(), ProtocolViolation> {
        let message = ToServer::parse(record).map_err(|_| ProtocolViolation)?;
        self.log.trace_lock_received(now, client, &message);
        let refusal = self.locks.cluster.server.handle_message(now, client, &message);
        if let Some(message) = refusal.map_err(|_| ProtocolViolation)? {
            self.locks.cluster.refuse_later(Refused { asked, message });
        } else {
            self.clients.answer(asked, Ok(ServerAnswer::LockRequest));
        }
        Ok(())
    }

    /// Handles a batch of the locks that a client reports during recovery.
    pub(in crate::server) fn on_held(
        &mut self,
        now: Instant,
        client: ClientId,
        held: &Vec<Held, HELD_LOCKS_MAX>,
    ) -> Result<(), ProtocolViolation> {
        self.log.tracer.emit(now, TraceEvent::LocksRecovered { client, count: held.len() as u64 });
        let member = self.clients.members.find(client).ok_or(ProtocolViolation)?;
        if core::mem::take(&mut member.is_new) {
            return if held.is_empty() { Ok(()) } else { Err(ProtocolViolation) };
        }
        self.locks.cluster.server.handle_batch(now, client, held).map_err(|_| ProtocolViolation)
    }

    /// Steps the lock server and sends its messages.
    pub(in crate::server) fn step_locks(&mut self, now: Instant) -> More {
        let more = self.locks.cluster.server.step(now, LOCK_STEPS);
        self.send_refusals();
        self.clients.members.update_retained();
        for at in 0..self.clients.members.all().len() {
            let Member { client, is_recovery_requested, is_new, .. } =
                self.clients.members.all()[at];
            let Some(session) = self.clients.sessions.find(client) else { continue };
            if !self.send_retained_files(session, at) {
                continue;
            }
            if is_new && !is_recovery_requested {
                let from = ServerRequest::Recover(KeyBytes::ZERO);
                let asked = self.clients.sessions.request(session, &from).is_ok();
                self.clients.members.all_mut()[at].is_recovery_requested = asked;
            }
            if !is_new || self.clients.members.all()[at].is_recovery_requested {
                self.notify(now, session, client);
            }
        }
        more
    }

    /// Sends a client its pending lock messages, as far as the windows allow.
    fn notify(&mut self, now: Instant, session: SessionId, client: ClientId) {
        let can =
            |server: &Server<'_>, kind| server.clients.sessions.can_request(session, kind).is_ok();
        let kinds = [Kind::LockNotify, Kind::PartialGrant, Kind::Recover];
        while kinds.into_iter().all(|kind| can(self, kind)) {
            let Some(message) = self.locks.cluster.server.poll_message(client) else {
                return;
            };
            if matches!(message, ToClient::Grant { .. }) {
                self.forward_blocks(now, session, client);
            }
            let sent = self.send(session, &message);
            assert!(sent, "the window was checked");
        }
    }

    fn send(&mut self, session: SessionId, message: &ToClient) -> bool {
        let request = match (message, message.emit()) {
            (ToClient::Recover { from }, _) => ServerRequest::Recover((*from).into()),
            (ToClient::Grant { name, .. }, Some(lock)) => {
                let excluded = self.locks.cluster.server.exclusions(name);
                let grant = PartialGrant { lock, root: self.commits.root(), excluded };
                match excluded == Exclusions::NONE {
                    true => ServerRequest::LockNotify(grant.notice()),
                    false => ServerRequest::PartialGrant(grant),
                }
            }
            (ToClient::Revoke { .. } | ToClient::Refuse { .. }, Some(lock)) => {
                ServerRequest::LockNotify(LockNotify { lock, root: None })
            }
            (ToClient::Grant { .. } | ToClient::Revoke { .. } | ToClient::Refuse { .. }, None) => {
                unreachable!("these messages have a lock record")
            }
        };
        let is_sent = self.clients.sessions.request(session, &request).is_ok();
        if is_sent {
            let client = self.clients.sessions.client(session).unwrap_or_default();
            self.log.trace_lock_sent(client, message);
        }
        is_sent
    }

    pub(in crate::server) fn send_refusals(&mut self) {
        let mut kept = 0;
        for at in 0..self.locks.cluster.refused_len {
            let Some(refused) = self.locks.cluster.refused[at] else { continue };
            let Refused { asked: asked @ (session, _), message } = refused;
            let is_closed = self.clients.sessions.client(session).is_none();
            if is_closed || self.send(session, &message) {
                self.clients.answer(asked, Ok(ServerAnswer::LockRequest));
            } else {
                self.locks.cluster.refused[kept] = Some(refused);
                kept += 1;
            }
        }
        self.locks.cluster.refused_len = kept;
    }
}

/// Parses the locks that a client reports during recovery.
pub(in crate::server) fn parse_held(
    answer: &Outcome<ClientAnswer<'_>>,
) -> Result<Vec<Held, HELD_LOCKS_MAX>, ProtocolViolation> {
    let records = match answer {
        Outcome::Done(ClientAnswer::Recover(held)) => HeldLocks::records(held),
        Outcome::Done(_) | Outcome::Failed(..) => return Err(ProtocolViolation),
    };
    records.iter().map(|record| Held::parse(record).map_err(|_| ProtocolViolation)).collect()
}
