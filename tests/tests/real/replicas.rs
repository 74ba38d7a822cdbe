//! The commands for replicas. The engine's rules have their tests with the simulated volumes.
//!
//! Needs root and /dev/fuse.

mod history;

use crate::checksums::{Site, corrupt};
use crate::cli::json::compare;
use crate::cli::offline_data::{assert_fails, sh};
use crate::loop_device::LoopDevice;
use crate::namespace::Namespace;
use crate::needs::Need;
use crate::process::program;
use crate::volume::Mount;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Instant;

const SYNC: &str = "$O replica sync replica -- $O replica serve one";
const CREATE: &str = "$O replica sync replica --create -- $O replica serve one";
const READERS: &str = concat!(tests_dir!(), "/independent");

/// A volume whose file `a` is a copy of `good`, and its replica.
fn site() -> Option<Site> {
    let site = Site::new(&["-O", "snapshots,quotas"]);
    site.inspect(|site| _ = site.sh(&format!("mkdir view; cp good one/a; {CREATE}")))
}

fn status(site: &Site) -> Value {
    compare(&["replica", "status"], &site.path("replica"), &[])
}

/// The JSON report of `sync` or `verify`.
fn report(site: &Site, command: &[&str]) -> Value {
    let (program, source) = (program(), site.path("one"));
    let serve = ["--", program.to_str().unwrap(), "replica", "serve", source.to_str().unwrap()];
    compare(&[&["replica"], command].concat(), &site.path("replica"), &serve)
}

/// Requires that a command exits with this code, and that its output has this text.
#[track_caller]
fn exits(site: &Site, command: &str, code: u8, text: &str) {
    let output = site.sh(&format!("{command} 2>&1 && echo 'exit 0' || echo exit $?"));
    assert!(output.contains(text) && output.ends_with(&format!("exit {code}\n")), "{output}");
}

