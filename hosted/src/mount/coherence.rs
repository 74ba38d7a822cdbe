//! Coherence of the kernel's caches with the cluster locks.
//!
//! The kernel answers from its caches without a request, and fills them when a program's thread
//! next runs. Another host can change a file as soon as this one has released the lock. This module
//! decides what each reply lets the kernel cache, and invalidates that before the lock leaves.
//!
//! # The promise
//!
//! * A `read` returns every write that had completed when it began, and never fails with EINTR. It
//!   returns only bytes that the file had, except beside a truncation or an overwrite, as on ext4.
//! * A size that `stat` has reported can be mapped and sent.
//! * A permission check uses every `chmod` that had completed.
//! * A name that another host has changed is not cached again by a late thread.
//!
//! No clock decides any of these. `docs/internals/mount/file-size.md` has the limits that Linux
//! sets.
//!
//! # The parts
//!
//! | part | the kernel caches | the part may |
//! |---|---|---|
//! | `names` | directory entries | expire and drop entries; hold a directory's GETATTR for a lookup |
//! | `attributes` | sizes, modes, owners and ACLs | hold or replace a reply about a file in use; have its pages dropped |
//! | `listings` | the contents of directories | drop a listing; hold a directory's open or GETATTR for that |
//! | `pages` | file data | choose how a descriptor reads; order page reads and writes; drop pages |
//!
//! Names and attributes come in the same replies and have TTLs, so `metadata` records and revokes
//! them together. `kernel` is the only way to the kernel. The module starts no thread and makes
//! no system call otherwise, so the simulator runs it unchanged.
//!
//! # The order
//!
//! ```text
//!   kernel -- request --> begin, enqueue ------------------> Action::Submit ------> client
//!   kernel <-- reply ---- reply: record, limit the TTLs <-- delay <---------------- client
//!   kernel <-- notify --- run(Task): barrier, invalidate <-- Invalidation <-------- client
//!                            '-----------------------------> Action::Invalidated -> client
//! ```
//!
//! A reply waits (`delays`) for names, then for pages, then for attributes. A revoke invalidates
//! pages and names first. Attributes and listings follow when its last user has left.
//!
//! # Invariants
//!
//! * Only the `async` methods block. A notification can wait for a request in flight, so a thread
//!   that reads requests never calls them, and every [`Task`] gets a thread of its own.
//! * No mutex is held across a call into [`Kernel`] that can block, and no part locks another's
//!   mutex while it holds its own.

