//! The server's part in a change of the set of voters. The voter has the rules.
//!
//! # Invariants
//!
//! * A change adds or removes one slot, and changes no other setting.
//! * No mount is asked: mounts find the servers in the quorum blocks.

use super::SettingsState;
use crate::format::layout::QUORUM_BLKNO;
use crate::format::quorum::Slot;
use crate::format::settings::Settings;
use crate::format::super_block::Super;
use crate::format::wire::message::Reason;
use crate::quorum::{Slots, Voter};

/// Whether `new` has the same voters as `old`, or differs from it in one slot only.
pub(super) fn is_valid_step(old: &Settings, new: &Settings) -> bool {
    let is_only_change = Settings { voters: old.voters, ..*new }.has_same_values(old);
    old.voters == new.voters || (old.voters ^ new.voters).is_power_of_two() && is_only_change
}

/// The slot that the proposal adds or removes.
pub(super) fn changed_slot(volume: &Super, proposed: &Settings) -> Option<Slot> {
    Slots::from_mask(volume.settings().voters ^ proposed.voters).iter().next()
}

impl SettingsState<'_> {
    /// The reason why this slot cannot be added or removed now, and its detail.
    pub(super) fn slot_obstacle(&self, slot: Slot, voter: &Voter<'_>) -> Option<(Reason, u64)> {
        let reason = match self.change.and_then(|change| change.first_seqs) {
            Some(seqs) => voter.change_obstacle(slot, seqs[slot.index()])?,
            None => Reason::NO_ANSWER,
        };
        Some((reason, slot.blkno(QUORUM_BLKNO).0))
    }
}
