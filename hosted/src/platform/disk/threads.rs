//! The thread pool for blocking transfers.
//!
//! # Invariants
//!
//! * While `Queues::submitted` is not empty, some thread will check it: a busy one, or one that was
//!   woken. A thread that leaves requests in the queue wakes the next.
//! * If a merged transfer fails, each block is retried alone, so that the error is attributed to
//!   its block. Merging then stays off, so that a block that is slow to fail does not repeatedly
//!   delay its neighbours.
//! * A request that the barrier holds takes no thread, because the reads that open the barrier need
//!   one.

use super::discard::discard;
use super::neighbours::{Requests, blocks, take_adjacent, target};
use super::transfer_error;
use crate::platform::wait::Waker;
use crate::platform::write_barrier::{Held, WriteBarrier};
use crate::platform::write_behind::WriteBehind;
use crate::sync::{locked, unpoisoned};
use outrider_hal::{BLOCK_BYTES, BlockNo, BlockOp, BlockRequest, BlockResult, Completion, IoError};
use rustix::io::{Errno, preadv, pwritev};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;

/// Most concurrent transfers. One slow transfer does not block the others. It exceeds the number of
/// a mount's flushes, which can all wait for write-behind.
const THREADS: usize = 16;

/// The hook that a thread calls after it has queued completions.
type CompletionHook = Box<dyn Fn() + Send + Sync>;

/// The threads of one device.
pub(super) struct Threads {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    file: Arc<File>,
    queues: Mutex<Queues>,
    work: Condvar,
    waker: Waker,
    hook: OnceLock<CompletionHook>,
    /// A merged transfer has failed.
    merge_failed: AtomicBool,
    write_behind: Arc<WriteBehind>,
    barrier: Arc<WriteBarrier>,
}

#[derive(Default)]
struct Queues {
    submitted: Requests,
    /// Requests that wait for the barrier.
    held: Requests,
    completed: VecDeque<Completion<'static>>,
    /// A thread is about to check `submitted`.
    is_notified: bool,
    closing: bool,
}

impl Threads {
    pub(super) fn new(
        file: Arc<File>,
        waker: Waker,
        write_behind: Arc<WriteBehind>,
    ) -> io::Result<Threads> {
        let (queues, work, hook, merge_failed, barrier) = Default::default();
        let shared = Arc::new(Shared {
            file,
            queues,
            work,
            waker,
            hook,
            merge_failed,
            write_behind,
            barrier,
        });
        let weak = Arc::downgrade(&shared);
        shared.barrier.set_release_hook(move || weak.upgrade().iter().for_each(|it| it.release()));
        let mut all = Threads { shared, threads: Vec::with_capacity(THREADS) };
        for index in 0..THREADS {
            let shared = Arc::clone(&all.shared);
            let thread = std::thread::Builder::new().name(format!("disk-{index}"));
            all.threads.push(thread.spawn(move || run_worker(&shared))?);
        }
        Ok(all)
    }

    pub(super) fn set_completion_hook(&self, hook: CompletionHook) {
        assert!(self.shared.hook.set(hook).is_ok(), "the completion hook is already set");
    }

    pub(super) fn barrier(&self) -> Arc<WriteBarrier> {
        Arc::clone(&self.shared.barrier)
    }

    /// Moves all of `requests` into the queue.
    pub(super) fn start(&self, requests: &mut Requests) {
        if requests.is_empty() {
            return;
        }
        let mut queues = self.shared.lock();
        queues.submitted.append(requests);
        let notifies = !std::mem::replace(&mut queues.is_notified, true);
        drop(queues);
        if notifies {
            self.shared.work.notify_one();
        }
    }

    pub(super) fn take_completed(&self, to: &mut VecDeque<Completion<'static>>) {
        to.append(&mut self.shared.lock().completed);
    }
}

impl Drop for Threads {
    /// Waits for running transfers. Queued ones are dropped, as if the node had stopped before
    /// submitting them.
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.write_behind.abandon();
        self.shared.work.notify_all();
        for thread in self.threads.drain(..) {
            // The panic hook has already reported a thread's panic.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        locked(&self.queues)
    }

