//! The opening and closing of an export's file: at its start and end, after an eviction, and when
//! another file is at its path.
//!
//! Unlike all other calls of an export, these wait for their answers. See
//! `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * No request of a guest is in flight meanwhile.
//! * The file changes only while no guest is connected or expected.

use super::super::calls::await_result;
use super::super::ownership::{Claim, OpenImage, Ownership};
use super::super::path::unlock_paths;
use super::super::unsynced::Unsynced;
use super::super::{Export, State};
use super::Image;
use crate::fuse::errno;
use crate::mount::Client;
use crate::sync::locked;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Caller, Handle, Op, OpError, OpenAccess, OpenHow, Reply};
use outrider_core::format::Ino;
use std::hash::{BuildHasher, RandomState};

impl Image {
    /// Waits for a result. Other results are dropped.
    fn call(&mut self, caller: Caller, op: Op) -> Result<Reply, OpError> {
        self.measuring = None;
        self.calling = None;
        self.lookups.forget_call();

        let is_opening = matches!(op, Op::Getattr { .. } | Op::Open { .. });
        let id = self.submit_as(caller, op, &[]);
        let gives_up = || is_opening && locked(&self.export.control).is_removed;
        await_result(&self.requests, (&self.export.inbox, id), gives_up).0
    }

    /// What the ownership needs to know of the file that has this handle.
    fn describe(&self, handle: Handle) -> OpenImage {
        let Export { spec, is_serverless, .. } = &*self.export;
        let (has_clones, recovery) = self.requests.client().with(|node, _| {
            (node.config().volume.has_clones(), node.config().volume.fields().limits.recovery())
        });
        OpenImage {
            ino: self.ino,
            handle,
            pid: std::process::id(),
            is_writable: !spec.is_read_only,
            is_shared: spec.is_shared,
            is_serverless: *is_serverless,
            has_clones,
            recovery,
            path_id: spec.path_id(),
            export_id: spec.id(),
        }
    }

    /// Gives the ownership the present path, and the volume's present settings.
    pub(in super::super) fn describe_again(&mut self) {
        if let Some(image) = self.handle().map(|handle| self.describe(handle)) {
            self.with_owner(|owner| owner.handle_change(image));
        }
    }

    /// Continues with a file that is open, or lost.
    pub(in super::super) fn inherit(&mut self, open: Option<(Handle, Claim)>, size: u64) {
        self.open = open.map(|(handle, claim)| {
            (handle, Ownership::new(self.describe(handle), claim, RandomState::new().hash_one(0)))
        });
        self.size = size;
        self.calling = None;
        self.evictions = self.count_evictions();
        locked(&self.export.control).opened = self.handle().map(|handle| (handle, size));
    }

    fn count_evictions(&self) -> u64 {
        self.requests.client().with(|node, _| node.rejoin().counters().evictions)
    }

    fn count_failed_flushes(&self) -> u64 {
        self.requests.client().with(|node, _| node.counters().flushes_failed)
    }

    /// Opens the file, for a guest with this claim.
    pub(in super::super) fn open(&mut self, caller: Caller, claim: Claim) -> Result<(), String> {
        let opened = self.open_file(caller, self.ino);
        self.loss = opened.err().filter(|error| *error == OpError::Stale);
        let (handle, size) =
            opened.map_err(|error| format!("the mount cannot open it: {}", errno(error)))?;
        self.inherit(Some((handle, claim)), size.max(self.size));
        Ok(())
    }

    /// Returns a handle and the size.
    fn open_file(&mut self, caller: Caller, ino: Ino) -> Result<(Handle, u64), OpError> {
        let Reply::Attr(attr) = self.call(self.caller(), Op::Getattr { ino })? else {
            return Err(OpError::Io);
        };

        // A handle for reads and writes could be mapped, for which the mount makes provisions.
        let access =
            if self.export.spec.is_read_only { OpenAccess::Read } else { OpenAccess::Write };
        // Only a guest's requests wait for offline data, since those can be withdrawn.
        let how = OpenHow { nonblocking: access.writes(), ..OpenHow::new(access) };
        let Reply::Opened(handle) = self.call(caller, Op::Open { ino, how })? else {
            return Err(OpError::Io);
        };

        self.flushes_failed = self.count_failed_flushes();
        self.times.note_answer();
        Ok((handle, attr.size))
    }

