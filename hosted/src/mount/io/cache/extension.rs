//! The extension of the data cache into free memory: which blocks enter the reclaimable area, and
//! the thread that copies them there.
//!
//! The locked slots are few, and the host often has far more memory free. The *reclaimable area*
//! uses that memory until the kernel needs it. The thread fills the area in *batches*, and then
//! *offers* their pages, which lets the kernel discard them. See
//! `docs/internals/mount/data-cache.md`.
//!
//! ```text
//!   main area --first read--> queue --reserve, allocate, store, offer--> reclaimable area
//! ```
//!
//! # Invariants
//!
//! * Only blocks that have served a read are copied. Once the area is full, they must have been
//!   read before, so one pass over a large tree displaces nothing. The interval between those two
//!   reads decides what they may displace.
//! * No request waits for a page of the area. The thread allocates those without the cache's lock,
//!   and while the queue is full, further blocks are left out.
//! * A block is copied under that lock, with its epoch, so no write can come between.
//! * All pages but those of one batch have been offered to the kernel.

use super::history::History;
use super::reclaimable::{ReclaimableArea, ReclaimablePages, TICK_BLOCKS};
use super::slots::{Area, Slot, Slots};
use crate::platform::memory::reclaimable::ReclaimableMemory;
use crate::sync::locked;
use crate::sys::log;
use outrider_core::lock::client::epochs::Epoch;
use outrider_core::mutant;
use outrider_hal::BLOCK_BYTES;
use rangemap::RangeSet;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

/// The blocks whose pages are allocated and offered together: 1 MiB.
const BATCH_BLOCKS: usize = 256;
/// Linux ignores the offer of a new page that another processor has yet to put on its LRU list. So
/// each batch is offered again, after this many others.
const REPEAT_BATCHES: usize = 16;
/// The blocks that are copied before other threads get the lock.
const LOCKED_BLOCKS: usize = 16;

impl ReclaimablePages for Arc<ReclaimableMemory> {
    fn write(&mut self, at: usize, bytes: &[u8]) {
        self.slice(at, bytes.len()).copy_from(bytes);
    }

    fn read(&mut self, at: usize, bytes: &mut [u8]) {
        self.slice(at, bytes.len()).copy_to(bytes);
    }
}

/// What the cache's lock guards.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) slots: Slots,
    pub(super) extension: Option<Extension>,
}

/// The reclaimable area, and the blocks that are on their way to it.
#[derive(Debug)]
pub(super) struct Extension {
    pub(super) area: ReclaimableArea<Arc<ReclaimableMemory>>,
    history: History,
    /// Positions of slots, each with the ticks between its last two reads, or 0. The newest wait,
    /// so that a small working set is never copied.
    queue: VecDeque<(usize, u32)>,
    /// A quarter of the main area. That much waits, and the queue holds three times as much.
    delay_blocks: usize,
    thread: JoinHandle<()>,
}

impl Extension {
    /// Gives a cache an extension of this many bytes, unless it has one.
    pub(super) fn start(
        cache: &Arc<Mutex<Contents>>,
        bytes: u64,
        main_blocks: usize,
    ) -> io::Result<()> {
        let blocks = u32::try_from(bytes / BLOCK_BYTES as u64).unwrap_or(u32::MAX);
        if blocks == 0 || locked(cache).extension.is_some() {
            return Ok(());
        }

        let memory = Arc::new(ReclaimableMemory::new(blocks as usize * BLOCK_BYTES)?);
        let area = ReclaimableArea::new(Arc::clone(&memory), blocks);

        // The thread ends if it finds no extension, so the lock is held until that is in place.
        let shared = Arc::clone(cache);
        let mut contents = locked(cache);
        let thread = thread::Builder::new().name("data-cache".to_owned()).spawn(move || {
            if let Err(error) = run(&shared, &memory) {
                log::warn(&format!("the data cache no longer uses free memory: {error}"));
                drop(Extension::remove(&shared));
            }
        })?;
        contents.extension = Some(Extension {
            area,
            history: History::new(blocks),
            queue: VecDeque::new(),
            delay_blocks: main_blocks / 4,
            thread,
        });
        Ok(())
    }

    /// Removes a cache's extension, and frees its memory while requests go on.
    pub(super) fn stop(cache: &Mutex<Contents>) {
        let Some(extension) = Extension::remove(cache) else { return };
        extension.thread.thread().unpark();
        // The panic hook has already reported a thread's panic.
        let _ = extension.thread.join();
    }

    fn remove(cache: &Mutex<Contents>) -> Option<Extension> {
        let Contents { slots, extension } = &mut *locked(cache);
        let extension = extension.take()?;
        for slot in &mut slots.all {
            slot.is_queued = false;
            slot.is_read = false;
        }
        Some(extension)
    }

