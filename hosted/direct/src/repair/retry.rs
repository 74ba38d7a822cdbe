//! Retries of failed requests, which tell an outage of the device from a bad sector.
//!
//! A failed request for one block is repeated after a pause. Each failure is followed by reads of
//! other blocks. If those fail too, the device has an outage, and the request waits for its end.
//! Requests for several blocks are not repeated: the caller splits them.
//!
//! # Invariants
//!
//! * A block counts as unreadable only if it has failed several times, and the device has read
//!   another block after each failure. It then fails at once, until it is written or
//!   [recovers](Retrying::recover).
//! * A [keeping](Retrying::keeping) device never asks again for a block that it got after a
//!   failure, until that block is written.
//! * After an outage of [`OUTAGE_MAX`], every request fails at once. The errors then say nothing
//!   about the blocks, so the caller must discard its result: see [`Retrying::is_down`].
//! * A flush is never repeated, because a second one can succeed although the writes are lost.

use super::error::OUTAGE_MAX;
use crate::read::device::Device;
use outrider_core::mutant;
use outrider_hal::{Block, BlockNo, IoError};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::slice::from_mut;
use std::time::Duration;

/// The pause between two probes during an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(100);
/// The number of attempts for one block.
const ATTEMPTS: u32 = 16;
/// The same for a device that has unreadable blocks, and on which no error has gone away.
const STEADY_ATTEMPTS: u32 = 4;
/// The same for a block whose loss costs data, on a device on which errors have gone away.
const LAST_ATTEMPTS: u32 = 128;
/// A written block is weak if fewer than a quarter of this many reads succeed.
const SAMPLE_READS: usize = 32;
/// The number of blocks that are kept: 256 MiB.
const KEPT_MAX: usize = 1 << 16;
/// The pause between two attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(10);
/// The pause before the unreadable blocks are read again.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// The contents of the blocks that the device delivered only after a failure.
pub type Kept = BTreeMap<BlockNo, Box<Block>>;

/// A device whose failed requests are repeated.
pub struct Retrying<D> {
    device: D,
    /// The block that was last read without an error.
    last_good: Option<BlockNo>,
    unreadable: BTreeSet<BlockNo>,
    /// The blocks that have recovered once, or have had their last attempts.
    settled: BTreeSet<BlockNo>,
    kept: Kept,
    kept_max: usize,
    /// The blocks of the last request for several that the device failed.
    suspects: Range<BlockNo>,
    errors: u64,
    /// Some error has gone away by itself.
    is_flaky: bool,
    is_down: bool,
}

impl<D: Device> Retrying<D> {
    /// Wraps a device. It should use direct I/O, or a cache answers for it during an outage.
    pub fn new(device: D) -> Retrying<D> {
        Retrying {
            device,
            last_good: None,
            unreadable: BTreeSet::new(),
            settled: BTreeSet::new(),
            kept: Kept::new(),
            kept_max: 0,
            suspects: BlockNo(0)..BlockNo(0),
            errors: 0,
            is_flaky: false,
            is_down: false,
        }
    }

    /// Wraps a device that nothing else writes, and keeps what its weak sectors deliver.
    pub(crate) fn keeping(device: D) -> Retrying<D> {
        mutant!(WeakBlockNotKept => return Retrying { kept_max: 0, ..Retrying::new(device) });
        Retrying { kept_max: KEPT_MAX, ..Retrying::new(device) }
    }

    /// Takes the blocks that are kept.
    pub(crate) fn take_kept(&mut self) -> Kept {
        std::mem::take(&mut self.kept)
    }

