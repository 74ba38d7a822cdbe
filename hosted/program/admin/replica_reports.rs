//! How a volume stores what its replicas report.
//!
//! # Invariants
//!
//! * No report lowers the days that a history is to have, or the days that it could have by now.

use super::incidents;
use crate::failure::Failure;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::health_block::{KnownReplica, ReplicaProgress, ReplicaReport};
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_direct::replica::{HistorySpan, Report};
use outrider_hosted::sys::host::clock_ms;

/// Stores the report of the replica with this name, if the volume knows that.
pub(crate) fn store(volume: &Volume, name: &str, report: &Report) -> Result<(), Failure> {
    let health = incidents::read(volume)?;
    let Some((_, known)) = health.replicas().find(|(known, _)| *known == name) else {
        return Ok(());
    };

    let merged = merge(known.report, report);
    if merged != known.report {
        let news = KnownReplica::new(name, ReplicaProgress::Reported, 0);
        let news = KnownReplica { report: merged, ..news };
        incidents::note_replica(&volume.device, &volume.super_block, &news)?;
    }

    let Some(error) = &report.error else { return Ok(()) };
    let kind = IncidentKind::ReplicaError;
    incidents::add(volume, &Incident::new(kind, name.as_bytes(), clock_ms(), error.as_bytes()))
}

/// What is known after a report. Only a successful update ends a failure.
pub(crate) fn merge(mut known: ReplicaReport, report: &Report) -> ReplicaReport {
    known.flags &= !ReplicaReport::DIFFERS;
    if report.differs {
        known.flags |= ReplicaReport::DIFFERS;
    }
    if report.error.is_some() {
        known.flags |= ReplicaReport::FAILED;
    }

    let Some(HistorySpan { wanted_days, oldest_day, newest_day }) = report.history else {
        return known;
    };
    let days = |count: u16| u8::try_from(count).unwrap_or(u8::MAX);
    known.covered_days = days(newest_day - oldest_day).saturating_add(1);

    let passed = days(newest_day.saturating_sub(known.newest_day.get()));
    let mut due_days = known.due_days.saturating_add(passed);
    if wanted_days > known.wanted_days {
        // The earlier rules have let clones expire, so the further days begin now.
        due_days = due_days.min(known.wanted_days);
        known.wanted_days = wanted_days;
    }
    known.due_days = due_days.max(known.covered_days);
    known.newest_day = newest_day.into();
    known
}
