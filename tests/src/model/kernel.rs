//! A model of Linux's VFS and FUSE client, as far as a mount can observe them.
//!
//! ```text
//!   process --system call--> [inode locks, dentries, inodes] --request--> queue
//!      ^                                                                    |  read by the mount
//!      |   reply, or EINTR                                                  v
//!      +----------------------------------------------------------- in flight
//! ```
//!
//! It caches dentries, attributes and ACLs (`cache`), pages (`pages`, `paged_reads`) and listings
//! (`listing`). The mount's real coherence code runs between it and the client (`front_end`), and a
//! [`Host`](host::Host) connects both to a simulated machine.
//!
//! # Invariants
//!
//! * `Inode::lookups` counts the replies that incremented the inode's lookup count. The kernel
//!   returns them all in a FORGET when it evicts the inode, some time after its last use.
//! * A process waits for a request that the mount has read, regardless of signals. The first signal
//!   sends an INTERRUPT. A request that is still queued is dropped if the process is killed.
//! * A process applies a reply when it next runs, which can be after a stall. A TTL starts then.
//! * Locks are held as in Linux. A directory's lock is held while a name in it is first looked up,
//!   created, renamed or removed, and while it is listed. A file's lock is held while it is
//!   written, resized or synced.
//! * A directory in use has a chain of parents up to the root, even if its dentry was dropped. Its
//!   `parent` changes only while no cross-directory rename runs and no names change in the old
//!   parent. A process that holds two directory locks has therefore locked the ancestor first.

use crate::model::{OpOutput, User};
use crate::sim::platform::{Call, REQUEST_BUFFER_BYTES};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{MICRO, MILLI};
use cache::{CachedInode, KernelCache, ReplyCacheInfo};
use history::{History, Ticket};
use instance::MountInstance;
use listing::Listing;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_hal::Instant;
use outrider_hosted::fuse::Details;
use pages::{PageCache, PageOrder};
use sema::{RwMode, RwSem};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use threads::{Progress, until};

mod cache;
pub mod calls;
mod front_end;
pub mod history;
pub mod host;
pub mod instance;
pub mod linearizability;
mod listing;
mod notifications;
mod paged_reads;
pub mod pages;
pub mod sema;
#[cfg(test)]
mod tests;
pub mod threads;

/// Maximum size of one READ or WRITE, as a mount's `max_pages` would set it.
pub const IO_BYTES: u32 = 8 << 10;

/// The longest ordinary stall of a thread.
const STALL_MAX: Duration = Duration::from_millis(120);
/// The longest stall of a starved thread: beyond every time that the mount or its locks wait.
const STARVATION_MAX: Duration = Duration::from_secs(5);

/// How a host's threads are delayed, and how its kernel differs from others.
#[derive(Debug, Clone, Copy, Default)]
pub struct Behaviour {
    /// A thread stalls before it applies a reply.
    pub stalls: Chance,
    /// A stall of a program's thread lasts for up to seconds.
    pub starves: Chance,
    /// The mount's threads stall too, between the client's reply and writing it.
    pub is_mount_slow: bool,
    /// The mount invalidates the caches only at a rejoin, and not when its lease expires.
    pub ignores_lease: bool,
    /// Memory is reclaimed in a tick.
    pub reclaim: Chance,
    /// OPENDIR never drops pages, as in Linux 6.9 to 6.12.9.
    pub opendir_keeps_pages: bool,
    /// The size of its pages.
    pub page_order: PageOrder,
    /// It keeps each file's size as Linux does, so that programs can read through the page cache.
    pub reads_pages: bool,
    /// The mount can make system calls on its own files, as root can.
    pub reaches_own_files: bool,
    /// The mount's records of its caches are saved and restored in an idle exchange.
    pub reloads: Chance,
}

/// The error of a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The mount returned this error.
    Op(OpError),
    /// A signal arrived before the mount read the request.
    Interrupted,
    /// The connection to the mount has ended: ENOTCONN, or ECONNABORTED.
    NotConnected,
}

/// A signal to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// A signal that the process handles.
    Handled,
    /// A fatal signal.
    Kill,
}

