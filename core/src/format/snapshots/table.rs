//! A node's copy of the records of the snapshots.

use super::{Era, SNAPSHOTS_MAX, Snapshot, SnapshotName, SnapshotSpec, SnapshotState};
use crate::arena::{Arena, ArenaFull};
use crate::error::Corruption;
use crate::format::btree::TreeRoot;
use crate::format::{Ino, RunId, Seq};

/// Snapshots, by ascending era and inode numbers.
pub struct SnapshotTable<'m> {
    records: &'m mut [Snapshot],
    len: usize,
}

impl<'m> SnapshotTable<'m> {
    /// Allocates an empty table.
    pub fn carve(arena: &mut Arena<'m>) -> Result<SnapshotTable<'m>, ArenaFull> {
        let unused = Snapshot {
            era: Era(0),
            state: SnapshotState::Deleting,
            manifest: TreeRoot::EMPTY,
            next_seq: Seq(0),
            next_run: RunId(0),
            seq_stable: Seq(0),
            first_ino: Ino(0),
            view_inos: 0,
            run_blocks: 0,
            spec: SnapshotSpec::new(SnapshotName([0; _]), 0, 0),
        };
        Ok(SnapshotTable { records: arena.slice(SNAPSHOTS_MAX as u32, |_| unused)?, len: 0 })
    }

    /// All of them.
    #[must_use]
    pub fn all(&self) -> &[Snapshot] {
        &self.records[..self.len]
    }

    /// The one with this era.
    #[must_use]
    pub fn find(&self, era: Era) -> Option<&Snapshot> {
        self.all().iter().find(|it| it.era == era)
    }

    /// Appends a snapshot, which must follow the last.
    pub fn push(&mut self, new: &Snapshot) -> Result<(), Corruption> {
        if self.all().last().is_some_and(|it| it.era >= new.era || it.end_ino() > new.first_ino) {
            return Err(Corruption::Order);
        }
        *self.records.get_mut(self.len).ok_or(Corruption::Bounds)? = *new;
        self.len += 1;
        Ok(())
    }

    /// Replaces the one with this era, or removes it.
    pub fn update(&mut self, era: Era, new: Option<&Snapshot>) {
        let at = self.all().iter().position(|it| it.era == era).expect("it is in the table");
        if let Some(new) = new {
            self.records[at] = *new;
        } else {
            self.records.copy_within(at + 1..self.len, at);
            self.len -= 1;
        }
    }

    /// Removes all.
    pub fn clear(&mut self) {
        self.len = 0;
    }
}
