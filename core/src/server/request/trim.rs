//! The trim handler: takes back the extents that a mount has discarded, and lends it the next.
//!
//! A discard is a write, and may land late. So a mount discards only what is lent to it, and an
//! eviction quarantines that like any other loan. Servers never discard.
//!
//! # Invariants
//!
//! * A request first takes back the client's whole [`Pool::Trim`] loan. It therefore needs no
//!   number: a repeated request returns what its sender never heard of.
//! * A client has one request in the table at most. A second one could take back what the first is
//!   about to answer with.
//! * Only extents of the free trees are lent, and none in the zone for runs. What pinned readers
//!   may reach is on freed lists.
//! * A loan leaves the floors for file data free, and half of the space above them. Nothing is lent
//!   while another loan waits for space.
//! * Returned extents go straight to the free trees, so they do not count as recently freed.
//! * Once something is lent the request cannot be refused: after a failure it ends with that.

use super::freed_regions::FreedRegions;
use super::{Context, Halt, Progress, mounted_record};
use crate::error::Stop;
use crate::format::extent::Extent;
use crate::format::records::Pool;
use crate::format::wire::message::{TRIM_EXTENTS_MAX, TrimLoan, TrimRequest};
use crate::format::{BlockNo, ClientId};
use crate::mutant;
use crate::store::reserves::{LONG_BLOCKS, long_floor, run_zone};
use zerocopy::{FromBytes, IntoBytes};

/// The largest loan: 1 GiB.
const BLOCKS_MAX: u64 = 1 << 18;
/// A volume that cannot spare this much is not trimmed.
const BLOCKS_MIN: u64 = 256;
/// Steps of the search in one request.
const SEARCHES_MAX: u32 = 1024;

/// The progress of a trim request. The lent extents are kept in the request's payload buffer.
#[derive(Debug)]
pub(in crate::server) struct TrimState {
    /// The part of the request that is still to be searched.
    rest: TrimRequest,
    /// The blocks that may still be lent; `None` until the last loan is back.
    budget: Option<u64>,
    searches: u32,
    extents: usize,
    /// The blocks in the client's loan after the last step, if it changed them.
    pub(in crate::server) held: Option<u64>,
}

impl TrimState {
    pub(in crate::server) fn new(request: TrimRequest) -> TrimState {
        TrimState { rest: request, budget: None, searches: 0, extents: 0, held: None }
    }

    /// Whether the request is for the regions in which space was freed recently.
    pub(in crate::server) fn is_recent(&self) -> bool {
        self.rest.is_recent
    }

    /// The answer, given the request's payload buffer.
    pub(in crate::server) fn answer<'p>(&self, buffer: &'p [u8]) -> TrimLoan<'p> {
        let lent = <[Extent]>::ref_from_prefix_with_elems(buffer, self.extents);
        TrimLoan { next: self.rest.from, extents: lent.expect("the buffer holds an answer").0 }
    }
}

/// A trim request, and the state that it shares with others.
pub(in crate::server) struct Trim<'a> {
    pub(in crate::server) client: ClientId,
    pub(in crate::server) state: &'a mut TrimState,
    /// The request's payload buffer.
    pub(in crate::server) buffer: &'a mut [u8],
    pub(in crate::server) regions: &'a mut FreedRegions,
    /// Another loan waits for space.
    pub(in crate::server) is_space_awaited: bool,
}

