//! Request handlers and their shared types. Each handler is restartable: after a wait it runs again
//! from the top.
//!
//! * `table`: the requests in progress.
//! * `jobs`: background jobs for free space.
//! * `handovers`, `forwarding`: commits and grants while locks change hands.
//! * `greeting`: creates the record of a new client.
//! * `load`: loads the client records at the start of a term.
//! * `loan`: lends space and ids to a client.
//! * `placement`: picks the free extent for a loan.
//! * `recall_space`: recalls unused loans when space is short.
//! * `transaction`: commits a client's changes.
//! * `declaration`: records the files that a client writes.
//! * `shard`: gives a client its shard of the usage counters.
//! * `verify_runs`: checks that a client's runs are on this server's device.
//! * `farewell`: removes a client that no longer writes.
//! * `eviction`: quarantines the loans of a client that may still write.
//! * `replay`: replays the journal of a client in either case.
//! * `compaction`: records the result of a remote compaction.
//! * `freed`: returns freed extents to the free trees.
//! * `references`: applies additions and drops to the counts of shared blocks.
//! * `trim`: lends free space to a client that discards it.
//! * `freed_regions`: where space was freed recently.
//!
//! # Invariants
//!
//! * For each [`Progress`] that it returns, a handler plans all its changes and applies them
//!   atomically.
//! * If a request takes several such steps, each leaves the trees consistent.
//! * A numbered request is executed if its number follows the one in the client's record, and the
//!   same step stores the number and the answer. A request with the stored number gets the stored
//!   answer; any other is refused. A refused request changes nothing and does not use its number.
//! * Before its number is compared, such a request is refused only if the client's record is
//!   unreadable or marked as evicted, or if the table is full. Clients take any other refusal as
//!   proof that the request was never executed.
//! * A request is validated against the trees, never the other way round.

pub(super) mod compaction;
pub(super) mod declaration;
pub(super) mod eviction;
mod exposed;
pub(super) mod farewell;
pub(super) mod forwarding;
pub(super) mod freed;
pub(super) mod freed_regions;
pub(super) mod greeting;
pub(super) mod handovers;
mod jobs;
pub(super) mod load;
pub(super) mod loan;
mod placement;
pub(super) mod recall_space;
pub(super) mod references;
pub(super) mod replay;
pub(super) mod shard;
pub(super) mod table;
pub(super) mod transaction;
pub(super) mod trim;
mod verify_runs;

use super::limits::ServerLimits;
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::btree::VALUE_BYTES_MAX;
use crate::format::extent::Extent;
use crate::format::extents::NotChanged;
use crate::format::file_set::FileSet;
use crate::format::records::{
    ClientKey, ClientPart, ClientRecord, ClientState, LIST_MAX, LoanKey, OpenSeqKey, Pool, list,
};
use crate::format::snapshots::Snapshot;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{Emitter, FREED_MAX, Payload, PoolPartRecord, ServerAnswer};
use crate::format::{ClientId, CommitNo, Seq};
use crate::mutant;
use crate::store::Store;
use crate::store::edits::Edits;
use crate::store::loans::Loans;
use crate::store::reserves::run_zone;
use crate::store::trees::Trees;
use exposed::ExposedBlocks;
use forwarding::RecentRuns;
use freed::FreedDrain;
use freed_regions::FreedRegions;
use heapless::Vec;
use outrider_hal::Instant;
use references::ReferenceDrain;
use table::{Slot, Table, Work};
use zerocopy::{FromBytes, IntoBytes};

/// The pools that can be lent, in the order of the sets in [`Scratch`].
const POOLS: [Pool; 4] = [Pool::Data, Pool::Runs, Pool::Inodes, Pool::RunIds];

/// The leader's requests in progress, and the state that their execution shares.
pub(super) struct Requests<'m> {
    pub(super) table: Table<'m>,
    /// The progress of draining the freed lists.
    pub(super) drain: FreedDrain,
    pub(super) references: ReferenceDrain,
    pub(super) exposed: ExposedBlocks,
    pub(super) regions: FreedRegions,
    pub(super) scratch: Option<&'m mut Scratch>,
    /// The time at which the space quarantined for earlier leaders is checked again.
    quarantine_at: Instant,
}

