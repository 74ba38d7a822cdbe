//! `outrider doctor` on real volumes.
//!
//! Needs root and /dev/fuse.

use super::json::compare;
use crate::process::{until, write_script};
use crate::volume::Volume;
use rustix::process::Signal;
use serde_json::Value;
use std::fs;
use std::path::Path;

/// The checks of the volume and its mounts that give a warning or an error, or are unknown.
fn problems(at: &Path) -> Vec<String> {
    let report = compare(&["doctor"], at, &[]);
    let remarks = report["remarks"].as_array().unwrap().iter();
    let bad = remarks
        .filter(|it| it["subject"] != "this host" && it["level"] != "ok" && it["level"] != "note");
    bad.map(|it| it["check"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn sound_volume_passes_until_its_fencing_program_is_removed() {
    let Some(volume) = Volume::with("64M", 2, &["--lease-ms", "3000"]) else { return };
    let fence = volume.dir().join("fence");
    write_script(&fence, "#!/bin/sh\nexit 1\n");
    let mut server = volume.serve_with(&["--fence", fence.to_str().unwrap()]);
    let (mount, at) =
        volume.mount_with("m", &format!("quorum_slot_nr=1,fence={}", fence.display()));
    until("no problem is left", || problems(&at).is_empty().then_some(()));
    fs::remove_file(fence).unwrap();
    until("fencing is a problem", || (problems(&at) == ["fencing"]).then_some(()));
    mount.stop();
    server.stop();
}

#[test]
fn mistakes_are_named_and_a_hung_mount_is_reported() {
    let options = ["--lease-ms", "3000", "-O", "^redundancy"];
    let Some(volume) = Volume::with("64M", 1, &options) else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount_with("m", "nowatchdog");
    let expected = ["standby", "redundancy", "options"];
    until("the mistakes are named", || (problems(&at) == expected).then_some(()));
    mount.process.signal(Signal::STOP);
    volume.fails(&["doctor", "--report", "m/report", "m"], "may hang");
    let output = volume.outrider(&["doctor", "--report", "report", "m"]);
    mount.process.signal(Signal::CONT);
    assert_eq!(output.status.code(), Some(1));
    let report: Value =
        serde_json::from_slice(&fs::read(volume.dir().join("report")).unwrap()).unwrap();
    assert!(report["remarks"].to_string().contains("its process is paused"), "{report:#}");
    assert!(report["volumes"][0]["mounts"][0]["state"]["counters"]["error"].is_string());
    assert!(report["volumes"][0]["print"]["super"]["limits"]["io_lifetime_ms"].is_u64());
    mount.stop();
    server.stop();
}

#[test]
fn volume_is_unchanged_even_if_it_is_named_as_the_report() {
    let volume = Volume::unprivileged(1);
    let before = fs::read(volume.device()).unwrap();
    volume.fails(&["doctor", "--report", "volume", "volume"], "cannot create");
    assert_eq!(problems(&volume.device()), ["state", "standby", "versions"]);
    assert!(fs::read(volume.device()).unwrap() == before);
}

#[test]
fn replica_is_no_broken_volume() {
    let Some(volume) = Volume::with("64M", 1, &["-O", "snapshots"]) else { return };
    let mut server = volume.serve();
    super::offline_data::sh(
        volume.dir(),
        "$O replica sync replica --create -- $O replica serve volume",
    );
    server.stop();

    let replica = volume.dir().join("replica");
    assert_eq!(problems(&replica), [""; 0]);
    assert!(compare(&["doctor"], &replica, &[]).to_string().contains("outrider replica status"));
}
