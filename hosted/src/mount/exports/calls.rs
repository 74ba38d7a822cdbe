//! The operations that an export submits to the client.

use crate::fuse::{Buffer, wall_clock};
use crate::mount::inbox::{Inbox, Notice};
use crate::mount::{Dispatcher, MountNode};
use crate::platform::clock::BootClock;
use crate::platform::node;
use crate::platform::wait::wait;
use outrider_core::client::op::{
    Caller, Op, OpBuffer, OpError, Reply, Request, RequestId, TARGET_BYTES_MAX,
};
use outrider_hal::Clock;
use std::sync::Arc;

/// Room for the value of an attribute.
const VALUE_BYTES: usize = 256;
/// The caller of a writable export's requests. Permissions were checked when it was added.
pub(super) const WRITER: Caller = Caller::checked(0, 0, 0);
/// The caller of all other requests. It needs no process to enter a private snapshot.
pub(super) const READER: Caller = Caller::new(0, 0, 0);

pub(super) type Requests = Dispatcher<node::Handle<MountNode>>;

/// The request for an operation with this input.
pub(super) fn request(caller: Caller, op: Op, payload: &[u8]) -> Request<Buffer> {
    let buffer = match op {
        Op::Getxattr { .. } => Some(Buffer::new(VALUE_BYTES)),
        Op::Readlink { .. } => Some(Buffer::new(TARGET_BYTES_MAX)),
        _ => (!payload.is_empty()).then(|| Buffer::copy(payload)),
    };
    let buffer = buffer.map(|buf| OpBuffer { buf, len: payload.len() });
    Request { caller, now: wall_clock(), op, buffer }
}

/// Waits for the result of a request, and drops all others. It is cancelled once `gives_up`.
pub(super) fn await_result(
    requests: &Requests,
    (inbox, id): (&Arc<Inbox>, RequestId),
    gives_up: impl Fn() -> bool,
) -> (Result<Reply, OpError>, Vec<u8>) {
    loop {
        let notice = inbox.take().into_iter().find(|(other, _)| *other == id);
        if let Some((_, Notice::Done(result, bytes))) = notice {
            // The sleep may have taken a wake-up that was meant for the thread's main loop.
            inbox.waker.wake();
            return (result, bytes);
        }

        if gives_up() {
            requests.cancel(id);
        }
        if inbox.may_sleep() {
            // Check again, whatever ended the wait.
            let _ = wait(&inbox.waker, &[], BootClock.now(), None);
        }
    }
}

/// Whether a call that has failed with this error may succeed later.
pub(super) fn can_pass(error: OpError) -> bool {
    use OpError::{Again, Busy, Interrupted, Io, NoLocks, NoMemory, NoSpace, Quota};
    matches!(error, Again | Busy | Interrupted | Io | NoLocks | NoMemory | NoSpace | Quota)
}
