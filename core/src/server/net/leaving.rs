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
//!   leader stops after the time that an uncontested election may take.

use crate::node::Next;
use crate::quorum::{Role, Voter};
use crate::server::Conditions;
use crate::server::clients::Clients;
use crate::server::config::ServerConfig;
use core::ops::ControlFlow;
use core::time::Duration;
use outrider_hal::Instant;

/// The progress of leaving.
#[derive(Debug)]
pub(in crate::server) struct Leaving {
    /// The time that an uncontested election may take.
    election: Duration,
    /// Once the server is asked to leave: the time at which it stops unless it leads.
    until: Option<Instant>,
}

impl Leaving {
    pub(in crate::server) fn new(config: &ServerConfig) -> Leaving {
        let election = Duration::from_millis(config.quorum.failover_ms().into()) * 4;
        Leaving { election, until: None }
    }

    pub(in crate::server) fn begin(&mut self, now: Instant) {
        self.until.get_or_insert(now.plus(self.election));
    }

    pub(in crate::server) fn has_begun(&self) -> bool {
        self.until.is_some()
    }

    /// Advances the process of leaving. Breaks if the server must stop.
    pub(in crate::server) fn step(
        &mut self,
        now: Instant,
        server: Conditions,
        clients: &Clients<'_>,
        voter: &mut Voter<'_>,
    ) -> ControlFlow<(), Next> {
        let Some(until) = self.until.as_mut().filter(|_| !server.is_stopping) else {
            return ControlFlow::Continue(Next::Idle);
        };
        let is_useless = if server.is_serving {
            // The timeout restarts for as long as the server leads.
            *until = now.plus(self.election);
            !has_mounts(clients)
        } else {
            voter.role() == Role::Starting || *until <= now
        };
        // A server that stays withdraws its announcement, so that others can stop.
        voter.announce_leaving(!is_needed(server, clients, voter));
        let is_replaced = voter.has_scanned_since_leaving() && voter.has_successor();
        match is_useless || is_replaced {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(Next::At(*until)),
        }
    }
}

/// Whether the server is the leader, has clients, and has no successor.
pub(in crate::server) fn is_needed(
    server: Conditions,
    clients: &Clients<'_>,
    voter: &Voter<'_>,
) -> bool {
    server.is_serving && has_mounts(clients) && !voter.has_successor()
}

/// Whether any client is still a member, or still connected.
fn has_mounts(clients: &Clients<'_>) -> bool {
    clients.members.all().iter().any(|member| !member.is_evicting_or_evicted())
        || clients.connected() > 0
}
