//! What happens to operations between their attempts: aborts and prefetches.

pub(super) mod aborts;
pub(super) mod prefetch;
