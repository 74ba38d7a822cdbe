//! The changes of an image's block map that are not durable.
//!
//! A write is on the device before it is acknowledged. So a crash of the process loses only what
//! also needs a change of the map: first writes to blocks, discards and zeroing. An overwrite of
//! listed bad data counts as one, because it needs its new checksum.

use outrider_hal::Instant;
use std::time::Duration;

/// The export syncs by itself when the guest has made no such change for this long.
const IDLE: Duration = Duration::from_millis(50);

/// The changes, by their numbers.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    last: u64,
    /// The last that an acknowledged request may depend on.
    acknowledged: u64,
    synced: u64,
    changed_at: Option<Instant>,
}

/// The changes that a sync covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Covered(u64);

impl Unsynced {
    pub(super) fn note_change(&mut self, now: Instant) {
        self.last += 1;
        self.changed_at = Some(now);
    }

    /// A write is acknowledged without a sync.
    pub(super) fn acknowledge(&mut self) {
        self.acknowledged = self.last;
    }

    pub(super) fn has_changes(&self) -> bool {
        self.synced < self.last
    }

    /// Whether a crash would lose an acknowledged request.
    pub(super) fn is_at_risk(&self) -> bool {
        self.synced < self.acknowledged
    }

    /// When the export should sync.
    pub(super) fn sync_at(&self) -> Option<Instant> {
        if !self.is_at_risk() {
            return None;
        }
        self.changed_at.map(|at| at.plus(IDLE))
    }

    /// Call this before a sync begins.
    pub(super) fn covered(&self) -> Covered {
        Covered(self.last)
    }

    /// A sync that has `covered` these changes has succeeded.
    pub(super) fn note_sync(&mut self, covered: Covered) {
        self.synced = self.synced.max(covered.0);
    }
}
