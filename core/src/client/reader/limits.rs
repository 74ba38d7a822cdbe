//! Size limits of the reader, and their validation.

use crate::block;
use crate::lsm::read::PINS_PER_FILL;
use crate::lsm::window::{ITEM_BYTES_MAX, WindowLimits, WindowLimitsError};
use core::fmt;

/// The size of a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReaderLimits {
    /// Concurrent fills. More than the item cache allows are useless.
    pub fills: u32,
    /// Block cache frames, for the blocks that active jobs have pinned and for cached blocks of
    /// runs and the manifest.
    pub frames: u32,
    /// Manifest and filter blocks to prefetch when the first root is known, most useful first.
    pub prefetch: u32,
    /// Maximum size of one fill. There is one window per fill, and one for the search or scan.
    pub window: WindowLimits,
}

/// An invalid limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderLimitsError {
    /// No fills, or too many to number.
    Fills,
    /// Too few frames for one fill, or too many to number.
    Frames,
    /// A window cannot hold the largest item.
    Window(WindowLimitsError),
}

impl fmt::Display for ReaderLimitsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReaderLimitsError::Fills => "reader: no fills, or too many",
            ReaderLimitsError::Frames => "reader: too few blocks for one fill, or too many",
            ReaderLimitsError::Window(WindowLimitsError::Items) => "reader: no items in a fill",
            ReaderLimitsError::Window(WindowLimitsError::Bytes) => {
                "reader: too few bytes in a fill for the largest item, or too many"
            }
        })
    }
}

impl ReaderLimits {
    /// The smallest valid limits.
    pub const LEAST: ReaderLimits = ReaderLimits {
        fills: 1,
        frames: PINS_PER_FILL,
        prefetch: 0,
        window: WindowLimits { items: 1, bytes: ITEM_BYTES_MAX },
    };

    /// Checks that a reader with these limits always makes progress.
    pub fn validate(&self) -> Result<(), ReaderLimitsError> {
        if self.fills == 0 || self.fills >= 1 << 16 {
            return Err(ReaderLimitsError::Fills);
        }
        self.cache().validate().map_err(|_| ReaderLimitsError::Frames)?;
        self.window.validate().map_err(ReaderLimitsError::Window)
    }

    /// The limits of its read-only block cache.
    pub(super) fn cache(&self) -> block::Limits {
        block::Limits {
            frames: self.frames,
            dirty: 0,
            pins: PINS_PER_FILL,
            creates: 0,
            requests: self.fills + 2,
            fresh: 0,
            freed: 0,
        }
    }
}
