//! Payloads for file locks, which carry batches of messages.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

record! {
    /// A message about a file lock, or about a file's locks.
    ///
    /// The operations of a client are:
    ///
    /// * 1 Try: lock without waiting.
    /// * 2 Wait: lock when possible.
    /// * 3 Test: find a conflicting lock.
    /// * 4 Unlock.
    /// * 5 Cancel a waiting request.
    /// * 6 Held: report a held lock.
    /// * 7 Delegated: the client manages the file's locks itself.
    /// * 8 Return: the delegation ends, and the file's locks have been reported.
    /// * 9 Reported: the report to a new leader is complete.
    ///
    /// Those of the server are:
    ///
    /// * 1 Done.
    /// * 2 Granted.
    /// * 3 Refused, because of this conflicting lock or a cancellation.
    /// * 4 Free: no lock conflicts.
    /// * 5 Queued: the result follows in a `FileLockNotify`.
    /// * 6 Delegate the file to the client.
    /// * 7 Full: the tables have no room.
    /// * 8 Deadlock.
    /// * 9 Recall the delegation.
    pub struct FileLockRecord [56] {
        /// The file.
        ino: U64,
        /// In a Refused, the holder of the conflicting lock. Otherwise 0, or the session's own
        /// client.
        client: U64,
        /// The client's ID for the process or open file that owns the lock.
        owner: U64,
        /// The first byte that is locked.
        first: U64,
        /// The last byte that is locked.
        last: U64,
        /// The client's ID for the request, which the reply echoes; 0 if none.
        request: U64,
        /// The PID, on its own host, of the process that took the lock.
        pid: U32,
        /// The operation.
        what: u8,
        /// 1 for flock(2) locks, 2 for fcntl(2) locks. The two never conflict.
        family: u8,
        /// 1 shared, 2 exclusive.
        kind: u8,
        /// Zero.
        reserved: u8,
    }
}

record! {
    /// A query for the holders of a file's locks.
    ///
    /// The reply uses the operations of a client: Delegated for a client with a delegation, Held
    /// for each lock, Wait for each waiting request, and Reported at the end. A delegation is
    /// recalled, so a later reply lists its locks. The request fails with `Busy` until all clients
    /// have reported their locks to a new leader.
    pub struct HoldersRecord [16] {
        /// The file.
        ino: U64,
        /// Number of leading records to omit from the reply.
        skip: U64,
    }
}

impl Content<'_> for HoldersRecord {
    const BYTES: Bytes = Bytes::of::<HoldersRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<HoldersRecord>()];

    fn parse(payload: &[u8]) -> Result<HoldersRecord, Malformed> {
        exact(payload).copied()
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// Maximum number of messages in one payload.
pub const FILE_LOCKS_MAX: usize = 32;

/// A non-empty, ordered batch of file lock messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLockList<'p>(&'p [FileLockRecord]);

impl<'p> FileLockList<'p> {
    /// Fails unless there are 1 to [`FILE_LOCKS_MAX`] records.
    pub fn new(records: &'p [FileLockRecord]) -> Result<FileLockList<'p>, Malformed> {
        match records.len() {
            1..=FILE_LOCKS_MAX => Ok(FileLockList(records)),
            _ => Err(Malformed::Count),
        }
    }

    /// The messages.
    #[must_use]
    pub fn records(&self) -> &'p [FileLockRecord] {
        self.0
    }
}

impl<'p> Content<'p> for FileLockList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<FileLockRecord>(1, FILE_LOCKS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<FileLockRecord>()];

    fn parse(payload: &'p [u8]) -> Result<FileLockList<'p>, Malformed> {
        let records = <[FileLockRecord]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?;
        FileLockList::new(records)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl FileLockRecord {
    pub(in crate::format::wire) const SAMPLE: FileLockRecord = FileLockRecord {
        ino: U64::new(0x1234),
        client: U64::new(0),
        owner: U64::new(0x5678),
        first: U64::new(0x1000),
        last: U64::new(0x1fff),
        request: U64::new(0x77),
        pid: U32::new(4711),
        what: 2,
        family: 2,
        kind: 1,
        reserved: 0,
    };
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl HoldersRecord {
    pub(in crate::format::wire) const SAMPLE: HoldersRecord =
        HoldersRecord { ino: U64::new(0x1234), skip: U64::new(0x20) };
}
