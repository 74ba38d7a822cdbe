//! The sizes of the block cache's pools, and the constraints on them that prevent deadlock.

/// Sizes of the block cache's pools, fixed when it is carved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Blocks held in memory. Each is dirty, pinned, under I/O, or idle.
    pub frames: u32,
    /// Maximum number of dirty blocks in the open commit. 0 for a read-only cache.
    pub dirty: u32,
    /// Maximum number of blocks that one attempt of a request may obtain: the paths of all trees it
    /// walks, plus the siblings that a deletion may need.
    pub pins: u32,
    /// Maximum number of blocks that one plan may add: for each update, a split on every level and
    /// a new root.
    pub creates: u32,
    /// Maximum number of requests in flight.
    pub requests: u32,
    /// Maximum number of extents that a commit is given to write to.
    pub fresh: u32,
    /// Maximum number of extents that a commit may free, before merging.
    pub freed: u32,
}

/// The limit that is too small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// `requests` or `pins` is 0.
    Requests,
    /// `frames` is less than `dirty + pins`, or too large for a frame id.
    Frames,
    /// `dirty` is less than `pins + creates`.
    Dirty,
    /// `fresh` is 0 although `dirty` is not.
    Fresh,
    /// `freed` is less than `pins`.
    Freed,
}

impl Limits {
    /// Checks that these limits rule out deadlock between requests.
    pub fn validate(&self) -> Result<(), LimitsError> {
        if self.requests == 0 || self.pins == 0 {
            return Err(LimitsError::Requests);
        }
        // Dirty frames stay in use until the commit is written. The senior request keeps its pins
        // while it waits, and all other requests eventually drop theirs. The remaining frames must
        // be enough for the senior to proceed. A block that it adds is counted in `dirty` before it
        // is created.
        let frames = u64::from(self.dirty) + u64::from(self.pins);
        if u64::from(self.frames) < frames || self.frames >= 1 << 31 {
            return Err(LimitsError::Frames);
        }
        if self.dirty == 0 {
            return Ok(());
        }
        // A plan modifies at most the blocks it has pinned, and adds at most `creates`. An empty
        // commit must have room for any plan, or that plan would wait forever.
        if u64::from(self.dirty) < u64::from(self.pins) + u64::from(self.creates) {
            return Err(LimitsError::Dirty);
        }
        if self.fresh == 0 {
            return Err(LimitsError::Fresh);
        }
        // A plan frees at most the old address of each block it modifies, each as a separate
        // extent.
        if self.freed < self.pins {
            return Err(LimitsError::Freed);
        }
        Ok(())
    }
}