/// A process id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pid(pub u32);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// The mount has not read the request.
    Queued,
    /// The mount has the request.
    InFlight,
    Answered(Result<OpOutput, OpError>),
    /// The connection was aborted.
    Aborted,
}

#[derive(Debug)]
struct Request {
    call: Call,
    /// The waiting process, if any.
    pid: Option<Pid>,
    stage: Stage,
    /// An INTERRUPT has been or will be sent for this request.
    interrupted: bool,
    ticket: Option<Ticket>,
    /// The caching information of its reply.
    cache_info: ReplyCacheInfo,
    /// The inodes that its process has found under the names that it removes or renames.
    children: Vec<Ino>,
    details: Details,
    /// It reads ahead, so its reply is applied as it is written, and no thread sleeps for it.
    is_readahead: bool,
}

#[derive(Debug, Default)]
struct ProcessState {
    signal: Option<Signal>,
    /// The history round that its calls belong to.
    round: Option<u32>,
    /// Its call is being repeated after ESTALE.
    retrying: bool,
    /// `/proc` would prove that it has left its last call.
    is_idle: bool,
    /// It awaits a directory's attributes in getdents(2).
    is_listing: bool,
    /// The mount holds its GETATTR back for the drop of a name, and has found it in a path walk.
    awaits_name_drop: bool,
    /// It waits for a locked page.
    is_blocked: bool,
    /// It waits for an inode's lock.
    is_locking: bool,
    /// It is runnable, and gets no processor.
    is_stalled: bool,
    /// The processor time that it has used.
    run_time: Duration,
    /// Its next stall is certain, and lasts this long.
    next_stall: Option<Duration>,
    /// The files that it has opened.
    opened: BTreeSet<Ino>,
    /// `/proc` would show it with a locked file open.
    has_lock_file: bool,
    last_reply: ReplyCacheInfo,
}

/// An inode in the kernel's inode cache.
#[derive(Debug, Default)]
struct Inode {
    /// The lookup count to return in a FORGET.
    lookups: u64,
    /// References from open files and running calls.
    pins: u32,
    /// `i_rwsem`.
    sema: RwSem,
    /// A directory's parent, from its lookup until it is unused: `d_parent` of its only dentry.
    /// `None` for other inodes.
    parent: Option<Ino>,
    cached: CachedInode,
    listing: Listing,
}

/// Kernel model statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Requests answered.
    pub requests: u64,
    /// Requests interrupted by a signal while in flight.
    pub interrupts: u64,
    /// Interrupted requests that ended with EINTR.
    pub aborted: u64,
    /// Requests that were dropped before the mount had read them.
    pub dropped: u64,
    /// Lookups returned in FORGETs.
    pub forgotten: u64,
    /// Calls served from a cache.
    pub cache_hits: u64,
    /// Those among them that were served from a cached listing.
    pub listing_hits: u64,
    /// Replies that were applied after a stall.
    pub stalls: u64,
    /// Invalidations that the client has asked for.
    pub invalidations: u64,
    /// Reloads at which the records of the caches were saved and restored.
    pub reloads: u64,
    /// Pages of several blocks that were written back.
    pub large_write_backs: u64,
    /// Stalls that have lasted for up to seconds.
    pub starvations: u64,
    /// The mount's calls on its own files.
    pub own_calls: u64,
    /// Its listings of the threads, for grace periods.
    pub grace_periods: u64,
}

/// One kernel's state for one mount.
struct State {
    instance: MountInstance,
    history: Rc<RefCell<History>>,
    progress: Progress,
    rng: Rng,
    ids: u64,
    requests: BTreeMap<u64, Request>,
    queue: VecDeque<u64>,
    forgets: VecDeque<(Ino, u64)>,
    interrupts: VecDeque<u64>,
    inodes: BTreeMap<Ino, Inode>,
    names: BTreeMap<(Ino, NameBuf), Ino>,
    cache: KernelCache,
    pages: PageCache,
    behaviour: Behaviour,
    now: Instant,
    /// Names that are being looked up for the first time.
    in_lookup: BTreeSet<(Ino, NameBuf)>,
    /// Held across renames from one directory to another.
    rename: RwSem,
    processes: BTreeMap<Pid, ProcessState>,
    /// The wakeups of the mount's tasks.
    wakeups: u64,
    aborted: bool,
    /// Logical times of the last exchange, and of the last known valid lease.
    exchanged: u64,
    lease_valid_at: u64,
    /// Whether a successful reply proves that the lease is valid.
    replies_prove_lease: bool,
    ticks: u64,
    counts: Rc<RefCell<Counts>>,
}

