//! Payloads for snapshots.
//!
//! These messages are sent only on a volume with the feature `snapshots`.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::snapshots::{
    Era, ScheduleRecord, Snapshot, SnapshotRecord, SnapshotSpec, SnapshotSpecRecord,
};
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

    /// A change of a snapshot.
    pub struct SnapshotChangeRecord [12] {
        /// The snapshot.
        era: U32,
        /// Seconds since 1970: the end of a hold, and otherwise the sender's time.
        time_s: U32,
        /// 1: hold it at least until then; 2: release its hold; 3: delete it, unless it has a hold
        /// at that time or is mounted; 4: delete it in any case.
        action: u8,
        /// Zero.
        reserved: [u8; 3],
    }
}

/// What a [`SnapshotChange`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum SnapshotAction {
    /// Places a hold, or extends it.
    Hold = 1,
    /// Ends the hold.
    Release = 2,
    /// Deletes the snapshot, unless it has a hold or is mounted.
    Delete = 3,
    /// Deletes it in any case.
    ForceDelete = 4,
}

/// A verified `SnapshotChangeRecord`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotChange {
    /// The snapshot.
    pub era: Era,
    /// What is done to it.
    pub action: SnapshotAction,
    /// The end of a hold, and otherwise the present time: the leader has no wall clock.
    pub time_s: u32,
}

impl Content<'_> for SnapshotChange {
    const BYTES: Bytes = Bytes::of::<SnapshotChangeRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<SnapshotChangeRecord>()];

    fn parse(payload: &[u8]) -> Result<SnapshotChange, Malformed> {
        use SnapshotAction::{Delete, ForceDelete, Hold, Release};
        let record: &SnapshotChangeRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let mut actions = [Hold, Release, Delete, ForceDelete].into_iter();
        let action = actions.find(|it| *it as u8 == record.action).ok_or(Malformed::Value)?;
        Ok(SnapshotChange { era: Era(record.era.get()), action, time_s: record.time_s.get() })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let (era, time_s) = (self.era.0.into(), self.time_s.into());
        to.put(&SnapshotChangeRecord { era, time_s, action: self.action as u8, reserved: [0; 3] });
    }
}

/// The payload that is a schedule. The leader accepts any values.
pub type Schedule<'p> = &'p ScheduleRecord;

impl<'p> Content<'p> for Schedule<'p> {
    const BYTES: Bytes = Bytes::of::<ScheduleRecord>();

    fn parse(payload: &'p [u8]) -> Result<Schedule<'p>, Malformed> {
        exact(payload)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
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
