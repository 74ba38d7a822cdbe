//! The items of one manifest, for readers that stop at a lost block.

use super::merge::{Chains, Merge};
use super::run_reader::{Fault, ItemBlock, Read, RunReader};
use outrider_core::format::block::Volume;
use outrider_core::format::key::{Key, KeyBytes};
use outrider_core::format::records::{ManifestEntry, ManifestKey};
use outrider_core::format::run::Value;
use outrider_core::format::{Block, BlockNo};
use std::cmp::Reverse;
use std::ops::RangeInclusive;
use std::rc::Rc;

/// A block of items that is unavailable.
#[derive(Debug)]
pub struct Lost<E>(pub BlockNo, pub Fault<E>);

/// The runs of the live volume or of a snapshot.
#[derive(Debug)]
pub struct Manifest {
    pub(crate) volume: Volume,
    /// The newest first.
    pub(crate) runs: Vec<ManifestEntry>,
}

impl Manifest {
    /// Takes the verified items of a manifest's tree.
    pub fn new(
        volume: Volume,
        runs: impl Iterator<Item = (ManifestKey, ManifestEntry)>,
    ) -> Manifest {
        let mut runs = Vec::from_iter(runs);
        runs.sort_by_key(|(key, _)| (key.level, Reverse(key.order.get())));
        Manifest { volume, runs: runs.into_iter().map(|(_, entry)| entry).collect() }
    }

    /// Passes the items with these keys to `take` in order, until that gives a result.
    pub fn find<T, E>(
        &self,
        keys: RangeInclusive<Key>,
        read: &Read<'_, E>,
        mut take: impl FnMut(&Key, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, Lost<E>> {
        let mut merge = self.merge(keys, read)?;
        while let Some((key, item)) = merge.pop(&mut Blocks(read))? {
            if let Value::Bytes(value) = item.value()
                && let Some(found) = take(&key, value)
            {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    pub(crate) fn merge<E>(
        &self,
        keys: RangeInclusive<Key>,
        read: &Read<'_, E>,
    ) -> Result<Merge<RunReader>, Lost<E>> {
        let (from, to) = (KeyBytes::from(*keys.start()), KeyBytes::from(*keys.end()));
        let mut merge = Merge::new(keys);
        for run in &self.runs {
            if run.zones.iter().any(|zone| zone.first <= to && from <= zone.last) {
                merge.add(self.reader(run, &from, read), &mut Blocks(read))?;
            }
        }
        Ok(merge)
    }

    pub(crate) fn reader<E>(
        &self,
        run: &ManifestEntry,
        from: &KeyBytes,
        read: &Read<'_, E>,
    ) -> RunReader {
        let mut reader = RunReader::new(self.volume, run);
        reader.seek(from, read);
        reader
    }
}

/// The supplier of the runs' blocks.
pub(crate) struct Blocks<'a, E>(pub(crate) &'a Read<'a, E>);

impl<E> Chains<RunReader> for Blocks<'_, E> {
    type Error = Lost<E>;

    fn next_block(&mut self, run: &mut RunReader) -> Result<Option<Rc<Block>>, Lost<E>> {
        match run.next_block(self.0) {
            None => Ok(None),
            Some((_, ItemBlock::Intact(it) | ItemBlock::Rebuilt(it, _))) => Ok(Some(it.into())),
            Some((at, ItemBlock::Lost(fault))) => Err(Lost(at.blkno, fault)),
        }
    }
}
