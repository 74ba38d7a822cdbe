//! The lock server: grants, wait queues, revocation and recovery.
//!
//! Each pair of a client and a lock has at most one *entry*, which holds its grant and its request:
//!
//! ```text
//!                          Request              head of the queue, no conflicting grant
//!   (none) -------------------------> requested -------------------------------------+
//!     ^                                   ^                                          |
//!     |                                   | Request for another mode                 v
//!     |                                   +---- (stays granted meanwhile) -------- granted
//!     |                                                                            |    ^
//!     |  Release, nothing kept                  conflicts with the queue's head,   |    |
//!     +----------------------- revoking <------- or idle and space is needed ------+    |
//!                                 |                                                     |
//!                                 +------------- Release, read kept --------------------+
//! ```
//!
//! The states of a client:
//!
//! ```text
//!           record()            greeting               empty batch
//!   unused ---------> recorded ---------> recovering ---------------> live
//!     ^  |               |                    |                         ^ |
//!     |  |               |  evict(), farewell()                         | |
//!     |  |               +--------------------+------------+------------|-+
//!     |  |  greeting                                       v            |
//!     |  +------------------------------------------------ | -----------+
//!     |   all entries removed                              v
//!     +------------------------------------------------ leaving <---+
//!                                                          |        | fenced, or timed out
//!                          evicted, may still be writing   |        |
//!                                                          +---> unfenced
//! ```
//!
//! # Invariants
//!
//! * Requests for a lock are granted strictly in arrival order. The head of `queue` causes one
//!   revoke of each conflicting grant, and waits until all of them are answered.
//! * Nothing is granted while `unrecovered > 0`, that is, until every recorded client has reported
//!   all its locks or has been evicted.
//! * The locks under which an evicted client may still be writing file data in place are *retained*
//!   until the owner calls [`LockServer::release_retained`]. The owner does so when the client is
//!   fenced, or after waiting long enough. If the client was evicted before it had reported all its
//!   locks, every inode group is retained except those for which another client has reported a
//!   grant: the evicted client cannot have held those for writing.
//! * A request is refused if no entry is free. During recovery, entries are reserved for all locks
//!   that may still be reported, so a client's held locks always fit. Above `entries_high`, the
//!   least recently granted locks are revoked, a few at a time, to free entries.
//! * Work is bounded. A message costs a walk over the clients of one lock, and at most one over the
//!   inodes of its group (`narrowing`). Removing a client and processing the requests that recovery
//!   delayed are done incrementally in [`LockServer::step`].
//!
//! The owner handles leases, fencing, the on-disk client records and client connectivity.

mod blocking;
mod narrowing;

use super::table::Table;
use super::{Held, LockName, Mode, Refusal, Scope, ToClient, ToServer};
use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::client_index::ClientIndex;
use crate::format::ClientId;
use crate::format::key::Key;
use crate::list::{Link, List};
use crate::mutant;
use crate::node::More;
use narrowing::InodeLockCounts;
use outrider_hal::Instant;

/// The resource limits of a lock server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of clients: live, awaiting recovery, or evicted with retained locks.
    pub clients: u32,
    /// Maximum number of entries, and therefore of locks. An entry is a pair of a client and a lock
    /// that it holds or has requested.
    pub entries: u32,
    /// Maximum number of entries of one client.
    pub entries_per_client: u32,
    /// High-water mark: the number of entries above which idle grants are revoked.
    pub entries_high: u32,
    /// Maximum number of unanswered revokes of idle grants.
    pub reclaims: u32,
}

/// The reason why limits are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitsError {
    /// Every limit must be at least 1 and fit in 31 bits.
    Range,
    /// The high-water mark must be below the number of entries. Otherwise requests would be refused
    /// although grants could have been revoked in time.
    HighWater,
    /// One client must not be able to fill the table above the high-water mark. Otherwise it could
    /// take every entry that revocation frees.
    Share,
}

impl Limits {
    /// Checks that the limits are consistent.
    pub fn validate(&self) -> Result<(), LimitsError> {
        let slots = 1..1 << 31;
        let each = [self.clients, self.entries, self.entries_per_client, self.reclaims];
        if !each.iter().all(|limit| slots.contains(limit)) {
            return Err(LimitsError::Range);
        }
        if self.entries_high == 0 || self.entries_high >= self.entries {
            return Err(LimitsError::HighWater);
        }
        if self.entries_per_client > self.entries_high {
            return Err(LimitsError::Share);
        }
        Ok(())
    }
}

/// A protocol violation by a client. The client's session must be ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    /// The client has not sent a greeting, or has left.
    Unknown,
    /// The client sent a request before it had reported all its locks.
    NotRecovered,
    /// The client sent a batch that was not requested.
    NotRecovering,
    /// The client already has an outstanding request for the lock.
    Outstanding,
    /// The batch's names are unsorted, or precede the requested start key.
    Order,
    /// The batch reports a grant that conflicts with one reported by another client.
    Conflict,
    /// The batch exceeds the per-client limit or the table's capacity.
    TooMany,
}

