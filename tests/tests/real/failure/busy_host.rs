//! The daemons' scheduling priority and OOM protection.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::volume::Volume;
use outrider_hosted::sys::priority::{LEASE_NICE, OOM_EXEMPT};
use rustix::process::{Pid, getpriority_process};
use rustix::thread::{CapabilitySet, capabilities};
use std::fs;

fn oom_score_adj(process: &str) -> String {
    fs::read_to_string(format!("/proc/{process}/oom_score_adj")).unwrap().trim_end().to_owned()
}

fn nice_of_threads(pid: u32) -> Vec<i32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let ids = tasks.map(|task| task.unwrap().file_name().to_str().unwrap().parse().unwrap());
    ids.filter_map(|id| getpriority_process(Pid::from_raw(id)).ok()).collect()
}

#[test]
fn daemons_raise_their_priority_and_leave_the_oom_killer_unless_configured_otherwise() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, _) = volume.mount("a");
    let may = |capability| capabilities(None).unwrap().effective.contains(capability);

    let inherited = oom_score_adj("self");
    let is_exempt = inherited == "0" && may(CapabilitySet::SYS_RESOURCE);
    for pid in [server.id(), mount.process.id()] {
        let expected = if is_exempt { OOM_EXEMPT } else { &inherited };
        assert_eq!(oom_score_adj(&pid.to_string()), expected);
    }

    let inherited = getpriority_process(None).unwrap();
    let raised =
        if inherited == 0 && may(CapabilitySet::SYS_NICE) { LEASE_NICE } else { inherited };
    assert!(nice_of_threads(server.id()).iter().all(|nice| *nice == raised));
    // The threads that serve programs keep the ordinary priority.
    let of_mount = nice_of_threads(mount.process.id());
    assert!(of_mount.contains(&raised) && of_mount.contains(&inherited), "{of_mount:?}");
    mount.stop();
    server.stop();
}