    /// Whether an outage has lasted for [`OUTAGE_MAX`].
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.is_down
    }

    /// The number of requests that have failed, with each repetition.
    #[must_use]
    pub fn errors(&self) -> u64 {
        self.errors
    }

    /// The blocks that failed while the device worked.
    #[must_use]
    pub fn unreadable(&self) -> &BTreeSet<BlockNo> {
        &self.unreadable
    }

    /// Counts a block as unreadable because its contents differ from one read to the next.
    pub(crate) fn distrust(&mut self, blkno: BlockNo) {
        self.kept.remove(&blkno);
        self.unreadable.insert(blkno);
    }

    /// Reads the unreadable blocks again after a pause, and returns whether any of them works. It
    /// tries longer if they are `needed`. A block that recovers and then fails again stays
    /// unreadable.
    pub fn recover(&mut self, needed: bool) -> bool {
        let blknos: Vec<BlockNo> = self.unreadable.difference(&self.settled).copied().collect();
        if blknos.is_empty() {
            return false;
        }
        self.device.pause(RECOVERY_PAUSE);
        let (mut block, before) = (Box::new(Block::ZERO), self.unreadable.len());
        for blkno in blknos {
            let attempts = (needed && self.is_flaky).then_some(LAST_ATTEMPTS);
            let read = self.persist(attempts, |device| device.read(blkno, from_mut(&mut block)));
            if read.is_ok() {
                self.forgive(blkno);
                self.keep(blkno, &block);
                self.is_flaky = true;
            }
            self.settled.extend((read.is_ok() || attempts.is_some()).then_some(blkno));
        }
        self.unreadable.len() < before
    }

    /// Reads blocks that were written and flushed. Returns those that the device does not deliver
    /// as `written`, or only now and then. They do not count as [unreadable](Self::unreadable),
    /// because no data is lost with them.
    pub fn read_back(&mut self, start: BlockNo, written: &[Block]) -> Vec<BlockNo> {
        let mut found = vec![Block::ZERO; written.len()];
        let is_read = !self.is_down && self.device.read(start, &mut found).is_ok();
        self.errors += u64::from(!is_read);
        let mut failed = Vec::new();
        for ((blkno, found), written) in (start.0..).map(BlockNo).zip(&mut found).zip(written) {
            if !(is_read || self.is_reliable(blkno, found)) || found.0 != written.0 {
                failed.push(blkno);
            }
        }
        failed
    }

    /// Reads a block, and tells a weak sector from a path that fails some requests.
    fn is_reliable(&mut self, blkno: BlockNo, block: &mut Block) -> bool {
        if self.persist(None, |device| device.read(blkno, from_mut(block))).is_err() {
            return false;
        }
        let (mut other, wanted) = (Box::new(Block::ZERO), SAMPLE_READS / 4);
        let reads = |_: &usize| {
            self.persist(Some(1), |device| device.read(blkno, from_mut(&mut other))).is_ok()
        };
        (0..SAMPLE_READS).filter(reads).take(wanted).count() == wanted
    }

    /// Whether one read of a block fails.
    pub(crate) fn fails_once(&mut self, blkno: BlockNo) -> bool {
        let mut block = Box::new(Block::ZERO);
        self.persist(Some(1), |device| device.read(blkno, from_mut(&mut block))).is_err()
    }

    fn read_block(&mut self, blkno: BlockNo, block: &mut Block) -> Result<(), IoError> {
        let (errors, is_given_up) = (self.errors, self.device.is_given_up(blkno));
        let attempts = is_given_up.then_some(1);
        let result = self.persist(attempts, |device| device.read(blkno, from_mut(block)));
        match result {
            Ok(()) if is_given_up || self.errors > errors => {
                self.forgive(blkno);
                self.keep(blkno, block);
            }
            // A weak sector may work at the first attempt. Most of these are good blocks, so they
            // get only half of the room.
            Ok(()) if self.suspects.contains(&blkno) && self.kept.len() < self.kept_max / 2 => {
                self.last_good = Some(blkno);
                self.keep(blkno, block);
            }
            Ok(()) => self.last_good = Some(blkno),
            Err(IoError::Device) if !self.is_down => {
                self.unreadable.insert(blkno);
                self.device.mark_given_up(blkno, true);
            }
            Err(_) => {}
        }
        result
    }

    fn keep(&mut self, blkno: BlockNo, block: &Block) {
        if self.kept.len() < self.kept_max {
            self.kept.insert(blkno, Box::new(block.clone()));
        }
    }

    /// Stops counting a block as unreadable.
    fn forgive(&mut self, blkno: BlockNo) {
        self.unreadable.remove(&blkno);
        self.device.mark_given_up(blkno, false);
    }

    /// Repeats a request for one block until it succeeds, or the block or the device is given up.
    /// Without `attempts`, their number depends on the errors so far.
    fn persist(
        &mut self,
        attempts: Option<u32>,
        mut request: impl FnMut(&mut D) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        let (mut failures, mut waited) = (0, Duration::ZERO);
        while !self.is_down {
            match request(&mut self.device) {
                Err(IoError::Device) => (failures, self.errors) = (failures + 1, self.errors + 1),
                result => {
                    self.is_flaky |= failures > 0;
                    return result;
                }
            }
            while !self.is_down && !self.reads_another_block() {
                self.device.pause(OUTAGE_PAUSE);
                waited += OUTAGE_PAUSE;
                self.is_down = waited >= OUTAGE_MAX;
            }
            let is_steady = !self.is_flaky && !self.unreadable.is_empty();
            if failures >= attempts.unwrap_or(if is_steady { STEADY_ATTEMPTS } else { ATTEMPTS }) {
                break;
            }
            self.device.pause(ATTEMPT_PAUSE);
        }
        Err(IoError::Device)
    }

    /// Whether the device reads a block that it has read before, or one of three that lie far
    /// apart.
    fn reads_another_block(&mut self) -> bool {
        let (last, mut block) = (self.device.blocks().saturating_sub(1), Box::new(Block::ZERO));
        let mut reads = |blkno| self.device.read(blkno, from_mut(&mut block)).is_ok();
        if self.last_good.is_some_and(&mut reads) {
            return true;
        }
        mutant!(OutageCountsAsBadBlocks => return true);
        let found = [last / 2, 0, last].map(BlockNo).into_iter().find(|blkno| reads(*blkno));
        self.is_flaky |= self.last_good.is_some() || found.is_none();
        self.last_good = found.or(self.last_good);
        found.is_some()
    }
}

