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

use super::LockServices;
use super::retained_files::{send_exposed_files, send_retained_files};
use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use crate::format::key::KeyBytes;
use crate::format::super_block::Super;
use crate::format::wire::message::{
    Exclusions, HELD_LOCKS_MAX, HeldLocks, LockNotify, LockRecord, PartialGrant, ServerAnswer,
    ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::lock::server::{GreetingError, Limits, LockServer};
use crate::lock::{Held, Mode, ToClient, ToServer};
use crate::mutant;
use crate::net::{ServerSessions, SessionId};
use crate::node::More;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::clients::members::{Member, Members};
use crate::server::commits::Commits;
use crate::server::log::Log;
use crate::server::request::forwarding::Forwarder;
use crate::trace::TraceEvent;
use heapless::Vec;
use outrider_hal::Instant;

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

impl LockServices<'_> {
    /// Begins lock recovery, after all client records have been loaded.
    pub(in crate::server) fn begin_recovery(
        &mut self,
        now: Instant,
        members: &mut Members<'_>,
        volume: &Super,
    ) {
        for member in members.all().iter().filter(|member| !member.is_retention_over()) {
            let recorded = self.cluster.server.record(member.client);
            recorded.expect("the lock server has an entry for every record");
        }
        self.cluster.server.start();
        for member in members.all_mut() {
            // Any mounted client may hold file locks.
            member.owes_file_locks = member.is_mounted();
            // Its journal may have changes under any lock, so recovery lasts until the replay ends.
            let is_replayed = !member.has_journal;
            mutant!(LocksBeforeReplay => let is_replayed = true);
            if member.is_evicting() && !member.is_retention_over() && is_replayed {
                // The eviction is durable, but the locks that it held are no longer known.
                self.begin_retention(now, member, volume);
            }
        }
    }

    /// Enters a client that greets, or gives the reason for refusing it.
    pub(in crate::server) fn on_greeting(&mut self, client: ClientId) -> Result<(), ErrorCode> {
        self.cluster.server.handle_greeting(client).map_err(|error| match error {
            // The locks of departed clients are still being released.
            GreetingError::Full => ErrorCode::Busy,
            GreetingError::Departed => ErrorCode::Evicted,
        })
    }

    /// Handles a client's lock request or release.
    pub(in crate::server) fn on_lock_request(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        record: &LockRecord,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) -> Result<(), ProtocolViolation> {
        let message = ToServer::parse(record).map_err(|_| ProtocolViolation)?;
        log.trace_lock_received(now, client, &message);
        if let ToServer::Request { mode: Mode::Write, .. } = message
            && let Some(member) = clients.members.find(client)
        {
            member.is_writer = true;
        }
        let refusal = self.cluster.server.handle_message(now, client, &message);
        if let Some(message) = refusal.map_err(|_| ProtocolViolation)? {
            self.cluster.refuse_later(Refused { asked, message });
        } else {
            clients.answer(asked, Ok(ServerAnswer::LockRequest));
        }
        Ok(())
    }

    /// Handles a batch of the locks that a client reports during recovery.
    pub(in crate::server) fn on_held(
        &mut self,
        now: Instant,
        client: ClientId,
        held: &HeldLocks<'_>,
        members: &mut Members<'_>,
        log: &mut Log<'_>,
    ) -> Result<(), ProtocolViolation> {
        let parsed = held.records().iter().map(|it| Held::parse(it).map_err(|_| ProtocolViolation));
        let held: Vec<Held, HELD_LOCKS_MAX> = parsed.collect::<Result<_, _>>()?;
        log.tracer.emit(now, TraceEvent::LocksRecovered { client, count: held.len() as u64 });
        let member = members.find(client).ok_or(ProtocolViolation)?;
        member.is_writer |= held.iter().any(|it| it.mode == Mode::Write);
        if core::mem::take(&mut member.is_new) {
            return if held.is_empty() { Ok(()) } else { Err(ProtocolViolation) };
        }
        self.cluster.server.handle_batch(now, client, &held).map_err(|_| ProtocolViolation)
    }

    /// Steps the lock server and sends its messages.
    pub(in crate::server) fn step_cluster_locks(
        &mut self,
        now: Instant,
        volume: &Super,
        forwarder: &Forwarder<'_, '_>,
        commits: &Commits,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) -> More {
        let more = self.cluster.server.step(now, LOCK_STEPS);
        self.send_refusals(commits, clients, log);
        clients.members.update_retained();
        let is_notice_due = self.versions.poll_due();
        for at in 0..clients.members.all().len() {
            let Member { client, is_recovery_requested, is_new, .. } = clients.members.all()[at];
            let Some(session) = clients.sessions.find(client) else { continue };
            let member = &mut clients.members.all_mut()[at];
            if !member.was_evicted()
                && !member.versions.notify(is_notice_due, session, &mut clients.sessions)
            {
                continue;
            }
            if !send_retained_files(session, at, clients)
                || volume.has_marks() && !send_exposed_files(session, at, clients)
            {
                continue;
            }
            if is_new && !is_recovery_requested {
                let from = ServerRequest::Recover(KeyBytes::ZERO);
                let asked = clients.sessions.request(session, &from).is_ok();
                clients.members.all_mut()[at].is_recovery_requested = asked;
            }
            if !is_new || clients.members.all()[at].is_recovery_requested {
                self.notify(now, client, forwarder, commits, clients, log);
            }
        }
        more
    }

    /// Sends a client its pending lock messages, as far as the windows allow.
    fn notify(
        &mut self,
        now: Instant,
        client: ClientId,
        forwarder: &Forwarder<'_, '_>,
        commits: &Commits,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        let Some(session) = clients.sessions.find(client) else { return };
        let kinds = [Kind::LockNotify, Kind::PartialGrant, Kind::Recover];
        while kinds.into_iter().all(|kind| clients.sessions.can_request(session, kind).is_ok()) {
            let Some(message) = self.cluster.server.poll_message(client) else {
                return;
            };
            if matches!(message, ToClient::Grant { .. }) {
                forwarder.send(now, session, client, clients);
            }
            let sent = self.send(session, &message, commits, &mut clients.sessions, log);
            assert!(sent, "the window was checked");
        }
    }

    fn send(
        &mut self,
        session: SessionId,
        message: &ToClient,
        commits: &Commits,
        sessions: &mut ServerSessions<'_>,
        log: &mut Log<'_>,
    ) -> bool {
        let request = match (message, message.emit()) {
            (ToClient::Recover { from }, _) => ServerRequest::Recover((*from).into()),
            (ToClient::Grant { name, .. }, Some(lock)) => {
                let excluded = self.cluster.server.exclusions(name);
                let grant = PartialGrant { lock, root: commits.root(), excluded };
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
        let is_sent = sessions.request(session, &request).is_ok();
        if is_sent {
            let client = sessions.client(session).unwrap_or_default();
            log.trace_lock_sent(client, message);
        }
        is_sent
    }

    pub(in crate::server) fn send_refusals(
        &mut self,
        commits: &Commits,
        clients: &mut Clients<'_>,
        log: &mut Log<'_>,
    ) {
        let mut kept = 0;
        for at in 0..self.cluster.refused_len {
            let Some(refused) = self.cluster.refused[at] else { continue };
            let Refused { asked: asked @ (session, _), message } = refused;
            let is_closed = clients.sessions.client(session).is_none();
            if is_closed || self.send(session, &message, commits, &mut clients.sessions, log) {
                clients.answer(asked, Ok(ServerAnswer::LockRequest));
            } else {
                self.cluster.refused[kept] = Some(refused);
                kept += 1;
            }
        }
        self.cluster.refused_len = kept;
    }
}
