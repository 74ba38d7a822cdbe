//! The leader's notices of the settings to the mounts.
//!
//! # Invariants
//!
//! * A notice is the first message of each session.
//! * A client has at most one unanswered notice. It gets the newest after it has answered.

use super::SettingsState;
use crate::format::super_block::Super;
use crate::format::wire::message::{ServerRequest, SettingsNotice};
use crate::server::clients::Clients;
use crate::server::clients::members::Members;
use outrider_hal::StreamId;

impl SettingsState<'_> {
    /// Whether the client that greets on this connection lacks the encryption that the volume
    /// requires, or is about to.
    pub(in crate::server) fn lacks_encryption(
        &self,
        stream: StreamId,
        clients: &Clients<'_>,
    ) -> bool {
        let sessions = &clients.sessions;
        let accepted = self.change.filter(|change| change.stage != super::Stage::Asking);
        let will_require = accepted.is_some_and(|change| change.proposed.requires_encryption());
        (will_require && sessions.greets_unencrypted(stream))
            || sessions.check_encryption(stream).is_err()
    }

    /// Whether a mount has yet to answer the current one.
    pub(super) fn has_unanswered_notice(&self, members: &Members<'_>) -> bool {
        let mounts = members.all().iter().filter(|member| member.is_mounted());
        let mut notices = mounts.map(|member| &member.notices);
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
                && let Some(session) = clients.sessions.find(member.client)
                && clients.sessions.request(session, &request).is_ok()
            {
                (notices.sent, notices.answer) = (version, None);
            }
        }
    }
}
