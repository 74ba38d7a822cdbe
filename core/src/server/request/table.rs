//! The table of requests in progress.
//!
//! # Invariants
//!
//! * A request in `Stage::Ready` is in `queue` exactly once. Requests run in FIFO order.
//! * A request's pins are released when it joins a commit, ends, or is dropped with its term.

use super::eviction::{EvictState, RecordUpdate};
use super::load::Loading;
use super::loan::LoanState;
use super::replay::Replay;
use super::trim::TrimState;
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Pins, RequestId};
use crate::format::account::Shard;
use crate::format::records::QuarantineKey;
use crate::format::wire::greeting::Machine;
use crate::format::wire::message::UnshareRecord;
use crate::format::wire::{ErrorCode, PAYLOAD_BYTES_MAX};
use crate::format::{ClientId, CommitNo, Seq};
use crate::quorum::CheckToken;
use crate::server::asked::Asked;
use crate::server::limits::ServerLimits;
use outrider_hal::{Instant, StreamId};

/// The kind of a request.
#[derive(Debug)]
pub(in crate::server) enum Work {
    /// Loads the client records.
    Load(Loading),
    /// Drains freed extents into the free trees.
    DrainFreed,
    /// Applies queued additions and drops.
    DrainReferences,
    /// Advances the creation or deletion of snapshots.
    Snapshots,
    /// Frees the space quarantined for fenced leaders, starting at this list.
    FreeQuarantined { from: QuarantineKey },
    /// Counts the quarantined exposed blocks, and frees those whose clients are fenced.
    FreeExposed,
    /// Checks a block that may be bad.
    CheckBlock,
    /// Commits a change of the settings.
    Configure,
    /// Picks the next compaction.
    PickCompaction,
    /// Runs the local compaction.
    LocalCompaction,
    /// Records a client's compaction result. `failed` is set once a failure is recorded.
    Compacted { failed: Option<ErrorCode> },
    /// A client has no compaction in progress, and accepts this many concurrent jobs.
    CompactReady { at_once: u8 },
    /// Frees the space of a compaction that the client did not start.
    CancelCompaction { place: u8 },
    /// Records a new client.
    Greet {
        stream: StreamId,
        nonce: [u8; 16],
        machine: Machine,
        is_read_only: bool,
        client: ClientId,
    },
    /// A loan.
    Loan,
    /// A trim loan.
    Trim(TrimState),
    /// A transaction. Once it is executed, `seq_next` is the number of the next one.
    Transaction { seq_next: Seq, arrived: Instant },
    /// A declaration, from a client that promises marks or not.
    Declare { is_marked: bool },
    /// Assigns a shard, which is known once it is executed.
    Shard(Shard),
    /// Unshares blocks, after the additions and drops up to this commit.
    Unshare(UnshareRecord, CommitNo),
    /// A farewell.
    Farewell,
    /// An eviction.
    Evict(EvictState),
    /// Updates a client's record.
    UpdateRecord(RecordUpdate),
}

/// The state of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Stage {
    /// The slot is free.
    Free,
    /// It can run.
    Ready,
    /// It waits for the cache, or for its owner to wake it.
    Parked,
    /// It is throttled until level 0 shrinks, the freed lists are drained, or more space is free.
    Throttled,
    /// It was executed, and is answered when this commit is confirmed.
    Joined(CommitNo),
    /// It read a corrupt block, and is refused after this claim check.
    CorruptBlock(CheckToken),
}

/// A request.
pub(in crate::server) struct Slot<'m> {
    pub(in crate::server) id: RequestId,
    pub(in crate::server) pins: Pins<'m>,
    pub(in crate::server) stage: Stage,
    pub(in crate::server) work: Work,
    /// The progress of a loan.
    pub(in crate::server) loan: LoanState,
    /// The progress of the journal replay of an eviction or a farewell.
    pub(in crate::server) replay: Replay,
    pub(in crate::server) client: ClientId,
    pub(in crate::server) asked: Option<Asked>,
    /// The client's number for it.
    pub(in crate::server) number: u64,
    pub(in crate::server) payload: &'m mut [u8],
    pub(in crate::server) payload_len: usize,
}

