//! Lookups: reading all items in a range around a key, as of one root.
//!
//! ```text
//!        begin                     all probed                      all probed
//!   Done -----> Collect ---> Probe -----------> Below(1) ---> Probe ---------> Below(2) ...
//!                  ^           |                                                  |
//!                  +-----------+                                                  v
//!                older runs are left                               no deeper level: Done
//! ```
//!
//! A *fill* visits runs from newest to oldest and adds their items to a [`Window`] around the key.
//! Each run narrows the window to the range in which all of that run's items have been added. At
//! the end the window therefore holds exactly the items in its range.
//!
//! # Bounds from probing a run
//!
//! * The manifest entry excludes keys outside the run's range (in level 0, outside its range in
//!   each zone).
//! * If the Bloom filter excludes the key, it excludes the key's whole [`filter_class`].
//! * The index gives the range that one item block covers: from the block's first key to just
//!   before the next block's first key. The run's first and last blocks extend to the ends of the
//!   key space.
//!
//! Deeper levels work the same way. The run that contains the key, or the gap in which the key
//! lies, extends to the start of the next run, or to the end of the manifest leaf if the next run
//! is in another leaf.
//!
//! # Reads that are avoided
//!
//! * A [`Reach::Point`] fill does not read another manifest leaf just to find the end of a gap.
//! * The filter of the deepest level's run is skipped, except in lookups by name. A lookup by inode
//!   number usually targets an item that exists. If no other level has the item, it is in this run,
//!   and the filter, the largest of all, would only confirm that.
//! * After [`Fill::expect_new_runs`], a small level-0 run that is not cached is read whole, in one
//!   request. It is probably the transaction of a lock's last holder, and has the key.
//! * With a large cache, the second miss among adjacent item blocks reads the others too.
//! * The first of a run's two index blocks is skipped if the key is more likely in the second.
//!
//! # Bad blocks
//!
//! Filters and indices only save reads. A filter block that is corrupt or unreadable excludes no
//! key, and a run whose index is bad or absent is searched by its item blocks. The cache records
//! these failures. Only a bad item block that the cache cannot recover fails a fill.
//!
//! # Invariants
//!
//! * Every run probed so far is newer than every remaining run. For each key in its range, `window`
//!   holds exactly the newest version among the probed runs.
//! * `window` always contains its key, so its range is never empty and every fill makes progress.
//! * A run's items are added atomically, once their block is pinned, and the run needs no blocks
//!   afterwards. One unit of work pins at most [`PINS_PER_FILL`] blocks and releases them all at
//!   its end.
//! * Level 0 may have any number of runs. One scan of the manifest collects them into `batch`,
//!   which has room for as many runs as the window has for items. Only older ones need a further
//!   scan.
//! * `parsed` is a prefix of the manifest's runs. Each scan of level 0 begins with it, and
//!   continues in the tree.
//! * A fill reads one root. If blocks of that root's runs have been reused, their headers fail
//!   verification and the fill returns an error that [`is_stale`] recognizes. The caller then
//!   retries with a newer root. A reused filter or index block is skipped like a bad one: the
//!   item blocks alone decide.

use super::manifest::{self, Ceiling, Manifest, Rank, Run, RunPlace};
use super::range::{KeyRange, after, before, filter_class};
use super::search::Search;
use super::window::{Window, WindowLimits};
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, FrameId, Pins};
use crate::btree::PINS_PER_READ;
use crate::error::{Corruption, Error, Stop, Wait};
use crate::format::block::Magic;
use crate::format::key::{Key, KeyBytes};
use crate::format::records::{ManifestEntry, ManifestKey};
use crate::format::root::LEVELS;
use crate::format::run::{
    Filter, INDEX_KEYS, Index, Items, RunBlock, Value, filter_block, filter_hash, is_by_name,
};
use crate::mutant;
use crate::node::More;
use batch::{Batch, Candidate};
use heapless::Vec;
use zerocopy::IntoBytes;

mod batch;

