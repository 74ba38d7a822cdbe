//! The operations of a file system, on items, under cluster locks: what a mount does without asking
//! anybody.
//!
//! A [`Task`] is one [`Op`] at work, or the deletion of an inode that nothing names any more. The
//! mount runs it, again and again from the top, until it is over:
//!
//! ```text
//!              run                        Step::Done
//!   Task ------------> [plan .. apply] ---------------> its locks are given up
//!          ^               |      |
//!          |   Step::Wait  |      |  Step::Transfer, Step::Zero, Step::Ask
//!          +---------------+      v
//!          ^                   the driver's turn
//!          +-- transferred, Verdicts -----+
//! ```
//!
//! # Invariants
//!
//! * Up to the one place where edits are applied (`changes`) a run changes nothing
//!   but its task. What it has read, it has read in that run, under locks held in that run: a
//!   precondition is never older than the change it allows.
//! * A miss that takes no device read is filled in the middle of a run, under the locks that the
//!   run holds; a few in each run, so that its work is bounded. Any other stops it.
//! * Every change is of bounded size, which [`change_needs`] gives, and leaves the items
//!   consistent: entries with their twins, counters that equal the extents, one index entry for
//!   each inode. What is longer (truncations, deletions) is a sequence of such changes; a flag in
//!   the inode, or the orphan entry, says that it isn't at its end.
//! * Locks are acquired in the order of [`LockName::rank`](crate::lock::LockName::rank). A task
//!   that finds out too late that it needs an earlier one releases those behind it first.
//! * Only a task of several changes can meet another one in the middle. Those (data, size,
//!   deletion) exclude each other by inode, before they take cluster locks; and renames that look
//!   for ancestors exclude each other. A write may pass a read that is nearly over (`last_reads`).
//! * The index entries of an inode move once per transaction: the inode says where they are, and
//!   they are written blindly, under write-only locks.
//! * A block of a file is [`Reserved`](crate::format::item::Mapping::Reserved) from when it is
//!   allocated until its data are on the device. So no crash shows what a block held before.
//! * What a file's last block holds behind the file's end means nothing, and becomes zero on the
//!   device when the file grows over it. So a truncation or an append that a crash undoes has
//!   changed no byte of the file.
//!
//! What this module deliberately doesn't know: the network, the device, how fills go, how long
//! things take, and who else has a file open: [`Fs::poll_orphan`] names what *this* mount no longer
//! uses.

mod access;
mod acls;
mod atime;
mod attrs;
mod changes;
mod data;
mod delete;
mod last_reads;
mod locking;
pub mod map;
mod names;
pub mod pools;
mod prealloc;
mod queries;
mod read;
mod recheck;
mod rename;
mod space;
mod sync;
mod table;
mod xattrs;

pub use changes::change_needs;
pub use pools::{Blocks, Inos, Named};
pub use sync::Synced;

use super::acl::AclKind;
use super::items::{self, ItemCache, Range};
use super::op::{
    Caller, Handle, Lent, Op, OpError, Question, Reply, Request, Seen, Statfs, Stretch, Transfer,
    WriteAt,
};
use super::reader::Reader;
use crate::arena::{Arena, ArenaFull};
use crate::format::item::Time;
use crate::format::key::{Key, NameSecret};
use crate::format::{Ino, Seq};
use crate::lock::LockName;
use crate::lock::client::{Class, LockClient, OpId};
use crate::quota::LimitReached;
use changes::Changes;
use heapless::Vec;
use last_reads::LastReads;
use outrider_hal::Instant;
use pools::admission::Attempts;
use pools::need::Since;
use prealloc::Prealloc;
use recheck::Evidence;
use table::Table;

/// The root directory.
pub const ROOT: Ino = Ino(1);

/// Most locks that one task holds: [`Limits::holds_per_op`](crate::lock::client::Limits) must not
/// be less. A rename that replaces: the rename lock, four inodes, their four old places in an index
/// and the new one, the orphan's, and a whiteout's.
pub const HOLDS_MAX: usize = 12;

/// Misses of one run that are filled in the middle of it. With more it stops.
const FILLS_PER_RUN: u32 = 4;

