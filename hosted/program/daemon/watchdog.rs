//! The watchdog: a child process that kills its node if the node's lease expires without a report,
//! and that reports a mount's exit to the leader.
//!
//! ```text
//!   node (handle.rs)        pipe (protocol.rs)      watchdog (process.rs)
//!   Watchdog::report -----------------------------> deadline
//!                                                     | a later report   | the deadline passes
//!                                                     v                  v
//!                                                  next deadline      SIGKILL
//!                                                                        | pidfd: it has exited
//!   Watchdog::send_name --------------------------> name                 v
//!   Watchdog::send_left --------------------------> no name           with a name: report it
//!                                                                     to the leader (fencing.rs)
//! ```
//!
//! A process can be paused between checking its lease and the write that the check allowed. When it
//! resumes, it acts as if it were still the leader, or still held its locks. For metadata that is
//! harmless by design. The watchdog covers the rest: a former leader that sends stale answers, and
//! a former client that returns stale data or writes to a file that another client now holds.
//!
//! # Guarantees
//!
//! * A node reports a lease before it acts under it. If it then misses its next report, because it
//!   is paused (SIGSTOP, a debugger, the freezer), stuck or starved, it is killed: a server
//!   [`server_grace`] after the end of that lease, before another can lead; a mount [`mount_grace`]
//!   after it, before another client can get its locks. SIGKILL also ends a paused process. Once
//!   the process has exited, it starts no I/O and sends no answers.
//! * A node that reports [`Report::Suspended`] has 60 s to finish its I/O. A slow device is no
//!   reason to kill a server, but one that hangs for longer is, so that the service manager
//!   restarts it. A mount repeats the report for as long as it runs: killing it would not end the
//!   hung I/O, and would lose its unsynced changes.
//! * The exit of a killed process is logged. The slot lock proves it to the slot's next server on
//!   this host, and that server's first write proves it to the other servers.
//! * If a client exits for any reason without having left the volume, [`monitor`] gets its name.
//!   Once its [asynchronous writes](outrider_hosted::platform::async_writes) have ended too, the
//!   leader can treat it as fenced.
//! * Where the system permits, the watchdog also holds the mount's FUSE connection. It
//!   [shuts that down](outrider_hosted::fuse::SpareConnection::shut_down) when the mount's process
//!   has exited, or cannot exit otherwise.
//! * If the mount has [asked for that](Watchdog::send_restart), the watchdog keeps the connection
//!   instead, and [starts another process](restart) on it. That also follows its own kill.
//! * After the mount has ended, the watchdog removes its loop device.
//!
//! # Limits
//!
//! * If both processes are paused, as when the host is suspended, either may resume first. The node
//!   completes the action that it was about to take, and nothing can reliably prevent that. It then
//!   checks its clock and stops acting. Killing it would protect nothing, so a watchdog that is
//!   itself more than 1 s late gives the node 3 s to report.
//! * If the watchdog is killed, [`Watchdog::report`] fails. A server then shuts down cleanly, and a
//!   mount starts a new watchdog.

mod fencing;
mod handle;
mod process;
mod protocol;
mod restart;

pub(crate) use fencing::{report_exit, send_report};
pub(crate) use handle::{Watchdog, WatchedMount};
pub(crate) use process::monitor;
pub(crate) use protocol::{ClientName, Report};

use std::time::Duration;

/// How long after the end of its lease a server may take to report that it has stopped acting.
/// Other servers wait a quarter of a lease after its end, less the clock drift.
#[must_use]
pub(crate) fn server_grace(lease: Duration) -> Duration {
    lease / 10
}

/// The same for a mount. The leader reassigns a client's locks no earlier than a recovery window
/// after the client requested its lease. The grace is most of the time between the end of the lease
/// and that point, so that a mount survives a shorter pause.
#[must_use]
pub(crate) fn mount_grace(lease: Duration, recovery: Duration) -> Duration {
    recovery.saturating_sub(lease) * 3 / 4
}

#[cfg(test)]
mod tests {
    use super::protocol::SUSPEND_TIMEOUT;
    use super::{Report, mount_grace, server_grace};
    use outrider_core::client::node::MountTiming;
    use outrider_core::quorum::{DRIFT_PERCENT, Timing};
    use outrider_hal::Instant;
    use std::time::Duration;

    #[test]
    fn paused_node_is_killed_before_another_can_take_over() {
        for timing in [Timing::NORMAL, Timing::FAST] {
            let lease = Duration::from_millis(timing.lease_ms.into());
            let report = Report::Active(Instant(0).plus(lease));
            let killed = report.deadline(server_grace(lease)).unwrap();
            let slow = Duration::from_nanos(killed.0) * (100 + DRIFT_PERCENT);
            let fast = Duration::from_millis(timing.observe_ms.into()) * (100 - DRIFT_PERCENT);
            assert!(slow < fast, "{timing:?}");
        }
        for seconds in [6, 30, 600] {
            let recovery = Duration::from_secs(seconds);
            let timing = MountTiming::of_recovery(recovery);
            assert!(timing.is_valid());
            let acts = timing.lease + mount_grace(timing.lease, recovery);
            assert!(acts * (100 + DRIFT_PERCENT) < recovery * (100 - DRIFT_PERCENT));
        }
        assert_eq!(Report::Idle.deadline(Duration::ZERO), None);
        let suspended = Report::Suspended(Instant(5)).deadline(Duration::ZERO);
        assert_eq!(suspended, Some(Instant(5).plus(SUSPEND_TIMEOUT)));
    }
}