impl Trim<'_> {
    /// Runs the next step of the request.
    pub(in crate::server) fn step(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
        mounted_record(cx, self.client)?;
        let stepped = match self.state.budget {
            None => self.take_back(cx),
            Some(budget) => self.search(cx, budget),
        };
        match stepped {
            Err(Halt::Stop(Stop::Fail(error))) if self.state.extents > 0 => {
                cx.store.cache.record_failure(&error);
                Ok(Progress::Done)
            }
            stepped => stepped,
        }
    }

    /// Takes back one extent of the last loan, or sizes the next loan.
    fn take_back(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
        let loans = &mut cx.scratch.loans[0];
        loans.read(self.client, Pool::Trim, &cx.store.trees, &mut cx.store.cache, cx.pins)?;
        let Some(extent) = loans.extents().last().copied() else {
            let free = cx.store.trees.free.free_blocks();
            let budget = BLOCKS_MAX.min(free.saturating_sub(cx.store.floors().data()) / 2);
            if budget < BLOCKS_MIN {
                self.state.rest.from = self.state.rest.end;
                return Ok(Progress::Done);
            }
            self.state.budget = Some(budget);
            return Ok(if self.is_space_awaited { Progress::Done } else { Progress::More });
        };
        loans.remove(extent)?;
        let mut edits = cx.store.edits();
        edits.give_unlisted(extent);
        loans.write(self.client, Pool::Trim, &mut edits);
        cx.store.apply(&edits, cx.pins)?;
        self.state.held = Some(loans.count());
        Ok(Progress::More)
    }

    /// Lends or skips the next free extent.
    fn search(&mut self, cx: &mut Context<'_, '_>, budget: u64) -> Result<Progress, Halt> {
        let TrimRequest { from, end, min_blocks, is_recent } = self.state.rest;
        let window = if is_recent { self.regions.next_due(from) } else { Some(from..end) };
        let limit = end.min(run_zone(cx.store.trees.free.volume_blocks()));
        let window = window.map(|window| window.start..window.end.min(limit));
        let Some(window) = window.filter(|window| !window.is_empty()) else {
            return Ok(self.advance(end, false));
        };
        let found = cx.store.trees.free.find_at(window.start, &mut cx.store.cache, cx.pins)?;
        let Some(whole) = found else { return Ok(self.advance(end, false)) };
        if whole.start() >= window.end {
            return Ok(self.advance(whole.start(), false));
        }
        let wanted = Extent::between(whole.start().max(window.start), whole.end().min(window.end));
        let allowed = match whole.len() >= min_blocks {
            true => spare(cx, whole, wanted.len().min(budget))?,
            false => 0,
        };
        if allowed == 0 {
            // A long extent that this loan cannot have is left to the next one.
            let is_left = whole.len() >= min_blocks && self.state.extents > 0;
            return Ok(if is_left { Progress::Done } else { self.advance(wanted.end(), false) });
        }
        let part = aligned_prefix(wanted, allowed);
        self.lend(cx, whole, part)?;
        self.state.budget = Some(budget - part.len());
        Ok(self.advance(part.end(), part != wanted || part.len() == budget))
    }

    fn lend(&mut self, cx: &mut Context<'_, '_>, whole: Extent, part: Extent) -> Result<(), Halt> {
        let loans = &mut cx.scratch.loans[0];
        loans.read(self.client, Pool::Trim, &cx.store.trees, &mut cx.store.cache, cx.pins)?;
        loans.add(part)?;
        let mut edits = cx.store.edits();
        edits.take(whole, part);
        loans.write(self.client, Pool::Trim, &mut edits);
        mutant!(DiscardWithoutLoan => edits = cx.store.edits());
        cx.store.apply(&edits, cx.pins)?;
        let at = self.state.extents * size_of::<Extent>();
        self.buffer[at..][..size_of::<Extent>()].copy_from_slice(part.as_bytes());
        (self.state.extents, self.state.held) = (self.state.extents + 1, Some(loans.count()));
        Ok(())
    }

    /// Moves the search to block `to`. `is_full` if the loan may not grow.
    fn advance(&mut self, to: BlockNo, is_full: bool) -> Progress {
        let state = &mut *self.state;
        let to = to.min(state.rest.end);
        if state.rest.is_recent {
            self.regions.searched(state.rest.from..to);
        }
        (state.rest.from, state.searches) = (to, state.searches + 1);
        let is_full = is_full || state.extents == TRIM_EXTENTS_MAX;
        match is_full || to == state.rest.end || state.searches == SEARCHES_MAX {
            true => Progress::Done,
            false => Progress::More,
        }
    }
}

/// How many of `wanted` blocks can be taken from `whole`, given the floor of long extents.
fn spare(cx: &mut Context<'_, '_>, whole: Extent, wanted: u64) -> Result<u64, Stop> {
    if whole.len() < LONG_BLOCKS {
        return Ok(wanted);
    }
    let floor = long_floor(cx.store.floors().for_long_extents().data());
    let (free, cache) = (&mut cx.store.trees.free, &mut cx.store.cache);
    let long = free.count_long(floor + wanted, cache, cx.pins)?;
    Ok(wanted.min(long.saturating_sub(floor)))
}

/// At most `blocks` leading blocks of an extent. A cut is aligned, because a thin device ignores
/// the parts of a discard that cover only some of an allocation unit.
fn aligned_prefix(extent: Extent, blocks: u64) -> Extent {
    if blocks >= extent.len() {
        return extent;
    }
    let unit = 1 << blocks.ilog2();
    Extent::between(extent.start(), BlockNo((extent.start().0 + blocks) / unit * unit))
}
