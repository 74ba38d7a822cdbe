//! The sizes of the checker's tables that depend on a volume's contents.
//!
//! The checker allocates nothing, so it begins with room for a typical volume of this size. One
//! that is full of small files, or whose runs lie in fragments, needs more. Its caller then carves
//! another checker with [more room](Room::enlarged).

use super::finding::Limit;

/// The factor by which a table that has overflowed grows.
const GROWTH: u32 = 4;
const RUNS_MAX: u32 = 1 << 24;
const DIRECTORIES_MAX: u32 = 1 << 28;

/// The capacities of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Runs of one manifest.
    pub runs: u32,
    /// Directories.
    pub directories: u32,
}

impl Room {
    /// For a volume of this many blocks. That is four times the runs at which commits stall, plus
    /// an eighth of the volume in segments.
    #[must_use]
    pub fn typical(blocks: u64) -> Room {
        let runs = (4096 + blocks / 2048).min(blocks / 3);
        let directories = 65_536 + blocks / 64;
        Room {
            runs: runs.min(RUNS_MAX.into()) as u32,
            directories: directories.min(DIRECTORIES_MAX.into()) as u32,
        }
    }

    /// The room for another check after this overflow, unless that table cannot grow.
    #[must_use]
    pub fn enlarged(self, limit: Limit) -> Option<Room> {
        let grown = |count: u32, most: u32| (count.max(1) * GROWTH).min(most);
        let room = match limit {
            Limit::Runs => Room { runs: grown(self.runs, RUNS_MAX), ..self },
            Limit::Directories => {
                Room { directories: grown(self.directories, DIRECTORIES_MAX), ..self }
            }
            Limit::Clients | Limit::Numbers => self,
        };
        (room != self).then_some(room)
    }
}