/// How much a mount keeps of what its kernel uses.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Inodes that are looked up or being worked on, beside the open ones.
    pub inodes: u32,
    /// Open files and directories, which users share by a [`Quota`](crate::quota::Quota).
    pub handles: u32,
}

/// What a run works on, and for whom.
pub struct Context<'a, 'm> {
    /// The items.
    pub items: &'a mut ItemCache<'m>,
    /// Who brings items that are missed, if that can be at once. Without, each miss is waited for.
    pub reader: Option<&'a mut Reader<'m>>,
    /// The locks.
    pub locks: &'a mut LockClient<'m>,
    /// Numbers for new inodes.
    pub inos: &'a mut Inos<'m>,
    /// Blocks for file data, and those that the open transaction frees.
    pub blocks: &'a mut Blocks<'m>,
    /// The task's name with the locks.
    pub op: OpId,
    /// How the task waits for locks.
    pub class: Class,
    /// Monotonic time, for the locks.
    pub now: Instant,
    /// What changes made now bear for the locks.
    pub seq: Seq,
    /// Which changes are durable.
    pub synced: Synced,
    /// What inodes changed now bear in the feeds.
    pub feed_seq: Seq,
    /// Flushes of the device that have failed so far. Each may have lost data of any file.
    pub write_errors: u64,
    /// What the server last said of the volume.
    pub volume: Statfs,
}

/// What a task waits for. It is run again when that may have happened; it may be run earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A fill of the missing key, of which this range may be had: it is unknown, and under the
    /// lock.
    Fill {
        /// The missing key.
        at: items::Key,
        /// What may be filled along with it.
        range: Range,
        /// The reader is at it, and will answer.
        asked: bool,
    },
    /// A transaction to become durable, to be begun if none is under way.
    Durable,
    /// All changes so far to be [`Synced`], by the journal or by a transaction.
    Synced {
        /// Their data do, and what leads to those.
        data_only: bool,
    },
    /// The end of the copying for a snapshot.
    Snapshot,
    /// A lock: [`LockClient::poll_ready`] names the task.
    Lock(LockName),
    /// Another task of this mount that works on this inode (0: one that renames) must end.
    Busy(Ino),
    /// Numbers for inodes in this directory.
    Inos(Ino),
    /// Blocks for file data, or for the runs of a change.
    Blocks,
    /// To hear whether so many blocks are free: [`Task::tell_space`].
    Space(u64),
}

/// What came of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there is no heap, and transfers are the usual case")]
pub enum Step {
    /// The task is over, and holds nothing any more.
    Done(Result<Reply, OpError>),
    /// Run it again after this.
    Wait(Wait),
    /// Move file data, then say [`Task::transferred`], and run it again.
    Transfer(Transfer),
    /// Fill these bytes with zeros on the device, then say [`Task::transferred`], and run it again.
    Zero(Stretch),
    /// [Record](super::op::Verdicts::record) the answer to this question, and run it again.
    Ask(Question),
}

/// Why a run stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    Wait(Wait),
    Fail(OpError),
    Ask(Question),
    /// For [`Task::transfer`].
    Transfer,
    Zero(Stretch),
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

/// What a task was made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The operation of its request.
    Answer,
    /// Deleting an inode.
    Delete(Ino),
    /// Freeing the speculative preallocation of a file.
    Trim(Ino),
    /// Looking for such preallocation, from this inode on.
    Scan(Ino),
}

/// A transfer that a task has asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moving {
    /// None.
    No,
    /// This many bytes, counted from the request's start.
    Under(u32),
    /// It has ended.
    Done(u32, bool),
}

/// Bytes that a task has made zero on the device, in the order in which it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// What the file's last block holds behind the file's end.
    Tail,
    /// The part of a block that a range begins with.
    RangeHead,
    /// The part of a block that a range ends with.
    RangeTail,
}

/// What an earlier run of a rename has seen; to be seen again under all locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pair {
    ino: Ino,
    other: Option<Ino>,
}

/// Where the search for ancestors is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Walk {
    /// From the target directory up to what is moved.
    Target(Pair, Ino),
    /// From the source directory up to what is replaced.
    Source(Pair, Ino),
    /// At its end.
    Over(Pair, Result<(), OpError>),
}

