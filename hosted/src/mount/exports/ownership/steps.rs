//! The steps of an ownership's plans, and the call of the client for each.
//!
//! All kinds of export follow the same plans. A step that one kind has no use for, such as a sync
//! of a read-only image, has no call there. `docs/internals/mount/disks.md` lists the locked bytes.

use super::mark::Mark;
use crate::mount::continuity::NO_FILE;
use outrider_core::client::op::query::Query;
use outrider_core::client::op::{Handle, Op, XattrMode};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::{ClientId, Ino};
use std::time::Duration;

/// QEMU locks this byte of an image while it writes.
pub(super) const WRITES: u64 = 101;
/// QEMU locks this byte while it lets no other process write.
pub(super) const DENIES_WRITES: u64 = 201;
/// The source of a migration locks this byte, so that a booting guest lets the destination go
/// first.
pub(super) const HANDS_OVER: u64 = 300;
/// Every export locks this byte, so that the image's data is not released.
pub(super) const IS_EXPORTED: u64 = 301;

/// An open image.
#[derive(Debug, Clone, Copy)]
pub struct OpenImage {
    /// The file.
    pub ino: Ino,
    /// Its handle, which also owns the locks.
    pub handle: Handle,
    /// The process that is shown as their holder.
    pub pid: u32,
    /// The guest may write.
    pub is_writable: bool,
    /// Others may write at the same time.
    pub is_shared: bool,
    /// It is on a serverless mount, which has no writers, and no server for locks.
    pub is_serverless: bool,
    /// Its volume has the feature `clones`.
    pub has_clones: bool,
    /// Its volume's recovery window, after which a conflict ends the locks of a silent client.
    pub recovery: Duration,
    /// An inode number that no file has, and that stands for its path on all hosts.
    pub path_id: Option<u64>,
    /// The owner of the lock on that number.
    pub export_id: u64,
}

/// A call of the client.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "it is passed on at once, and never kept")]
pub enum Call {
    /// An operation, with its payload.
    Op(Op, Vec<u8>),
    /// A request about a file lock.
    Lock(LockCommand, FileLock),
}

/// What an ownership lets its guest do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Unlocked,
    Reading,
    Writing,
}

/// One step of a plan. The numbers of the steps about locks are bytes of the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A shared lock that only informs others. A conflict is no failure.
    Announce(u64),
    Lock(u64),
    /// Requires that no other has locked this byte.
    Test(u64),
    Unlock(u64, u64),
    /// Tells other hosts which file a guest has got for a path, by a shared lock. It has the
    /// path's id, and the file's inode number as the byte.
    LockPath([u64; 2]),
    UnlockPath(u64),
    /// Looks for a guest that has got another file for the image's path.
    TestPath {
        above: bool,
    },
    /// The end of the tests for a new connection, without a call.
    EndProbes,
    Stat,
    /// Asks whether fallocate(2) has reserved the image.
    ReadAllocated,
    /// Takes a reservation that was made while the guest ran, without a call. No guest has filled
    /// an image that `is_unwritten`.
    Reserve {
        is_unwritten: bool,
    },
    ReadMark,
    WriteMark(Mark),
    Sync,
    /// A sync that covers no write of this guest, which must therefore not get its error.
    TrySync,
    /// A delay, without a call.
    Pause,
    /// The end of a plan, without a call.
    Enter(Stage),
}

pub(super) const UNLOCK: Step = Step::Unlock(WRITES, DENIES_WRITES);

/// The tests for the numbers below and above the image's.
pub(super) const TEST_PATH: [Step; 2] =
    [Step::TestPath { above: false }, Step::TestPath { above: true }];

impl OpenImage {
    /// The call of a step, unless this kind of export has no use for it.
    pub(super) fn call_for(&self, step: Step) -> Option<Call> {
        let OpenImage { ino, handle, is_writable, is_shared, .. } = *self;
        let lock = |command, kind, first, last| {
            // A shared image is only announced.
            if is_shared && first != IS_EXPORTED {
                return None;
            }
            let lock = self.lock((ino, handle), kind, Span { first, last })?;
            Some(Call::Lock(command, lock))
        };
        let lock_path = |command, kind, id, first, last| {
            Some(Call::Lock(command, self.lock((Ino(id), NO_FILE), kind, Span { first, last })?))
        };
        let kind = if is_writable { Kind::Exclusive } else { Kind::Shared };
        let plain = |op| Call::Op(op, Vec::new());

        match step {
            Step::Announce(HANDS_OVER) if !is_writable => None,
            Step::Announce(byte) => lock(LockCommand::Try, Kind::Shared, byte, byte),
            Step::Lock(byte) => lock(LockCommand::Try, kind, byte, byte),
            Step::Test(byte) => lock(LockCommand::Test, Kind::Exclusive, byte, byte),
            Step::Unlock(first, last) => lock(LockCommand::Unlock, kind, first, last),
            Step::LockPath([id, at]) => lock_path(LockCommand::Try, Kind::Shared, id, at, at),
            Step::UnlockPath(id) => lock_path(LockCommand::Unlock, Kind::Shared, id, 0, u64::MAX),
            Step::TestPath { above } => {
                let (first, last) = if above { (ino.0 + 1, u64::MAX) } else { (0, ino.0 - 1) };
                lock_path(LockCommand::Test, Kind::Exclusive, self.path_id?, first, last)
            }
            Step::Stat => Some(plain(Op::Getattr { ino })),
            Step::ReadAllocated => Some(plain(Op::Query(Query::Allocated(ino)))),
            Step::ReadMark | Step::WriteMark(_) if is_shared => None,
            Step::ReadMark => Some(plain(Op::Getxattr { ino, name: Mark::name() })),
            Step::WriteMark(mark) => {
                let op = Op::Setxattr { ino, name: Mark::name(), mode: XattrMode::Any };
                Some(Call::Op(op, mark.emit()))
            }
            Step::Sync | Step::TrySync => {
                is_writable.then(|| plain(Op::Fsync { ino, handle, data_only: false }))
            }
            Step::Pause | Step::EndProbes | Step::Reserve { .. } | Step::Enter(_) => None,
        }
    }

    /// A lock on the image, or with [`NO_FILE`] on a path. A serverless mount has no locks.
    fn lock(&self, (ino, handle): (Ino, Handle), kind: Kind, span: Span) -> Option<FileLock> {
        if self.is_serverless {
            return None;
        }

        let id = if handle == NO_FILE { self.export_id } else { handle.0 };
        let file = File { ino, family: Family::Fcntl };
        let owner = Owner { client: ClientId(0), id };
        Some(FileLock { file, owner, kind, span, pid: self.pid, handle: handle.0 })
    }
}
