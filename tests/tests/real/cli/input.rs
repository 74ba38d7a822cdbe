//! Input as people type it, and the messages of a first use.
//!
//! The tests that mount need root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::cli::offline_data::{assert_fails, sh, try_sh};
use crate::cli::quota::report;
use crate::namespace::Namespace;
use crate::process::{Process, until};
use crate::volume::Volume;
use outrider_cluster::needs::skip;
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Runs `work` in the directory of a volume with quotas, which is mounted there at `at`.
fn with_mount(work: impl FnOnce(&Volume, &Path, &mut Process)) {
    let Some(volume) = Volume::with("64M", 1, &["-O", "quotas"]) else { return };
    let mut server = volume.serve();
    let (mount, _) = volume.mount_with("at", "metacache=32M,sync_timeout=1m");
    work(&volume, volume.dir(), &mut server);
    mount.stop();
    server.stop();
    volume.check();
}

#[test]
fn sign_is_honoured_or_refused() {
    with_mount(|volume, dir, server| {
        sh(dir, &format!("truncate -s 256M {}", volume.device().display()));
        assert!(sh(dir, "$O resize at +128M").contains("from 64 MiB to 192 MiB"));
        let line = server.expect_line("49152 blocks");
        assert!(line.contains("features redundancy,") && line.ends_with("slots 0"), "{line}");
        assert_fails(dir, "$O resize at +128M", "beyond the end");
        assert!(sh(dir, "$O mkfs -s +64M new; $O mkfs -f -s +64M new").contains("of 128 MiB"));
        for words in [
            "quota set --bytes +1G at",
            "quota set --inodes +9 at",
            "tune --lease-ms +500 new",
            "tune --clients +100 new",
        ] {
            assert_eq!(volume.fails(&words.split(' ').collect::<Vec<_>>(), "has a sign"), 2);
        }
    });
}

#[test]
fn limits_file_makes_nested_projects_or_changes_nothing() {
    with_mount(|_, dir, _| {
        let at = dir.join("at");
        sh(&at, "mkdir -p a/b/c/d a/b/old e; touch a/b/c/d/f; $O quota set --bytes 1M a/b/old");
        let write = |limits: &[(&str, u32)]| {
            let line = |(name, mib): &(&str, u32)| {
                format!("project,{},0,{mib}M\n", at.join(name).display())
            };
            let lines: String = limits.iter().map(line).collect();
            fs::write(dir.join("limits"), format!("kind,name,inodes,bytes\n{lines}")).unwrap();
        };
        let (set, before) = ("$O quota set --from limits at", report(&at, "list"));
        for bad in [[("a", 4), ("a/b", 8)], [("a/b", 4), ("a/b/c", 4)], [("e", 1), ("e/.", 2)]] {
            write(&bad);
            assert_fails(dir, set, "nothing was changed");
            assert_eq!(report(&at, "list"), before);
        }
        write(&[("a/b/c", 2), ("a", 20), ("e", 3), ("a/b/old", 4), ("a/b", 11)]);
        for _ in 0..2 {
            sh(dir, set);
            for (name, own_mib, inodes) in
                [("a", 9, 1), ("a/b", 5, 1), ("a/b/c", 2, 3), ("a/b/old", 4, 1), ("e", 3, 1)]
            {
                let used = report(&at.join(name), "du");
                assert_eq!(
                    [&used["limit_bytes"], &used["inodes"]],
                    [own_mib << 20, inodes],
                    "{name}"
                );
            }
        }
    });
}

#[test]
fn directory_stands_for_its_volume_and_an_image_in_it_for_itself() {
    with_mount(|volume, dir, _| {
        sh(dir, "mkdir at/dir; $O mkfs -L inner -s 64M at/image; $O print at super");
        let device = volume.device().display().to_string();
        assert!(sh(dir, "$O check at").contains(&format!("{device} is clean")));
        assert!(sh(dir, "$O probe at/dir").contains(&device));
        assert!(sh(dir, "$O probe at/image").contains("inner"));
    });
}

#[test]
fn reports_without_a_path_cover_each_mounted_volume_once() {
    with_mount(|volume, _, _| {
        let (second, _) = volume.mount("second");
        let namespace = Namespace::new(volume);
        for command in ["status", "df"] {
            let all = namespace.sh(&format!("$OUTRIDER {command} --json"));
            let all: Value = serde_json::from_str(&all).unwrap();
            assert_eq!(all["volumes"].as_array().unwrap().len(), 1, "{all}");
            assert_eq!(all["volumes"][0]["device"].as_str(), volume.device().to_str());
        }
        let none = namespace.try_sh("umount -icl $D/at $D/second; $OUTRIDER status");
        assert_eq!(none.status.code(), Some(2), "{none:?}");
        drop(namespace);
        second.stop();
    });
}

#[test]
fn missing_capability_is_named() {
    with_mount(|volume, dir, _| {
        let mount = format!("mount {} {}", volume.device().display(), volume.at("b").display());
        for words in [&mount, "umount at"] {
            let script = format!("setpriv --bounding-set -sys_admin --inh-caps -all $O {words}");
            let said = String::from_utf8(try_sh(dir, &script).stderr).unwrap();
            assert!(said.contains("lacks CAP_SYS_ADMIN"), "{words}: {said}");
        }
    });
}