/// An operation at work.
#[derive(Debug)]
pub struct Task {
    purpose: Purpose,
    /// Locks it holds or waits for.
    held: Vec<LockName, HOLDS_MAX>,
    /// The one of them it waited for last.
    waits: Option<LockName>,
    /// The inode it excludes others from, and whether readers too.
    busy: Option<(Ino, bool)>,
    /// The inode from which it waits to exclude others.
    turn: Option<Ino>,
    /// See [`poll_released`](Self::poll_released). One run releases at most three.
    released: Vec<Ino, 3>,
    /// Whether something was changed: then it goes on.
    changed: bool,
    /// The size that was asked for is set; what is behind it has still to be removed.
    resized: bool,
    /// The access time was found due for an update, under the shared lock.
    atime_due: bool,
    /// The inode that an entry named when an earlier run looked.
    guess: Option<Ino>,
    pair: Option<Pair>,
    walk: Option<Walk>,
    moving: Moving,
    /// The transfer to ask for.
    transfer: Option<Transfer>,
    /// Bytes read, written or listed so far.
    progress: u32,
    /// Where an append goes, or a search is.
    at: Option<u64>,
    /// Bytes that have to be zero and are, the last of them, and where they begin.
    zeroed: Option<(Stage, u64)>,
    /// For that, bytes on the device were changed.
    wiped: bool,
    /// The key to go on from.
    cursor: Option<Key>,
    /// Whether the blocks that it is to reserve are free, as far as it was told.
    has_space: Option<bool>,
    /// How it came to wait for blocks, or for a number.
    needs_since: Since,
    attempts: Attempts,
    /// Why it fails, once it has given back what it has.
    refused: Option<OpError>,
    /// So many edits must become durable.
    sync: Option<u64>,
    /// A handle that is closed when it ends: it has opened it, or is to close it.
    opened: Option<Handle>,
    /// See [`seen`](Self::seen).
    seen: Option<Seen>,
    /// The kernel may have repeated this call after [`OpError::Stale`], and would not again.
    may_be_retry: bool,
}

impl Task {
    /// A task for a request.
    #[must_use]
    pub fn answer() -> Task {
        Task::new(Purpose::Answer)
    }

    /// A task that deletes an inode which has no name, of which every mount has said that it
    /// doesn't use it. Does nothing if it is in use here. Its reply is how many it has deleted:
    /// none if another mount was faster.
    #[must_use]
    pub fn delete(ino: Ino) -> Task {
        Task::new(Purpose::Delete(ino))
    }

    fn new(purpose: Purpose) -> Task {
        Task {
            purpose,
            held: Vec::new(),
            waits: None,
            busy: None,
            turn: None,
            released: Vec::new(),
            changed: false,
            resized: false,
            atime_due: false,
            guess: None,
            pair: None,
            walk: None,
            moving: Moving::No,
            transfer: None,
            progress: 0,
            at: None,
            zeroed: None,
            wiped: false,
            cursor: None,
            has_space: None,
            needs_since: None,
            attempts: Attempts::default(),
            refused: None,
            sync: None,
            opened: None,
            seen: None,
            may_be_retry: true,
        }
    }

    /// Records that the kernel repeats this call if it fails with [`OpError::Stale`].
    pub fn mark_first_attempt(&mut self) {
        self.may_be_retry = false;
    }

    /// An inode that the task has stopped excluding others from, so that those in [`Wait::Busy`]
    /// may go on. To be called after each run, until there is none.
    pub fn poll_released(&mut self) -> Option<Ino> {
        self.released.pop()
    }

    fn note_released(&mut self, ino: Ino) {
        if !self.released.contains(&ino) {
            // It is full only for a driver that never asks, and runs all waiters instead.
            let _ = self.released.push(ino);
        }
    }

    /// The transfer, or the zeroing, has ended.
    pub fn transferred(&mut self, ok: bool) {
        if let Moving::Under(bytes) = self.moving {
            self.moving = Moving::Done(bytes, ok);
        }
    }

    /// Whether the blocks it has asked for are free. Others may still have them before.
    pub fn tell_space(&mut self, is_free: bool) {
        self.has_space = Some(is_free);
    }

