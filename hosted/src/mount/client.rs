//! The dispatcher's interface to the client, which tests implement with a fake.

use super::buffers::PoolBuf;
use super::control::status::VolumeStatus;
use super::node::MountNode;
use super::rejoin::{Inquiry, RejoinCounters, Task};
use crate::platform::node::Handle;
use outrider_core::client::fs::ShownSnapshots;
use outrider_core::client::node::{Counters, Mount, MountState};
use outrider_core::client::op::archive::Awaited;
use outrider_core::client::op::{Answer, OpError, Request, RequestId, Resume};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::extent::Extent;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::TrimRequest;
use outrider_core::lock::client::View;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_hal::Instant;
use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

/// The operations that the dispatcher needs. [`Mount`] documents each.
pub trait Client {
    /// Submits a request, or returns it if the client cannot accept it.
    #[allow(clippy::result_large_err, reason = "a rejected request is returned whole")]
    fn submit(
        &mut self,
        now: Instant,
        id: RequestId,
        request: Request<PoolBuf>,
    ) -> Result<(), Request<PoolBuf>>;

    /// The next answer for a request in flight.
    fn poll_answer(&mut self) -> Option<(RequestId, Answer<PoolBuf>)>;

    /// Resumes a request in flight.
    fn resume(&mut self, now: Instant, id: RequestId, resume: Resume);

    /// The extents of these blocks of a request's file, and the first block that is not mapped.
    fn map_ahead(&mut self, _: Instant, _: RequestId, blocks: Range<u64>) -> (Vec<Extent>, u64) {
        (Vec::new(), blocks.end)
    }

    /// Reports whether write-behind has pending writes.
    fn note_write_behind(&mut self, has_pending: bool);

    /// Reports that write-behind has given up a write. See [`Mount::handle_lost_write`].
    fn note_lost_write(&mut self, now: Instant, is_initializing: bool);

    /// Whether the leader is being told of a bad block, which explains a failed call.
    fn is_reporting_bad_read(&self, _: Instant) -> bool {
        false
    }

    /// Submits a file lock request. Returns false if there is no slot for it.
    fn request_file_lock(
        &mut self,
        now: Instant,
        id: RequestId,
        want: LockCommand,
        lock: &FileLock,
    ) -> bool;

    /// Submits a trim request.
    ///
    /// # Errors
    ///
    /// If it cannot begin. It then gets no answer.
    fn submit_trim(&mut self, _: Instant, _: RequestId, _: TrimRequest) -> Result<(), OpError> {
        Err(OpError::NotSupported)
    }

    /// Records that a request waits for offline data. Returns the error of its refusal.
    fn note_waiter(&mut self, _: Instant, _: RequestId, _: Awaited, _: Duration) -> Option<u16> {
        None
    }

    /// Records that it no longer waits.
    fn end_waiter(&mut self, _: Instant, _: RequestId) {}

    /// A file whose missing checksums are due to be filled in.
    fn poll_unprotected(&mut self, _: Instant) -> Option<Ino> {
        None
    }

    /// The volume's super block, if the client has one.
    fn volume(&self) -> Option<&Super> {
        None
    }

    /// The blocks that clones save, if the volume has that feature.
    fn blocks_saved(&self) -> Option<u64> {
        None
    }

    /// The blocks that only snapshots hold, if the volume has that feature.
    fn blocks_held(&self) -> Option<u64> {
        None
    }

    /// Whether an option keeps some snapshots out of `.snapshots`, even for root.
    fn hides_snapshots(&self) -> bool {
        false
    }

    /// Releases an owner's fcntl(2) locks on a file.
    fn close_file_locks(&mut self, ino: Ino, owner: u64);

    /// Whether that may have any effect.
    fn has_file_locks_to_close(&self, _ino: Ino, _owner: u64) -> bool {
        true
    }

    /// The next request to invalidate the kernel's caches.
    fn poll_invalidation(&mut self) -> Option<Invalidation>;

    /// Reports that all threads have applied the replies that this invalidation covers.
    fn replies_applied(&mut self, now: Instant, invalidation: &Invalidation);

    /// Reports that this invalidation is complete.
    fn invalidated(&mut self, now: Instant, invalidation: &Invalidation);

    /// The next task of a rejoin. A client that never rejoins has none.
    fn poll_task(&mut self) -> Option<Task> {
        None
    }

