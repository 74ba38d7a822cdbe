//! The server's part in a change of the set of voters. The voter has the rules.
//!
//! # Invariants
//!
//! * A change adds or removes one slot, and changes no other setting.
//! * No mount is asked: mounts find the servers in the quorum blocks.

use crate::format::layout::QUORUM_BLKNO;
use crate::format::quorum::Slot;
use crate::format::settings::Settings;
use crate::format::wire::message::Reason;
use crate::quorum::{Role, Slots};
use crate::server::Server;
use crate::server::events::ServerEvent;

/// Whether `new` has the same voters as `old`, or differs from it in one slot only.
pub(super) fn is_valid_step(old: &Settings, new: &Settings) -> bool {
    let is_only_change = Settings { voters: old.voters, ..*new }.has_same_values(old);
    old.voters == new.voters || (old.voters ^ new.voters).is_power_of_two() && is_only_change
}

impl Server<'_> {
    /// The slot that the proposal adds or removes.
    pub(super) fn changed_slot(&self, proposed: &Settings) -> Option<Slot> {
        Slots::from_mask(self.config.volume.settings().voters ^ proposed.voters).iter().next()
    }

    /// The reason why this slot cannot be added or removed now, and its detail.
    pub(super) fn slot_obstacle(&self, slot: Slot) -> Option<(Reason, u64)> {
        let reason = match self.leader.settings.change.and_then(|change| change.first_seqs) {
            Some(seqs) => self.voter.change_obstacle(slot, seqs[slot.index()])?,
            None => Reason::NO_ANSWER,
        };
        Some((reason, slot.blkno(QUORUM_BLKNO).0))
    }

    /// The voters according to the newest durable root.
    pub(in crate::server) fn root_voters(&self) -> Slots {
        let volume = &self.config.volume;
        let stored = self.store.root().and_then(|root| root.settings());
        let current = stored.filter(|stored| stored.generation >= volume.generation());
        current.map_or(Slots::of(volume), |current| Slots::from_mask(current.voters))
    }

    /// Reports that the server's slot has entered or left the set.
    pub(in crate::server) fn report_membership(&mut self) {
        let is_outside = !self.voter.is_member();
        if is_outside != self.is_outside && self.voter.role() != Role::Starting {
            self.is_outside = is_outside;
            self.events.push(match is_outside {
                true => ServerEvent::Outside(self.config.slot),
                false => ServerEvent::Added,
            });
        }
    }
}
