//! The checks, with hosts and devices that a test cannot set up.

use super::facts::{Facts, FencingProgram, Mount};
use super::host;
use super::remark::Remark;
use super::{limitations, volume};
use crate::daemon::fence::start_obstacle;
use outrider_hosted::platform::io_timeout::WriteDelay;
use outrider_hosted::platform::layers::Hazard;
use outrider_hosted::platform::requirements::Unmet;
use outrider_hosted::sys::kernel::Kernel;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::Duration;

/// The levels of the remarks of one check.
fn levels(remarks: &[Remark], check: &str) -> String {
    let values = remarks.iter().map(|it| it.value("")).filter(|it| it["check"] == check);
    values.map(|it| it["level"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
}

fn status(leader: &Value) -> Value {
    json!({
        "state": "healthy", "reasons": [], "features": [], "io_lifetime_ms": 180_000,
        "voters": [], "slots_running": [0, 1], "slots_unreachable": [], "leader": leader,
        "conditions": [],
    })
}

fn reservations(setting: &str, problem: Option<&str>, registered: bool) -> Value {
    json!({
        "setting": setting, "supported": true, "problem": problem, "registered": registered,
        "persists": null, "tested": true,
    })
}

fn facts() -> Facts {
    Facts {
        device: "/dev/sdb".to_owned(),
        status: Ok(status(&Value::Null)),
        super_block: Ok(json!({ "super": { "limits": { "io_lifetime_ms": 60_000 } } })),
        reservations: Ok(reservations("off", None, false)),
        public_snapshots: None,
        is_replica: false,
        is_denied: false,
        is_partial: false,
        write_delay: None,
        hazards: None,
        unmet: Vec::new(),
        fencing_programs: Vec::new(),
        mounts: Vec::new(),
    }
}

#[test]
fn each_missing_part_of_a_host_is_named() {
    let (root, kernel) = (tempfile::tempdir().unwrap(), Kernel("6.18.2".to_owned()));
    let check = || {
        ["fuse", "helpers", "udev", "machine-id"]
            .map(|it| levels(&host::check(root.path(), &kernel), it))
    };
    let at = |path: &str| root.path().join(path);
    for dir in ["dev", "bin", "sbin", "etc/udev/rules.d", "run/udev"] {
        fs::create_dir_all(at(dir)).unwrap();
    }
    fs::write(at("etc/machine-id"), "uninitialized\n").unwrap();
    assert_eq!(check(), ["error", "warning", "warning", "warning"]);
    symlink("/dev/null", at("dev/fuse")).unwrap();
    symlink("/bin/sh", at("bin/fusermount3")).unwrap();
    for name in ["mount", "mount.fuse", "mount.fuseblk", "umount", "umount.fuse", "umount.fuseblk"]
    {
        symlink("/bin/sh", at(&format!("sbin/{name}.outrider"))).unwrap();
    }
    fs::write(at("etc/udev/rules.d/61-outrider.rules"), "").unwrap();
    fs::write(at("etc/machine-id"), "1".repeat(32)).unwrap();
    assert_eq!(check(), ["ok"; 4]);
}

#[test]
fn each_layer_with_state_is_a_warning() {
    let check = |hazards| levels(&volume::check(&Facts { hazards, ..facts() }), "layers");
    let both = vec![Hazard::Stateful(String::new()), Hazard::Unknown(String::new())];
    assert_eq!([None, Some(Vec::new()), Some(both)].map(check), ["", "ok", "warning unknown"]);
}

#[test]
fn unmet_requirement_of_the_device_is_an_error() {
    let unmet = vec![Unmet { finding: "It is zoned.".to_owned(), remedy: "Use another." }];
    assert_eq!(levels(&volume::check(&Facts { unmet, ..facts() }), "device"), "error");
}

#[test]
fn limitations_follow_the_kernel() {
    let (kind, option_list) = ("fuseblk.outrider".to_owned(), Some("rw".to_owned()));
    let mount = Mount { kind, option_list, ..Mount::default() };
    for (release, of_kernel, of_mount) in [
        ("5.10.0-28-amd64", "error", "warning"),
        ("6.1.0", "ok note note note", "warning"),
        ("6.12+deb13", "ok", "warning"),
        ("7.0-rc1", "ok", "ok"),
    ] {
        let kernel = Kernel(release.to_owned());
        assert_eq!(levels(&host::check("/".as_ref(), &kernel), "kernel"), of_kernel);
        assert_eq!(levels(&limitations::of_mount(&mount, &kernel), "options"), of_mount);

        let with_page = Mount { has_sync_page: true, ..mount.clone() };
        assert_eq!(levels(&limitations::of_mount(&with_page, &kernel), "options"), "ok");
    }
}

#[test]
fn fencing_is_sound_only_if_it_was_seen() {
    let level = |facts| levels(&volume::check(&facts), "fencing");
    assert_eq!(level(facts()), "unknown");
    let fencing_programs = vec![FencingProgram::Executable];
    assert_eq!(level(Facts { fencing_programs, ..facts() }), "note");
    for (problem, registered, expected) in
        [(None, true, "ok"), (None, false, "warning"), (Some("the paths disagree"), true, "error")]
    {
        let reservations = Ok(reservations("on", problem, registered));
        assert_eq!(level(Facts { reservations, ..facts() }), expected);
    }
}

#[test]
fn reservations_without_a_passed_test_are_a_warning() {
    let mut report = reservations("on", None, true);
    report["tested"] = false.into();
    let remarks = volume::check(&Facts { reservations: Ok(report), ..facts() });
    assert_eq!(levels(&remarks, "fencing"), "warning");
}

#[test]
fn report_with_a_missing_field_is_not_sound() {
    let without_each_field = |report: Value| {
        let fields = report.as_object().unwrap();
        let without = |name| fields.clone().into_iter().filter(|(it, _)| it != name).collect();
        fields.keys().map(without).collect::<Vec<Value>>()
    };
    for report in without_each_field(reservations("on", None, true)) {
        let remarks = volume::check(&Facts { reservations: Ok(report), ..facts() });
        assert_eq!(levels(&remarks, "fencing"), "unknown");
    }
    let state = |report| levels(&volume::check(&Facts { status: Ok(report), ..facts() }), "state");
    let leader = json!({ "answers": true, "version": "0.1", "features": null, "mounts": [] });
    assert_eq!([&leader, &json!({ "answers": false })].map(status).map(state), ["ok"; 2]);
    let reports = without_each_field(status(&leader));
    for report in without_each_field(leader).iter().map(status).chain(reports) {
        assert_eq!(state(report), "error");
    }
}

#[test]
fn device_without_a_timeout_is_a_warning_without_fencing() {
    for (seconds, is_bounded, program, expected) in [
        (Some(180), true, FencingProgram::None, "ok"),
        (Some(180), false, FencingProgram::None, "warning"),
        (None, false, FencingProgram::None, "warning"),
        (None, false, FencingProgram::Executable, "note"),
    ] {
        let write_delay =
            Some(WriteDelay { timeouts: seconds.map(Duration::from_secs), is_bounded });
        let facts = Facts { write_delay, fencing_programs: vec![program], ..facts() };
        assert_eq!(levels(&volume::check(&facts), "io-timeout"), expected);
    }
}

#[test]
fn missing_fencing_is_no_risk_with_overwrite_checksums() {
    let mut report = status(&Value::Null);
    report["features"] = json!(["checksums", "overwrite-checksums"]);
    for (seconds, is_bounded, expected) in
        [(Some(180), true, "ok"), (Some(180), false, "note"), (None, false, "note")]
    {
        let remarks = volume::check(&Facts {
            status: Ok(report.clone()),
            write_delay: Some(WriteDelay {
                timeouts: seconds.map(Duration::from_secs),
                is_bounded,
            }),
            fencing_programs: vec![FencingProgram::None],
            ..facts()
        });
        assert_eq!(["fencing", "io-timeout"].map(|it| levels(&remarks, it)), ["note", expected]);
        assert!(remarks.iter().all(|it| !it.value("").to_string().contains("newer data")));
    }
}

#[test]
fn old_leader_and_cloned_hosts_are_found() {
    let mounts = ["1", "2"].map(|boot| {
        json!({
            "connected": true, "host": "a", "boot": boot, "host_name": null, "version": null,
            "features": null,
        })
    });
    let leader = json!({ "answers": true, "version": "0.2.0", "features": [], "mounts": mounts });
    let status = Ok(status(&leader));
    let remarks = volume::check(&Facts { status, ..facts() });
    assert_eq!(["versions", "machine-id"].map(|it| levels(&remarks, it)), ["warning", "error"]);
}

#[test]
fn log_lines_lose_their_reservation_keys() {
    let line = super::queries::without_keys("its key 0x00ff12ab00ff12ab is not registered");
    assert_eq!(line, "its key ... is not registered");
}

#[test]
fn fencing_script_that_cannot_start_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("fence");
    for (text, expected) in [
        ("#! /bin/sh -e\nexit 1\n", None),
        ("\x7fELF\0", None),
        ("#!/usr/bin/env sh\r\n", Some("has Windows line ends")),
        ("\u{feff}#!/bin/sh\n", Some("does not begin with #!")),
        ("", Some("does not begin with #!")),
        ("#!/no/such -x\n", Some("lacks its interpreter /no/such")),
    ] {
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
        assert_eq!(start_obstacle(&path, "/".as_ref()).as_deref(), expected, "{text:?}");
    }
}

#[test]
fn stopped_timer_and_failed_run_are_found() {
    let of = |table: &str| levels(&host::timers(Some(Ok(table.to_owned()))), "timers");
    assert_eq!(of("outrider-scrub.timer loaded active waiting Scrub\n"), "ok");
    assert_eq!(of("outrider-scrub.timer masked inactive dead Scrub\n"), "note");
    assert_eq!(of("outrider-snapshot@a.service loaded failed failed A\n"), "note warning");
    assert_eq!(of("outrider-replica@a.service loaded failed failed A\n"), "note warning");
    assert_eq!(levels(&host::timers(Some(Err("no bus".to_owned()))), "timers"), "unknown");
}

#[test]
fn old_standby_and_advice_are_found() {
    let all = crate::volume::features::names(outrider_core::format::features::INCOMPAT_KNOWN);
    let version = env!("CARGO_PKG_VERSION").split('-').next();
    let leader = json!({ "answers": true, "version": version, "features": all, "mounts": [] });
    let mut status = status(&leader);
    status["conditions"] = json!([{ "severity": "advice", "text": "a", "remedy": "b" }]);
    for (known, expected) in [(&all[..], "ok"), (&all[1..], "warning")] {
        status["voters"] = json!([{ "slot": 1, "host": "a", "features_known": known }]);
        let remarks = volume::check(&Facts { status: Ok(status.clone()), ..facts() });
        assert_eq!(["versions", "state"].map(|it| levels(&remarks, it)), [expected, "ok note"]);
    }
}
