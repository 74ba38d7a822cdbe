//! File locks as the server node sees to them: messages between the sessions and the lock table.
//!
//! # Invariants
//!
//! * Nothing is decided before each client that was mounted when the term began has said what its
//!   programs hold, or is known to hold nothing: it speaks no file locks, has left, or its eviction
//!   is durable.
//! * What an evicted client's programs held is free when the eviction is durable, as its cluster
//!   locks are. What they may still write in place stays locked by those.

use super::cluster_locks::Breach;
use crate::file_locks::server::Violation;
use crate::file_locks::{Ask, Message};
use crate::format::wire::message::{
    FILE_LOCKS_MAX, FileLockList, FileLockRecord, HoldersRecord, Outcome, ServerAnswer,
    ServerRequest,
};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, Ino};
use crate::net::{SessionId, Ticket};
use crate::node::More;
use crate::server::clients::members::Standing;
use crate::server::{Server, ServerEvent};
use heapless::Vec;

/// Messages of one request.
pub(in crate::server) type Records = Vec<FileLockRecord, FILE_LOCKS_MAX>;

impl Server<'_> {
    /// All records have been read: who is mounted may hold something.
    pub(in crate::server) fn start_file_locks(&mut self) {
        for member in self.office.members.all_mut() {
            member.owes_file_locks = member.standing == Standing::Mounted;
        }
    }

    /// A client's messages were taken.
    pub(in crate::server) fn on_file_locks(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        client: ClientId,
        asked: &Records,
    ) -> Result<(), Breach> {
        let mut told = Records::new();
        for record in asked {
            let message = Message::parse(record).map_err(|_| Breach)?;
            let answer = self.office.file_locks.handle(client, &message);
            if answer == Err(Violation::NoRoom) {
                self.events.push(ServerEvent::FileLocksOverflow(client));
            }
            let answer = answer.map_err(|_| Breach)?;
            if message.what == Ask::Reported {
                self.owes_no_file_locks(client);
            }
            told.push(answer.emit()).map_err(|_| Breach)?;
        }
        let told = FileLockList::new(&told).map_err(|_| Breach)?;
        // The session is there: its message was just taken.
        let _ =
            self.sessions.answer(session, ticket, &Outcome::Done(ServerAnswer::FileLocks(told)));
        Ok(())
    }

    /// Answers who has locked a file, and who waits; `Busy` until all mounts have said.
    pub(in crate::server) fn report_holders(
        &mut self,
        session: SessionId,
        ticket: Ticket,
        asked: &HoldersRecord,
    ) {
        let (locks, ino) = (&mut self.office.file_locks, Ino(asked.ino.get()));
        if locks.is_recovering() {
            let _ = self.sessions.answer(session, ticket, &Outcome::Failed(ErrorCode::Busy, None));
            return;
        }
        locks.inquire(ino);
        let skip = usize::try_from(asked.skip.get()).unwrap_or(usize::MAX);
        let holders = locks.holders(ino, skip).take(FILE_LOCKS_MAX);
        let records: Records = holders.map(|holder| holder.emit()).collect();
        let list = FileLockList::new(&records).expect("its end is said");
        let _ = self.sessions.answer(session, ticket, &Outcome::Done(ServerAnswer::Holders(list)));
    }

    /// It is known what a client's programs hold.
    pub(in crate::server) fn owes_no_file_locks(&mut self, client: ClientId) {
        if let Some(member) = self.office.members.find(client) {
            member.owes_file_locks = false;
        }
    }

    /// A client has gone for good, and what its programs held.
    pub(in crate::server) fn free_file_locks(&mut self, client: ClientId) {
        self.owes_no_file_locks(client);
        self.office.file_locks.forget(client);
    }

    /// Decides what could not be decided before, and tells clients what follows.
    pub(in crate::server) fn step_file_locks(&mut self) -> More {
        let locks = &mut self.office.file_locks;
        let owes = self.office.members.all().iter().any(|member| member.owes_file_locks);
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
        for at in 0..self.office.members.all().len() {
            let client = self.office.members.all()[at].client;
            let Some(session) = self.sessions.find(client) else { continue };
            if self.sessions.can_request(session, Kind::FileLockTell).is_err() {
                continue;
            }
            let mut told = Records::new();
            while !told.is_full()
                && let Some(message) = self.office.file_locks.poll_message(client)
            {
                let _ = told.push(message.emit());
            }
            if let Ok(told) = FileLockList::new(&told) {
                let sent = self.sessions.request(session, &ServerRequest::FileLockTell(told));
                assert!(sent.is_ok(), "there was room");
            }
        }
    }
}