/// The request table and its run queue.
pub(in crate::server) struct Table<'m> {
    pub(in crate::server) slots: &'m mut [Slot<'m>],
    queue: &'m mut [u32],
    queue_at: usize,
    queue_len: usize,
    /// The number of requests in [`Stage::Throttled`].
    throttled: u32,
}

impl<'m> Table<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        limits: &ServerLimits,
    ) -> Result<Table<'m>, ArenaFull> {
        // Slot 0 of the cache's requests is the store's own.
        let count = limits.cache.requests - 1;
        let bytes = arena.slice(count, |_| [0u8; PAYLOAD_BYTES_MAX])?;
        let mut bytes = bytes.iter_mut();
        let pins = arena.slice(count, |_| None)?;
        for index in 0..count as usize {
            // A measuring arena has no slots, but counts what each would have.
            let carved = Pins::carve(arena, &limits.cache)?;
            if let Some(place) = pins.get_mut(index) {
                *place = Some(carved);
            }
        }
        let slots = arena.slice(count, |index| Slot {
            id: RequestId { index: index + 1, generation: 0 },
            pins: pins[index as usize].take().expect("as many as slots"),
            stage: Stage::Free,
            work: Work::LocalCompaction,
            loan: LoanState::default(),
            replay: Replay::default(),
            client: ClientId(0),
            asked: None,
            number: 0,
            payload: bytes.next().expect("as many as slots"),
            payload_len: 0,
        })?;
        Ok(Table {
            slots,
            queue: arena.slice(count, |_| 0)?,
            queue_at: 0,
            queue_len: 0,
            throttled: 0,
        })
    }

    /// The requests in progress.
    pub(in crate::server) fn active(&self) -> impl Iterator<Item = &Slot<'m>> {
        self.slots.iter().filter(|slot| slot.stage != Stage::Free)
    }

    /// Begins a request and queues it.
    pub(in crate::server) fn begin(
        &mut self,
        work: Work,
        client: ClientId,
    ) -> Result<usize, ErrorCode> {
        let free = self.slots.iter().position(|slot| slot.stage == Stage::Free);
        let index = free.ok_or(ErrorCode::Busy)?;
        let slot = &mut self.slots[index];
        slot.id.generation = slot.id.generation.wrapping_add(1);
        slot.pins.begin(slot.id);
        (slot.work, slot.client, slot.asked, slot.payload_len) = (work, client, None, 0);
        (slot.loan, slot.replay) = (LoanState::default(), Replay::default());
        self.ready(index);
        Ok(index)
    }

    /// Queues the request to run.
    pub(in crate::server) fn ready(&mut self, index: usize) {
        self.slots[index].stage = Stage::Ready;
        let at = (self.queue_at + self.queue_len) % self.queue.len();
        self.queue[at] = index as u32;
        self.queue_len += 1;
    }

    /// Throttles the request.
    pub(in crate::server) fn throttle(&mut self, index: usize) {
        self.slots[index].stage = Stage::Throttled;
        self.throttled += 1;
    }

    /// Queues a throttled request again.
    pub(in crate::server) fn unthrottle(&mut self, index: usize) {
        self.throttled -= 1;
        self.ready(index);
    }

    /// The number of throttled requests.
    pub(in crate::server) fn throttled(&self) -> u32 {
        self.throttled
    }

    /// Called when the cache has woken this request.
    pub(in crate::server) fn wake(&mut self, id: RequestId) {
        let index = (id.index as usize).wrapping_sub(1);
        if self.slots.get(index).is_some_and(|slot| slot.id == id && slot.stage == Stage::Parked) {
            self.ready(index);
        }
    }

    /// The next request to run.
    pub(in crate::server) fn next(&mut self) -> Option<usize> {
        if self.queue_len == 0 {
            return None;
        }
        let index = self.queue[self.queue_at] as usize;
        self.queue_at = (self.queue_at + 1) % self.queue.len();
        self.queue_len -= 1;
        Some(index)
    }

    /// Drops all requests at the end of a term.
    pub(in crate::server) fn clear(&mut self, cache: &mut Cache<'_>) {
        for slot in self.slots.iter_mut().filter(|slot| slot.stage != Stage::Free) {
            cache.release(&mut slot.pins);
            slot.stage = Stage::Free;
        }
        (self.queue_len, self.throttled) = (0, 0);
    }
}