impl<D: Device> Device for Retrying<D> {
    fn blocks(&self) -> u64 {
        self.device.blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        let end = start.plus(blocks.len() as u64);
        if self.is_down || self.unreadable.range(start..end).next().is_some() {
            return Err(IoError::Device);
        }
        match (self.kept.range(start..end).next(), blocks) {
            (Some((_, kept)), [block]) => block.0 = kept.0,
            (Some(_), _) => return Err(IoError::Device),
            (None, [block]) => self.read_block(start, block)?,
            (None, blocks) => {
                let read = self.device.read(start, blocks);
                read.inspect_err(|_| (self.errors, self.suspects) = (self.errors + 1, start..end))?;
                self.last_good = Some(start);
            }
        }
        Ok(())
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        let blknos = start..start.plus(blocks.len() as u64);
        // Even a write that fails may change the blocks.
        self.kept.extract_if(blknos.clone(), |_, _| true).for_each(drop);
        match blocks {
            _ if self.is_down => Err(IoError::Device),
            [_] => self.persist(None, |device| device.write(start, blocks)),
            _ => self.device.write(start, blocks).inspect_err(|_| self.errors += 1),
        }?;
        let healed: Vec<BlockNo> = self.unreadable.range(blknos).copied().collect();
        healed.into_iter().for_each(|blkno| self.forgive(blkno));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        if self.is_down { Err(IoError::Device) } else { self.device.flush() }
    }

    fn grow(&mut self, blocks: u64) -> Result<(), IoError> {
        self.device.grow(blocks)
    }

    fn pause(&mut self, duration: Duration) {
        self.device.pause(duration);
    }
}
