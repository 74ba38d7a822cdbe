//! The manifest: the btree that lists the runs of the LSM tree.
//!
//! # Invariants
//!
//! * Every run read from the tree has been validated: it fits in the volume, and `first` in its key
//!   is its smallest item key. A failure is reported with the address of the leaf.
//! * A [`Change`] is atomic. It is expressed as tree edits that are all planned before any is
//!   applied, and each edit also updates its level's [run count](count_edit).
//! * Runs are ordered by [`Rank`]; in level 0, a greater rank is newer. Runs with the same `order`
//!   do not overlap, because they are outputs of one compaction.

use super::range::{KeyRange, after, before};
use crate::block::{Cache, Pins};
use crate::btree::{self, Above, Edit, Item, PINS_PER_UPDATE, Tree, UPDATES_MAX};
use crate::error::{Corruption, Error, Stop};
use crate::format::block::Magic;
use crate::format::key::{Key, KeyBytes};
use crate::format::parity::Stripe;
use crate::format::records::{ManifestEntry, ManifestKey};
use crate::format::root::LEVELS;
use crate::format::run::{INDEX_KEYS, RunBlock};
use crate::format::{BlockNo, RunId};
use zerocopy::{FromBytes, IntoBytes};

/// Maximum number of runs that one change removes and adds in total. Two updates of the plan are
/// left for accounting their space.
pub const CHANGE_MAX: usize = UPDATES_MAX as usize - 2;
/// Maximum number of blocks pinned while planning a change of this many runs.
#[must_use]
pub const fn pins_per_change(runs: u32) -> u32 {
    runs * PINS_PER_UPDATE
}

/// The age order of runs in level 0: a greater rank is newer. Runs with equal `order` do not
/// overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// Assigned by the server when it records the run.
    pub order: u64,
    /// The run's smallest key.
    pub first: KeyBytes,
}

/// A run of the manifest, verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// The run's level, less than [`LEVELS`].
    pub level: u8,
    /// The order number. A compaction output inherits that of its newest input.
    pub order: u64,
    /// The manifest entry.
    pub entry: ManifestEntry,
}

impl Run {
    /// Creates a run to add to the manifest. The entry must come from a
    /// [`RunBuilder`](super::build::RunBuilder) or have been validated.
    #[must_use]
    pub fn new(level: u8, order: u64, entry: ManifestEntry) -> Run {
        assert!(usize::from(level) < LEVELS && entry.range().is_some());
        Run { level, order, entry }
    }

    /// Validates a run from an untrusted key and entry, for a volume of `volume_blocks` blocks.
    pub fn parse(
        key: &ManifestKey,
        entry: &ManifestEntry,
        volume_blocks: u64,
    ) -> Result<Run, Corruption> {
        entry.check(volume_blocks)?;
        if usize::from(key.level) >= LEVELS {
            return Err(Corruption::Value);
        }
        let run = Run { level: key.level, order: key.order.get(), entry: *entry };
        if run.range().first == key.first { Ok(run) } else { Err(Corruption::Mismatch) }
    }

    fn open(item: &Item<'_>, volume_blocks: u64) -> Result<Run, Error> {
        let corrupt = |what| Error::Corrupt { blkno: item.leaf, what };
        let key = ManifestKey::ref_from_bytes(item.key).map_err(|_| corrupt(Corruption::Bounds))?;
        let entry =
            ManifestEntry::ref_from_bytes(item.value).map_err(|_| corrupt(Corruption::Bounds))?;
        Run::parse(key, entry, volume_blocks).map_err(corrupt)
    }

    /// The run ID.
    #[must_use]
    pub fn id(&self) -> RunId {
        self.entry.run()
    }

    /// The range from the run's smallest to its largest key.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        let (first, last) = self.entry.range().expect("checked: a run has items");
        KeyRange { first, last }
    }

    /// The largest range around `key` that lies outside all of the run's zone ranges, or `None` if
    /// one of them contains the key.
    #[must_use]
    pub fn gap(&self, key: &KeyBytes) -> Option<KeyRange> {
        let mut gap = KeyRange::all();
        for zone in self.entry.zones.iter().filter(|zone| !zone.is_empty()) {
            if zone.last < *key {
                gap.first = after(&zone.last).expect("below another key");
            } else if zone.first > *key {
                gap.last = before(&zone.first).expect("above another key");
                break;
            } else {
                return None;
            }
        }
        Some(gap)
    }

    /// The run's rank within its level.
    #[must_use]
    pub fn rank(&self) -> Rank {
        Rank { order: self.order, first: self.range().first }
    }

    /// The run's key in the manifest.
    #[must_use]
    pub fn key(&self) -> ManifestKey {
        key(self.level, &self.rank())
    }

    /// The addresses of the run's blocks.
    #[must_use]
    pub fn place(&self) -> RunPlace {
        RunPlace {
            run: self.id(),
            start: self.entry.extent().start(),
            item_blocks: self.entry.item_blocks.get(),
            index_blocks: self.entry.index_blocks.get(),
            filter_blocks: self.entry.filter_blocks.get(),
            has_parity: self.entry.parity_blocks.get() > 0,
        }
    }
}