/// Runs that stay parsed between fills: twice the number at which level 0 is compacted.
const PARSED_MAX: usize = 16;
/// Maximum number of blocks that a step keeps pinned while it waits: two manifest lookups. Probing
/// a run needs fewer (a filter block, two index blocks and an item block).
pub const PINS_PER_FILL: u32 = 2 * PINS_PER_READ;
/// Maximum number of runs that a [`Reach::Wide`] fill reads although their range does not contain
/// the key.
const EXTRAS_MAX: u32 = 16;
/// Maximum number of item blocks of a run that is read whole.
const WHOLE_BLOCKS_MAX: u16 = 8;
/// The item blocks that are read together once two of them were needed.
const GROUP_BLOCKS: u16 = 16;
/// A smaller cache would evict them before their use.
const GROUP_FRAMES_MIN: u32 = 1 << 14;

/// The extent of a fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Finds the key with as few reads as possible, skipping runs whose filter excludes it.
    Point,
    /// Covers as wide a range as the window and one block of each run allow.
    Wide,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Scanning the manifest's level-0 entries.
    Collect,
    /// Probing the collected runs of this level before descending.
    Probe(u8),
    /// Searching for the relevant run of this level, which is not 0.
    Below(u8),
    Done,
}

/// The progress of probing one run. The cache returns the error of a read only once, so a restarted
/// probe must not ask for that block again.
#[derive(Debug, Clone, Copy)]
enum Stage {
    Filter,
    Index,
    Search(Search),
}

/// The state of a lookup. Carved once and reused for successive lookups.
#[derive(Debug)]
pub struct Fill<'m> {
    manifest: Manifest,
    /// Runs that are newer than all runs in the manifest, oldest first.
    overlay: &'m [ManifestEntry],
    filter_key: [u8; 16],
    window: Window<'m>,
    /// The filter hash of the window's key.
    hash: u64,
    reach: Reach,
    phase: Phase,
    /// The manifest's first runs, as far as fills have scanned them, each with its smallest key.
    parsed: Vec<(KeyBytes, Run), PARSED_MAX>,
    /// The manifest key at which the scan of level 0 resumes, once it is past `parsed`.
    cursor: Option<ManifestKey>,
    /// Level-0 runs of this rank or higher have already been probed.
    below: Option<Rank>,
    /// The manifest's deepest non-empty level, looked up on first use.
    deepest: Option<u8>,
    batch: Batch<'m>,
    /// The progress with the newest run of `batch`.
    stage: Stage,
    /// A level-0 run that is not cached is probably new.
    expects_new_runs: bool,
    extras: u32,
    reads: u32,
    /// The last key of the search range, if this fill is a search.
    search_end: Option<KeyBytes>,
}

/// Whether the error may be caused by a stale root: a block that the root refers to has been
/// reused.
#[must_use]
pub fn is_stale(error: &Error) -> bool {
    match error {
        Error::Corrupt { what, .. } => what.is_stale(),
        Error::Io { .. } | Error::NoSpace | Error::Exists | Error::NotFound => false,
    }
}

fn start_of_level_0() -> ManifestKey {
    manifest::key(0, &Rank { order: 0, first: Key::MIN.into() })
}

