//! Scans of the quorum blocks, and tracking of how long each block has been unchanged.
//!
//! # Invariants
//!
//! * A scan reads each of the [`SLOTS`] blocks once, configured or not. All of its reads are
//!   submitted after `began`.
//! * A scan ends when all its reads have completed or failed. Reads of unconfigured slots time out
//!   after `timeout` and count as unreadable: these blocks are never rewritten, so one that is slow
//!   to fail would delay every scan. An unconfigured slot last seen with a voter that had not shut
//!   down is awaited like a configured one.
//! * A read that completes after its scan has ended counts as a change of the slot at that time. A
//!   slot is not read again while a read of it is in flight.
//! * A slot counts as unchanged from the *completion* of the first read that returned its contents
//!   to the *start* of the last scan that still did. Both ends are conservative.
//! * A failed read is evidence neither that a block changed nor that it did not.

use super::Slots;
use super::timing::Timing;
use crate::arena::{Arena, ArenaFull};
use crate::crc32c::crc32c;
use crate::error::Corruption;
use crate::format::block::Volume;
use crate::format::quorum::{Incarnation, LEASE_MS_MAX, SLOTS, Slot, SlotRecord, State, parse};
use core::time::Duration;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant, IoError, Tag};

/// The result of the last read of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and most slots are valid")]
pub enum SlotView {
    /// The slot has not been read yet.
    Unread,
    /// No voter has used the slot yet.
    Blank,
    /// The slot holds this valid record.
    Valid(SlotRecord),
    /// The block is not a valid quorum block of this volume and slot. A torn write cannot cause
    /// this: see [`crate::format::quorum`].
    Invalid(Corruption),
    /// The read failed or timed out.
    Unreadable(IoError),
}

impl SlotView {
    /// Returns the slot's record, if it has a valid one.
    #[must_use]
    pub fn record(&self) -> Option<&SlotRecord> {
        match self {
            SlotView::Valid(record) => Some(record),
            SlotView::Unread | SlotView::Blank | SlotView::Invalid(_) | SlotView::Unreadable(_) => {
                None
            }
        }
    }

    /// Returns true if the slot's state is known: it is blank or holds a valid record.
    #[must_use]
    pub fn is_known(&self) -> bool {
        match self {
            SlotView::Blank | SlotView::Valid(_) => true,
            SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_) => false,
        }
    }
}

/// Identifies one version of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fingerprint {
    Blank,
    Version(u64, Incarnation),
    Checksum(u32),
}

#[derive(Debug, Clone, Copy)]
struct Seen {
    view: SlotView,
    /// The fingerprint from the last successful read, and the completion time of the first read
    /// that returned it.
    fingerprint: Option<(Fingerprint, Instant)>,
}

/// The buffers of a scan: one block per slot.
pub(super) struct ScanBlocks<'m>([Option<&'m mut Block>; SLOTS]);

impl<'m> ScanBlocks<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<ScanBlocks<'m>, ArenaFull> {
        let mut blocks = arena.slice(SLOTS as u32, |_| Block::ZERO)?.iter_mut();
        Ok(ScanBlocks(core::array::from_fn(|_| blocks.next())))
    }
}

/// A reader of all quorum blocks, with at most one read in flight per slot.
pub(super) struct Scan<'m> {
    volume: Volume,
    base: BlockNo,
    /// The slots whose reads never time out: the configured ones.
    voters: Slots,
    /// Timeout for reads of unconfigured slots.
    timeout: Duration,
    tag_base: u64,
    /// The buffer of each slot; `None` while its read is in flight.
    blocks: [Option<&'m mut Block>; SLOTS],
    seen: [Seen; SLOTS],
    /// Slots whose result the current scan still needs.
    left: Slots,
    /// Slots that the last scan has itself found blank or valid.
    known: Slots,
    /// Number of the last scan started; 0 before the first.
    number: u64,
    began: Instant,
}

