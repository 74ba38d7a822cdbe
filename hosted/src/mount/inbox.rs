//! The queue through which a thread gets the transfers and results of its own requests.

use crate::platform::wait::Waker;
use crate::sync::locked;
use outrider_core::client::op::{OpError, Reply, RequestId, Transfer};
use std::io;
use std::sync::Mutex;

/// A message about an internal request.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "transfers are the usual case")]
pub(super) enum Notice {
    /// Do this transfer, or [pass it on](super::Dispatcher::pass_transfer).
    Transfer(Transfer),
    /// The result, with an attribute's value, or the buffer of a read that has passed on a
    /// transfer.
    Done(Result<Reply, OpError>, Vec<u8>),
}

#[derive(Debug, Default)]
struct Notices {
    all: Vec<(RequestId, Notice)>,
    is_awaited: bool,
}

/// The notices for one thread.
#[derive(Debug)]
pub(super) struct Inbox {
    notices: Mutex<Notices>,
    pub(super) waker: Waker,
}

impl Inbox {
    pub(super) fn new() -> io::Result<Inbox> {
        Ok(Inbox { notices: Mutex::default(), waker: Waker::new()? })
    }

    pub(super) fn post(&self, id: RequestId, notice: Notice) {
        let mut notices = locked(&self.notices);
        notices.all.push((id, notice));
        if std::mem::take(&mut notices.is_awaited) {
            drop(notices);
            self.waker.wake();
        }
    }

    /// Removes all notices.
    pub(super) fn take(&self) -> Vec<(RequestId, Notice)> {
        std::mem::take(&mut *locked(&self.notices)).all
    }

    /// Whether it is empty. If so, the next notice rings the waker.
    pub(super) fn may_sleep(&self) -> bool {
        let mut notices = locked(&self.notices);
        notices.is_awaited = notices.all.is_empty();
        notices.is_awaited
    }
}
