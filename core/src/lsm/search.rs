//! The binary search of a run's item blocks, for runs whose index is absent or bad.
//!
//! The *target* is the first item block whose last key is not below the key, or else the run's last
//! block.
//!
//! # Invariants
//!
//! * The target is one of the blocks `low..=high`. The blocks before `low` have no key from `floor`
//!   on.
//! * Each block that is read ends the search or narrows that range, and is not needed afterwards.
//!   The search therefore pins one block at a time and progresses with any cache.
//! * The search steps around one bad block, and fails if that block may contain the key. It fails
//!   at a second one, so a stale root costs two failed reads.

use super::manifest::RunPlace;
use super::range::{KeyRange, after};
use crate::block::{Cache, FrameId, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::key::KeyBytes;
use crate::format::run::Items;
use crate::mutant;

/// The progress of a search for one key in one run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Search {
    low: u16,
    high: u16,
    floor: KeyBytes,
    /// The block that could not be read, and its error.
    bad: Option<(u16, Error)>,
}

impl Search {
    pub(super) fn new(run: &RunPlace) -> Search {
        Search { low: 0, high: run.item_blocks() - 1, floor: KeyRange::all().first, bad: None }
    }

    /// The item block to read next.
    fn next(&self) -> Result<u16, Error> {
        let middle = self.low.midpoint(self.high);
        match self.bad {
            Some((bad, _)) if bad == middle && bad > self.low => Ok(bad - 1),
            Some((bad, _)) if bad == middle && bad < self.high => Ok(bad + 1),
            Some((bad, error)) if bad == middle => Err(error),
            Some(_) | None => Ok(middle),
        }
    }

    /// Pins the target. Also returns a range around `key` in which all of the run's items are in
    /// that block.
    ///
    /// Restartable: may stop to wait for a block, and keeps its progress. After a failure it starts
    /// again, so that a retry reads the blocks that have failed.
    pub(super) fn find(
        &mut self,
        run: &RunPlace,
        key: &KeyBytes,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(FrameId, KeyRange), Stop> {
        let found = self.advance(run, key, cache, pins);
        if let Err(Stop::Fail(_)) = found {
            *self = Search::new(run);
        }
        found
    }

    fn advance(
        &mut self,
        run: &RunPlace,
        key: &KeyBytes,
        cache: &mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<(FrameId, KeyRange), Stop> {
        let mark = pins.mark();
        loop {
            pins.drop_to(mark);
            let nth = self.next()?;
            match cache.get_items(&run.items(nth), run.stripe(), pins) {
                Ok(frame) => {
                    let items = Items::opened(cache.block(frame));
                    if let Some(known) = self.narrow(run, nth, &items, key)? {
                        return Ok((frame, known));
                    }
                }
                Err(Stop::Fail(error)) if self.bad.is_none() => self.bad = Some((nth, error)),
                Err(stop) => return Err(stop),
            }
        }
    }

    /// Narrows the search with the items of block `nth`. Returns its range if it is the target.
    fn narrow(
        &mut self,
        run: &RunPlace,
        nth: u16,
        items: &Items<'_>,
        key: &KeyBytes,
    ) -> Result<Option<KeyRange>, Error> {
        let first = *items.get(0).0;
        let last = match nth + 1 == run.item_blocks() {
            true => KeyRange::all().last,
            false => *items.get(items.count() - 1).0,
        };
        if first < self.floor || (*key > last && nth == self.high) {
            return Err(Error::Corrupt { blkno: run.items(nth).blkno, what: Corruption::Order });
        }
        if *key > last {
            (self.low, self.floor) = (nth + 1, after(&last).expect("below the key"));
        } else if nth == self.low {
            return Ok(Some(KeyRange { first: self.floor, last }));
        } else if *key >= first {
            return Ok(Some(KeyRange { first, last }));
        } else if nth < self.high {
            self.high = nth;
        } else {
            mutant!(SearchSkipsBadBlock => {
                self.low = nth;
                return Ok(None);
            });
            // `high` is read only to step around its predecessor, which may now contain the key.
            return Err(self.bad.expect("the middle is below `high`").1);
        }
        Ok(None)
    }
}
