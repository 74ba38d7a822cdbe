//! Concurrent small reads, as from a virtual machine or a database, issued by one thread through
//! io_uring.
//!
//! # Invariants
//!
//! * Every accepted read completes, even after the ring is closed.

use super::{Data, Job};
use crate::mount::io::transfer::DataDevice;
use crate::platform::clock::BootClock;
use crate::platform::read_ring::{ReadRing, RingRead};
use crate::platform::wait::{Waker, wait};
use crate::sync::locked;
use outrider_hal::Clock;
use std::os::fd::AsFd;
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

impl RingRead for Read {
    fn offset(&self) -> u64 {
        self.at
    }

    fn buffers(&mut self) -> impl Iterator<Item = &mut [u8]> {
        let Data::Read(buf) = &mut self.job.data else { unreachable!("the job is a read") };
        std::iter::once(&mut buf[..self.len])
    }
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
        let opened = ReadRing::open(&device.file, device.blocks(), DEPTH).zip(Waker::new().ok());
        let Some((mut ring, waker)) = opened else { return };
        self.queue().waker = Some(waker.clone());
        let readiness = ring.readiness();
        loop {
            let mut queue = self.queue();
            let count = queue.waiting.len().min(ring.room());
            queue.waiting.drain(..count).for_each(|read| ring.read(&device.file, read));
            if queue.is_closed && ring.room() == DEPTH {
                return;
            }
            let sleeps = count == 0 && !ring.is_ready();
            queue.is_asleep = sleeps;
            drop(queue);
            let is_taken = ring.submit();
            if sleeps {
                let now = BootClock.now();
                // Check again, whatever ended the wait.
                let _ =
                    wait(&waker, &[readiness.as_fd()], now, (!is_taken).then(|| now.plus(RETRY)));
                self.queue().is_asleep = false;
            }
            let poll = || ring.poll().map(|(read, is_full)| (read.job, is_full));
            let completed: Vec<_> = std::iter::from_fn(poll).collect();
            if !completed.is_empty() {
                on_done(completed);
            }
        }
    }
}
