//! Coherence of the kernel's caches with the cluster locks.
//!
//! The kernel caches directory entries, attributes, ACLs, listings and pages. This module records
//! what each reply lets it cache, and invalidates that before the covering lock is released. The
//! client requests that with an [`Invalidation`].
//!
//! ```text
//!   kernel -- request --> begin, enqueue ------------------> Action::Submit ------> client
//!   kernel <-- reply ---- reply: record, limit the TTLs <-- delay <---------------- client
//!   kernel <-- notify --- run(Task): barrier, invalidate <-- Invalidation <-------- client
//!                            '-----------------------------> Action::Invalidated -> client
//! ```
//!
//! The module starts no thread and makes no system call of its own: it reaches the kernel through
//! [`Kernel`]. The simulator therefore runs it unchanged against a model of the kernel.
//!
//! `docs/internals/mount/metadata-cache.md` describes entries, attributes and ACLs. Beside it,
//! `page-cache.md`, `file-size.md` and `listings.md` describe the other caches.
//!
//! # Invariants
//!
//! * Only the `async` methods block. A notification can wait for a request in flight, so a thread
//!   that reads requests never calls them, and every task gets a thread of its own.
//! * No mutex is held across a call into [`Kernel`] that can block.

use crate::fuse::{Buffer, Caching, Details, Notified};
use crate::mount::continuity::{CrashState, Record};
use crate::sync::locked;
use late_drops::LateDrops;
use listers::Listers;
use listings::{Listing, Listings};
use lost_pages::Replaced;
use metadata::{Metadata, Subject};
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::clones::CloneOp;
use outrider_core::client::op::{
    Handle, Op, OpError, OpenAccess, Reply, ReplyTtl, Request, RequestId,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::snapshots::{InoKind, Snapshot};
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use pages::{InvalidationId, Pages, Role};
use records::EntryKey;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use turns::{Turn, Turns};

mod barrier;
mod byte_ranges;
mod delays;
pub(super) mod failed_writes;
mod late_drops;
mod linux;
mod listers;
mod listings;
mod lost_pages;
mod metadata;
mod pages;
mod policy;
mod records;
mod rereads;
mod resizes;
mod turns;

pub use byte_ranges::PageSize;
pub use delays::Delay;
pub(super) use linux::{Linux, block_on};
pub use policy::PagePolicy;

/// How long a page invalidation gets before a second attempt starts. Pages are requested in bursts,
/// and each blocked attempt keeps a thread.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// A write-back can be held up by a truncation, which is held up by earlier write-backs.
const WRITE_BACK_ROUNDS: u32 = 3;
/// A late write-back that has waited this long for its lock may be part of a deadlock.
const LATE_WRITE_BACK: Duration = Duration::from_secs(1);
/// How long a lock waits for listings to be dropped. A thread keeps a page of one locked while it
/// copies entries to its buffer, and a fault there can wait for the lock. After that, the
/// [readers of the listing wait](late_drops) instead.
const LISTINGS_TIMEOUT: Duration = Duration::from_secs(1);
/// The first pause between two checks of whether a listing has been dropped.
const LISTINGS_POLL: Duration = Duration::from_micros(50);

/// The kernel's side of a mount: notifications, evidence about threads, and time.
///
/// The `async` methods can block. Linux implements them as blocking calls, and the simulator
/// suspends them.
#[expect(async_fn_in_trait, reason = "each future stays on the thread that made it")]
pub trait Kernel {
    /// The clock by which the kernel's TTLs expire.
    fn now(&self) -> Instant;

    /// Pauses the calling task.
    async fn sleep(&self, duration: Duration);

    /// Whether an entry can be expired without unmounting what is mounted on it (Linux 6.2).
    fn can_expire_entries(&self) -> bool;

    /// Expires a directory entry. Waits for the directory's inode lock.
    async fn expire_entry(&self, dir: Ino, name: &[u8]) -> io::Result<Notified>;

    /// Invalidates an inode's attributes and ACLs. The kernel then discards the replies to GETATTR,
    /// LOOKUP and ACL requests that it has already sent for the inode.
    fn invalidate_attributes(&self, ino: Ino) -> io::Result<Notified>;

    /// Invalidates an inode's attributes and ACLs, and drops the pages of a byte range. Waits for
    /// locked pages, and writes back dirty ones.
    async fn invalidate_pages(&self, ino: Ino, bytes: Range<u64>) -> io::Result<Notified>;

    /// Has the kernel write a file's dirty pages back in large requests, if it can. An invalidation
    /// would send each page by itself.
    async fn write_back(&self, ino: Ino);

    /// Whether the mount has the privileges to reach its own files.
    fn may_stat_own_files(&self) -> bool;

    /// The size that the kernel has cached for a file, if the mount can reach its own files.
    async fn cached_size(&self, ino: Ino) -> Option<u64>;

    /// Makes the kernel send a GETATTR for a file, from another thread, if the mount can reach its
    /// own files.
    fn ask_for_attributes(&self, ino: Ino);

    /// Whether a page can be dropped while a copy of it is still being written back (before Linux
    /// 6.16).
    fn writes_back_copies(&self) -> bool;

    /// Waits until the mount has received the requests that the kernel has queued so far.
    async fn drain_requests(&self);

    /// Observes a thread, and returns only what can be proven about it.
    async fn observe(&self, thread: u32) -> Observed;

    /// The number of read calls from which a thread has returned, if that can be learned.
    async fn completed_reads(&self, thread: u32) -> Option<u64>;
}

/// The observed activity of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observed {
    /// It has exited, or is in no call that can receive entries or attributes.
    LeftCall,
    /// It sleeps interruptibly, and has run since any earlier wake-up.
    Asleep,
    /// It sleeps otherwise, such as for a locked page, and has run since any earlier wake-up.
    Blocked,
    /// Nothing is proven.
    Unknown,
}