/// A kernel's side of one mount.
#[derive(Clone)]
pub struct Kernel(Rc<RefCell<State>>);

/// A lock guard.
#[must_use]
struct LockGuard {
    kernel: Kernel,
    /// The locked inode, or `None` for the rename lock.
    ino: Option<Ino>,
    hold: RwMode,
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let mut state = self.kernel.0.borrow_mut();
        state.progress.note();
        match self.ino {
            Some(ino) => state.inode(ino).sema.release(self.hold),
            None => state.rename.release(self.hold),
        }
    }
}

/// A reference that keeps an inode in use.
#[must_use]
pub struct Pin {
    kernel: Kernel,
    ino: Ino,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut state = self.kernel.0.borrow_mut();
        state.inode(self.ino).pins -= 1;
        state.release(self.ino);
    }
}

impl State {
    fn inode(&mut self, ino: Ino) -> &mut Inode {
        self.inodes.entry(ino).or_default()
    }

    /// Counts a reply that incremented the lookup count.
    fn count_lookup(&mut self, attr: &Attr) {
        self.inode(attr.ino).lookups += 1;
    }

    /// Drops a dentry and its descendants.
    fn drop_name(&mut self, dir: Ino, name: &NameBuf) {
        if let Some(ino) = self.names.remove(&(dir, name.clone())) {
            self.drop_children(ino);
            self.release(ino);
            self.release(dir);
        }
    }

    fn drop_children(&mut self, dir: Ino) {
        let below: Vec<NameBuf> =
            self.names.keys().filter(|(at, _)| *at == dir).map(|(_, name)| name.clone()).collect();
        for name in below {
            self.drop_name(dir, &name);
        }
    }

    /// Adds a dentry. For a directory, drops any other dentry of the inode.
    fn add_name(&mut self, dir: Ino, name: &NameBuf, ino: Ino, kind: FileKind) {
        if kind == FileKind::Directory {
            self.names.retain(|_, at| *at != ino);
        }
        self.names.insert((dir, name.clone()), ino);
        if kind == FileKind::Directory
            && let Some(left) = self.inode(ino).parent.replace(dir)
        {
            self.release(left);
        }
    }

    /// Whether the directory has a child dentry, or is the parent of a directory in use.
    fn has_children(&self, dir: Ino) -> bool {
        self.names.keys().any(|(at, _)| *at == dir)
            || self.inodes.values().any(|inode| inode.parent == Some(dir))
    }

    /// Whether the inode is pinned, has a dentry or has children.
    fn is_held(&self, ino: Ino) -> bool {
        let pinned = self.inodes.get(&ino).is_some_and(|inode| inode.pins > 0);
        ino == ROOT
            || pinned
            || self.names.values().any(|named| *named == ino)
            || self.has_children(ino)
    }

    /// Detaches an unused directory from its parent, and repeats that for its ancestors.
    fn release(&mut self, ino: Ino) {
        let mut at = ino;
        while !self.is_held(at)
            && let Some(above) = self.inodes.get_mut(&at).and_then(|inode| inode.parent.take())
        {
            at = above;
        }
    }

    fn is_used(&self, ino: Ino) -> bool {
        let locked = self.inodes.get(&ino).is_some_and(|inode| !inode.sema.is_idle());
        locked || self.is_held(ino)
    }

    /// Whether the directory is `ino`, or lies below it.
    fn is_within(&self, dir: Ino, ino: Ino) -> bool {
        let above = |at: &Ino| self.inodes.get(at).and_then(|inode| inode.parent);
        std::iter::successors(Some(dir), above).any(|at| at == ino)
    }

