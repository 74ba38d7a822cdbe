//! Payloads for snapshots.
//!
//! These messages are sent only on a volume with the feature `snapshots`.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::snapshots::{Snapshot, SnapshotRecord, SnapshotSpec, SnapshotSpecRecord};
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::U32;

/// The most snapshots in one reply.
pub const SNAPSHOT_LIST_MAX: usize = 4;

record! {
    /// A request to create a snapshot.
    pub struct CreateSnapshotRecord [352] {
        /// The longest that the mounts may pause, in milliseconds; not 0.
        timeout_ms: U32,
        /// Zero.
        reserved: [u8; 4],
        /// The snapshot.
        spec: SnapshotSpecRecord,
    }
}

impl CreateSnapshotRecord {
    /// A request with a timeout of at least 1 ms.
    #[must_use]
    pub fn new(spec: &SnapshotSpec, timeout_ms: u32) -> CreateSnapshotRecord {
        let timeout_ms = timeout_ms.max(1).into();
        CreateSnapshotRecord { timeout_ms, reserved: [0; 4], spec: spec.emit() }
    }
}

impl<'p> Content<'p> for &'p CreateSnapshotRecord {
    const BYTES: Bytes = Bytes::of::<CreateSnapshotRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<CreateSnapshotRecord>()];

    fn parse(payload: &'p [u8]) -> Result<&'p CreateSnapshotRecord, Malformed> {
        let record: &CreateSnapshotRecord = exact(payload)?;
        reserved(&record.reserved)?;
        if record.timeout_ms == 0 { Err(Malformed::Zero) } else { Ok(record) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
    }
}

/// Verified records of snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotList<'p>(&'p [SnapshotRecord]);

impl<'p> SnapshotList<'p> {
    /// Verifies each record, and their number.
    pub fn new(records: &'p [SnapshotRecord]) -> Result<SnapshotList<'p>, Malformed> {
        if records.len() > SNAPSHOT_LIST_MAX {
            return Err(Malformed::Count);
        }
        let is_valid = records.iter().all(|record| Snapshot::parse(record).is_ok());
        is_valid.then_some(SnapshotList(records)).ok_or(Malformed::Value)
    }

    /// The snapshots.
    pub fn iter(&self) -> impl Iterator<Item = Snapshot> + use<'p> {
        self.0.iter().map(|record| Snapshot::parse(record).expect("verified by `new`"))
    }

    /// The argument of the request for the next ones, unless these are the last.
    #[must_use]
    pub fn next(&self) -> Option<u64> {
        self.0.get(SNAPSHOT_LIST_MAX - 1).map(|last| u64::from(last.era.get()) + 1)
    }
}

impl<'p> Content<'p> for SnapshotList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<SnapshotRecord>(0, SNAPSHOT_LIST_MAX);

    fn parse(payload: &'p [u8]) -> Result<SnapshotList<'p>, Malformed> {
        SnapshotList::new(
            <[SnapshotRecord]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?,
        )
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}