/// A step for the owner to take.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are requests, and are passed on at once")]
pub enum Action {
    /// Submit this request to the client.
    Submit(RequestId, Request<Buffer>),
    /// Fail this request, which the client has not seen.
    Fail(RequestId, OpError),
    /// [Run](Coherence::run) this task on a thread that may block.
    Run(Task),
    /// Report to the client that the reply barrier of this invalidation has passed.
    RepliesApplied(Invalidation),
    /// Report to the client that this invalidation is complete.
    Invalidated(Invalidation),
    /// Report that [`Coherence::invalidate_all`] is complete.
    AllInvalidated,
    /// Report that [`Coherence::drop_snapshot_pages`] with this number is complete.
    SnapshotPagesDropped(u64),
}

/// Work that can block in the kernel.
#[derive(Debug)]
pub struct Task(Work);

#[derive(Debug)]
enum Work {
    InvalidateMetadata(Invalidation),
    InvalidateAllAttributes,
    InvalidateAll,
    ExpireEntry(EntryKey),
    /// Drops the cached listing of a directory, and then sets the flag.
    DropListing(Ino, Arc<AtomicBool>),
    /// Drops the cached listing of a directory, and then submits this open of it.
    DropListingAndOpen(Ino, RequestId, Box<Request<Buffer>>),
    InvalidatePages(InvalidationId),
    /// Another attempt, unless the current one finishes within [`RETRY_DELAY`].
    RetryPages(InvalidationId),
    WatchLateWriteBack(RequestId, Ino),
    /// Submits a GETATTR that announces a read, when that may begin.
    AdmitReader(RequestId),
}

impl From<Work> for Action {
    fn from(work: Work) -> Action {
        Action::Run(Task(work))
    }
}

/// A request's effect on the kernel's caches. Kept from [`Coherence::begin`] until the reply.
#[derive(Debug, Default)]
pub struct Tracked {
    thread: u32,
    subject: Subject,
    role: Role,
    listing: Listing,
    changed_dirs: [Option<Ino>; 2],
    changed_file: Option<Ino>,
    resize: Option<resizes::Step>,
    replaced: Option<Replaced>,
    turn: Turn,
    is_direct: bool,
    is_paged_read: bool,
    /// The time of day at its arrival.
    time: Time,
}

impl Tracked {
    /// The file whose mapped pages the request writes back.
    pub(super) fn mapped_file(&self) -> Option<Ino> {
        let writes_back = matches!(self.replaced, Some(Replaced::WrittenBack { .. }));
        if writes_back { self.changed_file } else { None }
    }

    /// Whether it reads pages for a descriptor that reads through the page cache.
    pub(super) fn is_paged_read(&self) -> bool {
        self.is_paged_read
    }

    /// Whether its reply is a listing with attributes.
    #[must_use]
    pub fn lists_attributes(&self) -> bool {
        matches!(self.subject, Subject::Listing(_))
    }

    /// The user of the calling thread.
    pub(super) fn user(&self) -> u32 {
        self.turn.user()
    }

    /// Whether it is a page read that fails only to make the kernel repeat it.
    pub(super) fn is_refused(&self) -> bool {
        self.turn.is_refused()
    }
}