    /// Whether the block's current contents have served a read, and the cache could keep them until
    /// the next if that comes as soon.
    pub(super) fn is_worth_keeping(&mut self, blkno: u64, since: Epoch) -> bool {
        if self.area.has_stored(blkno, since) {
            return true;
        }

        let Some(last_read) = self.history.last_read(blkno, since) else { return false };
        let interval = self.area.age(last_read);
        let fits_main_area = u64::from(interval) * TICK_BLOCKS <= 4 * self.delay_blocks as u64;
        fits_main_area || self.has_room() || self.area.has_victim(interval)
    }

    /// Whether the area has a free slot for one more block than are queued.
    fn has_room(&self) -> bool {
        self.area.room() > self.queue.len()
    }

    /// Records a read of a block that is not cached.
    pub(super) fn note_uncached_read(&mut self, blkno: u64, epoch: Epoch, since: Epoch) {
        self.history.insert(blkno, epoch, since, self.area.count_read());
    }

    /// Records that the slot at this position has served a read.
    pub(super) fn note_read(&mut self, (at, slot): (usize, &mut Slot), since: Epoch) {
        let Some(epoch) = slot.epoch else { return };
        if slot.is_read {
            return;
        }
        slot.is_read = true;

        let last_read = self.history.insert(slot.blkno, epoch, since, self.area.count_read());
        let interval = last_read.map(|then| self.area.age(then));

        let may_queue =
            slot.area == Area::Main && !slot.is_queued && self.queue.len() < 3 * self.delay_blocks;
        if !may_queue {
            return;
        }

        let finds_slot = self.has_room()
            || self.area.has_stored(slot.blkno, since)
            || interval.is_some_and(|ticks| self.area.has_victim(ticks));
        if finds_slot {
            slot.is_queued = true;
            self.queue.push_back((at, interval.unwrap_or(0)));
            if self.has_batch() {
                self.thread.thread().unpark();
            }
        }
    }

    /// Records a write to a block.
    pub(super) fn invalidate(&mut self, blkno: u64) {
        self.history.remove(blkno);
        mutant!(ReclaimableOutlivesWrite => return);
        self.area.invalidate(blkno);
    }

    /// Whether the thread has work.
    pub(super) fn has_batch(&self) -> bool {
        self.queue.len() >= self.delay_blocks + BATCH_BLOCKS
    }

    /// Takes the next batch from the queue. Returns the slots that need pages, and the offsets of
    /// those.
    fn reserve_batch(&mut self, slots: &mut Slots) -> Vec<(usize, usize)> {
        let mut batch = Vec::new();
        for (at, interval) in self.queue.drain(..BATCH_BLOCKS) {
            let slot = &mut slots.all[at];
            if let Some((epoch, block)) = read_contents(slot)
                && let Some(offset) = self.area.reserve_repeated(slot.blkno, interval)
            {
                if *block != [0; BLOCK_BYTES] {
                    batch.push((at, offset));
                    continue;
                }
                // A block of zeros needs no page.
                self.area.store(slot.blkno, epoch, block);
            }
            slot.is_queued = false;
        }
        batch
    }
}

/// The contents of a slot, if they are valid and have served a read.
fn read_contents(slot: &Slot) -> Option<(Epoch, &[u8; BLOCK_BYTES])> {
    if !slot.is_read {
        return None;
    }
    Some((slot.epoch?, slot.bytes.as_ref()?.first_chunk()?))
}

/// The ranges of the area's memory that the blocks of a batch take.
fn pages_of(batch: &[(usize, usize)]) -> RangeSet<usize> {
    let runs = batch.chunk_by(|(_, offset), (_, next)| offset + BLOCK_BYTES == *next);
    runs.map(|run| {
        let (_, start) = run[0];
        start..start + run.len() * BLOCK_BYTES
    })
    .collect()
}

/// The main loop of the thread, which ends with the extension.
fn run(cache: &Mutex<Contents>, memory: &ReclaimableMemory) -> io::Result<()> {
    let mut offered = VecDeque::new();
    loop {
        let batch = match &mut *locked(cache) {
            Contents { extension: None, .. } => return Ok(()),
            Contents { slots, extension: Some(extension) } => {
                extension.has_batch().then(|| extension.reserve_batch(slots))
            }
        };
        let Some(batch) = batch else {
            thread::park();
            continue;
        };

        // Page faults are slow, so they are taken without the lock.
        let pages = pages_of(&batch);
        for bytes in pages.iter() {
            memory.allocate(bytes.clone());
        }

        // A write may have invalidated a slot meanwhile, so each is examined again.
        for part in batch.chunks(LOCKED_BLOCKS) {
            let Contents { slots, extension } = &mut *locked(cache);
            let Some(extension) = extension else { return Ok(()) };
            for (at, _) in part {
                let slot = &mut slots.all[*at];
                slot.is_queued = false;
                if let Some((epoch, block)) = read_contents(slot) {
                    extension.area.store(slot.blkno, epoch, block);
                }
            }
        }

        let older = if offered.len() == REPEAT_BATCHES { offered.pop_front() } else { None };
        offered.push_back(pages.clone());
        for bytes in older.into_iter().flatten().chain(pages) {
            memory.offer(bytes)?;
        }
    }
}
