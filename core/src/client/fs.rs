//! File system operations on cached items under cluster locks, without any I/O or messages.
//!
//! A [`Task`] is one [`Op`] in progress, or a background job such as deleting an orphan inode. The
//! mount runs it repeatedly from the start until it is done. Each run is an *attempt*:
//!
//! ```text
//!              run                        Step::Done
//!   Task ------------> [plan .. apply] ---------------> its locks are released
//!          ^               |      |
//!          |   Step::Wait  |      |  Step::Transfer, Step::Ask
//!          +---------------+      v
//!          ^                   the driver acts
//!          +-- transferred, Verdicts -----+
//! ```
//!
//! # Invariants
//!
//! * Until it applies its edits (`changes`), an attempt modifies only its task. It relies only on
//!   items read in the same attempt, under locks held in that attempt, so a precondition is never
//!   older than the change that it allows.
//! * A cache miss that needs no device read is filled during the attempt, under the attempt's
//!   locks, at most `FILLS_PER_ATTEMPT` times so that the work is bounded. Any other miss ends the
//!   attempt.
//! * Every change is bounded by [`change_needs`] and leaves the items consistent: a directory entry
//!   has all three of its items, block counts match the extents, and each inode has one entry per
//!   index. Longer operations (truncation, deletion) are sequences of such changes; an inode flag
//!   or the orphan entry marks them as unfinished.
//! * Locks are acquired in the order of [`LockName::rank`](crate::lock::LockName::rank). A task
//!   that turns out to need an earlier lock first releases the later ones.
//! * Only tasks that make several changes can interleave. These (data, size, deletion) claim their
//!   inode before they take cluster locks, and renames that check ancestors exclude each other. A
//!   write may overlap a task that only waits for its last transfer (`last_transfers`).
//! * An inode's index entries move once per transaction. The inode records their position, and they
//!   are written blindly, under write-only locks.
//! * Usage counters change in the same change as the inode that they count (`quotas`).
//! * No byte of a file changes without a new data version and mtime, however the task ends
//!   (`versions`).
//! * A file block is [`Reserved`](crate::format::item::Mapping::Reserved) from its allocation until
//!   its data is on the device, so a crash never exposes a block's previous contents.
//! * The bytes past EOF in a file's last block are undefined, and are zeroed on the device when the
//!   file grows over them. So a truncation or append that a crash rolls back has changed no byte of
//!   the file.
//!
//! This module does not know whether other clients have a file open: [`Fs::poll_orphan`] reports
//! only what *this* client no longer uses.

mod access;
mod acls;
mod atime;
mod attrs;
mod bad_data;
mod changes;
mod checksums;
mod clones;
mod data;
mod declared;
mod delete;
mod disks;
pub(super) mod exposed;
mod last_transfers;
mod locking;
pub mod map;
pub(super) mod marks;
mod moves;
mod names;
mod offline;
mod pages;
pub mod pools;
mod prealloc;
mod prefetch;
mod queries;
mod quotas;
mod read;
mod recheck;
mod redirects;
mod rename;
mod retained;
mod seals;
mod snapshots;
mod space;
mod sync;
mod sync_policy;
mod table;
mod tag_queries;
mod tags;
mod task;
mod unchanged;
mod unsharing;
mod unsynced;
mod versions;
mod withheld;
mod xattrs;

pub use changes::change_needs;
pub use checksums::ChecksumPolicy;
pub use pools::{BlockPool, InoPool, TxnExtents};
pub use snapshots::{PRIVATE_VIEWS_MODE, ShownSnapshots};
pub use sync::Synced;
pub use sync_policy::SyncPolicy;
pub use task::Task;

