//! What remains of a discarded state: file data that may be the only good copy.
//!
//! # Invariants
//!
//! * A block that passes a pending snapshot's checksum is replaced only by one that passes too.
//! * No checksum spares a comparison, because other data passes it once in 2^32 times.

use super::checksums::{Batch, Checksums, ReadData};
use super::error::Error;
use super::items::{Blocks, extent, range};
use super::storage::Replica;
use crate::block_map::BlockMap;
use crate::device::read_each;
use outrider_core::format::extent::Extent;
use outrider_core::format::{Block, BlockNo, Ino};
use outrider_core::mutant;
use std::collections::BTreeMap;

/// The most differing blocks that are decided on. For any further ones, the replica keeps its own.
const DIFFERING_MAX: usize = 1 << 13;

pub(super) struct Remains {
    /// The planned blocks that pass their checksums on the replica.
    sound: BlockMap,
    /// The source's other contents of such blocks.
    differing: BTreeMap<u64, Block>,
}

impl Remains {
    /// Verifies the planned blocks, if the replica has discarded a state and has none yet.
    pub(super) fn find(replica: &Replica<'_>, plan: &BlockMap) -> Result<Option<Remains>, Error> {
        mutant!(ReplicaOverwritesRemains => return Ok(None));
        // Only the listing of a snapshot sets the counters.
        if replica.state.base().is_some() || replica.state.record.counters.next_ino.get() == 0 {
            return Ok(None);
        }
        let mut disk = replica.disk.clone();
        let sound = sound(replica, plan, &mut |at, blocks| drop(read_each(&mut disk, at, blocks)))?;
        Ok(Some(Remains { sound, differing: BTreeMap::new() }))
    }

    /// Writes the source's blocks. Adds those that would change a sound block to `kept` instead.
    pub(super) fn write(
        &mut self,
        replica: &Replica<'_>,
        (whole, theirs): (Extent, &[Block]),
        kept: &mut Blocks,
    ) -> Result<(), Error> {
        let part = |it: Extent| &theirs[(it.start().0 - whole.start().0) as usize..];
        for free in self.sound.clear_extents(whole) {
            replica.disk.put(free.start(), &part(free)[..free.len() as usize])?;
        }
        for used in self.sound.set_extents(whole) {
            let pairs = range(used).zip(replica.disk.get(used)).zip(part(used));
            for ((blkno, _), theirs) in pairs.filter(|((_, mine), theirs)| mine.0 != theirs.0) {
                kept.insert(blkno..blkno + 1);
                if self.differing.len() < DIFFERING_MAX {
                    self.differing.insert(blkno, theirs.clone());
                }
            }
        }
        Ok(())
    }

    /// Writes those of the source's differing blocks that pass too, and takes them out of `kept`.
    pub(super) fn decide(&mut self, replica: &Replica<'_>, kept: &mut Blocks) -> Result<(), Error> {
        let differing = std::mem::take(&mut self.differing);
        if differing.is_empty() {
            return Ok(());
        }
        let (mut among, mut disk) = (BlockMap::new(replica.volume.blocks()), replica.disk.clone());
        differing.keys().for_each(|blkno| among.insert(Extent::new(BlockNo(*blkno), 1)));
        let confirmed = sound(replica, &among, &mut |start, blocks| {
            read_each(&mut disk, start, blocks);
            for (blkno, theirs) in differing.range(start.0..start.0 + blocks.len() as u64) {
                blocks[(blkno - start.0) as usize].clone_from(theirs);
            }
        })?;
        for (blkno, theirs) in differing {
            let one = blkno..blkno + 1;
            if confirmed.overlaps(extent(&one)) {
                replica.disk.put(BlockNo(blkno), &[theirs])?;
                kept.remove(one);
            }
        }
        Ok(())
    }
}

/// The blocks of the pending snapshots' units that have a block of `among`, and pass.
fn sound(
    replica: &Replica<'_>,
    among: &BlockMap,
    read: &mut ReadData<'_>,
) -> Result<BlockMap, Error> {
    let (items, mut sound) = (replica.items(), BlockMap::new(replica.volume.blocks()));
    let mut verify = |mut batch: Batch| {
        batch.verify(read).into_iter().for_each(|blkno| sound.insert(Extent::new(blkno, 1)));
    };
    let (mut newer, mut batch) = (items.manifest(None)?, Batch::default());
    for snapshot in replica.state.pending.iter().rev() {
        let own = items.manifest(Some(snapshot))?;
        let mut checksums = Checksums::new(&items, &own);
        items.diff([&newer, &own], |key, [_, value]| {
            let Some(mapped) = value.and_then(|it| items.mapped(key, it)) else { return Ok(()) };
            let Some(file) = checksums.file(Ino(key.first))? else { return Ok(()) };
            for blocks in among.set_extents(mapped.blocks) {
                let mut units = file.units(&mapped.within(&range(blocks)).positions());
                while !units.is_empty() {
                    checksums.add(file, &mut units, &mut batch)?;
                    if batch.is_full() {
                        verify(std::mem::take(&mut batch));
                    }
                }
            }
            Ok(())
        })?;
        drop(checksums);
        newer = own;
    }
    verify(batch);
    Ok(sound)
}
