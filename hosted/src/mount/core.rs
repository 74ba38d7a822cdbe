//! The core as the front-end sees it, so that tests can put another in its place.
//!
//! What this module deliberately doesn't know: when the core is called, and why.

use super::buffers::Piece;
use super::control::status::Facts;
use crate::platform::node::Handle;
use outrider_core::client::mount::{Counters, Mount, MountState};
use outrider_core::client::op::{Answer, Request, RequestId, Resume};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::Want;
use outrider_core::format::Ino;
use outrider_core::lock::client::View;
use outrider_core::lock::client::kernel_cache::Recall;
use outrider_hal::Instant;
use std::cell::Cell;

/// What a mount's front-end asks of its core: see [`Mount`], which says what each means.
pub trait Core {
    /// Takes a request, or gives it back.
    #[allow(clippy::result_large_err, reason = "what isn't taken goes back whole")]
    fn submit(
        &mut self,
        now: Instant,
        id: RequestId,
        request: Request<Piece>,
    ) -> Result<(), Request<Piece>>;

    /// The next thing it has to say.
    fn poll_answer(&mut self) -> Option<(RequestId, Answer<Piece>)>;

    /// Says something about a request in flight.
    fn resume(&mut self, now: Instant, id: RequestId, resume: Resume);

    /// Whether data that were said to be transferred are still on their way.
    fn note_behind(&mut self, behind: bool);

    /// Takes what a program asks about a lock of a file; false if there is no place for it.
    fn ask_file_lock(&mut self, id: RequestId, want: Want, lock: &FileLock) -> bool;

    /// What a process had locked of a file by fcntl(2) is free.
    fn close_file_locks(&mut self, ino: Ino, owner: u64);

    /// The next thing that the kernel is to forget.
    fn poll_recall(&mut self) -> Option<Recall>;

    /// All threads that were told of it have heard that.
    fn heard(&mut self, now: Instant, recall: &Recall);

    /// The kernel has forgotten it.
    fn forgotten(&mut self, now: Instant, recall: &Recall);

    /// Where it is in its life.
    fn state(&self) -> MountState;

    /// What it has done.
    fn counters(&self) -> Counters;

    /// What it knows of its volume.
    fn facts(&self) -> Facts;

    /// Its locks.
    fn locks(&self) -> Vec<View>;

    /// The locks of files that programs hold.
    fn file_locks(&self) -> Vec<FileLock>;
}

/// Calls into a core, from any thread, one at a time; whoever drives it goes on afterwards.
pub trait CoreHandle: Send + Sync + 'static {
    /// The core.
    type Core: Core;

    /// Calls into the core, with the time. Short: the core stands still meanwhile.
    fn with<R>(&self, act: impl FnOnce(&mut Self::Core, Instant) -> R) -> R;

    /// The same, and has the core work before this returns. `see` is shown the core whenever it may
    /// have something to say.
    fn work<R>(
        &self,
        act: impl FnOnce(&mut Self::Core, Instant) -> R,
        see: impl FnMut(&mut Self::Core),
    ) -> R;
}

impl Core for Mount<'static> {
    fn submit(
        &mut self,
        now: Instant,
        id: RequestId,
        request: Request<Piece>,
    ) -> Result<(), Request<Piece>> {
        Mount::submit(self, now, id, request)
    }

    fn poll_answer(&mut self) -> Option<(RequestId, Answer<Piece>)> {
        Mount::poll_answer(self)
    }

    fn resume(&mut self, now: Instant, id: RequestId, resume: Resume) {
        Mount::resume(self, now, id, resume);
    }

    fn note_behind(&mut self, behind: bool) {
        Mount::note_behind(self, behind);
    }

    fn ask_file_lock(&mut self, id: RequestId, want: Want, lock: &FileLock) -> bool {
        Mount::ask_file_lock(self, id, want, lock).is_ok()
    }

    fn close_file_locks(&mut self, ino: Ino, owner: u64) {
        Mount::close_file_locks(self, ino, owner);
    }

    fn poll_recall(&mut self) -> Option<Recall> {
        Mount::poll_recall(self)
    }

    fn heard(&mut self, now: Instant, recall: &Recall) {
        Mount::heard(self, now, recall);
    }

    fn forgotten(&mut self, now: Instant, recall: &Recall) {
        Mount::forgotten(self, now, recall);
    }

    fn state(&self) -> MountState {
        Mount::state(self)
    }

    fn counters(&self) -> Counters {
        Mount::counters(self)
    }

    fn facts(&self) -> Facts {
        Facts {
            fsid: self.config().volume.fsid(),
            client: self.client(),
            stable: self.stable(),
            root: self.root(),
            read_only: self.config().read_only,
        }
    }

    fn locks(&self) -> Vec<View> {
        Mount::locks(self).collect()
    }

    fn file_locks(&self) -> Vec<FileLock> {
        Mount::file_locks(self).copied().collect()
    }
}

impl CoreHandle for Handle<Mount<'static>> {
    type Core = Mount<'static>;

    fn with<R>(&self, act: impl FnOnce(&mut Mount<'static>, Instant) -> R) -> R {
        Handle::with(self, act)
    }

    fn work<R>(
        &self,
        act: impl FnOnce(&mut Mount<'static>, Instant) -> R,
        mut see: impl FnMut(&mut Mount<'static>),
    ) -> R {
        let (before, changes) = (Cell::new(None), Cell::new(false));
        let act = |mount: &mut Mount<'static>, now| {
            before.set(Some(mount.state()));
            act(mount, now)
        };
        let result = Handle::work(self, act, |mount| {
            changes.set(changes.get() || before.get() != Some(mount.state()));
            see(mount);
        });
        // Who drives it sees what has become of it after a turn.
        if changes.get() {
            self.wake();
        }
        result
    }
}
