//! What happens to operations between their attempts: aborts, zeroing, and prefetches.

pub(super) mod aborts;
pub(super) mod prefetch;
pub(super) mod zeroing;
