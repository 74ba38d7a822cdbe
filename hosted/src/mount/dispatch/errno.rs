//! Error policy: which requests are rejected before they reach the client, and which error the
//! kernel receives for one that has failed.

use super::pending::{Pending, RequestKind, Signal};
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::Buffer;
use crate::mount::buffers::BUFFER_BYTES_MIN;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError, Request};

impl<H: ClientHandle> Dispatcher<H> {
    /// The error to send to the kernel. Two cases have side effects there:
    ///
    /// * If revalidating a cached name fails with anything but EINTR or ENOMEM, the kernel unmounts
    ///   what is mounted on or below it. So a lookup that could not be executed gets one of these
    ///   two. A device read error is still reported.
    /// * If an unlink, rmdir or rename fails with EINTR, the kernel assumes that it may have
    ///   happened, and unmounts likewise. So these never get EINTR.
    ///
    /// Also records a failed write, to recognize the truncation that may follow it.
    pub(super) fn kernel_error(&self, error: OpError, pending: &Pending) -> OpError {
        let is_cancelled = error == OpError::Interrupted;
        match &pending.kind {
            RequestKind::Lookup if error == OpError::Io && self.has_shut_down() => {
                OpError::Interrupted
            }
            // The server's lock table is full.
            RequestKind::Lookup if error == OpError::Again => OpError::NoMemory,
            RequestKind::Lookup => error,
            // Any signal interrupts a wait for a file lock, or for waiters.
            RequestKind::Lock | RequestKind::Watch if pending.signal != Signal::None => error,
            RequestKind::RemovesName if is_cancelled => OpError::Io,
            RequestKind::Write { through: Some(handle), .. } if pending.copying.is_none() => {
                self.failed_writes.add(*handle, pending.pid);
                if is_cancelled && pending.signal != Signal::Fatal { OpError::Io } else { error }
            }
            // It was cancelled, but not by a fatal signal.
            _ if is_cancelled && pending.signal != Signal::Fatal => OpError::Io,
            _ => error,
        }
    }

    /// Whether the client has stopped accepting requests.
    fn has_shut_down(&self) -> bool {
        match self.client.with(|client, _| client.state()) {
            MountState::Joining | MountState::Mounted | MountState::Suspended => false,
            MountState::Leaving | MountState::Left | MountState::Evicted | MountState::Refused => {
                true
            }
        }
    }

    /// The error for a request that must not reach the client, if any.
    pub(super) fn rejection(&self, request: &Request<Buffer>) -> Option<OpError> {
        let capacity = request.buffer.as_ref().map_or(usize::MAX, |op_buffer| op_buffer.buf.len());
        match request.op {
            Op::Readdir { .. } if capacity < BUFFER_BYTES_MIN => Some(OpError::Invalid),
            // The kernel never repeats these, so a rejection would leak the handle.
            Op::Release { .. } | Op::Releasedir { .. } => None,
            Op::Lookup { .. } => self.is_failing().then_some(OpError::Interrupted),
            _ if self.coherence.reads_lost_page(&request.op) => Some(OpError::Io),
            _ => self.is_failing().then_some(OpError::Io),
        }
    }
}
