//! A set of blocks or numbers, stored as a sorted array of coalesced extents.
//!
//! # Invariants
//!
//! * `slots[..len]` ascend and are disjoint. Adjacent extents are coalesced unless the result would
//!   be longer than `longest`.
//! * A failed operation leaves the set unchanged.

use super::extent::Extent;
use crate::arena::{Arena, ArenaFull};

/// The reason why an operation on a set failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotChanged {
    /// The extent to add overlaps the set.
    Overlaps,
    /// The extent to remove is not entirely in the set.
    Missing,
    /// The result would need more extents than the set has slots.
    Full,
}

/// An extent set, backed by an array or by [arena memory](CarvedExtents).
#[derive(Debug)]
pub struct Extents<S> {
    slots: S,
    len: usize,
    longest: u64,
    count: u64,
    changes: u64,
}

/// An extent set backed by arena memory.
pub type CarvedExtents<'m> = Extents<&'m mut [Extent]>;

impl<'m> CarvedExtents<'m> {
    /// Carves an empty set of up to `extents` extents, each of at most `longest` blocks.
    pub fn carve(
        arena: &mut Arena<'m>,
        extents: u32,
        longest: u64,
    ) -> Result<CarvedExtents<'m>, ArenaFull> {
        Ok(Extents::new(arena.slice(extents, |_| Extent::NONE)?, longest))
    }
}

impl<const N: usize> Default for Extents<[Extent; N]> {
    fn default() -> Extents<[Extent; N]> {
        Extents::new([Extent::NONE; N], u64::MAX)
    }
}

impl<S: AsRef<[Extent]> + AsMut<[Extent]>> Extents<S> {
    fn new(slots: S, longest: u64) -> Extents<S> {
        Extents { slots, len: 0, longest, count: 0, changes: 0 }
    }

