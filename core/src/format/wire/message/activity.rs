//! Payloads about what a mount does and waits for. The leader only passes them on.
//!
//! All figures are running totals, so any number of programs can take differences. They are only
//! displayed; no decision depends on them.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::key::KeyBytes;
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

/// Maximum number of locks in an [`Activity`].
pub const AWAITED_LOCKS_MAX: usize = 16;
/// Maximum number of exported files in an [`Activity`].
pub const EXPORT_RECORDS_MAX: usize = 8;

record! {
    /// A request for a mount's activity.
    pub struct ActivityQuery [16] {
        /// The mount.
        client: U64,
        /// The mount measures its waits for at least this long from now.
        watch_ms: U32,
        /// The number of exported files to skip; 2^32 - 1 asks for the files that are read
        /// repeatedly instead.
        skip: U32,
    }

    /// Completed requests.
    pub struct TrafficRecord [32] {
        /// Their number.
        operations: U64,
        /// The sum of their latencies. It wraps around.
        latency_ns: U64,
        /// The bytes of file data that they have read.
        bytes_read: U64,
        /// The bytes of file data that they have written.
        bytes_written: U64,
    }

    /// A mount's totals.
    pub struct ActivityRecord [80] {
        /// Identifies a period of measuring. Only records of one period can be compared.
        period: U64,
        /// The time since that period began.
        elapsed_us: U64,
        /// The time for which at least one operation has waited for the device.
        device_us: U64,
        /// The same for cluster locks.
        locks_us: U64,
        /// The same for other answers of the leader.
        leader_us: U64,
        /// The requests of programs, without those of exports.
        traffic: TrafficRecord,
        /// The number of `AwaitedLockRecord`s that follow.
        locks: U64,
    }

    /// A cluster lock for which a mount has waited recently.
    pub struct AwaitedLockRecord [59] {
        /// Changes whenever the totals begin again at zero.
        serial: U64,
        /// The inode for which the lock was mostly needed; 0 if it covers none.
        ino: U64,
        /// The number of waits.
        waits: U64,
        /// The time for which at least one operation has waited.
        waited_us: U64,
        /// The lock.
        name: KeyBytes,
    }

    /// A file that is exported as a virtual disk.
    pub struct ExportRecord [40] {
        /// The file.
        ino: U64,
        /// The requests of its guests.
        traffic: TrafficRecord,
    }
}

impl Content<'_> for ActivityQuery {
    const BYTES: Bytes = Bytes::of::<ActivityQuery>();
    const RECORDS: &'static [Structure] = &[Structure::of::<ActivityQuery>()];

    fn parse(payload: &[u8]) -> Result<ActivityQuery, Malformed> {
        exact(payload).copied()
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// A mount's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity<'p> {
    /// Its totals.
    pub totals: &'p ActivityRecord,
    /// As many locks as `totals` states, and at most [`AWAITED_LOCKS_MAX`].
    pub locks: &'p [AwaitedLockRecord],
    /// At most [`EXPORT_RECORDS_MAX`] files, by inode number. A list that is not full is the end.
    pub exports: &'p [ExportRecord],
}

impl<'p> Content<'p> for Activity<'p> {
    const BYTES: Bytes = Bytes::of::<ActivityRecord>()
        .and::<AwaitedLockRecord>(0, AWAITED_LOCKS_MAX)
        .and::<ExportRecord>(0, EXPORT_RECORDS_MAX);
    const RECORDS: &'static [Structure] = &[
        Structure::of::<TrafficRecord>(),
        Structure::of::<ActivityRecord>(),
        Structure::of::<AwaitedLockRecord>(),
        Structure::of::<ExportRecord>(),
    ];

    fn parse(payload: &'p [u8]) -> Result<Activity<'p>, Malformed> {
        let (totals, rest) =
            ActivityRecord::ref_from_prefix(payload).map_err(|_| Malformed::Length)?;
        let count = usize::try_from(totals.locks.get()).map_err(|_| Malformed::Range)?;
        let (locks, rest) = <[AwaitedLockRecord]>::ref_from_prefix_with_elems(rest, count)
            .map_err(|_| Malformed::Length)?;
        let exports = <[ExportRecord]>::ref_from_bytes(rest).map_err(|_| Malformed::Length)?;
        if locks.len() > AWAITED_LOCKS_MAX || exports.len() > EXPORT_RECORDS_MAX {
            return Err(Malformed::Range);
        }
        Ok(Activity { totals, locks, exports })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.totals);
        to.put(self.locks);
        to.put(self.exports);
    }
}
