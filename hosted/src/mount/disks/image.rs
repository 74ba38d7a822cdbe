//! The open file of an export, and its lock against a second user.
//!
//! # Invariants
//!
//! * The calls here wait for their answer, so no guest request may be in flight.
//! * The lock is a cluster-wide fcntl(2) lock on the byte with which QEMU excludes other writers.
//!   It is held only while a guest's queues run, so that it passes to a migration's destination.

use super::Export;
use crate::fuse::Filesystem;
use crate::fuse::errno;
use crate::mount::inbox::Notice;
use crate::mount::{Client, Dispatcher, MountNode};
use crate::platform::clock::BootClock;
use crate::platform::node;
use crate::platform::wait::wait;
use crate::sync::locked;
use outrider_core::client::mount::MountState;
use outrider_core::client::op::{
    Caller, Handle, Op, OpError, OpenAccess, OpenHow, Reply, RequestId,
};
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::ClientId;
use outrider_hal::Clock;
use std::sync::Arc;

/// QEMU locks this byte of an image while it lets no other process write.
const LOCKED_BYTE: u64 = 201;

pub(super) type Requests = Dispatcher<node::Handle<MountNode>>;

/// An exported file.
pub(super) struct Image {
    pub(super) requests: Arc<Requests>,
    pub(super) export: Arc<Export>,
    /// `None` once the file is lost.
    handle: Option<Handle>,
    size: u64,
}

impl Image {
    pub(super) fn new(requests: Arc<Requests>, export: Arc<Export>) -> Image {
        Image { requests, export, handle: None, size: 0 }
    }

    /// The open file, unless it is lost.
    pub(super) fn handle(&self) -> Option<Handle> {
        self.handle
    }

    /// The disk's size in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Starts an operation. Permissions were checked at the open.
    pub(super) fn submit(&self, op: Op) -> RequestId {
        self.requests.submit_internal(&self.export.inbox, Caller::checked(0, 0, 0), op)
    }

    fn call(&self, op: Op) -> Result<Reply, OpError> {
        self.submit(op);
        self.answer()
    }

    fn answer(&self) -> Result<Reply, OpError> {
        let inbox = &self.export.inbox;
        loop {
            if let Some((_, Notice::Done(result, _))) = inbox.take().pop() {
                // The sleep may have taken a wake-up that was meant for the thread's main loop.
                inbox.waker.wake();
                return result;
            }
            if inbox.may_sleep() {
                // Check again, whatever ended the wait.
                let _ = wait(&inbox.waker, &[], BootClock.now(), None);
            }
        }
    }

    /// Continues with a file that is open, or lost.
    pub(super) fn inherit(&mut self, opened: Option<(Handle, u64)>) {
        self.handle = opened.map(|(handle, _)| handle);
        self.size = opened.map_or(self.size, |(_, size)| size);
        locked(&self.export.control).opened = opened;
    }

    /// Opens the file.
    pub(super) fn open(&mut self, caller: Caller) -> Result<(), String> {
        let Export { spec, inbox, .. } = &*self.export;
        // A handle for both could be mapped, for which the mount makes provisions.
        let access = if spec.is_read_only { OpenAccess::Read } else { OpenAccess::Write };
        self.requests.submit_internal(
            inbox,
            caller,
            Op::Open { ino: spec.ino, how: OpenHow::new(access) },
        );
        let answer = self.answer();
        let Ok(Reply::Opened(handle)) = answer else {
            let error = errno(answer.err().unwrap_or(OpError::Io));
            return Err(format!("the mount cannot open it: {error}"));
        };
        self.handle = Some(handle);
        self.measure().map_err(|error| format!("the mount cannot read its size: {}", errno(error)))
    }

    /// Takes the file's present size as the disk's.
    pub(super) fn measure(&mut self) -> Result<(), OpError> {
        if let Some(handle) = self.handle
            && let Reply::Attr(attr) = self.call(Op::Getattr { ino: self.export.spec.ino })?
        {
            self.inherit(Some((handle, attr.size)));
        }
        Ok(())
    }

    /// Takes the lock, if the export needs one. Fails with [`OpError::Again`] if another has it.
    pub(super) fn try_lock(&self) -> Result<(), OpError> {
        let (Export { spec, inbox, .. }, handle) = (&*self.export, self.handle.ok_or(OpError::Io)?);
        // A snapshot has no writers, and no server for locks.
        if spec.is_shared
            || self.requests.client().with(|it, _| it.volume_status().client.is_none())
        {
            return Ok(());
        }
        let lock = FileLock {
            file: File { ino: spec.ino, family: Family::Fcntl },
            owner: Owner { client: ClientId(0), id: handle.0 },
            kind: if spec.is_read_only { Kind::Shared } else { Kind::Exclusive },
            span: Span { first: LOCKED_BYTE, last: LOCKED_BYTE },
            pid: std::process::id(),
            handle: handle.0,
        };
        self.requests.try_lock_internal(inbox, &lock);
        self.answer().map(drop)
    }

    /// Releases the lock, if it is held.
    pub(super) fn unlock(&self) {
        self.handle
            .into_iter()
            .for_each(|it| self.requests.handle_close(self.export.spec.ino, it.0));
    }

    /// Closes the file if an eviction has lost it. A lost lock would restrict other programs.
    pub(super) fn close_if_lost(&mut self) {
        let client = self.requests.client();
        let is_lost = |handle| {
            client.with(|node, _| {
                let has_failed =
                    matches!(Client::state(node), MountState::Evicted | MountState::Refused);
                has_failed || node.rejoin().handles().is_lost(handle)
            })
        };
        if self.handle.is_some_and(is_lost) {
            self.export.warn(
                "all requests fail after the eviction, and unflushed writes are lost; stop the \
                 guest, and then remove the export and add it again",
            );
            self.release();
        }
    }

    /// Makes the writes durable, and closes the file.
    pub(super) fn close(&mut self) -> Result<(), String> {
        let (ino, writes) = (self.export.spec.ino, !self.export.spec.is_read_only);
        let sync = |handle| self.call(Op::Fsync { ino, handle, data_only: false });
        let synced = self.handle.filter(|_| writes).map(sync).transpose();
        self.release();
        synced.map(drop).map_err(|_| {
            "it is removed, but writes that the guest has not flushed may be lost".to_owned()
        })
    }

    fn release(&mut self) {
        let ino = self.export.spec.ino;
        // This fails only in a client that has ended.
        let _ = self.handle.map(|handle| self.call(Op::Release { ino, handle }));
        self.inherit(None);
    }
}