    /// Completes [`Task::InvalidateAll`].
    fn caches_invalidated(&mut self) {}

    /// Completes [`Task::DropSnapshotPages`].
    fn snapshot_pages_dropped(&mut self, _number: u64) {}

    /// Completes [`Task::Inquire`].
    fn resolve(&mut self, _inquiry: &Inquiry, _is_holder: bool) {}

    /// Statistics of evictions and rejoins.
    fn rejoin_counters(&self) -> RejoinCounters {
        RejoinCounters::default()
    }

    /// The lifecycle state. A mount that is about to rejoin counts as joining.
    fn state(&self) -> MountState;

    /// The client's counters.
    fn counters(&self) -> Counters;

    /// The client's view of its volume.
    fn volume_status(&self) -> VolumeStatus;

    /// The cluster locks.
    fn locks(&self) -> Vec<View>;

    /// The file locks that programs hold.
    fn file_locks(&self) -> Vec<FileLock>;
}

/// Serialized access to a client from any thread. The client's driver continues any work left over.
pub trait ClientHandle: Send + Sync + 'static {
    /// The client.
    type Client: Client;

    /// Calls `act` with the client and the current time. Keep it short: the client is locked.
    fn with<R>(&self, act: impl FnOnce(&mut Self::Client, Instant) -> R) -> R;

    /// Calls `look` with the client. Its driver need not run afterwards.
    fn peek<R>(&self, look: impl FnOnce(&Self::Client) -> R) -> R {
        self.with(|client, _| look(client))
    }

    /// Like [`with`](Self::with), and steps the client before returning. `collect` is called
    /// whenever the client may have output.
    fn work<R>(
        &self,
        act: impl FnOnce(&mut Self::Client, Instant) -> R,
        collect: impl FnMut(&mut Self::Client),
    ) -> R;

    /// Like [`work`](Self::work), but tries the [fast path](Mount::try_fast_path) in place of the
    /// steps. Also returns whether that has succeeded: a call of `work` is then owed.
    fn work_fast<R>(
        &self,
        act: impl FnOnce(&mut Self::Client, Instant) -> R,
        collect: impl FnMut(&mut Self::Client),
    ) -> (R, bool) {
        (self.work(act, collect), false)
    }
}

impl Client for MountNode {
    fn submit(
        &mut self,
        now: Instant,
        id: RequestId,
        request: Request<PoolBuf>,
    ) -> Result<(), Request<PoolBuf>> {
        self.rejoin.submit(&mut self.mount, now, id, request)
    }

    fn poll_answer(&mut self) -> Option<(RequestId, Answer<PoolBuf>)> {
        MountNode::poll_answer(self)
    }

    fn resume(&mut self, now: Instant, id: RequestId, resume: Resume) {
        self.rejoin.resume(&mut self.mount, now, id, resume);
    }

    fn map_ahead(&mut self, now: Instant, id: RequestId, blocks: Range<u64>) -> (Vec<Extent>, u64) {
        let mut extents = Vec::new();
        let mapped = Mount::map_ahead(self, now, id, blocks, &mut |it| extents.push(it));
        (extents, mapped)
    }

    fn note_write_behind(&mut self, has_pending: bool) {
        Mount::set_write_behind(self, has_pending);
    }

    fn note_lost_write(&mut self, now: Instant, is_initializing: bool) {
        Mount::handle_lost_write(self, now, is_initializing);
    }

    fn is_reporting_bad_read(&self, now: Instant) -> bool {
        Mount::is_reporting_bad_read(self, now)
    }

    fn request_file_lock(
        &mut self,
        now: Instant,
        id: RequestId,
        want: LockCommand,
        lock: &FileLock,
    ) -> bool {
        self.rejoin.submit_file_lock(&mut self.mount, now, id, (want, *lock));
        true
    }

    fn submit_trim(
        &mut self,
        now: Instant,
        id: RequestId,
        range: TrimRequest,
    ) -> Result<(), OpError> {
        Mount::submit_trim(self, now, id, range)
    }

    fn note_waiter(
        &mut self,
        now: Instant,
        id: RequestId,
        awaited: Awaited,
        waited: Duration,
    ) -> Option<u16> {
        Mount::note_waiter(self, now, id, awaited, waited)
    }

    fn end_waiter(&mut self, now: Instant, id: RequestId) {
        Mount::end_waiter(self, now, id);
    }

    fn poll_unprotected(&mut self, now: Instant) -> Option<Ino> {
        Mount::poll_unprotected(self, now)
    }