/// The result of a request, as the client gave it.
#[derive(Debug, Clone, Copy)]
pub struct Outcome<'a> {
    /// The reply or error.
    pub result: &'a Result<Reply, OpError>,
    /// The entries, if it is a directory listing.
    pub listing: &'a [u8],
    /// The longest TTLs that the locks allow.
    pub ttl: ReplyTtl,
}

/// The record of one kernel's caches.
#[derive(Debug)]
pub struct Coherence {
    metadata: Metadata,
    pages: Mutex<Pages>,
    turns: Turns,
    listings: Mutex<Listings>,
    listers: Mutex<Listers>,
    late_drops: Mutex<LateDrops>,
    crash_state: OnceLock<CrashState>,
}

impl Coherence {
    /// The record of a kernel with pages of this size, which has cached nothing.
    #[must_use]
    pub fn new(page_size: PageSize) -> Coherence {
        Coherence {
            metadata: Metadata::default(),
            pages: Mutex::new(Pages::new(page_size)),
            turns: Turns::new(page_size),
            listings: Mutex::default(),
            listers: Mutex::default(),
            late_drops: Mutex::default(),
            crash_state: OnceLock::new(),
        }
    }

    /// Records a request, in the order in which the kernel sent them.
    pub fn begin(&self, id: RequestId, request: &Request<Buffer>, details: Details) -> Tracked {
        let op = &request.op;
        let thread = request.caller.pid;
        let turn = self.turns.begin(id, request, details);

        let mut subject = self.begin_subject(op, details);
        let resize = self.metadata.begin(thread, op, &mut subject);

        let role = Role::of(op);
        match role {
            Role::WritesBack(ino) => locked(&self.pages).begin_write_back(id, ino),
            Role::Opens(Some(ino), _) => locked(&self.pages).begin_open(ino),
            Role::None
            | Role::Opens(None, _)
            | Role::Queued(_)
            | Role::Flushes(..)
            | Role::Releases(_) => {}
        }

        let listing = match *op {
            Op::Opendir { ino } => Listing::Opens(ino),
            Op::Lookup { dir, .. } => Listing::LooksUp(dir),
            Op::Getattr { .. } => Listing::Stats,
            _ if Listings::concerns(op) => locked(&self.listings).begin(op),
            _ => Listing::None,
        };

        let is_paged_read = matches!(*op,
            Op::ReadPages { ino, handle, .. } if locked(&self.pages).is_paged(ino, handle));
        Tracked {
            thread,
            subject,
            role,
            listing,
            changed_dirs: op.changed_dirs(),
            changed_file: changed_file(op),
            resize,
            replaced: Replaced::by(op),
            turn,
            is_direct: details.is_direct,
            is_paged_read,
            time: request.now,
        }
    }

    /// Records a close or a write of an open file. Returns the subject of any request.
    fn begin_subject(&self, op: &Op, details: Details) -> Subject {
        match *op {
            Op::Release { ino, handle } => {
                let mut pages = locked(&self.pages);
                // The last close forgets the file, so this is read first.
                let is_written = pages.is_written(ino);
                match pages.close(ino, handle) {
                    Some(access) if access.writes() => Subject::WriterClosed { ino, is_written },
                    Some(_) | None => Subject::None,
                }
            }
            Op::Write { ino, .. } | Op::Fallocate { ino, .. } | Op::Clone(CloneOp { ino, .. }) => {
                locked(&self.pages).note_write(ino);
                Subject::None
            }
            _ if details.is_ioctl => Subject::None,
            _ => Subject::of(op),
        }
    }

    /// Takes a request after [`begin`](Self::begin). It comes back as [`Action::Submit`], now or
    /// when no cached page or listing conflicts with it any more, or else as [`Action::Fail`].
    pub fn enqueue(
        &self,
        kernel: &impl Kernel,
        id: RequestId,
        mut request: Request<Buffer>,
    ) -> Vec<Action> {
        request = match self.turns.enqueue(|| kernel.now(), id, request) {
            Ok(request) => request,
            Err(action) => return vec![*action],
        };

        if let Op::Readdir { ino, handle, from, omit, rewound, .. } = &mut request.op {
            *rewound = locked(&self.listings).may_have_rewound(*ino, *handle);
            *omit = locked(&self.listers).begin(kernel.now(), request.caller.pid, *ino, *from);
        }
        if let Op::Opendir { ino } = request.op
            && locked(&self.listings).begin_drop(kernel.now(), ino, id)
        {
            return vec![Work::DropListingAndOpen(ino, id, Box::new(request)).into()];
        }

        if let Op::Getattr { ino } = request.op {
            let passed = locked(&self.late_drops).hold(ino, id, request);
            return match passed {
                Some(request) => vec![Action::Submit(id, request)],
                None => Vec::new(),
            };
        }

        match Role::of(&request.op) {
            Role::Queued(ino) => locked(&self.pages).enqueue(ino, id, request),
            Role::WritesBack(ino)
                if kernel.writes_back_copies() && locked(&self.pages).is_late(&request.op) =>
            {
                vec![Work::WatchLateWriteBack(id, ino).into(), Action::Submit(id, request)]
            }
            Role::None
            | Role::Opens(..)
            | Role::Flushes(..)
            | Role::Releases(_)
            | Role::WritesBack(_) => {
                vec![Action::Submit(id, request)]
            }
        }
    }

