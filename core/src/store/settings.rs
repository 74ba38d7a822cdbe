//! A change of the [settings](crate::format::settings) in the open commit.
//!
//! # Invariants
//!
//! * One plan sets the size and frees the new space, so every root's trees match its own size.
//! * A former spare super block is never freed, because a late write may be aimed at it. The same
//!   plan quarantines it.

use super::Store;
use super::edits::Edits;
use crate::block::Pins;
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::layout::spare_blkno;
use crate::format::records::{OwnerKind, QuarantineKey};
use crate::format::settings::Settings;
use crate::format::super_block::Super;
use crate::mutant;
use zerocopy::IntoBytes;

impl Store<'_> {
    /// The super block with the settings of the open commit.
    #[must_use]
    pub fn volume(&self) -> &Super {
        &self.volume
    }

    /// Changes the settings, or nothing. The size must not decrease.
    pub fn configure(&mut self, settings: &Settings, pins: &mut Pins<'_>) -> Result<(), Stop> {
        let before = self.trees.free.volume_blocks();
        assert!(before <= settings.blocks, "a volume does not shrink");
        let spare = Extent::new(spare_blkno(before), 1);
        let mut edits = Edits::default();
        if before < settings.blocks {
            let (kind, owner) = (OwnerKind::Spare as u8, spare.start().0.into());
            edits.insert(QuarantineKey { kind, owner, part: 0.into() }, spare.as_bytes());
            let added = Extent::between(spare.end(), spare_blkno(settings.blocks));
            mutant!(OldSpareFreed => edits = Edits::default());
            mutant!(OldSpareFreed => let added = Extent::between(spare.start(), added.end()));
            if !added.is_empty() {
                edits.give(added);
            }
        }
        self.trees.free.set_volume_blocks(settings.blocks);
        if let Err(stop) = edits.make(&mut self.trees, &mut self.cache, pins) {
            self.trees.free.set_volume_blocks(before);
            return Err(stop);
        }
        self.trees.settings = Some(*settings);
        self.volume = self.volume.with_settings(Some(settings));
        self.exhausted = false;
        Ok(())
    }
}