    /// How it can end where it is, if it can: with nothing done, or as a short write. `hopeless`
    /// says that nobody knows when it could go on: then it ends also if bytes on the device have
    /// changed, but nothing else has, which is an error like any other of the device; and so does a
    /// write of which no part counts, as it must be durable or comes of a mapping. The platform
    /// isn't moving anything for it. What closes a handle goes on: nobody would close it again.
    #[must_use]
    pub fn ending(&self, op: &Op, hopeless: bool) -> Option<Result<Reply, OpError>> {
        if matches!(op, Op::Release { .. } | Op::Releasedir { .. }) {
            return None;
        }
        let reads = matches!(op, Op::Read { .. } | Op::ReadPages { .. });
        let moved = matches!(self.moving, Moving::Done(_, _)) || self.wiped;
        if moved && !reads && !hopeless {
            return None;
        }
        if let Op::Write { sync, at, .. } = op
            && self.progress > 0
        {
            return match *sync || matches!(at, WriteAt::Mapped(_)) {
                true => hopeless.then_some(Err(OpError::Io)),
                false => Some(Ok(Reply::Count(self.progress))),
            };
        }
        let nothing = if moved && !reads { OpError::Io } else { OpError::Interrupted };
        (!self.changed).then_some(Err(nothing))
    }

    /// What the file was like when it last ran, if it opens or reads one.
    #[must_use]
    pub fn seen(&self) -> Option<Seen> {
        self.seen
    }

    /// Whether it has truncated a file that was there before.
    #[must_use]
    pub fn has_resized(&self) -> bool {
        self.resized
    }

    /// Whether it has changed something, and so must not be given up.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.changed
    }
}

/// The file system of a mount.
pub struct Fs<'m> {
    secret: NameSecret,
    /// The volume has access control lists, and what else comes with that feature.
    acls: bool,
    table: Table<'m>,
    evidence: Evidence<'m>,
    last_reads: LastReads,
    prealloc: Prealloc<'m>,
    changes: Changes<'m>,
    /// See [`needed_for_data`](Self::needed_for_data).
    needed_for_data: u64,
}