    /// Records that the client has started to transfer data for a request, under its lock.
    pub fn begin_transfer(&self, id: RequestId, tracked: &Tracked) {
        if let Role::Queued(ino) = tracked.role {
            locked(&self.pages).begin_transfer(ino, id);
        }
    }

    /// Takes back a request that has not come back from [`enqueue`](Self::enqueue) yet, so that it
    /// can be failed. Returns whether it did.
    pub fn withdraw(&self, id: RequestId, tracked: &Tracked) -> bool {
        matches!(tracked.role, Role::Queued(ino) if locked(&self.pages).withdraw(ino, id))
            || locked(&self.late_drops).withdraw(id)
            || self.turns.withdraw(id)
    }

    /// Records whether a request waits for offline data. No invalidation waits for it meanwhile:
    /// the stage may need that.
    pub fn set_paused(&self, id: RequestId, tracked: &Tracked, is_paused: bool) {
        if is_paused {
            self.turns.pause(&tracked.turn);
        }
        match tracked.role {
            Role::WritesBack(_) if is_paused => locked(&self.pages).end_write_back(id, true),
            Role::WritesBack(ino) => locked(&self.pages).begin_write_back(id, ino),
            Role::None
            | Role::Opens(..)
            | Role::Flushes(..)
            | Role::Releases(_)
            | Role::Queued(_) => {}
        }
    }

    /// Whether a request must fail, because it would replace lost stores with older data.
    pub fn reads_lost_page(&self, op: &Op) -> bool {
        let Op::ReadPages { ino, at, len, .. } = *op else { return false };
        locked(&self.pages).is_lost(ino, at, len)
    }

    /// Whether a request must report lost stores, although the client has carried it out.
    pub fn closes_with_lost_stores(&self, tracked: &Tracked) -> bool {
        let Role::Flushes(ino, handle) = tracked.role else { return false };
        locked(&self.pages).may_have_lost_stores(ino, handle)
    }

    /// Whether the kernel may have pages of a file.
    pub fn has_pages(&self, ino: Ino) -> bool {
        locked(&self.pages).has(ino)
    }

    /// The files whose pages the kernel keeps reading, with the repeated bytes, the most first.
    pub fn reread_files(&self, kernel: &impl Kernel) -> Vec<(Ino, u64)> {
        locked(&self.pages).rereads.report(kernel.now())
    }

    /// Writes back and drops a file's pages, except those that are yet to be read. Can block.
    pub async fn drop_pages(&self, kernel: &impl Kernel, ino: Ino) {
        let ranges = locked(&self.pages).readable(ino);
        for range in ranges {
            let notification = kernel.invalidate_pages(ino, range);
            // An error means that the connection has ended.
            let _ = self.turns.notify(kernel, ino, false, notification).await;
        }

        if kernel.writes_back_copies() {
            self.await_write_backs(kernel, ino).await;
        }
    }

    /// Invalidates the attributes of a file that has changed without the kernel's knowledge.
    pub fn invalidate_attributes(&self, kernel: &impl Kernel, ino: Ino) {
        self.turns.invalidate_attributes(kernel, ino);
    }