use super::acl::AclKind;
use super::items::{self, ItemCache, Range};
use super::op::{
    Caller, Handle, Op, OpBuffer, OpError, Question, Reply, Request, Statfs, Transfer, WriteAt,
};
use super::reader::Reader;
use crate::arena::{Arena, ArenaFull};
use crate::fair_share::LimitReached;
use crate::format::item::Time;
use crate::format::key::NameSecret;
use crate::format::snapshots::{Era, InoKind};
use crate::format::{Ino, Seq};
use crate::lock::LockName;
use crate::lock::client::{Class, LockClient, OpId};
use crate::mutant;
use bad_data::Unreported;
use changes::Changes;
use checksums::Checksums;
use declared::Declared;
use exposed::Exposed;
use exposed::relocation::Relocations;
use last_transfers::LastTransfers;
use marks::{KnownBadData, Marks};
use outrider_hal::Instant;
use prealloc::Prealloc;
use prefetch::Walks;
use quotas::Accounts;
use recheck::Evidence;
use redirects::Redirects;
use retained::Retained;
use seals::Pending;
use table::Table;
use task::{AncestorWalk, Loading, Purpose, RenamePair, TransferState, ZeroStage};
use unchanged::Unchanged;
use unsharing::{UnsharePauses, Unsharing};
use withheld::Withheld;

/// The root directory.
pub const ROOT: Ino = Ino(1);

/// Maximum number of locks that one task holds;
/// [`Limits::holds_per_op`](crate::lock::client::Limits) must be at least this. The worst case is a
/// replacing rename: the rename lock, four inodes, their four old index regions and the new one,
/// the orphan index, and a whiteout.
pub const HOLDS_MAX: usize = 12;

/// Maximum number of cache misses filled during one attempt. A further miss ends the attempt.
const FILLS_PER_ATTEMPT: u32 = 4;

/// The buffers for relocations follow the size of the mount's tables.
const INODES_PER_COPY_BLOCK: u32 = 64;

/// Sizes of the inode and handle tables.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Inodes that are looked up or claimed by a task, not counting open ones.
    pub inodes: u32,
    /// Open files and directories, of which each user gets a [share](crate::fair_share::FairShare).
    pub handles: u32,
}

/// The mount's state that an attempt works on.
pub struct Context<'a, 'm> {
    /// The item cache.
    pub items: &'a mut ItemCache<'m>,
    /// Fills a cache miss at once if it needs no I/O. If `None`, the task waits for every miss.
    pub reader: Option<&'a mut Reader<'m>>,
    /// The cluster lock client.
    pub locks: &'a mut LockClient<'m>,
    /// The pool of inode numbers.
    pub inos: &'a mut InoPool<'m>,
    /// Blocks for file data, and those that the open transaction frees.
    pub blocks: &'a mut BlockPool<'m>,
    /// The task's id in the lock client.
    pub op: OpId,
    /// The class of the task's lock requests.
    pub class: Class,
    /// Monotonic time, for the locks.
    pub now: Instant,
    /// The sequence number with which changes mark their locks dirty.
    pub seq: Seq,
    /// Which changes are durable.
    pub synced: Synced,
    /// The sequence number that changed inodes get in the change feeds.
    pub feed_seq: Seq,
    /// Number of failed device flushes so far. Each may have lost data of any file.
    pub write_errors: u64,
    /// The latest volume statistics from the leader.
    pub volume: Statfs,
    /// The size against which extents are checked. It includes a growth in progress.
    pub volume_blocks: u64,
    /// The volume has the feature `metadata-quotas`, as far as the mount has heard.
    pub has_metadata_quotas: bool,
    /// Likewise for `checksums`. A file's own state applies even before that.
    pub has_checksums: bool,
    /// Likewise for `overwrite-checksums`. A file's doubts apply even before that.
    pub has_marks: bool,
    /// Likewise for `clones`. An extent's flag applies even before that.
    pub has_clones: bool,
    /// Likewise for `snapshots`.
    pub has_snapshots: bool,
    /// The snapshots that the mount shows.
    pub shown_snapshots: ShownSnapshots,
    /// The horizon of the newest known root.
    pub horizon: Era,
    /// How checksums are treated.
    pub checksum_policy: ChecksumPolicy,
    /// The changes that are durable before their reply.
    pub sync_policy: SyncPolicy,
}

