//! Durability conditions of fsync(2) and fdatasync(2).
//!
//! # Invariants
//!
//! * An fsync returns when all earlier changes of this client are durable, in the journal or in a
//!   transaction.
//! * So does an fdatasync, except for the times and data version of files overwritten in place. The
//!   change feeds still durably record that such a file has changed.
//! * Each open file reports a lost write once, because the data cannot be written again.

use super::map::Patch;
use super::{Fs, OpAttempt, Stop, Wait};
use crate::client::op::{Handle, OpError, Reply};
use crate::format::Ino;
use crate::format::item::Inode;
use crate::mutant;
use core::ops::Range;

/// The number of [edits](crate::client::items::ItemCache::edits) that are durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Synced {
    /// For fsync.
    pub all: u64,
    /// For fdatasync.
    pub data: u64,
}

impl Synced {
    /// This many edits are durable for both calls.
    #[must_use]
    pub fn both(edits: u64) -> Synced {
        Synced { all: edits, data: edits }
    }

    /// Advances both counts to at least those of `other`.
    pub fn advance_to(&mut self, other: Synced) {
        *self = Synced { all: self.all.max(other.all), data: self.data.max(other.data) };
    }
}

impl Fs<'_> {
    /// The edit count that must be durable for an fdatasync to need only a device flush.
    #[must_use]
    pub fn needed_for_data(&self) -> u64 {
        self.needed_for_data
    }
}

impl OpAttempt<'_, '_, '_, '_> {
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
        match self.fs.table.take_write_error(handle) {
            true => Err(OpError::Io.into()),
            false => Ok(Reply::Empty),
        }
    }

    /// Applies the metadata change of a write. An fdatasync need not wait for that of an overwrite.
    pub(super) fn apply_write(
        &mut self,
        ino: Ino,
        old: &Inode,
        new: Inode,
        (bytes, patch): (&Range<u64>, &Patch),
    ) -> Result<(), Stop> {
        let Inode { mtime, ctime, data_version, .. } = new;
        let is_in_place =
            patch.old == patch.new && new == Inode { mtime, ctime, data_version, ..*old };
        let is_in_feeds = self.is_in_feeds(old);
        let needed = self.fs.needed_for_data;
        self.plan_patch(ino, old, new, patch, true)?;
        self.put_written_checksums((ino, old), bytes, patch)?;
        self.apply_planned(patch)?;
        mutant!(DataSyncedWithoutSize => self.fs.needed_for_data = needed);

        // No mark excuses the old checksum of listed data.
        let is_listed = self.task.checksums.overwrites_listed_data();
        mutant!(HealedUnitSyncedWithoutChecksum => let is_listed = false);
        if is_in_place && is_in_feeds && !is_listed {
            self.fs.needed_for_data = needed;
        }
        Ok(())
    }

    /// Whether the open transaction already lists an inode in both change feeds.
    pub(super) fn is_in_feeds(&self, inode: &Inode) -> bool {
        [inode.meta_seq, inode.data_seq] == [self.cx.feed_seq; 2]
    }
}