impl<'m> Scan<'m> {
    /// Creates a scanner whose requests use the [`SLOTS`] tags starting at `tag_base`.
    pub(super) fn new(
        volume: Volume,
        base: BlockNo,
        voters: Slots,
        timing: &Timing,
        tag_base: u64,
        blocks: ScanBlocks<'m>,
    ) -> Scan<'m> {
        Scan {
            volume,
            base,
            voters,
            timeout: timing.scan_timeout(),
            tag_base,
            blocks: blocks.0,
            seen: [Seen { view: SlotView::Unread, fingerprint: None }; SLOTS],
            left: Slots::NONE,
            known: Slots::NONE,
            number: 0,
            began: Instant::default(),
        }
    }

    /// Returns true if no scan is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.left == Slots::NONE
    }

    /// Returns true if no read is in flight, including reads of scans that have ended.
    pub(super) fn is_quiescent(&self) -> bool {
        self.is_idle() && self.blocks.iter().all(Option::is_some)
    }

    /// Returns the number of the last scan started; 0 before the first.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns the start time of the last scan.
    pub(super) fn began(&self) -> Instant {
        self.began
    }

    pub(super) fn view(&self, slot: Slot) -> &SlotView {
        &self.seen[slot.index()].view
    }

    /// Returns the slots that the last scan has found blank or valid. Unlike a view, this excludes
    /// the late result of an earlier scan.
    pub(super) fn known(&self) -> Slots {
        self.known
    }

    /// Replaces the configured slots.
    pub(super) fn set_awaited(&mut self, voters: Slots) {
        self.voters = voters;
    }

    pub(super) fn begin(&mut self, now: Instant) {
        assert!(self.is_idle(), "a scan is already in progress");
        let returned = Slot::ALL.into_iter().filter(|slot| self.blocks[slot.index()].is_some());
        self.left = returned.fold(Slots::NONE, Slots::with);
        self.number += 1;
        self.known = Slots::NONE;
        self.began = now;
    }

    pub(super) fn poll_request(&mut self) -> Option<BlockRequest<'m>> {
        let is_unsent =
            |slot: &Slot| self.left.contains(*slot) && self.blocks[slot.index()].is_some();
        let index = Slot::ALL.into_iter().find(is_unsent)?.index();
        let block = self.blocks[index].take()?;
        let blkno = self.base.plus(index as u64);
        let tag = Tag(self.tag_base + index as u64);
        Some(BlockRequest { tag, op: BlockOp::Read(blkno, block) })
    }

    /// Handles a read completion. Returns true if it ends the scan.
    pub(super) fn handle_completion(&mut self, now: Instant, done: Completion<'m>) -> bool {
        let BlockOp::Read(_, block) = done.op else {
            unreachable!("a read tag completed with another operation");
        };
        let slot = Slot::ALL[(done.tag.0 - self.tag_base) as usize];
        let is_late = !self.left.contains(slot);
        self.left = self.left.without(slot);
        let (view, fingerprint) = match done.result {
            Ok(()) => self.classify(block, slot),
            Err(error) => (SlotView::Unreadable(error), None),
        };
        if !is_late && view.is_known() {
            self.known = self.known.with(slot);
        }
        let seen = &mut self.seen[slot.index()];
        seen.view = view;
        if let Some(fingerprint) = fingerprint
            && (is_late || seen.fingerprint.is_none_or(|(old, _)| old != fingerprint))
        {
            seen.fingerprint = Some((fingerprint, now));
        }
        self.blocks[slot.index()] = Some(block);
        !is_late && (self.is_idle() || self.expire(now))
    }

    /// Returns the time at which the scan times out, if only reads that may time out remain.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let is_awaited = |slot: &Slot| {
            let seen = self.view(*slot).record();
            let is_used = seen.is_some_and(|record| record.state != State::Stopped);
            self.left.contains(*slot) && (self.voters.contains(*slot) || is_used)
        };
        let is_over = self.is_idle() || Slot::ALL.iter().any(is_awaited);
        (!is_over).then(|| self.began.plus(self.timeout))
    }

    /// Ends the scan if it has timed out. Returns true if it did.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let is_due = self.deadline().is_some_and(|at| at <= now);
        if is_due {
            for slot in Slot::ALL.into_iter().filter(|slot| self.left.contains(*slot)) {
                self.seen[slot.index()].view = SlotView::Unreadable(IoError::Device);
            }
            self.left = Slots::NONE;
        }
        is_due
    }

    fn classify(&self, block: &Block, slot: Slot) -> (SlotView, Option<Fingerprint>) {
        match parse(block, &self.volume, self.base, slot) {
            Ok(None) => (SlotView::Blank, Some(Fingerprint::Blank)),
            Ok(Some(record)) => (
                SlotView::Valid(record),
                Some(Fingerprint::Version(record.seq, record.incarnation)),
            ),
            Err(what) => (SlotView::Invalid(what), Some(Fingerprint::Checksum(crc32c(&block.0)))),
        }
    }

    /// Returns the time at which the slot's current contents were first seen, or `None` if no read
    /// of it has succeeded.
    pub(super) fn unchanged_since(&self, slot: Slot) -> Option<Instant> {
        self.seen[slot.index()].fingerprint.map(|(_, since)| since)
    }

    /// Restarts the observation of the slot, as if it had changed at `now`.
    pub(super) fn restart_observation(&mut self, slot: Slot, now: Instant) {
        if let Some((_, since)) = &mut self.seen[slot.index()].fingerprint {
            *since = now;
        }
    }

    /// Returns the earliest start time of a scan that can prove the slot unchanged for a full lease
    /// of its voter.
    pub(super) fn quiet_at(&self, slot: Slot, timing: &Timing) -> Option<Instant> {
        let lease_ms = match self.view(slot) {
            SlotView::Valid(record) => record.lease_ms,
            // The lease in a corrupt block is unknown.
            SlotView::Invalid(_) => LEASE_MS_MAX,
            SlotView::Unread | SlotView::Blank | SlotView::Unreadable(_) => 0,
        };
        Some(self.unchanged_since(slot)?.plus(timing.window(lease_ms)))
    }

    /// Returns true if the last scan found the slot unchanged for a full lease of its voter.
    pub(super) fn is_quiet(&self, slot: Slot, timing: &Timing) -> bool {
        let readable = match self.view(slot) {
            SlotView::Blank | SlotView::Valid(_) | SlotView::Invalid(_) => true,
            SlotView::Unread | SlotView::Unreadable(_) => false,
        };
        readable && self.quiet_at(slot, timing).is_some_and(|at| at <= self.began)
    }
}