/// The event that a task waits for. The task is run again when the event may have occurred, and
/// tolerates spurious wakeups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A cache fill of a missing key.
    Fill {
        /// The missing key.
        at: items::Key,
        /// The keys that may be filled along with it: uncached, and covered by the lock.
        range: Range,
        /// The reader has accepted the fill and will report its end.
        asked: bool,
    },
    /// A transaction to become durable. The mount starts one if none is in flight.
    Durable,
    /// All changes so far to be [`Synced`], by the journal or by a transaction.
    Synced {
        /// Only file data and the metadata needed to read it, as for fdatasync(2).
        data_only: bool,
    },
    /// Nothing: the attempt has dropped its edits in order to apply others first.
    Again,
    /// The end of a batch's copy phase.
    Batch,
    /// A cluster lock; [`LockClient::poll_ready`] returns the task.
    Lock(LockName),
    /// The end of another local task that has claimed this inode (0: a rename).
    Busy(Ino),
    /// Inode numbers for this directory.
    Inos(Ino),
    /// Blocks for file data, or for the runs of a change.
    Blocks,
    /// The leader's record of a declaration that has the file which the task writes.
    Declared,
    /// The end of the wait for an evicted client that may still write the file.
    Fence,
    /// The end of a relocation, or space for one.
    Relocation,
    /// The end of the task's copy.
    Copy,
    /// Something that quotas need: a shard, a view, a recheck, a commit or an announcement.
    Account,
    /// The leader's list of snapshots.
    Snapshots,
    /// The platform's reading of the list of bad data.
    BadData,
    /// The leader's answer whether cloned blocks are still shared.
    Unshare,
    /// The result of a check that this many blocks are free: see [`Task::set_has_space`].
    Space(u64),
}

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub enum Step {
    /// The task has finished and released everything.
    Done(Result<Reply, OpError>),
    /// Run the task again after this event.
    Wait(Wait),
    /// Transfer file data, call [`Task::transferred`], and run the task again.
    Transfer(Transfer),
    /// [Record](super::op::Verdicts::record) the answer to this question, and run it again.
    Ask(Question),
}

/// The reason why an attempt ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    Wait(Wait),
    Fail(OpError),
    Ask(Question),
    /// The transfer is in [`Task::transfer`].
    Transfer,
}

impl From<OpError> for Stop {
    fn from(error: OpError) -> Stop {
        Stop::Fail(error)
    }
}

impl From<Wait> for Stop {
    fn from(wait: Wait) -> Stop {
        Stop::Wait(wait)
    }
}

/// An inode that may have to be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Orphan {
    /// The inode.
    pub ino: Ino,
    /// This client has seen that it has no link and can get none. Otherwise it may be a temporary
    /// file that was linked after its orphan entry was read.
    pub is_certain: bool,
}

/// The file system of a mount.
pub struct Fs<'m> {
    secret: NameSecret,
    table: Table<'m>,
    evidence: Evidence<'m>,
    last_transfers: LastTransfers,
    redirects: Redirects,
    unshare_pauses: UnsharePauses,
    prealloc: Prealloc<'m>,
    walks: Walks<'m>,
    changes: Changes<'m>,
    /// The quota accounts in use.
    pub(super) accounts: Accounts<'m>,
    /// The files that this client writes.
    pub(super) declared: Declared,
    /// The files that evicted clients may still write: anywhere, and in exposed blocks.
    pub(super) retained: Retained<'m>,
    pub(super) exposed: Exposed,
    pub(super) relocations: Relocations<'m>,
    /// The files whose cached blocks can outlast a grant.
    pub(super) unchanged: Unchanged<'m>,
    /// The files that must not be written before a sync.
    pending: Pending,
    checksums: Checksums<'m>,
    /// The regions that this client may overwrite in place.
    pub(super) marks: Marks<'m>,
    pub(super) known_bad_data: KnownBadData,
    /// The bad data that the leader has yet to list.
    pub(super) bad_data: Unreported,
    pub(super) withheld: Withheld,
    /// See [`needed_for_data`](Self::needed_for_data).
    needed_for_data: u64,
}

