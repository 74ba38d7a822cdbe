//! Operations in progress: their slots, the reads that they wait for, and how they are aborted.

pub(super) mod aborts;
pub(super) mod feed;
pub(super) mod fills;
pub(super) mod slots;
pub(super) mod zeroing;
