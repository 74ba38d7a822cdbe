//! Cluster-wide advisory file locks: flock(2) and fcntl(2).
//!
//! These locks belong to programs, and are separate from the [cluster locks](crate::lock) that keep
//! the clients' caches coherent. They are never stored on the device. Each client knows the locks
//! of its own programs, and the leader knows those of files that are not delegated.
//!
//! # Delegation
//!
//! The locks of a file are managed either by the leader or, under a *delegation*, by one client:
//!
//! ```text
//!               a request arrives, and no other client has a lock on the file
//!   managed by -----------------------------------------------------> delegated to one client,
//!   the leader <----------------------------------------------------- which sends no messages
//!               another client requests a lock, or a program must wait:
//!               the client reports its locks and returns the delegation
//! ```
//!
//! So a file that only one host locks costs no messages after the first. All waiting happens at the
//! leader, which can therefore detect deadlocks.
//!
//! # Invariants
//!
//! * If two owners hold overlapping locks on a file, both locks are shared, on any hosts and across
//!   any leader changes.
//! * A new leader grants nothing until every client on record has reported its locks and
//!   delegations, or has been evicted.
//! * A client's locks are released when it is evicted. By then its lease has expired, and all its
//!   programs' file operations fail.
//! * A lock ends with its process or open file, whether or not the leader is reachable.
//! * As in Linux, only a held lock delays a request, and a waiter never does. A wait that would
//!   close a cycle fails as a deadlock.
//!
//! `docs/internals/cluster/file-locks.md` describes the consequences for programs, and the failure
//! cases.

pub mod client;
pub mod server;

mod message;
mod table;
mod waiters;

pub use message::{ClientOp, LeaderOp, Malformed, Message};

#[cfg(test)]
mod tests;

use crate::format::{ClientId, Ino};

/// The lock namespace. flock(2) and fcntl(2) locks do not conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// flock(2): whole-file locks, owned by an open file.
    Flock,
    /// fcntl(2): byte-range locks, owned by a process or an open file.
    Fcntl,
}

/// The object of a lock: an inode and a lock namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct File {
    /// The inode.
    pub ino: Ino,
    /// The lock namespace.
    pub family: Family,
}

impl File {
    const MIN: File = File { ino: Ino(0), family: Family::Flock };
    const MAX: File = File { ino: Ino(u64::MAX), family: Family::Fcntl };

    /// Both namespaces of an inode, in sort order.
    fn both(ino: Ino) -> [File; 2] {
        [Family::Flock, Family::Fcntl].map(|family| File { ino, family })
    }
}

/// The owner of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// The client; 0 within a client's own tables.
    pub client: ClientId,
    /// The client's id for a process or an open file.
    pub id: u64,
}

/// The lock mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Compatible with other shared locks.
    Shared,
    /// Compatible with no other lock.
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

/// An inclusive byte range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The first byte.
    pub first: u64,
    /// The last byte.
    pub last: u64,
}

impl Span {
    /// All possible bytes of a file.
    pub const ALL: Span = Span { first: 0, last: u64::MAX };

    /// Whether the ranges overlap.
    #[must_use]
    pub fn overlaps(self, other: Span) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether the ranges overlap or are adjacent.
    fn touches(self, other: Span) -> bool {
        self.first <= other.last.saturating_add(1) && other.first <= self.last.saturating_add(1)
    }
}

/// A held or requested lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLock {
    /// The file.
    pub file: File,
    /// The owner.
    pub owner: Owner,
    /// The mode.
    pub kind: Kind,
    /// The byte range.
    pub span: Span,
    /// The pid of the locking process on its own host.
    pub pid: u32,
    /// The open file through which it was taken; 0 if unknown.
    pub handle: u64,
}

impl FileLock {
    /// Whether the two locks conflict.
    #[must_use]
    pub fn conflicts_with(&self, other: &FileLock) -> bool {
        self.file == other.file
            && self.owner != other.owner
            && self.span.overlaps(other.span)
            && (self.kind == Kind::Exclusive || other.kind == Kind::Exclusive)
    }
}
