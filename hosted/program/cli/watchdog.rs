//! `outrider watchdog`: options of the process that a server or a mount starts beside itself. See
//! [`crate::daemon::watchdog`].

use crate::daemon::watchdog::{WatchedMount, monitor, report_exit};
use crate::failure::Failure;
use clap::Args;
use outrider_hosted::platform::memory::keep_resident;
use outrider_hosted::sys::log::{start_thread, to_system_log};
use outrider_hosted::sys::priority;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

/// Monitor the parent process. For internal use.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Log to the system log.
    #[arg(long)]
    log: bool,
    /// The parent is a mount of the volume on this device.
    #[arg(long, value_name = "DEVICE")]
    device: Option<PathBuf>,
    /// The id of that volume.
    #[arg(long, default_value_t = 0)]
    fsid: u64,
    /// Time after the mount's exit by which the kernel's dentries and attributes have expired.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    cache_expiry_ms: u64,
    /// Process id of the parent.
    pid: u32,
    /// Time after the end of a lease at which the parent is killed.
    grace_ms: u64,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    if options.log {
        to_system_log();
    }
    priority::raise();
    start_thread();
    keep_resident();
    let grace = Duration::from_millis(options.grace_ms);
    let reports = std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let report = |name, probe, signals| {
        if let Some(device) = options.device.clone() {
            let cache_expiry = Duration::from_millis(options.cache_expiry_ms);
            report_exit(
                &WatchedMount { device, fsid: options.fsid, cache_expiry },
                name,
                probe,
                signals,
            );
        }
    };
    reports
        .and_then(|reports| monitor(options.pid, grace, reports, report))
        .map_err(|error| Failure::new(format!("cannot watch process {}: {error}", options.pid)))
}
