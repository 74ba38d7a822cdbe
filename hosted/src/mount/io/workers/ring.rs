//! Concurrent small reads, as from a virtual machine or a database, issued by one thread through
//! io_uring.
//!
//! # Invariants
//!
//! * A read's buffer stays untouched in `in_flight` until its completion.
//! * Every accepted read completes, even after the ring is closed.
//! * Writes never use io_uring: one could outlive a killed process.
#![expect(unsafe_code, reason = "the kernel keeps using buffers after the call")]

use super::{Data, Job};
use crate::mount::io::transfer::DataDevice;
use crate::platform::clock::BootClock;
use crate::platform::disk::open_ring;
use crate::platform::wait::{Waker, wait};
use crate::sync::locked;
use io_uring::{opcode, types};
use outrider_hal::Clock;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// Most reads in flight.
const DEPTH: usize = 128;
/// Delay before resubmitting entries for which the kernel had no memory.
const RETRY: Duration = Duration::from_millis(1);

/// A read of `len` bytes at device offset `at` into the start of the job's buffer.
#[derive(Debug)]
struct Read {
    job: Job,
    at: u64,
    len: usize,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: Vec<Read>,
    /// Wakes the ring's thread. `None` without a ring.
    waker: Option<Waker>,
    is_asleep: bool,
    is_closed: bool,
}

/// The queue of the thread that calls [`run`](Ring::run).
#[derive(Debug, Default)]
pub(super) struct Ring(Mutex<Queue>);

impl Ring {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        locked(&self.0)
    }

    /// Queues a read of `len` bytes at device offset `at`. Returns the job if there is no ring.
    pub(super) fn offer(&self, job: Job, at: u64, len: usize) -> Option<Job> {
        let mut queue = self.queue();
        let Some(waker) = queue.waker.clone().filter(|_| !queue.is_closed) else {
            return Some(job);
        };
        queue.waiting.push(Read { job, at, len });
        if std::mem::take(&mut queue.is_asleep) {
            drop(queue);
            waker.wake();
        }
        None
    }

    /// Makes the thread exit once all reads have completed.
    pub(super) fn close(&self) {
        let mut queue = self.queue();
        queue.is_closed = true;
        queue.waker.iter().for_each(Waker::wake);
    }

    /// The thread's main loop. Calls `on_done` with the reads that complete together, and whether
    /// each was read in full.
    pub(super) fn run(&self, device: &DataDevice, on_done: impl Fn(Vec<(Job, bool)>)) {
        let opened = open_ring(&device.file, device.blocks(), DEPTH as u32).zip(Waker::new().ok());
        let Some(((mut ring, readiness), waker)) = opened else { return };
        self.queue().waker = Some(waker.clone());
        let mut in_flight = BTreeMap::new();
        loop {
            let mut queue = self.queue();
            let count = queue.waiting.len().min(DEPTH - in_flight.len());
            for mut read in queue.waiting.drain(..count) {
                let Data::Read(buf) = &mut read.job.data else { unreachable!("the job is a read") };
                let (file, buf) = (types::Fd(device.file.as_raw_fd()), &mut buf[..read.len]);
                let entry = opcode::Read::new(file, buf.as_mut_ptr(), buf.len() as u32);
                let entry = entry.offset(read.at).build().user_data(read.job.id.0);
                // SAFETY: the buffer is `'static`, and nothing else accesses it until the
                // completion.
                unsafe { ring.submission().push(&entry) }.expect("the submission queue has room");
                in_flight.insert(read.job.id.0, read);
            }
            if queue.is_closed && in_flight.is_empty() {
                return;
            }
            let sleeps = count == 0 && ring.completion().is_empty();
            queue.is_asleep = sleeps;
            drop(queue);
            let offered = ring.submission().len();
            let is_taken = offered == 0 || ring.submit().is_ok_and(|taken| taken == offered);
            if sleeps {
                let now = BootClock.now();
                // Check again, whatever ended the wait.
                let _ =
                    wait(&waker, &[readiness.as_fd()], now, (!is_taken).then(|| now.plus(RETRY)));
                self.queue().is_asleep = false;
            }
            let mut completed = Vec::new();
            for done in ring.completion() {
                let Read { job, len, .. } =
                    in_flight.remove(&done.user_data()).expect("a completion has a read in flight");
                completed.push((job, usize::try_from(done.result()) == Ok(len)));
            }
            if !completed.is_empty() {
                on_done(completed);
            }
        }
    }
}
