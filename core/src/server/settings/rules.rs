//! The rules of each setting: which changes are valid, and which nodes prevent one.

use super::SettingsState;
use super::voters::{changed_slot, is_valid_step};
use crate::format::features::INCOMPAT_ONLINE;
use crate::format::quorum::Slot;
use crate::format::settings::{
    SWITCH_PREEMPT_TESTED, SWITCH_RESERVATIONS, SWITCH_RESERVED, Settings,
};
use crate::format::super_block::Super;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{NodeId, Obstacle, Reason};
use crate::mutant;
use crate::quorum::{Slots, Voter};
use crate::server::clients::members::{Member, MemberState};

const KNOWN_SWITCHES: u32 = SWITCH_RESERVATIONS | SWITCH_RESERVED | SWITCH_PREEMPT_TESTED;

/// Checks that `new` may follow `old`, whatever the nodes are.
pub(super) fn validate_change(old: &Settings, new: &Settings) -> Result<(), ErrorCode> {
    if new.features & !old.features & !INCOMPAT_ONLINE != 0 {
        return Err(ErrorCode::BadFeature);
    }
    let is_valid = old.features & !new.features == 0
        && new.blocks >= old.blocks
        && (new.switches ^ old.switches) & !KNOWN_SWITCHES == 0
        && is_valid_step(old, new);
    if is_valid { Ok(()) } else { Err(ErrorCode::Invalid) }
}

/// The reason and the detail of an obstacle, if a node with this device and program is one.
fn shortfall(proposed: &Settings, blocks: u64, features_known: u64) -> Option<(Reason, u64)> {
    mutant!(GrowBeforeAllSee => let blocks = proposed.blocks);
    match proposed.features & !features_known {
        0 if blocks >= proposed.blocks => None,
        0 => Some((Reason::SMALL_DEVICE, blocks)),
        unknown => Some((Reason::TOO_OLD, unknown)),
    }
}

impl SettingsState<'_> {
    /// The reason why this client prevents the change, if it does.
    pub(super) fn mount_obstacle(
        &self,
        member: &Member,
        proposed: &Settings,
        volume: &Super,
    ) -> Option<Obstacle> {
        match member.state {
            _ if changed_slot(volume, proposed).is_some() => return None,
            MemberState::Greeting | MemberState::Mounted { .. } => {}
            // It has not marked its overwrites, so only a time limit would guard against them.
            MemberState::Evicting(_) | MemberState::Evicted(_)
                if !volume.has_marks() && volume.with_settings(Some(proposed)).has_marks() =>
            {
                mutant!(MarksEnabledWhileUnfenced => return None);
                let node = NodeId::Client(member.client);
                return Some(Obstacle { node, reason: Reason::UNFENCED, detail: 0 });
            }
            // It gets no further root, lock or loan.
            MemberState::Leaving(_) | MemberState::Evicting(_) | MemberState::Evicted(_) => {
                return None;
            }
        }
        let (reason, detail) = match member.notices.answer_to(self.notice) {
            None => (Reason::NO_ANSWER, 0),
            Some(answer) => shortfall(proposed, answer.device_blocks, answer.features_known)
                .or(answer.objection.map(|reason| (reason, 0)))?,
        };
        Some(Obstacle { node: NodeId::Client(member.client), reason, detail })
    }

    /// The reason why the voter in this slot prevents the change, if it does. A voter that is not
    /// running learns of the change when it starts.
    pub(super) fn voter_obstacle(
        &self,
        slot: Slot,
        proposed: &Settings,
        volume: &Super,
        voter: &Voter<'_>,
    ) -> Option<Obstacle> {
        if let Some(changed) = changed_slot(volume, proposed) {
            return self.member_obstacle(changed, proposed, voter).filter(|_| changed == slot);
        }
        // The leader is running even if its scan could not read its own block.
        let published = if slot == self.slot {
            mutant!(UnreadLeaderGrows if voter.view(slot).record().is_none() => return None);
            voter.published()
        } else {
            voter.running(slot)?.published
        };
        let (reason, detail) = match published {
            None => (Reason::NO_ANSWER, 0),
            Some(published) => {
                // Only a larger size depends on the device: a voter with a small one stands by.
                let grows = proposed.blocks > volume.blocks();
                let blocks = published.device_blocks.filter(|_| grows).unwrap_or(u64::MAX);
                shortfall(proposed, blocks, published.features_known)?
            }
        };
        Some(Obstacle { node: NodeId::Voter(slot), reason, detail })
    }

    /// The reason why this slot cannot be added or removed, if there is one.
    fn member_obstacle(
        &self,
        slot: Slot,
        proposed: &Settings,
        voter: &Voter<'_>,
    ) -> Option<Obstacle> {
        let (reason, detail) = self.slot_obstacle(slot, voter).or_else(|| {
            let is_added = Slots::from_mask(proposed.voters).contains(slot);
            let published = voter.view(slot).record().filter(|_| is_added)?.published?;
            shortfall(
                proposed,
                published.device_blocks.unwrap_or(u64::MAX),
                published.features_known,
            )
        })?;
        Some(Obstacle { node: NodeId::Voter(slot), reason, detail })
    }
}
