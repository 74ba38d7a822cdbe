//! Waiters on an empty pool, and the loan refusal that makes each of them fail.
//!
//! # Invariants
//!
//! * A refusal applies only to tasks that were waiting when the refused request was sent. A later
//!   task gets a new request, because space may have been freed since.
//! * Tasks that hold a partial allocation (`holders`) fail first. They free their blocks, which may
//!   be enough for the others.
//! * `overwrites` have a reserve, so the refusal of a loan for growth does not apply to them.

use crate::mutant;

/// One class of waiters.
#[derive(Debug, Clone, Copy, Default)]
struct Waiting {
    /// The last request sent before the newest waiter arrived.
    since: Option<u64>,
    /// The last request that was refused for this class.
    refused: u64,
}

impl Waiting {
    /// Whether a waiter still needs the answer to a request.
    fn is_unanswered(&self) -> bool {
        self.since.is_some_and(|since| since >= self.refused)
    }

    fn want(&mut self, since: &mut Since, requests: u64) -> bool {
        let came = *since.get_or_insert(requests);
        mutant!(RefusalRemembered => let came = 0);
        if self.refused > came {
            *since = None;
            return true;
        }
        self.since = self.since.max(Some(came));
        false
    }
}

/// The request count when a task started to wait. The task keeps it until it is served.
pub type Since = Option<u64>;

/// The waiters of one pool.
#[derive(Debug, Clone, Copy, Default)]
pub struct Need {
    /// Number of loan requests sent.
    requests: u64,
    /// Tasks that free their partial allocation if they fail.
    holders: Waiting,
    others: Waiting,
    /// Overwrites of shared data.
    overwrites: Waiting,
}

impl Need {
    /// Registers a task that found the pool empty. Returns whether it must fail. `holds` means that
    /// the task frees its allocation if it fails.
    pub(in crate::client) fn want(&mut self, since: &mut Since, holds: bool) -> bool {
        let of = if holds { &mut self.holders } else { &mut self.others };
        of.want(since, self.requests)
    }

    /// The same for an overwrite of shared data.
    pub(super) fn want_for_overwrite(&mut self, since: &mut Since) -> bool {
        self.overwrites.want(since, self.requests)
    }

    /// Whether such an overwrite needs a loan request.
    #[must_use]
    pub fn is_overwrite_unanswered(&self) -> bool {
        self.overwrites.is_unanswered()
    }

    /// Whether another task has started to wait since the last loan.
    #[must_use]
    pub fn has_waiters(&self) -> bool {
        self.holders.since.is_some() || self.others.since.is_some()
    }

    /// Whether such a task needs a loan request.
    #[must_use]
    pub fn is_unanswered(&self) -> bool {
        self.holders.is_unanswered() || self.others.is_unanswered()
    }

    /// Records that a loan request was sent.
    pub fn on_requested(&mut self) {
        self.requests += 1;
    }

    /// Records that the last request was refused.
    pub fn refuse(&mut self) {
        let gives_back = self.holders.since.take().is_some_and(|since| since < self.requests);
        self.holders.refused = self.requests;
        if !gives_back {
            self.others.refused = self.requests;
        }
    }

    /// Records, after [`refuse`](Self::refuse), that this request was for overwrites.
    pub fn refuse_overwrites(&mut self) {
        if self.others.refused == self.requests {
            self.overwrites.refused = self.requests;
        }
    }

    /// Records a loan that serves only overwrites.
    pub(super) fn on_lent_for_overwrites(&mut self) {
        self.overwrites.since = None;
    }

    /// Records a loan. Tasks that still need more register again.
    pub fn on_lent(&mut self) {
        (self.holders.since, self.others.since, self.overwrites.since) = (None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutant::{Mutant, activate};

    /// Whether a task that arrives after a refusal is wrongly failed, or gets no new request.
    fn late_waiter_fails() -> bool {
        let mut need = Need::default();
        let mut early = None;
        assert!(!need.want(&mut early, false) && need.is_unanswered());
        need.on_requested();
        need.refuse();
        let (mut late, is_refused) = (None, need.want(&mut early, false));
        assert!(is_refused && !need.is_unanswered());
        let is_refused = need.want(&mut late, false);
        is_refused || !need.is_unanswered()
    }

    #[test]
    fn refusal_applied_to_later_waiters_caught() {
        assert!(!late_waiter_fails());
        activate(Some(Mutant::RefusalRemembered));
        let is_caught = late_waiter_fails();
        activate(None);
        assert!(is_caught);
    }

    #[test]
    fn holder_of_partial_allocation_fails_first() {
        let (mut need, mut large, mut small) = (Need::default(), None, None);
        assert!(!need.want(&mut large, true) && !need.want(&mut small, false));
        need.on_requested();
        need.refuse();
        assert!(need.want(&mut large, true) && !need.want(&mut small, false));
        assert!(need.is_unanswered());
        // The blocks that the holder freed were not enough.
        need.on_requested();
        need.refuse();
        assert!(need.want(&mut small, false));
        assert!(!need.is_unanswered());
    }

    #[test]
    fn refusal_of_earlier_request_does_not_fail_waiter() {
        let (mut need, mut since) = (Need::default(), None);
        need.on_requested();
        assert!(!need.want(&mut since, false));
        need.refuse();
        assert!(!need.want(&mut since, false) && need.is_unanswered());
        need.on_requested();
        need.on_lent();
        // The loan was small, and other tasks took it.
        assert!(!need.want(&mut since, false) && need.is_unanswered());
    }
}
