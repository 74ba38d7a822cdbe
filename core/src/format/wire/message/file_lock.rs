//! Payloads about file locks: some messages at a time.
//!
//! What this file deliberately doesn't know: what they mean.

use super::super::{Malformed, whole};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

record! {
    /// A message about a file lock, or about a file's locks.
    pub struct FileLockRecord [56] {
        /// The file.
        ino: U64,
        /// Whose mount has the lock; 0: that of the client of this session.
        client: U64,
        /// The mount's name for the process or the open file that has it.
        owner: U64,
        /// The first byte that is locked.
        first: U64,
        /// The last one.
        last: U64,
        /// The client's number for the request that this is about; 0: none.
        request: U64,
        /// The process that took the lock, as its host numbers them.
        pid: U32,
        /// From clients: 1 Try, 2 Wait, 3 Test, 4 Give, 5 Cancel, 6 Held, 7 Alone, 8 Yield, 9
        /// Reported. From the server: 1 Done, 2 Granted, 3 Refused, 4 Free, 5 Waits, 6 Decide, 7
        /// Full, 8 Deadlock, 9 Recall.
        what: u8,
        /// 1 locks of flock(2), 2 of fcntl(2).
        family: u8,
        /// 1 shared, 2 exclusive.
        kind: u8,
        /// Zero.
        reserved: u8,
    }
}

record! {
    /// A question for who has locked a file.
    pub struct HoldersRecord [16] {
        /// The file.
        ino: U64,
        /// How many records of the answer are left out at its beginning.
        skip: U64,
    }
}

impl Content<'_> for HoldersRecord {
    const BYTES: Bytes = Bytes::of::<HoldersRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<HoldersRecord>()];

    fn parse(payload: &[u8]) -> Result<HoldersRecord, Malformed> {
        whole(payload).copied()
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// Most messages in one payload.
pub const FILE_LOCKS_MAX: usize = 32;

/// Messages about file locks, at least one, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileLockList<'p>(&'p [FileLockRecord]);

impl<'p> FileLockList<'p> {
    /// These, if they are 1 to [`FILE_LOCKS_MAX`].
    pub fn new(records: &'p [FileLockRecord]) -> Result<FileLockList<'p>, Malformed> {
        match records.len() {
            1..=FILE_LOCKS_MAX => Ok(FileLockList(records)),
            _ => Err(Malformed::Count),
        }
    }

    /// Them.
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

/// As the tests' vectors have it.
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

/// As the tests' vectors have it.
#[cfg(test)]
impl HoldersRecord {
    pub(in crate::format::wire) const SAMPLE: HoldersRecord =
        HoldersRecord { ino: U64::new(0x1234), skip: U64::new(0x20) };
}
