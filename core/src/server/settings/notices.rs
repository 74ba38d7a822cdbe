//! The leader's notices of the settings to the mounts.
//!
//! # Invariants
//!
//! * On a volume whose settings can change, a notice is the first message of each session. Once
//!   they have changed, a client that does not understand it is not admitted.
//! * A client has at most one unanswered notice. It gets the newest after it has answered.

use super::SettingsState;
use crate::format::ClientId;
use crate::format::super_block::Super;
use crate::format::wire::Kind;
use crate::format::wire::message::{ServerRequest, SettingsNotice};
use crate::server::clients::Clients;
use crate::server::clients::members::Members;
use outrider_hal::StreamId;

impl SettingsState<'_> {
    /// Records whether the client that greets on this connection understands notices.
    pub(in crate::server) fn on_greeted(
        stream: StreamId,
        client: ClientId,
        clients: &mut Clients<'_>,
    ) {
        // A connection that has ended shows nothing.
        if let Some(knows) = clients.sessions.knows(stream, Kind::SettingsNotify)
            && let Some(member) = clients.members.find(client)
        {
            member.notices.on_greeted(knows);
        }
    }

    /// Whether the client that greets on this connection lacks a protocol feature that the volume
    /// requires, or is about to.
    pub(in crate::server) fn is_too_old(
        &self,
        stream: StreamId,
        volume: &Super,
        clients: &Clients<'_>,
    ) -> bool {
        let sessions = &clients.sessions;
        let accepted = self.change.filter(|it| it.stage != super::Stage::Asking);
        let needs_notices = volume.settings().sequence > 0 || accepted.is_some();
        let needs_encryption = accepted.is_some_and(|it| it.proposed.requires_encryption());
        (needs_notices && sessions.knows(stream, Kind::SettingsNotify) != Some(true))
            || (needs_encryption && sessions.greets_unencrypted(stream))
            || sessions.check_encryption(stream).is_err()
    }

    /// Whether a mount that understands notices has yet to answer the current one.
    pub(super) fn has_unanswered_notice(&self, members: &Members<'_>) -> bool {
        let mounts = members.all().iter().filter(|member| member.is_mounted());
        let mut notices = mounts.map(|member| &member.notices).filter(|it| !it.is_too_old);
        self.notice != 0 && notices.any(|it| it.answer_to(self.notice).is_none())
    }

    /// Sends the current notice to each client that lacks it and can take it.
    pub(in crate::server) fn send_notices(&mut self, volume: &Super, clients: &mut Clients<'_>) {
        let version = self.notice;
        if version == 0 {
            return;
        }
        let (current, proposed) = (*volume.settings(), self.proposed());
        let request = ServerRequest::SettingsNotify(SettingsNotice { current, proposed });
        for member in clients.members.all_mut().iter_mut().filter(|member| member.is_mounted()) {
            let notices = &mut member.notices;
            if notices.sent != version
                && !notices.is_too_old
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &request).is_ok()
            {
                (notices.sent, notices.answer) = (version, None);
            }
        }
    }
}
