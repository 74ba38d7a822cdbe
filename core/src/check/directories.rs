//! Checks that every directory is reachable from the root directory, by detecting cycles of
//! parents.
//!
//! # Invariants
//!
//! * Directories are added in inode order, so `table` can be binary-searched.
//! * Each directory is traversed at most once; its `state` then serves all its descendants.
//! * Memory is bounded by [`capacity`]; with more directories, no cycle is reported.
//!
//! A missing parent is reported by the comparison of entries and back references, not here.

use super::inode::ROOT;
use super::table::Table;
use crate::arena::{Arena, ArenaFull};
use crate::format::{BlockNo, Ino};

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unknown,
    /// On the path that is being followed.
    OnPath,
    /// The path from here has already been followed to its end.
    Visited,
}

#[derive(Clone, Copy)]
struct Directory {
    ino: Ino,
    parent: Ino,
    blkno: BlockNo,
    state: State,
}

pub(super) struct Directories<'m> {
    table: Table<'m, Directory>,
}

impl<'m> Directories<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Directories<'m>, ArenaFull> {
        Ok(Directories { table: Table::carve(arena, count)? })
    }

    pub(super) fn clear(&mut self) {
        self.table.clear();
    }

    /// Adds a directory. Inode numbers must ascend.
    pub(super) fn push(&mut self, ino: Ino, parent: Ino, blkno: BlockNo) {
        self.table.push(Directory { ino, parent, blkno, state: State::Unknown });
    }

    /// Whether the table overflowed.
    pub(super) fn is_full(&self) -> bool {
        self.table.is_full()
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    fn find(&self, ino: Ino) -> Option<usize> {
        self.table.binary_search_by_key(&ino, |directory| directory.ino).ok()
    }

    /// Follows parents from the directory at index `from`. If that finds a new cycle, returns its
    /// lowest-numbered directory, so each cycle is reported once.
    pub(super) fn climb(&mut self, from: usize) -> Option<(Ino, BlockNo)> {
        let (mut at, mut cycle) = (from, None);
        while self.table[at].state == State::Unknown {
            self.table[at].state = State::OnPath;
            let Directory { ino, parent, .. } = self.table[at];
            let above = self.find(parent).filter(|_| ino != ROOT);
            let Some(above) = above else { break };
            if self.table[above].state == State::OnPath {
                cycle = Some(self.least(above));
                break;
            }
            at = above;
        }
        at = from;
        while self.table[at].state == State::OnPath {
            self.table[at].state = State::Visited;
            let Some(above) = self.find(self.table[at].parent) else { break };
            at = above;
        }
        cycle.map(|at| (self.table[at].ino, self.table[at].blkno))
    }

    /// The lowest index in the cycle that contains `start`.
    fn least(&self, start: usize) -> usize {
        let (mut least, mut at) = (start, start);
        loop {
            least = least.min(at);
            match self.find(self.table[at].parent) {
                Some(above) if above != start => at = above,
                Some(_) | None => return least,
            }
        }
    }
}
