//! Scheduling priority and OOM protection for the daemons, which must keep their leases on a busy
//! host.
//!
//! Both need privileges. Without them a daemon runs like any other process, which costs
//! availability under load but never safety. A value other than 0 was chosen by the operator, and
//! is kept.

use rustix::process::{getpriority_process, setpriority_process};
use std::fs;

/// The nice value of threads that renew leases. Such a thread has 28 times the weight of an
/// ordinary one, so it gets a fifth of a CPU that 100 busy processes share.
pub const LEASE_NICE: i32 = -15;

/// The `oom_score_adj` that exempts a process from the OOM killer.
pub const OOM_EXEMPT: &str = "-1000";

/// Raises the calling thread to [`LEASE_NICE`]. Threads and processes that it starts inherit that.
/// Returns whether the priority has changed.
pub fn raise() -> bool {
    getpriority_process(None) == Ok(0) && setpriority_process(None, LEASE_NICE).is_ok()
}

/// Runs `start` at [`LEASE_NICE`], so that only the threads that it starts keep that priority.
pub fn with_raised<T>(start: impl FnOnce() -> T) -> T {
    let was_raised = raise();
    let started = start();
    if was_raised {
        // Lowering the priority needs no privilege.
        let _ = setpriority_process(None, 0);
    }
    started
}

/// Undoes [`raise`] while `start` runs, so that a process that it starts has the usual priority.
pub fn with_lowered<T>(start: impl FnOnce() -> T) -> T {
    let was_raised =
        getpriority_process(None) == Ok(LEASE_NICE) && setpriority_process(None, 0).is_ok();
    let started = start();
    if was_raised {
        raise();
    }
    started
}

/// Exempts this process from the OOM killer. Its memory is bounded, and killing it would fail every
/// program that uses the volume.
pub fn exempt_from_oom_killer() {
    const FILE: &str = "/proc/self/oom_score_adj";
    if fs::read_to_string(FILE).is_ok_and(|value| value.trim_end() == "0") {
        let _ = fs::write(FILE, OOM_EXEMPT);
    }
}
