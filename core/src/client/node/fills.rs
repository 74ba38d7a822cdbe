//! The work of the reader: passes cache misses to it, and its results to the operations and parts
//! that wait for them.

use super::Mount;
use super::slots::{Park, Stage};
use crate::client::op::OpError;
use crate::client::reader::ReaderEvent;
use crate::format::bad_block::Cause;
use crate::node::Next;
use outrider_hal::Instant;

/// The reader's work per step, in runs, manifest leaves or small batches of items.
const READER_BUDGET: u32 = 64;

impl Mount<'_> {
    /// Starts the fills that operations wait for, steps the reader and handles its events.
    pub(super) fn step_fills(&mut self, now: Instant) -> Next {
        while let Some(at) =
            self.engine.slots.oldest_parked(|park| matches!(park, Park::Fill { asked: false, .. }))
        {
            let Stage::Parked(Park::Fill { at: key, range, .. }) = self.engine.slots.stage(at)
            else {
                break;
            };
            if self.engine.reader.request_fill(&mut self.engine.items, key, range).is_err() {
                break;
            }
            let asked = Park::Fill { at: key, range, asked: true };
            self.engine.slots.set_stage(at, Stage::Parked(asked));
        }
        let mut next = self.scans.step(&mut self.engine, &self.link);
        next |= self.engine.reader.step(&mut self.engine.items, READER_BUDGET);
        while let Some(event) = self.engine.reader.poll_event() {
            next |= self.on_reader_event(now, event);
        }
        next
    }

    fn on_reader_event(&mut self, now: Instant, event: ReaderEvent) -> Next {
        if let ReaderEvent::Failed { error, .. }
        | ReaderEvent::Searched(Err(error))
        | ReaderEvent::Scanned(Err(error)) = &event
        {
            self.bad_blocks.on_read_failed(error, self.conditions(), &mut self.engine);
            if Cause::of(error).is_some() {
                self.trouble.on_bad_read(now);
            }
        }
        match event {
            ReaderEvent::Filled { range } => self.engine.slots.wake(
                |park| matches!(park, Park::Fill { at, asked: true, .. } if range.contains(at)),
            ),
            ReaderEvent::Failed { at: failed, range, .. } => {
                self.engine.counters.reads_failed += 1;
                while let Some(at) = self.engine.slots.oldest_parked(
                    |park| matches!(park, Park::Fill { at, asked: true, .. } if *at == failed),
                ) {
                    self.fail(now, at, OpError::Io);
                }
                self.engine.slots.wake(
                    |park| matches!(park, Park::Fill { at, asked: true, .. } if range.contains(at)),
                );
            }
            ReaderEvent::RootWanted => self.link.lease.want_root(),
            ReaderEvent::Searched(found) => {
                self.orphans.on_searched(now, found, &mut self.engine);
            }
            ReaderEvent::Scanned(result) => {
                self.quotas.on_scanned(now, result, &mut self.engine.fs, &self.engine.reader);
                self.scans.on_scanned(result, &mut self.engine);
                self.engine.reader.end_scan();
                return self.scans.step(&mut self.engine, &self.link);
            }
        }
        Next::Idle
    }
}