    /// Checks that a directory found in `dir` may be reparented to it. Models `d_splice_alias`,
    /// which never waits for a lock.
    fn check_move(&self, dir: Ino, ino: Ino) -> Result<(), OpError> {
        if self.is_within(dir, ino) {
            return Err(OpError::Loop);
        }
        let parent = self.inodes.get(&ino).and_then(|inode| inode.parent);
        let left = parent.filter(|parent| *parent != dir).and_then(|left| self.inodes.get(&left));
        match left {
            Some(left) if !self.rename.is_idle() || !left.sema.can_try_read() => {
                Err(OpError::Stale)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Evicts an inode if it is unused, and queues its FORGET.
    fn evict(&mut self, ino: Ino) {
        if self.is_used(ino) {
            return;
        }
        self.cache.evict(ino);
        if let Some(inode) = self.inodes.remove(&ino)
            && inode.lookups > 0
        {
            self.forgets.push_back((ino, inode.lookups));
        }
    }

    /// Reclaims memory: drops random dentries and unused inodes.
    fn shrink(&mut self, chance: Chance) {
        let names: Vec<_> = self.names.keys().cloned().collect();
        for (dir, name) in names {
            // An open file may have been opened by another name. A rename or unlink holds the
            // inode's lock and keeps the dentry.
            let in_use =
                |inode: &Inode| inode.parent.is_some() && inode.pins > 0 || !inode.sema.is_idle();
            let leaf =
                |ino: &Ino| !self.has_children(*ino) && !self.inodes.get(ino).is_some_and(in_use);
            if self.names.get(&(dir, name.clone())).is_some_and(leaf) && self.rng.chance(chance) {
                self.drop_name(dir, &name);
            }
        }
        let inodes: Vec<Ino> = self.inodes.keys().copied().collect();
        for ino in inodes {
            if self.rng.chance(chance) {
                self.evict(ino);
            }
        }
    }

    /// Whether a thread sleeps for a request.
    fn awaits_reply(&self, pid: Pid) -> bool {
        self.requests.values().any(|request| {
            let is_unanswered = matches!(request.stage, Stage::Queued | Stage::InFlight);
            request.pid == Some(pid) && !request.is_readahead && is_unanswered
        })
    }

    /// The processor time of a thread, if it is runnable.
    fn run_time(&self, pid: Pid) -> Option<Duration> {
        let process = self.processes.get(&pid)?;
        let sleeps = process.is_idle || process.is_blocked || process.is_locking;
        (!sleeps && !self.awaits_reply(pid)).then_some(process.run_time)
    }

    /// Gives this time to the threads that compute.
    fn charge_run_time(&mut self, elapsed: Duration) {
        let computing = self.processes.iter().filter(|(_, process)| !process.is_stalled);
        let computing = computing.map(|(pid, _)| *pid).filter(|pid| self.run_time(*pid).is_some());
        for pid in Vec::from_iter(computing) {
            self.processes.entry(pid).and_modify(|process| process.run_time += elapsed);
        }
    }

    /// Called for a reply that the client has made since the last exchange, and so under its lease.
    fn prove_lease(&mut self) {
        if self.replies_prove_lease && !self.aborted {
            self.lease_valid_at = self.exchanged;
            self.history.borrow_mut().lease_valid(self.instance, self.lease_valid_at);
        }
    }

    fn complete(&mut self, id: u64, result: Result<OpOutput, OpError>) {
        self.note_changes(id, &result);
        self.pages.note_reply(&self.requests[&id].call.op, &result);
        let request = self.requests.get_mut(&id).expect("the request exists");
        request.cache_info.written = self.now;
        self.counts.borrow_mut().requests += 1;
        self.counts.borrow_mut().aborted += u64::from(result == Err(OpError::Interrupted));

        // Such an ESTALE says nothing about the inode. It has the walk repeated, which Linux does
        // only once.
        let process = request.pid.and_then(|pid| self.processes.get_mut(&pid));
        let may_repeat = process.is_some_and(|process| {
            std::mem::take(&mut process.awaits_name_drop) && !process.retrying
        });
        let repeats_walk = may_repeat && result == Err(OpError::Stale);
        if let Some(ticket) = request.ticket.take() {
            self.history.borrow_mut().end(ticket, (!repeats_walk).then_some(&result));
        }
        request.stage = Stage::Answered(result);
        self.progress.note();
        if request.pid.is_none() || request.is_readahead {
            let request = self.requests.remove(&id).expect("the request exists");
            if let (true, Stage::Answered(result)) = (request.is_readahead, request.stage) {
                self.end_page_read(&request.call.op, &request.cache_info, result.as_ref().ok());
            }
        }
    }
}

impl Kernel {
    /// A kernel that has just mounted.
    #[must_use]
    pub fn new(
        instance: MountInstance,
        history: Rc<RefCell<History>>,
        counts: Rc<RefCell<Counts>>,
        behaviour: Behaviour,
        rng: Rng,
    ) -> Kernel {
        let lease_valid_at = history.borrow_mut().moment();
        let root = Inode { pins: 1, ..Inode::default() };
        Kernel(Rc::new(RefCell::new(State {
            instance,
            history,
            progress: Progress::default(),
            rng,
            ids: 0,
            requests: BTreeMap::new(),
            queue: VecDeque::new(),
            forgets: VecDeque::new(),
            interrupts: VecDeque::new(),
            inodes: BTreeMap::from([(ROOT, root)]),
            names: BTreeMap::new(),
            cache: KernelCache::default(),
            pages: PageCache::default(),
            behaviour,
            now: Instant(0),
            in_lookup: BTreeSet::new(),
            rename: RwSem::default(),
            processes: BTreeMap::new(),
            wakeups: 0,
            aborted: false,
            exchanged: lease_valid_at,
            lease_valid_at,
            replies_prove_lease: true,
            ticks: 0,
            counts,
        })))
    }

    /// The progress counter of its threads.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.0.borrow().progress.clone()
    }

    /// The mount's identity.
    #[must_use]
    pub fn mount_id(&self) -> MountInstance {
        self.0.borrow().instance
    }

    /// The last logical time at which the mount is known to have had its lease.
    #[must_use]
    pub fn lease_valid_at(&self) -> u64 {
        self.0.borrow().lease_valid_at
    }

    /// Whether no request is pending and all lookups have been forgotten.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let state = self.0.borrow();
        state.requests.is_empty()
            && state.forgets.is_empty()
            && state.inodes.keys().all(|ino| *ino == ROOT)
    }

    /// Sets whether a reply proves that the mount has its lease. It does not if the clock had
    /// stopped.
    pub fn set_replies_prove_lease(&self, sure: bool) {
        self.0.borrow_mut().replies_prove_lease = sure;
    }

    /// Lists requests and busy locks, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let state = self.0.borrow();
        let requests = state.requests.values().map(|at| (&at.call.op, &at.stage));
        let requests: Vec<_> = requests.collect();
        let lookups: u64 = state.inodes.values().map(|inode| inode.lookups).sum();
        let inodes = state.inodes.iter().map(|(ino, inode)| (Some(*ino), &inode.sema));
        let semas = inodes.chain([(None, &state.rename)]);
        let locks: Vec<_> = semas.filter(|(_, sema)| !sema.is_idle()).collect();
        let forgets = state.forgets.len();
        format!("{requests:?}, {lookups} lookups, {forgets} forgets, locks {locks:?}")
    }