/// The client table is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientsFull;

/// The reason why a client's greeting is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GreetingError {
    /// The client table is full.
    Full,
    /// The client was evicted, or has sent its farewell.
    Departed,
}

/// The state of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientState {
    /// The slot is free.
    Unused,
    /// Recorded by an earlier server, and has not sent a greeting yet.
    Recorded,
    /// Reporting its locks.
    Recovering {
        /// The start key of the next batch.
        from: Key,
        /// True if that batch has been requested.
        asked: bool,
    },
    /// Recovered or new, and being served.
    Live,
    /// Its entries are being removed.
    Leaving(Leaving),
    /// Evicted but not fenced. The locks under which it may still write are retained.
    Unfenced(RetainedLocks),
}

/// The way in which a client leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leaving {
    /// All of its locks are released.
    Clean,
    /// The locks under which it may still write are retained.
    Evicted(RetainedLocks),
}

/// The server's knowledge of the locks under which an evicted client may still write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetainedLocks {
    /// The client had reported all its locks.
    Known,
    /// The client was evicted before it had reported all its locks.
    Unknown,
}

#[derive(Debug, Clone, Copy)]
struct Client {
    id: ClientId,
    state: ClientState,
    /// The client's entries.
    entries: List,
    /// The retained entries of an evicted client.
    retained: List,
    /// Entries with a message to be sent.
    outbox: List,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    client: u32,
    lock: u32,
    /// The granted mode.
    mode: Mode,
    /// The generation of the grant.
    generation: u64,
    /// The requested mode; null if there is no request.
    wanted: Mode,
    /// The mode that the unanswered revoke, if any, lets the client keep.
    revoke: Option<Mode>,
    /// True if the revoke only frees an entry, and no request caused it.
    reclaim: bool,
    /// True if the grant may cover an inode whose own lock is requested.
    is_too_wide: bool,
    /// True if the grant has yet to be sent.
    grant_due: bool,
    /// True if the revoke has yet to be sent.
    revoke_due: bool,
    /// Time of the most recent request, grant or revoke.
    since: Instant,
}

impl Entry {
    const FREE: Entry = Entry {
        client: 0,
        lock: 0,
        mode: Mode::Null,
        generation: 0,
        wanted: Mode::Null,
        revoke: None,
        reclaim: false,
        is_too_wide: false,
        grant_due: false,
        revoke_due: false,
        since: Instant(0),
    };
}

#[derive(Debug, Clone, Copy)]
struct Lock {
    entries: List,
    /// Entries with a request, in arrival order.
    queue: List,
    /// True if a client has reported a grant of this lock during recovery.
    reported: bool,
    /// For a single inode: every grant of its group excludes it, or is marked as too wide.
    is_separate: bool,
}

impl Lock {
    const NEW: Lock =
        Lock { entries: List::EMPTY, queue: List::EMPTY, reported: false, is_separate: false };
}

/// The progress of recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Clients are being recorded.
    Recording,
    /// Some recorded clients have yet to report their locks.
    Recovering,
    /// The locks from this slot on have yet to be checked for requests that recovery delayed.
    Resuming(u32),
    /// Requests are processed as they arrive.
    Serving,
}

/// A waiting request, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    /// The lock.
    pub name: LockName,
    /// The requesting client.
    pub client: ClientId,
    /// The requested mode.
    pub wanted: Mode,
    /// Time of the request.
    pub since: Instant,
    /// Number of requests ahead of it in the queue.
    pub ahead: u32,
}

/// A grant, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// The holder.
    pub client: ClientId,
    /// The granted mode.
    pub mode: Mode,
    /// The mode that the unanswered revoke, if any, lets the holder keep.
    pub revoke: Option<Mode>,
    /// True if the holder was evicted and is not known to have stopped.
    pub is_evicted: bool,
    /// Time of the grant or of the revoke.
    pub since: Instant,
}

/// Event counts since the server started, for status reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Grants made.
    pub grants: u64,
    /// Revokes caused by a request.
    pub revokes: u64,
    /// Revokes of idle grants to free entries.
    pub reclaims: u64,
    /// Requests refused.
    pub refusals: u64,
    /// Releases of grants that had been replaced or no longer existed.
    pub stale_releases: u64,
    /// Grants reported during recovery.
    pub recovered: u64,
}

