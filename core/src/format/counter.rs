//! Sharded counters: the usage of quota accounts, and the totals of tagged attributes.
//!
//! Each client writes the counters of its own [`Shard`], and their sum over all shards is the
//! figure. In memory both kinds are a [`Usage`], so that they share their tables. A total's count
//! takes the place of the inodes, and its sum that of the blocks.

use super::account::{Account, QuotaKey, Shard};
use super::key::{ItemKey, Key};
use super::quota::{Usage, UsageRecord};
use super::tag_key::{SHARD_MAX, TagKey, TotalName};
use super::tags::Total;
use crate::error::Corruption;
use heapless::Vec;
use zerocopy::IntoBytes;

/// The figure that a set of counters adds up to. Figures sort like their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    /// The usage of an account.
    Usage(Account),
    /// A total.
    Total(TotalName),
}

impl Figure {
    /// The figure and the shard, if this is the key of a counter.
    #[must_use]
    pub fn of(key: &ItemKey) -> Option<(Figure, Shard)> {
        match *key {
            ItemKey::Quota(QuotaKey::Usage(account, shard)) => Some((account.into(), shard)),
            ItemKey::Tag(TagKey::Counter(name, shard)) => Some((Figure::Total(name), shard)),
            _ => None,
        }
    }

    /// The key of one shard's counter.
    #[must_use]
    pub fn key(self, shard: Shard) -> Key {
        match self {
            Figure::Usage(account) => Key::quota(QuotaKey::Usage(account, shard)),
            Figure::Total(name) => Key::tag(TagKey::Counter(name, shard)),
        }
    }

    /// The first and the last key of its items, which include an account's limits.
    #[must_use]
    pub fn range(self) -> (Key, Key) {
        match self {
            Figure::Usage(account) => Key::quota_range(account.number(), account.number()),
            Figure::Total(_) => (self.key(Shard(0)), self.key(SHARD_MAX)),
        }
    }

    /// Parses the value of one of its counters.
    pub fn parse(self, value: &[u8]) -> Result<Usage, Corruption> {
        match self {
            Figure::Usage(_) => Usage::parse(value),
            Figure::Total(_) => Total::parse(value).map(Usage::from),
        }
    }

    /// Encodes one of its counters.
    #[must_use]
    pub fn emit(self, counter: Usage) -> Vec<u8, { size_of::<UsageRecord>() }> {
        let (usage, total) = (counter.emit(), Total::from(counter).emit());
        let bytes = match self {
            Figure::Usage(_) => usage.as_bytes(),
            Figure::Total(_) => total.as_bytes(),
        };
        Vec::from_slice(bytes).expect("a usage counter is the larger")
    }
}

impl From<Account> for Figure {
    fn from(account: Account) -> Figure {
        Figure::Usage(account)
    }
}

impl From<Total> for Usage {
    fn from(total: Total) -> Usage {
        Usage { inodes: total.count, blocks: total.sum.cast_signed(), offline_blocks: 0 }
    }
}

impl From<Usage> for Total {
    fn from(usage: Usage) -> Total {
        Total { sum: usage.blocks.cast_unsigned(), count: usage.inodes }
    }
}
