//! The regions of the volume in which space was freed recently, for mounts with `-o discard`.
//!
//! ```text
//!            freed           a period ends          a period without a free ends
//!   (none) -------> fresh ---------------> aging ------------------------------> due
//!      ^                                                                          |
//!      +------------------------------- searched by a trim -----------------------+
//! ```
//!
//! # Invariants
//!
//! * This is a hint. A region that is missed only keeps its space until the next full trim, so the
//!   state ends with the term.
//! * A region in which space is freed all the time still becomes due every [`PERIODS_MAX`] periods.

use crate::format::BlockNo;
use crate::format::extent::Extent;
use core::ops::Range;
use core::time::Duration;
use outrider_hal::Instant;

const REGIONS: u64 = 4096;
/// The binary logarithm of the smallest region, in blocks.
const SHIFT_MIN: u32 = 8;
/// Shorter extents are ignored. Every commit frees some, including those of a trim.
const FREED_BLOCKS_MIN: u64 = 16;
/// The least length of a period. It ends with the next request of a mount.
const PERIOD: Duration = Duration::from_secs(4);
const PERIODS_MAX: u32 = 64;

/// One bit for each region.
#[derive(Debug, Clone, Copy)]
struct Bitmap([u64; REGIONS as usize / 64]);

impl Bitmap {
    const EMPTY: Bitmap = Bitmap([0; _]);

    fn contains(&self, region: u64) -> bool {
        self.0[region as usize / 64] >> (region % 64) & 1 == 1
    }

    fn insert(&mut self, region: u64) {
        self.0[region as usize / 64] |= 1 << (region % 64);
    }

    fn remove(&mut self, region: u64) {
        self.0[region as usize / 64] &= !(1 << (region % 64));
    }

    /// The bitmap for regions of twice the size.
    fn folded(&self) -> Bitmap {
        let mut folded = Bitmap::EMPTY;
        (0..REGIONS).filter(|region| self.contains(*region)).for_each(|at| folded.insert(at / 2));
        folded
    }
}

/// The state of all regions. They grow with the highest block that was freed.
#[derive(Debug)]
pub(in crate::server) struct FreedRegions {
    shift: u32,
    fresh: Bitmap,
    aging: Bitmap,
    due: Bitmap,
    period_end: Instant,
    periods: u32,
}

impl FreedRegions {
    /// The state at the start of a term.
    pub(in crate::server) const NEW: FreedRegions = FreedRegions {
        shift: SHIFT_MIN,
        fresh: Bitmap::EMPTY,
        aging: Bitmap::EMPTY,
        due: Bitmap::EMPTY,
        period_end: Instant(0),
        periods: 0,
    };

    /// Records that an extent has become free.
    pub(super) fn mark(&mut self, extent: Extent) {
        if extent.len() < FREED_BLOCKS_MIN {
            return;
        }
        while extent.last().0 >> self.shift >= REGIONS {
            self.shift += 1;
            for bitmap in [&mut self.fresh, &mut self.aging, &mut self.due] {
                *bitmap = bitmap.folded();
            }
        }
        for region in extent.start().0 >> self.shift..=extent.last().0 >> self.shift {
            self.fresh.insert(region);
        }
    }

    /// Ends the period, if it is over.
    pub(in crate::server) fn age(&mut self, now: Instant) {
        if now < self.period_end {
            return;
        }
        (self.period_end, self.periods) = (now.plus(PERIOD), (self.periods + 1) % PERIODS_MAX);
        for ((due, aging), fresh) in self.due.0.iter_mut().zip(self.aging.0).zip(self.fresh.0) {
            *due |= if self.periods == 0 { aging } else { aging & !fresh };
        }
        (self.aging, self.fresh) = (self.fresh, Bitmap::EMPTY);
    }

    /// The next adjacent regions that are due, from block `from` on.
    pub(super) fn next_due(&self, from: BlockNo) -> Option<Range<BlockNo>> {
        let first = (from.0 >> self.shift..REGIONS).find(|region| self.due.contains(*region))?;
        let end = (first..REGIONS).find(|region| !self.due.contains(*region)).unwrap_or(REGIONS);
        Some(from.max(BlockNo(first << self.shift))..BlockNo(end << self.shift))
    }

    /// Records that a search has advanced over these blocks, which ends the regions that end there.
    pub(super) fn searched(&mut self, blocks: Range<BlockNo>) {
        for region in blocks.start.0 >> self.shift..REGIONS.min(blocks.end.0 >> self.shift) {
            self.due.remove(region);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BlockNo, Extent, FreedRegions, Instant, PERIOD, PERIODS_MAX};

    fn due(regions: &FreedRegions, from: u64) -> Option<(u64, u64)> {
        regions.next_due(BlockNo(from)).map(|blocks| (blocks.start.0, blocks.end.0))
    }

    fn end_period(regions: &mut FreedRegions, number: u32) {
        regions.age(Instant(0).plus(PERIOD * number));
    }

    #[test]
    fn region_is_due_after_a_quiet_period_until_it_is_searched() {
        let mut regions = FreedRegions::NEW;
        regions.mark(Extent::new(BlockNo(300), 300));
        regions.mark(Extent::new(BlockNo(5000), 2));
        end_period(&mut regions, 0);
        end_period(&mut regions, 0);
        assert_eq!(due(&regions, 0), None);
        end_period(&mut regions, 1);
        assert_eq!(due(&regions, 0), Some((256, 768)));
        assert_eq!((due(&regions, 700), due(&regions, 768)), (Some((700, 768)), None));
        regions.searched(BlockNo(0)..BlockNo(600));
        assert_eq!(due(&regions, 0), Some((512, 768)));
        regions.searched(BlockNo(600)..BlockNo(u64::MAX));
        assert_eq!(due(&regions, 0), None);
    }

    #[test]
    fn busy_region_becomes_due_eventually() {
        let mut regions = FreedRegions::NEW;
        let is_due_after = |period: &u32| {
            regions.mark(Extent::new(BlockNo(256), 256));
            end_period(&mut regions, *period);
            due(&regions, 0).is_some()
        };
        assert_eq!((1..1000).find(is_due_after), Some(PERIODS_MAX));
    }

    #[test]
    fn regions_grow_without_losing_a_mark() {
        let mut regions = FreedRegions::NEW;
        regions.mark(Extent::new(BlockNo(5000), 16));
        regions.mark(Extent::new(BlockNo(3 << 20), 16));
        (0..2).for_each(|period| end_period(&mut regions, period));
        assert_eq!(due(&regions, 0), Some((4096, 5120)));
        assert_eq!(due(&regions, 5120), Some((3 << 20, (3 << 20) + 1024)));
    }
}