    /// Waits for the next transfer. `None` on shutdown.
    fn next(&self) -> Option<Requests> {
        let mut queues = self.lock();
        let requests = loop {
            queues.is_notified = false;
            if queues.closing {
                return None;
            }
            match take_adjacent(&mut queues.submitted, !self.merge_failed.load(Ordering::Relaxed)) {
                Some(requests) => break requests,
                None => queues = unpoisoned(self.work.wait(queues)),
            }
        };
        let notifies = !queues.submitted.is_empty();
        queues.is_notified = notifies;
        drop(queues);
        if notifies {
            self.work.notify_one();
        }
        Some(requests)
    }

    /// Sets a request aside until the barrier releases it, which it may have done already.
    fn hold(&self, request: BlockRequest<'static>) {
        self.lock().held.push_back(request);
        if !self.barrier.is_holding() {
            self.release();
        }
    }

    /// Queues the held requests again.
    fn release(&self) {
        let mut queues = self.lock();
        let Queues { submitted, held, .. } = &mut *queues;
        submitted.append(held);
        drop(queues);
        self.work.notify_all();
    }

    fn complete(&self, done: Vec<Completion<'static>>) {
        let mut queues = self.lock();
        let is_first = queues.completed.is_empty();
        queues.completed.extend(done);
        queues.is_notified = true;
        drop(queues);
        match self.hook.get() {
            // The consumer was already notified of the earlier completions.
            _ if !is_first => {}
            Some(hook) => hook(),
            None => self.waker.wake(),
        }
    }
}

fn run_worker(shared: &Shared) {
    while let Some(mut requests) = shared.next() {
        for (_, blkno) in requests.iter().filter_map(|request| target(&request.op)) {
            shared.write_behind.wait_for_block(BlockNo(blkno));
        }
        let is_merged = requests.len() > 1 && transfer_merged(shared, &mut requests);
        let mut done = Vec::with_capacity(requests.len());
        for BlockRequest { tag, mut op } in requests {
            match if is_merged { Ok(Ok(())) } else { transfer(shared, &mut op) } {
                Ok(result) => done.push(Completion { tag, op, result }),
                Err(Held) => shared.hold(BlockRequest { tag, op }),
            }
        }
        if !done.is_empty() {
            shared.complete(done);
        }
    }
}

/// Transfers adjacent blocks in one call. Returns `false` if it failed or was short.
fn transfer_merged(shared: &Shared, requests: &mut Requests) -> bool {
    let bytes = requests.len() * BLOCK_BYTES;
    let Some((writes, first)) = target(&requests[0].op) else { return false };
    let at = first * BLOCK_BYTES as u64;
    let blocks = blocks(requests);
    let transferred = if writes {
        let parts: Vec<IoSlice<'_>> = blocks.map(|block| IoSlice::new(block)).collect();
        match shared.barrier.try_pass(|| Ok(pwritev(&shared.file, &parts, at)?)) {
            Ok(written) => {
                written.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
            }
            Err(Held) => return false,
        }
    } else {
        let mut parts: Vec<IoSliceMut<'_>> = blocks.map(IoSliceMut::new).collect();
        preadv(&shared.file, &mut parts, at)
    };
    if transferred.is_err_and(|error| error != Errno::INTR && error != Errno::CANCELED) {
        shared.merge_failed.store(true, Ordering::Relaxed);
    }
    transferred == Ok(bytes)
}

fn transfer(shared: &Shared, op: &mut BlockOp<'static>) -> Result<BlockResult, Held> {
    let (file, barrier) = (&shared.file, &shared.barrier);
    let at = |blkno: &BlockNo| blkno.0 * BLOCK_BYTES as u64;
    let done = match op {
        BlockOp::Read(blkno, block) => file.read_exact_at(&mut block.0, at(blkno)),
        BlockOp::Write(blkno, block) => {
            barrier.try_pass(|| file.write_all_at(&block.0, at(blkno)))?
        }
        BlockOp::Discard(blkno, count) => {
            match barrier.try_pass(|| discard(file, *blkno, *count))? {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return Ok(Err(IoError::Unsupported));
                }
                done => done,
            }
        }
        BlockOp::Flush if barrier.is_holding() => return Err(Held),
        BlockOp::Flush => match shared.write_behind.drain() {
            Ok(()) => barrier.try_pass(|| file.sync_data())?,
            Err(error) => return Ok(Err(error)),
        },
    };
    Ok(done.map_err(|error| transfer_error(&error)))
}
