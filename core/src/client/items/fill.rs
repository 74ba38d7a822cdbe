//! Cache fills: a key range read from the LSM tree and inserted item by item.
//!
//! ```text
//!   fill_begin --> (fill_narrow, fill_renew) --> fill_item .. fill_item --> fill_end
//!                     each may end it: FillEnd       fill_abort at any time
//! ```
//!
//! Each item extends the known range up to its own key, so a fill that stops early has completely
//! filled a shorter range.
//!
//! # Invariants
//!
//! * A fill reads a single root, no older than any root recorded when it begins.
//! * When a batch becomes durable, fills from an older root that have yet to reach one of its
//!   keys become stale: once its items can be evicted, nothing else would keep their old versions
//!   out. Invalidating keys has the same effect for any root, because another client may change
//!   them before the fill ends.
//! * A fill does not touch a key that is cached or known to be absent.
//!
//! # Progress
//!
//! A stale fill is restarted with a newer root, for the missing key alone. This client's batches
//! cannot make that fill stale again, because an unknown key has no dirty item.

use super::key::{FIRST, successor};
use super::values::{VALUE_BYTES_MAX, chunks_of};
use super::{HIDDEN, ItemCache, Key, PERSISTENT, Range};
use crate::arena::{Arena, ArenaFull};
use crate::format::CommitNo;
use crate::mutant;

/// The id of a fill. It is not reused after the fill ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FillId {
    slot: u32,
    generation: u64,
}

/// The reason why a fill cannot begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillRefused {
    /// The root is older than this one, which is known to exist.
    OldRoot(CommitNo),
    /// This fill already covers the missing key: wait for it to end.
    Running(FillId),
    /// All fill slots are in use: wait for any fill to end.
    Busy,
}

/// The reason why a fill ended early. The items inserted so far are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillEnd {
    /// The remaining items may be outdated: restart with a newer root.
    Stale,
    /// The source is corrupt: keys out of order, or outside the fill's range.
    Order,
    /// The source is corrupt: a value exceeds the maximum length.
    TooLong,
}

/// A fill in progress.
#[derive(Debug, Clone, Copy)]
struct Fill {
    generation: u64,
    state: State,
    /// The keys that remain to be filled.
    rest: Range,
    /// The key that was missed.
    at: Key,
    root: CommitNo,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    Running,
    /// All keys are filled, because the last item had the range's last key.
    Complete,
    Stale,
}

/// The fill slots.
pub(super) struct Fills<'m> {
    slots: &'m mut [Fill],
    active: u32,
}

impl<'m> Fills<'m> {
    /// Allocates slots for `count` fills.
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Fills<'m>, ArenaFull> {
        let slots = arena.slice(count, |_| Fill {
            generation: 0,
            state: State::Free,
            rest: one_key(&FIRST),
            at: FIRST,
            root: CommitNo(0),
        })?;
        Ok(Fills { slots, active: 0 })
    }

    /// Number of fills in progress.
    pub(super) fn active(&self) -> u32 {
        self.active
    }

    fn running(&mut self) -> impl Iterator<Item = &mut Fill> {
        let some = self.active > 0;
        self.slots.iter_mut().filter(move |fill| some && fill.state == State::Running)
    }

    fn get(&mut self, id: FillId) -> Option<&mut Fill> {
        let fill = self.slots.get_mut(id.slot as usize)?;
        (fill.generation == id.generation && fill.state != State::Free).then_some(fill)
    }

    fn release(&mut self, id: FillId) {
        if let Some(fill) = self.get(id) {
            fill.state = State::Free;
            self.active -= 1;
        }
    }
}

/// The range of one key.
pub(in crate::client) fn one_key(key: &Key) -> Range {
    Range { first: *key, last: *key }
}

