//! The item cache: the clean and dirty items that a client holds under its locks.
//!
//! An item is a 27-byte key and a value of up to 544 bytes. A lookup finds the item if it is
//! cached. It finds that there is *no* item if a *known range* covers the key or, in a large
//! directory, if the name is not in the filter of evicted names (see `evicted_names`). Otherwise it
//! returns [`Miss`]; the node then reads that part of the LSM tree into the cache (a *fill*) and
//! runs the operation again.
//!
//! The cache does not know about locks: the caller accesses only keys that its locks cover. Keys
//! and values are opaque, except that directory entry keys are recognized.
//!
//! # Invariants
//!
//! * A key inside a known range has an item exactly if the cache holds one that is not a tombstone.
//!   An item outside every range (its range was evicted) is still valid.
//! * A fill never overrides a cached item or a known absence.
//! * A fill never restores an outdated item. It ends as [`FillEnd::Stale`] if its root is older
//!   than a transaction that wrote one of its keys, or if its keys were invalidated after it began.
//! * A *blind* item, written under a write-only lock, lies outside every range, is invisible to
//!   lookups, and leaves the cache when it is durable.
//! * A changed item stays dirty until a batch that contains it is durable. Only clean items are
//!   evicted.
//! * A change is first planned, which may stop and modifies nothing, and then applied, which cannot
//!   stop. Only [`plan`](ItemCache::plan), [`reserve`](ItemCache::reserve) and fills evict.
//! * Evicting clean items can always make room for a fill and, within the dirty budget, for a
//!   change: see [`Limits::validate`].
//! * Memory is first written when it is needed: each free list ends at the length of its table,
//!   which grows from there.
//!
//! # Item states
//!
//! ```text
//!            create, blind change
//!          +------------------------------------+        +---- batch failed -----+
//!          |                                    v        v                       |
//!   (none) --- fill ---> clean --- change ---> dirty -- copied for a batch ----> in flight
//!      ^                 |   ^                  |                                |   |
//!      +-- evicted, -----+   +---- durable, and not changed since the copy ------|---+
//!      |   invalidated                          |                                |
//!      +-- deleted before it was copied --------+                                |
//!      +-- the same for tombstones and blind items ------------------------------+
//! ```
//!
//! A *persistent* item may exist in a run, so deleting it leaves a tombstone. An item becomes
//! persistent when a batch or the journal copies it. See [`batch`] for why one version of an
//! item is enough while a batch is in flight.

pub mod batch;
pub mod change;
mod evict;
mod evicted_names;
pub mod fill;
mod index;
pub mod key;
pub mod limits;
mod ranges;
mod unlogged;
mod values;

pub use batch::{BatchRefused, Copied, Dirty, Generation};
pub use change::{Edit, Plan, Stop, Wait};
pub use fill::{FillEnd, FillId, FillRefused};
pub use key::{KEY_BYTES, Key};
pub use limits::{Limits, LimitsError, Needs};
pub use ranges::Range;
pub use unlogged::UNLOGGED_MAX;
pub use values::{CHUNK_BYTES, VALUE_BYTES_MAX, Value};

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::block::Chaos;
use crate::format::CommitNo;
use crate::list::{Link, List};
use crate::mutant;
use crate::node::More;
use batch::Phase;
use evicted_names::EvictedNameFilter;
use fill::Fills;
use index::Index;
use key::{FIRST, successor};
use ranges::Ranges;
use unlogged::Unlogged;
use values::{Values, chunks_of};

/// Changed in an even generation, and not durable yet.
const DIRTY_EVEN: u8 = 1 << 0;
/// The same for odd generations.
const DIRTY_ODD: u8 = 1 << 1;
/// The item is deleted, and the deletion is not durable yet.
const TOMBSTONE: u8 = 1 << 2;
/// Written without being read, under a write-only lock.
const BLIND: u8 = 1 << 3;
/// The key may have an item in a run.
const PERSISTENT: u8 = 1 << 4;
/// On the protected list, while clean.
const PROTECTED: u8 = 1 << 5;
/// Changed since the last `take_unlogged`.
const UNLOGGED: u8 = 1 << 6;

const DIRTY: u8 = DIRTY_EVEN | DIRTY_ODD;

