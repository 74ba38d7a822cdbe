//! File locks: passes messages between the sessions and the file lock table.
//!
//! # Invariants
//!
//! * No request is decided until every client that was mounted at the start of the term has
//!   reported its programs' locks, or is known to hold none: it lacks the feature, has left, or is
//!   durably evicted (`owes_file_locks` is false for all).
//! * An evicted client's file locks are released when the eviction is durable, like its cluster
//!   locks. Its retained cluster locks protect the files that it may still overwrite.

use super::cluster_locks::ProtocolViolation;
use crate::file_locks::server::Violation;
use crate::file_locks::{ClientOp, Message};
use crate::format::wire::message::{
    EvictionCause, FILE_LOCKS_MAX, FileLockList, FileLockRecord, HoldersRecord, ServerAnswer,
    ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Ino};
use crate::node::More;
use crate::server::clients::Asked;
use crate::server::clients::members::MemberState;
use crate::server::{Server, ServerEvent};
use heapless::Vec;

/// The messages of one request.
pub(in crate::server) type Records = Vec<FileLockRecord, FILE_LOCKS_MAX>;

impl Server<'_> {
    /// Begins recovery after all client records have been loaded: any mounted client may hold
    /// locks.
    pub(in crate::server) fn start_file_locks(&mut self) {
        for member in self.clients.members.all_mut() {
            member.owes_file_locks = member.state == MemberState::Mounted;
        }
    }

    /// Handles a client's batch of file lock messages.
    pub(in crate::server) fn on_file_locks(
        &mut self,
        asked: Asked,
        client: ClientId,
        records: &Records,
    ) -> Result<(), ProtocolViolation> {
        let mut outgoing = Records::new();
        for record in records {
            let message = Message::parse(record).map_err(|_| ProtocolViolation)?;
            self.evict_silent_holders(client, &message);
            let answer = self.locks.files.handle(client, &message);
            if answer == Err(Violation::NoRoom) {
                self.log.push(ServerEvent::FileLocksOverflow(client));
            }
            let answer = answer.map_err(|_| ProtocolViolation)?;
            if message.what == ClientOp::Reported {
                self.owes_no_file_locks(client);
            }
            outgoing.push(answer.emit()).map_err(|_| ProtocolViolation)?;
        }
        let outgoing = FileLockList::new(&outgoing).map_err(|_| ProtocolViolation)?;
        self.clients.answer(asked, Ok(ServerAnswer::FileLocks(outgoing)));
        Ok(())
    }

    /// Evicts the courtesy clients for whose locks alone a request would be refused. The request
    /// then waits for their eviction.
    fn evict_silent_holders(&mut self, client: ClientId, message: &Message<ClientOp>) {
        let is_courtesy = |server: &Self, holder: ClientId| {
            let mut members = server.clients.members.all().iter();
            members.any(|member| member.client == holder && member.is_courtesy)
                && !server.clients.is_connected(holder)
        };
        let holders = || self.locks.files.conflicting_clients(client, &message.lock);
        if !matches!(message.what, ClientOp::Try | ClientOp::Test)
            || !holders().all(|holder| is_courtesy(self, holder))
        {
            return;
        }
        loop {
            let mut holders = self.locks.files.conflicting_clients(client, &message.lock);
            let Some(holder) = holders.find(|holder| is_courtesy(self, *holder)) else { return };
            drop(holders);
            self.evict_for(holder, EvictionCause::FileLock);
            self.locks.files.expect_departure(holder);
        }
    }

    /// Answers with the holders and waiters of a file's locks; `Busy` during recovery.
    pub(in crate::server) fn report_holders(&mut self, asked: Asked, query: &HoldersRecord) {
        let (locks, ino) = (&mut self.locks.files, Ino(query.ino.get()));
        if locks.is_recovering() {
            return self.clients.answer(asked, Err(ErrorCode::Busy));
        }
        locks.recall_inode(ino);
        let skip = usize::try_from(query.skip.get()).unwrap_or(usize::MAX);
        let holders = locks.holders(ino, skip).take(FILE_LOCKS_MAX);
        let records: Records = holders.map(|holder| holder.emit()).collect();
        let list = FileLockList::new(&records).expect("the server built this list");
        self.clients.answer(asked, Ok(ServerAnswer::Holders(list)));
    }

    /// Marks a client's file locks as recovered.
    pub(super) fn owes_no_file_locks(&mut self, client: ClientId) {
        if let Some(member) = self.clients.members.find(client) {
            member.owes_file_locks = false;
        }
    }

    /// Decides pending requests and notifies their clients.
    pub(in crate::server) fn step_file_locks(&mut self) -> More {
        let locks = &mut self.locks.files;
        let owes = self.clients.members.all().iter().any(|member| member.owes_file_locks);
        if locks.is_recovering() && !owes {
            locks.recovered();
        }
        let more = locks.step();
        if locks.has_messages() {
            self.send_file_locks();
        }
        more
    }

    fn send_file_locks(&mut self) {
        for at in 0..self.clients.members.all().len() {
            let client = self.clients.members.all()[at].client;
            let Some(session) = self.clients.sessions.find(client) else { continue };
            if self.clients.sessions.can_request(session, Kind::FileLockNotify).is_err() {
                continue;
            }
            let mut outgoing = Records::new();
            while !outgoing.is_full()
                && let Some(message) = self.locks.files.poll_message(client)
            {
                let _ = outgoing.push(message.emit());
            }
            if let Ok(outgoing) = FileLockList::new(&outgoing) {
                let sent = self
                    .clients
                    .sessions
                    .request(session, &ServerRequest::FileLockNotify(outgoing));
                assert!(sent.is_ok(), "the window was checked");
            }
        }
    }
}