impl<'m> Requests<'m> {
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<Requests<'m>, ArenaFull> {
        Ok(Requests {
            table: Table::carve(arena, limits)?,
            drain: FreedDrain::NEW,
            references: ReferenceDrain::default(),
            exposed: ExposedBlocks::default(),
            regions: FreedRegions::NEW,
            scratch: arena.slice(1, |_| Scratch::default())?.first_mut(),
            quarantine_at: Instant(0),
        })
    }

    /// Drops all requests at the end of a term.
    pub(super) fn reset(&mut self, cache: &mut Cache<'_>) {
        self.table.clear(cache);
        self.references = ReferenceDrain::default();
        self.exposed = ExposedBlocks::default();
        (self.drain, self.regions) = (FreedDrain::NEW, FreedRegions::NEW);
    }

    /// The request at `index`, and the scratch memory for its handler.
    pub(super) fn slot_and_scratch(&mut self, index: usize) -> (&mut Slot<'m>, &mut Scratch) {
        (&mut self.table.slots[index], self.scratch.as_deref_mut().expect("carved"))
    }

    /// Whether a trim request of this client is in progress.
    pub(super) fn is_trimming(&self, client: ClientId) -> bool {
        self.table.active().any(|slot| slot.client == client && matches!(slot.work, Work::Trim(_)))
    }

    /// Whether the open commit has freed extents left to drain.
    pub(super) fn needs_drain(&self, trees: &Trees) -> bool {
        !self.drain.is_over && !trees.freed.is_empty()
    }
}

/// The result of one successful attempt of a handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// One step is done, and more follow.
    More,
    /// The request is complete. The answer waits for the commit.
    Done,
    /// The request was executed before, possibly in the open commit.
    AlreadyDone,
    /// The request is parked until its owner wakes it.
    Parked,
    /// A loan found no free space: see [`recall_space`].
    OutOfSpace,
}

/// The reason why a handler made no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Halt {
    /// It must wait, or the store returned an error.
    Stop(Stop),
    /// The request is refused, and has changed nothing.
    Refuse(ErrorCode),
}

/// The state that a handler works on.
pub(super) struct Context<'a, 'm> {
    /// The trees and their block cache.
    pub(super) store: &'a mut Store<'m>,
    /// The request's pinned blocks.
    pub(super) pins: &'a mut Pins<'m>,
    /// Scratch memory.
    pub(super) scratch: &'a mut Scratch,
    /// The size of the volume in blocks.
    pub(super) volume_blocks: u64,
    /// Takes the client's runs, if locks are changing hands.
    pub(super) recent_runs: Option<&'a mut RecentRuns>,
    /// The snapshots, if their records are known.
    pub(super) snapshots: Option<&'a [Snapshot]>,
}

/// Scratch memory that all attempts share.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// A client's loans, by pool.
    loans: [Loans; 4],
    freed: Vec<Extent, FREED_MAX>,
    references: Vec<PoolPartRecord, FREED_MAX>,
    /// A client's declaration, if it changes.
    declaration: Option<FileSet>,
    answer: Answer,
}

/// An answer as stored in the client tree.
type Answer = Vec<u8, VALUE_BYTES_MAX>;

/// A list of extents as stored in the trees.
type List = Vec<Extent, LIST_MAX>;

impl Context<'_, '_> {
    /// The number of the commit that the request would join. While no commit is open, none of its
    /// edits are applied.
    pub(super) fn commit(&self) -> CommitNo {
        self.store.open_commit().unwrap_or(CommitNo(u64::MAX))
    }
}

/// The error for an invalid item in the trees.
pub(super) fn corrupt(trees: &Trees, what: Corruption) -> Error {
    Error::Corrupt { blkno: trees.clients.root().node.blkno(), what }
}

/// The record of a client.
fn client_record(cx: &mut Context<'_, '_>, client: ClientId) -> Result<ClientRecord, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let key = ClientKey::new(client, ClientPart::Client);
    let value = trees.clients.lookup(key.as_bytes(), cache, cx.pins)?;
    let value = value.ok_or(Halt::Refuse(ErrorCode::Evicted))?;
    let record = ClientRecord::read_from_bytes(value);
    record.map_err(|_| corrupt(trees, Corruption::Bounds).into())
}

/// The record of a client that is mounted.
fn mounted_record(cx: &mut Context<'_, '_>, client: ClientId) -> Result<ClientRecord, Halt> {
    let record = client_record(cx, client)?;
    match record.state == ClientState::Mounted as u8 {
        true => Ok(record),
        false => Err(Halt::Refuse(ErrorCode::Evicted)),
    }
}

