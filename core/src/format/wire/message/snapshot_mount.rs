//! The payload that lists the mounts of single snapshots.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::ClientId;
use crate::format::snapshots::Era;
use crate::record;
use zerocopy::little_endian::{U32, U64};

record! {
    /// A client that holds a snapshot.
    pub struct SnapshotMount [16] {
        /// The client's ID.
        client: U64,
        /// The snapshot.
        era: U32,
        /// Zero.
        reserved: [u8; 4],
    }
}

impl SnapshotMount {
    /// The entry for this client.
    #[must_use]
    pub fn new(client: ClientId, era: Era) -> SnapshotMount {
        SnapshotMount { client: client.into(), era: era.0.into(), reserved: [0; 4] }
    }
}

impl Content<'_> for SnapshotMount {
    const BYTES: Bytes = Bytes::of::<SnapshotMount>();
    const RECORDS: &'static [Structure] = &[Structure::of::<SnapshotMount>()];

    fn parse(payload: &[u8]) -> Result<SnapshotMount, Malformed> {
        let record: &SnapshotMount = exact(payload)?;
        reserved(&record.reserved).map(|()| *record)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}