    /// Records a reply after its [delay](Self::delay), and has `write` send it, with the TTLs that
    /// it may carry and, for an open, the file's use of the page cache.
    pub fn reply(
        &self,
        kernel: &impl Kernel,
        policy: PagePolicy,
        (id, tracked): (RequestId, &Tracked),
        mut outcome: Outcome<'_>,
        write: impl FnOnce(&ReplyTtl, Option<Caching>),
    ) -> Vec<Action> {
        // Without a TTL the kernel sends a GETATTR before it uses cached pages. Late drops hold
        // that request, and turns learn of a reader from it.
        if !outcome.ttl.attributes.is_zero() && !locked(&self.late_drops).is_empty() {
            outcome.ttl.attributes = Duration::ZERO;
        }
        if tracked.turn.forbids_ttl() {
            outcome.ttl.attributes = Duration::ZERO;
        }
        // The client knows only of its own waits, and not of those for a turn.
        if tracked.turn.may_be_discarded() {
            outcome.ttl.is_prompt = false;
        }

        let mut actions = Vec::new();
        let mut caching = self.record_pages(kernel, policy, (id, tracked), outcome, &mut actions);
        // Only then does the kernel check a directory's attributes before it lists cached pages, so
        // that it stops when the mount does.
        if policy.most == Caching::ReadThrough {
            caching = caching.or(self.record_listing(kernel, tracked, outcome, &mut actions));
        }
        if let Subject::WriterClosed { ino, .. } = tracked.subject {
            actions.extend(locked(&self.pages).drop_unwritten(ino));
        }

        if let Some(crash_state) = self.crash_state.get()
            && outcome.result.is_ok()
        {
            let changed = tracked.changed_dirs.into_iter().chain([tracked.changed_file]);
            for ino in changed.flatten() {
                crash_state.note_change(ino);
            }
        }

        if *outcome.result == Err(OpError::Stale) {
            // The retried call then sends a GETATTR before it locks the directory again, and the
            // client can hold that request until the invalidation is over. An error means that the
            // connection has ended.
            for dir in tracked.changed_dirs.iter().flatten() {
                let _ = kernel.invalidate_attributes(*dir);
            }
        }

        let Tracked { thread, subject, .. } = tracked;
        self.metadata.reply(kernel, &self.turns, (*thread, subject), outcome, |ttl| {
            self.note_attribute_use(kernel, tracked, Outcome { ttl: *ttl, ..outcome });
            write(ttl, caching);
        });

        self.turns.on_written(|| kernel.now(), &tracked.turn);
        if let Some(step) = tracked.resize {
            self.metadata.end_step(kernel.now(), step);
        }
        if let Some(crash_state) = self.crash_state.get()
            && let Ok(Reply::Opened(handle) | Reply::Created(_, handle)) = outcome.result
        {
            crash_state.end_open(*handle);
        }
        actions
    }

