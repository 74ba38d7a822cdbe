//! Access times, by Linux's `relatime` rule.
//!
//! # Invariants
//!
//! * An update changes only `atime`. The inode keeps its ctime and its place in the change feed, so
//!   reading the files that the feed lists adds no feed entries.
//! * The inode's lock is taken exclusively only if an update is due.
//! * An update that waits for room for dirty items holds no lock, so it delays no read.

use super::{OpAttempt, Stop, Wait};
use crate::client::op::Reply;
use crate::format::Ino;
use crate::format::item::{Inode, Time};
use crate::format::key::Key;
use crate::lock::Mode;
use zerocopy::IntoBytes;

const DAY_SECONDS: i64 = 24 * 60 * 60;

fn is_due(inode: &Inode, now: Time) -> bool {
    let is_stale = inode.atime <= inode.mtime
        || inode.atime <= inode.ctime
        || now.sec.saturating_sub(inode.atime.sec) >= DAY_SECONDS;
    is_stale && inode.atime != now && !inode.protection.immutable
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn update_atime(&mut self, ino: Ino) -> Result<Reply, Stop> {
        if !*self.task.atime_due() {
            self.lock_inodes(&[(ino, Mode::Read)])?;
            if !is_due(&self.inode(ino)?, self.now) {
                return Ok(Reply::Empty);
            }
            *self.task.atime_due() = true;
        }
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        // Another client may have changed the inode between the two locks.
        if !is_due(&inode, self.now) {
            return Ok(Reply::Empty);
        }
        self.fs.changes.clear();
        let updated = Inode { atime: self.now, ..inode };
        self.fs.changes.replace(Key::inode(ino), updated.emit().as_bytes());
        let applied = self.apply();
        if applied == Err(Stop::Wait(Wait::Durable)) {
            self.fs.release_locks(self.cx, self.task);
        }
        applied.map(|()| Reply::Empty)
    }
}
