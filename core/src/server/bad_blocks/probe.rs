//! The probe: reads one block from the device, past the cache, to learn whether it is bad.
//!
//! ```text
//!          begin            valid, or the last failure
//!   Idle --------> Block --------------------------------> Done
//!                   ^ | read error                          ^
//!                   | v             fails too: an outage    |
//!                  Control ---------------------------------+
//! ```
//!
//! # Invariants
//!
//! * A block is bad only if [`READS`] reads of it fail in a row.
//! * A read error counts only if the next read of another block, the server's quorum block,
//!   succeeds. A path outage therefore makes no block bad.
//! * The cache is not touched: it may hold the last good copy.

use crate::arena::{Arena, ArenaFull};
use crate::error::Corruption;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::{ExpectedHeader, Magic, Volume, open};
use crate::format::run::RunBlock;
use crate::format::run_faults::verify_block;
use crate::format::{Block, BlockNo, btree};
use crate::mutant;
use outrider_hal::{BlockOp, Completion};

/// The number of times that a bad block is read.
pub(super) const READS: u8 = 3;

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Probed {
    Valid,
    Bad(Cause),
    /// Other blocks cannot be read either.
    Outage,
}

/// The block that is probed.
#[derive(Debug, Clone, Copy)]
struct Target {
    blkno: BlockNo,
    /// `None` for file data, which only has to be readable.
    header: Option<ExpectedHeader>,
    /// Its position in a run, if that is known.
    of_run: Option<RunBlock>,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Idle,
    Block(Target),
    Control(Target),
    Done(Probed),
}

/// The probe. See the module.
pub(in crate::server) struct Probe<'m> {
    volume: Volume,
    /// The block that shows whether the device answers at all.
    control: BlockNo,
    /// `None` while a read is in flight.
    buffer: Option<&'m mut Block>,
    state: State,
    failures: u8,
    /// The read in flight belongs to an earlier probe.
    is_outdated: bool,
}

impl<'m> Probe<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        volume: Volume,
        control: BlockNo,
    ) -> Result<Probe<'m>, ArenaFull> {
        let buffer = arena.one(Block::ZERO)?;
        Ok(Probe { volume, control, buffer, state: State::Idle, failures: 0, is_outdated: false })
    }

    /// Begins to probe a block. Any earlier probe is cancelled.
    pub(super) fn begin(&mut self, bad: &BadBlock, of_run: Option<RunBlock>) {
        let seq = (bad.seq != 0).then_some(bad.seq);
        let header = Some(ExpectedHeader { magic: bad.kind, blkno: bad.blkno, seq });
        self.begin_target(Target { blkno: bad.blkno, header, of_run });
    }

    /// The same for a block of file data.
    pub(in crate::server) fn begin_data(&mut self, blkno: BlockNo) {
        self.begin_target(Target { blkno, header: None, of_run: None });
    }

    fn begin_target(&mut self, target: Target) {
        self.cancel();
        (self.state, self.failures) = (State::Block(target), 0);
    }

    pub(in crate::server) fn cancel(&mut self) {
        (self.state, self.is_outdated) = (State::Idle, self.buffer.is_none());
    }

    /// The result of the last probe, once it has ended.
    pub(in crate::server) fn result(&self) -> Option<Probed> {
        match self.state {
            State::Done(probed) => Some(probed),
            State::Idle | State::Block(_) | State::Control(_) => None,
        }
    }

    /// The next read to submit.
    pub(in crate::server) fn poll_read(&mut self) -> Option<BlockOp<'m>> {
        let blkno = match self.state {
            State::Block(target) => target.blkno,
            State::Control(_) => self.control,
            State::Idle | State::Done(_) => return None,
        };
        Some(BlockOp::Read(blkno, self.buffer.take()?))
    }

    pub(in crate::server) fn handle_completion(&mut self, done: Completion<'m>) {
        let BlockOp::Read(_, block) = done.op else { unreachable!("a probe only reads") };
        if !core::mem::take(&mut self.is_outdated) {
            let result = done.result;
            mutant!(OutageMakesBlocksBad if matches!(self.state, State::Control(_)) =>
                let result = Ok(())
            );
            self.state = match (self.state, result) {
                (State::Block(target), Ok(())) => match self.verify(block, &target) {
                    Ok(()) => State::Done(Probed::Valid),
                    Err(what) => self.after_failure(target, Cause::Corrupt(what)),
                },
                (State::Block(target), Err(_)) => State::Control(target),
                (State::Control(_), Err(_)) => State::Done(Probed::Outage),
                (State::Control(target), Ok(())) => self.after_failure(target, Cause::Unreadable),
                (State::Idle | State::Done(_), _) => unreachable!("no read was in flight"),
            };
        }
        self.buffer = Some(block);
    }

    fn after_failure(&mut self, target: Target, cause: Cause) -> State {
        self.failures += 1;
        if self.failures < READS { State::Block(target) } else { State::Done(Probed::Bad(cause)) }
    }

    fn verify(&self, block: &Block, target: &Target) -> Result<(), Corruption> {
        let Target { header: Some(header), of_run, .. } = target else { return Ok(()) };
        match (header.magic, of_run) {
            (kind, Some(at)) => verify_block(block, &self.volume, at, kind),
            (Magic::Btree, None) => {
                open(block, &self.volume, header).and_then(|()| btree::parse(block))
            }
            (_, None) => open(block, &self.volume, header),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::block::seal;
    use crate::mutant::{Mutant, activate};
    use outrider_hal::{IoError, Tag};

    const VOLUME: Volume = Volume { fsid: 7, crc_seed: 9, is_redundant: false };
    const TARGET: BlockNo = BlockNo(500);
    const CONTROL: BlockNo = BlockNo(32);

    /// Probes a valid block. `fails` gets the address and the number of each read.
    fn probed(fails: impl Fn(BlockNo, u32) -> bool) -> Probed {
        let mut block = Block::ZERO;
        let (buffer, state) = (Some(&mut block), State::Idle);
        let mut probe = Probe {
            volume: VOLUME,
            control: CONTROL,
            buffer,
            state,
            failures: 0,
            is_outdated: false,
        };
        let (kind, cause) = (Magic::Root, Cause::Unreadable);
        probe.begin(&BadBlock { blkno: TARGET, kind, seq: 3, cause, is_recovered: false }, None);
        for number in 0.. {
            let Some(BlockOp::Read(blkno, block)) = probe.poll_read() else { break };
            seal(block, &VOLUME, kind, blkno, 3);
            let result = if fails(blkno, number) { Err(IoError::Device) } else { Ok(()) };
            let op = BlockOp::Read(blkno, block);
            probe.handle_completion(Completion { tag: Tag(0), op, result });
        }
        probe.result().unwrap()
    }

    #[test]
    fn only_persistent_read_error_makes_block_bad() {
        assert_eq!(probed(|blkno, _| blkno == TARGET), Probed::Bad(Cause::Unreadable));
        assert_eq!(probed(|blkno, number| blkno == TARGET && number < 4), Probed::Valid);
    }

    #[test]
    fn outage_taken_for_bad_block_is_caught() {
        assert_eq!(probed(|_, _| true), Probed::Outage);
        activate(Some(Mutant::OutageMakesBlocksBad));
        let mutated = probed(|_, _| true);
        activate(None);
        assert_eq!(mutated, Probed::Bad(Cause::Unreadable));
    }
}
