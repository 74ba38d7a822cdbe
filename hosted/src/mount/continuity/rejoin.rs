//! Rejoining: carries a kernel's requests and open files over from an evicted client to a new one.
//!
//! ```text
//!             evicted             no request is left         Task::InvalidateAll is done
//!   Serving ----------> Draining -------------------> Invalidating ------------------> Invalidated
//!      ^                                                                                   |
//!      +------------- replace: the farewell is answered, and the pause is over ------------+
//! ```
//!
//! [`Rejoin`] stands between the platform and the client, under the client's lock. It starts no
//! thread and makes no system call, so the simulator runs it unchanged. [`handles`] has the open
//! files, `routing` the decision for each request, and `bars` the reach of a lost lock.
//!
//! # Invariants
//!
//! * A file that was open for writing, or held a file lock, is *lost*: it fails every request with
//!   EIO until it is closed. Any other is opened again.
//! * While a lost file can be mapped writable, no page of its inode is written back, and the inode
//!   is not opened for reading and writing. The kernel shares pages among all mappings, and writes
//!   them back through any such handle.
//! * While a file that held a lock is open, nothing that may rely on the lock changes the volume:
//!   see [`RejoinPolicy`].
//! * The first fsync of an inode whose changes may be lost fails, and so does the first through
//!   each handle that was open at the time.
//! * No client serves a request before the kernel has dropped all that it cached under the last.
//! * A request that the eviction has aborted without effect is repeated. Held requests can be
//!   interrupted.
//! * A mount that was refused, or is unmounting, does not rejoin.

use super::{FileState, Usage};
use bars::Bars;
use handles::{Handles, after_eviction};
use outrider_core::client::node::{Mount, MountState, Refusal};
use outrider_core::client::op::{Answer, Handle, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use routing::{Clearance, Held, Opening};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

mod bars;
pub mod handles;
mod reload;
mod routing;

pub use bars::Bar;

/// The least time between two rejoins. It doubles with each, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(64);
/// A client that has lasted this long resets the pause.
const STABLE: Duration = Duration::from_secs(600);

/// Whether an evicted mount rejoins, and which processes may change the volume while a file that
/// has lost a lock is still open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RejoinPolicy {
    /// All but those that have had such a file open since before the rejoin, and their descendants.
    /// No process changes the file's project. If it has none, the user that opened it changes
    /// nothing.
    #[default]
    Auto,
    /// None.
    Strict,
    /// All.
    Always,
    /// It does not rejoin, and fails every request.
    Never,
}

/// Work for the platform, which may block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Invalidate all of the kernel's caches, then call [`Rejoin::all_invalidated`].
    InvalidateAll {
        /// The requests that get no reply until then.
        held: Vec<RequestId>,
        /// An invalidation number above those of the evicted client's replies.
        number: u64,
    },
    /// Find out whether a thread holds a lost lock, then call [`Rejoin::resolve`].
    Inquire(Inquiry),
    /// Log why changes are refused.
    Explain(Bar),
    /// Repeat the requests that wait for offline data of this file: see [`Mount::poll_staged`].
    Retry(Ino),
    /// Drop the pages of deleted snapshots, then call [`Mount::snapshot_pages_dropped`].
    DropSnapshotPages {
        /// The snapshots that remain.
        kept: Vec<Snapshot>,
        /// The argument of that call.
        number: u64,
    },
}

/// The question whether a thread's process, or an ancestor, has had one of some files open since
/// before the last rejoin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inquiry {
    /// The request that waits for the answer.
    pub id: RequestId,
    /// The thread.
    pub thread: u32,
    /// The files that have lost locks, in ascending order.
    pub locked: Vec<Ino>,
    /// The one of them that the request opens, if any.
    pub opens: Option<Ino>,
    /// The number of evictions so far. Earlier answers are void when it changes.
    pub evictions: u64,
}

/// Statistics since the mount started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RejoinCounters {
    /// Evictions after which the mount has set out to rejoin.
    pub evictions: u64,
    /// New clients started.
    pub rejoins: u64,
    /// Inodes whose last changes may have been lost.
    pub inodes_lost: u64,
    /// Open files that were lost.
    pub files_lost: u64,
    /// Those of them that held file locks.
    pub locks_lost: u64,
    /// Changes refused because of a lost lock.
    pub changes_refused: u64,
    /// Lost files that are open now.
    pub lost_files_open: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Draining,
    Invalidating,
    Invalidated,
    /// There will be no other client.
    Final,
}

