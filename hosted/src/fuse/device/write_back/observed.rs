//! A file system whose requests are shown to the bulk write-back first.

use crate::fuse::device::Device;
use crate::fuse::{Buffer, CopyRange, Filesystem};
use outrider_core::client::op::{Caller, Request, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::wire::message::TrimRequest;
use std::sync::Arc;

pub(in crate::fuse::device) struct Observed<F> {
    pub(in crate::fuse::device) device: Arc<Device>,
    pub(in crate::fuse::device) filesystem: Arc<F>,
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the file system's method")]
impl<F: Filesystem> Filesystem for Observed<F> {
    fn handle_request(&self, id: RequestId, request: Request<Buffer>) {
        self.device.observe_request(id, request.caller.pid, &request.op);
        self.filesystem.handle_request(id, request);
    }

    fn handle_idle(&self) {
        self.filesystem.handle_idle();
    }

    fn handle_lock(&self, id: RequestId, pid: u32, want: LockCommand, lock: &FileLock) {
        self.filesystem.handle_lock(id, pid, want, lock);
    }

    fn handle_trim(&self, id: RequestId, caller: &Caller, range: TrimRequest) {
        self.filesystem.handle_trim(id, caller, range);
    }

    fn handle_copy(&self, id: RequestId, caller: Caller, range: CopyRange) -> bool {
        self.filesystem.handle_copy(id, caller, range)
    }

    fn handle_access(&self, ino: Ino, now: Time) {
        self.filesystem.handle_access(ino, now);
    }

    fn handle_close(&self, ino: Ino, owner: u64) {
        self.filesystem.handle_close(ino, owner);
    }

    fn handle_interrupt(&self, id: RequestId) -> bool {
        self.filesystem.handle_interrupt(id)
    }
}
