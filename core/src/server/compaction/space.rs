//! The output space of a compaction: allocated before the first write, and released in the same
//! plan that installs the result.
//!
//! # Invariants
//!
//! * The space is recorded in one list under its writer: in the quarantine tree under the leader's
//!   round, or in the loan tree under the client's id. Any leader therefore frees it after the same
//!   fence confirmation as the writer's other space.
//! * From allocation to release, the list contains all of the space. Free space, the list and the
//!   output runs never share a block, and no block leaks.
//! * Runs that a reader of an older root may reach are freed onto a deferred list, which is not
//!   reused while the reader is active.

use super::budget::Placement;
use crate::error::{Corruption, Error, Stop};
use crate::format::extent::Extent;
use crate::format::parity::UNINDEXED_BLOCKS_MAX;
use crate::format::records::{LIST_MAX, LoanKey, OwnerKind, Pool, QuarantineKey};
use crate::format::run::SEGMENT_BLOCKS;
use crate::format::{ClientId, RunId};
use crate::lsm::manifest::{CHANGE_MAX, Change, Run};
use crate::lsm::picker::Pick;
use crate::mutant;
use crate::server::request::references::runs;
use crate::server::request::{Context, Halt, copy_list, find_for_run, part_for_run};
use crate::store::edits::TreeKey;
use crate::store::reserves::{LONG_BLOCKS, RUN_BLOCKS_MIN};
use heapless::Vec;
use zerocopy::IntoBytes;

/// The shortest useful extent, unless less is needed.
const PIECE_MIN: u64 = 16;
/// Outputs that a compaction into fragments leaves unplanned, in case its estimate is too low.
const SPARE_RUNS: u64 = 2;
/// The first part number of compactions' lists. Lower ones belong to commit reserves.
const PART: u16 = 1 << 15;

const _: () = assert!(CHANGE_MAX <= LIST_MAX);

/// The node that writes the space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Holder {
    /// The leader of this round.
    Leader(u64),
    /// A client, with its job slot (0 or 1).
    Client(ClientId, u8),
}

impl Holder {
    /// The key of the list of its space.
    fn list(self) -> TreeKey {
        match self {
            Holder::Leader(round) => {
                let (kind, part) = (OwnerKind::Round as u8, PART.into());
                QuarantineKey { kind, owner: round.into(), part }.into()
            }
            Holder::Client(client, place) => loan_key(client, place).into(),
        }
    }
}

fn loan_key(client: ClientId, place: u8) -> LoanKey {
    let part = u16::from(place).into();
    LoanKey { client: client.0.into(), pool: Pool::Compaction as u8, part }
}

/// The space allocated for a compaction so far.
#[derive(Debug, Default)]
pub(in crate::server) struct OutputSpace {
    /// All extents, in ascending order.
    pub(in crate::server) extents: Vec<Extent, CHANGE_MAX>,
    /// The extents, each with its run id, that the compaction receives once they are durable.
    pub(in crate::server) grants: Vec<(RunId, Extent), CHANGE_MAX>,
    /// Blocks still to be allocated. In fragments only item blocks count.
    wanted: u64,
    placement: Placement,
    /// The mean length of the inputs.
    input_blocks: u64,
}

impl OutputSpace {
    /// Forgets the allocated space.
    pub(in crate::server) fn clear(&mut self) {
        self.extents.clear();
        self.grants.clear();
    }

    /// Sets the amount and the placement of the space for the picked runs.
    pub(in crate::server) fn plan(&mut self, pick: &Pick, placement: Placement) {
        let blocks: u64 = pick.runs().map(|run| run.entry.blocks()).sum();
        let items: u64 = pick.runs().map(|run| u64::from(run.entry.item_blocks.get())).sum();
        // A tail begins a run of its own.
        let tail = u64::from(pick.tail_after.is_some());
        self.wanted = match placement.uses_fragments {
            true => items + items / 32 + 1 + tail * RUN_BLOCKS_MIN,
            false => blocks + blocks / 32 + 4 + tail * SEGMENT_BLOCKS / 4,
        };
        (self.placement, self.input_blocks) = (placement, blocks / pick.runs().count() as u64);
    }

