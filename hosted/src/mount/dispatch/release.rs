//! The test that precedes the release of a file's data.
//!
//! The client knows only the open files of its own mount. File locks show users on other hosts too,
//! and every export holds one.
//!
//! # Invariants
//!
//! * It fails if any host holds a flock or fcntl lock on the file throughout the call.
//! * The test takes no lock, so it makes no program's lock fail.
//! * It runs in `Dispatcher::pool`, so a reload waits for it.

use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::Buffer;
use crate::mount::coherence::Action;
use outrider_core::client::op::{OpError, Reply, Request, RequestId};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};

impl<H: ClientHandle> Dispatcher<H> {
    /// Submits such a request, or fails it if the file is locked. Does not block.
    pub(super) fn submit_unless_locked(&self, id: RequestId, ino: Ino, request: Request<Buffer>) {
        let Some(this) = self.this.upgrade() else { return self.fail(id, OpError::Io, None) };
        self.pool.run(move || match this.require_unlocked(id, ino) {
            Ok(()) => this.perform(Action::Submit(id, request)),
            Err(error) => this.fail(id, error, None),
        });
    }

    fn require_unlocked(&self, id: RequestId, ino: Ino) -> Result<(), OpError> {
        // The client refuses the request then, and a serverless mount has no leader to ask.
        if self.client.with(|client, _| client.volume_status().read_only) {
            return Ok(());
        }
        let owner = Owner { client: ClientId(0), id: u64::MAX };
        for family in [Family::Fcntl, Family::Flock] {
            let (file, kind) = (File { ino, family }, Kind::Exclusive);
            let lock = FileLock { file, owner, kind, span: Span::ALL, pid: 0, handle: 0 };
            if let Reply::FileLock(Some(_)) = self.call_lock(LockCommand::Test, &lock, Some(id))? {
                return Err(OpError::Busy);
            }
        }
        Ok(())
    }
}