/// Index marks, in addition to the two dirty bits: the item exists and is visible to lookups.
const LIVE: u8 = 1 << 2;
/// The item is blind.
const HIDDEN: u8 = 1 << 3;
/// Any item.
const ANY: u8 = 1 << 4;

/// The marks of an item with these flags.
fn marks(flags: u8) -> u8 {
    let unseen = if flags & BLIND == 0 { 0 } else { HIDDEN };
    let live = if flags & (BLIND | TOMBSTONE) == 0 { LIVE } else { 0 };
    flags & DIRTY | unseen | live | ANY
}

/// One directory can be tracked in the evicted name filter per this many known ranges.
const RANGES_PER_TRACKED_DIR: u32 = 8;

/// An item, or a free slot.
#[derive(Debug, Clone, Copy)]
struct Slot {
    key: Key,
    flags: u8,
    len: u16,
    /// The first chunk of the value; in a free slot, the next free slot.
    head: u32,
}

/// A cache miss: no known range covers the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Miss {
    /// The key to fill.
    pub at: Key,
    /// All unknown keys around it. The caller chooses how many of them to fill too, within its
    /// lock.
    pub gap: Range,
}

/// A cached item.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    /// Its key.
    pub key: Key,
    /// Its value.
    pub value: Value<'a>,
}

/// Cumulative statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Lookups that found an item.
    pub hits: u64,
    /// Lookups that found the key absent.
    pub negative_hits: u64,
    /// Negative hits answered by the evicted name filter instead of a known range.
    pub filter_hits: u64,
    /// Lookups that needed a fill.
    pub misses: u64,
    /// Fills that completed.
    pub fills: u64,
    /// Fills discarded as stale.
    pub fills_stale: u64,
    /// Items that fills have added.
    pub items_filled: u64,
    /// Filled items ignored because the cache already knew the key.
    pub items_refused: u64,
    /// Clean items evicted.
    pub items_evicted: u64,
    /// Items dropped by invalidation.
    pub items_invalidated: u64,
    /// Known ranges evicted for lack of slots.
    pub ranges_evicted: u64,
    /// Edits applied.
    pub edits: u64,
    /// Batches that became durable.
    pub batches: u64,
    /// Batches that failed.
    pub batches_failed: u64,
}

/// Current usage of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Clean and dirty items, including tombstones.
    pub items: u32,
    /// 64-byte value chunks.
    pub chunks: u32,
    /// Dirty items, including durable ones that [`ItemCache::step`] has not processed yet.
    pub dirty_items: u32,
    /// Chunks in their values.
    pub dirty_chunks: u32,
    /// Known ranges.
    pub ranges: u32,
    /// Fills in progress.
    pub fills: u32,
}

/// The cache.
pub struct ItemCache<'m> {
    limits: Limits,
    index: Index<'m>,
    slots: LazyVec<'m, Slot>,
    links: LazyVec<'m, Link>,
    free: u32,
    free_count: u32,
    values: Values<'m>,
    ranges: Ranges<'m>,
    evicted_names: EvictedNameFilter<'m>,
    fills: Fills<'m>,
    unlogged: Unlogged<'m>,
    /// Clean items that have not been used since they were filled, or not recently.
    probation: List,
    /// Recently used clean items.
    protected: List,
    /// The chunks of their values, and the limit on that.
    protected_chunks: u32,
    protected_chunks_max: u32,
    dirty_items: u32,
    dirty_chunks: u32,
    /// The current limits on dirty items and chunks: see [`set_dirty_max`](Self::set_dirty_max).
    dirty_max: (u32, u32),
    /// The generation of new changes.
    open: Generation,
    phase: Phase,
    /// Fills from an older root are refused.
    root_min: CommitNo,
    counters: Counters,
    chaos: Option<Chaos>,
}

