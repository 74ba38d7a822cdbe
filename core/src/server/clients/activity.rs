//! The relay of activity reports, from a mount to an admin connection.
//!
//! # Invariants
//!
//! * The leader stores no report, and asks a mount only when it is asked itself.
//! * A mount has at most one such request to answer, and `activity_waiter` gets that answer. If
//!   none comes, the admin program times out.

use super::Clients;
use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Activity, ActivityQuery, ServerAnswer, ServerRequest};
use crate::server::asked::Asked;

impl Clients<'_> {
    /// Passes a query on to its mount.
    pub(in crate::server) fn on_activity_query(&mut self, asked: Asked, query: ActivityQuery) {
        if let Err(error) = self.request_activity(asked, query) {
            self.answer(asked, Err(error));
        }
    }

    fn request_activity(&mut self, asked: Asked, query: ActivityQuery) -> Result<(), ErrorCode> {
        let client = ClientId(query.client.get());
        let member = self.members.find(client).filter(|it| it.is_mounted());
        let session = self.sessions.find(client).filter(|it| self.sessions.is_up(*it));
        let (member, session) = member.zip(session).ok_or(ErrorCode::NotFound)?;
        let request = ServerRequest::ReportActivity(query);
        self.sessions.request(session, &request).map_err(|_| ErrorCode::Busy)?;
        member.activity_waiter = Some(asked);
        Ok(())
    }

    /// Passes a mount's report back, or its refusal.
    pub(in crate::server) fn on_activity(&mut self, from: ClientId, report: Option<Activity<'_>>) {
        if let Some(asked) = self.members.find(from).and_then(|it| it.activity_waiter.take()) {
            self.answer(asked, report.map(ServerAnswer::GetActivity).ok_or(ErrorCode::Busy));
        }
    }
}
