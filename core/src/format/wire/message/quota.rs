//! Quota messages: the assignment of a shard, and the root that contains new limits.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use super::space::{ManifestRoot, RootRecord};
use crate::format::Ino;
use crate::format::account::Shard;
use crate::record;
use zerocopy::little_endian::{U16, U64};

record! {
    /// The reply to a request for a shard.
    pub struct ShardRecord [48] {
        /// The client's shard, from 1.
        shard: U16,
        /// Zero.
        reserved: [u8; 6],
        /// The lowest inode number that was never lent.
        ino_next: U64,
        /// A manifest that contains all changes of the shard's earlier clients.
        root: RootRecord,
    }
}

/// A client's shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardGrant {
    /// The shard.
    pub shard: Shard,
    /// The lowest inode number that was never lent.
    pub ino_next: Ino,
    /// A manifest that contains all changes of the shard's earlier clients.
    pub root: ManifestRoot,
}

impl Content<'_> for ShardGrant {
    const BYTES: Bytes = Bytes::of::<ShardRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<ShardRecord>()];

    fn parse(payload: &[u8]) -> Result<ShardGrant, Malformed> {
        let record: &ShardRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let shard = Shard(record.shard.get());
        if shard < Shard::FIRST {
            return Err(Malformed::Value);
        }
        let root = ManifestRoot::parse(&record.root)?;
        Ok(ShardGrant { shard, ino_next: record.ino_next.into(), root })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&ShardRecord {
            shard: self.shard.0.into(),
            reserved: [0; 6],
            ino_next: self.ino_next.into(),
            root: self.root.record(),
        });
    }
}

impl Content<'_> for ManifestRoot {
    const BYTES: Bytes = Bytes::of::<RootRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<RootRecord>()];

    fn parse(payload: &[u8]) -> Result<ManifestRoot, Malformed> {
        let record: &RootRecord = exact(payload)?;
        ManifestRoot::parse(record)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&self.record());
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl ShardGrant {
    pub(in crate::format::wire) fn sample() -> ShardGrant {
        ShardGrant { shard: Shard(0x0102), ino_next: Ino(0x0800), root: ManifestRoot::sample() }
    }
}
