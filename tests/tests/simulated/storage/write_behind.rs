//! The pending blocks of a mount, against a model of a file on a device that reorders, tears and
//! fails writes, and fails reads.

use outrider_core::client::op::{IoRange, Place};
use outrider_hal::{BLOCK_BYTES as BLOCK, BlockNo};
use outrider_hosted::platform::buffer::Buffer;
use outrider_hosted::platform::write_behind::blocks::{Batch, Caching, PendingBlocks, WriteSeq};
use outrider_hosted::platform::write_behind::image::{Memory, WriteData, slices};
use outrider_tests::sim::rng::Rng;

const BLOCKS: usize = 8;
/// Writes are multiples of this, so that the model need not visit each byte.
const UNIT: usize = 256;

/// Each byte of a write is the number of its step, so a later write has greater bytes.
#[derive(Default)]
struct Model {
    pending: PendingBlocks,
    memory: Memory,
    file: Vec<u8>,
    device: Vec<u8>,
    in_flight: Vec<Batch>,
    /// The blocks with an initializing write that is not in flight or written.
    initializing: [bool; BLOCKS],
    /// The flushes that wait, each with the file as it was.
    flushes: Vec<(WriteSeq, Vec<u8>)>,
}

fn require(holds: bool, what: &'static str) -> Result<(), &'static str> {
    holds.ok_or(what)
}

impl Model {
    fn write(&mut self, step: u8, rng: &mut Rng) {
        let unit = [UNIT, UNIT, BLOCK][rng.below(3) as usize];
        let at = rng.below((BLOCKS * BLOCK / unit) as u64) as usize * unit;
        let most = [3, 40][rng.below(2) as usize];
        let len = ((1 + rng.below(most) as usize) * unit).min(BLOCKS * BLOCK - at);
        let place = Place::Blocks(BlockNo((at / BLOCK) as u64));
        let range = IoRange { at: at as u64, len: len as u32, place };
        let data =
            WriteData::give(Buffer::copy(&vec![step; len]), range.at, &[range], &self.memory);
        let (changes, is_initializing) = (data.changes(&range, &self.memory), rng.below(4) == 0);
        let mut changes = changes.expect("a range");
        let old = |at| {
            (!rng.one_in(8)).then(|| Buffer::copy(&self.device[at as usize * BLOCK..][..BLOCK]))
        };
        if !self.pending.complete(&mut changes, old, &self.memory) {
            return;
        }
        self.pending.write(changes, is_initializing, (None, Caching::default()), &self.memory);
        self.file[at..at + len].fill(step);
        if is_initializing {
            self.initializing[at / BLOCK..(at + len).div_ceil(BLOCK)].fill(true);
        }
    }

    fn begin(&mut self) -> Result<(), &'static str> {
        let Some(batch) = self.pending.take() else {
            return require(self.pending.ready() == 0, "a ready block is never written");
        };
        for (at, write) in (batch.first as usize..).zip(&batch.writes) {
            let is_initializing = std::mem::take(&mut self.initializing[at]);
            require(write.is_initializing == is_initializing, "a loss would be misreported")?;
            let has_it = |other: &Batch| at.wrapping_sub(other.first as usize) < other.images.len();
            require(!self.in_flight.iter().any(has_it), "the device may reorder two writes")?;
        }
        self.in_flight.push(batch);
        Ok(())
    }

    fn complete(&mut self, rng: &mut Rng) {
        if self.in_flight.is_empty() {
            return;
        }
        let batch = self.in_flight.swap_remove(rng.below(self.in_flight.len() as u64) as usize);
        let mut bytes = slices(&batch.images).collect::<Vec<_>>().concat();
        let outcome = rng.below(5);
        if outcome < 2 {
            bytes.truncate(rng.below(bytes.len() as u64 / 512) as usize * 512);
        }
        self.device[batch.first as usize * BLOCK..][..bytes.len()].copy_from_slice(&bytes);
        match outcome {
            0 => self.in_flight.extend(batch.split()),
            1 => {
                let flags = self.initializing[batch.first as usize..].iter_mut();
                flags.zip(&batch.writes).for_each(|(flag, write)| *flag |= write.is_initializing);
                self.pending.requeue(&batch);
            }
            _ => self.pending.end(&batch),
        }
    }

    fn check(&mut self) -> Result<(), &'static str> {
        let (mut read, mut blocks) = (self.device.clone(), Vec::new());
        for (at, image) in self.pending.images(0..BLOCKS as u64) {
            read[at as usize * BLOCK..][..BLOCK].copy_from_slice(image.bytes());
            blocks.push(at);
        }
        require(read == self.file, "a read misses a write")?;
        let extents = blocks.chunk_by(|one, next| one + 1 == *next).count();
        require(extents == self.pending.extents(), "the extents are miscounted")?;
        for (_, file) in
            self.flushes.extract_if(.., |(seq, _)| !self.pending.has_write_before(*seq))
        {
            let has_all = (0..file.len()).step_by(UNIT).all(|at| self.device[at] >= file[at]);
            require(has_all, "a flush misses a write")?;
        }
        Ok(())
    }
}

fn run(seed: u64) -> Result<(), &'static str> {
    let (mut rng, file) = (Rng::new(seed), vec![1; BLOCKS * BLOCK]);
    let mut model = Model { device: file.clone(), file, ..Model::default() };
    for step in 2..=u8::MAX {
        match rng.below(8) {
            0..2 => model.write(step, &mut rng),
            2..4 => model.begin()?,
            4..7 => model.complete(&mut rng),
            _ => model.flushes.push((model.pending.next_seq(), model.file.clone())),
        }
        model.check()?;
    }
    while !model.pending.is_empty() {
        model.begin()?;
        model.complete(&mut rng);
        model.check()?;
    }
    require(model.memory.bytes() == 0, "memory stays charged")
}

#[test]
fn reads_flushes_and_losses_cover_every_accepted_write() {
    (0..500).for_each(|seed| assert_eq!(run(seed), Ok(()), "seed {seed}"));
}

#[cfg(debug_assertions)]
#[test]
fn write_behind_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    for (mutant, finding) in [
        (Mutant::PatchForgetsPendingBytes, "a read misses a write"),
        (Mutant::PartAcceptedUnread, "a read misses a write"),
        (Mutant::PatchInFlightDropped, "a read misses a write"),
        (Mutant::MergedWriteIsNewest, "a flush misses a write"),
        (Mutant::MergedWriteIsOverwrite, "a loss would be misreported"),
        (Mutant::TwoWritesOfBlockInFlight, "the device may reorder two writes"),
    ] {
        activate(Some(mutant));
        assert_eq!((0..500).try_for_each(run), Err(finding), "{mutant:?}");
    }
    activate(None);
}