    /// Whether a process has this id.
    #[must_use]
    pub fn has_process(&self, pid: Pid) -> bool {
        self.0.borrow().processes.contains_key(&pid)
    }

    /// The time of the last tick.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.borrow().now
    }

    /// Pauses the calling thread.
    pub async fn sleep(&self, duration: Duration) {
        let end = self.now().plus(duration);
        until(|| (self.now() >= end).then_some(())).await;
    }

    fn draw_stall(&self) -> Option<Duration> {
        let State { rng, behaviour, .. } = &mut *self.0.borrow_mut();
        rng.chance(behaviour.stalls).then(|| match rng.below(2) {
            0 => rng.span(MILLI, STALL_MAX),
            _ => rng.span(MICRO, 5 * MILLI),
        })
    }

    /// Sometimes takes the calling thread off the processor.
    async fn preempt(&self, pid: Pid) {
        let Some(stall) = self.draw_stall_of(pid) else { return };
        self.0.borrow().counts.borrow_mut().stalls += 1;

        let end = self.now().plus(stall);
        self.update_process(pid, |process| process.is_stalled = true);
        until(|| (self.now() >= end || self.0.borrow().aborted).then_some(())).await;
        self.update_process(pid, |process| process.is_stalled = false);
    }

    fn draw_stall_of(&self, pid: Pid) -> Option<Duration> {
        let mut planned = None;
        self.update_process(pid, |process| planned = process.next_stall.take());
        if planned.is_some() {
            return planned;
        }

        let stall = self.draw_stall()?;
        let State { rng, behaviour, processes, counts, .. } = &mut *self.0.borrow_mut();
        let may_starve = behaviour.starves != Chance::default() && processes.contains_key(&pid);
        if may_starve && rng.chance(behaviour.starves) {
            counts.borrow_mut().starvations += 1;
            return Some(rng.span(STALL_MAX, STARVATION_MAX));
        }
        Some(stall)
    }

    /// Changes the state of a process, if there is one with this id.
    fn update_process(&self, pid: Pid, update: impl FnOnce(&mut ProcessState)) {
        if let Some(process) = self.0.borrow_mut().processes.get_mut(&pid) {
            update(process);
        }
    }

    /// Reclaims an entry, and an inode if it is unused.
    pub fn reclaim(&self, (dir, name): &(Ino, NameBuf), ino: Ino) {
        let mut state = self.0.borrow_mut();
        let key = (*dir, name.clone());
        let is_locked = state.inodes.get(dir).is_some_and(|dir| !dir.sema.is_idle());
        if !is_locked && state.cache.reclaim(&key) {
            state.drop_name(*dir, name);
        }
        state.evict(ino);
    }

    /// Advances time by one tick.
    pub fn tick(&self, now: Instant) {
        let state = &mut *self.0.borrow_mut();
        state.charge_run_time(now.since(state.now));
        state.now = now;
        state.ticks += 1;
        state.progress.note();
        if state.rng.chance(state.behaviour.reclaim) {
            state.shrink(Chance(200_000));
        }
    }

    /// Drops all unused dentries and inodes, as an unmount does. Those that an invalidation in
    /// progress still uses remain for a later call.
    ///
    /// # Panics
    ///
    /// If dentries remain although nothing uses them: they form a cycle.
    pub fn shrink_all(&self) {
        let mut state = self.0.borrow_mut();
        while !state.names.is_empty() {
            let before = (state.names.len(), state.inodes.len());
            state.shrink(Chance::ALWAYS);
            if before == (state.names.len(), state.inodes.len()) {
                let in_use = |inode: &Inode| inode.pins > 0 || !inode.sema.is_idle();
                assert!(state.inodes.values().any(in_use), "dentry cycle: {:?}", state.names);
                return;
            }
        }
        state.shrink(Chance::ALWAYS);
    }

    /// Aborts the connection: every call fails.
    pub fn abort(&self) {
        let mut guard = self.0.borrow_mut();
        let state = &mut *guard;
        state.aborted = true;
        state.queue.clear();
        state.forgets.clear();
        state.interrupts.clear();
        for request in state.requests.values_mut() {
            match request.stage {
                Stage::Queued | Stage::InFlight => request.stage = Stage::Aborted,
                Stage::Answered(_) | Stage::Aborted => {}
            }
            if let Some(ticket) = request.ticket.take() {
                state.history.borrow_mut().end(ticket, None);
            }
        }
        state.requests.retain(|_, request| request.pid.is_some());
        state.progress.note();
    }

    /// Sends a signal to a process.
    pub fn signal(&self, pid: Pid, signal: Signal) {
        let mut guard = self.0.borrow_mut();
        let state = &mut *guard;
        let Some(process) = state.processes.get_mut(&pid) else { return };
        if process.signal != Some(Signal::Kill) {
            process.signal = Some(signal);
        }
        state.progress.note();
        for (id, request) in &mut state.requests {
            if request.pid != Some(pid) || is_forced(&request.call.op) {
                continue;
            }
            let first = !std::mem::replace(&mut request.interrupted, true);
            match request.stage {
                Stage::InFlight if first => state.interrupts.push_back(*id),
                // A queued request gets its INTERRUPT once the mount has read it.
                Stage::Queued | Stage::InFlight | Stage::Answered(_) | Stage::Aborted => {}
            }
        }
    }

    /// Queues a request, and records it in the history if it belongs to a round.
    fn send(
        &self,
        (pid, user): (Option<Pid>, &User),
        round: Option<u32>,
        op: Op,
        data: Vec<u8>,
    ) -> Option<u64> {
        let mut guard = self.0.borrow_mut();
        let state = &mut *guard;
        if state.aborted {
            return None;
        }
        state.ids += 1;
        let id = state.ids;
        let mut history = state.history.borrow_mut();
        let now = history.time();
        let takes = matches!(
            op,
            Op::Readdir { .. } | Op::Readlink { .. } | Op::Getxattr { .. } | Op::Listxattr { .. }
        );
        let capacity = takes.then_some(REQUEST_BUFFER_BYTES);
        let call = Call { user: user.clone(), now, op, data };
        let ticket =
            round.and_then(|round| history.begin_call(round, state.instance, &call, capacity));
        let stage = Stage::Queued;
        // A pending signal interrupts every request until the system call returns.
        let signal = pid.and_then(|pid| state.processes.get(&pid)).and_then(|at| at.signal);
        let interrupted = signal.is_some() && !is_forced(&call.op);
        let cache_info = state.cache.on_request();
        state.pages.note_request(&call.op);
        let (children, details, is_readahead) = Default::default();
        let request = Request {
            call,
            pid,
            stage,
            interrupted,
            ticket,
            cache_info,
            children,
            details,
            is_readahead,
        };
        state.requests.insert(id, request);
        state.queue.push_back(id);
        Some(id)
    }

    /// Waits for the answer to a request.
    async fn answer(&self, pid: Pid, id: u64) -> Result<OpOutput, Failure> {
        until(|| {
            let mut guard = self.0.borrow_mut();
            let state = &mut *guard;
            let request = state.requests.get_mut(&id)?;
            let killed =
                state.processes.get(&pid).is_some_and(|at| at.signal == Some(Signal::Kill));
            let result = match &request.stage {
                Stage::Answered(result) => result.clone().map_err(Failure::Op),
                Stage::Aborted => Err(Failure::NotConnected),
                Stage::Queued if killed && !is_forced(&request.call.op) => {
                    // The mount never saw the request, so it had no effect.
                    state.counts.borrow_mut().dropped += 1;
                    state.queue.retain(|queued| *queued != id);
                    if let Some(ticket) = request.ticket.take() {
                        let never = Err(OpError::Interrupted);
                        state.history.borrow_mut().end(ticket, Some(&never));
                    }
                    Err(Failure::Interrupted)
                }
                Stage::Queued | Stage::InFlight => return None,
            };
            let request = state.requests.remove(&id)?;
            state.processes.entry(pid).and_modify(|it| it.last_reply = request.cache_info);
            Some(result)
        })
        .await
    }

    async fn lock(&self, ino: Option<Ino>, hold: RwMode) -> LockGuard {
        let ticket = {
            let mut state = self.0.borrow_mut();
            state.ids += 1;
            let ticket = state.ids;
            match ino {
                Some(ino) => state.inode(ino).sema.enqueue(ticket, hold),
                None => state.rename.enqueue(ticket, hold),
            }
            ticket
        };
        until(|| {
            let mut state = self.0.borrow_mut();
            let entered = match ino {
                Some(ino) => state.inode(ino).sema.try_acquire(ticket),
                None => state.rename.try_acquire(ticket),
            };
            if entered {
                state.progress.note();
            }
            entered.then_some(())
        })
        .await;
        LockGuard { kernel: self.clone(), ino, hold }
    }

    /// Takes a reference to an inode, as a descriptor with `O_PATH` does.
    pub fn pin(&self, ino: Ino) -> Pin {
        self.0.borrow_mut().inode(ino).pins += 1;
        Pin { kernel: self.clone(), ino }
    }
}

/// Whether a request ignores signals. The close of a file or a dirty page must not be lost.
fn is_forced(op: &Op) -> bool {
    matches!(
        op,
        Op::Flush { .. }
            | Op::Release { .. }
            | Op::Releasedir { .. }
            | Op::Write { at: WriteAt::Mapped(_), .. }
    )
}