impl<'m> Fs<'m> {
    /// Allocates the tables from the arena. `secret` is the volume's name hash key, and `locks` is
    /// the size of the lock table.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &Limits,
        locks: u32,
        secret: NameSecret,
    ) -> Result<Fs<'m>, ArenaFull> {
        let (table, changes) = (Table::carve(arena, limits)?, Changes::carve(arena)?);
        Ok(Fs {
            secret,
            table,
            evidence: Evidence::carve(arena)?,
            last_transfers: LastTransfers::default(),
            redirects: Redirects::default(),
            unshare_pauses: UnsharePauses::default(),
            prealloc: Prealloc::carve(arena, limits.handles)?,
            walks: Walks::carve(arena)?,
            changes,
            accounts: Accounts::carve(arena, limits.inodes)?,
            declared: Declared::NEW,
            retained: Retained::carve(arena, locks)?,
            exposed: Exposed::default(),
            relocations: Relocations::carve(arena, limits.inodes / INODES_PER_COPY_BLOCK)?,
            unchanged: Unchanged::carve(arena, limits.inodes.saturating_mul(2))?,
            pending: Pending::default(),
            checksums: Checksums::carve(arena, limits.handles)?,
            marks: Marks::carve(arena, limits.handles)?,
            known_bad_data: KnownBadData::default(),
            bad_data: Unreported::default(),
            withheld: Withheld::default(),
            needed_for_data: 0,
        })
    }

    /// Runs one attempt of a task. Background tasks ignore the request's operation.
    pub fn run(
        &mut self,
        cx: &mut Context<'_, 'm>,
        task: &mut Task,
        request: &mut Request<&mut [u8]>,
    ) -> Step {
        self.table.note_write_errors(cx.write_errors);
        Fs::end_zeroing(cx, task);
        if !request.is_repeatable() && request.op.changed_dirs() != [None; 2] {
            cx.class = Class::Unrepeatable;
        }

        let Request { caller, now, op, buffer } = request;
        let may_narrow = task.purpose == Purpose::Request;
        task.narrows = locking::written_file(op).filter(|_| may_narrow);
        let (buffer, fills) = (buffer.as_mut(), FILLS_PER_ATTEMPT);
        let mut attempt = OpAttempt { fs: self, cx, task, caller, now: *now, buffer, fills };
        let result = match attempt.task.purpose {
            Purpose::Request => attempt.execute_and_sync(op),
            Purpose::Delete(ino) => attempt.delete(ino).map(|deleted| Reply::Count(deleted.into())),
            Purpose::Confirm(ino) => attempt.is_unlinked(ino).map(|is| Reply::Count(is.into())),
            Purpose::IndexMark(ino) => attempt.index_mark(ino).map(|()| Reply::Empty),
            Purpose::FindDoubts(ino) => attempt.find_doubts(ino).map(|()| Reply::Empty),
            Purpose::Release(ino) => attempt.release_preallocation(ino).map(|()| Reply::Empty),
            Purpose::Prefetch(dir) => attempt.prefetch(dir).map(|()| Reply::Empty),
            Purpose::Relocate => attempt.run_relocation().map(|()| Reply::Empty),
            Purpose::Scan(from) => attempt.scan(from).map(|()| Reply::Empty),
        };
        mutant!(WaiterKeepsLock if matches!(result, Err(Stop::Fail(OpError::Offline(_)))) => {
            return Step::Wait(Wait::Fence);
        });
        let result = match result {
            Ok(reply) => Ok(reply),
            Err(Stop::Fail(OpError::NoSpace)) if Fs::awaits_space(cx, task, op) => {
                self.end_task(cx, task);
                task.restart_in_place();
                self.relocations.requests.lacks_space = true;
                return Step::Wait(Wait::Relocation);
            }
            Err(Stop::Fail(error)) => Err(error),
            Err(Stop::Wait(wait)) => {
                let has_lock = !task.held.is_empty() && task.waits.is_none();
                debug_assert!(has_lock || !task.must_keep_lock(op), "a page read keeps its lock");
                self.walks.on_wait(task, op, &wait);
                return Step::Wait(wait);
            }
            Err(Stop::Ask(question)) => return Step::Ask(question),
            Err(Stop::Transfer) => {
                let transfer = task.transfer.take();
                return Step::Transfer(transfer.expect("`Stop::Transfer` sets `task.transfer`"));
            }
        };
        if task.purpose == Purpose::Request && caller.checked {
            for dir in op.changed_dirs().into_iter().flatten() {
                self.evidence.set_barrier(dir, cx.locks.epoch());
            }
        }
        self.end_task(cx, task);
        Step::Done(result)
    }

    /// Whether a call that has found no space waits for some. It does if only exposed blocks make
    /// it need any, and no write-back or revoke can depend on it.
    fn awaits_space(cx: &Context<'_, 'm>, task: &Task, op: &Op) -> bool {
        let blocks_write_back = match op {
            Op::Write { at, .. } => matches!(at, WriteAt::Mapped(_)),
            Op::Setattr { ino, .. } => cx.locks.may_have_dirty_pages(&cx.locks.lock_of(*ino)),
            _ => false,
        };
        task.exposure.lacks_space && !blocks_write_back && task.can_restart(op)
    }

    /// Ends a task that has finished or has changed nothing, and releases all that it holds.
    pub fn end_task(&mut self, cx: &mut Context<'_, 'm>, task: &mut Task) {
        self.drop_held_reply(task);
        if let Some(handle) = task.opened.take() {
            self.close_file(handle, cx.now);
        }
        if matches!(task.purpose, Purpose::Release(_) | Purpose::Scan(_)) {
            self.prealloc.on_ended();
        }
        if task.relocates() {
            self.relocations.on_ended();
        }
        self.release_locks(cx, task);
    }

    /// Makes the lock of a file dirty whose zeroing has ended. The zeros may be in write-behind,
    /// and the task may fail before it changes an item.
    fn end_zeroing(cx: &mut Context<'_, 'm>, task: &mut Task) {
        mutant!(ZeroingLeavesLockClean => return);
        if task.transfer_state.has_ended()
            && let Some(ino) = task.zeroing.take()
        {
            cx.locks.mark_dirty(&cx.locks.lock_of(ino), cx.seq);
        }
    }

    /// Releases the task's cluster locks and its inode claim.
    pub(super) fn release_locks(&mut self, cx: &mut Context<'_, 'm>, task: &mut Task) {
        Fs::end_zeroing(cx, task);
        // A write that ends before it has recorded its transfer has dirtied no item, but the data
        // may be in write-behind. The commit that a dirty lock awaits also waits for that.
        let claim = task.claim;
        mutant!(AbortedWriteLeavesLockClean => let claim = None);
        if let Some((ino, exclusive)) = claim
            && task.transfer_state.has_ended()
            && (exclusive || self.last_transfers.is_write(cx.op))
        {
            cx.locks.mark_dirty(&cx.locks.lock_of(ino), cx.seq);
        }
        self.unchanged.on_released(task);
        cx.locks.release_all(cx.now, cx.op);
        task.held.clear();
        task.waits = None;
        self.release_hold(task);
        if let Some(period) = task.period.take() {
            self.declared.end_writer(period, cx.seq);
        }
        self.cancel_pending_claim(task).into_iter().for_each(|ino| task.note_released(ino));
        self.release_claims(cx, task);
    }

    fn release_claims(&mut self, cx: &mut Context<'_, 'm>, task: &mut Task) {
        self.redirects.cancel(cx.op, cx.blocks);
        self.abandon_overwrite(task);
        task.checksums.on_unclaimed();
        task.unsharing = Unsharing::default();
        let other = task.other_claim.take().map(|ino| (ino, true));
        for (ino, exclusive) in task.claim.take().into_iter().chain(other) {
            task.note_released(ino);
            self.table.unclaim(ino, exclusive);
            self.last_transfers.remove(cx.op);
        }
    }

    fn cancel_pending_claim(&mut self, task: &mut Task) -> Option<Ino> {
        task.pending_claim.take().inspect(|ino| self.table.cancel_pending_claim(*ino))
    }

    /// Whether the operation may change an item or file data.
    #[must_use]
    pub fn may_change(&self, op: &Op) -> bool {
        match op {
            Op::Open { how, .. } => how.truncate,
            // It frees the file's speculative preallocation.
            Op::Release { handle, .. } => self.table.blocks_reserved(*handle).1,
            _ => op.writes(),
        }
    }

    /// Whether a task has claimed the inode.
    #[must_use]
    pub fn is_claimed(&self, ino: Ino) -> bool {
        self.table.is_claimed(ino)
    }

    /// The user that opened a handle.
    #[must_use]
    pub fn opener(&self, handle: Handle) -> Option<u32> {
        self.table.user(handle)
    }

    /// Records that a file lock held through this handle is lost.
    pub fn note_lock_lost(&mut self, handle: Handle) {
        self.table.note_lock_lost(handle);
    }

    /// Whether that was recorded for the handle.
    #[must_use]
    pub fn has_lost_lock(&self, handle: Handle) -> bool {
        self.table.has_lost_lock(handle)
    }

    /// Updates the number of write errors so far, as each attempt does.
    pub fn note_write_errors(&mut self, errors: u64) {
        self.table.note_write_errors(errors);
    }

    /// The written inodes that have a write error to report.
    pub fn inodes_with_write_error(&self) -> impl Iterator<Item = Ino> {
        self.table.inodes_with_write_error()
    }

    /// Counts one more write error as reported, so that files that are opened later do not.
    pub fn dismiss_write_error(&mut self) {
        self.table.dismiss_write_error();
    }

    /// Takes over which write errors of an earlier mount have been reported, and its bad data.
    pub fn inherit(&mut self, earlier: &Fs<'_>) {
        self.table.inherit(&earlier.table);
        self.relocations.blocks = earlier.relocations.blocks;
        self.checksums.inherit(&earlier.checksums);
        self.bad_data.clone_from(&earlier.bad_data);
        self.withheld.clone_from(&earlier.withheld);
        self.known_bad_data.clone_from(&earlier.known_bad_data);
    }

    /// A limit that was reached since the last call.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        self.table.poll_limit()
    }

    /// An unlinked inode that this client has stopped using; each is returned once. It is deleted
    /// when all clients have reported it unused.
    pub fn poll_orphan(&mut self) -> Option<Orphan> {
        self.table.poll_orphan()
    }

    /// Whether this client still uses an unlinked inode: it is open, or it was recently unlinked
    /// here and the kernel has not forgotten it. The deleting client asks all clients.
    #[must_use]
    pub fn uses(&self, ino: Ino) -> bool {
        self.table.uses(ino)
    }

    /// Records that another client cannot delete an orphan because this one uses it. It is reported
    /// at its last close.
    pub fn note_orphan_in_use(&mut self, ino: Ino) {
        self.table.note_orphan_in_use(ino);
    }

    /// Whether the inode that was last unlinked here lacks only the kernel's forget, which may
    /// arrive after the unlink has returned.
    #[must_use]
    pub fn expects_orphan(&self) -> bool {
        self.table.expects_orphan()
    }

    /// Ends that wait: the kernel may keep the inode indefinitely.
    pub fn stop_expecting_orphan(&mut self) {
        self.table.stop_expecting_orphan();
    }

    /// Records that an orphan scan has found this inode. After a second scan, kernel lookups alone
    /// no longer keep it.
    pub fn note_orphan_scan(&mut self, ino: Ino) {
        self.table.note_orphan_scan(ino);
    }

    /// Number of inodes that are looked up, open, claimed, or still to be reported as orphans.
    #[must_use]
    pub fn inodes_used(&self) -> u32 {
        self.table.inodes_used()
    }

    /// Number of open handles.
    #[must_use]
    pub fn handles_open(&self) -> u32 {
        self.table.handles_open()
    }
}

