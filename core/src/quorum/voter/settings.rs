//! The voter's knowledge of the [settings](crate::format::settings), and what follows from it.
//!
//! # Invariants
//!
//! * `settings` are confirmed ones: they come from the super block, from the owner after a
//!   confirmed commit, or from a quorum block. Their rank never decreases.
//! * A voter whose device is smaller than the volume does not claim, and no leader steps down for
//!   it. It stands by until its device has grown.

use super::{Refusal, Slots, Voter};
use crate::format::Term;
use crate::format::features::INCOMPAT_KNOWN;
use crate::format::layout::spare_blkno;
use crate::format::quorum::{Published, Slot, SlotRecord};
use crate::format::settings::Settings;
use crate::mutant;
use outrider_hal::Instant;

/// What a voter knows about the settings and its device.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// The newest confirmed settings; `None` if the owner has provided none.
    settings: Option<Settings>,
    /// Size of the device in blocks, once it is measured.
    device_blocks: Option<u64>,
    /// The device is to be measured before the next write.
    pub(super) wants_size: bool,
    /// The term and the size of a root that was too large for the device.
    large_root: Option<(Term, u64)>,
    /// The owner has asked for a scan.
    pub(super) wants_scan: bool,
    /// The value of [`Published::is_preemptible`].
    is_preemptible: bool,
}

impl Voter<'_> {
    /// The newest confirmed settings that the voter knows.
    #[must_use]
    pub fn settings(&self) -> Option<&Settings> {
        self.known.settings.as_ref()
    }

    /// Records the settings of the super block or of a confirmed commit, to be published by the
    /// next write. Ignored if newer ones are known.
    pub fn learn_settings(&mut self, settings: &Settings) {
        if self.settings().is_none_or(|known| known.rank() < settings.rank()) {
            self.known.settings = Some(*settings);
            self.config.spare = spare_blkno(settings.blocks);
            self.adopt_voters(Slots::from_mask(settings.voters));
        }
    }

    /// Whether the owner should measure the device and call
    /// [`set_device_size`](Self::set_device_size).
    #[must_use]
    pub fn wants_device_size(&self) -> bool {
        self.known.wants_size
    }

    /// Records the size of the device.
    pub fn set_device_size(&mut self, blocks: u64) {
        (self.known.device_blocks, self.known.wants_size) = (Some(blocks), false);
    }

    /// Records whether a preempt may fence the owner, to be published by the next write.
    pub fn set_preemptible(&mut self, is_preemptible: bool) {
        self.known.is_preemptible = is_preemptible;
    }

    /// The size of the device in blocks, as last measured.
    #[must_use]
    pub fn device_blocks(&self) -> Option<u64> {
        self.known.device_blocks
    }

    /// The sizes of the volume and of the device, if the device is the smaller.
    #[must_use]
    pub fn small_device(&self) -> Option<(u64, u64)> {
        mutant!(SmallVoterLeads => return None);
        let of_root = self.known.large_root.map_or(0, |(_, blocks)| blocks);
        let (volume, device) = (self.settings()?.blocks.max(of_root), self.known.device_blocks?);
        (device < volume).then_some((volume, device))
    }

    /// Reports the size of the newest root, which the leader of `term` wrote. Returns true if the
    /// device is too small for it. The owner must then end its term without a commit.
    pub fn check_root_size(&mut self, term: Term, blocks: u64) -> bool {
        self.known.large_root = Some((term, blocks));
        self.small_device().is_some()
    }

    /// Refuses the voter for a reason that its owner has found as the leader.
    pub fn stop_serving(&mut self, now: Instant, reason: Refusal) {
        assert!(reason.still_owns_slot(), "only the voter finds that its slot is another's");
        self.refuse(now, reason);
    }

    /// Makes a leader start a scan as soon as none is in progress.
    pub fn scan_soon(&mut self) {
        self.known.wants_scan = true;
    }

    /// Whether the last scan is complete, and began after `at`.
    #[must_use]
    pub fn has_scanned_since(&self, at: Instant) -> bool {
        self.scan.is_idle() && at < self.scan.began()
    }

    /// The record of another configured voter, if it is running.
    #[must_use]
    pub fn running(&self, slot: Slot) -> Option<&SlotRecord> {
        let record = self.scan.view(slot).record().filter(|_| slot != self.config.slot);
        record.filter(|record| self.is_live(record))
    }

    /// Takes over what the last scan shows of the settings.
    pub(super) fn record_settings(&mut self) {
        for slot in Slot::ALL {
            let Some(record) = self.scan.view(slot).record().copied() else { continue };
            if let Some(published) = record.published
                && self.settings().is_some()
                && published.settings.generation == self.config.config_gen
            {
                self.learn_settings(&published.settings);
            }
        }
        // A later leader has published the settings that count.
        self.known.large_root.take_if(|(term, _)| *term < self.confirmed.0);
    }

    /// The refusal that follows from the confirmed settings, if any.
    pub(super) fn settings_refusal(&self) -> Option<Refusal> {
        let unknown = self.settings()?.features & !INCOMPAT_KNOWN;
        (unknown != 0).then_some(Refusal::UnknownFeatures(unknown))
    }

    /// Whether the settings allow this voter to claim.
    pub(super) fn may_claim(&self) -> bool {
        self.small_device().is_none() && self.is_member()
    }

    /// Whether the settings allow the writer of this record to claim.
    pub(super) fn may_succeed(&self, record: &SlotRecord) -> bool {
        let device = record.published.and_then(|published| published.device_blocks);
        self.config.voters.contains(record.slot)
            && device
                .zip(self.settings())
                .is_none_or(|(device, settings)| device >= settings.blocks)
    }

    /// The part of the own record that describes the settings.
    #[must_use]
    pub fn published(&self) -> Option<Published> {
        let settings = self.known.settings?;
        let (device_blocks, address) = (self.known.device_blocks, self.membership.address);
        let (features_known, is_preemptible) = (INCOMPAT_KNOWN, self.known.is_preemptible);
        Some(Published { settings, device_blocks, features_known, is_preemptible, address })
    }
}