/// The lock server of one term.
pub struct LockServer<'m> {
    limits: Limits,
    phase: Phase,
    clients: &'m mut [Client],
    /// Maps a client id to its index in `clients`.
    client_index: ClientIndex<'m>,
    /// Number of recorded clients that have not reported all their locks.
    unrecovered: u32,
    /// Number of unfenced evicted clients whose locks are unknown.
    unfenced_unknown: u32,
    /// Number of clients whose entries are being removed.
    leaving: u32,
    table: Table<'m>,
    locks: LazyVec<'m, Lock>,
    inode_locks: InodeLockCounts,
    entries: LazyVec<'m, Entry>,
    /// Number of entries used so far in this term. Higher entries and their links are not
    /// initialized.
    touched: u32,
    /// The free entries below `touched`.
    free: List,
    /// Links for `Client::entries`, `Client::retained` and `free`.
    by_client: LazyVec<'m, Link>,
    /// Links for `Lock::entries`.
    by_lock: LazyVec<'m, Link>,
    /// Links for `Lock::queue`.
    in_queue: LazyVec<'m, Link>,
    /// Links for `Client::outbox`.
    in_outbox: LazyVec<'m, Link>,
    /// Links for `lru`.
    in_lru: LazyVec<'m, Link>,
    /// Grants that are not being revoked, least recently granted first.
    lru: List,
    /// Number of unanswered revokes of idle grants.
    reclaims: u32,
    /// Generation of the latest grant.
    generation: u64,
    counters: Counters,
}

