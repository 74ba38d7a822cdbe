//! Trim requests, which take no slot in the client.
//!
//! # Invariants
//!
//! * The caller needs `CAP_SYS_ADMIN` in the mount's user namespace. One whose capabilities the
//!   mount cannot see must be root.

use super::pending::{Pending, RequestKind, Signal};
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::verdict;
use crate::sync::locked;
use outrider_core::client::op::{
    Caller, Capability, OpError, Question, RequestId, Resume, Verdict,
};
use outrider_core::format::wire::message::TrimRequest;

impl<H: ClientHandle> Dispatcher<H> {
    /// Passes a trim request to the client, or fails it.
    pub(super) fn begin_trim(&self, id: RequestId, caller: &Caller, range: TrimRequest) {
        locked(&self.pending).insert(id, Pending::new(caller.pid, RequestKind::Plain, None));
        let is_allowed = match verdict(caller, Question::Capable(Capability::SysAdmin)) {
            Verdict::Yes => true,
            Verdict::Unknown => caller.uid == 0,
            Verdict::No => false,
        };
        if !is_allowed || self.is_failing() {
            let error = if is_allowed { OpError::Io } else { OpError::NotPermitted };
            return self.fail(id, error, None);
        }
        let (taken, mut answers) =
            self.call_client(|client, now| client.submit_trim(now, id, range));
        self.handle_answers(&mut answers);
        if let Err(error) = taken {
            return self.fail(id, error, None);
        }
        // A cancellation that arrived before the client had the request had no effect.
        let signal = locked(&self.pending).get(&id).map(|pending| pending.signal);
        if signal == Some(Signal::Fatal) || self.is_failing() {
            self.drive_client(|client, now| client.resume(now, id, Resume::Interrupted));
        }
    }
}
