//! Payloads for cluster locks.
//!
//! Each lock message is a request that gets an immediate, empty reply. The reply confirms only that
//! the message was processed, not that the lock was granted or released. The result arrives as a
//! separate request from the other side for the same lock. Waiting for locks therefore never fills
//! a session's request window.
//!
//! Lock names, modes and generations are validated by the `lock` module, not here.

use super::super::{Malformed, exact, reserved, take};
use super::content::{Bytes, Content, Emitter, Structure};
use super::space::{ManifestRoot, RootRecord};
use crate::format::key::KeyBytes;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U64};

/// Maximum number of locks in one reply to a recover request.
pub const HELD_LOCKS_MAX: usize = 128;

record! {
    /// A message about a lock.
    ///
    /// The modes are 0 null, 1 read, 2 write and 3 write-only. The lock of a single inode is named
    /// by that inode's key.
    ///
    /// A Release answers the Revoke of the same grant, even if the two cross. That Revoke gets no
    /// other answer.
    pub struct LockRecord [38] {
        /// From clients: 1 Request, 2 Release. From the server: 3 Grant, 4 Revoke, 5 Refuse.
        kind: u8,
        /// Request and Refuse: the requested mode. Release: the retained mode, null or read. Grant:
        /// the granted mode. Revoke: the mode that may be retained, null or read.
        mode: u8,
        /// The lock's first key.
        name: KeyBytes,
        /// Release, Grant and Revoke: the generation of the grant. Otherwise 0.
        generation: U64,
        /// In a Refuse, the reason: 1 the server's table is full, 2 the client has reached its
        /// limit, 3 the free entries are reserved for recovering clients. Otherwise 0.
        refusal: u8,
    }

    /// A lock that a client held when it lost its leader.
    pub struct HeldRecord [28] {
        /// The lock's first key.
        name: KeyBytes,
        /// The held mode; never null.
        mode: u8,
    }

    /// The header of a list of held locks.
    pub struct HeldLocksRecord [8] {
        /// Number of records that follow.
        count: U16,
        /// Zero.
        reserved: [u8; 6],
    }
}

impl LockRecord {
    /// [`LockRecord::kind`] of a request.
    pub const REQUEST: u8 = 1;
    /// [`LockRecord::kind`] of a release.
    pub const RELEASE: u8 = 2;
    /// [`LockRecord::kind`] of a grant.
    pub const GRANT: u8 = 3;
    /// [`LockRecord::kind`] of a revoke.
    pub const REVOKE: u8 = 4;
    /// [`LockRecord::kind`] of a refusal.
    pub const REFUSE: u8 = 5;
}

impl Content<'_> for LockRecord {
    const BYTES: Bytes = Bytes::of::<LockRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<LockRecord>()];

    fn parse(payload: &[u8]) -> Result<LockRecord, Malformed> {
        exact(payload).copied()
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl LockRecord {
    pub(in crate::format::wire) fn sample(kind: u8, name: KeyBytes) -> LockRecord {
        LockRecord { kind, mode: 1, name, generation: 0x77.into(), refusal: 0 }
    }
}

/// A lock notification from the server: a grant, revoke or refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockNotify {
    /// The message.
    pub lock: LockRecord,
    /// The newest durable manifest, present if and only if the message is a grant. The client must
    /// not read an older manifest under the grant.
    pub root: Option<ManifestRoot>,
}

impl Content<'_> for LockNotify {
    const BYTES: Bytes = Bytes::of::<LockRecord>().and::<RootRecord>(0, 1);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<LockRecord>(), Structure::of::<RootRecord>()];

    fn parse(payload: &[u8]) -> Result<LockNotify, Malformed> {
        let (lock, rest) = take::<LockRecord>(payload)?;
        let root = match lock.kind {
            LockRecord::GRANT => Some(ManifestRoot::parse(exact(rest)?)?),
            _ if rest.is_empty() => None,
            _ => return Err(Malformed::Length),
        };
        Ok(LockNotify { lock: *lock, root })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&self.lock);
        if let Some(root) = &self.root {
            to.put(&root.record());
        }
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl LockNotify {
    pub(in crate::format::wire) fn sample(kind: u8, name: KeyBytes) -> LockNotify {
        let root = (kind == LockRecord::GRANT).then(ManifestRoot::sample);
        LockNotify { lock: LockRecord::sample(kind, name), root }
    }
}

/// Locks that a client holds, by ascending name, each once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLocks<'p>(&'p [HeldRecord]);

impl<'p> HeldLocks<'p> {
    /// Fails unless the locks strictly ascend by name and number at most [`HELD_LOCKS_MAX`].
    pub fn new(locks: &'p [HeldRecord]) -> Result<HeldLocks<'p>, Malformed> {
        if locks.len() > HELD_LOCKS_MAX {
            return Err(Malformed::Count);
        }
        if !locks.is_sorted_by(|a, b| a.name < b.name) {
            return Err(Malformed::Range);
        }
        Ok(HeldLocks(locks))
    }

    /// The locks, by ascending name. An empty list means that there are no more.
    #[must_use]
    pub fn records(&self) -> &'p [HeldRecord] {
        self.0
    }
}

impl<'p> Content<'p> for HeldLocks<'p> {
    const BYTES: Bytes = Bytes::of::<HeldLocksRecord>().and::<HeldRecord>(0, HELD_LOCKS_MAX);
    const RECORDS: &'static [Structure] =
        &[Structure::of::<HeldLocksRecord>(), Structure::of::<HeldRecord>()];

    fn parse(payload: &'p [u8]) -> Result<HeldLocks<'p>, Malformed> {
        let (record, rest) = take::<HeldLocksRecord>(payload)?;
        reserved(&record.reserved)?;
        let count = usize::from(record.count.get());
        let locks = <[HeldRecord]>::ref_from_bytes_with_elems(rest, count)
            .map_err(|_| Malformed::Length)?;
        HeldLocks::new(locks)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&HeldLocksRecord { count: (self.0.len() as u16).into(), reserved: [0; 6] });
        to.put(self.0);
    }
}
