//! The leader's list of bad blocks: reading it, and reporting a scrub's results to it.
//!
//! # Invariants
//!
//! * A leader that keeps no list of bad blocks is sent none of these requests.
//! * The number of requests and the time for each are bounded, whatever the leader answers.
//! * A scrub is not recorded if the leader refutes one of its losses. Otherwise a failing path on
//!   one host would mark a healthy volume for repair.

use super::connection::{self, AdminConnection};
use crate::volume::device::DeviceReader;
use outrider_core::format::bad_block::BadBlock;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    BadBlockSummary, ClientRequest, ScrubRecord, ServerAnswer, Verdict,
};
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::waiting::Waiting;
use std::time::Duration;

/// Maximum number of listed blocks to fetch.
const LISTED_MAX: usize = 256;
/// Time for the leader to verify one report. A failing device may take long to give up on a read.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a report is repeated to a busy leader.
const BUSY_DELAY: Duration = Duration::from_millis(100);

/// The leader's list.
#[derive(Debug, Clone)]
pub(crate) struct BadBlockList {
    pub(crate) summary: BadBlockSummary,
    /// Ordered by address.
    pub(crate) blocks: Vec<BadBlock>,
}

impl BadBlockList {
    /// Fetches the list.
    pub(crate) fn query(connection: &mut AdminConnection<'_>) -> Result<Self, String> {
        let mut blocks = Vec::<BadBlock>::new();
        loop {
            let from = blocks.last().map_or(0, |last| last.blkno.0.saturating_add(1));
            let request = ClientRequest::ListBadBlocks(from);
            let entry = connection.request(&request, |answer| match answer {
                ServerAnswer::ListBadBlocks(entry) => Some(*entry),
                _ => None,
            })?;
            match entry.block.filter(|bad| bad.blkno.0 >= from && blocks.len() < LISTED_MAX) {
                Some(bad) => blocks.push(bad),
                None => return Ok(BadBlockList { summary: entry.summary, blocks }),
            }
        }
    }

    /// The end of the last scrub that the leader knows, in milliseconds since the Unix epoch.
    pub(crate) fn scrubbed_ms(&self) -> Option<u64> {
        Some(self.summary.scrub_finished_ms.get()).filter(|ms| *ms > 0)
    }
}

/// Connects to the leader, and calls `with` on the connection.
pub(super) fn with_leader<T>(
    reader: &DeviceReader,
    volume: &Super,
    with: impl FnOnce(&mut AdminConnection<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let leader = connection::leader(reader, volume).map_err(|failure| failure.what)?;
    let leader = connection::verify_leader(reader, volume, &leader.ok_or("no server is running")?)?;
    let mut memory = ScratchRegion::default();
    let mut connection = AdminConnection::connect(&mut memory, volume, &leader)?;
    with(&mut connection)
}

/// The end of the last scrub, if a leader responds and knows of one.
pub(crate) fn last_scrub_ms(reader: &DeviceReader, volume: &Super) -> Option<u64> {
    with_leader(reader, volume, BadBlockList::query).ok()?.scrubbed_ms()
}

/// What the leader made of a scrub's bad blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reported {
    /// It took all but this many, for which its list had no room.
    AllBut(usize),
    /// It does not confirm the loss of this block, so the fault is on this host.
    Refuted(BadBlock),
}

/// Reports bad blocks to the leader, and the end of the scrub if it was complete.
pub(crate) fn report(
    reader: &DeviceReader,
    volume: &Super,
    blocks: &[BadBlock],
    scrub: Option<ScrubRecord>,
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
            send_report(connection, &ClientRequest::ScrubFinished(scrub), |_| Some(()))?
                .map_err(|error| format!("the report of the scrub: {error}"))?;
        }
        Ok(Reported::AllBut(left))
    })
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

/// Sends a request for which the leader reads the device, and repeats it while the leader is busy.
pub(super) fn send_report<T>(
    connection: &mut AdminConnection<'_>,
    request: &ClientRequest<'_>,
    take: impl Fn(&ServerAnswer<'_>) -> Option<T>,
) -> Result<Result<T, ErrorCode>, String> {
    let _waiting = Waiting::on("the leader to accept the report");
    let polling = Polling::start(REPORT_TIMEOUT, BUSY_DELAY);
    loop {
        match connection.request_with_timeout(REPORT_TIMEOUT, request, &take)? {
            Err(ErrorCode::Busy) if polling.pause() => {}
            answer => return Ok(answer),
        }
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
        let (blkno, kind, cause) = (BlockNo(300), Magic::RunItems, Cause::Unreadable);
        let lost = BadBlock { blkno, kind, seq: 1, cause, is_recovered: false };
        for verdict in [Verdict::Lost, Verdict::Recoverable, Verdict::Valid, Verdict::Unused] {
            assert_eq!(verdict.refutes(&lost), verdict != Verdict::Lost);
            assert!(!verdict.refutes(&BadBlock { is_recovered: true, ..lost }));
        }
    }
}
