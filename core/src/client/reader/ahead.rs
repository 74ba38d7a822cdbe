//! Prefetch of the blocks that nearly every read needs, once, when the first root is known.
//!
//! ```text
//!            begin
//!   Nothing -------> Upper: the manifest's root and its children
//!      ^               |
//!      |               v
//!      |             Leaves: the manifest's leaves, from the newest level down,
//!      |               |     for at most half of the budget
//!      |               v
//!      +---------- Runs: the runs' filters, from the newest level down, except the deepest level
//!   budget spent,
//!   or an error
//! ```
//!
//! A client with a cold cache would read the filter of every level 0 run for its first key. The
//! prefetch reads them before any task waits.
//!
//! # Invariants
//!
//! * It reads one block at a time, at low priority: it holds no frame while others lack one, and
//!   delays another read by at most one of its own.
//! * It reads at most `budget` blocks. Any failure ends it; the cache records the bad block.

use crate::arena::{Arena, ArenaFull};
use crate::block::{self, Cache, Pins, RequestId};
use crate::error::{Stop, Wait};
use crate::format::block::Magic;
use crate::format::key::{Key, Zone};
use crate::format::records::ManifestKey;
use crate::lsm::manifest::{self, Manifest, Rank};
use crate::node::More;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Nothing,
    /// This child of the manifest's root comes next.
    Upper(usize),
    /// The leaf with the first run from this key on comes next.
    Leaves(ManifestKey),
    /// This filter block of the first run from this key on comes next.
    Runs(ManifestKey, u16),
}

/// The state of the prefetch.
pub(super) struct Prefetch<'m> {
    id: RequestId,
    pins: Pins<'m>,
    phase: Phase,
    asleep: bool,
    /// Maximum number of blocks to read.
    budget: u32,
    /// Number of blocks read.
    spent: u32,
}

impl<'m> Prefetch<'m> {
    /// Allocates a prefetch of up to `budget` blocks, with this request index in the block cache.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        index: u32,
        cache: &block::Limits,
        budget: u32,
    ) -> Result<Prefetch<'m>, ArenaFull> {
        let id = RequestId { index, generation: 0 };
        let pins = Pins::carve(arena, cache)?;
        Ok(Prefetch { id, pins, phase: Phase::Nothing, asleep: false, budget, spent: 0 })
    }

    /// Starts the prefetch. Called when the first root is known.
    pub(super) fn begin(&mut self) {
        if self.budget > 0 {
            self.pins.begin(self.id);
            self.phase = Phase::Upper(0);
        }
    }

    /// Resumes it after the block that it waits for has arrived.
    pub(super) fn wake(&mut self) {
        self.asleep = false;
    }

    /// Advances by at most `budget` runs or blocks.
    pub(super) fn step(&mut self, budget: u32, manifest: &Manifest, cache: &mut Cache<'m>) -> More {
        for _ in 0..budget {
            if self.asleep || self.phase == Phase::Nothing {
                return More::No;
            }
            if self.spent == self.budget {
                self.phase = Phase::Nothing;
                cache.release(&mut self.pins);
                return More::No;
            }
            match self.advance(manifest, cache) {
                Ok(next) => {
                    self.phase = next;
                    self.pins.drop_to(0);
                    cache.drop_leftovers(&mut self.pins);
                }
                Err(Stop::Wait(Wait::Again)) => {}
                Err(Stop::Wait(Wait::Block(_))) => {
                    (self.asleep, self.spent) = (true, self.spent + 1);
                }
                Err(Stop::Wait(Wait::Frame | Wait::Commit)) => self.phase = Phase::Nothing,
                Err(Stop::Fail(error)) => {
                    cache.record_failure(&error);
                    self.phase = Phase::Nothing;
                }
            }
            if self.phase == Phase::Nothing {
                cache.release(&mut self.pins);
            }
        }
        More::Yes
    }

    /// Fetches one more block and returns the next phase.
    fn advance(&mut self, manifest: &Manifest, cache: &mut Cache<'m>) -> Result<Phase, Stop> {
        match self.phase {
            Phase::Nothing => Ok(Phase::Nothing),
            Phase::Upper(child) if manifest.has_upper(child, cache, &mut self.pins)? => {
                Ok(Phase::Upper(child + 1))
            }
            Phase::Upper(_) => Ok(Phase::Leaves(start())),
            Phase::Leaves(_) if self.spent >= self.budget / 2 => Ok(Phase::Runs(start(), 0)),
            Phase::Leaves(from) => {
                let last = manifest.leaf_from(&from, cache, &mut self.pins)?.last().transpose()?;
                let next = last.and_then(|run| manifest::key_after(&run.key()));
                Ok(next.map_or(Phase::Runs(start(), 0), Phase::Leaves))
            }
            Phase::Runs(from, filter) => self.next_filter(&from, filter, manifest, cache),
        }
    }

    fn next_filter(
        &mut self,
        from: &ManifestKey,
        filter: u16,
        manifest: &Manifest,
        cache: &mut Cache<'m>,
    ) -> Result<Phase, Stop> {
        let deepest = manifest.deepest(cache, &mut self.pins)?;
        self.pins.drop_to(0);
        let Some(run) = manifest.next(from, cache, &mut self.pins)? else {
            return Ok(Phase::Nothing);
        };
        if run.level > 0 && Some(run.level) == deepest {
            return Ok(Phase::Nothing);
        }
        // Indices are scanned, which uses no filter.
        let uses_filter = !run.entry.zones[Zone::Fs as usize - 1].is_empty();
        // If the root has changed, this may be another run than in the previous step.
        if uses_filter && filter < run.place().filter_blocks() {
            cache.get_run(&run.place().filter(filter), Magic::RunFilter, &mut self.pins)?;
            return Ok(Phase::Runs(run.key(), filter + 1));
        }
        Ok(manifest::key_after(&run.key()).map_or(Phase::Nothing, |next| Phase::Runs(next, 0)))
    }
}

/// A key before all runs of the manifest.
fn start() -> ManifestKey {
    manifest::key(0, &Rank { order: 0, first: Key::MIN.into() })
}