impl<'m> LockServer<'m> {
    /// Carves a server with no clients. The limits must be valid.
    pub fn carve(arena: &mut Arena<'m>, limits: &Limits) -> Result<LockServer<'m>, ArenaFull> {
        let entries = limits.entries;
        Ok(LockServer {
            limits: *limits,
            phase: Phase::Recording,
            clients: arena.slice(limits.clients, |_| Client {
                id: ClientId(0),
                state: ClientState::Unused,
                entries: List::EMPTY,
                retained: List::EMPTY,
                outbox: List::EMPTY,
            })?,
            client_index: ClientIndex::carve(arena, limits.clients)?,
            unrecovered: 0,
            unfenced_unknown: 0,
            leaving: 0,
            table: Table::carve(arena, entries)?,
            locks: arena.vec(entries)?,
            inode_locks: InodeLockCounts::NONE,
            entries: arena.vec(entries)?,
            touched: 0,
            free: List::EMPTY,
            by_client: arena.vec(entries)?,
            by_lock: arena.vec(entries)?,
            in_queue: arena.vec(entries)?,
            in_outbox: arena.vec(entries)?,
            in_lru: arena.vec(entries)?,
            lru: List::EMPTY,
            reclaims: 0,
            generation: 0,
            counters: Counters::default(),
        })
    }

    /// Discards all state for a new term. The work is proportional to what the last term used.
    pub fn reset(&mut self) {
        self.phase = Phase::Recording;
        for client in self.clients.iter_mut() {
            client.state = ClientState::Unused;
            (client.entries, client.retained, client.outbox) =
                (List::EMPTY, List::EMPTY, List::EMPTY);
        }
        self.client_index.clear();
        (self.unrecovered, self.unfenced_unknown, self.leaving) = (0, 0, 0);
        self.table.clear();
        self.inode_locks = InodeLockCounts::NONE;
        self.touched = 0;
        (self.free, self.lru) = (List::EMPTY, List::EMPTY);
        (self.reclaims, self.generation) = (0, 0);
        self.counters = Counters::default();
    }

    /// Registers a client that an earlier server recorded and that may hold locks. Allowed only
    /// before [`start`].
    ///
    /// [`start`]: Self::start
    pub fn record(&mut self, id: ClientId) -> Result<(), ClientsFull> {
        assert!(self.phase == Phase::Recording, "clients are recorded before the start");
        if self.client(id).is_none() {
            self.add_client(id, ClientState::Recorded)?;
            self.unrecovered += 1;
        }
        Ok(())
    }

    /// Starts recovery, once all recorded clients are registered. It finishes immediately if there
    /// are none.
    pub fn start(&mut self) {
        assert!(self.phase == Phase::Recording, "a server starts once");
        self.phase = Phase::Recovering;
        self.check_recovered();
    }

    /// Handles a client's greeting in this term. A recorded client is asked for its locks, and any
    /// other client is assumed to hold none. A repeated greeting has no effect.
    pub fn handle_greeting(&mut self, id: ClientId) -> Result<(), GreetingError> {
        let Some(at) = self.client(id) else {
            return match self.add_client(id, ClientState::Live) {
                Ok(_) => Ok(()),
                Err(ClientsFull) => Err(GreetingError::Full),
            };
        };
        let client = &mut self.clients[at as usize];
        match client.state {
            ClientState::Recorded => {
                client.state = ClientState::Recovering { from: Key::MIN, asked: false };
                Ok(())
            }
            ClientState::Recovering { .. } | ClientState::Live => Ok(()),
            ClientState::Unused | ClientState::Leaving(_) | ClientState::Unfenced(_) => {
                Err(GreetingError::Departed)
            }
        }
    }

    /// Handles a message from a client. The returned message, if any, must be sent to the client
    /// immediately.
    pub fn handle_message(
        &mut self,
        now: Instant,
        id: ClientId,
        message: &ToServer,
    ) -> Result<Option<ToClient>, Violation> {
        let client = self.client(id).ok_or(Violation::Unknown)?;
        match self.clients[client as usize].state {
            ClientState::Live => {}
            ClientState::Recorded | ClientState::Recovering { .. } => {
                return Err(Violation::NotRecovered);
            }
            ClientState::Unused | ClientState::Leaving(_) | ClientState::Unfenced(_) => {
                return Err(Violation::Unknown);
            }
        }
        match *message {
            ToServer::Request { name, mode } => self.on_request(now, client, name, mode),
            ToServer::Release { name, generation, kept } => {
                self.on_release(now, client, name, generation, kept);
                Ok(None)
            }
        }
    }

    /// Handles a batch of a recovering client's locks, sorted by name and starting at the requested
    /// key. An empty batch completes the client's recovery. After a violation the client must be
    /// evicted.
    pub fn handle_batch(
        &mut self,
        now: Instant,
        id: ClientId,
        batch: &[Held],
    ) -> Result<(), Violation> {
        let client = self.client(id).ok_or(Violation::Unknown)?;
        let ClientState::Recovering { from, asked: true } = self.clients[client as usize].state
        else {
            return Err(Violation::NotRecovering);
        };
        let Some(last) = batch.last() else {
            self.clients[client as usize].state = ClientState::Live;
            self.unrecovered -= 1;
            self.check_recovered();
            return Ok(());
        };
        let mut least = from;
        for held in batch {
            let start = held.name.start();
            if start < least {
                return Err(Violation::Order);
            }
            mutant!(FirstBatchOnly if from != Key::MIN => continue);
            self.restore(now, client, held)?;
            least = start.next().ok_or(Violation::Order)?;
        }
        let from = last.name.start().next().ok_or(Violation::Order)?;
        self.clients[client as usize].state = ClientState::Recovering { from, asked: false };
        Ok(())
    }

    /// Releases all locks of a client that has unmounted.
    pub fn farewell(&mut self, id: ClientId) {
        self.leave(id, |_| Leaving::Clean);
    }

    /// Evicts a client that may not have stopped. The locks under which it could write file data
    /// are retained until [`release_retained`](Self::release_retained).
    pub fn evict(&mut self, id: ClientId) {
        self.leave(id, Leaving::Evicted);
    }

    /// Releases the retained locks of an evicted client, once it is fenced or its writes can no
    /// longer arrive.
    pub fn release_retained(&mut self, id: ClientId) {
        let Some(at) = self.client(id) else { return };
        let client = &mut self.clients[at as usize];
        let locks = match client.state {
            ClientState::Unfenced(locks) => {
                self.leaving += 1;
                locks
            }
            ClientState::Leaving(Leaving::Evicted(locks)) => locks,
            ClientState::Unused
            | ClientState::Recorded
            | ClientState::Recovering { .. }
            | ClientState::Live
            | ClientState::Leaving(Leaving::Clean) => return,
        };
        client.state = ClientState::Leaving(Leaving::Clean);
        if locks == RetainedLocks::Unknown {
            self.unfenced_unknown -= 1;
            if self.unfenced_unknown == 0 && !self.is_recovering() {
                self.phase = Phase::Resuming(0);
            }
        }
    }

    /// Does up to `budget` units of work: removes entries of leaving clients, processes locks after
    /// recovery, and revokes idle grants.
    pub fn step(&mut self, now: Instant, budget: u32) -> More {
        for _ in 0..budget {
            let worked = if self.leaving > 0 {
                self.step_leaving(now);
                true
            } else if let Phase::Resuming(slot) = self.phase {
                self.step_resuming(now, slot);
                true
            } else {
                self.step_reclaim(now)
            };
            if !worked {
                return More::No;
            }
        }
        More::Yes
    }

    /// Returns the next message for this client.
    pub fn poll_message(&mut self, id: ClientId) -> Option<ToClient> {
        let at = self.client(id)?;
        let client = &mut self.clients[at as usize];
        if let ClientState::Recovering { from, asked: asked @ false } = &mut client.state {
            *asked = true;
            return Some(ToClient::Recover { from: *from });
        }
        let index = client.outbox.pop_front(&mut self.in_outbox)?;
        let entry = &mut self.entries[index as usize];
        let name = self.table.name(entry.lock).expect("an entry's lock has a name");
        let generation = entry.generation;
        if entry.grant_due {
            entry.grant_due = false;
            if entry.revoke_due {
                client.outbox.push_back(&mut self.in_outbox, index);
            }
            let mode = entry.mode;
            self.assert_may_grant(index, &name);
            return Some(ToClient::Grant { name, generation, mode });
        }
        entry.revoke_due = false;
        let to = entry.revoke.expect("a revoke is pending");
        Some(ToClient::Revoke { name, generation, to })
    }

    /// Asserts the module's invariants for a grant that is about to be sent.
    fn assert_may_grant(&self, index: u32, name: &LockName) {
        if mutant::is_any_active() {
            return;
        }
        let Entry { lock, mode, .. } = self.entries[index as usize];
        let Lock { entries, reported, .. } = self.locks[lock as usize];
        assert!(self.unrecovered == 0, "nothing is granted during recovery");
        let is_retained = self.unfenced_unknown > 0 && name.covers_file_blocks() && !reported;
        assert!(!is_retained, "a lock that an unfenced client may hold is retained");
        for other in entries.iter(&self.by_lock).filter(|other| *other != index) {
            assert!(self.entries[other as usize].mode.admits(mode, false), "grants are compatible");
        }
    }

    /// Returns true if some recorded client has neither reported all its locks nor been evicted.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        matches!(self.phase, Phase::Recording | Phase::Recovering)
    }

