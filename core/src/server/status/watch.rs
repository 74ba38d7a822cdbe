//! A client's watch on the [table of waiters](super::waiters): a request that the leader answers
//! only when there is an event for that client.
//!
//! # Invariants
//!
//! * `is_due` stays set until a request is answered, so no event is lost between two requests.
//! * A listing sets `has_listed`, and the next new waiter makes the watch due. So a client hears of
//!   every waiter that its last listing may lack, and one that never lists hears of none.

use crate::mutant;
use crate::server::asked::Asked;

/// The state of a client's watch in this term.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Watch {
    request: Option<Asked>,
    has_listed: bool,
    is_due: bool,
}

impl Watch {
    /// Keeps the client's request.
    pub(super) fn on_request(&mut self, asked: Asked) {
        self.request = Some(asked);
        mutant!(WaiterNewsForgotten => self.is_due = false);
    }

    /// Records that the client has listed waiters.
    pub(super) fn on_listed(&mut self) {
        self.has_listed = true;
    }

    /// Records that the table has a new waiter.
    pub(super) fn on_new_waiter(&mut self) {
        self.is_due |= core::mem::take(&mut self.has_listed);
    }

    /// Has the present request answered, or else the next.
    pub(super) fn make_due(&mut self) {
        self.is_due = true;
    }

    /// Takes the request if it is to be answered.
    pub(super) fn take_due(&mut self) -> Option<Asked> {
        let request = self.request.take_if(|_| self.is_due)?;
        self.is_due = false;
        Some(request)
    }
}