impl ItemCache<'_> {
    /// Begins to fill `range`, which contains the missed key `at`, from the tree under `root`.
    ///
    /// The range must contain no blind item: its lock allows reading.
    pub fn fill_begin(
        &mut self,
        range: &Range,
        at: &Key,
        root: CommitNo,
    ) -> Result<FillId, FillRefused> {
        assert!(range.contains(at));
        assert!(self.first_in(range, HIDDEN).is_none(), "fill of a range with blind items");
        if self.is_too_old(root) {
            return Err(FillRefused::OldRoot(self.root_min));
        }
        let mut free = None;
        for (slot, fill) in self.fills.slots.iter().enumerate() {
            match fill.state {
                State::Running if fill.rest.contains(at) => {
                    let (slot, generation) = (slot as u32, fill.generation);
                    return Err(FillRefused::Running(FillId { slot, generation }));
                }
                State::Free => free = free.or(Some(slot)),
                State::Running | State::Complete | State::Stale => {}
            }
        }
        let slot = free.ok_or(FillRefused::Busy)?;
        let fill = &mut self.fills.slots[slot];
        let generation = fill.generation + 1;
        *fill = Fill { generation, state: State::Running, rest: *range, at: *at, root };
        self.fills.active += 1;
        Ok(FillId { slot: slot as u32, generation })
    }

    /// Restricts a fill to `range`, which contains the missed key. Allowed only before the first
    /// item, because items arrive from the start of the range.
    pub fn fill_narrow(&mut self, id: FillId, range: &Range) -> Result<(), FillEnd> {
        let Some(rest) = self.fill_rest(id)? else { return Ok(()) };
        let fill = self.fills.get(id).expect("the fill is running");
        assert!(rest.contains(&fill.at) && range.contains(&fill.at));
        fill.rest = Range { first: rest.first.max(range.first), last: rest.last.min(range.last) };
        Ok(())
    }

    /// Switches a fill to another root. Allowed only before the first item. A stale fill stays
    /// stale, because its lock may have been released.
    pub fn fill_renew(&mut self, id: FillId, root: CommitNo) -> Result<(), FillEnd> {
        self.fill_rest(id)?;
        if self.is_too_old(root) {
            return Err(self.fail_fill(id, FillEnd::Stale));
        }
        self.fills.get(id).expect("the fill has not ended").root = root;
        Ok(())
    }

    /// Inserts the next item in key order. No item exists between it and the previous one.
    pub fn fill_item(&mut self, id: FillId, key: &Key, value: &[u8]) -> Result<(), FillEnd> {
        let rest = self.fill_rest(id)?;
        let Some(rest) = rest.filter(|rest| rest.contains(key)) else {
            return Err(self.fail_fill(id, FillEnd::Order));
        };
        if value.len() > VALUE_BYTES_MAX {
            return Err(self.fail_fill(id, FillEnd::TooLong));
        }
        self.make_room(1, chunks_of(value.len()));
        if self.index.find(key).is_none() && self.ranges.find(key).is_none() {
            let slot = self.new_slot(key, PERSISTENT, value);
            self.probation.push_back(&mut self.links, slot);
            self.counters.items_filled += 1;
        } else {
            self.counters.items_refused += 1;
        }
        self.fill_to(id, rest.first, *key);
        Ok(())
    }

    /// Ends a fill. No item exists after its last item, up to the key `last`.
    pub fn fill_end(&mut self, id: FillId, last: &Key) -> Result<(), FillEnd> {
        if let Some(rest) = self.fill_rest(id)? {
            if !rest.contains(last) {
                return Err(self.fail_fill(id, FillEnd::Order));
            }
            self.fill_to(id, rest.first, *last);
        }
        self.counters.fills += 1;
        self.fills.release(id);
        Ok(())
    }

    /// Caches an item again that may have been evicted, without reading it. The caller must have
    /// given it this value, and have held its write lock ever since.
    pub fn recall(&mut self, key: &Key, value: &[u8]) {
        if self.index.find(key).is_some() {
            return;
        }
        self.make_room(1, chunks_of(value.len()));
        let slot = self.new_slot(key, PERSISTENT, value);
        self.probation.push_back(&mut self.links, slot);
        self.ranges.add(one_key(key));
        self.touch(slot);
    }

    /// Aborts a fill.
    pub fn fill_abort(&mut self, id: FillId) {
        self.fills.release(id);
    }

    fn is_too_old(&self, root: CommitNo) -> bool {
        mutant!(FillUnderOldRoot => return false);
        root < self.root_min
    }

    /// Marks as stale the fills that have yet to reach one of these keys.
    pub(super) fn expire_fills(&mut self, range: &Range) {
        mutant!(FillUnderOldRoot => return);
        let overlapping = self.fills.running().filter(|fill| fill.rest.overlaps(range));
        overlapping.for_each(|fill| fill.state = State::Stale);
    }

    /// Marks as stale the fills from a root older than `root` that have yet to reach this key.
    pub(super) fn expire_fills_under(&mut self, key: &Key, root: CommitNo) {
        mutant!(FillUnderOldRoot => return);
        let containing = self.fills.running().filter(|fill| fill.rest.contains(key));
        let older = containing.filter(|fill| fill.root < root);
        older.for_each(|fill| fill.state = State::Stale);
    }

    /// Extends the known range to `last`, and protects the missed key from eviction.
    fn fill_to(&mut self, id: FillId, first: Key, last: Key) {
        self.ranges.add(Range { first, last });
        let fill = self.fills.get(id).expect("the fill is running");
        let at = fill.at;
        match successor(&last).filter(|next| *next <= fill.rest.last) {
            Some(next) => fill.rest.first = next,
            None => fill.state = State::Complete,
        }
        // The waiter has not retried yet. Protect the items on both sides of its key, one of which
        // is its answer, so that they are still cached when it does.
        if first <= at && at <= last {
            let (before, after) = self.index.around(&at);
            before.into_iter().chain(after).for_each(|entry| self.touch(entry.id));
        }
    }

    /// The keys that remain to be filled, if any.
    fn fill_rest(&mut self, id: FillId) -> Result<Option<Range>, FillEnd> {
        match self.fills.get(id).map(|fill| (fill.state, fill.rest)) {
            Some((State::Running, rest)) => Ok(Some(rest)),
            Some((State::Complete, _)) => Ok(None),
            Some((State::Stale | State::Free, _)) | None => Err(self.fail_fill(id, FillEnd::Stale)),
        }
    }

    fn fail_fill(&mut self, id: FillId, end: FillEnd) -> FillEnd {
        if end == FillEnd::Stale {
            self.counters.fills_stale += 1;
        }
        self.fills.release(id);
        end
    }
}