impl<'m> Fs<'m> {
    /// Carves a file system that nobody uses yet. `secret` is the volume's, which has
    /// access control lists or doesn't.
    pub fn carve(
        arena: &mut Arena<'m>,
        limits: &Limits,
        secret: NameSecret,
        acls: bool,
    ) -> Result<Fs<'m>, ArenaFull> {
        let (table, changes) = (Table::carve(arena, limits)?, Changes::carve(arena)?);
        Ok(Fs {
            secret,
            acls,
            table,
            evidence: Evidence::carve(arena)?,
            last_reads: LastReads::default(),
            prealloc: Prealloc::carve(arena, limits.handles)?,
            changes,
            needed_for_data: 0,
        })
    }

    /// Runs a task: of a request, or of a deletion, for which the request is of no matter.
    pub fn run(
        &mut self,
        cx: &mut Context<'_, 'm>,
        task: &mut Task,
        request: &mut Request<&mut [u8]>,
    ) -> Step {
        self.table.note_write_errors(cx.write_errors);
        let Request { caller, now, op, lent } = request;
        let (lent, fills) = (lent.as_mut(), FILLS_PER_RUN);
        let mut run = Run { fs: self, cx, task, caller, now: *now, lent, fills };
        let result = match run.task.purpose {
            Purpose::Answer => run.execute(op),
            Purpose::Delete(ino) => run.delete(ino).map(|deleted| Reply::Count(deleted.into())),
            Purpose::Trim(ino) => run.trim(ino).map(|()| Reply::Empty),
            Purpose::Scan(from) => run.scan(from).map(|()| Reply::Empty),
        };
        let result = match result {
            Ok(reply) => Ok(reply),
            Err(Stop::Fail(error)) => Err(error),
            Err(Stop::Wait(wait)) => return Step::Wait(wait),
            Err(Stop::Ask(question)) => return Step::Ask(question),
            Err(Stop::Transfer) => {
                let transfer = task.transfer.take();
                return Step::Transfer(transfer.expect("it was just made"));
            }
            Err(Stop::Zero(extent)) => {
                task.wiped = true;
                return Step::Zero(extent);
            }
        };
        if task.purpose == Purpose::Answer && caller.checked {
            for dir in op.changed_dirs().into_iter().flatten() {
                self.evidence.set_barrier(dir, cx.locks.epoch());
            }
        }
        self.give_up(cx, task);
        Step::Done(result)
    }

    /// Ends a task that has not changed anything, or is over: it holds nothing any more.
    pub fn give_up(&mut self, cx: &mut Context<'_, 'm>, task: &mut Task) {
        if let Some(handle) = task.opened.take() {
            self.table.close(handle);
        }
        if matches!(task.purpose, Purpose::Trim(_) | Purpose::Scan(_)) {
            self.prealloc.on_ended();
        }
        self.let_go(cx, task);
    }

    /// Lets others have what the task has locked.
    fn let_go(&mut self, cx: &mut Context<'_, 'm>, task: &mut Task) {
        cx.locks.release_all(cx.now, cx.op);
        task.held.clear();
        task.waits = None;
        self.give_up_turn(task).into_iter().for_each(|ino| task.note_released(ino));
        if let Some((ino, exclusive)) = task.busy.take() {
            task.note_released(ino);
            self.table.unclaim(ino, exclusive);
            self.last_reads.remove(cx.op);
        }
    }

    fn give_up_turn(&mut self, task: &mut Task) -> Option<Ino> {
        task.turn.take().inspect(|ino| self.table.give_up_turn(*ino))
    }

    /// Whether some task excludes others from the inode.
    #[must_use]
    pub fn is_claimed(&self, ino: Ino) -> bool {
        self.table.is_claimed(ino)
    }

    /// The user who opened a handle.
    #[must_use]
    pub fn opener(&self, handle: Handle) -> Option<u32> {
        self.table.user(handle)
    }

    /// A limit that was reached since the last call.
    pub fn poll_limit(&mut self) -> Option<LimitReached> {
        self.table.poll_limit()
    }

    /// An inode without names that this mount has used, and doesn't any more. It is to be deleted
    /// once all mounts have said the same; named once.
    pub fn poll_orphan(&mut self) -> Option<Ino> {
        self.table.poll_orphan()
    }

    /// Whether this mount still uses the inode, if it has no name: it is open, or the mount has
    /// seen the name go not long ago and its kernel has not let go of the inode. Who deletes it
    /// asks all mounts.
    #[must_use]
    pub fn uses(&self, ino: Ino) -> bool {
        self.table.uses(ino)
    }

    /// A search for what has no name has found this inode. That its kernel has not let go of it
    /// counts for nothing when that happens again.
    pub fn sight(&mut self, ino: Ino) {
        self.table.sight(ino);
    }

    /// Inodes that are looked up, open, worked on, or to be named as orphans.
    #[must_use]
    pub fn inodes_used(&self) -> u32 {
        self.table.inodes_used()
    }

    /// Handles that are open.
    #[must_use]
    pub fn handles_open(&self) -> u32 {
        self.table.handles_open()
    }
}

/// One run of a task.
struct Run<'r, 'a, 'b, 'm> {
    fs: &'r mut Fs<'m>,
    cx: &'r mut Context<'a, 'm>,
    task: &'r mut Task,
    caller: &'r Caller,
    now: Time,
    lent: Option<&'r mut Lent<&'b mut [u8]>>,
    /// Fills it may still make at once.
    fills: u32,
}

impl Run<'_, '_, '_, '_> {
    fn execute(&mut self, op: &Op) -> Result<Reply, Stop> {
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
                self.rename(&rename::Names {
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
            Op::Readdir { ino, handle, from, plus } => self.readdir(*ino, *handle, *from, *plus),
            Op::Read { ino, handle, at, len } => self.read(*ino, *handle, *at, *len),
            Op::ReadPages { ino, handle, at, len, stores } => {
                self.read_pages(*ino, *handle, *at, *len, *stores)
            }
            Op::Write { ino, handle, at, len, clear_setid, sync } => {
                if self.task.sync.is_none() {
                    self.write(*ino, *handle, *at, *len, *clear_setid)?;
                }
                let reply = self.answer_write(*ino, *handle, *sync)?;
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
            Op::Statfs => Ok(Reply::Statfs(self.cx.volume)),
        }
    }

    fn check_handle(&self, ino: Ino, handle: Handle) -> Result<(), Stop> {
        if self.fs.table.is_open(ino, handle) { Ok(()) } else { Err(OpError::BadHandle.into()) }
    }
}
