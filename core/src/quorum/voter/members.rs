//! Changes of the set of voters while the volume is in use, and the voter's own address.
//!
//! There are no majorities: every valid quorum block counts. The set decides which slots may claim,
//! and whose *unreadable* block stops elections and commits. The danger is a leader that ignores
//! the unreadable block of a voter that is claiming.
//!
//! # Invariants
//!
//! 1. A slot is added only while it is seen to write, and removed only while it is blank or
//!    stopped. A leader therefore never removes itself.
//! 2. A commit is confirmed by a scan that has read the last confirmed set and the commit's own.
//! 3. A change begins only when the leader's block durably shows the last one.
//! 4. A voter claims only if the newest *confirmed* set has its slot. A root is no authority for
//!    that: it may be a deposed leader's.
//! 5. Before its first commit, a leader checks that the root's set has its slot, and that the scan
//!    which elected it read all of that set. Otherwise it resigns.
//!
//! By 4, a new voter claims only after its addition is confirmed. A rival that claims later loads a
//! root that names it, and by 5 has read its block. A rival that claimed earlier is seen by it. A
//! voter that starts during its removal is either seen by the scan that confirms the removal (2),
//! or loads the root that removes it (5). By 1 and 3, each set shares a voter with the next, whose
//! block leads to it; so a voter that has missed any number of changes finds the newest.

use super::{Phase, Slots, Voter, Writes};
use crate::format::Term;
use crate::format::address::Address;
use crate::format::quorum::{Slot, State};
use crate::format::wire::message::Reason;
use crate::mutant;
use crate::quorum::scan::SlotView;
use outrider_hal::Instant;

/// Leases for which a follower heeds the set of a root that no leader has confirmed. The root may
/// have been lost or outranked.
const ROOT_LEASES: u32 = 30;

/// What a voter knows about the set of voters, besides the confirmed one.
#[derive(Debug)]
pub(super) struct Membership {
    /// The newest root that the owner has loaded or written.
    root: Option<RootVoters>,
    /// The slots that the last electing scan has read.
    pub(super) electors: Slots,
    /// The slots that claimed or led when they were last read.
    active: Slots,
    /// The first write that has the confirmed set.
    published_by: Writes,
    pub(super) address: Option<Address>,
}

#[derive(Debug, Clone, Copy)]
struct RootVoters {
    term: Term,
    voters: Slots,
    at: Instant,
}

impl Membership {
    pub(super) const NEW: Membership = Membership {
        root: None,
        electors: Slots::NONE,
        active: Slots::NONE,
        published_by: Writes(0),
        address: None,
    };
}

impl Voter<'_> {
    /// The newest confirmed set of voters that this one knows.
    #[must_use]
    pub fn voters(&self) -> Slots {
        self.config.voters
    }

    /// Whether this voter's slot is in the set, as far as it knows. If not, it only writes its
    /// block.
    #[must_use]
    pub fn is_member(&self) -> bool {
        let slot = self.config.slot;
        let is_added = self.config.voters.contains(slot);
        mutant!(ClaimBeforeConfirmed => let is_added = true);
        is_added && self.membership.root.is_none_or(|root| root.voters.contains(slot))
    }

    /// Sets the address that the voter publishes.
    pub fn set_address(&mut self, address: Address) {
        self.membership.address = Some(address);
    }

    /// Reports the voters of the newest root, which the leader of `term` wrote. Returns true if
    /// they do not allow this voter to lead. The owner must then end its term without a commit.
    pub fn check_root_voters(&mut self, now: Instant, term: Term, voters: Slots) -> bool {
        mutant!(RootSetUnchecked => return false);
        self.set_root(Some(RootVoters { term, voters, at: now }));
        let electors = self.membership.electors;
        !voters.contains(self.config.slot) || voters.iter().any(|slot| !electors.contains(slot))
    }

    /// Reports the voters of the commit whose [check](Self::check_claims) follows.
    pub fn committing(&mut self, now: Instant, voters: Slots) {
        if let Phase::Leading(leader) = &self.phase {
            self.set_root(Some(RootVoters { term: leader.term, voters, at: now }));
        }
    }

    /// The reason why the leader cannot add this slot, or remove it if it is in the set.
    /// `earlier_seq` is that of the slot's block in a scan after the change was requested.
    #[must_use]
    pub fn change_obstacle(&self, slot: Slot, earlier_seq: u64) -> Option<Reason> {
        let is_published = self.has_written(self.membership.published_by);
        mutant!(TwoChangesAtOnce => let is_published = true);
        if !is_published {
            return Some(Reason::NO_ANSWER);
        }
        let is_removal = self.config.voters.contains(slot);
        let is_quiet = self.scan.is_quiet(slot, &self.config.timing);
        let unstopped = match self.scan.view(slot) {
            SlotView::Blank => None,
            SlotView::Valid(record) => Some(record).filter(|record| record.state != State::Stopped),
            SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_) => {
                return Some(Reason::IO);
            }
        };
        mutant!(RemovedWhileRunning if is_removal => return None);
        match (is_removal, unstopped) {
            (true, None) => None,
            (true, Some(_)) => Some(if is_quiet { Reason::NOT_STOPPED } else { Reason::RUNNING }),
            (false, Some(record)) if !is_quiet => {
                (record.seq == earlier_seq).then_some(Reason::NO_ANSWER)
            }
            (false, _) => Some(Reason::NOT_RUNNING),
        }
    }

    /// Whether a slot that may hold a leader has unknown contents.
    #[must_use]
    pub fn has_unknown_leader(&self) -> bool {
        let mut slots = self.required().iter().chain(self.membership.active.iter());
        slots.any(|slot| !self.scan.view(slot).is_known())
    }

    /// The slots that a scan must have read before the voter claims, leads or confirms a commit.
    pub(super) fn required(&self) -> Slots {
        let Some(root) = self.membership.root else { return self.config.voters };
        mutant!(ConfirmByNewSetOnly => return root.voters);
        Slots::from_mask(self.config.voters.mask() | root.voters.mask())
    }

    /// Adopts the set of newer confirmed settings.
    pub(super) fn adopt_voters(&mut self, voters: Slots) {
        if voters != self.config.voters {
            self.config.voters = voters;
            self.membership.published_by = Writes(self.writes + 1);
            self.set_root(self.membership.root);
        }
    }

    fn set_root(&mut self, root: Option<RootVoters>) {
        self.membership.root = root;
        self.scan.set_awaited(self.required().with(self.config.slot));
    }

    /// Takes over what the last scan shows of the other voters.
    pub(super) fn record_members(&mut self) {
        for slot in Slot::ALL {
            let (view, active) = (self.scan.view(slot), &mut self.membership.active);
            match view.record() {
                Some(record) if record.state.is_active() => *active = active.with(slot),
                _ if view.is_known() => *active = active.without(slot),
                _ => {}
            }
        }
        let timeout = self.config.timing.lease() * ROOT_LEASES;
        let is_outdated = |root: RootVoters| {
            root.term < self.confirmed.0 || root.at.plus(timeout) <= self.scan.began()
        };
        if self.leader_state().is_none() && self.membership.root.is_some_and(is_outdated) {
            self.set_root(None);
        }
    }
}