    /// Begins to allocate for a client, which cannot ask for more and so gets `extra` blocks.
    pub(in crate::server) fn begin(&mut self, pick: &Pick, placement: Placement, extra: u64) {
        self.clear();
        self.plan(pick, placement);
        self.wanted += extra;
    }

    /// Called when the allocated space was not enough.
    pub(in crate::server) fn want_more(&mut self, run_blocks: u64) {
        self.wanted = if self.placement.uses_fragments { LONG_BLOCKS } else { run_blocks };
    }

    /// Finds the next extent, with at most `room` extents left to allocate. Returns the free
    /// extent, the part to allocate, and the number of blocks that count towards `wanted`.
    fn find(
        &self,
        room: u64,
        run_blocks: u64,
        cx: &mut Context<'_, '_>,
    ) -> Result<Option<(Extent, Extent, u64)>, Stop> {
        let has_parity = cx.store.cache.volume().is_redundant;
        let floors = cx.store.floors();
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
        let free = trees.free.free_blocks();
        let most = run_blocks.min(free.saturating_sub(self.placement.floor));
        if room == 0 || most == 0 {
            return Ok(None);
        }
        if !self.placement.uses_fragments {
            // Equal pieces avoid a last one that is too short to use.
            let pieces = self.wanted.div_ceil(run_blocks).clamp(1, room);
            let piece = self.wanted.div_ceil(pieces).min(most);
            let found = find_for_run(piece, trees, cache, cx.pins)?;
            let found = found.map(|whole| (whole, part_for_run(whole, piece, trees)));
            let found = found.filter(|(_, part)| part.len() >= piece.min(PIECE_MIN));
            return Ok(found.map(|(whole, part)| (whole, part, part.len())));
        }
        let all = with_overhead(self.wanted, has_parity);
        let share = self.wanted.div_ceil(room.saturating_sub(SPARE_RUNS).max(1));
        let mut least = with_overhead(share, has_parity);
        if free < floors.data() {
            // Shorter runs than the inputs would take more of the reserves for indices and filters.
            least = least.max(self.input_blocks.min(all));
        }
        let Some(whole) = trees.free.find(least.min(most), cache, cx.pins)? else {
            return Ok(None);
        };
        // A run of at most this length can be moved into fragments by a later compaction.
        let (part, _) = whole.split(least.max(all.min(2 * LONG_BLOCKS)).min(most));
        let items = part.len().saturating_sub(overhead(part.len(), has_parity));
        Ok((items > 0).then_some((whole, part, items)))
    }

    /// Allocates one extent and its run id, for a compaction of `inputs` runs. Returns whether the
    /// allocation is complete.
    pub(in crate::server) fn take(
        &mut self,
        holder: Holder,
        inputs: usize,
        run_blocks: u64,
        cx: &mut Context<'_, '_>,
    ) -> Result<bool, Stop> {
        let room = CHANGE_MAX.saturating_sub(inputs + self.extents.len()) as u64;
        let (whole, part, counted) = self.find(room, run_blocks, cx)?.ok_or(Error::NoSpace)?;
        let mut taken = self.extents.clone();
        let at = taken.partition_point(|other| other.start() < part.start());
        taken.insert(at, part).expect("capacity was checked");
        {
            let mut edits = cx.store.edits();
            edits.take(whole, part);
            edits.put(holder.list(), taken.as_bytes());
            mutant!(MergeSpaceUnowned if matches!(holder, Holder::Leader(_)) => {
                edits = cx.store.edits();
                edits.take(whole, part);
            });
            mutant!(CompactionSpaceUnowned if matches!(holder, Holder::Client(..)) => {
                edits = cx.store.edits();
                edits.take(whole, part);
            });
            cx.store.apply(&edits, cx.pins)?;
        }
        let trees = &mut cx.store.trees;
        trees.cursor = part.end();
        self.extents = taken;
        self.grants.push((trees.next_run, part)).expect("one grant per extent");
        trees.next_run = trees.next_run.next();
        self.wanted = self.wanted.saturating_sub(counted);
        Ok(self.wanted == 0 || room == 1)
    }
}