/// The addresses of a run's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunPlace {
    run: RunId,
    start: BlockNo,
    item_blocks: u16,
    index_blocks: u16,
    filter_blocks: u16,
    has_parity: bool,
}

impl RunPlace {
    fn at(&self, index: u16) -> RunBlock {
        RunBlock { blkno: self.start.plus(index.into()), run: self.run, index: index.into() }
    }

    /// The block that is written last, and its type.
    #[must_use]
    pub fn last_block(&self) -> (RunBlock, Magic) {
        if let Some(stripe) = self.stripe() {
            return (stripe.parity(), Magic::RunParity);
        }
        match self.filter_blocks {
            0 => (self.index(self.index_blocks - 1), Magic::RunIndex),
            filters => (self.filter(filters - 1), Magic::RunFilter),
        }
    }

    /// The blocks that lookups use, with their types: all but the parity block.
    pub fn searched_blocks(&self) -> impl Iterator<Item = (RunBlock, Magic)> + '_ {
        let items = (0..self.item_blocks).map(|nth| (self.items(nth), Magic::RunItems));
        let index = (0..self.index_blocks).map(|nth| (self.index(nth), Magic::RunIndex));
        let filter = (0..self.filter_blocks).map(|nth| (self.filter(nth), Magic::RunFilter));
        items.chain(index).chain(filter)
    }

    /// The item blocks and the parity block, if the run has one.
    #[must_use]
    pub fn stripe(&self) -> Option<Stripe> {
        let RunPlace { run, start, item_blocks, index_blocks, filter_blocks, has_parity } = *self;
        let parity_index = item_blocks + index_blocks + filter_blocks;
        has_parity.then_some(Stripe { run, start, item_blocks, parity_index })
    }

    /// Number of item blocks; at least one.
    #[must_use]
    pub fn item_blocks(&self) -> u16 {
        self.item_blocks
    }

    /// Number of filter blocks. A run without any may contain any key.
    #[must_use]
    pub fn filter_blocks(&self) -> u16 {
        self.filter_blocks
    }

    /// Number of index blocks. A small run with a parity block has none.
    #[must_use]
    pub fn index_blocks(&self) -> u16 {
        self.index_blocks
    }

    /// Number of keys in the `nth` index block.
    #[must_use]
    pub fn index_keys(&self, nth: u16) -> usize {
        (usize::from(self.item_blocks) - usize::from(nth) * INDEX_KEYS).min(INDEX_KEYS)
    }

    /// An item block.
    #[must_use]
    pub fn items(&self, nth: u16) -> RunBlock {
        assert!(nth < self.item_blocks);
        self.at(nth)
    }

    /// An index block.
    #[must_use]
    pub fn index(&self, nth: u16) -> RunBlock {
        assert!(nth < self.index_blocks);
        self.at(self.item_blocks + nth)
    }

    /// A filter block.
    #[must_use]
    pub fn filter(&self, nth: u16) -> RunBlock {
        assert!(nth < self.filter_blocks);
        self.at(self.item_blocks + self.index_blocks + nth)
    }
}

/// The key of a run in the manifest.
#[must_use]
pub fn key(level: u8, rank: &Rank) -> ManifestKey {
    ManifestKey { level, first: rank.first, order: rank.order.into() }
}

/// The immediate successor of a manifest key.
#[must_use]
pub fn key_after(key: &ManifestKey) -> Option<ManifestKey> {
    if let Some(order) = key.order.get().checked_add(1) {
        return Some(ManifestKey { order: order.into(), ..*key });
    }
    let (first, level) = match after(&key.first) {
        Some(first) => (first, key.level),
        None => (Key::MIN.into(), key.level.checked_add(1)?),
    };
    Some(ManifestKey { level, first, order: 0.into() })
}

/// The runs of one root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Manifest {
    tree: Tree,
    volume_blocks: u64,
}

impl Manifest {
    /// Opens the manifest stored in `tree`, on a volume of `volume_blocks` blocks.
    #[must_use]
    pub fn new(tree: Tree, volume_blocks: u64) -> Manifest {
        Manifest { tree, volume_blocks }
    }

    /// Another manifest of the same volume.
    #[must_use]
    pub fn with_tree(self, tree: Tree) -> Manifest {
        Manifest { tree, ..self }
    }

    /// Builds the error for an inconsistency between runs, reported at the tree's root node.
    pub(super) fn corrupt(&self, what: Corruption) -> Error {
        Error::Corrupt { blkno: self.tree.root().node.blkno(), what }
    }

