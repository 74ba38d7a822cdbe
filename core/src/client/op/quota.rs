//! The operations that administer quotas, and the records in their buffers.

use crate::format::Ino;
use crate::format::account::Account;
use crate::format::key::Key;
use crate::format::quota::{Limits, LimitsRecord, UsageRecord};
use zerocopy::little_endian::{U32, U64};

/// The most accounts whose limits one [`QuotaOp::SetLimits`] changes.
pub const LIMITS_PER_CHANGE: usize = 128;

crate::record! {
    /// An account in a listing.
    pub struct AccountRecord [56] {
        /// Its [number](Account::number). An entry with number 0 means that every inode is counted.
        account: U64,
        /// Its limits.
        limits: LimitsRecord,
        /// The sum of its counters.
        usage: UsageRecord,
    }

    /// The new limits of an account.
    pub struct NewLimitsRecord [32] {
        /// Its [number](Account::number).
        account: U64,
        /// Its limits.
        limits: LimitsRecord,
    }

    /// The project of an inode.
    pub struct ProjectRecord [8] {
        /// Its project; 0 for none.
        project: U32,
        /// For a directory, the project of its parent, where the root's is 0. Otherwise 0.
        parent_project: U32,
    }

    /// The progress of counting or of assigning a project.
    pub struct ProgressRecord [24] {
        /// The inodes that the operation has changed.
        changed: U64,
        /// When counting, all inodes below this number are counted.
        next: U64,
        /// When counting, the value of `next` at which the volume is marked as completely counted.
        end: U64,
    }
}

impl NewLimitsRecord {
    /// The record that gives an account these limits.
    #[must_use]
    pub fn new(account: Account, limits: &Limits) -> NewLimitsRecord {
        NewLimitsRecord { account: account.number().into(), limits: limits.emit() }
    }
}

/// An operation on quotas. All but [`Project`](Self::Project) are for root only
/// ([`NotPermitted`](super::OpError::NotPermitted)). On a volume without quotas each fails with
/// [`NotSupported`](super::OpError::NotSupported).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaOp {
    /// Fills the buffer with an [`AccountRecord`] for each account in a range that has usage or
    /// limits, in order. It shows all changes of this client, and all committed ones of others. If
    /// the buffer is full, more accounts may follow. [`Reply::Bytes`](super::Reply::Bytes).
    List {
        /// The first key to read.
        first: Key,
        /// The last key to read.
        last: Key,
    },
    /// A [`ProjectRecord`] in the buffer.
    Project {
        /// The inode.
        ino: Ino,
    },
    /// Atomically sets the limits in the buffer: up to [`LIMITS_PER_CHANGE`] of
    /// [`NewLimitsRecord`], for different accounts whose ID is not 0
    /// ([`Invalid`](super::OpError::Invalid)). Ends when they are committed, and known to the other
    /// clients that respond. [`Reply::Empty`](super::Reply::Empty).
    ///
    /// If they include a [generation](Account::GENERATION) other than 0, it must follow the current
    /// one. Otherwise nothing changes ([`Again`](super::OpError::Again)).
    SetLimits,
    /// Sets the project of an inode, unless it has no name in `dir`, or is an
    /// [agent's file](super::archive::AGENT_FILE_MODE) there. No limit refuses it, and no time
    /// changes. A [`ProgressRecord`] in the buffer.
    Assign {
        /// The inode.
        ino: Ino,
        /// The directory in which the caller has found it; 0 for any.
        dir: Ino,
        /// The project; 0 for none.
        project: u32,
    },
    /// Counts the inodes of the next lock group that this client has not scanned. After the last it
    /// commits the mark that every inode is counted. A [`ProgressRecord`] in the buffer.
    Count,
}

impl QuotaOp {
    /// Lists the accounts with these [numbers](Account::number) and those between them.
    #[must_use]
    pub fn list(first: u64, last: u64) -> QuotaOp {
        let range = Key::quota_range(first, last);
        QuotaOp::List { first: range.0, last: range.1 }
    }

    /// Whether the operation may modify the volume.
    #[must_use]
    pub fn writes(&self) -> bool {
        match self {
            QuotaOp::List { .. } | QuotaOp::Project { .. } => false,
            QuotaOp::SetLimits | QuotaOp::Assign { .. } | QuotaOp::Count => true,
        }
    }
}