    /// Returns the clients that recovery is waiting for.
    pub fn unrecovered(&self) -> impl Iterator<Item = ClientId> + '_ {
        self.clients.iter().filter_map(|client| match client.state {
            ClientState::Recorded | ClientState::Recovering { .. } => Some(client.id),
            ClientState::Unused
            | ClientState::Live
            | ClientState::Leaving(_)
            | ClientState::Unfenced(_) => None,
        })
    }

    /// Returns the evicted clients that have retained locks, each with the number of locks. `None`
    /// means that the locks are unknown and every inode group is retained.
    pub fn unfenced(&self) -> impl Iterator<Item = (ClientId, Option<u32>)> + '_ {
        self.clients.iter().filter_map(|client| match client.state {
            ClientState::Unfenced(RetainedLocks::Known) => {
                Some((client.id, Some(client.retained.len())))
            }
            ClientState::Unfenced(RetainedLocks::Unknown) => Some((client.id, None)),
            ClientState::Unused
            | ClientState::Recorded
            | ClientState::Recovering { .. }
            | ClientState::Live
            | ClientState::Leaving(_) => None,
        })
    }

    /// Returns the waiting requests, grouped by lock and in queue order.
    pub fn waiting(&self) -> impl Iterator<Item = Waiting> + '_ {
        let queues = (0..self.table.slots())
            .filter_map(|lock| Some((self.table.name(lock)?, self.locks[lock as usize].queue)));
        queues.flat_map(move |(name, queue)| {
            queue.iter(&self.in_queue).zip(0..).map(move |(index, ahead)| {
                let entry = &self.entries[index as usize];
                let client = self.clients[entry.client as usize].id;
                Waiting { name, client, wanted: entry.wanted, since: entry.since, ahead }
            })
        })
    }

    /// Returns true if any request, including the client's own, waits for a lock that this client
    /// holds or has requested.
    #[must_use]
    pub fn is_contended(&self, id: ClientId) -> bool {
        let entries = self.client(id).map_or(List::EMPTY, |at| self.clients[at as usize].entries);
        let mut entries = entries.iter(&self.by_client).map(|index| &self.entries[index as usize]);
        entries.any(|entry| entry.is_too_wide || !self.locks[entry.lock as usize].queue.is_empty())
    }

    /// Returns the grants of a lock, and for a single inode those of its group that delay it.
    pub fn holders(&self, name: &LockName) -> impl Iterator<Item = Holder> + '_ {
        let lock = self.table.find(name).map(|slot| self.locks[slot as usize].entries);
        let indices = lock.unwrap_or(List::EMPTY).iter(&self.by_lock);
        let entries = indices.map(|index| self.entries[index as usize]);
        entries.chain(self.too_wide(*name)).filter_map(|entry| {
            let client = &self.clients[entry.client as usize];
            (entry.mode != Mode::Null).then_some(Holder {
                client: client.id,
                mode: entry.mode,
                revoke: entry.revoke,
                is_evicted: !client.state.can_answer(),
                since: entry.since,
            })
        })
    }

    /// Returns the number of grants, including retained ones.
    #[must_use]
    pub fn granted(&self) -> u32 {
        let taken = (0..self.table.slots()).filter(|lock| self.table.name(*lock).is_some());
        let entries = taken.flat_map(|lock| self.locks[lock as usize].entries.iter(&self.by_lock));
        entries.filter(|entry| self.entries[*entry as usize].mode != Mode::Null).count() as u32
    }

    /// Returns the number of entries in use.
    #[must_use]
    pub fn entries_used(&self) -> u32 {
        self.touched - self.free.len()
    }

    fn entries_free(&self) -> u32 {
        self.limits.entries - self.entries_used()
    }

    /// Returns the event counts.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    fn client(&self, id: ClientId) -> Option<u32> {
        self.client_index.find(id)
    }

    fn add_client(&mut self, id: ClientId, client_state: ClientState) -> Result<u32, ClientsFull> {
        let free = |client: &Client| client.state == ClientState::Unused;
        let at = self.clients.iter().position(free).ok_or(ClientsFull)?;
        self.clients[at].id = id;
        self.clients[at].state = client_state;
        self.client_index.insert(id, at as u32);
        Ok(at as u32)
    }

    fn check_recovered(&mut self) {
        if self.phase == Phase::Recovering && self.unrecovered == 0 {
            self.phase = Phase::Resuming(0);
        }
    }

    fn on_request(
        &mut self,
        now: Instant,
        client: u32,
        name: LockName,
        mode: Mode,
    ) -> Result<Option<ToClient>, Violation> {
        let index = match self.find_entry(client, &name) {
            Some(index) if self.entries[index as usize].wanted != Mode::Null => {
                return Err(Violation::Outstanding);
            }
            Some(index) => index,
            None => match self.check_room().and_then(|()| self.add_entry(client, name)) {
                Ok(index) => index,
                Err(refusal) => {
                    self.counters.refusals += 1;
                    return Ok(Some(ToClient::Refuse { name, mode, refusal }));
                }
            },
        };
        let entry = &mut self.entries[index as usize];
        entry.wanted = mode;
        entry.since = now;
        let lock = entry.lock;
        self.locks[lock as usize].queue.push_back(&mut self.in_queue, index);
        self.process(now, lock);
        Ok(None)
    }

    fn on_release(
        &mut self,
        now: Instant,
        client: u32,
        name: LockName,
        generation: u64,
        kept: Mode,
    ) {
        let current = self.find_entry(client, &name).filter(|index| {
            let entry = &self.entries[*index as usize];
            let granted = entry.mode != Mode::Null && !entry.grant_due;
            granted && entry.generation == generation && entry.mode.covers(kept)
        });
        let Some(index) = current else {
            self.counters.stale_releases += 1;
            return;
        };
        let entry = &mut self.entries[index as usize];
        let lock = entry.lock;
        entry.mode = kept;
        if entry.revoke.is_some_and(|to| to.covers(kept)) {
            self.end_revoke(index);
        }
        let entry = &mut self.entries[index as usize];
        let was_too_wide = kept == Mode::Null && core::mem::take(&mut entry.is_too_wide);
        if entry.mode == Mode::Null {
            self.lru.exclude(&mut self.in_lru, index);
            if entry.wanted == Mode::Null {
                self.remove_entry(index);
            }
        } else if entry.revoke.is_none() {
            self.lru.include(&mut self.in_lru, index);
        }
        self.process(now, lock);
        if was_too_wide {
            self.resume_inode_locks(now, &name);
        }
    }

    /// Restores a grant that a client reports.
    fn restore(&mut self, now: Instant, client: u32, held: &Held) -> Result<(), Violation> {
        if held.mode == Mode::Null {
            return Err(Violation::Order);
        }
        let index = self.add_entry(client, held.name).map_err(|_| Violation::TooMany)?;
        let lock = self.entries[index as usize].lock;
        let conflict = self.locks[lock as usize].entries.iter(&self.by_lock).any(|other| {
            let other = &self.entries[other as usize];
            !other.mode.admits(held.mode, false)
        });
        if conflict {
            self.remove_entry(index);
            return Err(Violation::Conflict);
        }
        let entry = &mut self.entries[index as usize];
        entry.mode = held.mode;
        entry.since = now;
        let lock = &mut self.locks[lock as usize];
        (lock.reported, lock.is_separate) = (true, true);
        self.counters.recovered += 1;
        self.add_to_lru(index);
        Ok(())
    }

    /// Grants a lock's queued requests while possible, and revokes the grants that conflict with
    /// the head of the queue.
    fn process(&mut self, now: Instant, lock: u32) {
        let is_recovering = self.is_recovering();
        mutant!(GrantInRecovery => let is_recovering = false);
        if is_recovering {
            return;
        }
        self.revoke_too_wide(now, lock);
        while let Some(head) = self.locks[lock as usize].queue.front() {
            if !self.revoke_conflicts(now, lock, head) {
                return;
            }
            self.grant(now, lock, head);
        }
    }

    /// Returns true if the request can be granted now. Otherwise starts revoking the conflicting
    /// grants.
    fn revoke_conflicts(&mut self, now: Instant, lock: u32, head: u32) -> bool {
        let Entry { client, wanted, revoke, .. } = self.entries[head as usize];
        let name = self.table.name(lock).expect("a lock with entries has a name");
        let unknown = self.unfenced_unknown > 0
            && name.covers_file_blocks()
            && !self.locks[lock as usize].reported;
        self.separate(now, lock, &name);
        let mut clear = !unknown && revoke.is_none() && self.too_wide(name).next().is_none();
        let mut next = self.locks[lock as usize].entries.front();
        while let Some(index) = next {
            next = List::next(&self.by_lock, index);
            let entry = &self.entries[index as usize];
            if entry.mode.admits(wanted, entry.client == client) {
                continue;
            }
            clear = false;
            mutant!(GrantBeforeRelease => clear = true);
            let can_answer = self.clients[entry.client as usize].state.can_answer();
            if can_answer && entry.revoke.is_none() {
                let to = entry.mode.revoked_for(wanted);
                self.revoke(now, index, to);
                self.counters.revokes += 1;
            }
        }
        clear
    }

    fn grant(&mut self, now: Instant, lock: u32, index: u32) {
        self.locks[lock as usize].queue.remove(&mut self.in_queue, index);
        self.generation += 1;
        let entry = &mut self.entries[index as usize];
        entry.mode = entry.wanted;
        entry.wanted = Mode::Null;
        entry.generation = self.generation;
        entry.grant_due = true;
        entry.since = now;
        self.counters.grants += 1;
        self.send(index);
        self.lru.exclude(&mut self.in_lru, index);
        self.add_to_lru(index);
    }

    /// Adds the grant to the LRU list as the most recent. A private zone is held as long as its
    /// client is mounted, so it is never treated as idle.
    fn add_to_lru(&mut self, index: u32) {
        let name = self.table.name(self.entries[index as usize].lock);
        if !matches!(name.map(|name| name.scope()), Some(Scope::Private(_))) {
            self.lru.include(&mut self.in_lru, index);
        }
    }

    fn revoke(&mut self, now: Instant, index: u32, to: Mode) {
        self.lru.exclude(&mut self.in_lru, index);
        let entry = &mut self.entries[index as usize];
        entry.revoke = Some(to);
        entry.revoke_due = true;
        if entry.wanted == Mode::Null {
            entry.since = now;
        }
        self.send(index);
    }

    fn send(&mut self, index: u32) {
        let client = &mut self.clients[self.entries[index as usize].client as usize];
        client.outbox.include(&mut self.in_outbox, index);
    }

    /// Ends a revoke that was answered, or whose client can no longer answer.
    fn end_revoke(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        if entry.reclaim {
            self.reclaims -= 1;
        }
        entry.revoke = None;
        entry.reclaim = false;
        entry.revoke_due = false;
        if !entry.grant_due {
            let client = &mut self.clients[entry.client as usize];
            client.outbox.exclude(&mut self.in_outbox, index);
        }
    }

    /// Fails if the remaining free entries are reserved for recovery.
    fn check_room(&self) -> Result<(), Refusal> {
        let reserved = u64::from(self.unrecovered) * u64::from(self.limits.entries_per_client);
        if self.unrecovered > 0 && u64::from(self.entries_free()) <= reserved {
            return Err(Refusal::Recovering);
        }
        Ok(())
    }

    fn find_entry(&self, client: u32, name: &LockName) -> Option<u32> {
        let lock = self.table.find(name)?;
        let mut entries = self.locks[lock as usize].entries.iter(&self.by_lock);
        entries.find(|index| self.entries[*index as usize].client == client)
    }

    /// Initializes and returns an entry that has not been used in this term, if there is one.
    fn touch(&mut self) -> Option<u32> {
        let index = self.touched;
        if index == self.limits.entries {
            return None;
        }
        self.touched += 1;
        self.entries.grow_to(index as usize + 1, || Entry::FREE);
        for links in [
            &mut self.by_client,
            &mut self.by_lock,
            &mut self.in_queue,
            &mut self.in_outbox,
            &mut self.in_lru,
        ] {
            links.grow_to(index as usize + 1, || Link::FREE);
            links[index as usize] = Link::FREE;
        }
        Some(index)
    }

    /// Creates an entry for a client that has none for this lock.
    fn add_entry(&mut self, client: u32, name: LockName) -> Result<u32, Refusal> {
        if self.clients[client as usize].entries.len() >= self.limits.entries_per_client {
            return Err(Refusal::ClientFull);
        }
        let index = self.free.pop_front(&mut self.by_client).or_else(|| self.touch());
        let index = index.ok_or(Refusal::Full)?;
        let lock = self.table.find(&name).unwrap_or_else(|| {
            let lock = self.table.insert(name).expect("there are as many locks as entries");
            self.locks.grow_to(lock as usize + 1, || Lock::NEW);
            self.locks[lock as usize] = Lock::NEW;
            mutant!(NarrowedInRecovery => {
                self.locks[lock as usize].is_separate = self.is_recovering();
            });
            self.inode_locks.on_added(&name);
            lock
        });
        self.entries[index as usize] = Entry { client, lock, ..Entry::FREE };
        self.clients[client as usize].entries.push_back(&mut self.by_client, index);
        self.locks[lock as usize].entries.push_back(&mut self.by_lock, index);
        Ok(index)
    }

    /// Frees an entry, and its lock if this was the lock's last entry.
    fn remove_entry(&mut self, index: u32) {
        self.cancel_pending(index);
        let Entry { client, lock, .. } = self.entries[index as usize];
        self.clients[client as usize].entries.remove(&mut self.by_client, index);
        self.discard(index, lock);
    }

    /// Frees an entry that is in none of its client's lists.
    fn discard(&mut self, index: u32, lock: u32) {
        self.locks[lock as usize].entries.remove(&mut self.by_lock, index);
        self.free.push_back(&mut self.by_client, index);
        if self.locks[lock as usize].entries.is_empty() {
            self.table.name(lock).inspect(|name| self.inode_locks.on_removed(name));
            self.table.remove(lock);
        }
    }

    /// Cancels an entry's request and its unsent messages.
    fn cancel_pending(&mut self, index: u32) {
        let entry = &mut self.entries[index as usize];
        entry.wanted = Mode::Null;
        entry.grant_due = false;
        let (client, lock) = (entry.client, entry.lock);
        self.end_revoke(index);
        self.clients[client as usize].outbox.exclude(&mut self.in_outbox, index);
        self.locks[lock as usize].queue.exclude(&mut self.in_queue, index);
        self.lru.exclude(&mut self.in_lru, index);
    }

    fn leave(&mut self, id: ClientId, how: impl Fn(RetainedLocks) -> Leaving) {
        let Some(at) = self.client(id) else { return };
        let locks = match self.clients[at as usize].state {
            ClientState::Recorded | ClientState::Recovering { .. } => {
                self.unrecovered -= 1;
                RetainedLocks::Unknown
            }
            ClientState::Live => RetainedLocks::Known,
            ClientState::Unused | ClientState::Leaving(_) | ClientState::Unfenced(_) => return,
        };
        let how = how(locks);
        if how == Leaving::Evicted(RetainedLocks::Unknown) {
            self.unfenced_unknown += 1;
        }
        self.leaving += 1;
        self.clients[at as usize].state = ClientState::Leaving(how);
        self.check_recovered();
    }

    /// Removes one entry of a leaving client, or the client itself after its last entry.
    fn step_leaving(&mut self, now: Instant) {
        let leaving = |client: &Client| matches!(client.state, ClientState::Leaving(_));
        let at = self.clients.iter().position(leaving).expect("a client is leaving");
        let client = &mut self.clients[at];
        let ClientState::Leaving(how) = client.state else { return };
        if let Some(index) = client.entries.pop_front(&mut self.by_client) {
            self.cancel_pending(index);
            let Entry { lock, mode, .. } = self.entries[index as usize];
            let name = self.table.name(lock).expect("an entry's lock has a name");
            let writes = mode == Mode::Write && name.covers_file_blocks();
            if writes && matches!(how, Leaving::Evicted(_)) {
                self.clients[at].retained.push_back(&mut self.by_client, index);
                self.process(now, lock);
            } else {
                self.release_departed(now, index);
            }
            return;
        }
        let is_done = match how {
            Leaving::Clean => match client.retained.pop_front(&mut self.by_client) {
                Some(index) => return self.release_departed(now, index),
                None => true,
            },
            Leaving::Evicted(RetainedLocks::Known) => client.retained.is_empty(),
            Leaving::Evicted(RetainedLocks::Unknown) => false,
        };
        client.state = match how {
            Leaving::Evicted(locks) if !is_done => ClientState::Unfenced(locks),
            Leaving::Evicted(_) | Leaving::Clean => ClientState::Unused,
        };
        if client.state == ClientState::Unused {
            self.client_index.remove(client.id);
        }
        self.leaving -= 1;
    }

    /// Frees an entry of a leaving client, and processes the requests that it has delayed.
    fn release_departed(&mut self, now: Instant, index: u32) {
        let Entry { lock, is_too_wide, .. } = self.entries[index as usize];
        let name = self.table.name(lock).expect("an entry's lock has a name");
        self.discard(index, lock);
        self.process_if_any(now, lock);
        if is_too_wide {
            self.resume_inode_locks(now, &name);
        }
    }

    fn process_if_any(&mut self, now: Instant, lock: u32) {
        if self.table.name(lock).is_some() {
            self.process(now, lock);
        }
    }

    fn step_resuming(&mut self, now: Instant, slot: u32) {
        self.process_if_any(now, slot);
        self.phase =
            if slot + 1 < self.table.slots() { Phase::Resuming(slot + 1) } else { Phase::Serving };
    }

    /// Revokes the least recent grant if the table is above the high-water mark. Returns true if it
    /// did.
    fn step_reclaim(&mut self, now: Instant) -> bool {
        let full = self.entries_used() > self.limits.entries_high;
        if !full || self.is_recovering() || self.reclaims >= self.limits.reclaims {
            return false;
        }
        let Some(index) = self.lru.front() else { return false };
        self.revoke(now, index, Mode::Null);
        self.entries[index as usize].reclaim = true;
        self.reclaims += 1;
        self.counters.reclaims += 1;
        true
    }
}

impl ClientState {
    /// Returns true if a client in this state can answer a revoke.
    fn can_answer(self) -> bool {
        match self {
            ClientState::Recorded | ClientState::Recovering { .. } | ClientState::Live => true,
            ClientState::Unused | ClientState::Leaving(_) | ClientState::Unfenced(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