impl<'m> ItemCache<'m> {
    /// Allocates an empty cache from the arena. The limits must be valid.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<ItemCache<'m>, ArenaFull> {
        assert!(limits.validate().is_ok());
        Ok(ItemCache {
            limits: *limits,
            index: Index::carve(arena, limits.items)?,
            slots: arena.lazy(limits.items)?,
            links: arena.lazy(limits.items)?,
            free: 0,
            free_count: limits.items,
            values: Values::carve(arena, limits.chunks)?,
            ranges: Ranges::carve(arena, limits.ranges)?,
            evicted_names: EvictedNameFilter::carve(
                arena,
                limits.evicted_names,
                limits.ranges / RANGES_PER_TRACKED_DIR,
            )?,
            fills: Fills::carve(arena, limits.fills)?,
            unlogged: Unlogged::carve(arena)?,
            probation: List::EMPTY,
            protected: List::EMPTY,
            protected_chunks: 0,
            protected_chunks_max: limits.protected_chunks(),
            dirty_items: 0,
            dirty_chunks: 0,
            dirty_max: (limits.dirty_items, limits.dirty_chunks),
            open: Generation(1),
            phase: Phase::Idle,
            root_min: CommitNo(0),
            counters: Counters::default(),
            chaos: None,
        })
    }

    /// Injects random evictions from now on, to simulate a small cache on a large volume.
    pub fn inject(&mut self, chaos: Chaos) {
        self.chaos = Some(chaos);
    }

    /// Cumulative statistics.
    #[must_use]
    pub fn counters(&self) -> Counters {
        Counters { ranges_evicted: self.ranges.evicted(), ..self.counters }
    }

    /// Current usage.
    #[must_use]
    pub fn usage(&self) -> Usage {
        Usage {
            items: self.limits.items - self.free_count,
            chunks: self.limits.chunks - self.values.free_count(),
            dirty_items: self.dirty_items,
            dirty_chunks: self.dirty_chunks,
            ranges: self.ranges.len(),
            fills: self.fills.active(),
        }
    }

    /// The value of the item with this key, or `None` if there is no such item.
    pub fn lookup(&mut self, key: &Key) -> Result<Option<Value<'_>>, Miss> {
        let Some(id) = self.find(key) else {
            self.known_absent(key)?;
            return Ok(None);
        };
        self.touch(id);
        if self.slots[id as usize].flags & TOMBSTONE != 0 {
            self.counters.negative_hits += 1;
            return Ok(None);
        }
        self.counters.hits += 1;
        Ok(Some(self.value(id)))
    }

    /// The first item at or after `key` and not after `last`.
    pub fn next(&mut self, key: &Key, last: &Key) -> Result<Option<Item<'_>>, Miss> {
        let found = self.index.ceil(key, LIVE).filter(|entry| entry.key <= *last);
        let mut at = *key;
        while at <= *last && found.is_none_or(|entry| entry.key != at) {
            let Some(range) = self.ranges.touch(&at) else {
                if self.is_ruled_out(&at, last) {
                    break;
                }
                return Err(self.miss(at));
            };
            if let Some(entry) = found.filter(|entry| entry.key <= range.last) {
                at = entry.key;
            } else if range.last < *last {
                at = successor(&range.last).expect("it is below another key");
            } else {
                self.touch_neighbour(last, &range);
                break;
            }
        }
        let found = found.map(|entry| (entry.key, entry.id));
        Ok(self.record_lookup(found))
    }

    /// Whether a crash could leave some version of an item that was just looked up.
    pub fn is_persistent(&mut self, key: &Key) -> bool {
        let flags = self.find(key).map_or(PERSISTENT, |id| self.slots[id as usize].flags);
        mutant!(LoggedItemTakenForNew => return flags & DIRTY == 0);
        flags & PERSISTENT != 0
    }

    /// The first key at or after `key` whose item is dirty.
    pub fn next_dirty(&mut self, key: &Key) -> Option<Key> {
        self.index.ceil(key, DIRTY).map(|entry| entry.key)
    }

    /// Drops all items and known ranges in `range`, before its lock is released. No item in it may
    /// be dirty. Fills of these keys that are in progress become stale.
    ///
    /// Drops at most `work` items; call it again with the same range until it returns [`More::No`].
    /// These keys must not be accessed meanwhile.
    pub fn invalidate(&mut self, range: &Range, work: u32) -> More {
        self.expire_fills(range);
        self.ranges.subtract(range);
        self.evicted_names.untrack(range);
        for _ in 0..work {
            let Some(entry) = self.first_in(range, ANY) else {
                return More::No;
            };
            self.leave_batch(&entry);
            // `leave_batch` has freed the item if it was a tombstone.
            if self.index.find(&entry.key).is_some() {
                let flags = self.slots[entry.id as usize].flags;
                assert!(flags & DIRTY == 0, "invalidated while dirty");
                self.drop_item(&entry.key, entry.id);
            }
            self.counters.items_invalidated += 1;
        }
        match self.first_in(range, ANY) {
            Some(_) => More::Yes,
            None => More::No,
        }
    }

    /// Records that this root exists: later fills must not read an older one. The root of a lock
    /// grant must be recorded before the first fill under that lock, because it contains the
    /// previous holder's changes.
    pub fn note_root(&mut self, root: CommitNo) {
        self.root_min = self.root_min.max(root);
    }

    fn first_in(&mut self, range: &Range, marks: u8) -> Option<index::Entry> {
        self.index.ceil(&range.first, marks).filter(|entry| entry.key <= range.last)
    }

    /// The slot of an item that is not blind.
    fn find(&mut self, key: &Key) -> Option<u32> {
        self.index.find(key).filter(|entry| entry.marks & HIDDEN == 0).map(|entry| entry.id)
    }

    fn value(&self, id: u32) -> Value<'_> {
        let slot = &self.slots[id as usize];
        self.values.value(slot.head, slot.len)
    }

    fn record_lookup(&mut self, found: Option<(Key, u32)>) -> Option<Item<'_>> {
        let Some((key, id)) = found else {
            self.counters.negative_hits += 1;
            return None;
        };
        self.counters.hits += 1;
        self.touch(id);
        Some(Item { key, value: self.value(id) })
    }

    fn miss(&mut self, at: Key) -> Miss {
        self.counters.misses += 1;
        Miss { at, gap: self.ranges.gap(&at) }
    }

    /// Succeeds if an uncached key is known to be absent.
    fn known_absent(&mut self, key: &Key) -> Result<(), Miss> {
        let Some(range) = self.ranges.touch(key) else {
            if self.is_ruled_out(key, key) {
                self.counters.negative_hits += 1;
                return Ok(());
            }
            return Err(self.miss(*key));
        };
        self.touch_neighbour(key, &range);
        self.counters.negative_hits += 1;
        Ok(())
    }

    /// Whether the evicted name filter proves that all items in `first..=last` are cached.
    fn is_ruled_out(&mut self, first: &Key, last: &Key) -> bool {
        let denied = self.evicted_names.rules_out(first, last);
        self.counters.filter_hits += u64::from(denied);
        denied
    }

    /// Marks a neighbour of an absent key as used, to keep the key known. An eviction removes from
    /// a range only the keys between two evicted items, or between one and the end of the range, so
    /// it cannot reach the absent key past this neighbour.
    fn touch_neighbour(&mut self, key: &Key, range: &Range) {
        let (before, after) = self.index.around(key);
        let before = before.filter(|entry| entry.key >= range.first);
        let after = after.filter(|entry| entry.key <= range.last);
        if let Some(entry) = before.or(after) {
            self.touch(entry.id);
        }
    }

    /// Allocates and indexes a slot for a new item, which is on no LRU list yet.
    fn new_slot(&mut self, key: &Key, flags: u8, value: &[u8]) -> u32 {
        let id = self.free;
        self.slots.grow_to(id as usize + 1, || Slot { key: FIRST, flags: 0, len: 0, head: id + 1 });
        self.links.grow_to(id as usize + 1, || Link::FREE);
        let head = self.values.store(value);
        let slot = &mut self.slots[id as usize];
        self.free = slot.head;
        self.free_count -= 1;
        *slot = Slot { key: *key, flags, len: value.len() as u16, head };
        self.index.insert(key, marks(flags), id);
        id
    }

    /// Frees an item that is on no LRU list.
    fn free_slot(&mut self, key: &Key, id: u32) {
        self.index.remove(key).expect("every item is in the index");
        let slot = &mut self.slots[id as usize];
        self.values.release(slot.head, slot.len);
        (slot.head, slot.flags) = (self.free, 0);
        self.free = id;
        self.free_count += 1;
    }

    /// Removes a clean item.
    fn drop_item(&mut self, key: &Key, id: u32) {
        self.unlist(id);
        self.free_slot(key, id);
    }

    /// Number of chunks in an item's value.
    fn chunks(&self, id: u32) -> u32 {
        chunks_of(usize::from(self.slots[id as usize].len))
    }
}

#[cfg(test)]
mod tests;
