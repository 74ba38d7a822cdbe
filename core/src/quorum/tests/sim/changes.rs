//! The owner's part in changes of the set of voters, and the checks of that set.
//!
//! An owner never asks for an early write of its block, so a confirmed set stays unpublished for as
//! long as it can.

extern crate std;

use super::{Root, Sim, Step};
use crate::format::Term;
use crate::format::features::INCOMPAT_SETTINGS;
use crate::format::quorum::{SLOTS, Slot};
use crate::format::settings::Settings;
use crate::quorum::{Slots, Voter, published_voters};
use outrider_hal::Instant;
use std::collections::{BTreeMap, VecDeque};
use std::format;
use std::vec::Vec;

/// Size of the volume and of every device.
pub(super) const BLOCKS: u64 = (1 << 20) + 1;

#[derive(Default)]
pub(in crate::quorum::tests) struct Changes {
    /// The settings of each root; empty if the volume has none.
    settings: BTreeMap<usize, Settings>,
    /// The slots to add (true) or remove, in order.
    pub(in crate::quorum::tests) wanted: VecDeque<(usize, bool)>,
    /// The term and the slot of the current change, and the write of that slot seen first.
    first_seen: Option<(Term, usize, u64)>,
    /// The time until which a node cannot read a slot's block.
    unreadable_until: [[u64; SLOTS]; SLOTS],
    /// The slots of all confirmed sets so far.
    admitted: u8,
    /// Number of roots that have changed the set.
    pub(in crate::quorum::tests) written: u64,
    /// The sequence number of the newest confirmed settings.
    pub(in crate::quorum::tests) confirmed: u64,
    /// Number of terms that ended because of the root's set.
    pub(in crate::quorum::tests) declined: u64,
}

impl Changes {
    pub(super) fn is_enabled(&self) -> bool {
        !self.settings.is_empty()
    }

    pub(super) fn is_unreadable(&self, node: usize, slot: u64, now: u64) -> bool {
        self.unreadable_until[node].get(slot as usize).is_some_and(|until| now < *until)
    }

    pub(super) fn on_start(&self, voter: &mut Voter<'_>) {
        if let Some(settings) = self.settings.get(&0) {
            voter.learn_settings(settings);
        }
    }

    pub(super) fn on_durable(&self, voter: &mut Voter<'_>, now: Instant, root: usize) {
        if let Some(voters) = self.voters_of(root) {
            voter.committing(now, voters);
        }
    }

    fn voters_of(&self, root: usize) -> Option<Slots> {
        self.settings.get(&root).map(|settings| Slots::from_mask(settings.voters))
    }
}

impl Sim<'_> {
    /// Gives the volume settings, with these nodes as its voters.
    pub(in crate::quorum::tests) fn enable_changes(&mut self, members: &[usize]) {
        self.voters = members.iter().fold(Slots::NONE, |slots, node| slots.with(Slot::ALL[*node]));
        let (voters, features) = (self.voters.mask(), INCOMPAT_SETTINGS);
        let settings =
            Settings { sequence: 0, generation: 1, blocks: BLOCKS, features, switches: 0, voters };
        self.changes.settings.insert(0, settings);
        (self.changes.admitted, self.confirms) = (voters, true);
    }

    /// Makes one node's reads of one slot's block fail for a time.
    pub(in crate::quorum::tests) fn hide(&mut self, node: usize, slot: usize, length: u64) {
        self.changes.unreadable_until[node][slot] = self.now + length;
    }

    /// The voters according to the newest root on the disk.
    pub(in crate::quorum::tests) fn root_voters(&self) -> Slots {
        self.changes.voters_of(self.roots.iter().flatten().max().unwrap().id).unwrap()
    }

    /// The voters according to the quorum blocks on the disk.
    pub(in crate::quorum::tests) fn block_voters(&self) -> Slots {
        let records: Vec<_> = (0..SLOTS).filter_map(|slot| self.slot_record(slot)).collect();
        published_voters(1, records.iter()).unwrap_or(self.voters)
    }

    pub(super) fn check_elected(&mut self, node: usize) {
        let is_admitted = Slots::from_mask(self.changes.admitted).contains(Slot::ALL[node]);
        if self.changes.is_enabled() && !is_admitted {
            self.violation(&format!("{node} was elected before it was added"));
        }
    }

    /// Ends the node's term unless the root's set allows it to lead.
    pub(super) fn may_lead_from(&mut self, node: usize, root: Root) -> bool {
        let Some(voters) = self.changes.voters_of(root.id) else { return true };
        let it = &mut self.nodes[node];
        let now = it.local(self.now);
        if it.voter.as_mut().unwrap().check_root_voters(now, root.term, voters) {
            it.owner.as_mut().unwrap().draining = true;
            self.changes.declined += 1;
            return false;
        }
        // An election alone does not exclude a leader that its set lacks.
        let leads = |other: &usize| {
            let owner = self.nodes[*other].owner.as_ref();
            let has_read = owner.is_some_and(|it| !matches!(it.step, Step::Reading { .. }));
            has_read && self.may_act(*other)
        };
        let rival = (0..self.nodes.len()).find(leads);
        if let Some(rival) = rival.filter(|_| self.clocks_count_pauses && self.may_act(node)) {
            self.violation(&format!("{node} leads while {rival} acts"));
        }
        true
    }

    /// Gives a new root the settings of its parent, with the wanted change if that is allowed.
    pub(super) fn choose_settings(&mut self, node: usize, root: usize) {
        let Some(mut settings) = self.changes.settings.get(&self.parents[root]).copied() else {
            return;
        };
        let (it, changes) = (&self.nodes[node], &mut self.changes);
        let (voter, term) = (it.voter.as_ref().unwrap(), it.owner.as_ref().unwrap().term);
        if let Some(&(index, adds)) = changes.wanted.front()
            && voter.settings() == Some(&settings)
        {
            let slot = Slot::ALL[index];
            let seq = voter.view(slot).record().map_or(0, |record| record.seq);
            changes.first_seen.take_if(|first| (first.0, first.1) != (term, index));
            let (.., first_seq) = *changes.first_seen.get_or_insert((term, index, seq));
            if voter.voters().contains(slot) == adds {
                changes.wanted.pop_front();
            } else if voter.change_obstacle(slot, first_seq).is_none() {
                settings.voters ^= 1 << index;
                settings.sequence += 1;
                (changes.written, changes.first_seen) = (changes.written + 1, None);
            }
        }
        changes.settings.insert(root, settings);
    }

    pub(super) fn confirm_settings(&mut self, node: usize, root: usize) {
        let Some(settings) = self.changes.settings.get(&root).copied() else { return };
        self.nodes[node].voter.as_mut().unwrap().learn_settings(&settings);
        self.changes.admitted |= settings.voters;
        self.changes.confirmed = self.changes.confirmed.max(settings.sequence);
        if !Slots::from_mask(settings.voters).contains(Slot::ALL[node]) {
            self.violation(&format!("{node} leads, but is not a voter"));
        }
    }
}
