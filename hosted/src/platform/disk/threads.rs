//! Threads that wait in transfers.
//!
//! # Invariants
//!
//! * While requests wait, some thread is on its way to them: a busy one, or one that was called.
//!   Who takes some and leaves some calls the next.
//! * If a transfer of several blocks fails, each is tried alone, so that an error is that of its
//!   block. From then on nothing is joined: a block that takes long to fail doesn't hold up its
//!   neighbours again and again.
//!
//! What this module deliberately doesn't know: what follows a transfer.

use super::neighbours::{Requests, blocks, place, take_neighbours};
use super::transfer_error;
use crate::platform::wait::Bell;
use crate::platform::write_behind::Behind;
use outrider_hal::{BLOCK_BYTES, BlockNo, BlockOp, BlockRequest, BlockResult, Completion};
use rustix::io::{Errno, preadv, pwritev};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;

/// Transfers that run at one time. A single slow one then holds up nobody.
const THREADS: usize = 8;

/// What a thread does when it has left completions.
type Follow = Box<dyn Fn() + Send + Sync>;

/// The threads of one device.
pub(super) struct Threads {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    file: Arc<File>,
    queues: Mutex<Queues>,
    work: Condvar,
    bell: Bell,
    follow: OnceLock<Follow>,
    /// A transfer of several blocks has failed.
    alone: AtomicBool,
    behind: Arc<Behind>,
}

#[derive(Default)]
struct Queues {
    submitted: Requests,
    completed: VecDeque<Completion<'static>>,
    /// A thread will look at what is submitted.
    called: bool,
    closing: bool,
}

impl Threads {
    pub(super) fn new(file: Arc<File>, bell: Bell, behind: Arc<Behind>) -> io::Result<Threads> {
        let (queues, work, follow, alone) = Default::default();
        let shared = Arc::new(Shared { file, queues, work, bell, follow, alone, behind });
        let mut all = Threads { shared, threads: Vec::with_capacity(THREADS) };
        for index in 0..THREADS {
            let shared = Arc::clone(&all.shared);
            let thread = std::thread::Builder::new().name(format!("disk-{index}"));
            all.threads.push(thread.spawn(move || transfer_all(&shared))?);
        }
        Ok(all)
    }

    pub(super) fn follow_with(&self, follow: Follow) {
        assert!(self.shared.follow.set(follow).is_ok(), "a device has one user");
    }

    /// Whether neighbours go in one transfer.
    pub(super) fn joins(&self) -> bool {
        !self.shared.alone.load(Ordering::Relaxed)
    }

    /// Takes all these.
    pub(super) fn start(&self, requests: &mut Requests) {
        if requests.is_empty() {
            return;
        }
        let mut queues = self.shared.lock();
        queues.submitted.append(requests);
        let calls = !std::mem::replace(&mut queues.called, true);
        drop(queues);
        if calls {
            self.shared.work.notify_one();
        }
    }

    pub(super) fn take_completed(&self, to: &mut VecDeque<Completion<'static>>) {
        to.append(&mut self.shared.lock().completed);
    }
}

impl Drop for Threads {
    /// Waits for the transfers that are running; those still queued are dropped, as if the node had
    /// stopped before it submitted them.
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.behind.abandon();
        self.shared.work.notify_all();
        for thread in self.threads.drain(..) {
            // A transfer thread that panicked has been reported by the panic itself.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        // A thread that panicked here holds no half-made state: each critical section is one push
        // or pop.
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the next transfer; none when all is over.
    fn next(&self) -> Option<Requests> {
        let mut queues = self.lock();
        let requests = loop {
            queues.called = false;
            if queues.closing {
                return None;
            }
            match take_neighbours(&mut queues.submitted, !self.alone.load(Ordering::Relaxed)) {
                Some(requests) => break requests,
                None => queues = self.work.wait(queues).unwrap_or_else(PoisonError::into_inner),
            }
        };
        let calls = !queues.submitted.is_empty();
        queues.called = calls;
        drop(queues);
        if calls {
            self.work.notify_one();
        }
        Some(requests)
    }

    fn complete(&self, done: Vec<Completion<'static>>) {
        let mut queues = self.lock();
        let is_first = queues.completed.is_empty();
        queues.completed.extend(done);
        queues.called = true;
        drop(queues);
        match self.follow.get() {
            // Somebody is on his way to those before.
            _ if !is_first => {}
            Some(follow) => follow(),
            None => self.bell.ring(),
        }
    }
}

fn transfer_all(shared: &Shared) {
    while let Some(mut requests) = shared.next() {
        for (_, blkno) in requests.iter().filter_map(|request| place(&request.op)) {
            shared.behind.settle_block(BlockNo(blkno));
        }
        let together = requests.len() > 1 && transfer_together(shared, &mut requests);
        let done = requests.into_iter().map(|BlockRequest { tag, mut op }| {
            let result = if together { Ok(()) } else { transfer(shared, &mut op) };
            Completion { tag, op, result }
        });
        shared.complete(done.collect());
    }
}

/// Moves neighbouring blocks at one go. `false` if not all of them were.
fn transfer_together(shared: &Shared, requests: &mut Requests) -> bool {
    let bytes = requests.len() * BLOCK_BYTES;
    let Some((writes, first)) = place(&requests[0].op) else { return false };
    let at = first * BLOCK_BYTES as u64;
    let blocks = blocks(requests);
    let moved = if writes {
        let parts: Vec<IoSlice<'_>> = blocks.map(|block| IoSlice::new(block)).collect();
        pwritev(&shared.file, &parts, at)
    } else {
        let mut parts: Vec<IoSliceMut<'_>> = blocks.map(IoSliceMut::new).collect();
        preadv(&shared.file, &mut parts, at)
    };
    if moved.is_err_and(|error| error != Errno::INTR) {
        shared.alone.store(true, Ordering::Relaxed);
    }
    moved == Ok(bytes)
}

fn transfer(shared: &Shared, op: &mut BlockOp<'static>) -> BlockResult {
    let file = &shared.file;
    let at = |blkno: &BlockNo| blkno.0 * BLOCK_BYTES as u64;
    let done = match op {
        BlockOp::Read(blkno, block) => file.read_exact_at(&mut block.0, at(blkno)),
        BlockOp::Write(blkno, block) => file.write_all_at(&block.0, at(blkno)),
        BlockOp::Flush => {
            let settled = shared.behind.settle();
            return settled.and(file.sync_data().map_err(|error| transfer_error(&error)));
        }
    };
    done.map_err(|error| transfer_error(&error))
}
