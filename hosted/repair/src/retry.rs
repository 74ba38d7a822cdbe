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
//! * After an outage of [`OUTAGE_MAX`], every request fails at once. The errors then say nothing
//!   about the blocks, so the caller must discard its result: see [`Retrying::is_down`].
//! * A flush is never repeated, because a second one can succeed although the writes are lost.

use crate::device::Device;
use crate::error::OUTAGE_MAX;
use outrider_core::mutant::{Mutant, is_active};
use outrider_hal::{Block, BlockNo, IoError};
use std::collections::BTreeSet;
use std::slice::from_mut;
use std::time::Duration;

/// The pause between two probes during an outage.
const OUTAGE_PAUSE: Duration = Duration::from_millis(100);
/// The number of attempts for one block.
const ATTEMPTS: u32 = 16;
/// The same for a device that has unreadable blocks, and on which no error has gone away.
const STEADY_ATTEMPTS: u32 = 4;
/// The pause between two attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(10);
/// The pause before the unreadable blocks are read again.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// A device whose failed requests are repeated.
pub struct Retrying<D> {
    device: D,
    /// The block that was last read without an error.
    last_good: Option<BlockNo>,
    unreadable: BTreeSet<BlockNo>,
    /// The blocks that have recovered once.
    recovered: BTreeSet<BlockNo>,
    errors: u64,
    /// Some error has gone away by itself.
    is_flaky: bool,
    is_down: bool,
}

impl<D: Device> Retrying<D> {
    /// Wraps a device. It should use direct I/O, or a cache answers for it during an outage.
    pub fn new(device: D) -> Retrying<D> {
        let (unreadable, recovered) = Default::default();
        let (is_flaky, is_down) = (false, false);
        Retrying { device, last_good: None, unreadable, recovered, errors: 0, is_flaky, is_down }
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
        self.unreadable.insert(blkno);
    }

    /// Reads the unreadable blocks again after a pause, and returns whether any of them works. A
    /// block that recovers and then fails again stays unreadable.
    pub fn recover(&mut self) -> bool {
        let blknos: Vec<BlockNo> = self.unreadable.difference(&self.recovered).copied().collect();
        if blknos.is_empty() {
            return false;
        }
        self.device.pause(RECOVERY_PAUSE);
        let (mut block, before) = (Box::new(Block::ZERO), self.recovered.len());
        for blkno in blknos {
            if self.persist(|device| device.read(blkno, from_mut(&mut block))).is_ok() {
                self.unreadable.remove(&blkno);
                self.recovered.insert(blkno);
                self.is_flaky = true;
            }
        }
        self.recovered.len() > before
    }

    /// Repeats a request for one block until it succeeds, or the block or the device is given up.
    fn persist(
        &mut self,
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
            if failures >= if is_steady { STEADY_ATTEMPTS } else { ATTEMPTS } {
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
        if self.last_good.is_some_and(&mut reads) || is_active(Mutant::OutageCountsAsBadBlocks) {
            return true;
        }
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
        let result = match blocks {
            [_] => self.persist(|device| device.read(start, blocks)),
            _ => self.device.read(start, blocks).inspect_err(|_| self.errors += 1),
        };
        match result {
            Ok(()) => self.last_good = Some(start),
            Err(IoError::Device) if blocks.len() == 1 && !self.is_down => {
                self.unreadable.insert(start);
            }
            Err(_) => {}
        }
        result
    }

    fn write(&mut self, start: BlockNo, blocks: &[Block]) -> Result<(), IoError> {
        match blocks {
            _ if self.is_down => Err(IoError::Device),
            [_] => self.persist(|device| device.write(start, blocks)),
            _ => self.device.write(start, blocks).inspect_err(|_| self.errors += 1),
        }?;
        (0..blocks.len() as u64).for_each(|index| _ = self.unreadable.remove(&start.plus(index)));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), IoError> {
        if self.is_down { Err(IoError::Device) } else { self.device.flush() }
    }

    fn pause(&mut self, duration: Duration) {
        self.device.pause(duration);
    }
}
