//! Graceful release of the slot once no client needs this server. An embedded server does this
//! after its own mount has left.
//!
//! ```text
//!            no clients, or a successor exists
//!   leave() ------------------------------------------------------------> stop()
//!      |                                                                    ^
//!      | leader with clients, and no successor         a successor appears  |
//!      +--------------------------------------> stays ----------------------+
//! ```
//!
//! A *successor* is another voter that writes heartbeats and is not leaving. A server announces in
//! its quorum block that it is leaving, waits until that is durable, and only then reads the other
//! voters' blocks. If several leave at once, the last to read sees that all others are leaving:
//!
//! * If it is the leader, it stays while it has clients. It withdraws its announcement so that the
//!   others can stop.
//! * If it is a standby, it waits until another server stays, or until all have stopped and it
//!   becomes the leader, which knows the clients.
//!
//! # Invariants
//!
//! * A leaving server stops only if it has no clients, or if a scan after its announcement shows a
//!   live voter that had not announced the same. That voter will see this announcement.
//! * A server that has not joined the election stops at once. A standby that does not become the
//!   leader stops after `Timer::Leave`.

use crate::quorum::Role;
use crate::server::Server;
use crate::server::timers::Timer;
use outrider_hal::Instant;

impl Server<'_> {
    /// Stops the server as soon as no client needs it; see [`is_over`](Self::is_over).
    pub fn leave(&mut self, now: Instant) {
        if !core::mem::replace(&mut self.net.is_leaving, true) {
            self.timers.set(now, Timer::Leave);
        }
    }

    /// Whether the server was asked to leave, but stays because its clients have no other server.
    #[must_use]
    pub fn stays(&self) -> bool {
        self.net.is_leaving && !self.is_stopping && self.is_needed()
    }

    /// Whether stopping would leave clients without a server: this one is the leader, has clients,
    /// and has no successor.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.serving().is_some() && self.has_mounts() && !self.voter.has_successor()
    }

    /// Whether any client is still a member, or still connected.
    fn has_mounts(&self) -> bool {
        self.leader.clients.members.all().iter().any(|member| !member.is_evicting_or_evicted())
            || self.connected() > 0
    }

    /// Advances the process of leaving.
    pub(in crate::server) fn step_leaving(&mut self, now: Instant) {
        if !self.net.is_leaving || self.is_stopping {
            return;
        }
        let serves = self.serving().is_some();
        let has_no_clients = serves && !self.has_mounts();
        let begun = !matches!(self.voter.role(), Role::Starting);
        let useless = !serves && (!begun || self.timers.is_due(now, Timer::Leave));
        if serves {
            // The timeout restarts for as long as the server leads.
            self.timers.set(now, Timer::Leave);
        }
        // A server that stays withdraws its announcement, so that others can stop.
        self.voter.announce_leaving(!self.is_needed());
        let replaced = self.voter.has_scanned_since_leaving() && self.voter.has_successor();
        if has_no_clients || useless || replaced {
            self.stop();
        }
    }
}
