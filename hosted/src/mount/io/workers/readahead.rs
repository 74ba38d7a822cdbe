//! Readahead: from a transfer to the extents that the workers load into the cache.
//!
//! # Invariants
//!
//! * A file's mapping only chooses the blocks. They are cached by device address, and each read is
//!   mapped again, so a block that the file has lost meanwhile never serves it.
//! * No lock of the pool is held while the client maps.

use super::{IoPool, Job, SCAN_MAX, SMALL_BYTES_MAX, Work};
use crate::mount::io::cache::{Area, Presence};
use crate::mount::io::streams::{Read, Window};
use crate::mount::io::transfer::extents;
use outrider_core::format::extent::Extent;
use outrider_core::lock::client::epochs::Epochs;
use outrider_hal::{BLOCK_BYTES, BlockNo};
use std::ops::Range;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Most blocks that one worker reads ahead at a time.
const BATCH_BLOCKS_MAX: u64 = 512;

/// Maps blocks of a job's file, as [`map_ahead`](outrider_core::client::node::Mount::map_ahead)
/// does. Returns the extents, and the first block that is not mapped.
pub(in crate::mount) type MapAhead<'a> = &'a dyn Fn(Range<u64>) -> (Vec<Extent>, u64);

impl IoPool {
    /// Queues readahead for the first job of a request that has `len` bytes from the job's start,
    /// unless the queue is already long. It includes the rest of that request, except while the
    /// mount `is_busy`: many requests would evict each other's blocks.
    pub(in crate::mount) fn read_ahead(
        &self,
        job: &Job,
        len: u64,
        is_busy: bool,
        map: MapAhead<'_>,
    ) {
        let transfer = &job.transfer;
        let Some((ino, epochs)) = job.ino.zip(transfer.epochs) else { return };
        let (at, file_end) = (transfer.ranges[0].at, transfer.file_bytes.div_ceil(BLOCK));
        let transfer_end = at / BLOCK + transfer.ranges.iter().map(|it| it.blocks()).sum::<u64>();
        let blocks = at / BLOCK..(at + len).div_ceil(BLOCK).min(file_end).max(transfer_end);
        let own = || extents(&transfer.ranges).filter(|it| it.end().0 <= self.device.blocks());
        let presence = |it: Extent| {
            self.device.cache.presence(it.start(), (it.len() * BLOCK) as usize, epochs.since)
        };
        let presence = own().map(presence).min().unwrap_or(Presence::Used);
        let is_skipped = presence == Presence::Used
            || transfer.direction.reads() && self.device.has_pending(transfer);
        let mut jobs = self.jobs();
        if is_skipped || jobs.waiting.len() >= SCAN_MAX {
            return jobs.streams.on_skipped(ino, blocks);
        }
        let ahead_from = if is_busy { blocks.end } else { transfer_end };
        let read = Read { ino, blocks, ahead_from, extents: &Vec::from_iter(own()), epochs };
        let is_small_miss =
            presence == Presence::Missing && transfer.file_bytes <= SMALL_BYTES_MAX as u64;
        let window = match jobs.streams.on_read(&read) {
            Window::File(it) if it.start < it.end.min(file_end) => {
                Window::File(it.start..it.end.min(file_end))
            }
            Window::Device(it) if !it.is_empty() => Window::Device(it),
            _ if is_small_miss => {
                Window::Device(jobs.streams.on_small_file_miss(read.extents[0], epochs))
            }
            _ => return,
        };
        drop(jobs);

        let area = self.device.area(transfer, job.to);
        self.queue_extents(self.locate(&read, window, map), (epochs, area));
    }

    /// The device extents of a window, as far as they are known.
    fn locate(&self, read: &Read<'_>, window: Window, map: MapAhead<'_>) -> Vec<Extent> {
        match window {
            Window::File(blocks) => {
                let (extents, mapped) = map(blocks.clone());
                if mapped < blocks.end {
                    self.jobs().streams.on_unmapped(read, mapped);
                }
                extents
            }
            Window::Device(Range { start, end }) => {
                let [start, end] = [start, end].map(|it| BlockNo(it.min(self.device.blocks())));
                vec![Extent::between(start, end)]
            }
        }
    }

    fn queue_extents(&self, extents: Vec<Extent>, into: (Epochs, Area)) {
        let (mut batch, mut room) = (Vec::new(), BATCH_BLOCKS_MAX);
        for mut extent in extents.into_iter().filter(|it| it.checked_end().is_some()) {
            while !extent.is_empty() {
                let (head, rest) = extent.split(room.min(extent.len()));
                batch.push(head);
                (extent, room) = (rest, room - head.len());
                if room == 0 {
                    self.enqueue(Work::Readahead(std::mem::take(&mut batch), into));
                    room = BATCH_BLOCKS_MAX;
                }
            }
        }
        if !batch.is_empty() {
            self.enqueue(Work::Readahead(batch, into));
        }
    }
}
