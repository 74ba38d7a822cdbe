//! The steps that the coherence code asks its owner to take, and the tasks that can block.

use super::kernel::waits::Progress;
use super::names::EntryKey;
use super::pages::InvalidationId;
use super::{Coherence, Kernel};
use crate::fuse::{Buffer, Values};
use crate::sync::locked;
use outrider_core::client::op::{OpError, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::lock::client::kernel_cache::Invalidation;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A step for the owner to take.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are requests, and are passed on at once")]
pub enum Action {
    /// Submit this request to the client.
    Submit(RequestId, Request<Buffer>),
    /// Fail this request, which the client has not seen.
    Fail(RequestId, OpError),
    /// Tell the client to forget one lookup of this inode, which the kernel has not got.
    Forget(Ino),
    /// [Run](Coherence::run) this task on a thread that may block.
    Run(Task),
    /// Report to the client that the reply barrier of this invalidation has passed.
    RepliesApplied(Invalidation),
    /// Report to the client that this invalidation is complete.
    Invalidated(Invalidation),
    /// Report that [`Coherence::invalidate_all`] is complete.
    AllInvalidated,
    /// Report that [`Coherence::drop_snapshot_pages`] with this number is complete.
    SnapshotPagesDropped(u64),
}

/// Work that can block in the kernel.
#[derive(Debug)]
pub struct Task(pub(super) Work);

#[derive(Debug)]
pub(super) enum Work {
    InvalidateMetadata(Invalidation),
    InvalidateAllAttributes,
    InvalidateAll,
    ExpireEntry(EntryKey),
    /// Expires a late name whose thread has left its call, and reports that with this mark.
    ExpireLateName(EntryKey, u64),
    /// Drops a late name that has turned out wrong.
    DropName(EntryKey),
    /// Invalidates these inodes again when this thread has applied its reply.
    AwaitLateThread(u32, Vec<Ino>),
    /// Gives the kernel the attributes of a file in use.
    Sync(Ino),
    /// A call of that sync, unless the kernel has these values.
    Refresh(Ino, Option<Values>),
    /// Takes a file's inode lock for its sync.
    Seek(Ino),
    /// Drops the cached listing of a directory, and then sets the flag.
    DropListing(Ino, Arc<AtomicBool>),
    /// Drops the cached listing of a directory, and then submits this open of it.
    DropListingAndOpen(Ino, RequestId, Box<Request<Buffer>>),
    InvalidatePages(InvalidationId),
    /// Another attempt, unless the current one finishes soon.
    RetryPages(InvalidationId),
    WatchLateWriteBack(RequestId, Ino),
    /// The barrier for the copies of a file's pages.
    AwaitCopies(Ino),
}

impl From<Work> for Action {
    fn from(work: Work) -> Action {
        Action::Run(Task(work))
    }
}

impl Coherence {
    /// Runs a task to its end, and passes what follows from it to `perform`.
    pub async fn run(&self, kernel: &impl Kernel, task: Task, perform: impl Fn(Action)) {
        match task.0 {
            Work::InvalidateMetadata(invalidation) => {
                self.invalidate_metadata(kernel, invalidation, &perform).await;
            }
            Work::DropListing(dir, is_done) => {
                self.drop_listing(kernel, dir, &is_done, &perform).await;
            }
            Work::DropListingAndOpen(dir, id, request) => {
                // An error means that the connection has ended.
                let _ = kernel.invalidate_pages(dir, 0..u64::MAX).await;
                locked(&self.listings).end_drop(dir, id);
                perform(Action::Submit(id, *request));
            }
            Work::InvalidateAllAttributes => self.metadata.invalidate_all(kernel, &perform),
            Work::InvalidateAll => {
                self.metadata.await_expiry(kernel).await;
                self.metadata.invalidate_all(kernel, &perform);
                let dirs = locked(&self.listings).outdate(..);
                self.drop_listings(kernel, dirs, &perform).await;
                let next = locked(&self.pages).invalidate_all();
                perform(next);
            }
            // This only provokes a request. If it fails, the barrier waits for the TTL.
            Work::ExpireEntry((dir, name)) => drop(kernel.expire_entry(dir, &name).await),
            Work::ExpireLateName(place, mark) => self.expire_late_name(kernel, place, mark).await,
            Work::DropName(place) => self.drop_name(kernel, place).await,
            Work::AwaitLateThread(thread, inodes) => {
                Progress::of([thread]).finish(kernel).await;
                for ino in inodes {
                    self.invalidate_attributes(kernel, ino);
                }
            }
            Work::Sync(ino) => self.sync(kernel, ino, &perform).await,
            Work::Refresh(ino, unless) => self.run_refresh(kernel, ino, unless).await,
            Work::Seek(ino) => self.run_seek(kernel, ino).await,
            Work::InvalidatePages(id) => self.invalidate_pages(kernel, id, &perform).await,
            Work::RetryPages(id) => self.retry_pages(kernel, id, &perform).await,
            Work::AwaitCopies(ino) => self.await_copies(kernel, ino).await,
            Work::WatchLateWriteBack(id, ino) => {
                self.watch_late_write_back(kernel, id, ino, &perform).await;
            }
        }
    }

    /// Invalidates entries, attributes and ACLs. The last invalidation of a revoke also covers
    /// listings, after the reply barrier: dropping one makes the kernel discard attributes.
    async fn invalidate_metadata(
        &self,
        kernel: &impl Kernel,
        invalidation: Invalidation,
        perform: &impl Fn(Action),
    ) {
        let dirs = if invalidation.includes_entries {
            Vec::new()
        } else {
            locked(&self.listings).release(&invalidation.name)
        };
        self.metadata.invalidate(kernel, invalidation, perform).await;
        self.drop_listings(kernel, dirs, perform).await;

        let next = self.metadata.finish(&invalidation);
        perform(Action::Invalidated(invalidation));
        if let Some(next) = next {
            perform(Work::InvalidateMetadata(next).into());
        }
    }
}