/// The parts of `grants` that no output uses.
pub(in crate::server) fn unused(
    grants: &[(RunId, Extent)],
    outputs: &[Run],
) -> impl Iterator<Item = Extent> {
    grants.iter().filter_map(|(run, extent)| {
        let output = outputs.iter().find(|output| output.id() == *run);
        let used = output.map_or(0, |output| output.entry.blocks());
        let rest = Extent::new(extent.start().plus(used), extent.len().checked_sub(used)?);
        (!rest.is_empty()).then_some(rest)
    })
}

/// Ends a compaction in one plan: applies `change`, frees `left`, and deletes the holder's list.
/// If snapshots may hold some of those blocks, it queues their drops instead of freeing them.
pub(in crate::server) fn end_compaction(
    change: &Change<'_>,
    holder: Holder,
    left: &[Extent],
    cx: &mut Context<'_, '_>,
) -> Result<(), Stop> {
    let commit = cx.commit();
    if !left.is_sorted_by(|a, b| a.end() <= b.start()) {
        // Two runs of the manifest overlap on the device.
        let blkno = cx.store.trees.manifest.root().node.blkno();
        return Err(Error::Corrupt { blkno, what: Corruption::Mismatch }.into());
    }
    let drops = runs::drops(change.remove, left, cx);
    let mut edits = cx.store.edits();
    edits.change(change);
    edits.delete(holder.list());
    mutant!(MergeSpaceUnowned if matches!(holder, Holder::Leader(_)) => {
        edits = cx.store.edits();
        edits.change(change);
    });
    mutant!(CompactionSpaceUnowned if matches!(holder, Holder::Client(..)) => {
        edits = cx.store.edits();
        edits.change(change);
    });
    if let Some(drops) = &drops {
        edits.queue(drops);
        return cx.store.apply(&edits, cx.pins);
    }
    let freed = edits.free(left);
    cx.store.apply(&edits, cx.pins)?;
    if cx.store.deferred.is_any_pinned(commit, change.remove.iter().map(Run::id)) {
        cx.store.deferred.defer(&freed, left);
    }
    Ok(())
}

/// Frees the space of a client's job that produced no result. Returns whether there was any.
pub(in crate::server) fn free_job_space(
    client: ClientId,
    place: u8,
    cx: &mut Context<'_, '_>,
) -> Result<bool, Halt> {
    let key = loan_key(client, place);
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let mark = cx.pins.mark();
    let Some(value) = trees.loans.lookup(key.as_bytes(), cache, cx.pins)? else { return Ok(false) };
    let lent = copy_list(value, trees)?;
    cx.pins.drop_to(mark);
    let nothing = Change { remove: &[], add: &[] };
    end_compaction(&nothing, Holder::Client(client, place), &lent, cx)?;
    Ok(true)
}

/// The maximum number of index, filter and parity blocks in a run of this length. A small run has
/// either an index or a parity block.
fn overhead(blocks: u64, has_parity: bool) -> u64 {
    2 + blocks / 24 + u64::from(has_parity && blocks > u64::from(UNINDEXED_BLOCKS_MAX) + 2)
}

/// The length of a run that has room for this many blocks of items.
fn with_overhead(items: u64, has_parity: bool) -> u64 {
    let extra = 2 + u64::from(has_parity && items > UNINDEXED_BLOCKS_MAX.into());
    (items + extra + (items + extra) / 22).max(RUN_BLOCKS_MIN)
}

#[cfg(test)]
mod tests {
    use super::{overhead, with_overhead};
    use crate::format::run::{ITEMS_BYTES, Value, item_bytes};
    use crate::lsm::build::{filter_blocks, run_blocks};

    #[test]
    fn overhead_covers_index_filter_and_parity() {
        let per_block = (ITEMS_BYTES / item_bytes(&Value::Tombstone)) as u64;
        for has_parity in [false, true] {
            for wanted in 1..=128 {
                let length = with_overhead(wanted, has_parity);
                let held = length - overhead(length, has_parity);
                let filter = filter_blocks(held * per_block) as u64;
                assert!(held >= wanted && run_blocks(held, filter, has_parity) <= length);
            }
        }
    }
}
