//! File locks: passes messages between the sessions and the file lock table.
//!
//! # Invariants
//!
//! * No request is decided until every client that was mounted at the start of the term has
//!   reported its programs' locks, or is known to hold none: it lacks the feature, has left, or is
//!   durably evicted (`owes_file_locks` is false for all).
//! * An evicted client's file locks are released when the eviction is durable, like its cluster
//!   locks. Its retained cluster locks protect the files that it may still overwrite.

use super::LockServices;
use super::cluster_locks::ProtocolViolation;
use crate::file_locks::server::Violation;
use crate::file_locks::{ClientOp, Message};
use crate::format::wire::message::{
    FILE_LOCKS_MAX, FileLockList, FileLockRecord, HoldersRecord, ServerAnswer, ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Ino};
use crate::node::More;
use crate::server::ServerEvent;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::clients::members::Members;
use crate::server::log::Log;
use heapless::Vec;

/// The messages of one request.
pub(in crate::server) type Records = Vec<FileLockRecord, FILE_LOCKS_MAX>;

impl LockServices<'_> {
    /// Handles a client's file lock message, and returns the answer.
    pub(in crate::server) fn on_file_lock(
        &mut self,
        client: ClientId,
        message: &Message<ClientOp>,
        members: &mut Members<'_>,
        log: &mut Log<'_>,
    ) -> Result<FileLockRecord, ProtocolViolation> {
        let answer = self.files.handle(client, message);
        if answer == Err(Violation::NoRoom) {
            log.push(ServerEvent::FileLocksOverflow(client));
        }
        let answer = answer.map_err(|_| ProtocolViolation)?;
        if message.what == ClientOp::Reported
            && let Some(member) = members.find(client)
        {
            member.owes_file_locks = false;
        }
        Ok(answer.emit())
    }

    /// Whether this is a request that does not wait, and no client that responds is in its way.
    pub(in crate::server) fn is_blocked_only_by_silent(
        &self,
        client: ClientId,
        message: &Message<ClientOp>,
        clients: &Clients<'_>,
    ) -> bool {
        let holders = || self.files.conflicting_clients(client, &message.lock);
        matches!(message.what, ClientOp::Try | ClientOp::Test)
            && holders().all(|holder| is_silent(holder, clients))
    }

    /// Returns a silent client that is in the way of this request. The caller must evict it.
    pub(in crate::server) fn take_silent_holder(
        &mut self,
        client: ClientId,
        message: &Message<ClientOp>,
        clients: &Clients<'_>,
    ) -> Option<ClientId> {
        let holder = self
            .files
            .conflicting_clients(client, &message.lock)
            .find(|holder| is_silent(*holder, clients))?;
        self.files.expect_departure(holder);
        Some(holder)
    }

    /// Answers with the holders and waiters of a file's locks; `Busy` during recovery.
    pub(in crate::server) fn report_holders(
        &mut self,
        asked: Asked,
        query: &HoldersRecord,
        clients: &mut Clients<'_>,
    ) {
        let (locks, ino) = (&mut self.files, Ino(query.ino.get()));
        if locks.is_recovering() {
            return clients.answer(asked, Err(ErrorCode::Busy));
        }
        locks.recall_inode(ino);
        let skip = usize::try_from(query.skip.get()).unwrap_or(usize::MAX);
        let holders = locks.holders(ino, skip).take(FILE_LOCKS_MAX);
        let records: Records = holders.map(|holder| holder.emit()).collect();
        let list = FileLockList::new(&records).expect("the server built this list");
        clients.answer(asked, Ok(ServerAnswer::Holders(list)));
    }

    /// Decides pending requests and notifies their clients.
    pub(in crate::server) fn step_file_locks(&mut self, clients: &mut Clients<'_>) -> More {
        let locks = &mut self.files;
        let owes = clients.members.all().iter().any(|member| member.owes_file_locks);
        if locks.is_recovering() && !owes {
            locks.recovered();
        }
        let more = locks.step();
        if locks.has_messages() {
            self.send_file_locks(clients);
        }
        more
    }

    fn send_file_locks(&mut self, clients: &mut Clients<'_>) {
        for at in 0..clients.members.all().len() {
            let client = clients.members.all()[at].client;
            let Some(session) = clients.sessions.find(client) else { continue };
            if clients.sessions.can_request(session, Kind::FileLockNotify).is_err() {
                continue;
            }
            let mut outgoing = Records::new();
            while !outgoing.is_full()
                && let Some(message) = self.files.poll_message(client)
            {
                let _ = outgoing.push(message.emit());
            }
            if let Ok(outgoing) = FileLockList::new(&outgoing) {
                let sent =
                    clients.sessions.request(session, &ServerRequest::FileLockNotify(outgoing));
                assert!(sent.is_ok(), "the window was checked");
            }
        }
    }
}

/// Whether this is a courtesy client without a connection.
fn is_silent(client: ClientId, clients: &Clients<'_>) -> bool {
    clients.members.all().iter().any(|member| member.client == client && member.is_courtesy())
        && !clients.is_connected(client)
}