    /// The extents, ascending.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        &self.slots.as_ref()[..self.len]
    }

    /// Number of extents.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Number of free slots: this many arbitrary extents can still be added.
    #[must_use]
    pub fn room(&self) -> usize {
        self.slots.as_ref().len() - self.len
    }

    /// Total number of blocks.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// A counter that increases with every modification. A value derived from the extents stays
    /// valid while the counter is unchanged.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    fn record_change(&mut self, count: u64) {
        self.count = count;
        self.changes += 1;
    }

    /// Adds an extent that does not overlap the set.
    pub fn add(&mut self, new: Extent) -> Result<(), NotChanged> {
        if new.is_empty() {
            return Ok(());
        }
        let at = self.extents().partition_point(|held| held.start() < new.start());
        let before = at.checked_sub(1).map(|at| self.extents()[at]);
        let after = self.extents().get(at).copied();
        if before.is_some_and(|before| before.end() > new.start())
            || after.is_some_and(|after| new.end() > after.start())
        {
            return Err(NotChanged::Overlaps);
        }
        let joined = before.and_then(|before| self.join(&before, &new));
        let tail = after.and_then(|after| self.join(&joined.unwrap_or(new), &after));
        match (joined, tail) {
            (Some(_), Some(all)) => {
                self.slots.as_mut()[at - 1] = all;
                self.drop_slot(at);
            }
            (Some(joined), None) => self.slots.as_mut()[at - 1] = joined,
            (None, Some(all)) => self.slots.as_mut()[at] = all,
            (None, None) => self.insert(at, new)?,
        }
        self.record_change(self.count + new.len());
        Ok(())
    }

    fn join(&self, a: &Extent, b: &Extent) -> Option<Extent> {
        a.joined(b).filter(|all| all.len() <= self.longest)
    }

    /// Removes a range that lies within a single extent.
    pub fn remove(&mut self, part: Extent) -> Result<(), NotChanged> {
        let end = part.checked_end().filter(|_| !part.is_empty()).ok_or(NotChanged::Missing)?;
        let at = self.extents().partition_point(|held| held.end() < end);
        let held = self.extents().get(at).filter(|held| held.covers(&part));
        let (left, right) = held.ok_or(NotChanged::Missing)?.without(&part);
        match (left.is_empty(), right.is_empty()) {
            (true, true) => self.drop_slot(at),
            (true, false) => self.slots.as_mut()[at] = right,
            (false, true) => self.slots.as_mut()[at] = left,
            (false, false) => {
                self.insert(at + 1, right)?;
                self.slots.as_mut()[at] = left;
            }
        }
        self.record_change(self.count - part.len());
        Ok(())
    }

    /// Removes and returns the last extent.
    pub fn pop(&mut self) -> Option<Extent> {
        let last = *self.extents().last()?;
        self.len -= 1;
        self.record_change(self.count - last.len());
        Some(last)
    }

    /// Removes all extents.
    pub fn clear(&mut self) {
        self.len = 0;
        self.record_change(0);
    }

    /// Replaces the contents with those of `other`, which must fit.
    pub fn copy_from(&mut self, other: &Extents<S>) {
        self.slots.as_mut()[..other.len].copy_from_slice(other.extents());
        self.len = other.len;
        self.record_change(other.count);
    }

    fn insert(&mut self, at: usize, extent: Extent) -> Result<(), NotChanged> {
        if self.room() == 0 {
            return Err(NotChanged::Full);
        }
        self.slots.as_mut().copy_within(at..self.len, at + 1);
        self.slots.as_mut()[at] = extent;
        self.len += 1;
        Ok(())
    }

    fn drop_slot(&mut self, at: usize) {
        self.slots.as_mut().copy_within(at + 1..self.len, at);
        self.len -= 1;
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{CarvedExtents, Extents, NotChanged};
    use crate::arena::Arena;
    use crate::arena::tests::region;
    use crate::format::BlockNo;
    use crate::format::extent::Extent;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use std::vec::Vec;

    const SLOTS: usize = 9;

    #[derive(Debug, Clone)]
    enum Step {
        Add(u64, u64),
        Remove(u64, u64),
        Pop,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            6 => (0u64..200, 0u64..9).prop_map(|(start, len)| Step::Add(start, len)),
            4 => (0u64..200, 0u64..9).prop_map(|(start, len)| Step::Remove(start, len)),
            1 => Just(Step::Pop),
        ];
        prop::collection::vec(step, 0..200)
    }

    fn extent(start: u64, len: u64) -> Extent {
        Extent::new(BlockNo(start), len)
    }

    fn numbers(extent: Extent) -> std::ops::Range<u64> {
        extent.start().0..extent.end().0
    }

    proptest! {
        #[test]
        fn extent_set_matches_model(steps in steps()) {
            let mut set = Extents::<[Extent; SLOTS]>::default();
            let mut model: BTreeSet<u64> = BTreeSet::new();
            for step in steps {
                let (changes, were) = (set.changes(), set.extents().to_vec());
                let (extent, result) = match step {
                    Step::Add(start, len) => {
                        let new = extent(start, len);
                        let held = numbers(new).any(|number| model.contains(&number));
                        let result = set.add(new);
                        prop_assert_eq!(result == Err(NotChanged::Overlaps), held);
                        if result.is_ok() {
                            model.extend(numbers(new));
                        }
                        (new, result)
                    }
                    Step::Remove(start, len) => {
                        let part = extent(start, len);
                        let held = len > 0 && numbers(part).all(|number| model.contains(&number));
                        let result = set.remove(part);
                        prop_assert_eq!(result != Err(NotChanged::Missing), held);
                        if result.is_ok() {
                            model.retain(|number| !numbers(part).contains(number));
                        }
                        (part, result)
                    }
                    Step::Pop => {
                        let last = set.pop();
                        prop_assert_eq!(last, were.last().copied());
                        let last = last.unwrap_or(Extent::NONE);
                        model.retain(|number| !numbers(last).contains(number));
                        (last, Ok(()))
                    }
                };
                if result == Err(NotChanged::Full) {
                    prop_assert_eq!(set.room(), 0);
                }
                if result.is_err() || extent.is_empty() {
                    prop_assert_eq!(set.extents(), &were[..]);
                }
                prop_assert!(set.extents().iter().all(|extent| !extent.is_empty()));
                prop_assert!(set.extents().is_sorted_by(|a, b| a.end() < b.start()));
                let held = set.extents().iter().flat_map(|extent| numbers(*extent));
                prop_assert!(held.eq(model.iter().copied()));
                prop_assert_eq!(set.count(), model.len() as u64);
                prop_assert!(set.changes() > changes || set.extents() == &were[..]);
            }
        }
    }

    #[test]
    fn coalescing_respects_maximum_length() {
        let mut arena = Arena::new(region(4096)).unwrap();
        let mut set = CarvedExtents::carve(&mut arena, 4, u32::MAX.into()).unwrap();
        set.add(extent(0, u32::MAX.into())).unwrap();
        set.add(extent(u32::MAX.into(), 1)).unwrap();
        assert_eq!((set.len(), set.count()), (2, 1 << 32));
    }
}
