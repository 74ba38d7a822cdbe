//! File locks: what programs on all hosts hold of files by flock(2) and fcntl(2).
//!
//! They are the programs' own, and not to be taken for [cluster locks](crate::lock), by which
//! mounts keep their caches coherent. Nothing of them is on the device: mounts know what their
//! programs hold, and the leader what has to be known by all.
//!
//! # Who decides
//!
//! For each file either one mount decides alone, or the leader does:
//!
//! ```text
//!               somebody asks, nobody else has any lock of the file
//!   the leader ----------------------------------------------------> one mount, alone
//!   decides    <---------------------------------------------------- decides, and asks nobody
//!               another mount asks, or a program has to wait: it tells
//!               the leader what its programs hold, and yields
//! ```
//!
//! So a file that one host locks costs nothing after the first time; and whoever waits does so at
//! the leader, who sees all that wait for each other.
//!
//! # Invariants
//!
//! * Of two programs' locks of one file whose ranges meet, both are shared; whichever hosts they
//!   are on, and whatever happened to servers since.
//! * A leader decides nothing before each mount on record has said what its programs hold and where
//!   it decides alone, or was evicted.
//! * What a mount's programs hold goes when the mount is evicted. By then its lease is over, and
//!   all that they do with any file of it fails.
//! * Locks end with the program or the descriptor that they belong to, whether the leader can be
//!   reached or not.
//! * Who waits is served before those who came later and hold nothing yet. Who waits for himself,
//!   by way of others who wait, is told so.
//!
//! `docs/internals/file-locks.md` says what follows for programs, and when something goes wrong.

pub mod client;
pub mod server;

mod message;
mod table;
mod waiters;

pub use message::{Ask, Message, Tell, Unknown};

#[cfg(test)]
mod tests;

use crate::format::{ClientId, Ino};

/// Which locks of a file: those of flock(2) and those of fcntl(2) don't see each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// Of flock(2): of whole files, each owned by an open file.
    Whole,
    /// Of fcntl(2): of ranges, each owned by a process or an open file.
    Ranges,
}

/// What a lock is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct File {
    /// The inode.
    pub ino: Ino,
    /// Which of its locks.
    pub family: Family,
}

impl File {
    const MIN: File = File { ino: Ino(0), family: Family::Whole };
    const MAX: File = File { ino: Ino(u64::MAX), family: Family::Ranges };

    /// Both sets of locks of an inode, in their order.
    fn both(ino: Ino) -> [File; 2] {
        [Family::Whole, Family::Ranges].map(|family| File { ino, family })
    }
}

/// Who has a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// The mount; 0 where only one is meant.
    pub client: ClientId,
    /// Its name for a process or an open file.
    pub id: u64,
}

/// What others may have at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Shared locks.
    Shared,
    /// None.
    Exclusive,
}

impl Kind {
    /// The kinds of other owners' locks that conflict with this one.
    fn conflicts(self) -> &'static [Kind] {
        match self {
            Kind::Shared => &[Kind::Exclusive],
            Kind::Exclusive => &[Kind::Shared, Kind::Exclusive],
        }
    }
}

/// Bytes of a file, from the first to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The first.
    pub first: u64,
    /// The last.
    pub last: u64,
}

impl Span {
    /// Every byte that a file may ever have.
    pub const ALL: Span = Span { first: 0, last: u64::MAX };

    /// Whether they have a byte in common.
    #[must_use]
    pub fn meets(self, other: Span) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether they have a byte in common, or one begins where the other ends.
    fn touches(self, other: Span) -> bool {
        self.first <= other.last.saturating_add(1) && other.first <= self.last.saturating_add(1)
    }
}

/// A lock that somebody has or wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLock {
    /// Of what.
    pub file: File,
    /// Whose.
    pub owner: Owner,
    /// What others may have beside it.
    pub kind: Kind,
    /// Of which bytes.
    pub span: Span,
    /// The process that took it, as its host numbers them.
    pub pid: u32,
    /// The open file that it was taken through, where that is known; else 0.
    pub handle: u64,
}

impl FileLock {
    /// Whether both can't be had at a time.
    #[must_use]
    pub fn excludes(&self, other: &FileLock) -> bool {
        self.file == other.file
            && self.owner != other.owner
            && self.span.meets(other.span)
            && (self.kind == Kind::Exclusive || other.kind == Kind::Exclusive)
    }
}