    fn volume(&self) -> Option<&Super> {
        Some(&self.config().volume)
    }

    fn close_file_locks(&mut self, ino: Ino, owner: u64) {
        Mount::close_file_locks(self, ino, owner);
    }

    fn has_file_locks_to_close(&self, ino: Ino, owner: u64) -> bool {
        Mount::has_file_locks_to_close(self, ino, owner)
    }

    fn poll_invalidation(&mut self) -> Option<Invalidation> {
        MountNode::poll_invalidation(self)
    }

    fn replies_applied(&mut self, now: Instant, invalidation: &Invalidation) {
        if self.rejoin.is_current(invalidation) {
            Mount::replies_applied(self, now, invalidation);
        }
    }

    fn invalidated(&mut self, now: Instant, invalidation: &Invalidation) {
        if self.rejoin.is_current(invalidation) {
            Mount::invalidated(self, now, invalidation);
        }
    }

    fn poll_task(&mut self) -> Option<Task> {
        MountNode::poll_task(self)
    }

    fn caches_invalidated(&mut self) {
        self.rejoin.all_invalidated();
    }

    fn snapshot_pages_dropped(&mut self, number: u64) {
        Mount::snapshot_pages_dropped(self, number);
    }

    fn resolve(&mut self, inquiry: &Inquiry, is_holder: bool) {
        self.rejoin.resolve(inquiry, is_holder);
    }

    fn rejoin_counters(&self) -> RejoinCounters {
        self.rejoin.counters()
    }

    fn state(&self) -> MountState {
        if self.rejoin.is_pending(self) { MountState::Joining } else { Mount::state(self) }
    }

    fn counters(&self) -> Counters {
        Mount::counters(self)
    }

    fn blocks_saved(&self) -> Option<u64> {
        self.config().volume.has_clones().then(|| Mount::blocks_saved(self))
    }

    fn blocks_held(&self) -> Option<u64> {
        self.config().volume.has_snapshots().then(|| Mount::blocks_held(self))
    }

    fn hides_snapshots(&self) -> bool {
        self.config().shown_snapshots != ShownSnapshots::All
    }

    fn volume_status(&self) -> VolumeStatus {
        VolumeStatus {
            sync_policy: self.config().sync_policy,
            fsid: self.config().volume.fsid(),
            client: self.client().or(self.former_id),
            stable: self.stable(),
            root: self.root(),
            read_only: self.config().read_only,
            space: (self.space().blocks, self.space().blocks_free),
        }
    }

    fn locks(&self) -> Vec<View> {
        Mount::locks(self).collect()
    }

    fn file_locks(&self) -> Vec<FileLock> {
        Mount::file_locks(self).copied().collect()
    }
}

impl ClientHandle for Handle<MountNode> {
    type Client = MountNode;

    fn with<R>(&self, act: impl FnOnce(&mut MountNode, Instant) -> R) -> R {
        Handle::with(self, act)
    }

    fn peek<R>(&self, look: impl FnOnce(&MountNode) -> R) -> R {
        Handle::peek(self, look)
    }

    fn work<R>(
        &self,
        act: impl FnOnce(&mut MountNode, Instant) -> R,
        collect: impl FnMut(&mut MountNode),
    ) -> R {
        work(self, act, false, collect).0
    }

    fn work_fast<R>(
        &self,
        act: impl FnOnce(&mut MountNode, Instant) -> R,
        collect: impl FnMut(&mut MountNode),
    ) -> (R, bool) {
        work(self, act, true, collect)
    }
}

fn work<R>(
    node: &Handle<MountNode>,
    act: impl FnOnce(&mut MountNode, Instant) -> R,
    may_be_fast: bool,
    mut collect: impl FnMut(&mut MountNode),
) -> (R, bool) {
    let (before, changes) = (Cell::new(None), Cell::new(false));
    let act = |mount: &mut MountNode, now| {
        before.set(Some(Mount::state(mount)));
        act(mount, now)
    };
    let is_fast = |mount: &mut MountNode, now| may_be_fast && mount.try_fast_path(now);
    let result = node.work_unless(act, is_fast, |mount| {
        changes.set(changes.get() || before.get() != Some(Mount::state(mount)));
        collect(mount);
    });
    // The owner sees a state change only after a turn of the pump.
    if changes.get() {
        node.wake();
    }
    result
}
