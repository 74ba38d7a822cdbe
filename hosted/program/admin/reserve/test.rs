//! `outrider reserve test`: another host preempts this one, which then tries to write.
//!
//! # Invariants
//!
//! * The command holds [`Lock::Registrar`] until it has tried, so no daemon of this host registers
//!   meanwhile. Their writes wait, as after any preempt of a host that was not evicted.
//! * It writes only to a block that is never used, and leaves its contents as they are.
//! * The volume [records](record) a pass only if the device has also aborted the queued writes.
//! * While it holds the lock, every wait has a timeout, also that for a path that hangs.

use crate::admin::connection::{self, Target, VerifiedLeader};
use crate::admin::settings;
use crate::failure::Failure;
use crate::volume::device::reservation::device_error;
use outrider_core::format::settings::{SWITCH_PREEMPT_TESTED, Settings};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_core::reservation::{Host, Lock};
use outrider_hal::{BlockNo, Clock};
use outrider_hosted::platform::clock::{BootClock, Polling};
use outrider_hosted::platform::reservation::{Error, LinuxHost, WriteTest};
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::waiting::Waiting;
use std::path::Path;
use std::time::Duration;

/// The last of the unused blocks before the super block.
const UNUSED_BLKNO: BlockNo = BlockNo(15);
/// Timeout for the leader's answer, and then for the preempt.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a test that ran to its end.
pub(crate) enum Verdict {
    /// The device refused this host's writes.
    Fenced(Fenced),
    /// This host could still write: the device did not carry out the preempt, or it had no effect.
    Unfenced(Failure),
}

impl Verdict {
    /// Whether the device is shown to fence a host.
    pub(crate) fn has_passed(&self) -> bool {
        matches!(self, Verdict::Fenced(Fenced { has_aborted: true, .. }))
    }
}

/// A successful test.
pub(crate) struct Fenced {
    pub(crate) preempt_ms: u64,
    pub(crate) refused: Vec<String>,
    /// The paths that cannot be read, on which only the keys were checked.
    pub(crate) skipped: Vec<String>,
    /// The preempt was one that aborts queued writes.
    pub(crate) has_aborted: bool,
}

impl Fenced {
    pub(crate) fn describe(&self) -> String {
        let ms = self.preempt_ms;
        let refused = self.refused.join(", ");
        let skipped = self.skipped.join(", ");
        let standby = if skipped.is_empty() {
            String::new()
        } else {
            format!("only the keys were checked on {skipped} (standby or unreadable); ")
        };
        format!(
            "another host preempted this one in {ms} ms, and a write through {refused} was \
             refused; {standby}this host is registered again"
        )
    }
}

/// Stores whether the last test has passed, for `outrider doctor`. A failure leaves the
/// reservations as they are, so it is only logged.
pub(crate) fn record(target: &Target, has_passed: bool) {
    let edit = |old: &Settings| {
        let tested = if has_passed { SWITCH_PREEMPT_TESTED } else { 0 };
        Ok(Settings { switches: old.switches & !SWITCH_PREEMPT_TESTED | tested, ..*old })
    };
    if let Err(Failure { what, .. }) = settings::change(target, edit) {
        warn(&format!(
            "the result of the test is not recorded, which needs a leader of version 0.7 or later: \
             {what}"
        ));
    }
}

/// Has this host preempted, tries to write, and registers again.
pub(crate) fn test(
    path: &Path,
    volume: &Super,
    leader: &VerifiedLeader,
    host: &mut LinuxHost,
) -> Result<Verdict, Failure> {
    let failed = |error| device_error(path, "test", &error);
    host.register_once().and_then(|()| host.device().state()?.check()).map_err(failed)?;
    let before = host.device().test_writes(UNUSED_BLKNO).map_err(failed)?;
    if before.accepted.is_empty() && before.refused.is_empty() {
        return Err(failed(Error::Failed("none of its paths can be read".to_owned())));
    }
    if before.accepted.is_empty() || !host.lock(Lock::Registrar) {
        let name = path.display();
        return Err(Failure::new(format!("this host is still registering with {name}; retry")));
    }
    let verdict = preempt_this_host(path, volume, leader, host).and_then(|took| match took {
        Some(took) => judge(path, host, took).map_err(failed),
        None => Ok(not_preempted(path)),
    });
    host.unlock(Lock::Registrar);
    let registered = host.register_once().map_err(failed);
    match verdict? {
        verdict @ Verdict::Fenced(_) => registered.map(|()| verdict),
        verdict @ Verdict::Unfenced(_) => Ok(verdict),
    }
}

/// The verdict if another host was asked to preempt this one, and the key has stayed.
fn not_preempted(path: &Path) -> Verdict {
    Verdict::Unfenced(Failure::new(format!(
        "no other host has preempted this one on {} within {} s, so the device fences no host. \
         The logs of their mounts have the cause; if the device rejects PREEMPT AND ABORT, start \
         the servers with a fencing program instead",
        path.display(),
        TIMEOUT.as_secs()
    )))
}

/// Checks that this host, which was preempted, can write on no path.
fn judge(path: &Path, host: &LinuxHost, took: Duration) -> Result<Verdict, Error> {
    let WriteTest { accepted, refused, skipped } = host.device().test_writes(UNUSED_BLKNO)?;
    if !accepted.is_empty() {
        return Ok(Verdict::Unfenced(Failure::new(format!(
            "{} accepted a write through {} after this host was preempted, so it fences no host \
             (do two hosts share an initiator name or NVMe host id, or do its gateways keep \
             separate reservations?)",
            path.display(),
            accepted.join(", ")
        ))));
    }
    if refused.is_empty() {
        return Err(Error::Failed("none of its paths can be read".to_owned()));
    }
    let state = host.device().state()?;
    if let Err(error) = state.check_excluded(host.key()) {
        let what = format!("{} fences no host: {error}", path.display());
        return Ok(Verdict::Unfenced(Failure::new(what)));
    }
    state.check_read()?;
    let abort = state.check_abort();
    if let Err(error) = &abort {
        warn(&format!("{}: {error}", path.display()));
    }
    Ok(Verdict::Fenced(Fenced {
        preempt_ms: took.as_millis() as u64,
        refused,
        skipped,
        has_aborted: abort.is_ok(),
    }))
}

/// Asks the leader for the preempt, and waits until this host's key is gone from a path. Returns
/// the time, or `None` if the key stays.
fn preempt_this_host(
    path: &Path,
    volume: &Super,
    leader: &VerifiedLeader,
    host: &LinuxHost,
) -> Result<Option<Duration>, Failure> {
    let name = path.display();
    let began = BootClock.now();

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
    let _waiting = Waiting::on("another host to preempt this one");
    let polling = Polling::start(TIMEOUT, POLL_INTERVAL);
    let state = || host.device().state().map_err(|error| device_error(path, "test", &error));
    while state()?.lists(host.key()) {
        if !polling.pause() {
            return Ok(None);
        }
    }
    Ok(Some(BootClock.now().since(began)))
}

#[cfg(test)]
mod tests {
    use super::{Fenced, Verdict, not_preempted};

    #[test]
    fn only_a_preempt_with_abort_passes() {
        let fenced = |has_aborted| {
            let (refused, skipped) = Default::default();
            Verdict::Fenced(Fenced { preempt_ms: 1, refused, skipped, has_aborted })
        };
        assert!(fenced(true).has_passed());
        assert!(!fenced(false).has_passed());
        assert!(matches!(not_preempted("/dev/sdb".as_ref()), Verdict::Unfenced(_)));
    }
}