    /// Records a reply's effect on cached pages, and adds what follows from it to `actions`.
    /// Returns the use of the page cache, if the reply opens a file.
    fn record_pages(
        &self,
        kernel: &impl Kernel,
        policy: PagePolicy,
        (id, tracked): (RequestId, &Tracked),
        outcome: Outcome<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Caching> {
        if let Some(ino) = tracked.changed_file
            && let Some(replaced) = tracked.replaced.clone()
        {
            locked(&self.pages).note_replaced(ino, replaced, outcome.result);
        }

        let mut caching = None;
        match (tracked.role, outcome.result) {
            (Role::Opens(Some(ino), access), Ok(Reply::Opened(handle))) => {
                caching = Some(self.open(policy, tracked, (ino, *handle), access, &outcome.ttl));
            }
            (Role::Opens(_, access), Ok(Reply::Created(attr, handle))) => {
                let file = (attr.ino, *handle);
                caching = Some(self.open(policy, tracked, file, access, &outcome.ttl));
            }
            (Role::Queued(ino), Ok(Reply::Count(bytes))) => {
                let mut pages = locked(&self.pages);
                pages.count_read(|| kernel.now(), ino, id, *bytes);
                actions.extend(pages.dequeue(ino, id, Some(*bytes)));
            }
            (Role::Queued(ino), _) => actions.extend(locked(&self.pages).dequeue(ino, id, None)),
            (Role::WritesBack(_), result) => locked(&self.pages).end_write_back(id, result.is_ok()),
            (Role::None | Role::Opens(..) | Role::Flushes(..) | Role::Releases(_), _) => {}
        }

        // The new handle is recorded by now, so the file never counts as closed in between.
        if let Role::Opens(Some(ino), _) = tracked.role {
            locked(&self.pages).end_open(ino);
        }
        caching
    }

    /// Records a new handle. Returns its use of the page cache.
    fn open(
        &self,
        policy: PagePolicy,
        tracked: &Tracked,
        (ino, handle): (Ino, Handle),
        access: OpenAccess,
        ttl: &ReplyTtl,
    ) -> Caching {
        let most = policy.most_for(tracked, (ino, access), ttl);
        let mut pages = locked(&self.pages);
        let caching = pages.open((ino, handle), access, most);

        // The size of a file in a snapshot never changes.
        if caching == Caching::ReadThrough && InoKind::of(ino) != InoKind::InView {
            self.turns.open((ino, handle), ttl.file_state, ttl.is_prompt, pages.has(ino));
        }
        caching
    }

    /// Records what a reply shows about the use of attributes in listings.
    fn note_attribute_use(&self, kernel: &impl Kernel, tracked: &Tracked, outcome: Outcome<'_>) {
        match (&tracked.subject, outcome.result) {
            (Subject::Listing(_), Ok(_)) => {
                locked(&self.listers).list(tracked.thread, outcome.listing, &outcome.ttl);
            }
            (Subject::Lookup((dir, _)), Ok(Reply::Entry(attr))) => {
                locked(&self.listers).look_up(kernel.now(), tracked.thread, Some(*dir), attr.kind);
            }
            (Subject::Getattr(_), Ok(Reply::Attr(attr))) => {
                locked(&self.listers).look_up(kernel.now(), tracked.thread, None, attr.kind);
            }
            _ => {}
        }
    }

    /// Records a reply's effect on cached listings. Returns its use of the page cache.
    fn record_listing(
        &self,
        kernel: &impl Kernel,
        tracked: &Tracked,
        Outcome { result, listing, ttl }: Outcome<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Caching> {
        let listings = || locked(&self.listings);

        // The kernel notices these changes, but not a new `..` in a directory that has moved.
        for dir in tracked.changed_dirs.into_iter().flatten() {
            listings().change(dir);
        }
        if tracked.changed_dirs[0] != tracked.changed_dirs[1] {
            for moved in ttl.renamed.into_iter().flatten() {
                if listings().change(moved) {
                    actions.push(drop_listing(moved));
                }
            }
        }

        match (tracked.listing, result) {
            (Listing::Opens(dir), Ok(Reply::Opened(handle))) => {
                Some(listings().open(kernel.now(), tracked.thread, dir, *handle))
            }
            (Listing::Lists { dir, handle, from }, Ok(Reply::Bytes)) => {
                let now = kernel.now();
                let is_cached = listings().list(now, (dir, handle, from), listing, ttl.attributes);
                if is_cached { None } else { Some(Caching::Bypass) }
            }
            (Listing::Stats, Ok(_)) => {
                if let Some(dir) = listings().stat(tracked.thread) {
                    actions.push(drop_listing(dir));
                }
                None
            }
            (Listing::LooksUp(dir), Ok(Reply::Entry(_))) => {
                if listings().look_up(dir) {
                    actions.push(drop_listing(dir));
                }
                None
            }
            _ => None,
        }
    }

    /// Takes the client's request to invalidate what is cached under a lock.
    pub fn start_invalidation(&self, invalidation: Invalidation) -> Vec<Action> {
        let Some(kept) = invalidation.pages else {
            if self.metadata.admit(invalidation) {
                return vec![Work::InvalidateMetadata(invalidation).into()];
            }
            // It starts when the one in progress has finished.
            return Vec::new();
        };

        let mut pages = locked(&self.pages);
        let mut actions = vec![pages.start_invalidation(invalidation, kept)];
        actions.extend(pages.limit_uncovered());
        actions
    }

    /// Invalidates what it can when the lease has expired. Pages that may be dirty stay, unless the
    /// loss `is_permanent`.
    pub fn lose_lease(&self, is_permanent: bool) -> Vec<Action> {
        self.turns.lose_locks();
        let mut actions = Vec::new();
        actions.extend(locked(&self.pages).lose_lease(is_permanent));

        // No lock waits for these drops, so they are late from the start.
        let dirs = locked(&self.listings).outdate(..);
        for dir in dirs {
            let is_done = Arc::default();
            locked(&self.late_drops).add(dir, &is_done);
            actions.push(Work::DropListing(dir, is_done).into());
        }

        actions.push(Work::InvalidateAllAttributes.into());
        actions
    }

    /// Drops the pages that cannot be dirty, because an evicted client's late write may have
    /// changed their blocks.
    pub fn drop_clean_pages(&self) -> Option<Action> {
        locked(&self.pages).drop_clean()
    }

    /// Drops the pages of all snapshots but the `kept` ones. The client already fails their reads.
    /// Ends with [`Action::SnapshotPagesDropped`].
    pub fn drop_snapshot_pages(&self, kept: &[Snapshot], number: u64) -> Action {
        locked(&self.pages).drop_snapshots(kept, Action::SnapshotPagesDropped(number))
    }

    /// Invalidates everything, because another client will replace the one that it was cached
    /// under. Ends with [`Action::AllInvalidated`]. The `held` requests get no reply until then,
    /// and all of that client's replies have an invalidation count below `number`.
    ///
    /// Entries are left to expire: a held request can have their directory locked.
    pub fn invalidate_all(&self, held: &[RequestId], number: u64) -> Action {
        self.metadata.outdate_replies(number);
        locked(&self.pages).forget_client(held);
        Work::InvalidateAll.into()
    }

    /// Starts to drop the pages that no lock covers. They cannot be saved.
    pub fn drop_uncovered_pages(&self) -> Option<Action> {
        locked(&self.pages).drop_uncovered()
    }

    /// Whether any pages are left for [`drop_uncovered_pages`](Self::drop_uncovered_pages).
    pub fn has_uncovered_pages(&self) -> bool {
        mutant!(ReloadKeepsUncoveredPages => return false);
        locked(&self.pages).has_uncovered()
    }

    /// Whether a thread may still change the size of a paged file, or hold a page that was dropped.
    /// That cannot be saved either, but ends within a second if no request is served.
    pub fn awaits_threads(&self, now: Instant) -> bool {
        self.turns.awaits_threads(now)
    }

    /// Saves the records. No request or task is in progress, and `now` is the kernel's time.
    pub fn save(&self, now: Instant, records: &mut Vec<Record>) {
        // A late drop has a task, and the listers only save requests. The turns follow from the
        // open files.
        let Coherence {
            metadata,
            pages,
            listings,
            turns: _,
            listers: _,
            late_drops: _,
            crash_state: _,
        } = self;
        metadata.save(now, records);
        locked(pages).save(records);
        locked(listings).save(records);
    }

    /// Restores a record, if it is of a kind that [`save`](Self::save) writes.
    pub fn restore(&self, record: &Record) {
        self.metadata.restore(record);
        locked(&self.pages).restore(record);
        locked(&self.listings).restore(record);

        // No record says whether a read-only handle is paged, so each may be.
        if let Record::PageUser { ino, handle, access } = *record
            && !access.writes()
            && InoKind::of(ino) != InoKind::InView
        {
            self.turns.open((ino, handle), None, false, self.has_pages(ino));
        }
    }

    /// Keeps the inodes with pages or changes in this crash state. Call it once, before any record.
    pub fn set_crash_state(&self, crash_state: &CrashState) {
        locked(&self.pages).set_crash_state(crash_state.clone());
        locked(&self.listings).crash_state = crash_state.clone();
        let _ = self.crash_state.set(crash_state.clone());
    }

    /// Runs a task to its end, and passes what follows from it to `perform`.
    pub async fn run(&self, kernel: &impl Kernel, task: Task, perform: impl Fn(Action)) {
        match task.0 {
            Work::InvalidateMetadata(invalidation) => {
                self.invalidate_metadata(kernel, invalidation, &perform).await;
            }
            Work::DropListing(dir, is_done) => {
                // An error means that the connection has ended.
                let _ = kernel.invalidate_pages(dir, 0..u64::MAX).await;
                is_done.store(true, Ordering::SeqCst);

                let held = locked(&self.late_drops).end();
                for (id, request) in held {
                    perform(Action::Submit(id, request));
                }
            }
            Work::DropListingAndOpen(dir, id, request) => {
                // An error means that the connection has ended.
                let _ = kernel.invalidate_pages(dir, 0..u64::MAX).await;
                locked(&self.listings).end_drop(dir, id);
                perform(Action::Submit(id, *request));
            }
            Work::InvalidateAllAttributes => self.metadata.invalidate_all(kernel, &self.turns),
            Work::InvalidateAll => {
                self.metadata.await_expiry(kernel).await;
                self.metadata.invalidate_all(kernel, &self.turns);
                let dirs = locked(&self.listings).outdate(..);
                self.drop_listings(kernel, dirs, &perform).await;
                let next = locked(&self.pages).invalidate_all();
                perform(next);
            }
            // This only provokes a request. If it fails, the barrier waits for the TTL.
            Work::ExpireEntry((dir, name)) => drop(kernel.expire_entry(dir, &name).await),
            Work::InvalidatePages(id) => self.invalidate_pages(kernel, id, &perform).await,
            Work::RetryPages(id) => {
                kernel.sleep(RETRY_DELAY).await;
                self.invalidate_pages(kernel, id, &perform).await;
            }
            Work::AdmitReader(id) => {
                if let Some(request) = self.turns.admit_reader(kernel, id).await {
                    perform(Action::Submit(id, request));
                }
            }
            Work::WatchLateWriteBack(id, ino) => {
                self.watch_late_write_back(kernel, id, ino, &perform).await;
            }
        }
    }

    /// Invalidates entries, attributes and ACLs. The last invalidation of a revoke also covers
    /// listings, after the reply barrier: dropping one makes the kernel discard attributes.
    async fn invalidate_metadata(
        &self,
        kernel: &impl Kernel,
        invalidation: Invalidation,
        perform: &impl Fn(Action),
    ) {
        let dirs = if invalidation.includes_entries {
            Vec::new()
        } else {
            locked(&self.listings).release(&invalidation.name)
        };
        self.metadata.invalidate(kernel, invalidation, &self.turns, perform).await;
        self.drop_listings(kernel, dirs, perform).await;

        let next = self.metadata.finish(&invalidation);
        perform(Action::Invalidated(invalidation));
        if let Some(next) = next {
            perform(Work::InvalidateMetadata(next).into());
        }
    }

    /// Drops cached listings on other threads, and waits for that up to [`LISTINGS_TIMEOUT`].
    async fn drop_listings(&self, kernel: &impl Kernel, dirs: Vec<Ino>, perform: &impl Fn(Action)) {
        for dir in dirs {
            let is_done = Arc::default();
            let deadline = kernel.now().plus(LISTINGS_TIMEOUT);
            perform(Work::DropListing(dir, Arc::clone(&is_done)).into());

            let mut pause = LISTINGS_POLL;
            while !is_done.load(Ordering::SeqCst) && kernel.now() < deadline {
                kernel.sleep(pause).await;
                pause = RETRY_DELAY.min(2 * pause);
            }
            locked(&self.late_drops).add(dir, &is_done);
        }
    }

    /// Makes an attempt at each file that an invalidation has left, until another overtakes it.
    async fn invalidate_pages(
        &self,
        kernel: &impl Kernel,
        id: InvalidationId,
        perform: &impl Fn(Action),
    ) {
        loop {
            let Some(attempt) = locked(&self.pages).attempt(id) else { return };
            let ino = attempt.ino;
            let is_for_lock = attempt.is_for_lock;
            if attempt.may_be_dirty {
                kernel.write_back(ino).await;
            }

            let page_drop = if attempt.is_complete { self.turns.begin_drop(ino) } else { None };
            for range in attempt.ranges {
                let notification = kernel.invalidate_pages(ino, range);
                // An error means that the connection has ended, and nothing more can be done.
                let _ = self.turns.notify(kernel, ino, is_for_lock, notification).await;
                if !locked(&self.pages).is_at(id, ino) {
                    return;
                }
            }
            if let Some(begun) = page_drop {
                self.turns.end_drop(kernel.now(), ino, begun);
            }

            if attempt.may_be_dirty && kernel.writes_back_copies() {
                self.await_write_backs(kernel, ino).await;
            }

            let next = locked(&self.pages).finish_attempt(id, ino);
            match next {
                // This task goes on with the next file itself.
                Some(Action::Run(_)) => {}
                Some(action) => return perform(action),
                None => return,
            }
        }
    }

    /// Waits for the write-backs that the kernel started before it dropped a file's pages. One that
    /// it still holds back is missed, which is why the mount warns about such kernels.
    async fn await_write_backs(&self, kernel: &impl Kernel, ino: Ino) {
        for _ in 0..WRITE_BACK_ROUNDS {
            kernel.drain_requests().await;
            let in_flight = locked(&self.pages).write_backs(ino);
            for id in in_flight {
                while locked(&self.pages).is_writing_back(id) {
                    kernel.sleep(RETRY_DELAY).await;
                }
                // Gives the kernel time to send what it held back for this request.
                kernel.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Breaks the deadlock around a write-back that arrives after its lock was released. A reader
    /// locks the page and waits for the write-back, the write-back waits for the cluster lock, and
    /// that can wait for the page to be dropped.
    async fn watch_late_write_back(
        &self,
        kernel: &impl Kernel,
        id: RequestId,
        ino: Ino,
        perform: &impl Fn(Action),
    ) {
        loop {
            kernel.sleep(LATE_WRITE_BACK).await;
            if !locked(&self.pages).is_writing_back(id) {
                return;
            }

            let actions = locked(&self.pages).skip_file(ino);
            for action in actions {
                perform(action);
            }
        }
    }
}

/// The file whose data or attributes an operation changes.
fn changed_file(op: &Op) -> Option<Ino> {
    match *op {
        Op::Open { ino, how } if how.truncate => Some(ino),
        Op::Write { ino, .. }
        | Op::Setattr { ino, .. }
        | Op::Fallocate { ino, .. }
        | Op::Clone(CloneOp { ino, .. })
        | Op::Setxattr { ino, .. }
        | Op::Archive(ArchiveOp::Move { ino, .. } | ArchiveOp::Restore { ino, .. })
        | Op::Removexattr { ino, .. } => Some(ino),
        _ => None,
    }
}

/// A drop of a directory's cached listing that no lock waits for.
fn drop_listing(dir: Ino) -> Action {
    Work::DropListing(dir, Arc::default()).into()
}
