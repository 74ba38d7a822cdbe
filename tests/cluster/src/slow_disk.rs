//! A block device in memory that counts its requests, and takes 1 ms for each transfer.
//!
//! The time is the same for any size and queue depth. A flush is free, as on a disk without a
//! volatile cache. Needs root, /dev/fuse and loop devices.

use crate::Failure;
use crate::fuse_disk::{Behaviour, FuseDisk, Reply, Request};
use crate::loop_device::LoopDevice;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The blocks at the start of a volume, which an idle cluster reads and writes for its leases.
pub const HEARTBEAT_BLOCKS: u64 = 48;
const LATENCY: Duration = Duration::from_millis(1);

/// The requests of some period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Reads of any size.
    pub reads: u64,
    /// Writes of any size.
    pub writes: u64,
    /// Flushes.
    pub flushes: u64,
    /// The blocks of 4 KiB in the reads.
    pub blocks_read: u64,
    /// The blocks in the writes.
    pub blocks_written: u64,
    /// The longest chain of transfers in which each began after the one before had ended.
    pub waits: u64,
}

/// The device, detached on drop.
pub struct SlowDisk {
    device: LoopDevice,
    _file: Option<FuseDisk>,
    shared: Shared,
}

impl SlowDisk {
    /// A disk of zeros. Transfers in its first `ignored_blocks` are neither counted nor stalled.
    pub fn new(mib: u64, ignored_blocks: u64) -> Result<SlowDisk, Failure> {
        // A killed process then leaves no mount behind.
        SlowDisk::named(mib, ignored_blocks).map(|disk| SlowDisk { _file: None, ..disk })
    }

    /// The same, with a backing file that keeps its path. mkfs.btrfs tells loop devices apart by
    /// that path, which is `/` for every detached file.
    pub fn named(mib: u64, ignored_blocks: u64) -> Result<SlowDisk, Failure> {
        let shared = Shared::default();
        let mount = || {
            let image = File::from(memfd_create("slow-disk", MemfdFlags::CLOEXEC)?);
            image.set_len(mib << 20)?;
            let queues = Queues { shared: shared.clone(), ignored_blocks, ..Queues::default() };
            FuseDisk::mount(image, queues)
        };
        let file = mount().map_err(|error| Failure(format!("cannot make a slow disk: {error}")))?;
        let device = LoopDevice::attach(file.path(), &["--direct-io=on"])?;
        Ok(SlowDisk { device, _file: Some(file), shared })
    }

    /// The block device.
    pub fn path(&self) -> &Path {
        &self.device.0
    }

    /// The requests since the last call.
    pub fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.shared.lock().counts)
    }

    /// The requests since the last [`take_counts`](Self::take_counts).
    pub fn counts(&self) -> Counts {
        self.shared.lock().counts
    }

    /// Turns the time of a transfer off, or on again. Without it, [`Counts::waits`] means nothing.
    pub fn set_instant(&self, is_instant: bool) {
        self.shared.lock().is_instant = is_instant;
    }

    /// Completes no transfer for this long from now, instead of any earlier stall.
    ///
    /// A caller that is slower than the disk makes a chain even of independent transfers. If it
    /// stalls the disk before each call, only the calls that block add to [`Counts::waits`].
    pub fn stall(&self, time: Duration) {
        self.shared.lock().stalled_until = Some(Instant::now() + time);
    }
}

#[derive(Default)]
struct State {
    counts: Counts,
    is_instant: bool,
    stalled_until: Option<Instant>,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<State>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Transfer {
    due: Instant,
    /// Its position in the longest chain that leads to it.
    position: u64,
    _reply: Reply,
}

/// The transfers in flight, oldest first.
#[derive(Default)]
struct Queues {
    shared: Shared,
    ignored_blocks: u64,
    admitted: Option<Request>,
    counted: VecDeque<Transfer>,
    ignored: VecDeque<Transfer>,
    /// The position of the last counted transfer that has ended.
    chain: u64,
}

impl Behaviour for Queues {
    const IS_DEEP: bool = true;

    fn admit(&mut self, request: Request) -> Result<(), Errno> {
        self.admitted = Some(request);
        Ok(())
    }

    fn deliver(&mut self, _: &[u8], reply: Reply) {
        let State { counts, is_instant, .. } = &mut *self.shared.lock();
        let (blocks, transfers, total) = match self.admitted.take() {
            Some(Request::Read(it)) => (it, &mut counts.reads, &mut counts.blocks_read),
            Some(Request::Write(it)) => (it, &mut counts.writes, &mut counts.blocks_written),
            Some(Request::Flush) => return counts.flushes += 1,
            None => return,
        };
        let due = Instant::now() + if *is_instant { Duration::ZERO } else { LATENCY };
        let transfer = Transfer { due, position: self.chain + 1, _reply: reply };
        if blocks.start < self.ignored_blocks {
            return self.ignored.push_back(transfer);
        }
        *transfers += 1;
        *total += blocks.end - blocks.start;
        self.counted.push_back(transfer);
    }

    fn send_due(&mut self) -> Option<Duration> {
        let (mut state, now) = (self.shared.lock(), Instant::now());
        while self.ignored.pop_front_if(|it| it.due <= now).is_some() {}
        if state.stalled_until.is_some_and(|until| now < until) {
            return Some(LATENCY);
        }
        while let Some(transfer) = self.counted.pop_front_if(|it| it.due <= now) {
            state.counts.waits += transfer.position - self.chain;
            self.chain = transfer.position;
        }
        let next = self.counted.front().into_iter().chain(self.ignored.front());
        next.map(|it| it.due.saturating_duration_since(Instant::now())).min()
    }
}
