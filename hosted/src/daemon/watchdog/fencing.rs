//! The watchdog's fence confirmation: it reports a client's exit to the leader, which then need not
//! wait for the recovery window or quarantine the client's space.
//!
//! # Invariants
//!
//! * The report is sent only after the process has exited, so none of its I/O is in flight, and
//!   after the kernel's dentries and attributes have expired, which nothing can invalidate now.
//! * It is repeated until a leader has removed the client, the device's path has disappeared, or
//!   [`REPORT_TIMEOUT`] has passed. So without a leader the watchdog outlives its mount that long.
//! * A duplicate or late report is harmless: a client id and nonce identify one client forever.

use super::protocol::ClientName;
use crate::admin::connection;
use crate::volume::device::DeviceReader;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation, ServerAnswer};
use outrider_hosted::sys::log::{notice, warn};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the report is retried. A leader that never gets it treats the client like one without a
/// watchdog.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long one leader may take to answer: the client may have had many loans.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first retry is early, because the leader may not have seen the client's connection end yet.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Waits for the kernel's caches to expire, then reports the client's exit to the leader.
pub(crate) fn report_exit(device: &Path, name: ClientName, cache_expiry: Duration) {
    std::thread::sleep(cache_expiry);
    let (began, mut delay, mut logged) = (Instant::now(), RETRY_DELAY_MIN, false);
    let (client, volume) = (name.client, device.display());
    while device.exists() {
        let Err(why) = send_report(device, name) else {
            return notice(&format!(
                "{volume}: reported the exit of client {client} to the leader"
            ));
        };
        let failed = format!("{volume}: cannot report the exit of client {client}: {why}");
        if began.elapsed() > REPORT_TIMEOUT {
            return warn(&format!("{failed}; giving up, so confirm it with outrider fenced"));
        }
        // Once, to explain why this process is still running.
        if !logged && began.elapsed() >= RETRY_DELAY_MAX {
            logged = true;
            let minutes = REPORT_TIMEOUT.as_secs() / 60;
            notice(&format!("{failed}; the watchdog retries for up to {minutes} minutes"));
        }
        std::thread::sleep(delay);
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

/// Makes one attempt. Succeeds if the leader no longer has a record of the client.
fn send_report(device: &Path, name: ClientName) -> Result<(), String> {
    let reader = DeviceReader::open(device).map_err(|failure| failure.what)?;
    let volume = reader.volume().map_err(|failure| failure.what)?;
    let leader = connection::leader(&reader, &volume).map_err(|failure| failure.what)?;
    let leader = connection::verify_leader(&reader, &volume, &leader.ok_or("there is no leader")?)?;
    let request =
        ClientRequest::Fence(FenceConfirmation { client: name.client, nonce: Some(name.nonce) });
    let take = |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::Fence).then_some(());
    match connection::request_with_timeout(ANSWER_TIMEOUT, &volume, &leader, &request, take)? {
        Ok(()) | Err(ErrorCode::NotFound) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}