/// The state that outlives a client. See the module documentation.
pub struct Rejoin<'m> {
    policy: RejoinPolicy,
    phase: Phase,
    handles: Handles,
    /// The kernel's handle for each of the evicted client's.
    former: BTreeMap<Handle, Handle>,
    /// Inodes with lost changes that no fsync has reported.
    unreported: BTreeSet<Ino>,
    /// Requests that no client has.
    held: BTreeMap<RequestId, Held<'m>>,
    /// Something that they wait for may have happened.
    is_due: bool,
    answers: VecDeque<(RequestId, Answer<&'m mut [u8]>)>,
    tasks: VecDeque<Task>,
    /// The kernel's opens and lock requests that the client has.
    opening: BTreeMap<RequestId, Opening>,
    locking: BTreeMap<RequestId, (LockCommand, FileLock)>,
    /// This module's own opens.
    reopening: BTreeMap<RequestId, Handle>,
    /// The number of requests that this module has made itself.
    own_requests: u64,
    bars: Bars,
    /// This module's own requests for the projects that `bars` needs.
    examining: BTreeMap<RequestId, Ino>,
    /// Detached files after this handle are still to be opened in the background.
    reopened_to: Option<Handle>,
    /// Invalidations with a lower number are an earlier client's.
    first_invalidation: u64,
    rejoined_at: Instant,
    pause: Duration,
    /// The end of the pause, while the next rejoin waits for it.
    paused_until: Option<Instant>,
    counters: RejoinCounters,
}

