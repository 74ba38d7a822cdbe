//! A task: the state of an operation that survives between its attempts.
//!
//! [`Task`] has the locks and claims, and the state of the steps that many operations share. What
//! only one kind of operation needs is a variant of `OpState`.

use super::HOLDS_MAX;
use super::checksums::ChecksumTask;
use super::clones::CloneTask;
use super::exposed::relocation::RelocationTask;
use super::exposed::requests::ExposureTask;
use super::marks::Overwrite;
use super::pools::admission::Attempts;
use super::pools::need::Since;
use super::quotas::QuotaTask;
use super::sync_policy::HeldReply;
use super::unsharing::Unsharing;
use crate::client::op::{BlockSums, FileState, Handle, Op, OpError, Reply, Transfer, WriteAt};
use crate::format::Ino;
use crate::format::key::Key;
use crate::lock::LockName;
use crate::mutant;
use heapless::Vec;

/// The kind of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Purpose {
    /// Executing a request.
    #[default]
    Request,
    /// Checking that a supposed orphan has no link.
    Confirm(Ino),
    /// Adding a marked file to the index of marks.
    IndexMark(Ino),
    /// Checking whether a file in that index has doubts.
    FindDoubts(Ino),
    /// Deleting an inode.
    Delete(Ino),
    /// Freeing the speculative preallocation of a file.
    Release(Ino),
    /// Scanning for such preallocation, from this inode on.
    Scan(Ino),
    /// Loading a directory that a tree walk is about to open.
    Prefetch(Ino),
    /// Relocating exposed blocks, or searching for them.
    Relocate,
}

/// The progress of a task that loads the inodes of a directory's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Loading {
    #[default]
    NotBegun,
    /// The next position, and the number of entries that are left.
    At(u64, u32),
    Ended,
}

/// The state of a task's data transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum TransferState {
    /// No transfer.
    #[default]
    Idle,
    /// A transfer of this many bytes is in flight.
    InFlight(u32),
    /// A transfer of this many bytes has succeeded.
    Succeeded(u32),
    /// A transfer of this many bytes has failed, perhaps after it had written some.
    Failed(u32),
}

impl TransferState {
    pub(super) fn has_ended(self) -> bool {
        matches!(self, TransferState::Succeeded(_) | TransferState::Failed(_))
    }
}

/// The partial blocks that a task zeroes on the device, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ZeroStage {
    /// The bytes past EOF in the file's last block.
    Tail,
    /// The partial block at the start of a range.
    RangeHead,
    /// The partial block at the end of a range.
    RangeTail,
}

impl ZeroStage {
    /// Whether a read can show the bytes of this stage.
    pub(super) fn is_visible(self) -> bool {
        self != ZeroStage::Tail
    }
}

/// The moved and the replaced inode that an earlier attempt of a rename found. They are checked
/// again under all locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RenamePair {
    pub(super) ino: Ino,
    pub(super) other: Option<Ino>,
}

/// The progress of a rename's ancestor check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AncestorWalk {
    /// Walking up from the target directory, looking for the moved inode.
    Target(RenamePair, Ino),
    /// Walking up from the source directory, looking for the replaced inode.
    Source(RenamePair, Ino),
    /// Finished.
    Done(RenamePair, Result<(), OpError>),
}

/// The progress of a task that deals with offline data.
#[derive(Debug, Default)]
pub(super) struct ArchiveTask {
    /// The number to answer with: the blocks changed so far, or a version.
    pub(super) answer: u64,
    /// The blocks of its range that it has checked, and those that it has finished.
    pub(super) checked: u64,
    pub(super) done: u64,
    /// The check has found blocks to move.
    pub(super) has_pieces: bool,
    /// Both files of a move are prepared.
    pub(super) is_moving: bool,
}

impl ArchiveTask {
    /// Returns to the start of the range.
    pub(super) fn rewind(&mut self) {
        *self = ArchiveTask { answer: self.answer, ..ArchiveTask::default() };
    }
}

/// The progress of a rename.
#[derive(Debug, Default)]
pub(super) struct RenameTask {
    pub(super) pair: Option<RenamePair>,
    pub(super) walk: Option<AncestorWalk>,
}