impl<'m> Fill<'m> {
    /// Carves a fill. `filter_key` is the volume's `name_key`.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &WindowLimits,
        filter_key: &[u8; 16],
    ) -> Result<Fill<'m>, ArenaFull> {
        let nothing = crate::btree::Tree::empty(crate::btree::TreeKind(0));
        Ok(Fill {
            manifest: Manifest::new(nothing, 0),
            overlay: &[],
            filter_key: *filter_key,
            window: Window::carve(arena, limits)?,
            hash: 0,
            reach: Reach::Point,
            phase: Phase::Done,
            parsed: Vec::new(),
            cursor: None,
            below: None,
            deepest: None,
            batch: Batch::carve(arena, limits.items)?,
            stage: Stage::Filter,
            expects_new_runs: false,
            extras: 0,
            reads: 0,
            search_end: None,
        })
    }

    /// Treats `runs` (oldest first) as the newest runs of level 0 in all later fills.
    pub fn overlay(&mut self, runs: &'m [ManifestEntry]) {
        self.overlay = runs;
    }

    /// Has all later fills read small level-0 runs whole. For a reader that has had an earlier
    /// root, so that the runs which it has not cached are probably new.
    pub fn expect_new_runs(&mut self) {
        self.expects_new_runs = true;
    }

    /// Starts a fill around `key`, limited to `range`, on the runs of `manifest`.
    pub fn begin(&mut self, manifest: &Manifest, key: &KeyBytes, range: &KeyRange, reach: Reach) {
        self.set_manifest(manifest);
        self.search_end = None;
        self.start(key, range, reach);
    }

    /// Starts a search for the first item in `range`. It runs consecutive wide fills until the
    /// window holds an item or the range is exhausted.
    pub fn begin_search(&mut self, manifest: &Manifest, range: &KeyRange) {
        self.set_manifest(manifest);
        self.search_end = Some(range.last);
        self.start(&range.first, range, Reach::Wide);
    }

    fn set_manifest(&mut self, manifest: &Manifest) {
        if self.manifest != *manifest {
            (self.manifest, self.deepest) = (*manifest, None);
            self.parsed.clear();
        }
        self.reads = 0;
    }

    fn start(&mut self, key: &KeyBytes, range: &KeyRange, reach: Reach) {
        self.window.begin(key, range);
        self.hash = filter_hash(&self.filter_key, key);
        (self.reach, self.phase) = (reach, Phase::Collect);
        (self.cursor, self.below) = (None, None);
        (self.extras, self.stage) = (0, Stage::Filter);
        self.batch.clear();
    }

    /// Processes at most `budget` more manifest leaves or runs. Once it returns [`More::No`],
    /// [`window`](Self::window) holds the result.
    ///
    /// Restartable: may stop to wait for a block, and keeps its progress.
    pub fn step(
        &mut self,
        budget: u32,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<More, Stop> {
        for _ in 0..budget {
            if self.phase == Phase::Done {
                return Ok(More::No);
            }
            let mark = pins.mark();
            let result = self.advance(cache, pins);
            if let Err(Stop::Wait(Wait::Block(_))) = result {
                self.reads += 1;
            }
            result?;
            pins.drop_to(mark);
            cache.drop_leftovers(pins);
        }
        Ok(if self.phase == Phase::Done { More::No } else { More::Yes })
    }

    /// The result. When the fill is done, the window holds exactly the items in its range.
    #[must_use]
    pub fn window(&self) -> &Window<'m> {
        &self.window
    }

    /// Number of times that the fill has waited for a block.
    #[must_use]
    pub fn reads(&self) -> u32 {
        self.reads
    }

    /// The value of the window's key, once the fill is done.
    #[must_use]
    pub fn found(&self) -> Option<&[u8]> {
        let at = self.window.search(self.window.key()).ok()?;
        match self.window.get(at).1 {
            Value::Bytes(bytes) => Some(bytes),
            Value::Tombstone => None,
        }
    }

    /// The first item of the window, which is the result of a search.
    #[must_use]
    pub fn first(&self) -> Option<(&KeyBytes, &[u8])> {
        if self.window.is_empty() {
            return None;
        }
        match self.window.get(0) {
            (key, Value::Bytes(bytes)) => Some((key, bytes)),
            (_, Value::Tombstone) => None,
        }
    }

    fn advance(&mut self, cache: &mut Cache<'_>, pins: &mut Pins<'_>) -> Result<(), Stop> {
        match self.phase {
            Phase::Collect => self.collect(cache, pins),
            Phase::Probe(level) => self.probe_next(level, cache, pins),
            Phase::Below(level) => self.enter_level(level, cache, pins),
            Phase::Done => Ok(()),
        }
    }

    /// Scans the next level-0 entries, up to the end of one manifest leaf.
    fn collect(&mut self, cache: &mut Cache<'_>, pins: &mut Pins<'_>) -> Result<(), Stop> {
        if self.cursor.is_none() {
            self.cursor = self.scan_parsed();
        }
        if let Some(from) = self.cursor {
            self.cursor = self.scan_leaf(&from, cache, pins)?;
        }
        if self.cursor.is_none() {
            for (age, entry) in self.overlay.iter().rev().enumerate() {
                self.consider(&Run::new(0, u64::MAX - age as u64, *entry));
            }
            self.batch.sort();
            self.phase = Phase::Probe(0);
        }
        Ok(())
    }

    /// Considers the runs of `parsed`. Returns the key at which the scan continues, if it does.
    fn scan_parsed(&mut self) -> Option<ManifestKey> {
        for at in 0..self.parsed.len() {
            let (first, run) = self.parsed[at];
            if self.ends_scan(run.level, &first) {
                return None;
            }
            self.consider(&run);
        }
        match self.parsed.last() {
            Some((_, last)) => manifest::key_after(&last.key()),
            None => Some(start_of_level_0()),
        }
    }

    /// The same for the runs of one leaf, which extend `parsed` until it is full.
    fn scan_leaf(
        &mut self,
        from: &ManifestKey,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<ManifestKey>, Stop> {
        let mut last = None;
        for run in self.manifest.leaf_from(from, cache, pins)? {
            let run = last.insert(run?);
            let first = run.range().first;
            let _ = self.parsed.push((first, *run));
            if self.ends_scan(run.level, &first) {
                return Ok(None);
            }
            self.consider(run);
        }
        Ok(last.and_then(|run| manifest::key_after(&run.key())))
    }

    /// Whether a run, and so every later one, is below level 0 or begins after the window.
    fn ends_scan(&self, level: u8, first: &KeyBytes) -> bool {
        level > 0 || *first > self.window.range().last
    }

    /// Adds a level-0 run to the batch if it must be probed, and otherwise narrows the window to
    /// exclude its ranges.
    fn consider(&mut self, run: &Run) {
        if self.below.is_some_and(|below| run.rank() >= below) {
            return;
        }
        let key = *self.window.key();
        let zones = run.entry.zones.iter().filter(|zone| !zone.is_empty());
        for range in zones.map(|zone| KeyRange { first: zone.first, last: zone.last }) {
            if !range.overlaps(self.window.range()) {
                continue;
            }
            let same_zone = range.first.zone == key.zone;
            let wide = same_zone && self.reach == Reach::Wide && self.extras < EXTRAS_MAX;
            if !range.contains(&key) && !wide {
                self.window.narrow(&beside(&range, &key));
                continue;
            }
            self.extras += u32::from(!range.contains(&key));
            let (rank, place, scope) = (run.rank(), run.place(), KeyRange::all());
            self.batch.add(Candidate { rank, place, range, scope, deepest: false });
        }
    }

    /// Probes the newest run of the batch, and moves on when the batch is empty.
    fn probe_next(
        &mut self,
        level: u8,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        if let Some(candidate) = self.batch.newest() {
            if level == 0 && self.batch.begin_group() {
                self.hint(cache);
            }
            self.probe(&candidate, cache, pins)?;
            self.batch.remove_newest();
            (self.below, self.stage) = (Some(candidate.rank), Stage::Filter);
            let KeyRange { first, last } = *self.window.range();
            if first == last && !self.window.is_empty() {
                self.finish();
                return Ok(());
            }
        }
        if self.batch.newest().is_some() {
            return Ok(());
        }
        if self.batch.is_partial() {
            self.batch.clear();
            (self.cursor, self.phase) = (None, Phase::Collect);
        } else {
            self.descend(level + 1);
        }
        Ok(())
    }

    /// Prefetches the first block needed from each level-0 run of the batch's current group.
    fn hint(&self, cache: &mut Cache<'_>) {
        for run in self.batch.group().filter(|run| run.range.overlaps(self.window.range())) {
            let (at, magic) = match self.filter_of(run) {
                Some(at) => (at, Magic::RunFilter),
                None if run.place.index_blocks() == 0 => {
                    (run.place.items((run.place.item_blocks() - 1) / 2), Magic::RunItems)
                }
                None => (run.place.index(likely_index(run, self.window.key())), Magic::RunIndex),
            };
            if cache.is_known_bad(&at) {
                continue;
            }
            // Only the first group has the newest runs.
            let is_new = self.below.is_none() && !cache.has_run(&at);
            cache.hint_run(&at, magic);
            if self.expects_new_runs && is_new && run.place.item_blocks() <= WHOLE_BLOCKS_MAX {
                hint_whole(&run.place, cache);
            }
        }
    }

    fn descend(&mut self, level: u8) {
        if usize::from(level) < LEVELS {
            self.phase = Phase::Below(level);
        } else {
            self.finish();
        }
    }

    fn finish(&mut self) {
        self.window.drop_tombstones();
        self.batch.clear();
        self.phase = Phase::Done;
        if let Some(end) = self.search_end
            && self.window.is_empty()
            && self.window.range().last < end
        {
            let first = after(&self.window.range().last).expect("below the end");
            self.start(&first, &KeyRange { first, last: end }, Reach::Wide);
        }
    }

    /// Finds the run of `level` that contains the key, or the gap between runs in which it lies.
    fn enter_level(
        &mut self,
        level: u8,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        let deepest = match self.deepest {
            Some(deepest) => deepest,
            None => *self.deepest.insert(self.manifest.deepest(cache, pins)?.unwrap_or(0)),
        };
        if level > deepest {
            self.finish();
            return Ok(());
        }
        let key = *self.window.key();
        let mark = pins.mark();
        let next = match self.reach {
            Reach::Wide => self.next_run(level, cache, pins)?,
            Reach::Point => None,
        };
        pins.drop_to(mark);
        let (floor, ceiling) = self.manifest.around(level, &key, cache, pins)?;
        let ceiling = next.as_ref().map_or(ceiling, |next| Ceiling::At(next.key()));
        let mut scope = self.between(level, &floor, &ceiling)?;
        self.phase = Phase::Probe(level);
        let candidate = |run: &Run, scope: KeyRange| {
            let (rank, place, range) = (run.rank(), run.place(), run.range());
            Candidate { rank, place, range, scope, deepest: level == deepest }
        };
        let next = next.filter(|next| next.level == level);
        let mut touches_next = true;
        if let Some(run) = &floor {
            let Some(gap) = run.gap(&key) else {
                scope.first = run.range().first;
                self.batch.add(candidate(run, scope));
                return Ok(());
            };
            touches_next = gap.last >= scope.last;
            scope = scope.common(&gap).expect("both have the key");
        }
        match next.filter(|run| touches_next && run.range().overlaps(self.window.range())) {
            Some(run) => {
                scope.last = run.range().last;
                self.batch.add(candidate(&run, scope));
            }
            None => self.window.narrow(&scope),
        }
        // Skip empty levels.
        if let Ceiling::At(next) | Ceiling::From(next) = &ceiling
            && next.level > level
            && floor.is_none()
        {
            self.descend(next.level);
        }
        Ok(())
    }

    /// The first run after those of `level` that start at or before the key.
    fn next_run(
        &self,
        level: u8,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Option<Run>, Stop> {
        let from = manifest::key(level, &Rank { order: u64::MAX, first: *self.window.key() });
        match manifest::key_after(&from) {
            Some(from) => self.manifest.next(&from, cache, pins),
            None => Ok(None),
        }
    }

    /// The range around the window's key in which `level` has no run other than `floor`.
    fn between(
        &self,
        level: u8,
        floor: &Option<Run>,
        ceiling: &Ceiling,
    ) -> Result<KeyRange, Error> {
        let mut between = KeyRange::all();
        if let Ceiling::At(next) | Ceiling::From(next) = ceiling
            && next.level == level
        {
            between.last = before(&next.first).expect("above the key");
        }
        let Some(last) = floor.as_ref().map(|floor| floor.range().last) else {
            return Ok(between);
        };
        if last > between.last {
            // A leaf separator stays in place as runs change, so a run may extend past it.
            match ceiling {
                Ceiling::At(_) => return Err(self.manifest.corrupt(Corruption::Order)),
                Ceiling::From(_) | Ceiling::Nothing => between.last = last,
            }
        }
        Ok(between)
    }

    /// Adds the run's items near the key to the window.
    fn probe(
        &mut self,
        run: &Candidate,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(), Stop> {
        if !run.range.overlaps(self.window.range()) {
            let scope = beside(&run.range, self.window.key());
            self.window.narrow(&scope.common(&run.scope).expect("both have the key"));
            return Ok(());
        }
        let key = *self.window.key();
        if let Stage::Filter = self.stage {
            if self.filter_excludes(run, cache, pins)? {
                let class = filter_class(&key);
                self.window.narrow(&class.common(&run.scope).expect("both have the key"));
                return Ok(());
            }
            self.stage = Stage::Index;
        }
        let (frame, known) = loop {
            if let Stage::Search(search) = &mut self.stage {
                break search.find(&run.place, &key, cache, pins)?;
            }
            match find_items(run, &key, cache, pins)? {
                Some(slice) => {
                    let frame = get_items(&run.place, &slice, cache, pins);
                    if let Err(Stop::Wait(Wait::Block(_))) = frame {
                        hint_neighbours(&run.place, slice.nth, cache);
                    }
                    break (frame?, slice.known);
                }
                None => self.stage = Stage::Search(Search::new(&run.place)),
            }
        };
        let items = Items::opened(cache.block(frame));
        let known = known.common(&run.scope).expect("both have the key");
        self.window.narrow(&known);
        // Insert from the key outwards, so that a full window drops only the farthest items.
        let middle = items.position(&key);
        for index in (middle..items.count()).chain((0..middle).rev()) {
            let (key, value) = items.get(index);
            self.window.put(key, &value);
        }
        Ok(())
    }

    /// Whether the run's filter is consulted and excludes the key.
    fn filter_excludes(
        &self,
        run: &Candidate,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<bool, Stop> {
        let Some(at) = self.filter_of(run) else { return Ok(false) };
        let Some(frame) = get_optional(&at, Magic::RunFilter, cache, pins)? else {
            mutant!(BadFilterExcludes => return Ok(true));
            return Ok(false);
        };
        Ok(!Filter::opened(cache.block(frame)).may_contain(self.hash))
    }

    /// The filter block to consult for the key, or `None` if the filter is skipped or absent.
    fn filter_of(&self, run: &Candidate) -> Option<RunBlock> {
        let key = self.window.key();
        let is_found = self.window.search(key).is_ok();
        let is_expected = run.deepest && !is_found && !is_by_name(&Key::from(*key));
        let blocks = u32::from(run.place.filter_blocks());
        if self.reach == Reach::Wide || is_expected || blocks == 0 {
            return None;
        }
        Some(run.place.filter(filter_block(self.hash, blocks) as u16))
    }
}

/// Prefetches the item and index blocks of a run.
fn hint_whole(run: &RunPlace, cache: &mut Cache<'_>) {
    for (at, magic) in run.searched_blocks() {
        if !cache.is_known_bad(&at) {
            cache.hint_run(&at, magic);
        }
    }
}

/// Prefetches the group of an item block that is being read, if another of its blocks is cached.
fn hint_neighbours(run: &RunPlace, nth: u16, cache: &mut Cache<'_>) {
    let first = nth - nth % GROUP_BLOCKS;
    let group = (first..run.item_blocks().min(first + GROUP_BLOCKS)).map(|nth| run.items(nth));
    if cache.capacity() >= GROUP_FRAMES_MIN
        && group.clone().filter(|at| cache.has_run(at)).count() > 1
    {
        for at in group {
            if !cache.is_known_bad(&at) {
                cache.hint_run(&at, Magic::RunItems);
            }
        }
    }
}

/// All keys on the same side of `range` as `key`, which must lie outside it.
fn beside(range: &KeyRange, key: &KeyBytes) -> KeyRange {
    let all = KeyRange::all();
    if *key < range.first {
        KeyRange { last: before(&range.first).expect("there is a key below"), ..all }
    } else {
        KeyRange { first: after(&range.last).expect("there is a key above"), ..all }
    }
}

/// The bounds of an item block according to the index.
struct Slice {
    /// The block's position in the run.
    nth: u16,
    /// The block's first key.
    first: KeyBytes,
    /// The range in which all of the run's items are in this block.
    known: KeyRange,
}

/// Finds the only item block of a run that can contain the key. Tries the most likely index block
/// first, then its neighbour. `None` if the run has no index, or a block of it is bad.
fn find_items(
    run: &Candidate,
    key: &KeyBytes,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Slice>, Stop> {
    if run.place.index_blocks() == 0 {
        return Ok(None);
    }
    let (run, mut nth) = (&run.place, likely_index(run, key));
    let mut known = KeyRange::all();
    let mut found: Option<(usize, KeyBytes)> = None;
    let (found, first) = loop {
        let Some(frame) = get_index(run, nth, cache, pins)? else { return Ok(None) };
        let index = Index::opened(cache.block(frame));
        let (keys, child) = (index.keys(), index.child(key));
        if child.is_none() && nth > 0 {
            // The key belongs to the last item block of the previous index block.
            known.last = before(&keys[0]).expect("above the key");
            match found {
                Some(found) => break found,
                None => nth -= 1,
            }
            continue;
        }
        // The run's first block also covers all keys before it.
        let child = child.unwrap_or(0);
        let here = (usize::from(nth) * INDEX_KEYS + child, keys[child]);
        if let Some(next) = keys.get(child + 1) {
            known.last = before(next).expect("above another key");
            break here;
        }
        if nth + 1 == run.index_blocks() || known.last < KeyRange::all().last {
            break here;
        }
        found = Some(here);
        nth += 1;
    };
    if found > 0 {
        known.first = first;
    }
    Ok(Some(Slice { nth: found as u16, first, known }))
}

/// Estimates which index block to read first, assuming evenly distributed keys.
fn likely_index(run: &Candidate, key: &KeyBytes) -> u16 {
    let number = |key: &KeyBytes| {
        let (start, _) = key.as_bytes().split_first_chunk().expect("a key is longer");
        u128::from_be_bytes(*start)
    };
    let (first, last) = (number(&run.range.first), number(&run.range.last));
    let (width, at) = (last - first, number(key).clamp(first, last) - first);
    // Scale down so that multiplying by the block count cannot overflow.
    let shift = width.bit_width().saturating_sub(64);
    let blocks = u128::from(run.place.item_blocks());
    let block = (at >> shift) * blocks / ((width >> shift) + 1);
    block as u16 / INDEX_KEYS as u16
}

/// Pins a filter or index block. `None` if it is bad, which the cache has recorded.
fn get_optional(
    at: &RunBlock,
    magic: Magic,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<FrameId>, Stop> {
    if cache.is_known_bad(at) {
        return Ok(None);
    }
    match cache.get_run(at, magic, pins) {
        Ok(frame) => Ok(Some(frame)),
        Err(Stop::Fail(_)) => Ok(None),
        Err(wait @ Stop::Wait(_)) => Err(wait),
    }
}

fn get_index(
    run: &RunPlace,
    nth: u16,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<FrameId>, Stop> {
    let at = run.index(nth);
    let Some(frame) = get_optional(&at, Magic::RunIndex, cache, pins)? else { return Ok(None) };
    if Index::opened(cache.block(frame)).keys().len() != run.index_keys(nth) {
        return Err(Error::Corrupt { blkno: at.blkno, what: Corruption::Mismatch }.into());
    }
    Ok(Some(frame))
}

/// Pins an item block and checks it against its index entry.
fn get_items(
    run: &RunPlace,
    slice: &Slice,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<FrameId, Stop> {
    let at = run.items(slice.nth);
    let frame = cache.get_items(&at, run.stripe(), pins)?;
    let items = Items::opened(cache.block(frame));
    if *items.get(0).0 != slice.first || *items.get(items.count() - 1).0 > slice.known.last {
        return Err(Error::Corrupt { blkno: at.blkno, what: Corruption::Mismatch }.into());
    }
    Ok(frame)
}
