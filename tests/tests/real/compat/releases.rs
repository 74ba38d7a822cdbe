//! Compatibility with what the releases from 0.3 on have stored.
//!
//! `volumes/sample.sh` has made a sample with each, and says what that holds. The samples are never
//! regenerated. The driver's tests open their claims.

use super::volumes;
use crate::cli::offline_data::sh;
use crate::process::{Process, build, program, unused_port};
use outrider_cluster::samples::{RELEASES, Sample};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a script in the directory of the sample's volume, whose mount is `at`.
#[track_caller]
fn run(sample: &Sample, script: &str) -> String {
    sh(sample.volume.dir(), script)
}

#[track_caller]
fn assert_listed(sample: &Sample, tree: &Path, list: &str) {
    let found = sh(tree, &format!("python3 {} .", volumes().join("list.py").display()));
    let wanted = fs::read_to_string(sample.volume.at(list)).unwrap();
    assert!(wanted.lines().count() > 20);
    assert_eq!(found, wanted, "{tree:?} of {}", sample.release);
}

/// Compares all that a replica has too.
fn assert_files(sample: &Sample, at: &Path) {
    assert_listed(sample, &at.join("tree"), "tree.list");
    if sample.release.is_since(4) {
        assert_listed(sample, &at.join(".snapshots/kept/tree"), "snapshot.list");
        assert_listed(sample, &at.join(".snapshots/private/tree"), "snapshot.list");
    }
}

/// The limits and the usage of the projects, and of the user 1234.
fn accounts(report: &str) -> Vec<Value> {
    let report: Value = serde_json::from_str(report).unwrap();
    let all = report["accounts"].as_array().unwrap().iter();
    let figures = ["kind", "id", "bytes", "inodes", "limit_bytes", "limit_inodes"];
    all.filter(|account| account["kind"] == "project" || account["id"] == 1234)
        .map(|account| figures.map(|name| account.get(name).expect(name).clone()).to_vec().into())
        .collect()
}

fn assert_rules(sample: &Sample) {
    let stored = accounts(&run(sample, "cat quotas.json"));
    assert!(stored.len() >= 3);
    assert_eq!(accounts(&run(sample, "$O quota list --json at")), stored);
    run(sample, "! fallocate -l 9M at/tree/dir/deep/beyond 2>&1 && ! rm -f at/immutable 2>&1");

    if sample.release.is_since(4) {
        let read = "cd at/.snapshots; setpriv --reuid 1234 --regid 1234 --clear-groups cat";
        run(sample, &format!("{read} kept/immutable"));
        run(sample, &format!("{read} private/immutable 2>&1 | grep denied"));
    }
    if sample.release.is_since(5) {
        run(sample, "$O snapshot delete at kept 2>&1 | grep 'on hold'");
    }
    if sample.release.is_since(6) {
        run(sample, "$O incidents list at | grep restarted");
    }
}

fn stage_and_continue_archive(sample: &Sample, at: &Path) {
    assert_eq!(run(sample, "$O stat -s offline_blocks at/released"), "256\n");
    let mut command = Command::new(program());
    command.args(["archive", "run", "--poll-interval=100ms"]);
    let mut agent = Process::start(command.arg(at).arg(sample.volume.at("archive")));

    run(sample, "yes released | head -c 1M | cmp - at/released");
    run(sample, "$O archive sync --timeout 60s at; $O archive verify --dry-run at archive");
    agent.kill();
}

/// Changes blocks that are shared, and frees those that only snapshots have.
fn go_on_writing(sample: &Sample, at: &Path) {
    run(sample, "cd at/tree; echo new | dd of=dir/deep/large conv=notrunc 2>&1; rm -r many");
    if sample.release.is_since(4) {
        assert_listed(sample, &at.join(".snapshots/kept/tree"), "snapshot.list");
        run(sample, "head -c 9 at/tree/clone | grep -x dir/deep/");
        run(sample, "$O snapshot delete at private; $O snapshot create at new");
        run(sample, "$O scrub --data at");
    }
}

/// Mounts the sample's volume, whose server runs, and checks all of it.
fn open(sample: &Sample, mut server: Process, first: impl FnOnce()) {
    let (mount, at) = sample.volume.mount("at");
    assert_files(sample, &at);
    assert_eq!(fs::read(at.join("journaled")).unwrap(), b"begun\nended\n");
    assert_rules(sample);
    first();

    stage_and_continue_archive(sample, &at);
    go_on_writing(sample, &at);
    mount.stop();
    server.stop();
    sample.volume.check();
}

fn each_sample(image: &str, test: impl Fn(&Sample)) {
    build("outrider-archive");
    for release in RELEASES {
        let Some(sample) = Sample::unpack(release, image) else { return };
        sample.volume.check();
        test(&sample);
    }
}

#[test]
fn volume_of_each_release_opens_whole_and_updates_its_replica() {
    each_sample("at-rest", |sample| {
        open(sample, sample.volume.serve(), || {
            if sample.release.is_since(5) {
                let source = "$O replica serve volume";
                run(sample, &format!("$O replica sync replica --fenced any -- {source}"));
                run(sample, &format!("$O replica verify replica -- {source}"));
            }
        });
    });
}

#[test]
fn crashed_volume_of_each_release_opens_whole_with_its_journal() {
    each_sample("crashed", |sample| {
        run(sample, &format!("$O tune -Q 0,127.0.0.1,{} --fenced any volume", unused_port()));
        let server = sample.volume.serve();
        let status = sample.volume.status();
        for mount in status["leader"]["mounts"].as_array().unwrap() {
            run(sample, &format!("$O fenced volume {}", mount["client"]));
        }

        // The volume has got a new key.
        open(sample, server, || drop(run(sample, "$O archive adopt at archive")));
    });
}

#[test]
fn replica_of_each_release_is_promoted_whole() {
    for release in RELEASES.into_iter().filter(|release| release.is_since(5)) {
        let Some(sample) = Sample::unpack(release, "replica") else { return };
        let slot = format!("0,127.0.0.1,{}", unused_port());
        run(&sample, &format!("$O replica promote --fenced any -U random -Q {slot} volume"));

        let mut server = sample.volume.serve();
        let (mount, at) = sample.volume.mount("at");
        assert_files(&sample, &at);
        go_on_writing(&sample, &at);
        mount.stop();
        server.stop();
        sample.volume.check();
    }
}
