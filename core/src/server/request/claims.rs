//! Bookkeeping of claim checks: scans of the quorum area that show that no later leader exists.

use crate::format::CommitNo;

/// The state of the claim checks, which are numbered from 1 since the server started.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The last check that began.
    pub(super) begun: u64,
    /// The last check that found no later leader.
    pub(super) clear: u64,
    /// A durable commit that is not yet confirmed, and the check that it waits for.
    pub(super) commit: Option<(CommitNo, u64)>,
}

impl Claims {
    /// Drops the waiting commit at the end of a term.
    pub(super) fn reset(&mut self) {
        *self = Claims { begun: self.begun, clear: self.begun, commit: None };
    }
}
