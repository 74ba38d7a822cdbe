//! The event for mounts that are evicted, and whose end nothing has proved.

use super::Options;
use super::pod::{Pod, Warnings};
use crate::error::{ErrorLog, Result};
use crate::process::report;
use crate::reports::ClusterStatus;
use outrider_util::command;
use std::time::Duration;
use tonic::Status;

/// A mount is reported at its second sighting, since a preempt or a successor may fence it first.
const INTERVAL: Duration = Duration::from_secs(20);

/// Reports such mounts while this pod's server leads.
pub(super) fn watch(options: &Options, pod: Pod) -> ! {
    let (mut warnings, mut errors) =
        (Warnings::start(Some(pod), "MountNotFenced"), ErrorLog::default());
    let mut seen = Vec::new();
    loop {
        std::thread::sleep(INTERVAL);
        let found = errors.check(evicted(options)).unwrap_or_default();
        let mut lasting = std::mem::replace(&mut seen, found);
        lasting.retain(|mount| seen.contains(mount));
        let remedy = format!(
            "evicted but not fenced: {}; reboot the node, or make sure that it is off, and run \
             {fenced} in this pod",
            lasting.join(", "),
            fenced = command!("outrider fenced {} CLIENT", options.slot.device)
        );
        warnings.check(if lasting.is_empty() { Ok(()) } else { Err(Status::unavailable(remedy)) });
    }
}

fn evicted(options: &Options) -> Result<Vec<String>> {
    let (servers, own) = (options.slot.servers()?, Some(options.address()));
    if !servers.iter().any(|it| it.state == "leader" && it.endpoint == own) {
        return Ok(Vec::new());
    }
    let status: ClusterStatus = report(&mut options.slot.command(&["status"])?)?;
    let evicted = status.leader.mounts.into_iter().filter(|it| it.standing == "evicted");
    let node = |name: Option<String>| name.map(|it| format!(" on {it}")).unwrap_or_default();
    Ok(evicted.map(|it| format!("client {}{}", it.client, node(it.host_name))).collect())
}
