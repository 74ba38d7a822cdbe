//! Whether a file can have the space that is to be reserved for it.
//!
//! Who reserves space asks for much at once. If it took what there is and gave it back because that
//! is not enough, all others would find a full volume meanwhile. So the volume's numbers are looked
//! at first.
//!
//! # Invariants
//!
//! * Nobody is refused on old numbers, nor while they may still grow: what other mounts have freed
//!   is in them within [`OTHERS_MAX`], and what is freed here is waited for as by those who write.
//! * Some blocks are left to those who write: a volume that is full of reserved space still takes
//!   small files.
//!
//! What this module deliberately doesn't know: what the server keeps back.

use super::loans::FREEING_MAX;
use crate::client::mount::Mount;
use crate::client::mount::ops::slots::{Park, Stage};
use core::time::Duration;
use outrider_hal::Instant;

/// How long the numbers may take to have what other mounts have freed.
const OTHERS_MAX: Duration = Duration::from_secs(1);

/// Blocks that are left to those who write: a thousandth of the volume, 4 MiB at the most.
fn kept_for_writes(volume_blocks: u64) -> u64 {
    (volume_blocks / 1024).clamp(64, 1024)
}

impl Mount<'_> {
    /// An operation is to hear whether so many blocks are free.
    pub(in crate::client::mount) fn await_space(&mut self, now: Instant, at: usize, blocks: u64) {
        let until = now.plus(OTHERS_MAX);
        match self.has_space(now, blocks, until) {
            Some(is_free) => {
                self.slots.body(at).task.tell_space(is_free);
                self.slots.stand(at, Stage::Ready);
            }
            None => {
                if self.statfs.volume.blocks_available < blocks {
                    self.reclaim_preallocation(now);
                }
                self.slots.stand(at, Stage::Parked(Park::Space { blocks, until }));
            }
        }
    }

    /// Tells those who wait to hear whether there is space.
    pub(in crate::client::mount) fn step_space(&mut self, now: Instant) {
        while let Some(at) = self.slots.oldest_parked(|park| self.judge(now, park).is_some())
            && let Stage::Parked(park) = self.slots.stage(at)
        {
            let is_free = self.judge(now, &park) == Some(true);
            self.slots.body(at).task.tell_space(is_free);
            self.slots.stand(at, Stage::Ready);
        }
        if self.slots.waits(|park| matches!(park, Park::Space { .. })) {
            self.due.hurries_until = now.plus(self.config.timing.statfs_age * 2);
        }
    }

    /// What can be said to an operation that waits to hear whether there is space.
    fn judge(&self, now: Instant, park: &Park) -> Option<bool> {
        let Park::Space { blocks, until } = park else { return None };
        self.has_space(now, *blocks, *until)
    }

    /// Whether so many blocks are free, once that can be said.
    fn has_space(&self, now: Instant, blocks: u64, until: Instant) -> Option<bool> {
        let (numbers, is_up) = (&self.statfs.volume, self.way.session.is_up());
        let age = self.config.timing.statfs_age;
        let free = numbers.blocks_available;
        let wanted = blocks.saturating_add(kept_for_writes(numbers.blocks));
        // With much more than that nobody has to be asked first.
        let is_ample = free >= wanted.saturating_add(numbers.blocks / 8);
        if is_ample && self.statfs.are_good(now, age * 10, is_up) {
            return Some(true);
        }
        if !self.statfs.are_good(now, age, is_up) {
            return None;
        }
        let until = if self.expects_space(now) { until.plus(FREEING_MAX) } else { until };
        match free >= wanted {
            true => Some(true),
            false => (is_up && until <= now).then_some(false),
        }
    }
}
