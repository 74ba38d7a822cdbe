//! The repeated resolution of an export's path: for each new connection, and periodically.

use super::walk::{Unresolved, Walk};
use outrider_core::client::op::{Op, OpError, Reply, RequestId};
use outrider_core::format::Ino;
use outrider_hal::Instant;
use std::time::Duration;

/// How often the path is resolved without a new connection.
const INTERVAL: Duration = Duration::from_secs(10);

/// The resolutions of one export. The first is due at once.
#[derive(Debug, Default)]
pub(in super::super) struct Lookups {
    walk: Option<Walk>,
    /// The operation in flight, which may be of an abandoned walk.
    calling: Option<RequestId>,
    /// When the next walk begins; `None` until the last one that was asked for has ended.
    due_at: Option<Instant>,
    found: Option<Result<Ino, Unresolved>>,
}

impl Lookups {
    /// The result of the last resolution.
    pub(in super::super) fn found(&self) -> Option<Result<Ino, Unresolved>> {
        self.found
    }

    /// The result of the last resolution, unless another is due or in progress.
    pub(in super::super) fn settled(&self) -> Option<Result<Ino, Unresolved>> {
        self.due_at.and(self.found)
    }

    /// Asks for a resolution that begins after this call.
    pub(in super::super) fn restart(&mut self) {
        self.walk = None;
        self.due_at = None;
    }

    /// The file that was found cannot be opened.
    pub(in super::super) fn note_failure(&mut self, error: OpError) {
        self.found = Some(Err(Unresolved::Failed(error)));
    }

    pub(in super::super) fn calling(&self) -> Option<RequestId> {
        self.calling
    }

    /// The result of the operation in flight will not come, so that is repeated.
    pub(in super::super) fn forget_call(&mut self) {
        self.calling = None;
    }

    /// When [`step`](Self::step) is due without another event.
    pub(in super::super) fn poll_timeout(&self) -> Option<Instant> {
        self.calling.is_none().then(|| self.due_at.unwrap_or(Instant(0)))
    }

    /// Submits the next operation, if one is due.
    pub(in super::super) fn step(
        &mut self,
        now: Instant,
        begin: impl FnOnce() -> Walk,
        submit: impl FnOnce(Op, &[u8]) -> RequestId,
    ) {
        if self.poll_timeout().is_some_and(|at| at <= now) {
            let (op, payload) = self.walk.get_or_insert_with(begin).call();
            self.calling = Some(submit(op, payload));
            self.due_at = None;
        }
    }

    /// Takes the result of the operation in flight.
    pub(in super::super) fn handle_answer(
        &mut self,
        now: Instant,
        result: Result<Reply, OpError>,
        bytes: &[u8],
    ) {
        self.calling = None;
        let Some(walk) = &mut self.walk else { return };
        if let Some(found) = walk.handle_answer(result, bytes).transpose() {
            self.walk = None;
            self.found = Some(found);
            self.due_at = Some(now.plus(INTERVAL));
        }
    }
}
