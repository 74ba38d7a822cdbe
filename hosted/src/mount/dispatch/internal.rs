//! Internal requests: those of a thread of this process, which does their transfers itself.
//!
//! They pass through the same stages as the kernel's. Their transfers and results go to an
//! [`Inbox`].

use super::Dispatcher;
use super::pending::{Pending, RequestKind, Signal};
use crate::fuse::Buffer;
use crate::mount::client::ClientHandle;
use crate::mount::inbox::{Inbox, Notice};
use crate::mount::io::transfer::block_start;
use crate::mount::io::workers::IoPool;
use crate::platform::clock::BootClock;
use crate::platform::wait::wait;
use crate::sync::locked;
use outrider_core::client::op::{BlockSums, OpError, Reply, Request, RequestId, Resume, Transfer};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_hal::Clock;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Their ids are odd, and lie between those of access time updates and those of a rejoin.
const FIRST_ID: u64 = 1 << 61 | 1;

/// The interval at which a request that waits for a leader checks whether it is still wanted.
const ABANDON_CHECK: Duration = Duration::from_millis(100);

thread_local! {
    /// Whether the thread owes the client a step; `None` outside of a [batch](Dispatcher::batch).
    pub(super) static IS_STEP_OWED: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Whether this is the id of an internal request.
pub(in crate::mount) fn is_internal(id: RequestId) -> bool {
    id.0 & (3 << 62 | FIRST_ID) == FIRST_ID
}

fn next_id() -> RequestId {
    static NEXT: AtomicU64 = AtomicU64::new(FIRST_ID);
    RequestId(NEXT.fetch_add(2, Ordering::Relaxed))
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Runs `work`, whose requests may take the client's fast path, and then steps the client.
    pub(in crate::mount) fn batch<R>(&self, work: impl FnOnce() -> R) -> R {
        IS_STEP_OWED.set(Some(false));
        let result = work();
        if IS_STEP_OWED.take() == Some(true) {
            self.drive_client(|_, _| ());
        }
        result
    }

    /// Starts an internal request.
    pub(in crate::mount) fn submit_internal(
        &self,
        inbox: &Arc<Inbox>,
        request: Request<Buffer>,
    ) -> RequestId {
        let id = next_id();
        self.register_as(id, request, None, (None, Some(Arc::clone(inbox))));
        id
    }

    /// Starts an internal request about a file lock.
    pub(in crate::mount) fn lock_internal(
        &self,
        inbox: &Arc<Inbox>,
        command: LockCommand,
        lock: &FileLock,
    ) -> RequestId {
        let pending = Pending::new(0, RequestKind::Lock, None);
        let pending = Pending { inbox: Some(Arc::clone(inbox)), ..pending };
        let id = next_id();
        self.submit_lock(id, pending, command, lock);
        id
    }

    /// Makes a request about a file lock for the sake of another request, and waits for its result.
    /// Cancels it if that one's caller is killed.
    pub(super) fn call_lock(
        &self,
        command: LockCommand,
        lock: &FileLock,
        for_request: Option<RequestId>,
    ) -> Result<Reply, OpError> {
        let inbox = Arc::new(Inbox::new().map_err(|_| OpError::NoMemory)?);
        let id = self.lock_internal(&inbox, command, lock);
        self.await_internal(&inbox, id, || {
            for_request.is_some_and(|request| self.is_killed(request))
        })
        .0
    }

    /// Whether nothing waits for a request any more.
    pub(super) fn is_killed(&self, id: RequestId) -> bool {
        locked(&self.pending).get(&id).is_none_or(|pending| pending.signal == Signal::Fatal)
    }

    /// Waits for the only request of an inbox, which moves no data. Cancels it once it
    /// `is_abandoned`. Returns its result, and the bytes that come with that.
    pub(super) fn await_internal(
        &self,
        inbox: &Inbox,
        id: RequestId,
        is_abandoned: impl Fn() -> bool,
    ) -> (Result<Reply, OpError>, Vec<u8>) {
        loop {
            match inbox.take().pop() {
                Some((_, Notice::Done(result, bytes))) => return (result, bytes),
                Some((_, Notice::Transfer(_))) => unreachable!("the request moves no data"),
                None if is_abandoned() => self.cancel(id),
                None => {}
            }
            if inbox.may_sleep() {
                let now = BootClock.now();
                // Check again, whatever ended the wait.
                let _ = wait(&inbox.waker, &[], now, Some(now.plus(ABANDON_CHECK)));
            }
        }
    }

    /// The inbox of a request, if it is an internal one.
    pub(super) fn inbox_of(&self, id: RequestId) -> Option<Arc<Inbox>> {
        is_internal(id).then(|| locked(&self.pending).get(&id)?.inbox.clone())?
    }

    /// Drops something that has a descriptor of this mount, and may be its last user.
    pub(in crate::mount) fn drop_reference<T>(&self, holder: T) {
        if let Some(replies) = self.replies.get() {
            replies.drop_reference(holder);
        }
    }

    /// The I/O workers, with the device.
    pub(in crate::mount) fn workers(&self) -> &IoPool {
        &self.workers
    }

    /// Reports that the thread has done a transfer, with its sums if it has asked for those.
    pub(in crate::mount) fn end_own_transfer(&self, id: RequestId, sums: Option<BlockSums>) {
        let resume = sums.map_or(Resume::Transferred(Ok(())), Resume::Summed);
        self.handle_answers(&mut self.resume_transfers([(id, resume)]));
    }

    /// Leaves a transfer to the I/O workers. A write comes with the bytes of the transfer.
    pub(in crate::mount) fn pass_transfer(
        &self,
        id: RequestId,
        transfer: Transfer,
        bytes: Option<Buffer>,
    ) {
        if let Some(Pending { kind: RequestKind::Write { base, data, .. }, .. }) =
            locked(&self.pending).get_mut(&id)
        {
            (*base, *data) = (None, bytes);
        }
        self.handle_answers(&mut self.begin_transfer(id, Transfer { epochs: None, ..transfer }));
    }

    /// Delivers a result in place of a reply, and frees the buffer of a read.
    pub(super) fn post_result(
        &self,
        inbox: &Inbox,
        id: RequestId,
        kind: RequestKind,
        result: Result<Reply, OpError>,
        bytes: &[u8],
    ) {
        let mut data = bytes.to_vec();
        if let RequestKind::Read { at, len, base, buf: Some(buf) } = kind {
            let bytes = &buf[(at - block_start(base)) as usize..];
            data.extend_from_slice(&bytes[..bytes.len().min(len as usize)]);
            self.release_buffer(buf);
        }
        inbox.post(id, Notice::Done(result, data));
    }

    /// Tells the kernel that internal writes have changed a file's times and block count.
    pub(in crate::mount) fn note_internal_writes(&self, ino: Ino) {
        if let Some(kernel) = self.kernel.get() {
            self.coherence.invalidate_attributes(kernel, ino);
        }
    }
}
