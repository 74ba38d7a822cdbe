//! The payloads that change and fetch the health block.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter};
use crate::format::health_block::{KnownReplica, ReplicaProgress, StoredHealth};
use crate::format::incident::Incident;

impl<'p> Content<'p> for &'p Incident {
    const BYTES: Bytes = Bytes::of::<Incident>();

    fn parse(payload: &'p [u8]) -> Result<&'p Incident, Malformed> {
        let incident: &Incident = exact(payload)?;
        reserved(&incident.reserved)?;
        if incident.kind == 0 { Err(Malformed::Value) } else { Ok(incident) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
    }
}

impl<'p> Content<'p> for &'p KnownReplica {
    const BYTES: Bytes = Bytes::of::<KnownReplica>();

    fn parse(payload: &'p [u8]) -> Result<&'p KnownReplica, Malformed> {
        let replica: &KnownReplica = exact(payload)?;
        reserved(&[replica.report.reserved])?;
        let is_valid =
            replica.name().is_some() && replica.progress <= ReplicaProgress::Reported as u8;
        if is_valid { Ok(replica) } else { Err(Malformed::Value) }
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
    }
}

impl<'p> Content<'p> for &'p StoredHealth {
    const BYTES: Bytes = Bytes::of::<StoredHealth>();

    fn parse(payload: &'p [u8]) -> Result<&'p StoredHealth, Malformed> {
        exact(payload)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(*self);
    }
}