/// The progress of an allocation by fallocate(2).
#[derive(Debug, Default)]
pub(super) struct FallocateTask {
    /// The block below which the range's holes are counted, and their number of blocks. Both walks
    /// continue after a wait, because the extents may not fit in the item cache together.
    pub(super) counted: (u64, u64),
    /// The shared and the exposed blocks below that block, which a zeroing unmaps.
    pub(super) shared: u64,
    /// Those of them that are still to be replaced, once `has_filled_holes`.
    pub(super) unreplaced: u64,
    /// It has begun to reserve blocks.
    pub(super) is_filling: bool,
    /// A zeroing has filled the holes that its range had before.
    pub(super) has_filled_holes: bool,
    /// The block below which those holes are filled.
    pub(super) filled: u64,
    /// The unwritten blocks of the range below that block, and the file's data version for which
    /// they are counted. A freeze pauses the task, and others may then write before it continues.
    pub(super) unwritten: (u64, u64),
    /// Whether enough blocks are free, once the mount has answered.
    pub(super) has_space: Option<bool>,
    /// The error to fail with after its blocks have been freed.
    pub(super) refused: Option<OpError>,
}

macro_rules! op_states {
    ($( $(#[$doc:meta])* $getter:ident => $variant:ident($state:ty), )*) => {
        /// The state of one kind of operation. It begins with its default, at its first use.
        #[derive(Debug, Default)]
        enum OpState {
            #[default]
            None,
            $( $variant($state), )*
        }

        impl Task { $(
            $(#[$doc])*
            pub(super) fn $getter(&mut self) -> &mut $state {
                if let OpState::None = self.state {
                    self.state = OpState::$variant(Default::default());
                }
                match &mut self.state {
                    OpState::$variant(state) => state,
                    _ => unreachable!("a task executes one kind of operation"),
                }
            }
        )* }
    };
}

op_states! {
    rename => Rename(RenameTask),
    fallocate => Fallocate(FallocateTask),
    archive => Archive(ArchiveTask),
    cloning => Clone(CloneTask),
    relocation => Relocation(RelocationTask),
    loading => Listing(Loading),
    /// The access time was found due for an update, under the shared lock.
    atime_due => Atime(bool),
    /// The key at which a search of items resumes.
    cursor => Search(Option<Key>),
}

/// An operation in progress: the state that survives between attempts.
#[derive(Debug, Default)]
pub struct Task {
    pub(super) purpose: Purpose,
    /// Locks that the task holds or waits for.
    pub(super) held: Vec<LockName, HOLDS_MAX>,
    /// The lock in `held` that it last waited for.
    pub(super) waits: Option<LockName>,
    /// The inode for which it needs that lock, for reports.
    pub(super) awaited_ino: Option<Ino>,
    /// The file whose data it changes, if that may get a lock of its own.
    pub(super) narrows: Option<Ino>,
    /// It has waited for the lock of that file's group.
    pub(super) has_awaited_group: bool,
    /// The inode that it has claimed, and whether exclusively.
    pub(super) claim: Option<(Ino, bool)>,
    /// A second inode that it has claimed, exclusively.
    pub(super) other_claim: Option<Ino>,
    /// The inode that it waits to claim exclusively.
    pub(super) pending_claim: Option<Ino>,
    /// See [`poll_released`](Self::poll_released). One attempt releases at most three.
    pub(super) released: Vec<Ino, 3>,
    /// The task has applied a change, and so must run to completion.
    pub(super) changed: bool,
    /// The new size is set; extents past it may still have to be removed.
    pub(super) resized: bool,
    /// It deletes or truncates a file whose items do not fit in one change.
    pub(super) removes_in_steps: bool,
    /// The inode that the directory entry named in an earlier attempt.
    pub(super) last_found: Option<Ino>,
    pub(super) transfer_state: TransferState,
    /// See [`holds_buffer`](Self::holds_buffer).
    pub(super) has_begun_read: bool,
    /// The file that it has begun to write, until it raises that file's version.
    pub(super) unversioned: Option<Ino>,
    /// The transfer to request.
    pub(super) transfer: Option<Transfer>,
    /// Bytes read, written or listed so far.
    pub(super) progress: u32,
    /// The offset of an append, or the position of a search.
    pub(super) at: Option<u64>,
    /// The last zeroing stage that is complete, and its start offset.
    pub(super) zeroed: Option<(ZeroStage, u64)>,
    /// Zeroing has changed bytes on the device.
    pub(super) wiped: bool,
    /// The file of the zeroing in progress.
    pub(super) zeroing: Option<Ino>,
    /// The start of its wait for blocks or an inode number.
    pub(super) needs_since: Since,
    pub(super) attempts: Attempts,
    /// The edit count that must become durable.
    pub(super) sync: Option<u64>,
    pub(super) held_reply: Option<HeldReply>,
    /// A handle to close when the task ends: one that it has opened, or is releasing.
    pub(super) opened: Option<Handle>,
    /// See [`file_state`](Self::file_state).
    pub(super) file_state: Option<FileState>,
    /// The kernel repeats this call if it fails with [`OpError::Stale`].
    pub(super) is_first_call: bool,
    pub(super) quota: QuotaTask,
    pub(super) checksums: ChecksumTask,
    pub(super) overwrite: Option<Overwrite>,
    pub(super) exposure: ExposureTask,
    /// The number of the oldest reading of the list of bad data that is new enough for it.
    pub(super) bad_data_reading: Option<u64>,
    pub(super) unsharing: Unsharing,
    /// The period of the declaration in which it began to write file data.
    pub(super) period: Option<usize>,
    /// The file has no offline block before this one, while a search for one is in progress.
    pub(super) online_below: u64,
    state: OpState,
}

impl Task {
    /// A task for a request.
    #[must_use]
    pub fn for_request() -> Task {
        Task::new(Purpose::Request)
    }

    /// A task that deletes an unlinked inode, after every client has reported it unused. It does
    /// nothing if the inode is in use here. The reply counts the inodes deleted: 0 if another
    /// client deleted it first.
    #[must_use]
    pub fn delete(ino: Ino) -> Task {
        Task::new(Purpose::Delete(ino))
    }

    /// A task that checks an orphan that is not certain. The reply counts 1 if it has no link.
    #[must_use]
    pub fn confirm_orphan(ino: Ino) -> Task {
        Task::new(Purpose::Confirm(ino))
    }

    /// Whether it is such a task.
    #[must_use]
    pub fn confirms_orphan(&self) -> bool {
        matches!(self.purpose, Purpose::Confirm(_))
    }

    /// Whether it deletes or truncates a file with many items. It can release its locks, and go on
    /// later.
    #[must_use]
    pub fn is_long_removal(&self) -> bool {
        self.removes_in_steps && !self.has_held_reply()
    }

    /// Called when a change has left further items of a file to remove.
    pub(super) fn note_long_removal(&mut self) {
        self.removes_in_steps |= self.resized || matches!(self.purpose, Purpose::Delete(_));
    }

    pub(super) fn new(purpose: Purpose) -> Task {
        Task { purpose, ..Task::default() }
    }

    /// Records that the kernel repeats this call if it fails with [`OpError::Stale`].
    pub fn mark_first_attempt(&mut self) {
        self.is_first_call = true;
    }

    /// An inode whose claim the task has released, so that tasks in `Wait::Busy` can be woken.
    /// Call this after each attempt until it returns `None`.
    pub fn poll_released(&mut self) -> Option<Ino> {
        self.released.pop()
    }

    pub(super) fn note_released(&mut self, ino: Ino) {
        if !self.released.contains(&ino) {
            // The list fills up only under a driver that never polls it and wakes all waiters
            // instead.
            let _ = self.released.push(ino);
        }
    }

    /// The question of `Wait::Unshare`.
    pub(in crate::client) fn unsharing(&mut self) -> &mut Unsharing {
        &mut self.unsharing
    }

    /// Records the end of the transfer.
    pub fn transferred(&mut self, ok: bool) {
        self.checksums.on_transferred(ok);
        if let TransferState::InFlight(bytes) = self.transfer_state {
            self.transfer_state =
                if ok { TransferState::Succeeded(bytes) } else { TransferState::Failed(bytes) };
        }
    }

    /// Records the success of a transfer that has asked for sums.
    pub fn summed(&mut self, sums: BlockSums) {
        self.checksums.on_summed(sums);
        self.transferred(true);
    }

    /// Records whether the blocks of `Wait::Space` are free. Others may still take them first.
    pub fn set_has_space(&mut self, is_free: bool) {
        self.fallocate().has_space = Some(is_free);
    }

    /// The result with which the task can be aborted now, if any: no effect, or a short write. No
    /// transfer may be in flight.
    ///
    /// `stalled` means that the task may never be able to continue. It then also ends, with an I/O
    /// error, if only bytes on the device have changed, or if it is a partial write that cannot be
    /// reported as short (a synchronous or mapped write). A task that closes a handle is never
    /// aborted, because the close would not be repeated.
    #[must_use]
    pub fn abort_result(&self, op: &Op, stalled: bool) -> Option<Result<Reply, OpError>> {
        if matches!(op, Op::Release { .. } | Op::Releasedir { .. }) {
            return None;
        }
        if self.has_held_reply() {
            return stalled.then_some(Err(OpError::Io));
        }
        let reads = matches!(op, Op::Read { .. } | Op::ReadPages { .. });
        let moved = self.transfer_state.has_ended() || self.wiped;
        if moved && !reads && !stalled {
            return None;
        }
        if let Op::Write { sync, at, .. } = op
            && self.progress > 0
        {
            return match sync.is_some() || matches!(at, WriteAt::Mapped(_)) {
                true => stalled.then_some(Err(OpError::Io)),
                false => Some(Ok(Reply::Count(self.progress))),
            };
        }
        let nothing = if moved && !reads { OpError::Io } else { OpError::Interrupted };
        (!self.changed).then_some(Err(nothing))
    }

    /// The file's state in the last attempt, if the task opens or reads a file.
    #[must_use]
    pub fn file_state(&self) -> Option<FileState> {
        self.file_state
    }

    /// The moved and the replaced inode, if the task renames.
    #[must_use]
    pub fn renamed(&self) -> [Option<Ino>; 2] {
        match self.state {
            OpState::Rename(RenameTask { pair: Some(pair), .. }) => [Some(pair.ino), pair.other],
            _ => [None; 2],
        }
    }

    /// The lock that the task waits for, and the inode for which it needs it, or 0.
    #[must_use]
    pub fn awaited_lock(&self) -> Option<(LockName, Ino)> {
        self.waits.map(|name| (name, self.awaited_ino.unwrap_or(Ino(0))))
    }

    /// Whether the task has made all its changes, and only waits for their sync.
    #[must_use]
    pub fn has_held_reply(&self) -> bool {
        self.held_reply.is_some()
    }

    /// Whether the task has truncated an existing file.
    #[must_use]
    pub fn has_resized(&self) -> bool {
        self.resized
    }

    /// Whether the task has applied a change, and so must not be aborted.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.changed
    }

    /// Whether the request can start again later, as if it had only just arrived. No transfer may
    /// be in flight.
    #[must_use]
    pub fn can_restart(&self, op: &Op) -> bool {
        let must_keep_lock = self.must_keep_lock(op);
        mutant!(BegunPageReadRestarted => let must_keep_lock = false);
        match op {
            _ if must_keep_lock => false,
            // Ending the task would close the handle.
            Op::Release { .. } => self.opened.is_none(),
            _ => self.abort_result(op, false) == Some(Err(OpError::Interrupted)),
        }
    }

    /// Whether the task is a page read whose first transfer has begun. An invalidation waits for
    /// the pages of such a read, so the read would deadlock if it had to get its lock again.
    pub(super) fn must_keep_lock(&self, op: &Op) -> bool {
        self.has_begun_read && matches!(op, Op::ReadPages { .. })
    }

    /// Whether the task is a read that has requested a transfer. The platform keeps one of its few
    /// buffers for it from then on, until it ends.
    #[must_use]
    pub fn holds_buffer(&self) -> bool {
        self.has_begun_read
    }

    /// Whether the task has transferred and listed nothing.
    #[must_use]
    pub fn is_at_start(&self) -> bool {
        self.progress == 0 && self.transfer_state == TransferState::Idle
    }

    /// Forgets the attempts of a request, after [`Fs::end_task`](super::Fs::end_task).
    pub fn restart(&mut self) {
        *self = Task { is_first_call: self.is_first_call, ..Task::for_request() };
    }

    /// The same in the middle of an attempt, which has yet to wake those that wait for its claims.
    pub(super) fn restart_in_place(&mut self) {
        let released = core::mem::take(&mut self.released);
        self.restart();
        self.released = released;
    }

    /// Whether the task only loads a directory.
    #[must_use]
    pub fn is_prefetch(&self) -> bool {
        matches!(self.purpose, Purpose::Prefetch(_))
    }

    /// Whether the task relocates exposed blocks, or searches for them.
    #[must_use]
    pub fn relocates(&self) -> bool {
        self.purpose == Purpose::Relocate
    }

    /// The task for the job of the [relocations](super::exposed::relocation).
    pub(in crate::client) fn of_relocation() -> Task {
        Task::new(Purpose::Relocate)
    }

    /// Handles a failed read. Returns whether the task can go on without the item.
    pub fn skip_loading(&mut self) -> bool {
        let is_loading = matches!(self.state, OpState::Listing(Loading::At(..)));
        if is_loading {
            *self.loading() = Loading::Ended;
        }
        is_loading
    }
}
