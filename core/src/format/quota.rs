//! The values of quota items, and what an inode is charged.
//!
//! # Invariants
//!
//! * In every root, the counters of an account add up to the charges of its counted inodes.
//! * A single counter may have any value, because one client deletes what another has created.
//!   Counters are therefore added with wrapping.

use super::Ino;
use super::account::{Account, QuotaKey};
use super::item::{Inode, parse_empty};
use crate::error::Corruption;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{I64, U64};

/// The highest limit, in blocks or inodes: that many blocks have 2^63 bytes.
pub const LIMIT_MAX: u64 = 1 << 51;

/// Marks the [`top`](Limits::top) of a group as the *place* of the project with the same ID: its
/// parent project in the lower half, and flags.
pub const IS_PLACE: u64 = 1 << 63;
/// The flag of a place whose project is never nested.
pub const SEPARATE: u64 = 1 << 32;

record! {
    /// The limits of an account.
    pub struct LimitsRecord [24] {
        /// The limit on blocks, at most 2^51; 0 for none.
        blocks: U64,
        /// The limit on inodes, at most 2^51; 0 for none.
        inodes: U64,
        /// For a project, its top directory, which may no longer exist. Otherwise see Quotas.
        top: U64,
    }

    /// A usage counter: the changes that the clients with one shard have made to an account.
    pub struct UsageRecord [24] {
        /// Inodes.
        inodes: I64,
        /// Blocks: online, offline and explicitly preallocated.
        blocks: I64,
        /// The offline blocks among them.
        offline_blocks: I64,
    }
}

/// The limits of an account. The fields are those of [`LimitsRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// The limit on blocks; 0 for none.
    pub blocks: u64,
    /// The limit on inodes; 0 for none.
    pub inodes: u64,
    /// The top directory of a project; 0 if there is none. In other accounts the quota commands
    /// keep the nesting of projects and the [generation](Account::GENERATION).
    pub top: Ino,
}

impl Limits {
    /// Parses the value of a limits item.
    pub fn parse(value: &[u8]) -> Result<Limits, Corruption> {
        let record = LimitsRecord::ref_from_bytes(value).map_err(|_| Corruption::Bounds)?;
        let (blocks, inodes) = (record.blocks.get(), record.inodes.get());
        match blocks.max(inodes) <= LIMIT_MAX {
            true => Ok(Limits { blocks, inodes, top: record.top.into() }),
            false => Err(Corruption::Value),
        }
    }

    /// Whether a project with these limits owes nothing to an enclosing one: it is separate, or has
    /// limits and no parent. `group` has the limits of the group with its ID.
    #[must_use]
    pub fn is_independent(&self, group: &Limits) -> bool {
        let place = if group.top.0 & IS_PLACE == 0 { 0 } else { group.top.0 };
        place & SEPARATE != 0 || (place as u32 == 0 && [self.blocks, self.inodes] != [0; 2])
    }

    /// Encodes the limits as an item value.
    #[must_use]
    pub fn emit(&self) -> LimitsRecord {
        LimitsRecord {
            blocks: self.blocks.into(),
            inodes: self.inodes.into(),
            top: self.top.into(),
        }
    }
}

/// An amount of usage, or a change of it. The fields are those of [`UsageRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Inodes.
    pub inodes: i64,
    /// Blocks, as [`Inode::charged_blocks`] counts them.
    pub blocks: i64,
    /// The offline blocks among them.
    pub offline_blocks: i64,
}

impl Usage {
    /// No usage.
    pub const ZERO: Usage = Usage { inodes: 0, blocks: 0, offline_blocks: 0 };

    /// What a counted inode is charged to each of its [`accounts`].
    #[must_use]
    pub fn of(inode: &Inode) -> Usage {
        let (blocks, offline_blocks) = (inode.charged_blocks(), inode.offline_blocks);
        Usage { inodes: 1, blocks: blocks as i64, offline_blocks: offline_blocks as i64 }
    }

    /// The sum.
    #[must_use]
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            inodes: self.inodes.wrapping_add(other.inodes),
            blocks: self.blocks.wrapping_add(other.blocks),
            offline_blocks: self.offline_blocks.wrapping_add(other.offline_blocks),
        }
    }

    /// The difference.
    #[must_use]
    pub fn minus(self, other: Usage) -> Usage {
        Usage {
            inodes: self.inodes.wrapping_sub(other.inodes),
            blocks: self.blocks.wrapping_sub(other.blocks),
            offline_blocks: self.offline_blocks.wrapping_sub(other.offline_blocks),
        }
    }

    /// Parses the value of a usage counter.
    pub fn parse(value: &[u8]) -> Result<Usage, Corruption> {
        UsageRecord::ref_from_bytes(value).map(Usage::from).map_err(|_| Corruption::Bounds)
    }

    /// Encodes the counter as an item value.
    #[must_use]
    pub fn emit(&self) -> UsageRecord {
        UsageRecord {
            inodes: self.inodes.into(),
            blocks: self.blocks.into(),
            offline_blocks: self.offline_blocks.into(),
        }
    }
}

impl From<&UsageRecord> for Usage {
    fn from(record: &UsageRecord) -> Usage {
        Usage {
            inodes: record.inodes.get(),
            blocks: record.blocks.get(),
            offline_blocks: record.offline_blocks.get(),
        }
    }
}

/// The accounts of one inode.
pub type Owners = heapless::Vec<Account, 3>;

/// The accounts of an inode: its owner, its group, and its project if it has one.
#[must_use]
pub fn accounts(inode: &Inode) -> Owners {
    let all =
        [Account::user(inode.uid), Account::group(inode.gid), Account::project(inode.project)];
    let mut owners = Owners::from_array(all);
    owners.truncate(if inode.project == 0 { 2 } else { 3 });
    owners
}

/// A parsed quota item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaValue {
    /// The mark that every inode is counted.
    Complete,
    /// Limits.
    Limits(Limits),
    /// A usage counter.
    Usage(Usage),
}

impl QuotaValue {
    /// Parses the value of the item with this key.
    pub fn parse(key: QuotaKey, value: &[u8]) -> Result<QuotaValue, Corruption> {
        match key {
            QuotaKey::Complete => parse_empty(value).map(|()| QuotaValue::Complete),
            QuotaKey::Limits(_) => Limits::parse(value).map(QuotaValue::Limits),
            QuotaKey::Usage(..) => Usage::parse(value).map(QuotaValue::Usage),
        }
    }
}
