//! The leader's list of bad blocks, and requests for which the leader uses the device.
//!
//! # Invariants
//!
//! * The number of requests and the time for each are bounded, whatever the leader answers.

use super::connection::{self, AdminConnection};
use crate::volume::device::DeviceReader;
use outrider_core::format::bad_block::BadBlock;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{BadBlockSummary, ClientRequest, ServerAnswer};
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

    /// The end of the last complete scrub that the leader knows, in milliseconds since 1970.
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
