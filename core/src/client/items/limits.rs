//! Size limits of the item cache, and their validation.

use super::values::{CHUNK_BYTES, VALUE_BYTES_MAX, chunks_of};
use core::fmt;

/// An upper bound on the space that a change takes, reserved before it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Needs {
    /// Items created, changed and deleted.
    pub items: u32,
    /// Bytes in the values written.
    pub value_bytes: u32,
}

impl Needs {
    /// The combined needs of two parts of one change.
    #[must_use]
    pub fn plus(self, other: Needs) -> Needs {
        Needs { items: self.items + other.items, value_bytes: self.value_bytes + other.value_bytes }
    }

    /// An upper bound on the chunks needed, however the bytes are divided among the items.
    pub(super) fn chunks(self) -> u32 {
        self.items.saturating_add(self.value_bytes / CHUNK_BYTES as u32)
    }

    /// Whether both counts are at most those of `other`.
    #[must_use]
    pub fn fits(self, other: Needs) -> bool {
        self.items <= other.items && self.value_bytes <= other.value_bytes
    }
}

/// The size of an item cache.
///
/// In bytes: an item takes 112 (44 for its slot, 68 for an entry in index nodes that may be half
/// empty), a chunk 68, a range 151, an evicted name 0.67, and a fill 104.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Dirty and clean items.
    pub items: u32,
    /// 64-byte value chunks. A value of n bytes takes n / 64, rounded up.
    pub chunks: u32,
    /// Items changed since the last durable batch, in the batch in flight or the next one.
    pub dirty_items: u32,
    /// Chunks in the values of dirty items.
    pub dirty_chunks: u32,
    /// Known key ranges. Each directory or file in use takes one or a few.
    pub ranges: u32,
    /// Capacity of the filter of entries evicted from large directories. With 0, each lookup of a
    /// free name in such a directory needs a fill.
    pub evicted_names: u32,
    /// Fills in progress.
    pub fills: u32,
    /// The largest change: a long extended attribute, or a rename that replaces a file.
    pub change: Needs,
}

/// The reason why a cache with these limits would not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// The largest change is empty, or exceeds the dirty budget and would wait forever.
    Change,
    /// Too few clean items: an operation's lookups would keep evicting each other.
    Items,
    /// Too few clean chunks, with the same effect.
    Chunks,
    /// Too few ranges for the keys that one operation finds absent.
    Ranges,
    /// No fill could ever begin.
    Fills,
    /// A limit exceeds the range of slot numbers.
    TooMany,
}

impl fmt::Display for LimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LimitsError::Change => "item cache: a change does not fit the dirty budget",
            LimitsError::Items => "item cache: too few items beside the dirty ones",
            LimitsError::Chunks => "item cache: too few value chunks beside the dirty ones",
            LimitsError::Ranges => "item cache: too few ranges",
            LimitsError::Fills => "item cache: no fills",
            LimitsError::TooMany => "item cache: too large",
        })
    }
}

/// Minimum capacity for clean items.
const CLEAN_MIN: u32 = 32;

/// Maximum number of keys that an operation reads per key that it may change. All must be cached at
/// once for it to complete. So the limits provide that many protected items (three quarters of the
/// clean ones), their values, and that many ranges, plus one range for the fill and one for a range
/// that an eviction splits.
const READS_PER_EDIT: u32 = 3;

impl Limits {
    /// The smallest valid limits for changes of this size.
    #[must_use]
    pub fn least(change: Needs) -> Limits {
        let reads = change.items.saturating_mul(READS_PER_EDIT);
        let clean_items = reads.saturating_mul(2).max(CLEAN_MIN);
        // A fill also protects the two neighbours of the missed key.
        let clean_chunks = reads.saturating_add(2).saturating_mul(chunks_of(VALUE_BYTES_MAX));
        Limits {
            items: change.items.saturating_add(clean_items),
            chunks: change.chunks().saturating_add(clean_chunks),
            dirty_items: change.items,
            dirty_chunks: change.chunks(),
            ranges: reads.saturating_add(2),
            evicted_names: 0,
            fills: 1,
            change,
        }
    }

    /// Checks that a cache with these limits always makes progress.
    pub fn validate(&self) -> Result<(), LimitsError> {
        let least = Limits::least(self.change);
        let clean_items = self.items.saturating_sub(self.dirty_items);
        let clean_chunks = self.chunks.saturating_sub(self.dirty_chunks);
        let names = [self.items, self.chunks, self.ranges, self.evicted_names, self.fills];
        if names.iter().any(|count| *count > 1 << 30) {
            Err(LimitsError::TooMany)
        } else if self.change.items == 0
            || self.dirty_items < least.dirty_items
            || self.dirty_chunks < least.dirty_chunks
        {
            Err(LimitsError::Change)
        } else if clean_items < least.items - least.dirty_items {
            Err(LimitsError::Items)
        } else if clean_chunks < least.chunks - least.dirty_chunks {
            Err(LimitsError::Chunks)
        } else if self.ranges < least.ranges {
            Err(LimitsError::Ranges)
        } else if self.fills < least.fills {
            Err(LimitsError::Fills)
        } else {
            Ok(())
        }
    }

    /// Capacity for clean items when the dirty budget is used up.
    pub(super) fn clean_items(&self) -> u32 {
        self.items - self.dirty_items
    }

    /// The most chunks that protected items may have.
    pub(super) fn protected_chunks(&self) -> u32 {
        let least = Limits::least(self.change);
        (self.chunks.saturating_sub(self.dirty_chunks) / 4 * 3)
            .max(least.chunks - least.dirty_chunks)
    }
}
