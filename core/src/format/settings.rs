//! The settings of a volume: the part of its configuration that changes while it is in use.
//!
//! A deposed leader's late write could roll the super block back. The settings are therefore stored
//! in the root, and a change is one commit. The voters copy the confirmed settings into their
//! quorum blocks.
//!
//! # Invariants
//!
//! * Only a volume with [`INCOMPAT_SETTINGS`](super::features::INCOMPAT_SETTINGS) has a record that
//!   is not zero. Its roots have one from the first change on.
//! * Each change increases `sequence` by one. `blocks` never decreases, and no bit of `features` is
//!   cleared.
//! * A super block of a later generation overrides `voters` and `switches`. It includes `blocks`
//!   and `features`.

use super::features::INCOMPAT_WIRE_ENCRYPTION;
use super::layout::{BLOCKS_MAX, BLOCKS_MIN, SLOTS};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromZeros;
use zerocopy::little_endian::{U32, U64};

/// In [`Settings::switches`]: hosts register for persistent reservations.
pub const SWITCH_RESERVATIONS: u32 = 1;
/// In [`Settings::switches`]: the device is reserved for the registered hosts.
pub const SWITCH_RESERVED: u32 = 2;
/// In [`Settings::switches`]: the last test has shown that the device fences a preempted host. It
/// means nothing without [`SWITCH_RESERVED`].
pub const SWITCH_PREEMPT_TESTED: u32 = 4;

record! {
    /// The settings of a volume; all zero for none.
    pub struct SettingsRecord [40] {
        /// The number of changes so far.
        sequence: U64,
        /// Generation of the super block that these settings amend.
        generation: U64,
        /// Size of the volume in blocks, within the same bounds as the super block's.
        blocks: U64,
        /// The incompatible features.
        features: U64,
        /// Bit 0, [`SWITCH_RESERVATIONS`]: hosts register for persistent reservations. Bit 1,
        /// [`SWITCH_RESERVED`]: the device is also reserved. Bit 2,
        /// [`SWITCH_PREEMPT_TESTED`]: the last test of a preempt has passed.
        switches: U32,
        /// One bit for each slot that has a voter; not 0.
        voters: u8,
        /// Zero.
        reserved: [u8; 3],
    }
}

/// The verified settings of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The number of changes so far.
    pub sequence: u64,
    /// Generation of the super block that these settings amend.
    pub generation: u64,
    /// Size of the volume in blocks, the spare super block included.
    pub blocks: u64,
    /// The incompatible features.
    pub features: u64,
    /// Options that are turned on and off: [`SWITCH_RESERVATIONS`], [`SWITCH_RESERVED`],
    /// [`SWITCH_PREEMPT_TESTED`].
    pub switches: u32,
    /// One bit for each slot that has a voter.
    pub voters: u8,
}

impl Settings {
    /// The key by which confirmed settings are compared: the highest is the newest.
    #[must_use]
    pub fn rank(&self) -> (u64, u64) {
        (self.generation, self.sequence)
    }

    /// Whether only encrypted connections are served.
    #[must_use]
    pub fn requires_encryption(&self) -> bool {
        self.features & INCOMPAT_WIRE_ENCRYPTION != 0
    }

    /// Whether the two differ in nothing but their rank.
    #[must_use]
    pub fn has_same_values(&self, other: &Settings) -> bool {
        Settings { sequence: other.sequence, generation: other.generation, ..*self } == *other
    }
}

impl SettingsRecord {
    /// Encodes the settings, or their absence.
    #[must_use]
    pub fn new(settings: Option<&Settings>) -> SettingsRecord {
        settings.map_or_else(SettingsRecord::new_zeroed, |settings| SettingsRecord {
            sequence: settings.sequence.into(),
            generation: settings.generation.into(),
            blocks: settings.blocks.into(),
            features: settings.features.into(),
            switches: settings.switches.into(),
            voters: settings.voters,
            reserved: [0; 3],
        })
    }

    /// Checks the record. Returns `None` if it is zero. The features may be unknown ones.
    pub fn parse(&self) -> Result<Option<Settings>, Corruption> {
        if *self == SettingsRecord::new_zeroed() {
            return Ok(None);
        }
        if self.reserved != [0; 3] {
            return Err(Corruption::Reserved);
        }
        let is_valid = (BLOCKS_MIN..=BLOCKS_MAX).contains(&self.blocks.get())
            && (1..1 << SLOTS).contains(&self.voters)
            && self.sequence.get() < u64::MAX;
        if !is_valid {
            return Err(Corruption::Value);
        }
        Ok(Some(Settings {
            sequence: self.sequence.get(),
            generation: self.generation.get(),
            blocks: self.blocks.get(),
            features: self.features.get(),
            switches: self.switches.get(),
            voters: self.voters,
        }))
    }
}
