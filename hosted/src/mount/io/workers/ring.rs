//! Concurrent small transfers, as from a virtual machine or a database, issued by one thread
//! through io_uring.
//!
//! # Invariants
//!
//! * Every accepted entry completes, even after the ring is closed.
//! * No write is submitted after the end of the lease. It completes as failed instead, also if
//!   it was queued earlier and the kernel has refused it.

use super::{Data, Job};
use crate::mount::io::transfer::DataDevice;
use crate::platform::clock::BootClock;
use crate::platform::io_ring::{IoRing, RingTransfer};
use crate::platform::wait::{Waker, wait};
use crate::platform::write_behind::blocks::Batch;
use crate::platform::write_behind::image::slices;
use crate::sync::locked;
use outrider_hal::Clock;
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use vm_memory::VolatileSlice;

/// Most transfers in flight.
const DEPTH: usize = 128;
/// Delay before resubmitting entries for which the kernel had no memory.
const RETRY: Duration = Duration::from_millis(1);

/// What the ring transfers.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a read would need an allocation")]
pub(super) enum Entry {
    /// A read of this many bytes into the start of the job's buffer.
    Read(Job, usize),
    /// Pending blocks.
    Write(Batch),
}

/// An entry with its device offset.
#[derive(Debug)]
struct Placed(Entry, u64);

impl RingTransfer for Placed {
    fn offset(&self) -> u64 {
        self.1
    }

    fn buffers(&mut self) -> impl Iterator<Item = VolatileSlice<'_>> {
        let read = match &mut self.0 {
            Entry::Read(Job { data: Data::Read(buf), .. }, len) => Some(&mut buf[..*len]),
            Entry::Read(..) => unreachable!("the job is a read"),
            Entry::Write(_) => None,
        };
        read.into_iter().map(VolatileSlice::from)
    }

    fn shared_buffers(&self) -> impl Iterator<Item = &[u8]> {
        slices(match &self.0 {
            Entry::Write(batch) => &batch.images,
            Entry::Read(..) => &[],
        })
    }
}

#[derive(Debug, Default)]
struct Queue {
    waiting: Vec<Placed>,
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

    /// Queues an entry for device offset `at`. Returns it if there is no ring.
    pub(super) fn offer(&self, entry: Entry, at: u64) -> Option<Entry> {
        let mut queue = self.queue();
        let Some(waker) = queue.waker.clone().filter(|_| !queue.is_closed) else {
            return Some(entry);
        };
        queue.waiting.push(Placed(entry, at));
        if std::mem::take(&mut queue.is_asleep) {
            drop(queue);
            waker.wake();
        }
        None
    }

    /// Makes the thread exit once all entries have completed.
    pub(super) fn close(&self) {
        let mut queue = self.queue();
        queue.is_closed = true;
        queue.waker.iter().for_each(Waker::wake);
    }

    /// The thread's main loop. Calls `on_done` with the entries that complete together, and whether
    /// each was transferred in full.
    pub(super) fn run(
        &self,
        device: &DataDevice,
        has_lease: impl Fn() -> bool,
        on_done: impl Fn(Vec<(Entry, bool)>),
    ) {
        let opened = IoRing::open(&device.file, device.blocks(), DEPTH).zip(Waker::new().ok());
        let Some((mut ring, waker)) = opened else { return };
        self.queue().waker = Some(waker.clone());
        let readiness = ring.readiness();
        loop {
            let mut queue = self.queue();
            let count = queue.waiting.len().min(ring.room());
            let taken: Vec<Placed> = queue.waiting.drain(..count).collect();
            if queue.is_closed && count == 0 && ring.room() == DEPTH {
                return;
            }
            let sleeps = count == 0 && !ring.is_ready();
            queue.is_asleep = sleeps;
            drop(queue);
            let mut completed = Vec::new();
            for placed in taken {
                if let Entry::Read(..) = placed.0 {
                    ring.read(&device.file, placed);
                    continue;
                }
                let refused = match device.async_writer.get() {
                    Some(writer) => ring.write(writer, placed).err(),
                    None => Some(placed),
                };
                completed.extend(refused.map(|placed| (placed.0, false)));
            }
            let is_taken = ring.submit(&has_lease);
            if sleeps {
                let now = BootClock.now();
                // Check again, whatever ended the wait.
                let _ =
                    wait(&waker, &[readiness.as_fd()], now, (!is_taken).then(|| now.plus(RETRY)));
                self.queue().is_asleep = false;
            }
            let poll = || ring.poll().map(|(placed, is_full)| (placed.0, is_full));
            completed.extend(std::iter::from_fn(poll));
            if !completed.is_empty() {
                on_done(completed);
            }
        }
    }
}