#[test]
fn mount_says_that_it_waits_for_a_server() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut command = volume.command(&["mount", "-f", "-o", "noserver=wait"]);
    let mut mount = Process::start(command.arg(volume.device()).arg(volume.at("at")));
    mount.expect_line("waiting for a server: no server of");
    let mut server = volume.serve();
    mount.expect_line("is mounted at");
    mount.stop();
    server.stop();
}

#[test]
fn status_explains_the_port_of_another_volume() {
    let volume = Volume::unprivileged(1);
    let mut first = volume.serve();
    let voter = format!("0,{}", volume.address(0).unwrap().unwrap());
    volume.succeeds(&["mkfs", "-s", "64M", "--lease-ms", "1s", "-Q", &voter, "second"]);
    let mut second = Process::start(&mut volume.command(&["server", "--slot", "0", "second"]));
    until("status names the cause", || {
        let said = String::from_utf8(volume.outrider(&["status", "second"]).stdout).unwrap();
        said.contains("a server of another volume has that port").then_some(())
    });
    second.stop();
    first.stop();
}

#[test]
fn tune_changes_the_client_limit() {
    let Some(volume) = Volume::make_for("64M", 1) else { return };
    let device = volume.device().display().to_string();
    let mut server = volume.serve();
    let (mount, at) = volume.mount("a");
    fs::write(at.join("old"), "kept").unwrap();
    volume.fails(&["mount", &device, volume.at("b").to_str().unwrap()], "tune --clients");
    mount.stop();
    server.stop();
    volume.succeeds(&["tune", "--clients", "3000", &device]);
    volume.succeeds(&["tune", "--clients", "3", &device]);
    volume.refuses(&["tune", "--clients", "2", "--fenced", "any", &device], "at least 3");
    let mut server = volume.serve();
    for (mount, at) in ["a", "b", "c"].map(|name| volume.mount(name)) {
        assert_eq!(sh(&at, "cp old copy; cat copy"), "kept");
        mount.stop();
    }
    server.stop();
    volume.check();
}

#[test]
fn habits_of_other_tools_are_accepted_or_get_the_right_command() {
    let dir = tempfile::tempdir().unwrap();
    for (typed, answer) in [
        ("scrub start", "outrider scrub --data PATH"),
        ("scrub start -B none", "outrider scrub --data PATH"),
        ("checksums on none", "outrider checksums add -r"),
        ("quota enable none", "outrider enable quotas"),
        ("checksums add --idle 1w --rate 100M/s none", "No such file"),
        ("scrub --rate 100MB/s none", "write 100M"),
    ] {
        let said = sh(dir.path(), &format!("! $O {typed} 2>&1"));
        assert!(said.contains(answer) && said.lines().count() == 1, "{typed}: {said}");
    }
}

#[test]
fn generators_protect_the_backslashes_of_escaped_names() {
    let dir = tempfile::tempdir().unwrap();
    let packaging = concat!(tests_dir!(), "/../xtask/packaging");
    let script = format!(
        r"echo IMAGE=/a >'a\x2db.conf'
        export OUTRIDER_ARCHIVE_SETTINGS=. OUTRIDER_EXPORT_SETTINGS=.
        for it in archive export; do sh '{packaging}'/outrider-$it-generator .; done
        cat *'@a\x2db.service.d/00-settings.conf'"
    );
    let expected = "[Service]\nEnvironmentFile=\nEnvironmentFile=./a\\\\x2db.conf\n";
    assert_eq!(sh(dir.path(), &script), expected.repeat(2));
}

#[test]
fn generator_orders_the_scrub_after_all_outrider_mounts() {
    if !try_sh(Path::new("/"), "systemd-escape --version").status.success() {
        return skip("systemd");
    }
    let dir = tempfile::tempdir().unwrap();
    let packaging = concat!(tests_dir!(), "/../xtask/packaging");
    let script =
        format!("OUTRIDER_SCRUB_ETC=. '{packaging}/outrider-scrub-generator' . && cat *.d/*");
    assert_eq!(sh(dir.path(), &script), "[Unit]\n");
    let fstab = "LABEL=a /vm-images/ outrider nofail 0 0\r\n #/dev/b /old outrider\n\
                 /dev/c /outrider ext4 rw\n /dev/d\t/disk\\0401\tfuseblk.outrider";
    fs::write(dir.path().join("fstab"), fstab).unwrap();
    sh(dir.path(), "mkdir -p systemd/system; echo Type=outrider >systemd/system/srv.mount");
    let expected = "[Unit]\nAfter=vm\\x2dimages.mount\nAfter=disk\\x201.mount\nAfter=srv.mount\n";
    assert_eq!(sh(dir.path(), &script), expected);
}

#[test]
fn generator_reads_carriage_returns_and_warns_of_trailing_comments() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    if !try_sh(dir, "systemd-escape --version").status.success() {
        return skip("systemd");
    }
    fs::write(dir.join("a.conf"), "MOUNT=\"/data\" # main\rTARGET='/disk #2'\r").unwrap();
    let packaging = concat!(tests_dir!(), "/../xtask/packaging");
    let run =
        format!("OUTRIDER_ARCHIVE_SETTINGS=. '{packaging}/outrider-archive-generator' . 2>&1");
    let said = sh(dir, &run);
    assert!(said.contains("comment after MOUNT") && !said.contains("TARGET"), "{said}");
    assert_eq!(
        sh(dir, "cat */mounts.conf"),
        "[Unit]\nAfter=data.mount\nAfter=disk\\x20\\x232.mount\n"
    );
}