impl<'m> Rejoin<'m> {
    /// The state for a new client, under a kernel that has these files open.
    #[must_use]
    pub fn new(policy: RejoinPolicy, handles: Handles) -> Rejoin<'m> {
        Rejoin {
            policy,
            phase: if policy == RejoinPolicy::Never { Phase::Final } else { Phase::Serving },
            handles,
            former: BTreeMap::new(),
            unreported: BTreeSet::new(),
            held: BTreeMap::new(),
            is_due: true,
            answers: VecDeque::new(),
            tasks: VecDeque::new(),
            opening: BTreeMap::new(),
            locking: BTreeMap::new(),
            reopening: BTreeMap::new(),
            own_requests: 0,
            bars: Bars::default(),
            examining: BTreeMap::new(),
            reopened_to: Some(Handle(0)),
            first_invalidation: 0,
            rejoined_at: Instant(0),
            pause: Duration::ZERO,
            paused_until: None,
            counters: RejoinCounters::default(),
        }
    }

    /// The kernel's open files.
    #[must_use]
    pub fn handles(&self) -> &Handles {
        &self.handles
    }

    /// Statistics since the start.
    #[must_use]
    pub fn counters(&self) -> RejoinCounters {
        RejoinCounters { lost_files_open: self.handles.lost(), ..self.counters }
    }

    /// Whether the client was evicted or has withdrawn, and another will replace it.
    #[must_use]
    pub fn is_pending(&self, mount: &Mount<'_>) -> bool {
        self.phase != Phase::Final
            && mount.state() == MountState::Evicted
            && matches!(mount.refusal(), None | Some(Refusal::LostWrite))
    }

    /// Whether the client can be [replaced](Self::replace) once it has no block request in flight.
    #[must_use]
    pub fn is_ready(&self, mount: &Mount<'_>) -> bool {
        self.phase == Phase::Invalidated
            && self.paused_until.is_none()
            && self.is_pending(mount)
            && mount.is_farewell_done()
    }

    /// What a rejoin that has begun waits for, in words for the log.
    #[must_use]
    pub fn awaited(&self, mount: &Mount<'_>) -> &'static str {
        match self.phase {
            Phase::Draining => "its I/O on the device",
            Phase::Invalidating => "the kernel to drop its caches",
            Phase::Invalidated if self.paused_until.is_some() => "the pause between two rejoins",
            Phase::Invalidated if !mount.is_farewell_done() => "its I/O on the device, or a server",
            Phase::Invalidated => "its I/O on the device, or memory for a new client",
            Phase::Serving | Phase::Final => "a server to admit it",
        }
    }

    /// Whether an invalidation was requested by the current client.
    #[must_use]
    pub fn is_current(&self, invalidation: &Invalidation) -> bool {
        invalidation.number >= self.first_invalidation
    }

    /// Does what is due. Call it before each step of the client.
    pub fn step(&mut self, mount: &mut Mount<'m>, now: Instant) {
        self.observe(mount);
        self.paused_until.take_if(|until| *until <= now);
        if std::mem::take(&mut self.is_due) {
            self.retry_held(mount, now);
            self.reopen_in_background(mount, now);
        }
    }

    /// When [`step`](Self::step) is due. May change after any other call.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.is_due { Some(Instant(0)) } else { self.paused_until }
    }

    /// As [`Mount::poll_invalidation`]. [`Task::InvalidateAll`] is an evicted client's last.
    pub fn poll_invalidation(&self, mount: &mut Mount<'m>) -> Option<Invalidation> {
        match self.phase {
            Phase::Serving | Phase::Draining | Phase::Final => mount.poll_invalidation(),
            Phase::Invalidating | Phase::Invalidated => None,
        }
    }

    /// The next task for the platform. Poll it after the answers.
    pub fn poll_task(&mut self, mount: &Mount<'m>) -> Option<Task> {
        if self.phase == Phase::Draining && mount.requests() == 0 {
            mutant!(RejoinKeepsCaches => {
                self.phase = Phase::Invalidated;
                return None;
            });
            self.phase = Phase::Invalidating;
            let (held, number) = (self.held.keys().copied().collect(), mount.invalidations() + 1);
            return Some(Task::InvalidateAll { held, number });
        }
        self.tasks.pop_front()
    }

    /// Completes [`Task::InvalidateAll`].
    pub fn all_invalidated(&mut self) {
        if self.phase == Phase::Invalidating {
            self.phase = Phase::Invalidated;
        }
    }

    /// Completes [`Task::Inquire`]. A thread that cannot be examined counts as a holder.
    pub fn resolve(&mut self, inquiry: &Inquiry, is_holder: bool) {
        let held = self.held.get_mut(&inquiry.id);
        if let Some(held) = held.filter(|_| inquiry.evictions == self.counters.evictions) {
            held.clearance = if is_holder { Clearance::Denied } else { Clearance::Granted };
            self.is_due = true;
        }
    }

    /// Puts a new client in the place of the evicted one, and returns that.
    ///
    /// # Panics
    ///
    /// Unless it [is ready](Self::is_ready).
    pub fn replace(
        &mut self,
        mount: &mut Mount<'m>,
        mut new: Mount<'m>,
        now: Instant,
    ) -> Mount<'m> {
        assert!(self.is_ready(mount), "the evicted client is still in use");
        new.inherit(mount);
        self.first_invalidation = new.invalidations();
        if now.since(self.rejoined_at) >= STABLE {
            self.pause = Duration::ZERO;
        }
        (self.rejoined_at, self.pause) = (now, (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX));
        self.counters.rejoins += 1;
        self.former.clear();
        (self.phase, self.is_due, self.reopened_to) = (Phase::Serving, true, Some(Handle(0)));
        std::mem::replace(mount, new)
    }

    /// Rules out a rejoin, because the mount is ending. If the client has ended, held requests
    /// fail.
    pub fn stop(&mut self) {
        (self.phase, self.is_due, self.paused_until) = (Phase::Final, true, None);
    }

    /// Follows the client's state.
    fn observe(&mut self, mount: &mut Mount<'m>) {
        match (self.phase, mount.state()) {
            (Phase::Final, _)
            | (_, MountState::Joining | MountState::Mounted | MountState::Suspended) => {}
            _ if !self.is_pending(mount) => self.stop(),
            (Phase::Serving, _) => self.on_evicted(mount),
            (Phase::Draining | Phase::Invalidating | Phase::Invalidated, _) => {}
        }
    }

    fn on_evicted(&mut self, mount: &mut Mount<'m>) {
        let mut unsynced: BTreeSet<Ino> = mount.unsynced_inodes().collect();
        unsynced.extend(mount.inodes_with_write_error());
        for (handle, mut file) in self.handles.iter().collect::<Vec<_>>() {
            file.has_error |= unsynced.contains(&file.ino);
            if let FileState::Open(former) = file.state {
                self.former.insert(former, handle);
                file.state = self.detach(Usage::of(handle), mount.has_lost_lock(former));
            }
            self.handles.insert(handle, file);
        }
        self.bars = Bars::default();
        self.counters.evictions += 1;
        self.counters.inodes_lost += unsynced.len() as u64;
        self.unreported.extend(unsynced);
        self.held.values_mut().for_each(|held| held.clearance = Clearance::Unknown);
        self.paused_until = Some(self.rejoined_at.plus(self.pause));
        (self.phase, self.is_due, self.reopened_to) = (Phase::Draining, true, None);
    }

    /// The state of a file that the evicted client has open. Counts it if it is lost.
    fn detach(&mut self, usage: Usage, held_lock: bool) -> FileState {
        let state = after_eviction(usage, held_lock);
        if let FileState::Lost { held_lock } = state {
            self.counters.files_lost += 1;
            self.counters.locks_lost += u64::from(held_lock);
        }
        state
    }

    /// Whether requests wait for the next client.
    fn is_between_clients(&self) -> bool {
        !matches!(self.phase, Phase::Serving | Phase::Final)
    }
}
