//! The results of a scrub, as the leader gets them: bad blocks, corrupt snapshots and its times.
//!
//! # Invariants
//!
//! * A scrub is not recorded if the leader refutes one of its losses. Otherwise a failing path on
//!   one host would mark a healthy volume for repair.
//! * On a volume with checksums, only the end of the file data completes a scrub, if the leader has
//!   [`FEATURE_SCRUB_PARTS`].

use crate::admin::bad_blocks::{BadBlockList, send_report, with_leader};
use crate::admin::connection::AdminConnection;
use crate::admin::incidents;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::bad_block::BadBlock;
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::FEATURE_SCRUB_PARTS;
use outrider_core::format::wire::message::{
    ClientRequest, ScrubRecord, ScrubScope, ServerAnswer, Verdict,
};
use outrider_hosted::sys::host::clock_ms;
use std::path::Path;

/// The end of the last scrub of the metadata, if a leader responds and that time is known.
pub(crate) fn last_metadata_scrub_ms(device: &Path) -> Option<u64> {
    let volume = Volume::open(device).ok()?;
    let list = with_leader(&volume.device, &volume.super_block, BadBlockList::query).ok()?;
    match volume.admin_state().map_or(0, |stored| stored.metadata_scrubbed_s) {
        0 => list.scrubbed_ms(),
        time_s => Some(u64::from(time_s) * 1000),
    }
}

/// The results of a scrub that has read all metadata.
pub(crate) struct MetadataScrub {
    pub(crate) record: ScrubRecord,
    pub(crate) corrupt_snapshots: Option<Incident>,
}

/// What the leader made of a scrub's bad blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reported {
    /// It took all but this many, for which its list had no room.
    AllBut(usize),
    /// It does not confirm the loss of this block, so the fault is on this host.
    Refuted(BadBlock),
}

/// Reports bad blocks to the leader, and the other results if all metadata was read.
pub(crate) fn report(
    reader: &DeviceReader,
    volume: &Super,
    blocks: &[BadBlock],
    scrub: Option<&MetadataScrub>,
) -> Result<Reported, String> {
    with_leader(reader, volume, |connection| {
        let mut left = blocks.len();
        for bad in blocks {
            match report_block(connection, *bad)? {
                Some(verdict) if verdict.refutes(bad) => return Ok(Reported::Refuted(*bad)),
                Some(_) => left -= 1,
                None => break,
            }
        }
        if let Some(scrub) = scrub {
            report_metadata(connection, volume, scrub)?;
        }
        Ok(Reported::AllBut(left))
    })
}

/// Reports the end of the metadata, and replaces the incident about corrupt snapshots.
fn report_metadata(
    connection: &mut AdminConnection<'_>,
    volume: &Super,
    scrub: &MetadataScrub,
) -> Result<(), String> {
    // If the block is unreadable, `status` reports that, and so does a request that changes it.
    let stored = incidents::query(connection)?.unwrap_or_default();
    let lacks_data = volume.has_checksums() && connection.has_features(FEATURE_SCRUB_PARTS);
    let scope = if lacks_data { ScrubScope::Metadata } else { ScrubScope::Whole };
    send_result(connection, &ClientRequest::ScrubFinished(scrub.record.with_scope(scope)))?;

    // The scrub's errors are stored, and keep the volume degraded between these two requests.
    if let Some(old) = stored.incidents.find(IncidentKind::CorruptSnapshots) {
        send_result(connection, &ClientRequest::AcceptIncident(old))?;
    }
    if let Some(new) = &scrub.corrupt_snapshots {
        send_result(connection, &incidents::report_request(new))?;
    }
    Ok(())
}

/// Reports that a scrub has verified all file data, and so is complete.
pub(crate) fn report_data(device: &Path) -> Result<(), Failure> {
    let volume = Volume::open(device)?;
    let reported = with_leader(&volume.device, &volume.super_block, |connection| {
        // The first request completes the greeting.
        connection.space()?;
        if !connection.has_features(FEATURE_SCRUB_PARTS) {
            return Ok(());
        }
        let record = ScrubRecord::new(clock_ms(), 0, 0).with_scope(ScrubScope::Data);
        send_result(connection, &ClientRequest::ScrubFinished(record))
    });
    reported.map_err(|why| Failure::new(format!("the end of the scrub is not recorded: {why}")))
}

fn send_result(
    connection: &mut AdminConnection<'_>,
    request: &ClientRequest<'_>,
) -> Result<(), String> {
    send_report(connection, request, |_| Some(()))?
        .map_err(|error| format!("the report of the scrub: {error}"))
}

/// Reports one block. Returns `None` if the leader's list is full.
fn report_block(
    connection: &mut AdminConnection<'_>,
    bad: BadBlock,
) -> Result<Option<Verdict>, String> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::ReportBadBlock(verdict) => Some(*verdict),
        _ => None,
    };
    match send_report(connection, &ClientRequest::ReportBadBlock(bad), take)? {
        Ok(verdict) => Ok(Some(verdict)),
        // A corrupt reference may point outside the volume, where no block can be listed.
        Err(ErrorCode::Invalid) => Ok(Some(Verdict::Lost)),
        Err(ErrorCode::TooMany) => Ok(None),
        Err(error) => Err(format!("the report of block {}: {error}", bad.blkno)),
    }
}

#[cfg(test)]
mod tests {
    use super::{BadBlock, Verdict};
    use outrider_core::format::bad_block::Cause;
    use outrider_core::format::block::Magic;
    use outrider_hal::BlockNo;

    #[test]
    fn only_a_loss_that_the_leader_does_not_confirm_is_refuted() {
        let lost = BadBlock {
            blkno: BlockNo(300),
            kind: Magic::RunItems,
            seq: 1,
            cause: Cause::Unreadable,
            is_recovered: false,
        };
        for verdict in [Verdict::Lost, Verdict::Recoverable, Verdict::Valid, Verdict::Unused] {
            assert_eq!(verdict.refutes(&lost), verdict != Verdict::Lost);
            assert!(!verdict.refutes(&BadBlock { is_recovered: true, ..lost }));
        }
    }
}