/// Whether the request with this number is new (true) or a duplicate (false).
fn is_new(number: u64, stored: u64) -> Result<bool, Halt> {
    mutant!(NumberedTwice if number == stored => return Ok(true));
    match number.checked_sub(stored) {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        _ => Err(Halt::Refuse(ErrorCode::Invalid)),
    }
}

/// Stores a client's record, which has the request's number, and the request's answer.
fn store_answer<'a>(
    client: ClientId,
    record: &'a ClientRecord,
    (part, answer): (ClientPart, &'a Answer),
    edits: &mut Edits<'a>,
) {
    edits.replace(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    edits.put(ClientKey::new(client, part), answer);
}

fn emit(answer: &ServerAnswer<'_>, to: &mut Answer) {
    to.resize_default(to.capacity()).expect("within capacity");
    let mut emitter = Emitter::new(to);
    answer.emit(&mut emitter);
    let used = emitter.used();
    to.truncate(used);
}

/// The key of a client's open transaction.
fn open_seq(client: ClientId, seq: Seq) -> OpenSeqKey {
    OpenSeqKey { seq: seq.0.into(), client: client.0.into() }
}

/// The key of a client's next loan list in any pool, with its extents if they are blocks.
fn next_loan(
    cx: &mut Context<'_, '_>,
    client: ClientId,
) -> Result<Option<(LoanKey, Option<List>)>, Halt> {
    let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
    let from = LoanKey { client: client.0.into(), pool: 0, part: 0.into() };
    let found = trees.loans.next(from.as_bytes(), cache, cx.pins)?;
    let found = found.and_then(|item| Some((LoanKey::read_from_bytes(item.key).ok()?, item.value)));
    let Some((key, value)) = found.filter(|(key, _)| key.client == from.client) else {
        return Ok(None);
    };
    let extents = copy_list(value, trees)?;
    let are_blocks = matches!(
        Pool::parse(key.pool),
        Ok(Pool::Data | Pool::Runs | Pool::Compaction | Pool::Journal | Pool::Trim)
    );
    Ok(Some((key, are_blocks.then_some(extents))))
}

/// Parses a tree value as a list of extents.
pub(super) fn copy_list(value: &[u8], trees: &Trees) -> Result<List, Error> {
    let extents = list(value).map_err(|what| corrupt(trees, what))?;
    Ok(Vec::from_slice(extents).expect("a list is bounded"))
}

/// Finds a free extent for runs: the next one from the cursor in the run zone. If that is too
/// short, the shortest one in the volume that suffices, or else the longest.
pub(super) fn find_for_run(
    wanted: u64,
    trees: &Trees,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Extent>, Stop> {
    let mark = pins.mark();
    let zone = run_zone(trees.free.volume_blocks());
    for from in [trees.cursor.max(zone), zone] {
        let found = trees.free.find_at(from, cache, pins)?;
        pins.drop_to(mark);
        if let Some(found) = found
            && found.end().0 - found.start().0.max(from.0) >= wanted
        {
            return Ok(Some(found));
        }
    }
    trees.free.find(wanted, cache, pins)
}

/// The part of such an extent to allocate: from the cursor, or else from the start of the zone, if
/// that leaves enough.
pub(super) fn part_for_run(whole: Extent, wanted: u64, trees: &Trees) -> Extent {
    let zone = run_zone(trees.free.volume_blocks());
    let skips = [trees.cursor.max(zone), zone].map(|from| from.0.checked_sub(whole.start().0));
    let enough = |skip: &u64| *skip < whole.len() && whole.len() - skip >= wanted;
    let skip = skips.into_iter().flatten().find(enough).unwrap_or(0);
    Extent::new(whole.start().plus(skip), wanted.min(whole.len() - skip))
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Halt {
        Halt::Stop(stop)
    }
}

impl From<Error> for Halt {
    fn from(error: Error) -> Halt {
        Halt::Stop(error.into())
    }
}

impl From<NotChanged> for Halt {
    fn from(not: NotChanged) -> Halt {
        Halt::Refuse(match not {
            NotChanged::Missing | NotChanged::Overlaps => ErrorCode::Invalid,
            NotChanged::Full => ErrorCode::TooMany,
        })
    }
}
