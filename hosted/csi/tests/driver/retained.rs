//! Directories that outlast their first claim or their PersistentVolume.

use crate::api_server::ApiServer;
use crate::node::{Node, UUID};
use crate::provisioner::{CLAIM, VOLUME, released, request, start};
use crate::trash::FILL;
use outrider_cluster::process::until;
use serde_json::{Value, json};

/// Provisions a volume, and removes its claim.
fn provisioned(node: &mut Node) -> ApiServer {
    let api = start(node, &request("1Mi"));
    until("a volume", || api.get(VOLUME));
    api.store().objects.remove(CLAIM);
    api
}

/// Binds the volume in another namespace and releases it, in one step.
fn release_in(api: &ApiServer, namespace: &str) {
    let mut change = released();
    change["spec"]["claimRef"] = json!({ "namespace": namespace, "uid": "8" });
    api.apply(VOLUME, &change);
    until("the deletion", || api.get(VOLUME).is_none().then_some(()));
}

pub(crate) fn restore(api: &ApiServer) -> String {
    format!("$CSI trash restore $(ls mnt/kubernetes/trash) --class class {}", api.options)
}

fn spec(printed: &str) -> Value {
    serde_json::from_str::<Value>(printed).unwrap()["spec"].take()
}

#[test]
fn restored_volume_is_reserved_for_its_last_claim() {
    Node::test(|node| {
        let api = provisioned(node);
        release_in(&api, "other");
        node.sh("$CSI trash list | grep ' other/files '");
        assert_eq!(spec(&node.sh(&restore(&api)))["claimRef"]["namespace"], "other");
    });
}

#[test]
fn full_volume_does_not_keep_an_earlier_owner() {
    Node::test(|node| {
        let api = provisioned(node);
        node.sh(&format!("cd mnt; {FILL}"));
        release_in(&api, "longer-namespace");
        // Compaction may have made space for the name.
        node.sh("$CSI trash list | grep -E '^[^ ]+ +(-|longer-namespace/files) '");
        let restore = restore(&api);
        node.sh(&format!("{restore} 2>&1 | grep -E 'give --claim|longer-namespace'"));
    });
}

#[test]
fn retained_directory_is_listed_adopted_and_deleted() {
    Node::test(|node| {
        let api = provisioned(node);
        let claims = |rest: &str| node.sh(&format!("$CSI claims {} {rest}", api.options));
        let list = || claims("list | tail -n +2 | xargs");
        let claim = json!({ "namespace": "other", "uid": "8" });
        let change = json!({ "persistentVolumeReclaimPolicy": "Retain", "claimRef": claim });
        api.apply(VOLUME, &json!({ "spec": change }));
        until("the new owner", || (list() == "pvc-7 other/files 1048576 pvc-7").then_some(()));
        claims("delete pvc-7 2>&1 | grep 'names this directory'");
        claims("adopt pvc-7 --class class 2>&1 | grep 'names this directory'");

        api.store().objects.remove(VOLUME);
        node.sh("mkdir mnt/kubernetes/claims/partial");
        node.controller.create("unowned").unwrap();
        assert_eq!(list(), "partial - 0 - pvc-7 other/files 1048576 - unowned - 1048576 -");
        let adopted = spec(&claims("adopt pvc-7 --class class"));
        assert_eq!(adopted["csi"]["volumeHandle"], format!("{UUID}/pvc-7"));
        assert_eq!(adopted["claimRef"], json!({ "namespace": "other", "name": "files" }));
        assert_eq!(adopted["persistentVolumeReclaimPolicy"], "Retain");
        claims("adopt partial --class class 2>&1 | grep 'has no claim'");
        claims("adopt unowned --class class 2>&1 | grep 'give --claim'");
        assert_eq!(
            spec(&claims("adopt unowned --class class --claim a/b"))["claimRef"]["name"],
            "b"
        );
        for name in ["partial", "pvc-7", "unowned"] {
            claims(&format!("delete {name}"));
        }
        claims("delete pvc-7 2>&1 | grep 'has no claim'");
        assert_eq!(node.sh("ls mnt/kubernetes/trash | wc -l"), "3");
    });
}
