//! What the clones of a replica learn from its comparison with the source.
//!
//! A clone shares its blocks with the replica, so a block that goes bad does so in all of them. A
//! correction gives only the replica a new block. A restore from a clone would then return the bad
//! bytes, and without a checksum nothing would tell.
//!
//! # Invariants
//!
//! * A clone's block changes only if it has the same bytes and the same birth as the bad one, so
//!   that it is a copy of the same data.
//! * It is replaced only where the replica's is without force. Otherwise it is listed as doubtful.

use super::error::Error;
use super::items::{Blocks, range};
use super::storage::Replica;
use outrider_core::format::bad_data::Fault;
use outrider_core::format::extent::Extent;
use outrider_core::format::snapshots::Era;
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant;
use std::collections::BTreeMap;
use std::slice::from_ref;

/// A block of file data that is bad or doubtful on a replica.
#[derive(Clone)]
pub struct BadBlock {
    /// Its address.
    pub blkno: BlockNo,
    /// The era in which it was written.
    pub birth: Era,
    /// What the replica has.
    pub own: Box<Block>,
    /// The right contents, if they are known.
    pub right: Option<Box<Block>>,
}

/// What a clone has done about such blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shared {
    /// The blocks that it has replaced.
    pub corrected: u64,
    /// The blocks that it now lists as doubtful.
    pub doubted: u64,
}

impl Replica<'_> {
    /// Corrects or lists those bad blocks of the replica that this clone of it has too.
    pub fn share_bad_blocks(&mut self, found: &[BadBlock]) -> Result<Shared, Error> {
        mutant!(ClonesNotCorrected => return Ok(Shared::default()));
        let is_news = |bad: &&BadBlock| {
            (bad.right.is_some() || !self.state.annex.lists_doubt(bad.blkno.0))
                && self.disk.get(Extent::new(bad.blkno, 1))[0].0 == bad.own.0
        };
        let mut left =
            BTreeMap::from_iter(found.iter().filter(is_news).map(|bad| (bad.blkno.0, bad)));

        let items = self.items();
        let mut shared = Shared::default();
        for snapshot in self.state.listed.clone().iter().rev() {
            left.retain(|_, bad| bad.birth <= snapshot.era);
            if left.is_empty() {
                break;
            }

            let blocks = Blocks::from_iter(left.keys().map(|blkno| *blkno..blkno + 1));
            let mut same = BTreeMap::new();
            for mapped in items.owners(&items.manifest(Some(snapshot))?, &blocks)? {
                for (blkno, bad) in left.range(range(mapped.blocks)) {
                    let is_same = bad.birth == mapped.birth;
                    mutant!(CloneCorrectedBlindly => let is_same = true);
                    if !is_same {
                        continue;
                    }
                    if bad.right.is_none() {
                        self.state.annex.add(&mapped.within(&(*blkno..blkno + 1)), Fault::Doubtful);
                    }
                    same.insert(*blkno, *bad);
                }
            }

            for (blkno, bad) in same {
                left.remove(&blkno);
                self.correct_shared(bad, &mut shared)?;
            }
        }

        if shared != Shared::default() {
            self.store()?;
        }
        Ok(shared)
    }

    fn correct_shared(&mut self, bad: &BadBlock, shared: &mut Shared) -> Result<(), Error> {
        let Some(right) = &bad.right else {
            shared.doubted += 1;
            return Ok(());
        };
        self.disk.put(bad.blkno, from_ref(right))?;
        let block = Blocks::from_iter([range(Extent::new(bad.blkno, 1))]);
        self.state.annex.forget(&block, |_| true);
        shared.corrected += 1;
        Ok(())
    }
}
