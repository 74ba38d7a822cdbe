//! `outrider reserve test`: another host preempts this one, which then tries to write.
//!
//! # Invariants
//!
//! * The command holds [`Lock::Registrar`] until it has tried, so no daemon of this host registers
//!   meanwhile. Their writes wait, as after any preempt of a host that was not evicted.
//! * It writes only to a block that is never used, and leaves its contents as they are.

use super::nodes;
use crate::admin::connection::{self, VerifiedLeader};
use crate::cli::output;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::reservation::{device_error, open_host};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_core::reservation::{Host, Lock, Mode};
use outrider_hal::{BlockNo, Clock};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::reservation::LinuxHost;
use serde_json::json;
use std::path::Path;
use std::time::Duration;

/// The last of the unused blocks before the super block.
const UNUSED_BLKNO: BlockNo = BlockNo(15);
/// Timeout for the leader's answer, and then for the preempt.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn run(path: &Path, json: bool) -> Result<(), Failure> {
    let reader = DeviceReader::open(path)?;
    let (volume, name) = (reader.volume_to_use()?, reader.name());
    let failed = |error| device_error(path, "test", &error);
    let mut host = open_host(path, &volume).map_err(failed)?;
    host.device().reservation().map_err(failed)?;
    if Mode::of(volume.settings()) != Mode::Enforce {
        let remedy = "run outrider reserve on first";
        return Err(Failure::new(format!("reservations are not on for {name}; {remedy}")));
    }
    let leader = nodes::leader(&reader, &volume)?.ok_or_else(|| {
        Failure::new(format!("no server is running for {name}; start one, then retry"))
    })?;
    host.register_once().map_err(failed)?;
    let paths = host.device().writable_paths(UNUSED_BLKNO).map_err(failed)?;
    if paths.is_empty() || !host.lock(Lock::Registrar) {
        return Err(Failure::new(format!("this host is still registering with {name}; retry")));
    }
    let preempted = preempt_this_host(path, &volume, &leader, &host)
        .and_then(|took| Ok((took, host.device().writable_paths(UNUSED_BLKNO).map_err(failed)?)));
    host.unlock(Lock::Registrar);
    let registered = host.register_once().map_err(failed);
    let (took, writable) = preempted?;
    if !writable.is_empty() {
        return Err(Failure::new(format!(
            "{name} accepted a write through {} after this host was preempted, so it fences no \
             host; run outrider reserve off. Do two hosts share an initiator name or NVMe host id?",
            writable.join(", ")
        )));
    }
    registered?;
    let ms = took.as_millis() as u64;
    if json {
        return output::show(&json!({ "preempt_ms": ms, "refused_paths": paths }), true);
    }
    let text = format!(
        "{name}: another host preempted this one in {ms} ms, and a write through {} was refused; \
         this host is registered again\n",
        paths.join(", ")
    );
    output::put(text.as_bytes())
}

/// Asks the leader for the preempt, and waits until this host's key is gone. Returns the time.
fn preempt_this_host(
    path: &Path,
    volume: &Super,
    leader: &VerifiedLeader,
    host: &LinuxHost,
) -> Result<Duration, Failure> {
    let (name, began) = (path.display(), BootClock.now());
    let take =
        |answer: &ServerAnswer<'_>| matches!(answer, ServerAnswer::TestPreempt).then_some(());
    let request = ClientRequest::TestPreempt(host.key());
    let what = match connection::request_with_timeout(TIMEOUT, volume, leader, &request, take) {
        Ok(Ok(())) => None,
        Ok(Err(ErrorCode::NotFound)) => {
            Some(format!("no other host can preempt this one; mount {name} on a second host"))
        }
        Ok(Err(error)) => Some(format!("the leader of {name} refused the test ({error}); retry")),
        Err(why) => Some(format!("cannot reach the leader of {name}: {why}; retry")),
    };
    what.map_or(Ok(()), |what| Err(Failure::new(what)))?;
    let until = BootClock.now().plus(TIMEOUT);
    let keys = || host.device().keys().map_err(|error| device_error(path, "test", &error));
    while keys()?.contains(&host.key()) {
        if BootClock.now() >= until {
            return Err(Failure::new(format!(
                "no other host has preempted this one on {name} within {} s; see the logs of \
                 their mounts",
                TIMEOUT.as_secs()
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(BootClock.now().since(began))
}