use crate::fuse::{Buffer, Caching, Details};
use crate::mount::continuity::{CrashState, Record};
use crate::sync::locked;
use attributes::{Attributes, Call, Opened};
use listings::late_drops::LateDrops;
use listings::listers::Listers;
use listings::{Listing, Listings};
use metadata::{Metadata, Subject};
use names::checks::Check;
use outrider_core::client::op::archive::ArchiveOp;
use outrider_core::client::op::clones::CloneOp;
use outrider_core::client::op::{Op, OpError, Reply, ReplyTtl, Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::mutant;
use outrider_hal::Instant;
use pages::{Pages, Replaced, Role};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use work::Work;

mod attributes;
mod delays;
mod inode_bits;
mod kernel;
mod listings;
mod metadata;
mod names;
mod pages;
mod private_views;
mod work;

pub use attributes::Answer;
pub use delays::Delay;
pub(super) use kernel::linux::{Linux, block_on, monotonic_now};
pub use kernel::{Kernel, Observed};
pub use pages::{PagePolicy, PageSize};
pub use work::{Action, Task};

/// A request's effect on the kernel's caches. Kept from [`Coherence::begin`] until the reply.
#[derive(Debug, Default)]
pub struct Tracked {
    thread: u32,
    user: u32,
    subject: Subject,
    role: Role,
    listing: Listing,
    changed_dirs: [Option<Ino>; 2],
    changed_file: Option<Ino>,
    replaced: Option<Replaced>,
    call: Call,
    /// The lookup that is in progress in its place.
    name_check: Option<Box<Check>>,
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
        self.user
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
    attributes: Attributes,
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
            attributes: Attributes::new(page_size),
            listings: Mutex::default(),
            listers: Mutex::default(),
            late_drops: Mutex::default(),
            crash_state: OnceLock::new(),
        }
    }

    /// Records a request, in the order in which the kernel sent them.
    pub fn begin(
        &self,
        now: Instant,
        (id, request): (RequestId, &Request<Buffer>),
        details: Details,
    ) -> Tracked {
        let op = &request.op;
        let thread = request.caller.pid;
        let call = self.attributes.begin(id, request, details);

        let mut subject = self.begin_subject(op, details);
        self.metadata.begin(now, thread, op, &mut subject);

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
            user: request.caller.uid,
            subject,
            role,
            listing,
            changed_dirs: op.changed_dirs(),
            changed_file: changed_file(op),
            replaced: Replaced::by(op),
            call,
            name_check: None,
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
        request: Request<Buffer>,
    ) -> Vec<Action> {
        let mut request = match self.attributes.enqueue(id, request) {
            Ok(request) => request,
            Err(instead) => return instead,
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
                if kernel.writes_back_copies()
                    && let Some(condition) = locked(&self.pages).condition_if_late(&request.op) =>
            {
                request.caller.write_if = condition;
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

    /// Whether a write at this offset may be an append although its descriptor has no `O_APPEND`,
    /// or the reverse. Call it once for each write, before [`begin`](Self::begin).
    pub fn is_doubtful_write(&self, ino: Ino, offset: u64, details: Details) -> bool {
        self.attributes.is_doubtful_write(ino, offset, details)
    }

    /// Whether it is known where the kernel may begin an append to a file that is being written.
    /// Until then all its writes are doubtful.
    pub fn knows_append_offsets(&self, ino: Ino) -> bool {
        self.attributes.knows_append_offsets(ino)
    }

    /// Records that a write of this file has the inode lock, so no append has begun beside it.
    pub fn narrow_append_offsets(&self, ino: Ino) {
        self.attributes.narrow_append_offsets(ino);
    }

    /// Records the size that the kernel has for a file during a write, as far as it can be seen.
    pub fn complete_append_offsets(&self, ino: Ino, size: Option<u64>) {
        self.attributes.complete_append_offsets(ino, size);
    }

    /// Forgets a write that has had no effect, and gets no reply before it begins again.
    #[must_use]
    pub fn retract(&self, id: RequestId, tracked: &Tracked) -> Vec<Action> {
        self.attributes.on_written(&tracked.call);
        let Role::Queued(ino) = tracked.role else { return Vec::new() };
        locked(&self.pages).dequeue(ino, id, None)
    }

    /// Records that the client has started to transfer data for a request, under its lock.
    pub fn begin_transfer(&self, id: RequestId, tracked: &Tracked) {
        if let Role::Queued(ino) = tracked.role {
            locked(&self.pages).begin_transfer(ino, id);
        }
    }

    /// Takes back a request that has not come back from [`enqueue`](Self::enqueue) yet, so that it
    /// can be failed. Returns whether it did. What waits for a sync ends soon by itself.
    pub fn withdraw(&self, id: RequestId, tracked: &Tracked) -> bool {
        self.attributes.abandon(id);
        matches!(tracked.role, Role::Queued(ino) if locked(&self.pages).withdraw(ino, id))
            || locked(&self.late_drops).withdraw(id)
    }

    /// Records whether a request waits for offline data. No invalidation waits for it meanwhile:
    /// the stage may need that.
    pub fn set_paused(&self, id: RequestId, tracked: &Tracked, is_paused: bool) {
        self.attributes.set_paused(&tracked.call, is_paused);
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

    /// Invalidates the attributes of a file that has changed without the kernel's knowledge.
    pub fn invalidate_attributes(&self, kernel: &impl Kernel, ino: Ino) {
        // An error means that the connection has ended.
        let _ = kernel.invalidate_attributes(ino);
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
        // that request.
        if !outcome.ttl.attributes.is_zero() && !locked(&self.late_drops).is_empty() {
            outcome.ttl.attributes = Duration::ZERO;
        }
        private_views::keep_mode_from_kernel(kernel, &outcome);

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
        self.metadata.reply(kernel, (*thread, subject), outcome, |ttl| {
            self.note_attribute_use(kernel, tracked, Outcome { ttl: *ttl, ..outcome });
            write(ttl, caching);
        });

        self.attributes.on_written(&tracked.call);
        if let Some(crash_state) = self.crash_state.get()
            && let Ok(Reply::Opened(handle) | Reply::Created(_, handle)) = outcome.result
        {
            crash_state.end_open(*handle);
        }
        actions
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

    /// Saves the records. No request or task is in progress, and `now` is the kernel's time.
    pub fn save(&self, now: Instant, records: &mut Vec<Record>) {
        // A late drop has a task, and the listers only save requests. The files in use are
        // the open ones.
        let Coherence {
            metadata,
            pages,
            listings,
            attributes: _,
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

        // No record says whether a read-only handle is paged, or whether its readers hold a page.
        if let Record::PageUser { ino, handle, access } = *record {
            let is_paged = !access.writes();
            let opened = Opened { ino, handle, known: None, is_paged, pages_end: Some(0) };
            self.attributes.open(None, opened);
        }
    }

    /// Keeps the inodes with pages or changes in this crash state. Call it once, before any record.
    pub fn set_crash_state(&self, crash_state: &CrashState) {
        locked(&self.pages).set_crash_state(crash_state.clone());
        locked(&self.listings).crash_state = crash_state.clone();
        let _ = self.crash_state.set(crash_state.clone());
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
