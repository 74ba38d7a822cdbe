//! Machines of one name: copies of a virtual machine that were made with its id.
//!
//! # Invariants
//!
//! * Who comes from another boot of a client's machine proves that client gone, unless it is still
//!   heard a recovery window later. Then there are two machines: the client's record is left
//!   without one, so that no boot proves anything of it, to this leader or a later one.
//!
//! What this module deliberately doesn't know: how a machine gets its name.

use super::members::{Member, Standing};
use crate::format::ClientId;
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::events::ServerEvent;
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// A client is on record: those of other boots of its machine should be gone.
    pub(in crate::server) fn on_booted(&mut self, now: Instant, client: ClientId) {
        let Some(later) = self.office.members.find(client).map(|later| *later) else { return };
        for member in self.office.members.all_mut() {
            if later.proves_gone(member) {
                member.rebooted_at = Some(now);
            }
        }
    }

    /// Whether a client is heard although its machine has booted since.
    pub(in crate::server) fn has_namesake(&self, member: &Member) -> bool {
        let Some(rebooted_at) = member.rebooted_at else { return false };
        let session = self.sessions.find(member.client);
        let heard = session.and_then(|session| self.sessions.heard(session));
        let late = self.timers.after(rebooted_at, Timer::Silence);
        member.standing == Standing::Mounted
            && heard.is_some_and(|heard| heard > late)
            && !is_active(Mutant::NamesakeProvesGone)
    }

    /// It is durable that a client's machine has no name.
    pub(in crate::server) fn on_unnamed(&mut self, client: ClientId) {
        let Some(member) = self.office.members.find(client) else { return };
        let machine = core::mem::take(&mut member.machine);
        member.rebooted_at = None;
        let mut others = self.office.members.all().iter();
        let other = others.rfind(|other| other.machine.has_rebooted(&machine));
        if let Some(other) = other {
            self.events.push(ServerEvent::Namesakes(client, other.client));
        }
    }
}
