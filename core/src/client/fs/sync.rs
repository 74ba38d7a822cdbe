//! What fsync(2) and fdatasync(2) wait for.
//!
//! # Invariants
//!
//! * An fsync is answered when all changes of the mount are durable that were made before it.
//! * So is an fdatasync, but for the times and the data version of files that were overwritten in
//!   place. That such a file has changed is durable in the feeds all the same.
//! * Each open file is told once of a flush that has failed: what was lost with it, nobody can
//!   write again.
//!
//! What this module deliberately doesn't know: whether the journal sees to it, or a transaction.

use super::map::Patch;
use super::{Fs, Run, Stop, Wait};
use crate::client::op::{Handle, OpError, Reply};
use crate::format::Ino;
use crate::format::item::Inode;
use crate::mutant::{Mutant, is_active};

/// How many [edits](crate::client::items::ItemCache::edits) are durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Synced {
    /// As an fsync wants them.
    pub all: u64,
    /// As an fdatasync does.
    pub data: u64,
}

impl Synced {
    /// So many are, in every respect.
    #[must_use]
    pub fn whole(edits: u64) -> Synced {
        Synced { all: edits, data: edits }
    }

    /// These are durable too.
    pub fn reach(&mut self, other: Synced) {
        *self = Synced { all: self.all.max(other.all), data: self.data.max(other.data) };
    }
}

impl Fs<'_> {
    /// If so many edits are durable, a flush of the device is all that an fdatasync needs.
    #[must_use]
    pub fn needed_for_data(&self) -> u64 {
        self.needed_for_data
    }
}

impl Run<'_, '_, '_, '_> {
    pub(super) fn fsync(
        &mut self,
        ino: Ino,
        handle: Handle,
        data_only: bool,
    ) -> Result<Reply, Stop> {
        self.check_handle(ino, handle)?;
        let edits = *self.task.sync.get_or_insert(self.cx.items.edits());
        let synced = if data_only { self.cx.synced.data } else { self.cx.synced.all };
        if synced < edits && self.cx.items.usage().dirty_items > 0 {
            return Err(Wait::Synced { data_only }.into());
        }
        match self.fs.table.tell_write_error(handle) {
            true => Err(OpError::Io.into()),
            false => Ok(Reply::Empty),
        }
    }

    /// Applies what a write changes, which an fdatasync may not have to wait for.
    pub(super) fn apply_write(
        &mut self,
        ino: Ino,
        old: &Inode,
        new: Inode,
        patch: &Patch,
    ) -> Result<(), Stop> {
        let Inode { mtime, ctime, data_version, .. } = new;
        let is_in_place =
            patch.old == patch.new && new == Inode { mtime, ctime, data_version, ..*old };
        let is_in_feeds = [old.meta_seq, old.data_seq] == [self.cx.feed_seq; 2];
        let needed = self.fs.needed_for_data;
        self.apply_patch(ino, old, new, patch)?;
        if (is_in_place && is_in_feeds) || is_active(Mutant::DataSyncedWithoutSize) {
            self.fs.needed_for_data = needed;
        }
        Ok(())
    }
}
