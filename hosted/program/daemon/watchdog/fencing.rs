//! The watchdog's fence confirmation: it reports a client's exit to the leader, which then need not
//! wait for the recovery window or quarantine the client's space.
//!
//! # Invariants
//!
//! * The report is sent only after the process has exited and its asynchronous writes have ended,
//!   and after the kernel's dentries and attributes have expired, which nothing can invalidate now.
//! * It is repeated until a leader has removed the client, the device no longer holds the
//!   volume, or [`REPORT_TIMEOUT`] has passed; [`SIGNALLED_TIMEOUT`] if the watchdog has received a
//!   signal. So without a leader the watchdog outlives its mount that long.
//! * A duplicate or late report is harmless: a client id and nonce identify one client forever.

use super::handle::WatchedMount;
use super::protocol::ClientName;
use crate::admin::connection;
use crate::volume::device::DeviceReader;
use outrider_core::format::super_block::SuperError;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, FenceConfirmation, ServerAnswer};
use outrider_hosted::platform::async_writes::WriteProbe;
use outrider_hosted::sys::log::{notice, warn};
use outrider_hosted::sys::signals::Signals;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the report is retried. A leader that never gets it treats the client like one without a
/// watchdog.
const REPORT_TIMEOUT: Duration = Duration::from_hours(1);
/// The same after a signal, as from a service manager that waits for the watchdog's exit.
const SIGNALLED_TIMEOUT: Duration = Duration::from_secs(20);
/// How long one leader may take to answer: the client may have had many loans.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first retry is early, because the leader may not have seen the client's connection end yet.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Waits for the kernel's caches to expire, then reports the client's exit to the leader.
pub(crate) fn report_exit(
    mount: &WatchedMount,
    name: ClientName,
    mut probe: Option<WriteProbe>,
    mut signals: Signals,
) {
    std::thread::sleep(mount.cache_expiry);
    let (device, mut timeout) = (&*mount.device, REPORT_TIMEOUT);
    let (began, mut delay, mut logged) = (Instant::now(), RETRY_DELAY_MIN, false);
    let (client, volume) = (name.client, device.display());
    // A read of the device could wait for the same thing as the writes.
    while probe.is_some() || !is_gone(mount) {
        let Err(why) = check_drained(&mut probe).and_then(|()| send_report(device, name)) else {
            return notice(&format!(
                "{volume}: reported the exit of client {client} to the leader"
            ));
        };
        let failed = format!("{volume}: cannot report the exit of client {client}: {why}");
        // If the signals cannot be read, the longer timeout still applies.
        if signals.take_signals().unwrap_or(false) {
            timeout = SIGNALLED_TIMEOUT;
        }
        if began.elapsed() > timeout && probe.is_some() {
            return warn(&format!("{failed}; giving up, so fence this host"));
        }
        if began.elapsed() > timeout {
            return warn(&format!("{failed}; giving up, so confirm it with outrider fenced"));
        }
        // Once, to explain why this process is still running.
        if !logged && began.elapsed() >= RETRY_DELAY_MAX {
            logged = true;
            let seconds = timeout.as_secs();
            notice(&format!("{failed}; the watchdog retries for up to {seconds} s"));
        }
        std::thread::sleep(delay);
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

/// Succeeds, and closes the probe, if no asynchronous write is in flight.
fn check_drained(probe: &mut Option<WriteProbe>) -> Result<(), String> {
    let is_drained = probe.as_ref().map_or(Ok(true), WriteProbe::is_drained);
    if !is_drained.map_err(|error| format!("its lock cannot be tested: {error}"))? {
        return Err("the device has not ended its writes".to_owned());
    }
    *probe = None;
    Ok(())
}

/// Whether the device has disappeared, is detached, or has been formatted again. One that only
/// fails to read may come back.
fn is_gone(mount: &WatchedMount) -> bool {
    match DeviceReader::open(&mount.device).and_then(|reader| reader.find()) {
        Ok(Ok(found)) => found.volume.fsid() != mount.fsid || !found.is_claimed(),
        Ok(Err(error)) => error == SuperError::NoVolume,
        Err(_) => !mount.device.exists(),
    }
}

/// Makes one attempt. Succeeds if the leader no longer has a record of the client.
pub(crate) fn send_report(device: &Path, name: ClientName) -> Result<(), String> {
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
