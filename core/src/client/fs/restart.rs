//! Support for holding back requests that have changed nothing yet, as a freeze does.

use super::{Fs, Task};
use crate::client::op::{Op, OpError};

impl Task {
    /// Whether the request can start again later, as if it had only just arrived. No transfer may
    /// be in flight.
    #[must_use]
    pub fn can_restart(&self, op: &Op) -> bool {
        match op {
            // Ending the task would close the handle.
            Op::Release { .. } => self.opened.is_none(),
            _ => self.abort_result(op, false) == Some(Err(OpError::Interrupted)),
        }
    }

    /// Forgets the attempts of a request, after [`Fs::end_task`].
    pub fn restart(&mut self) {
        *self = Task { may_be_retry: self.may_be_retry, ..Task::for_request() };
    }
}

impl Fs<'_> {
    /// Whether the operation may change an item or file data.
    #[must_use]
    pub fn may_change(&self, op: &Op) -> bool {
        match op {
            Op::Open { how, .. } => how.truncate,
            // It frees the file's speculative preallocation.
            Op::Release { handle, .. } => self.table.blocks_reserved(*handle).1,
            _ => op.writes(),
        }
    }
}
