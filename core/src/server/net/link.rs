//! The state of the server's own network link, and the resignation of a leader without one.
//!
//! A leader cannot tell from silence which side of a partition has failed. If the platform reports
//! that its own link is down, the fault is its own, and the other hosts can probably still reach
//! each other. It then sets the `leaving` flag of its quorum block, without releasing its slot:
//!
//! * A standby sets it at once, so that no other server takes it for a successor.
//! * A leader sets it when a client has fallen silent. It ends its term if a later scan shows a
//!   successor. Two servers whose links are both down therefore do not give way to each other.
//! * Either publishes that no mount reaches it, while any mount reaches a successor, and briefly
//!   after it has given way. So its local mounts do not win the term back.
//!
//! # Invariants
//!
//! * The link state only makes a leader resign and changes a count that can make another resign.
//!   Both are safe at any time, so wrong or missing reports cost availability at most.
//! * A server gives way at most once while its link stays down. If it is elected again, no other
//!   server could serve more mounts.

use crate::mutant;
use crate::net::Timing;
use crate::quorum::Voter;
use crate::server::Conditions;
use crate::server::clients::Clients;
use crate::server::events::ServerEvent;
use crate::server::log::Log;
use outrider_hal::Instant;

/// The state of the link that carries the server's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Up, or unknown.
    Up,
    Down,
    /// Down, and the server has ended a term because of that, at this time.
    GaveWay(Instant),
}

/// The server's own link. See the module.
#[derive(Debug)]
pub(in crate::server) struct Link {
    state: State,
    timing: Timing,
}

impl Link {
    pub(in crate::server) fn new(timing: Timing) -> Link {
        Link { state: State::Up, timing }
    }

    /// Handles the platform's report.
    pub(in crate::server) fn on_reported(&mut self, is_up: bool, log: &mut Log<'_>) {
        if is_up == self.is_down() {
            self.state = if is_up { State::Up } else { State::Down };
            log.push(if is_up { ServerEvent::LinkUp } else { ServerEvent::LinkDown });
        }
    }

    pub(in crate::server) fn is_down(&self) -> bool {
        self.state != State::Up
    }

    /// The number of mounts to publish, if `mounts` reach this server.
    pub(in crate::server) fn mounts_to_publish(
        &self,
        now: Instant,
        mounts: usize,
        voter: &Voter<'_>,
    ) -> u32 {
        // The other mounts need time to notice, and to turn to the successor.
        let is_recent = |at| now.since(at) < self.timing.idle_timeout;
        let is_early = matches!(self.state, State::GaveWay(at) if is_recent(at));
        let defers = self.is_down();
        mutant!(LinkDownMountsCount => let defers = false);
        match defers && (is_early || voter.has_reached_successor()) {
            true => 0,
            false => u32::try_from(mounts).unwrap_or(u32::MAX),
        }
    }

    /// Returns whether the term must end, because the link is down and a client is silent.
    pub(in crate::server) fn step(
        &mut self,
        now: Instant,
        server: Conditions,
        clients: &Clients<'_>,
        voter: &mut Voter<'_>,
        log: &mut Log<'_>,
    ) -> bool {
        let gives_way = self.state == State::Down && self.has_silent_client(now, clients);
        mutant!(LinkDownLeaderStays => let gives_way = false);
        let is_unfit = self.is_down() && !server.is_in_term;
        mutant!(LinkDownSuccessor => let is_unfit = false);
        voter.announce_leaving(gives_way || is_unfit);
        let ends = gives_way && voter.has_scanned_since_leaving() && voter.has_successor();
        if ends {
            self.state = State::GaveWay(now);
            log.push(ServerEvent::GivingWay);
        }
        ends
    }

    /// Whether a mounted client has missed a keepalive.
    fn has_silent_client(&self, now: Instant, clients: &Clients<'_>) -> bool {
        let silence = self.timing.keepalive * 3 / 2;
        let members = clients.members.all().iter();
        members
            .filter(|member| member.is_mounted())
            .filter_map(|member| clients.silent_since(member))
            .any(|since| now.since(since) >= silence)
    }
}
