//! The state of the server's own network link, and the handover of a leader whose link is down.
//!
//! A leader cannot tell from silence which side of a partition has failed. If the platform reports
//! that its own link is down, the fault is its own, and the other hosts can probably still reach
//! each other. It then sets the `leaving` flag of its quorum block, without releasing its slot:
//!
//! * A standby sets it at once, so that no other server takes it for a successor.
//! * A leader sets it when a client has fallen silent. It ends its term if a later scan shows a
//!   successor. Two servers whose links are both down therefore do not hand over to each other.
//! * Either publishes that no mount reaches it, while any mount reaches a successor, and briefly
//!   after a handover. So its local mounts do not win the term back.
//!
//! # Invariants
//!
//! * The link state only makes a leader resign and changes a count that can make another resign.
//!   Both are safe at any time, so wrong or missing reports cost availability at most.
//! * A server hands over at most once while its link stays down. If it is elected again, no other
//!   server could serve more mounts.

use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::clients::members::MemberState;
use crate::server::events::ServerEvent;
use outrider_hal::Instant;

/// The state of the link that carries the server's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    /// Up, or unknown.
    Up,
    Down,
    /// Down, and the server has ended a term because of that, at this time.
    HandedOver(Instant),
}

impl Server<'_> {
    /// Reports whether the network link that carries the server's address is up. A platform that
    /// cannot tell never calls this.
    pub fn set_link(&mut self, is_up: bool) {
        if is_up == self.is_link_down() {
            self.net.link = if is_up { Link::Up } else { Link::Down };
            self.events.push(if is_up { ServerEvent::LinkUp } else { ServerEvent::LinkDown });
        }
    }

    pub(in crate::server) fn is_link_down(&self) -> bool {
        self.net.link != Link::Up
    }

    /// The number of mounts to publish, if `mounts` reach this server.
    pub(super) fn mounts_to_publish(&self, now: Instant, mounts: usize) -> u32 {
        // The other mounts need time to notice, and to turn to the successor.
        let is_recent = |at| now.since(at) < self.config.net.idle_timeout;
        let is_early = matches!(self.net.link, Link::HandedOver(at) if is_recent(at));
        let defers = self.is_link_down() && !is_active(Mutant::LinkDownMountsCount);
        match defers && (is_early || self.voter.has_reached_successor()) {
            true => 0,
            false => u32::try_from(mounts).unwrap_or(u32::MAX),
        }
    }

    /// Hands the term over if the link is down and a client is silent.
    pub(in crate::server) fn step_link(&mut self, now: Instant) {
        if self.net.is_leaving || self.is_stopping {
            // `step_leaving` sets the flag, and stops the server once it has a successor.
            return;
        }
        let hands_over = self.net.link == Link::Down
            && self.has_silent_client(now)
            && !is_active(Mutant::LinkDownLeaderStays);
        let is_unfit =
            self.is_link_down() && !self.is_in_term() && !is_active(Mutant::LinkDownSuccessor);
        self.voter.announce_leaving(hands_over || is_unfit);
        if hands_over && self.voter.has_scanned_since_leaving() && self.voter.has_successor() {
            self.net.link = Link::HandedOver(now);
            self.events.push(ServerEvent::HandingOver);
            self.end_term();
        }
    }

    /// Whether a mounted client has missed a keepalive.
    fn has_silent_client(&self, now: Instant) -> bool {
        let silence = self.config.net.keepalive * 3 / 2;
        let members = self.leader.clients.members.all().iter();
        members
            .filter(|member| member.state == MemberState::Mounted)
            .filter_map(|member| self.silent_since(member))
            .any(|since| now.since(since) >= silence)
    }
}
