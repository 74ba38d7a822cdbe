//! The expiry and the removal of deleted claims.

use crate::api_server::{ApiServer, VOLUMES};
use crate::node::{DRIVER, Node};
use crate::plugin::{MIB, range};
use outrider_cluster::process::until;
use serde_json::json;

/// A script that leaves no space for data or names.
pub(crate) const FILL: &str = "for n in 1 2 3; do cat /dev/zero >big$n || :; sync .; done
    n=0; while true >$(printf %0200d $n); do n=$((n + 1)); done";

/// Creates a claim with a file of this size, and returns its id.
fn filled(node: &Node, name: &str, size: &str) -> String {
    let claim = node.controller.create_with(name, |it| it.capacity_range = range(256 * MIB, 0));
    node.sh(&format!("cd mnt/kubernetes/claims/{name}/data; fallocate -l {size} f; sync f"));
    claim.unwrap().volume_id
}

/// Waits until the trash has exactly these claims, and the others are removed.
fn expect_left(node: &Node, left: &str) {
    let list = || node.sh("cd mnt/kubernetes; echo $(ls trash | cut -d@ -f1; ls expired)");
    until(left, || (list() == left).then_some(()));
}

/// Deletes a claim whose class has no trash time, and waits for the step that removes it.
fn step(node: &Node, left: &str) {
    let all = [("trashTime", "0s"), ("csi.storage.k8s.io/fstype", "ext4")];
    let all = all.map(|(key, value)| (key.into(), value.into()));
    let claim = node.controller.create_with("scratch", |it| it.parameters = all.into());
    node.controller.delete(&claim.unwrap().volume_id).unwrap();
    expect_left(node, left);
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn hostile_tree_is_removed_with_its_limit_and_nothing_else() {
    Node::test(|node| {
        let claim = node.controller.create_with("a", |it| it.capacity_range = range(99 * MIB, 0));
        node.sh(
            r#"mkdir mnt/kept; touch mnt/kept/f; K=$PWD/mnt/kept; cd mnt/kubernetes/claims/a/data
            ln -s $K link; mkfifo fifo; mkdir d; touch d/f $(seq 600) "$(printf '\377\nx')"
            perl -e 'for (1..2500) { mkdir "n" or die; chdir "n" }'
            chattr +a d/f; chattr +i d ."#,
        );
        node.controller.delete(&claim.unwrap().volume_id).unwrap();
        node.sh("$O quota list mnt | grep '^project .*99'");
        node.sh("ulimit -n 32; $CSI trash delete $($CSI trash list | awk 'NR > 1 { print $1 }')");
        assert_eq!(node.sh("cd mnt; find kept kubernetes/*/ -mindepth 1"), "kept/f");
        let limits = || node.sh("$O quota list mnt | grep '^project .*99' || :");
        until("the end of the limit", || limits().is_empty().then_some(()));
    });
}

#[test]
fn entry_expires_only_by_both_the_clock_and_its_counted_age() {
    Node::test(|node| {
        node.controller.process.kill();
        node.sh("$CSI trash list; cd mnt/kubernetes; mkdir -p expired/begun@1/data
            cd trash; mkdir a-new@1 b-future@4000000000 c-old@1 unknown");
        for name in ["b-future@4000000000", "c-old@1"] {
            let path = node.path("mnt/kubernetes/trash").join(name);
            rustix::fs::setxattr(
                path,
                "trusted.csi.age",
                b"86400",
                rustix::fs::XattrFlags::empty(),
            )
            .unwrap();
        }
        for (option, left) in
            [("24h", "a-new@1 b-future@4000000000 unknown"), ("2s", "b-future@4000000000 unknown")]
        {
            node.restart_controller(&format!("--no-watch --trash-time {option}"));
            let list = || node.sh("cd mnt/kubernetes; echo $(ls trash; ls expired)");
            until(left, || (list() == left).then_some(()));
        }
    });
}

#[test]
fn claim_that_has_filled_the_volume_can_be_deleted() {
    Node::test(|node| {
        node.restart_controller("--no-watch --trash-min-free-percent 0");
        let large = node.controller.create_with("a", |it| it.capacity_range = range(256 * MIB, 0));
        let ids = [large.unwrap().volume_id, node.controller.create("b").unwrap()];
        node.sh(&format!("cd mnt/kubernetes/claims/a/data; {FILL}"));
        ids.iter().for_each(|id| node.controller.delete(id).unwrap());
        node.sh("cd mnt/kubernetes/trash; $CSI trash delete a*");
        node.restart_controller("--no-watch --trash-time 1s");
        until("expiry", || node.sh("ls mnt/kubernetes/trash").is_empty().then_some(()));
    });
}

#[test]
fn full_volume_empties_its_trash_by_time_and_for_space() {
    for options in ["--trash-time 2s --trash-min-free-percent 0", "--trash-time 24h"] {
        Node::test(|node| {
            node.restart_controller(&format!("--no-watch {options}"));
            let id = filled(node, "a", "1M");
            node.sh(&format!("cd mnt/kubernetes/claims/a/data; {FILL}"));
            node.controller.delete(&id).unwrap();
            expect_left(node, "");
        });
    }
}

#[test]
fn trash_yields_only_what_is_needed_although_the_space_returns_late() {
    Node::test(|node| {
        let ids = [("a", "1M"), ("b", "50M"), ("c", "50M")].map(|it| filled(node, it.0, it.1));
        let _open = std::fs::File::open(node.data("b").join("f")).unwrap();
        node.sh("cd mnt/kubernetes; mv claims/a trash/a@1; mv claims/b trash/b@2");
        node.controller.delete(&ids[2]).unwrap();
        step(node, "a b c");
        filled(node, "live", "$(($(df -m --output=avail . | tail -1) - 12))M");
        expect_left(node, "a c");
        node.restart_controller("--no-watch");
        (0..3).for_each(|_| step(node, "a c"));
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn trash_is_not_emptied_for_space_that_a_snapshot_holds() {
    Node::test(|node| {
        for name in ["a", "b"] {
            filled(node, name, "1M");
            node.sh(&format!("head -c 40M /dev/zero >mnt/kubernetes/claims/{name}/data/f"));
        }
        node.sh("$O enable snapshots mnt; $O snapshot create --timeout 60 mnt s
            cd mnt/kubernetes; mv claims/a trash/a@1; mv claims/b trash/b@2");
        step(node, "a b");
        filled(node, "live", "$(($(df -m --output=avail . | tail -1) - 12))M");
        expect_left(node, "b");
        until("it is held", || node.sh("$O df mnt").contains(", 40.").then_some(()));
        (0..3).for_each(|_| step(node, "b"));
    });
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn clones_expire_early_only_if_their_blocks_return() {
    Node::test(|node| {
        for name in ["a", "b", "c", "source"] {
            filled(node, name, "4K");
        }
        // The oldest entry shares its blocks with a live claim, and the others with each other.
        node.sh("$O enable clones mnt; cd mnt/kubernetes/claims; mkdir a/data/sub
            for name in source b; do head -c 40M /dev/urandom >$name/data/g; done
            $O clone source/data/g a/data/sub/g; ln a/data/sub/g a/data/link
            $O clone b/data/g c/data/g; mv a ../trash/a@1; mv b ../trash/b@2; mv c ../trash/c@3");
        step(node, "a b c");
        filled(node, "live", "$(($(df -m --output=avail . | tail -1) - 12))M");
        let first = node.controller.process.expect_line("expires early");
        assert!(first.contains("saved by clones: 80 MiB") && !first.contains("a@1"), "{first}");
        expect_left(node, "a");
        (0..2).for_each(|_| step(node, "a"));
    });
}

#[test]
fn entry_stays_while_a_volume_names_it_or_the_api_server_fails() {
    for options in ["--trash-time 0s", "--trash-min-free-percent 100"] {
        Node::test(|node| {
            node.restart_controller("--no-watch --trash-min-free-percent 0");
            let ids = [filled(node, "a", "60M"), filled(node, "b", "40M")];
            filled(node, "live", "$(($(df -m --output=avail . | tail -1) - 20))M");
            node.sh("cd mnt/kubernetes; mv claims/a trash/a@1; mv claims/b trash/b@2");
            let (api, path) = (ApiServer::start(node.volume.dir()), format!("{VOLUMES}/back"));
            let csi = json!({ "driver": DRIVER, "volumeHandle": ids[0] });
            api.apply(&path, &json!({ "spec": { "csi": csi } }));
            api.store().failure = Some(429);
            node.restart_controller(&format!("{options} {}", api.options));
            node.controller.process.expect_line("the trash is not emptied");
            expect_left(node, "a b");
            api.store().failure = None;
            node.controller.process.expect_line("PersistentVolume back names it");
            expect_left(node, "a");
            let error = node.plugin.publish(&ids[0], &node.path("t")).unwrap_err();
            assert!(error.message().contains("trash restore a@1"), "{error}");
            let delete = format!("$CSI trash delete a@1 {}", api.options);
            node.sh(&format!("{delete} 2>&1 | grep 'PersistentVolume back'; {delete} --force"));
            expect_left(node, "");
        });
    }
}
