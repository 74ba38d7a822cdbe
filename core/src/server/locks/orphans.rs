//! The orphan query: one client asks which unlinked inodes are unused, and the leader asks all
//! other clients.
//!
//! ```text
//!   requester --Orphans--> server --InUse--> each other mounted client
//!     <-- inodes that no client uses --  <-- inodes that it uses
//! ```
//!
//! # Invariants
//!
//! * An inode is reported as unused only if lock recovery was complete when the query arrived, and
//!   every mounted client except the requester has since reported that it does not use the inode.
//!   An unlinked inode cannot gain users, so it stays unused.
//! * The query fails if a client cannot be asked, or disconnects before it answers; the requester
//!   retries later. At most one query is in progress.
//!
//! An evicted client is not asked: its open files have failed, or will.
//!
//! A paused leader that does not know of its successor may still answer. In that case all its
//! clients were paused too, since a client that has moved to the successor cannot be asked here. A
//! client that only the successor knows cannot be using the inode either: the requester saw it
//! unlinked in a root of this or an earlier leader, and an unlinked inode cannot be opened. The
//! requester's deletion needs a commit, which only the successor can make.

use super::LockServices;
use crate::arena::{Arena, ArenaFull};
use crate::format::wire::message::{InoSet, Inos, ServerAnswer, ServerRequest};
use crate::format::wire::{ErrorCode, Kind};
use crate::mutant;
use crate::net::{RequestId, SessionId};
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::clients::courtesy::Courtesy;
use crate::server::clients::members::{Member, MemberState};
use crate::store::Store;

/// The query in progress.
struct Query {
    asked: Asked,
    all: InoSet,
    used: InoSet,
}

/// The state of the orphan query.
pub(in crate::server) struct Orphans<'m> {
    query: Option<Query>,
    /// The requests whose answers are outstanding.
    asked: &'m mut [Option<(SessionId, RequestId)>],
}

impl<'m> Orphans<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
    ) -> Result<Orphans<'m>, ArenaFull> {
        Ok(Orphans { query: None, asked: arena.slice(clients, |_| None)? })
    }

    /// Clears the state at the end of a query or a term.
    pub(in crate::server) fn reset(&mut self) {
        self.query = None;
        self.asked.fill(None);
    }

    /// Handles a client's list of the inodes that it uses. `None` counts as all of them.
    pub(in crate::server) fn on_in_use(
        &mut self,
        session: SessionId,
        name: RequestId,
        used: Option<InoSet>,
    ) {
        let asked = self.asked.iter_mut().find(|asked| **asked == Some((session, name)));
        // Ignores a late answer to a query that has failed.
        let (Some(asked), Some(query)) = (asked, &mut self.query) else {
            return;
        };
        *asked = None;
        match used {
            Some(used) => query.used = query.used.union(used),
            None => query.used = query.all,
        }
    }

    /// Handles a client's query.
    pub(in crate::server) fn on_query(
        &mut self,
        asked: Asked,
        inos: Inos<'_>,
        store: &Store<'_>,
        locks: &LockServices<'_>,
        clients: &mut Clients<'_>,
        courtesy: &mut Courtesy,
    ) {
        let (session, _) = asked;
        let is_early = locks.cluster().is_recovering() || !can_ask_all(clients, session);
        // A silent client only delays deletions, which matters when space is short.
        if is_early && store.trees.free.free_blocks() < store.volume().blocks() / 10 {
            courtesy.on_space_needed();
        }
        mutant!(OrphansBeforeRecovery => let is_early = false);
        if self.query.is_some() || is_early {
            return clients.answer(asked, Err(ErrorCode::Busy));
        }
        for (at, entry) in self.asked[..clients.members.all().len()].iter_mut().enumerate() {
            let other = other(clients, at, session);
            *entry = other.map(|other| {
                let name = clients.sessions.request(other, &ServerRequest::InUse(inos));
                (other, name.expect("the window was checked"))
            });
        }
        let (all, used) = (inos.all(), InoSet::default());
        self.query = Some(Query { asked, all, used });
    }

    /// Answers the query once it is complete or has failed.
    pub(in crate::server) fn step(&mut self, clients: &mut Clients<'_>) {
        let Some(Query { asked, all, used }) = &self.query else {
            return;
        };
        let waiting = self.asked.iter().flatten();
        let (mut waits, mut fails) = (false, false);
        for (other, _) in waiting {
            waits = true;
            fails |= !clients.sessions.is_up(*other);
        }
        let answer = match (waits, fails) {
            (_, true) => Err(ErrorCode::Busy),
            (false, false) => Ok(ServerAnswer::Orphans(all.without(*used))),
            (true, false) => return,
        };
        clients.answer(*asked, answer);
        self.reset();
    }
}

/// The session of the member at index `at`, if it is mounted and not the requester.
fn other(clients: &Clients<'_>, at: usize, requester: SessionId) -> Option<SessionId> {
    let member = clients.members.all().get(at)?;
    let asked = member.is_mounted();
    clients.sessions.find(member.client).filter(|session| {
        mutant!(OrphansBeforeRecovery if !clients.sessions.is_up(*session) => return false);
        asked && *session != requester
    })
}

fn can_ask_all(clients: &Clients<'_>, requester: SessionId) -> bool {
    let can_ask = |member: &Member| match member.state {
        // The client is not mounted yet, or no longer.
        MemberState::Greeting | MemberState::Leaving(_) | MemberState::Evicted(_) => true,
        MemberState::Evicting(_) => false,
        MemberState::Mounted { .. } => {
            clients.sessions.find(member.client).is_some_and(|session| {
                let can_send = clients.sessions.can_request(session, Kind::InUse).is_ok();
                session == requester || clients.sessions.is_up(session) && can_send
            })
        }
    };
    clients.members.all().iter().all(can_ask)
}
