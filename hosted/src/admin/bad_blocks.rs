//! The leader's list of bad blocks: reading it, and reporting a scrub's results to it.
//!
//! # Invariants
//!
//! * A leader without [`FEATURE_BAD_BLOCKS`] is sent none of these requests.
//! * The number of requests and the time for each are bounded, whatever the leader answers.

use super::connection::{self, AdminConnection};
use crate::volume::device::DeviceReader;
use outrider_core::format::bad_block::BadBlock;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::FEATURE_BAD_BLOCKS;
use outrider_core::format::wire::message::{
    BadBlockSummary, ClientRequest, ScrubRecord, ServerAnswer,
};
use outrider_hosted::platform::memory::ScratchRegion;
use std::thread::sleep;
use std::time::{Duration, Instant};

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
    /// Fetches the list; `None` if the leader is too old to keep one. The connection must have
    /// completed a request before, so that the leader's protocol features are known.
    pub(crate) fn query(connection: &mut AdminConnection<'_>) -> Result<Option<Self>, String> {
        if !connection.has(FEATURE_BAD_BLOCKS) {
            return Ok(None);
        }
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
                None => return Ok(Some(BadBlockList { summary: entry.summary, blocks })),
            }
        }
    }

    /// The end of the last scrub that the leader knows, in milliseconds since the Unix epoch.
    pub(crate) fn scrubbed_ms(&self) -> Option<u64> {
        Some(self.summary.scrub_finished_ms.get()).filter(|ms| *ms > 0)
    }
}

/// Connects to a leader that keeps a list, and calls `with` on the connection.
fn with_leader<T>(
    reader: &DeviceReader,
    volume: &Super,
    with: impl FnOnce(&mut AdminConnection<'_>) -> Result<T, String>,
) -> Result<T, String> {
    let leader = connection::leader(reader, volume).map_err(|failure| failure.what)?;
    let leader = connection::verify_leader(reader, volume, &leader.ok_or("no server is running")?)?;
    let mut memory = ScratchRegion::default();
    let mut connection = AdminConnection::connect(&mut memory, volume, &leader)?;
    connection.space()?;
    match connection.has(FEATURE_BAD_BLOCKS) {
        true => with(&mut connection),
        false => Err("its version keeps no list of bad blocks".to_owned()),
    }
}

/// The end of the last scrub, if a leader responds and knows of one.
pub(crate) fn last_scrub_ms(reader: &DeviceReader, volume: &Super) -> Option<u64> {
    with_leader(reader, volume, BadBlockList::query).ok()??.scrubbed_ms()
}

/// Reports bad blocks to the leader, and the end of the scrub if it was complete. Returns the
/// number of blocks for which the leader's list had no room.
pub(crate) fn report(
    reader: &DeviceReader,
    volume: &Super,
    blocks: &[BadBlock],
    scrub: Option<ScrubRecord>,
) -> Result<usize, String> {
    with_leader(reader, volume, |connection| {
        let mut left = blocks.len();
        for bad in blocks {
            if !report_block(connection, *bad)? {
                break;
            }
            left -= 1;
        }
        if let Some(scrub) = scrub {
            connection.request(&ClientRequest::ScrubFinished(scrub), |answer| {
                matches!(answer, ServerAnswer::ScrubFinished).then_some(())
            })?;
        }
        Ok(left)
    })
}

/// Reports one block. Returns false if the leader's list is full.
fn report_block(connection: &mut AdminConnection<'_>, bad: BadBlock) -> Result<bool, String> {
    let (request, began) = (ClientRequest::ReportBadBlock(bad), Instant::now());
    let take =
        |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::ReportBadBlock(_)).then_some(());
    loop {
        match connection.request_with_timeout(REPORT_TIMEOUT, &request, take)? {
            // A corrupt reference may point outside the volume, where no block can be listed.
            Ok(()) | Err(ErrorCode::Invalid) => return Ok(true),
            Err(ErrorCode::TooMany) => return Ok(false),
            Err(ErrorCode::Busy) if began.elapsed() < REPORT_TIMEOUT => sleep(BUSY_DELAY),
            Err(error) => return Err(format!("the report of block {}: {error}", bad.blkno)),
        }
    }
}