/// One attempt of a task.
struct OpAttempt<'r, 'a, 'b, 'm> {
    fs: &'r mut Fs<'m>,
    cx: &'r mut Context<'a, 'm>,
    task: &'r mut Task,
    caller: &'r Caller,
    now: Time,
    buffer: Option<&'r mut OpBuffer<&'b mut [u8]>>,
    /// Remaining number of fills that may be done during this attempt.
    fills: u32,
}

impl OpAttempt<'_, '_, '_, '_> {
    fn execute(&mut self, op: &Op) -> Result<Reply, Stop> {
        self.check_snapshot_access(op)?;
        match op {
            Op::Lookup { dir, name } => self.lookup(*dir, name.name()),
            Op::Forget { ino, lookups } => {
                self.fs.table.forget(*ino, *lookups);
                Ok(Reply::Empty)
            }
            Op::Find { ino, parent } => self.find(*ino, *parent),
            Op::Getattr { ino } => self.getattr(*ino),
            Op::Setattr { ino, handle, set } => self.setattr(*ino, *handle, set),
            Op::Access { ino, mask } => self.access(*ino, *mask),
            Op::UpdateAtime { ino } if self.kind_of(*ino) != InoKind::Live => Ok(Reply::Empty),
            Op::UpdateAtime { ino } => self.update_atime(*ino),
            Op::Readlink { ino } => self.readlink(*ino),
            Op::Symlink { dir, name } => self.symlink(*dir, name.name()),
            Op::Mknod { dir, name, mode, node } => self.mknod(*dir, name.name(), *mode, *node),
            Op::Mkdir { dir, name, mode } => self.mkdir(*dir, name.name(), *mode),
            Op::Create { dir, name, mode, how, exclusive } => {
                self.create(*dir, name.name(), *mode, *how, *exclusive)
            }
            Op::Tmpfile { dir, mode } => self.make_open(*dir, None, *mode),
            Op::Unlink { dir, name } => self.remove(*dir, name.name(), false),
            Op::Rmdir { dir, name } => self.remove(*dir, name.name(), true),
            Op::Rename { dir, name, to_dir, to_name, mode } => {
                let (name, to_name) = (name.name(), to_name.name());
                self.rename(&rename::RenameArgs {
                    dir: *dir,
                    name,
                    to_dir: *to_dir,
                    to_name,
                    mode: *mode,
                })
            }
            Op::Link { ino, dir, name } => self.link(*ino, *dir, name.name()),
            Op::Open { ino, how } => self.open(*ino, *how).map(Reply::Opened),
            Op::Opendir { ino } => self.opendir(*ino),
            Op::Release { ino, handle } => self.release_file(*ino, *handle),
            Op::Releasedir { ino, handle } => {
                self.check_handle(*ino, *handle)?;
                self.fs.table.close(*handle);
                Ok(Reply::Empty)
            }
            Op::Readdir { ino, handle, from, plus, omit, rewound } => {
                self.readdir(*ino, *handle, *from, plus.then_some(*omit), *rewound)
            }
            Op::Read { ino, handle, at, len } => self.read(*ino, *handle, *at, *len),
            Op::ReadPages { ino, handle, at, len, stores } => {
                self.read_pages(*ino, *handle, *at, *len, *stores)
            }
            Op::Write { ino, handle, at, len, clear_setid, sync } => {
                if self.task.sync.is_none() {
                    self.write(*ino, *handle, *at, *len, *clear_setid)?;
                }
                let reply = self.write_reply(*ino, *handle, *sync)?;
                Ok(if let WriteAt::Mapped(_) = at { Reply::Count(*len) } else { reply })
            }
            Op::Flush { ino, handle } => {
                self.check_handle(*ino, *handle)?;
                Ok(Reply::Empty)
            }
            Op::Fsync { ino, handle, data_only } => self.fsync(*ino, *handle, *data_only),
            Op::Fallocate { ino, handle, at, len, mode } => {
                self.fallocate(*ino, *handle, *at, *len, *mode)
            }
            Op::Lseek { ino, handle, at, whence } => self.lseek(*ino, *handle, *at, *whence),
            Op::Getxattr { ino, name } => self.getxattr(*ino, name.name()),
            Op::Setxattr { ino, name, mode } => match AclKind::of(name.name()) {
                Some(kind) => self.set_acl(*ino, kind, *mode),
                None => self.setxattr(*ino, name.name(), *mode),
            },
            Op::Listxattr { ino } => self.listxattr(*ino),
            Op::Removexattr { ino, name } => self.removexattr(*ino, name.name()),
            Op::Query(query) => self.query(query),
            Op::Statfs { ino } => self.statfs(*ino),
            Op::Quota(op) => self.quota(op),
            Op::Tags { query, from } => self.query_tags(query, *from),
            Op::Archive(op) => self.archive(op),
            Op::Checksums(op) => self.checksum_op(op),
            Op::Clone(op) => self.clone_range(op),
        }
    }

    fn check_handle(&self, ino: Ino, handle: Handle) -> Result<(), Stop> {
        if self.fs.table.is_open(ino, handle) { Ok(()) } else { Err(OpError::BadHandle.into()) }
    }
}
