//! The faults that the dispatcher [reports](fault): calls that fail, and those of the archiver.

use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::Buffer;
use crate::sys::fault::{self, IncidentKind};
use outrider_api::xattr::ARCHIVER_FAULT_XATTR;
use outrider_core::client::op::{Op, OpError, Reply, Request, RequestId};
use outrider_core::format::Ino;

impl<H: ClientHandle> Dispatcher<H> {
    /// Reports a call that has failed with EIO. Every other error has its cause in the call, or is
    /// a lack of space, which is a condition of its own.
    pub(super) fn report_failed_call(&self, subject: Option<Ino>) {
        self.report_failure(
            subject,
            "calls on a mount fail with EIO; outrider status names the files",
        );
    }

    /// Reports the failure of a program's or a guest's request, unless bad data explains it.
    pub(in crate::mount) fn report_failure(&self, subject: Option<Ino>, message: &str) {
        if !self.client.with(|client, now| client.is_reporting_bad_read(now)) {
            fault::report_repeated(IncidentKind::FailedCall, subject.as_slice(), message);
        }
    }

    pub(super) fn reply_at_once(&self, id: RequestId, result: Result<Reply, OpError>) {
        if let Some(replies) = self.replies.get() {
            // A reply fails only after the connection has ended.
            let _ = replies.reply(id, result, &[]);
        }
    }
}

/// Carries out a request that sets [`ARCHIVER_FAULT_XATTR`]. `None` for any other request.
pub(super) fn report_for_archiver(request: &Request<Buffer>) -> Option<Result<Reply, OpError>> {
    let Op::Setxattr { name, .. } = &request.op else { return None };
    if name.bytes() != ARCHIVER_FAULT_XATTR.as_bytes() {
        return None;
    }
    if request.caller.uid != 0 {
        return Some(Err(OpError::NotPermitted));
    }

    let value = request.buffer.as_ref().map_or(&[][..], |value| &value.buf[..value.len]);
    fault::report_repeated(IncidentKind::ArchiverError, &[], &String::from_utf8_lossy(value));
    Some(Ok(Reply::Empty))
}