    /// The first run, of any level, whose key is at least `from`. Pins up to
    /// [`btree::PINS_PER_READ`] blocks.
    pub fn next(
        &self,
        from: &ManifestKey,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Run>, Stop> {
        let item = self.tree.next(from.as_bytes(), cache, pins)?;
        Ok(item.map(|item| Run::open(&item, self.volume_blocks)).transpose()?)
    }

    /// The runs from [`next`](Self::next) to the end of its leaf. Empty if the manifest has no run
    /// at or after `from`.
    pub fn leaf_from<'c>(
        &self,
        from: &ManifestKey,
        cache: &'c mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<impl Iterator<Item = Result<Run, Error>> + use<'c>, Stop> {
        let volume_blocks = self.volume_blocks;
        let items = self.tree.leaf_from(from.as_bytes(), cache, pins)?;
        Ok(items.map(move |item| Run::open(&item, volume_blocks)))
    }

    /// The last run of `level` (not 0) that starts at or before `at`. It is the only run of the
    /// level that can contain the key.
    pub fn floor(
        &self,
        level: u8,
        at: &KeyBytes,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Run>, Stop> {
        let probe = key(level, &Rank { order: u64::MAX, first: *at });
        let item = self.tree.prev(probe.as_bytes(), cache, pins)?;
        let run = item.map(|item| Run::open(&item, self.volume_blocks)).transpose()?;
        Ok(run.filter(|run| run.level == level))
    }

    /// Like [`floor`](Self::floor), but also returns what is known about the following run without
    /// reading another block.
    pub fn around(
        &self,
        level: u8,
        at: &KeyBytes,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(Option<Run>, Ceiling), Stop> {
        let probe = key(level, &Rank { order: u64::MAX, first: *at });
        let parse = |above: &btree::Key| {
            // A separator may be only a prefix of a key; pad it with zeros.
            let mut bytes = [0; size_of::<ManifestKey>()];
            match bytes.get_mut(..above.len()) {
                Some(start) => start.copy_from_slice(above),
                None => return Err(self.corrupt(Corruption::Bounds)),
            }
            Ok(zerocopy::transmute!(bytes))
        };
        let (item, above) = self.tree.around(probe.as_bytes(), cache, pins)?;
        let run = item.map(|item| Run::open(&item, self.volume_blocks)).transpose()?;
        let ceiling = match above {
            Above::Item(above) => Ceiling::At(parse(&above)?),
            Above::Leaf(above) => Ceiling::From(parse(&above)?),
            Above::Nothing => Ceiling::Nothing,
        };
        Ok((run.filter(|run| run.level == level), ceiling))
    }

    /// Pins the tree's root node and its child number `child`. Returns whether that child exists.
    pub fn has_upper(
        &self,
        child: usize,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<bool, Stop> {
        self.tree.has_upper(child, cache, pins)
    }

    /// The deepest level that has a run.
    pub fn deepest(&self, cache: &mut Cache<'_>, pins: &mut Pins<'_>) -> Result<Option<u8>, Stop> {
        let item = self.tree.last(cache, pins)?;
        let run = item.map(|item| Run::open(&item, self.volume_blocks)).transpose()?;
        Ok(run.map(|run| run.level))
    }
}

/// The known bound on the first run after a key, in any level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ceiling {
    /// The run has exactly this key.
    At(ManifestKey),
    /// If there is such a run, its key is at least this one.
    From(ManifestKey),
    /// There is no such run.
    Nothing,
}

/// Updates the per-level run counts for one edit.
pub fn count_edit(key: &ManifestKey, edit: &Edit<'_>, level_runs: &mut [u64; LEVELS]) {
    let count = &mut level_runs[usize::from(key.level)];
    // Saturate if the root's count was wrong: it only steers compaction, so do not panic.
    match edit {
        Edit::Insert(_) => *count = count.saturating_add(1),
        Edit::Delete => *count = count.saturating_sub(1),
        Edit::Replace(_) => {}
        Edit::Put(_) => unreachable!("manifest edits never use Put"),
    }
}

/// An atomic removal and addition of runs.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// Runs to remove. Fails with [`Error::NotFound`] if one is not in the manifest.
    pub remove: &'a [Run],
    /// Runs to add. Fails with [`Error::Exists`] if one is in the manifest and not in `remove`.
    pub add: &'a [Run],
}

impl<'a> Change<'a> {
    /// The tree edits of this change: at most [`CHANGE_MAX`]. Planning them pins up to
    /// [`pins_per_change`] blocks.
    pub fn edits(&self) -> impl Iterator<Item = (ManifestKey, Edit<'a>)> {
        let deletes = self.deleted().map(|run| (run.key(), Edit::Delete));
        deletes.chain(self.add.iter().map(|run| {
            let (key, value) = (run.key(), run.entry.as_bytes());
            let edit =
                if self.is_replaced(&key) { Edit::Replace(value) } else { Edit::Insert(value) };
            (key, edit)
        }))
    }

    /// The removed runs that are not replaced by an added run with the same key.
    fn deleted(&self) -> impl Iterator<Item = &'a Run> {
        self.remove.iter().filter(|old| self.add.iter().all(|new| new.key() != old.key()))
    }

    fn is_replaced(&self, key: &ManifestKey) -> bool {
        self.remove.iter().any(|old| old.key() == *key)
    }
}

const _: () = assert!(size_of::<ManifestEntry>() <= crate::format::btree::VALUE_BYTES_MAX);
const _: () = assert!(size_of::<ManifestKey>() <= crate::format::btree::KEY_BYTES_MAX);
const _: () = assert!(CHANGE_MAX <= btree::UPDATES_MAX as usize);