#[test]
fn only_an_empty_device_becomes_a_replica_without_force() {
    let Some(site) = Site::new(&[]) else { return };
    site.fails(SYNC, "does not exist; --create makes it");
    site.fails(&CREATE.replace("serve one", "serve absent"), "the source has failed");
    site.sh("[ ! -e replica ]");
    site.fails(CREATE, "outrider enable snapshots");
    assert_eq!(status(&site)["snapshot"], Value::Null);
    site.fails("mkdir view; $O mount -o ro,snapshot replica view", "no complete state");
    site.fails("$O replica promote replica -Q 0,127.0.0.1,1", "no complete state");
    site.sh(&format!(
        "$O enable snapshots one; {CREATE}; {CREATE}; [ $(stat -c %a replica) = 600 ]"
    ));
    site.sh("cp good used; echo text >short; touch two/empty; $O mkfs -s 64M -O snapshots other");
    site.volume.copy("copy");
    for (arguments, message) in [
        ("second --create", "another replica has this name"),
        ("used", "not a replica"),
        ("used --create", "-f overwrites it"),
        ("short --create", "-f overwrites it"),
        ("other --create", "is a volume, not a replica"),
        ("volume --create -f", "in use"),
        ("copy --create -f", "the source itself"),
        ("two/inside --create", "inside its source"),
        ("two/empty --create", "inside its source"),
        ("/dev/absent-disk --create", "lsblk"),
    ] {
        site.fails(&format!("$O replica sync {arguments} -- $O replica serve one"), message);
    }
    site.fails("$O replica sync replica --rebase -f -- $O replica serve other", "another volume");
    site.fails("$O replica sync replica --create -f -- $O replica serve replica", "replica itself");
    site.fails(
        "$O mkfs -s 64M one/image; $O replica sync new --create -- $O replica serve one/image",
        "the image of one volume, and a file of another",
    );
    site.sh("rm one/image; $O replica status replica
        $O replica sync copy --create -f -- $O replica serve replica");
    site.sh("cmp good used; $O check other
        $O replica sync other --create -f -- $O replica serve one --name b 2>&1 | grep overwriting
        $O replica status other");
    site.finish();
}

#[test]
fn other_commands_refuse_a_replica_and_no_installer_takes_it_for_empty() {
    let Some(site) = site() else { return };
    site.sh("cp replica before");
    for (command, code) in [
        ("server --slot 0 replica", 1),
        ("mount replica view", 1),
        ("check replica", 8),
        ("repair --no-undo replica", 8),
        ("salvage replica view", 1),
        ("tune -L other replica", 1),
        ("status replica", 1),
        ("snapshot list replica", 1),
    ] {
        exits(&site, &format!("$O {command}"), code, "is a replica, not a volume");
    }
    site.fails("$O mkfs replica", "holds a replica");
    assert_eq!(site.sh("$O probe --udev replica"), "ID_FS_TYPE=outrider\nID_FS_USAGE=filesystem\n");
    site.sh("cmp replica before; $O mkfs -f before; $O check before");
    site.finish();
}

#[test]
fn mounted_replica_shows_its_snapshots_and_keeps_updates_out() {
    let Some(site) = site() else { return };
    site.sh(&format!(
        "$O snapshot create one old; rm one/a; cp good two/b; ln two/b two/c; {SYNC}
        $O trim replica; [ $(du -m replica | cut -f1) -lt 8 ]"
    ));
    let mount = Mount::start(
        &mut site.volume.command(&["mount", "-f", "-o", "ro,snapshot", "replica", "view"]),
        &site.path("view"),
    );
    site.sh("cmp good view/b; cmp good view/.snapshots/old/a; [ ! -e view/a ]; df view
        [ \"$(stat -c '%i %h %z' one/c)\" = \"$(stat -c '%i %h %z' view/c)\" ]");
    site.fails(SYNC, "in use by outrider mount");
    site.fails("$O replica promote replica -Q 0,127.0.0.1,1", "in use by outrider mount");
    assert!(status(&site)["used_by"].as_str().unwrap().contains("outrider mount"));
    site.sh("$O replica promote -n replica -Q 0,127.0.0.1,1 | grep 'can become a volume'");
    mount.stop();
    if Need::Python.is_met() {
        let read = |command| site.sh(&format!("python3 {READERS}/{command}"));
        site.volume.copy("copy");
        let [own, source] = ["read_replica.py replica", "read_volume.py --tree copy"]
            .map(|it| read(it).parse::<Value>().unwrap());
        assert_eq!(own["snapshots"].as_object().unwrap().len(), 2);
        assert_eq!(own["snapshots"], source["snapshots"]);
    }
    site.finish();
}

#[test]
fn operator_gets_no_hold_that_a_program_would_end() {
    let Some(site) = site() else { return };
    let temporary = format!("csi-{:032x}", 7);
    site.fails("$O snapshot hold one $(ls one/.snapshots) --for 30d", "the next update of the");
    site.sh(&format!("$O snapshot create one {temporary}"));
    site.fails(&format!("$O snapshot hold one {temporary}"), "the Kubernetes driver deletes it");

    // The remedy keeps the file through an update.
    site.sh(&format!(
        "$O clone one/.snapshots/replica-main-*/a one/kept; rm one/a; {SYNC}; cmp good one/kept"
    ));
    site.finish();
}

#[test]
fn replica_on_a_larger_device_outlasts_the_loss_of_its_first_mib() {
    let Some(site) = site() else { return };
    let bytes = site.sh("stat -c %s volume").trim().to_owned();
    site.sh("truncate -s +50M replica; dd if=/dev/zero of=replica bs=1M count=1 conv=notrunc");
    site.fails("$O replica status replica", &format!("--sizelimit {bytes} replica"));

    site.sh(&format!(
        "truncate -s {bytes} replica; $O replica promote -n replica -Q 0,127.0.0.1,1"
    ));
    site.finish();
}

#[test]
fn thin_replica_gives_space_back_and_a_preallocated_one_keeps_it() {
    let Some(site) = site() else { return };
    let mib = || site.sh("du -m replica | cut -f1").trim().parse::<u32>().unwrap();
    let churn = |options: &str| {
        let sync = SYNC.replace("sync replica", &format!("sync replica {options}"));
        site.sh(&format!("head -c 12M /dev/urandom >one/b; {sync}; rm one/b; {sync}"));
        mib()
    };

    assert!(churn("--no-trim") > 12);
    assert!(churn("") < 8);
    site.sh("fallocate -l $(stat -c %s replica) replica");
    assert_eq!(mib(), churn(""));
    site.sh("$O replica verify replica -- $O replica serve one");
    site.finish();
}

#[test]
fn host_that_could_not_promote_learns_that_when_the_replica_is_made() {
    let Some(site) = site() else { return };
    let create = CREATE.replace("sync replica", "sync second").replace("one", "one --name b");
    let limited = |bytes: u32| {
        format!(
            "unshare -m sh -ec 'mount -t tmpfs none /sys/fs/cgroup
            echo {bytes} >/sys/fs/cgroup/memory.max; O=$0; {create}' $O 2>&1"
        )
    };

    assert!(site.sh(&limited(4096)).contains("promote will need at least"));
    assert!(!site.sh(&limited(1 << 30)).contains("promote"));
    site.finish();
}

#[test]
fn failed_update_is_recorded_until_one_succeeds() {
    let Some(site) = site() else { return };
    let base = status(&site)["snapshot"].take();
    for (command, message) in [
        ("no-such-program", "cannot run no-such-program"),
        ("sh -c 'exit 7'", "exit status: 7"),
        ("sh -c 'echo Welcome to the host; cat >/dev/null'", "print nothing else"),
        ("cat", "corrupt or out of place"),
    ] {
        site.fails(&format!("$O replica sync replica -- {command}"), message);
        let status = status(&site);
        assert!(status["last_error"].as_str().unwrap().contains(message), "{status}");
        assert_eq!(status["snapshot"], base);
    }
    exits(&site, "sleep 2; $O replica status replica --max-age 1s", 1, "behind; run outrider");
    site.sh("head -c 300K good >one/b");
    let began = Instant::now();
    let received = report(&site, &["sync", "--rate=200K"])["bytes_received"].as_u64().unwrap();
    // The rate is an upper bound, which no load can break.
    assert!((300 << 10..500 << 10).contains(&received) && began.elapsed().as_secs() >= 1);
    assert_eq!(status(&site)["last_error"], Value::Null);
    exits(&site, "$O replica status replica --max-age 1h", 0, "has a complete state");
    site.finish();
}

#[test]
fn bad_data_is_named_and_replaces_no_good_copy() {
    let Some(site) = site() else { return };
    let states = |report: Value| {
        let files = report["files"].as_array().unwrap().iter();
        Vec::from_iter(files.map(|it| json!([it["path"], it["state"]])))
    };
    site.make_bad();
    exits(&site, SYNC, 1, "/bad (in replica-main-");
    assert_eq!(states(report(&site, &["sync"])), [json!(["/bad", "bad"])]);
    assert_eq!(
        states(report(&site, &["sync", "--accept-bad-data"])),
        [json!(["/bad", "accepted"])]
    );
    assert_eq!(status(&site)["blocks_accepted"], 1);
    let verify = "$O replica verify replica --fix -f -- $O replica serve one";
    exits(&site, verify, 0, "0 differing blocks");
    site.sh("$O clone one/a one/clone; rm one/bad");
    corrupt(&site.volume, "one/a", 0, |block| block[0] ^= 1);
    exits(&site, SYNC, 4, "/clone (in replica-main-");
    exits(&site, verify, 4, "bad on the source");
    assert_eq!(states(report(&site, &["verify"]))[0], json!(["/a", "source_bad"]));
    exits(&site, "$O replica status replica", 1, "1 differing block");
    exits(&site, "$O replica verify replica -- true", 8, "ended early");
    with_mounted(site.volume.dir(), "ro,snapshot replica", "cmp good view/clone");
    site.finish();
}

#[test]
fn known_bad_data_without_a_checksum_is_read_only_with_noverify() {
    let Some(site) = site() else { return };
    site.sh(&format!("cp good one/b; $O checksums off one/b; {SYNC}"));
    corrupt(&site.volume, "one/b", 1 << 20, |block| block[0] ^= 1);
    // No checksum tells which of the two copies is right.
    site.sh("$O replica verify replica --fix -- $O replica serve one || :");

    let dir = site.volume.dir();
    let script = "cmp good view/a; cmp -n 1M good view/b; cmp -i 1028K good view/b
        cat view/b 2>&1 >/dev/null | grep 'Input/output error'";
    with_mounted(dir, "snapshot replica", script);
    with_mounted(dir, "snapshot,noverify replica", "cmp good view/b");

    let port = site.volume.address(0).unwrap().unwrap().port();
    let volume = site.finish();
    sh(volume.dir(), &format!("$O replica promote replica -Q 0,localhost,{port}"));
    let withheld = format!(
        "{script}
        cat view/.snapshots/*/b 2>&1 >/dev/null | grep 'Input/output error'
        cp view/b view/copy 2>&1 | grep 'Input/output error'
        printf x | dd of=view/b bs=1 seek=1048577 conv=notrunc 2>&1 | grep 'Input/output error'"
    );
    let accepted = "$O bad-data accept view view/b
        timeout 30 sh -c 'until cmp -s good view/b; do sleep 0.1; done'
        $O status view | grep healthy";
    with_mounted(volume.dir(), "quorum_slot_nr=0 replica", &format!("{withheld}; {accepted}"));
}

/// Runs a script while `view` is mounted with these options and this device.
fn with_mounted(dir: &Path, how: &str, script: &str) {
    sh(dir, &format!("set -e; $O mount -o {how} view; trap '$O umount view' EXIT; {script}"));
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn volume_that_has_grown_moves_without_loss() {
    let Some(site) = site() else { return };
    site.sh(&format!(
        "mkdir one/project; $O quota set one/project --bytes 3M; cp good one/project/b
        $O policy set one --replica-age 3h
        truncate -s 512M volume; $O resize one; head -c 260M /dev/zero >two/large; {SYNC}
        [ $(stat -c %s replica) = $(stat -c %s volume) ]; echo last >one/last; {SYNC}"
    ));
    site.fails("$O replica demote -f volume", "in use");
    let address = site.volume.address(0).unwrap().unwrap();
    let volume = site.finish();
    let (dir, promote) = (volume.dir(), format!("-Q 0,localhost,{}", address.port()));
    sh(
        dir,
        &format!(
            "set -e; $O replica demote volume; $O replica demote volume | grep already
            $O replica sync replica -- $O replica serve volume
            $O replica promote replica {promote}; $O check --snapshots replica
            $O repair --no-undo replica; $O policy show replica | grep '^replica-age *3 h *set'"
        ),
    );
    assert_fails(dir, "$O replica sync replica -- $O replica serve volume", "if it was promoted");
    assert_eq!(sh(dir, "$O policy show volume || echo $?"), "3\n");
    with_mounted(
        dir,
        "quorum_slot_nr=0 replica",
        "grep last view/last; cmp good view/project/b; ! cp good view/project/c
        touch view/new; [ $(stat -c %i view/new) -lt 1000000 ]
        $O policy show view | grep '^missed: .* stands for the old site'
        $O replica sync volume --rebase -- $O replica serve view
        $O policy show view | grep '^replica-age .* met '; echo unsent >view/new",
    );
    let refusal = sh(dir, "! $O replica demote replica 2>&1");
    assert!(refusal.contains("/new: changed") && refusal.contains("then add -f"), "{refusal}");
    sh(dir, "set -e; $O check replica; $O replica demote -f replica | grep '/new: changed'");
}

#[test]
fn demotion_needs_consent_only_for_what_users_have_changed() {
    for (change, loss) in [("", None), ("$O quota set one/dir --bytes 3M", Some("quotas have"))] {
        let Some(site) = site() else { return };
        site.sh(&format!(
            "mkdir one/dir; $O quota set one/dir --bytes 2M; $O snapshot create one year-end
            cp good one/table; dd if=good of=one/table conv=notrunc,fsync
            cp good one/deleted; exec 4<one/deleted; rm one/deleted; {SYNC}
            exec 4<&-; $O checksums add one/table; {change}"
        ));

        let volume = site.finish();
        if let Some(loss) = loss {
            let refusal = sh(volume.dir(), "! $O replica demote volume 2>&1");
            assert!(refusal.contains(loss) && refusal.contains("lacks: year-end"), "{refusal}");
        } else {
            sh(volume.dir(), "$O replica demote volume");
        }
    }
}

#[test]
fn block_device_needs_the_size_an_owner_and_no_twin() {
    let Some(site) = Site::new(&["-O", "snapshots"]) else { return };
    site.sh("truncate -s 128M disk; cp good one/a");
    let Some(disk) = LoopDevice::over(&site.path("disk")) else { return };
    let name = disk.name();
    let sync = format!("$O replica sync {name} --create -- $O replica serve one");
    site.fails(&sync, "enlarge the device");
    site.sh(&format!("truncate -s 300M disk; losetup -c {name}; {sync}; $O trim {name}"));
    if Path::new("/etc/machine-id").exists() {
        let other_host = Namespace::new(&site.volume);
        other_host.sh(&format!("echo {:032x} >$D/id; mount --bind $D/id /etc/machine-id", 7));
        let on_other = |more: &str| {
            other_host.try_sh(&format!(
                "$OUTRIDER replica sync {name} {more} -- $OUTRIDER replica serve $D/volume"
            ))
        };
        assert!(String::from_utf8_lossy(&on_other("").stderr).contains("--fenced any"));
        assert!(on_other("--fenced any").status.success());
        site.fails(&sync, "is updated by the host");
        site.fails(&format!("mkdir view; $O mount -o snapshot {name} view"), "add -o anyowner");
        with_mounted(site.volume.dir(), &format!("snapshot,anyowner {name}"), "cmp good view/a");
        site.fails(&format!("$O trim {name}"), "trim it there");
    }
    let twin = LoopDevice::over(&site.volume.copy("twin")).unwrap();
    let promote = format!("$O replica promote {name} --fenced any -Q 0,127.0.0.1,1");
    site.fails(&promote, twin.name());
    site.sh(&format!("{promote} -U random -L rehearsal-$$; $O check --snapshots {name}"));
    site.finish();
}
