//! Bookkeeping of claim checks: scans of the quorum area that show that no later leader exists.

use crate::format::CommitNo;
use crate::quorum::{CheckToken, Voter};
use outrider_hal::Instant;

/// The state of the claim checks, which are numbered from 1 since the server started.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The last check that began.
    begun: u64,
    /// The last check that found no later leader.
    clear: u64,
    /// A durable commit that is not yet confirmed, and the check that it waits for.
    commit: Option<(CommitNo, CheckToken)>,
}

impl Claims {
    /// Drops the waiting commit at the end of a term.
    pub(super) fn reset(&mut self) {
        *self = Claims { begun: self.begun, clear: self.begun, commit: None };
    }

    /// Begins a check.
    pub(super) fn begin(&mut self, now: Instant, voter: &mut Voter<'_>) -> CheckToken {
        self.begun += 1;
        voter.check_claims(now, CheckToken(self.begun));
        CheckToken(self.begun)
    }

    /// Returns the next check, and begins it unless another is in progress.
    pub(super) fn begin_if_idle(&mut self, now: Instant, voter: &mut Voter<'_>) -> CheckToken {
        if self.begun == self.clear { self.begin(now, voter) } else { CheckToken(self.begun + 1) }
    }

    /// Begins the check that confirms a durable commit.
    pub(super) fn on_durable(&mut self, now: Instant, commit: CommitNo, voter: &mut Voter<'_>) {
        self.commit = Some((commit, self.begin(now, voter)));
    }

    /// Called when a check has found no later leader. Returns the commit that this confirms.
    pub(super) fn on_clear(&mut self, CheckToken(check): CheckToken) -> Option<CommitNo> {
        self.clear = check;
        self.commit.take_if(|(_, awaited)| awaited.0 <= check).map(|(commit, _)| commit)
    }

    /// Whether this check of the current term, or a later one, has found no later leader.
    pub(super) fn is_clear(&self, CheckToken(check): CheckToken) -> bool {
        self.clear >= check
    }
}
