//! The requests that are under way.
//!
//! # Invariants
//!
//! * A request that can run is in the queue once, and those in it run in its order: first come,
//!   first served.
//! * What a request has of the cache is released when it joins a commit, ends, or dies with its
//!   term.
//!
//! What this module deliberately doesn't know: what requests do.

use super::eviction::{EvictState, Note};
use super::load::Loading;
use super::loan::LoanState;
use super::replay::Replay;
use crate::arena::{Arena, ArenaFull};
use crate::block::{Cache, Pins, RequestId};
use crate::format::records::QuarantineKey;
use crate::format::wire::ErrorCode;
use crate::format::wire::PAYLOAD_BYTES_MAX;
use crate::format::wire::greeting::Machine;
use crate::format::{ClientId, CommitNo, Seq};
use crate::net::{SessionId, Ticket};
use crate::server::limits::ServerLimits;
use outrider_hal::StreamId;

/// What a request is about.
#[derive(Debug)]
pub(in crate::server) enum Work {
    /// Reads what is recorded of clients.
    Load(Loading),
    /// Enters freed extents into the free trees.
    EnterFreed,
    /// Frees what leaders who are gone might have written, from this list on.
    FreeQuarantined { from: QuarantineKey },
    /// Chooses what is to be merged, and by whom.
    Compact,
    /// Merges runs.
    Merge,
    /// What has come of a client's compaction; why it was given up, once that is recorded.
    Compacted { failed: Option<ErrorCode> },
    /// A client compacts nothing, and can be asked for so many at a time.
    CompactReady { at_once: u8 },
    /// Gives back what a client was lent for a compaction that it has not begun.
    GiveBack { place: u8 },
    /// Records a new client.
    Greet { stream: StreamId, nonce: [u8; 16], machine: Machine, client: ClientId },
    /// A loan.
    Loan,
    /// A transaction; the next one's number, once it was carried out.
    Transaction { seq_next: Seq },
    /// A farewell.
    Farewell,
    /// An eviction.
    Evict(EvictState),
    /// Records something else that has become known of a client.
    Note(Note),
}

/// Where a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Stage {
    /// The slot is free.
    Free,
    /// It can run.
    Ready,
    /// It waits for the cache, or for whoever it belongs to.
    Parked,
    /// It is held back until level 0 has shrunk, what was freed before is entered, or there is more
    /// to lend.
    Held,
    /// It was carried out, and is answered when this commit is durable.
    Joined(CommitNo),
    /// It has met a damaged block, and is refused after this reading of the claims.
    Doubted(u64),
}

/// A request.
pub(in crate::server) struct Slot<'m> {
    pub(in crate::server) id: RequestId,
    pub(in crate::server) pins: Pins<'m>,
    pub(in crate::server) stage: Stage,
    pub(in crate::server) work: Work,
    /// How far a loan is.
    pub(in crate::server) loan: LoanState,
    /// How far the replay is that an eviction or a farewell makes.
    pub(in crate::server) replay: Replay,
    pub(in crate::server) client: ClientId,
    pub(in crate::server) asked: Option<(SessionId, Ticket)>,
    /// The client's number for it.
    pub(in crate::server) number: u64,
    pub(in crate::server) payload: &'m mut [u8],
    pub(in crate::server) payload_len: usize,
}

/// The requests.
pub(in crate::server) struct Table<'m> {
    pub(in crate::server) slots: &'m mut [Slot<'m>],
    queue: &'m mut [u32],
    queue_at: usize,
    queue_len: usize,
    /// Requests in [`Stage::Held`].
    held: u32,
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
            work: Work::Merge,
            loan: LoanState::default(),
            replay: Replay::default(),
            client: ClientId(0),
            asked: None,
            number: 0,
            payload: bytes.next().expect("as many as slots"),
            payload_len: 0,
        })?;
        Ok(Table { slots, queue: arena.slice(count, |_| 0)?, queue_at: 0, queue_len: 0, held: 0 })
    }

    /// Begins a request, which can run from now on.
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

    /// The request can run.
    pub(in crate::server) fn ready(&mut self, index: usize) {
        self.slots[index].stage = Stage::Ready;
        let at = (self.queue_at + self.queue_len) % self.queue.len();
        self.queue[at] = index as u32;
        self.queue_len += 1;
    }

    /// The request is held back.
    pub(in crate::server) fn hold(&mut self, index: usize) {
        self.slots[index].stage = Stage::Held;
        self.held += 1;
    }

    /// It is so no more.
    pub(in crate::server) fn let_go(&mut self, index: usize) {
        self.held -= 1;
        self.ready(index);
    }

    /// How many are held back.
    pub(in crate::server) fn held(&self) -> u32 {
        self.held
    }

    /// The cache has woken this request.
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

    /// Ends all of a term.
    pub(in crate::server) fn clear(&mut self, cache: &mut Cache<'_>) {
        for slot in self.slots.iter_mut().filter(|slot| slot.stage != Stage::Free) {
            cache.release(&mut slot.pins);
            slot.stage = Stage::Free;
        }
        (self.queue_len, self.held) = (0, 0);
    }
}
