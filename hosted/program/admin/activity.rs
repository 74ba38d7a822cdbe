//! The activity reports of mounts, which the leader fetches on request.
//!
//! # Invariants
//!
//! * A mount that hangs costs at most [`MOUNT_TIMEOUT`], and hides no other.
//! * No connection outlasts a query, because a leader admits only a few.

use crate::admin::connection::{AdminConnection, VerifiedLeader};
use outrider_core::client::node::SKIP_TO_REREAD;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ActivityQuery, ActivityRecord, AwaitedLockRecord, ClientRequest, EXPORT_RECORDS_MAX,
    ExportRecord, ServerAnswer,
};
use outrider_hosted::mount::exports::EXPORTS_MAX;
use outrider_hosted::platform::clock::Polling;
use outrider_hosted::platform::memory::ScratchRegion;
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for a mount's report.
pub(crate) const MOUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry interval while the mount answers another program.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A mount's running totals.
pub(crate) struct Report {
    pub(crate) totals: ActivityRecord,
    pub(crate) locks: Vec<AwaitedLockRecord>,
    pub(crate) exports: Vec<ExportRecord>,
    /// The files whose pages it reads repeatedly. `bytes_read` counts the repetitions.
    pub(crate) reread: Vec<ExportRecord>,
}

/// The reports, by client ID. A mount that does not respond has none.
pub(crate) type Reports = BTreeMap<u64, Option<Report>>;

/// Asks these clients, which then measure their waits for `watch_ms`.
pub(crate) fn query(
    volume: &Super,
    leader: &VerifiedLeader,
    clients: impl Iterator<Item = u64>,
    watch_ms: u32,
) -> Result<Reports, String> {
    let (mut clients, mut reports) = (clients.peekable(), Reports::new());
    while clients.peek().is_some() {
        let mut memory = ScratchRegion::default();
        let mut admin = AdminConnection::connect(&mut memory, volume, leader)?;
        // A leader that does not respond must not be taken for a mount that does not.
        admin.space()?;
        for client in clients.by_ref() {
            let Ok(report) = fetch(&mut admin, client, watch_ms) else {
                // The unanswered request occupies this connection.
                reports.insert(client, None);
                break;
            };
            reports.insert(client, report);
        }
    }
    Ok(reports)
}

fn fetch(
    admin: &mut AdminConnection<'_>,
    client: u64,
    watch_ms: u32,
) -> Result<Option<Report>, String> {
    let take = |answer: &ServerAnswer<'_>| {
        let ServerAnswer::GetActivity(it) = answer else { return None };
        Some(Report {
            totals: *it.totals,
            locks: it.locks.to_vec(),
            exports: it.exports.to_vec(),
            reread: Vec::new(),
        })
    };
    let (polling, mut exports) = (Polling::start(MOUNT_TIMEOUT, RETRY_INTERVAL), Vec::new());
    let mut reread = None;
    loop {
        let skip = if reread.is_none() { SKIP_TO_REREAD } else { exports.len() as u32 }.into();
        let query = ActivityQuery { client: client.into(), watch_ms: watch_ms.into(), skip };
        match admin.request_with_timeout(MOUNT_TIMEOUT, &ClientRequest::GetActivity(query), take)? {
            Ok(page) if reread.is_none() => reread = Some(page.exports),
            Ok(page) => {
                exports.extend_from_slice(&page.exports);
                if page.exports.len() < EXPORT_RECORDS_MAX || exports.len() >= EXPORTS_MAX {
                    return Ok(Some(Report {
                        exports,
                        reread: reread.unwrap_or_default(),
                        ..page
                    }));
                }
            }
            Err(ErrorCode::Busy) if polling.pause() => {}
            Err(_) => return Ok(None),
        }
    }
}
