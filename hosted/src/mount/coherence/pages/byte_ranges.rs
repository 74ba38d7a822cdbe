//! Ranges of the bytes of a file.

use std::ops::Range;

/// All bytes that a file can have.
pub(in crate::mount::coherence) const ALL: Range<u64> = 0..u64::MAX;

pub(in crate::mount::coherence) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

/// The size of a kernel's pages: 4 KiB on x86-64, and 4, 16 or 64 KiB on arm64. The hosts of a
/// volume can differ in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageSize(u64);

impl PageSize {
    /// Whether a page begins at this offset.
    pub(in crate::mount::coherence) fn is_boundary(self, at: u64) -> bool {
        at.is_multiple_of(self.0)
    }

    /// Pages of this many bytes, which must be a power of two.
    #[must_use]
    pub const fn new(bytes: u64) -> PageSize {
        assert!(bytes.is_power_of_two());
        PageSize(bytes)
    }

    /// The page size of the running kernel.
    pub(in crate::mount) fn host() -> PageSize {
        PageSize::new(rustix::param::page_size() as u64)
    }

    /// The pages that these bytes are in.
    pub(in crate::mount::coherence) fn whole_pages(self, at: u64, len: u32) -> Range<u64> {
        let end = at.saturating_add(len.into()).checked_next_multiple_of(self.0);
        let start = at - at % self.0;
        start..end.unwrap_or(ALL.end)
    }
}

/// The parts of a range that are in no hole.
pub(in crate::mount::coherence) fn without(
    range: &Range<u64>,
    mut holes: Vec<Range<u64>>,
) -> Vec<Range<u64>> {
    holes.sort_unstable_by_key(|hole| hole.start);

    let mut left = Vec::new();
    let mut from = range.start;
    for hole in holes {
        left.push(from..hole.start.min(range.end));
        from = from.max(hole.end);
    }
    left.push(from..range.end);

    left.retain(|range| !range.is_empty());
    left
}
