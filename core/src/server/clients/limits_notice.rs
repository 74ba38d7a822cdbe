//! Passes on a client's announcement of new quota limits, so that all clients read them at once.
//!
//! Nothing depends on a notice: a client that misses one finds the limits under the root of its
//! next lease renewal.

use super::Clients;
use super::members::Member;
use crate::format::wire::Kind;
use crate::format::wire::message::{ServerAnswer, ServerRequest};
use crate::server::asked::Asked;
use crate::server::commits::Commits;

impl Clients<'_> {
    /// Makes a notice due for every client that has a shard, if the limits are `new`. The answer is
    /// the number of connected clients that have yet to acknowledge one.
    pub(in crate::server) fn on_announce_limits(&mut self, asked: Asked, is_new: bool) {
        let writes = |member: &Member| member.shard != 0 && member.is_mounted();
        let mut waiting = 0;
        for member in self.members.all_mut().iter_mut().filter(|it| writes(it)) {
            member.is_limits_notice_due |= is_new;
            let session = self.sessions.find(member.client).filter(|it| self.sessions.is_up(*it));
            let is_unanswered = |it| self.sessions.can_request(it, Kind::LimitsChanged).is_err();
            waiting += u64::from(
                session.is_some_and(|it| member.is_limits_notice_due || is_unanswered(it)),
            );
        }
        self.answer(asked, Ok(ServerAnswer::AnnounceLimits(waiting)));
    }

    /// Sends the notices that are due.
    pub(in crate::server) fn send_limits_notices(&mut self, commits: &Commits) {
        let notice = ServerRequest::LimitsChanged(commits.root());
        for member in self.members.all_mut() {
            if member.is_limits_notice_due
                && member.is_mounted()
                && let Some(session) = self.sessions.find(member.client)
            {
                member.is_limits_notice_due = self.sessions.request(session, &notice).is_err();
            }
        }
    }
}