    /// Changes to the file that is now at the path, once all is done for the last guest. No peer
    /// may be connected. Returns whether it has.
    pub(in super::super) fn follow_path(&mut self) -> bool {
        let Some(Ok(ino)) = self.lookups.settled() else { return false };
        let is_busy = self.is_calling() || self.owner().is_some_and(Ownership::is_leaving);
        if ino == self.ino || is_busy {
            return false;
        }

        // The export keeps its file unless the new one opens.
        let (handle, size) = match self.open_file(self.caller(), ino) {
            Ok(opened) => opened,
            Err(error) => {
                self.lookups.note_failure(error);
                return false;
            }
        };

        self.release();
        self.unlock_path();
        self.ino = ino;
        self.loss = None;
        self.inherit(Some((handle, Claim::default())), size);
        self.requests.disks().note_file(&self.export, ino);
        true
    }

    /// Whether the open file fails all requests.
    fn is_handle_lost(&self, handle: Handle) -> bool {
        self.requests.client().with(|node, _| {
            matches!(Client::state(node), MountState::Evicted | MountState::Refused)
                || node.rejoin().handles().is_lost(handle)
        })
    }

    /// Whether an eviction has ended the locks. If so, a [check](Self::check_client) follows, which
    /// decides about the requests that have failed.
    pub(in super::super) fn notices_eviction(&self) -> bool {
        let is_evicted = self.handle().is_some_and(|handle| {
            self.is_handle_lost(handle) || self.evictions != self.count_evictions()
        });
        if is_evicted {
            self.export.ask(|control| control.must_check = true);
        }
        is_evicted
    }

    /// Handles an error that cannot pass, and an eviction. That is like a crash: if `may_reopen`,
    /// the guest continues unless it has lost a write, or another has used the image.
    pub(in super::super) fn check_client(&mut self, may_reopen: bool) {
        let Some((handle, owner)) = &self.open else { return };
        let writes = !self.export.spec.is_read_only;
        let may_have_lost_overwrites =
            writes && !owner.is_idle() && self.flushes_failed != self.count_failed_flushes();
        let is_unsynced = self.unsynced.is_at_risk() || may_have_lost_overwrites;
        let claim = owner.claim().clone().without_locks(self.ledger.mtime_max(), is_unsynced);

        if self.loss.is_some() {
            self.release();
        } else if self.is_handle_lost(*handle) {
            self.ledger.set_unsynced(is_unsynced);
            locked(&self.export.control).state = State::Blocked;
            self.release();
            if !may_reopen || self.open(self.caller(), claim).is_err() {
                self.export.warn(
                    "all requests fail after the eviction, and unflushed writes are lost; stop the \
                     guest, and then add the export again",
                );
            }
        } else if self.evictions != self.count_evictions() {
            self.inherit(Some((*handle, claim)), self.size);
        }
    }

    /// Makes the writes durable, and closes the file.
    pub(in super::super) fn close(&mut self) -> Result<(), String> {
        let mut has_sync_failed = false;
        if !self.export.spec.is_read_only
            && let Some(handle) = self.handle()
        {
            let sync = Op::Fsync { ino: self.ino, handle, data_only: false };
            has_sync_failed = self.call(self.caller(), sync).is_err();
        }
        if self.owner().is_some_and(Ownership::has_dirty_mark) {
            self.export.warn("its guest must boot again: the end of its writes is not recorded");
        }
        let had_sync_error = self.with_owner(Ownership::take_sync_error) == Some(true);

        self.release();
        self.unlock_path();

        if had_sync_error || has_sync_failed {
            return Err(
                "it is removed, but writes that the guest has not flushed may be lost".into()
            );
        }
        Ok(())
    }

    /// Ends the lock of the path, which a guest keeps even if its file is lost.
    pub(in super::super) fn unlock_path(&self) {
        unlock_paths(&self.requests, self.export.spec.id());
    }

    /// Closes the file, which ends its locks.
    fn release(&mut self) {
        self.cancel_calls();
        if let Some(handle) = self.handle() {
            // This fails only in a client that has ended.
            let _ = self.call(self.caller(), Op::Release { ino: self.ino, handle });
        }

        self.unsynced = Unsynced::default();
        self.inherit(None, self.size);
    }
}
