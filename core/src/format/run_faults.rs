//! The verification of a whole run, and the rule that says whether its bad blocks lose items.
//!
//! Journal replay and all offline readers of journals use this rule, so they accept the same
//! entries.
//!
//! # Invariants
//!
//! * A run loses items only if more of its item and parity blocks are bad than it has parity
//!   blocks. Index and filter blocks are derived from the items.
//! * A read error may be transient, so a run counts as lost only if its corrupt blocks suffice.

use super::bad_block::{BadBlock, Cause};
use super::block::{Magic, Volume};
use super::records::ManifestEntry;
use super::run::{Filter, Index, Items, RunBlock};
use super::{Block, BlockNo, parity};
use crate::error::Corruption;

/// The position and kind of a run's `nth` block; `None` past its end.
#[must_use]
pub fn nth_block(run: &ManifestEntry, nth: u64) -> Option<(RunBlock, Magic)> {
    let items = u64::from(run.item_blocks.get());
    let index = items + u64::from(run.index_blocks.get());
    let filter = index + u64::from(run.filter_blocks.get());
    let ends = [
        (items, Magic::RunItems),
        (index, Magic::RunIndex),
        (filter, Magic::RunFilter),
        (run.blocks(), Magic::RunParity),
    ];
    let (_, kind) = ends.into_iter().find(|(end, _)| nth < *end)?;
    let blkno = run.extent().start().plus(nth);
    Some((RunBlock { blkno, run: run.run(), index: nth as u32 }, kind))
}

/// Verifies the header and the structure of one block of a run.
pub fn verify_block(
    block: &Block,
    volume: &Volume,
    at: &RunBlock,
    kind: Magic,
) -> Result<(), Corruption> {
    match kind {
        Magic::RunItems => Items::open(block, volume, at).map(drop),
        Magic::RunIndex => Index::open(block, volume, at).map(drop),
        Magic::RunFilter => Filter::open(block, volume, at).map(drop),
        Magic::RunParity => parity::open(block, volume, at).map(drop),
        Magic::Super
        | Magic::Quorum
        | Magic::Root
        | Magic::Btree
        | Magic::JournalEntry
        | Magic::EvictionEpoch
        | Magic::Admin => Err(Corruption::Kind),
    }
}

/// The bad item and parity blocks of one run.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunFaults {
    corrupt: u8,
    unreadable: u8,
    /// The position of the first corrupt block, and the check that it failed.
    first_corrupt: Option<(u16, Corruption)>,
    first_unreadable: u16,
}

impl RunFaults {
    /// Counts a bad block. Blocks must be added in ascending order.
    pub fn add(&mut self, at: &RunBlock, kind: Magic, cause: Cause) {
        if !matches!(kind, Magic::RunItems | Magic::RunParity) {
            return;
        }
        match cause {
            Cause::Corrupt(what) => {
                self.corrupt = self.corrupt.saturating_add(1);
                self.first_corrupt.get_or_insert((at.index as u16, what));
            }
            Cause::Unreadable => {
                if self.unreadable == 0 {
                    self.first_unreadable = at.index as u16;
                }
                self.unreadable = self.unreadable.saturating_add(1);
            }
        }
    }

    /// A block because of which the run has lost items; `None` if all its items are available. The
    /// cause is [`Cause::Unreadable`] if they would be available without the read errors.
    #[must_use]
    pub fn loss(&self, run: &ManifestEntry) -> Option<BadBlock> {
        let spare = u8::from(run.stripe().is_some());
        let (nth, cause) = match self.first_corrupt {
            Some((nth, what)) if self.corrupt > spare => (nth, Cause::Corrupt(what)),
            _ if self.corrupt.saturating_add(self.unreadable) > spare => {
                (self.first_unreadable, Cause::Unreadable)
            }
            _ => return None,
        };
        let (at, kind) = nth_block(run, nth.into())?;
        Some(BadBlock { blkno: at.blkno, kind, seq: at.run.0, cause, is_recovered: false })
    }
}

/// Reads and verifies all blocks of a run, which must have passed [`ManifestEntry::check`]. `read`
/// fills the buffer and returns whether it succeeded, and `found` receives each bad block. Returns
/// the run's [`loss`](RunFaults::loss).
///
/// A block is passed to `found` before the loss is known, so `is_recovered` is set only for index,
/// filter and parity blocks.
pub fn verify_run(
    run: &ManifestEntry,
    volume: &Volume,
    buffer: &mut Block,
    mut read: impl FnMut(BlockNo, &mut Block) -> bool,
    mut found: impl FnMut(BadBlock),
) -> Option<BadBlock> {
    let mut faults = RunFaults::default();
    for (at, kind) in (0..).map_while(|nth| nth_block(run, nth)) {
        let verified = match read(at.blkno, buffer) {
            true => verify_block(buffer, volume, &at, kind).map_err(Cause::Corrupt),
            false => Err(Cause::Unreadable),
        };
        if let Err(cause) = verified {
            faults.add(&at, kind, cause);
            let is_recovered = kind != Magic::RunItems;
            found(BadBlock { blkno: at.blkno, kind, seq: at.run.0, cause, is_recovered });
        }
    }
    faults.loss(run)
}

#[cfg(test)]
mod tests {
    use super::*;
    use zerocopy::FromZeros;

    const NOISE: Cause = Cause::Corrupt(Corruption::Checksum);

    /// The lost block of a run at block 100 with three item blocks, an index and a filter.
    fn loss(parity_blocks: u16, bad: &[(u64, Cause)]) -> Option<(u64, Cause)> {
        let mut run = ManifestEntry::new_zeroed();
        (run.blkno, run.item_blocks) = (100.into(), 3.into());
        (run.index_blocks, run.filter_blocks) = (1.into(), 1.into());
        run.parity_blocks = parity_blocks.into();
        let mut faults = RunFaults::default();
        for (nth, cause) in bad {
            let (at, kind) = nth_block(&run, *nth).unwrap();
            faults.add(&at, kind, *cause);
        }
        assert_eq!(nth_block(&run, 5 + u64::from(parity_blocks)), None);
        faults.loss(&run).map(|bad| (bad.blkno.0, bad.cause))
    }

    #[test]
    fn run_without_parity_needs_every_item_block() {
        assert_eq!(loss(0, &[(3, NOISE), (4, Cause::Unreadable)]), None);
        assert_eq!(loss(0, &[(1, NOISE)]), Some((101, NOISE)));
        assert_eq!(loss(0, &[(2, Cause::Unreadable)]), Some((102, Cause::Unreadable)));
        assert_eq!(loss(0, &[(0, Cause::Unreadable), (2, NOISE)]), Some((102, NOISE)));
    }

    #[test]
    fn parity_makes_up_for_one_block() {
        assert_eq!(loss(1, &[(1, NOISE), (3, NOISE), (4, NOISE)]), None);
        assert_eq!(loss(1, &[(5, Cause::Unreadable)]), None);
        assert_eq!(loss(1, &[(1, NOISE), (5, NOISE)]), Some((101, NOISE)));
        let unreadable = Cause::Unreadable;
        assert_eq!(loss(1, &[(1, NOISE), (2, unreadable)]), Some((102, unreadable)));
    }
}
