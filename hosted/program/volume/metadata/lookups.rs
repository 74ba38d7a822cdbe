//! Lookups of items on a device, with a cache of its blocks.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, corruption_name};
use crate::volume::metadata::reader::Volume;
use outrider_core::error::Corruption;
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::{Block, BlockNo};
use outrider_direct::read::diff::diff;
use outrider_direct::read::manifest::{Lost, Manifest};
use outrider_direct::read::run_reader::Fault;
use outrider_direct::read::walk::Tree;
use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Instant;

/// The most blocks in the cache.
const CACHED_MAX: usize = 4096;

/// A reader of manifests whose runs exist at the same time.
pub(crate) struct Lookups {
    pub(crate) volume: Volume,
    cache: RefCell<HashMap<u64, Box<Block>>>,
    /// The time from which reads fail.
    until: Option<Instant>,
}

impl Lookups {
    pub(crate) fn open(device: &Path, until: Option<Instant>) -> Result<Lookups, Failure> {
        let device = DeviceReader::open(device)?;
        Ok(Lookups::of(Volume { super_block: device.volume()?, device }, until))
    }

    pub(crate) fn of(volume: Volume, until: Option<Instant>) -> Lookups {
        Lookups { volume, cache: RefCell::default(), until }
    }

    pub(crate) fn manifest(&self, top: &TreeRoot, tree: Tree) -> Result<Manifest, Failure> {
        let runs = self.volume.runs_of(top, tree)?.into_iter().map(|it| (it.key, it.entry));
        Ok(Manifest::new(self.volume.super_block.volume(), runs))
    }

    /// The first result that `take` gives for an item with one of these keys.
    pub(crate) fn find<T>(
        &self,
        manifest: &Manifest,
        keys: RangeInclusive<Key>,
        mut take: impl FnMut(ItemKey, &[u8]) -> Result<Option<T>, Corruption>,
    ) -> Result<Option<T>, Failure> {
        let found = manifest.find(keys, &|blkno| self.read(blkno), |key, value| {
            let taken = ItemKey::parse(key).and_then(|key| take(key, value));
            taken.map_err(|what| self.invalid(key, what)).transpose()
        });
        found.map_err(|lost| self.lost(lost))?.transpose()
    }

    /// Visits the items with these keys that differ, each with its old and its new value.
    pub(crate) fn diff(
        &self,
        both: [&Manifest; 2],
        keys: RangeInclusive<Key>,
        mut visit: impl FnMut(&Key, [Option<&[u8]>; 2]) -> Result<(), Corruption>,
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        let walked = diff(both, keys, &|blkno| self.read(blkno), &mut |key, values| {
            if result.is_ok() {
                result = visit(key, values).map_err(|what| self.invalid(key, what));
            }
        });
        result.and(walked.map_err(|lost| self.lost(lost)))
    }

    fn read(&self, blkno: BlockNo) -> Result<Box<Block>, Failure> {
        let mut cache = self.cache.borrow_mut();
        if let Some(block) = cache.get(&blkno.0) {
            return Ok(block.clone());
        }
        if self.until.is_some_and(|until| Instant::now() >= until) {
            return Err(Failure::new(format!("{} is too slow", self.volume.device.name())));
        }
        let block = self.volume.device.read(blkno)?;
        if cache.len() == CACHED_MAX {
            cache.clear();
        }
        cache.insert(blkno.0, block.clone());
        Ok(block)
    }

    /// The failure for an item that is invalid or missing.
    pub(crate) fn invalid(&self, key: &Key, what: Corruption) -> Failure {
        let (name, what) = (self.volume.device.name(), corruption_name(what));
        Failure::new(format!("item {key} of {name} is corrupt ({what}); run outrider check"))
    }

    fn lost(&self, Lost(blkno, fault): Lost<Failure>) -> Failure {
        match fault {
            Fault::Unreadable(failure) => failure,
            Fault::Corrupt(what) => self.volume.corrupt(blkno, what),
        }
    }
}
