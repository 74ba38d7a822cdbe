//! `outrider reserve`: fencing by persistent reservations.

mod status;
mod test;

use crate::admin::connection::Target;
use crate::admin::reserve::{hold, prune, switch};
use crate::failure::{Failure, USAGE};
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// Fence dead hosts with SCSI-3 or NVMe persistent reservations.
///
/// Each host registers with the device, which then refuses the writes of all others. When a host is
/// evicted, a mount on another host removes its registration, and its files and space are free at
/// once. A host that returns registers again by itself. All actions need root.
///
/// on needs a running server. Without one, off needs the volume to be offline, as for outrider
/// tune. status exits with 1 if reservations are on and do not work.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What to do.
    action: Action,
    /// With on: go ahead although some servers or mounts cannot register, because they run in
    /// guests whose hypervisors run outrider reserve hold. With off: clear the device even if the
    /// setting cannot be changed, or the reservation is not this volume's. With prune: go ahead
    /// although the key of such a hypervisor may be removed.
    #[arg(long)]
    force: bool,
    /// With status and test: print JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount of the volume, or its block device.
    pub(super) path: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Register all hosts, reserve the device, and test a preempt of this host.
    On,
    /// Remove the reservation and all registrations.
    Off,
    /// Show the reservation, and which hosts are registered.
    Status,
    /// Have another host preempt this one, and check that the device refuses this host's writes.
    /// They wait meanwhile, and none is lost.
    Test,
    /// Remove the keys of hosts that have no server or mount.
    Prune,
    /// Keep a hypervisor registered for its guests, until stopped.
    Hold,
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    let Options { action, force, json, .. } = *options;
    let wrong = |what: &str| Err(Failure { status: USAGE, what: what.to_owned() });
    if force && !matches!(action, Action::On | Action::Off | Action::Prune) {
        return wrong("--force applies only to on, off and prune");
    }
    if json && !matches!(action, Action::Status | Action::Test) {
        return wrong("--json applies only to status and test");
    }
    let target = Target::find(&options.path)?;
    target.check_served()?;
    match action {
        Action::On => switch::on(&target, force).map(|()| 0),
        Action::Off => switch::off(&target, force).map(|()| 0),
        Action::Status => status::run(&target.device, json),
        Action::Test => test::run(&target, json).map(|()| 0),
        Action::Prune => prune::run(&target.device, force).map(|()| 0),
        Action::Hold => hold::run(&target.device).map(|()| 0),
    }
}
