//! Item cache fills: passes cache misses to the reader, and wakes the operations that wait for
//! them.

use super::slots::{Park, Stage};
use crate::client::mount::Mount;
use crate::client::op::OpError;
use crate::client::reader::ReaderEvent;
use crate::node::More;
use outrider_hal::Instant;

/// The reader's work per step, in runs, manifest leaves or small batches of items.
const READER_BUDGET: u32 = 64;

impl Mount<'_> {
    /// Starts the fills that operations wait for, steps the reader and handles its events.
    pub(in crate::client::mount) fn step_fills(&mut self, now: Instant) -> More {
        while let Some(at) =
            self.ops.slots.oldest_parked(|park| matches!(park, Park::Fill { asked: false, .. }))
        {
            let Stage::Parked(Park::Fill { at: key, range, .. }) = self.ops.slots.stage(at) else {
                break;
            };
            if self.reader.request_fill(&mut self.items, key, range).is_err() {
                break;
            }
            let asked = Park::Fill { at: key, range, asked: true };
            self.ops.slots.set_stage(at, Stage::Parked(asked));
        }
        self.step_feed();
        let more = self.reader.step(&mut self.items, READER_BUDGET);
        while let Some(event) = self.reader.poll_event() {
            self.on_reader_event(now, event);
        }
        more
    }

    fn on_reader_event(&mut self, now: Instant, event: ReaderEvent) {
        if let ReaderEvent::Failed { error, .. }
        | ReaderEvent::Searched(Err(error))
        | ReaderEvent::Scanned(Err(error)) = &event
        {
            self.on_read_failed(error);
        }
        match event {
            ReaderEvent::Filled { range } => self.ops.slots.wake(
                |park| matches!(park, Park::Fill { at, asked: true, .. } if range.contains(at)),
            ),
            ReaderEvent::Failed { at: failed, range, .. } => {
                self.counters.reads_failed += 1;
                while let Some(at) = self.ops.slots.oldest_parked(
                    |park| matches!(park, Park::Fill { at, asked: true, .. } if *at == failed),
                ) {
                    self.fail(now, at, OpError::Io);
                }
                self.ops.slots.wake(
                    |park| matches!(park, Park::Fill { at, asked: true, .. } if range.contains(at)),
                );
            }
            ReaderEvent::RootWanted => self.link.lease.want_root(),
            ReaderEvent::Searched(found) => {
                self.orphans.on_searched(now, found, &mut self.fs, &self.ops.slots);
            }
            ReaderEvent::Scanned(result) => {
                self.quotas.on_scanned(now, result, &mut self.fs, &self.reader);
                self.on_listing_scanned(result);
                self.on_scanned(result);
            }
        }
    }
}
