//! VolumeSnapshotContents, and claims with a source. The tests play the snapshot controller.

use crate::api_server::{ApiServer, CONTENTS, VOLUMES};
use crate::node::{DRIVER, Node, OTHER_UUID, UUID, check_rule, size};
use crate::plugin::MIB;
use crate::provisioner::{CLAIM, VOLUME, expect_event, request, start, warned};
use crate::snapshots::write;
use outrider_cluster::process::until;
use serde_json::{Value, json};

const PREFIX: &str = "snapshot.storage.kubernetes.io";

/// The API of a cluster in which the claim `files` of `team` is bound.
struct Cluster(ApiServer);

impl Cluster {
    fn start(node: &mut Node, mutant: &str) -> Cluster {
        let api = start(node, &request("1Mi"));
        until("a volume", || api.get(VOLUME));
        let bound = json!({ "phase": "Bound" });
        api.apply(CLAIM, &json!({ "spec": { "volumeName": "pvc-7" }, "status": bound }));
        api.apply(VOLUME, &json!({ "status": bound }));
        node.restart_for_snapshots(&format!("{} --trash-time 0s", api.options), mutant);
        Cluster(api)
    }

    /// Adds a content, and a VolumeSnapshot that is bound to it. The name is also the UID of that.
    fn add_content(&self, name: &str, policy: &str, source: &Value) {
        self.add_content_in("team", name, policy, source);
    }

    fn add_content_in(&self, namespace: &str, name: &str, policy: &str, source: &Value) {
        let reference = json!({ "namespace": namespace, "name": name, "uid": name });
        let finalizers = [format!("{PREFIX}/volumesnapshotcontent-bound-protection")];
        let content = json!({
            "kind": "VolumeSnapshotContent",
            "metadata": { "uid": format!("of-{name}"), "finalizers": finalizers },
            "spec": {
                "driver": DRIVER, "deletionPolicy": policy, "source": source,
                "volumeSnapshotRef": reference,
            },
        });
        self.add_snapshot(namespace, name, name);
        self.change(name, &content);
    }

    fn add_snapshot(&self, namespace: &str, name: &str, content: &str) {
        let path = format!(
            "/apis/snapshot.storage.k8s.io/v1/namespaces/{namespace}/volumesnapshots/{name}"
        );
        let status = json!({ "readyToUse": true, "boundVolumeSnapshotContentName": content });
        let metadata = json!({ "namespace": namespace, "uid": name });
        self.0.apply(&path, &json!({ "metadata": metadata, "status": status }));
    }

    fn snapshot(&self, name: &str, policy: &str) {
        self.add_content(name, policy, &json!({ "volumeHandle": format!("{UUID}/pvc-7") }));
    }

    fn change(&self, name: &str, change: &Value) {
        self.0.apply(&format!("{CONTENTS}/{name}"), change);
    }

    fn content(&self, name: &str) -> Value {
        self.0.get(&format!("{CONTENTS}/{name}")).unwrap()
    }

    fn await_status(&self, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        until(name, || Some(self.content(name)["status"].take()).filter(&holds))
    }

    fn await_ready(&self, name: &str) -> Value {
        self.await_status(name, |it| it["readyToUse"] == true)
    }

    fn delete(&self, name: &str) {
        let annotations = json!({ format!("{PREFIX}/volumesnapshot-being-deleted"): "yes" });
        let metadata = json!({ "deletionTimestamp": "now", "annotations": annotations });
        self.change(name, &json!({ "metadata": metadata }));
    }

    /// Removes the content when its finalizer is gone.
    fn await_release(&self, name: &str) {
        until(name, || (self.content(name)["metadata"]["finalizers"] == json!([])).then_some(()));
        self.0.store().objects.remove(&format!("{CONTENTS}/{name}"));
    }

    /// Adds a claim whose name is also its UID, and returns its path.
    fn add_claim(&self, namespace: &str, name: &str, source: Value) -> String {
        let mut claim = self.0.get(CLAIM).unwrap();
        claim["metadata"]["namespace"] = namespace.into();
        (claim["metadata"]["uid"], claim["spec"]["dataSource"]) = (name.into(), source);
        (claim["spec"]["volumeName"], claim["status"]) = (Value::Null, Value::Null);
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}");
        self.0.apply(&path, &claim);
        path
    }

    /// Whether a claim gets its volume, or else an event with this text.
    fn is_provisioned(&self, name: &str, refusal: &str) -> bool {
        until(name, || match self.0.get(&format!("{VOLUMES}/pvc-{name}")) {
            Some(_) => Some(true),
            None => warned(&self.0, refusal).contains(&name.into()).then_some(false),
        })
    }
}

fn from_snapshot(name: &str) -> Value {
    json!({ "apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name })
}

fn from_claim(name: &str) -> Value {
    json!({ "kind": "PersistentVolumeClaim", "name": name })
}

fn is_being_created(content: &Value) -> bool {
    content["metadata"]["annotations"][format!("{PREFIX}/volumesnapshot-being-created")] == "yes"
}

#[test]
fn content_reports_its_time_first_and_is_restored_and_deleted() {
    Node::test(|node| {
        let cluster = Cluster::start(node, "");
        write(node, "pvc-7", "echo before >f");
        node.sh(
            "touch gate-snapshot-s; echo '[ $2 != create ] || { echo silent >&2; exit 1; }' >hook",
        );
        cluster.snapshot("s", "Delete");
        expect_event(&cluster.0, "silent");
        assert_eq!(warned(&cluster.0, "silent"), ["s"]);
        assert!(
            is_being_created(&cluster.content("s")) && cluster.content("s")["status"].is_null()
        );
        node.sh("rm hook");
        let mut status = cluster.await_status("s", |it| it["creationTime"].is_i64());
        assert_eq!(status["snapshotHandle"], format!("{UUID}@snapshot-s"));
        assert_eq!([&status["readyToUse"], &status["restoreSize"]], [&json!(false), &json!(MIB)]);
        assert!(!is_being_created(&cluster.content("s")));
        write(node, "pvc-7", "echo after >f");
        cluster.add_claim("team", "new", from_snapshot("s"));
        expect_event(&cluster.0, "is not ready");
        node.sh("mv gate-snapshot-s gate-pvc-new");
        status["readyToUse"] = true.into();
        assert_eq!(cluster.await_ready("s"), status);
        node.controller.process.expect_line("building claim pvc-new");
        node.sh(&format!("$CSI unused {} 2>&1 | grep PersistentVolumes", cluster.0.options));
        cluster.delete("s");
        expect_event(&cluster.0, "stays until claim pvc-new");
        node.sh("rm gate-*");
        until("a volume", || cluster.0.get(&format!("{VOLUMES}/pvc-new")));
        cluster.await_release("s");
        assert_eq!(std::fs::read(node.data("pvc-new").join("f")).unwrap(), b"before\n");
        assert_eq!(size(&node.data("pvc-new")), MIB);
        node.await_tidy();
        assert_eq!(node.sh("ls mnt/kubernetes/snapshots"), "");
    });
}

#[test]
fn claims_are_cloned_without_the_definitions_and_contents_are_served_once_they_exist() {
    Node::test(|node| {
        let cluster = Cluster::start(node, "");
        cluster.0.store().lacks_snapshots = true;
        node.controller.process.expect_line("has their definition");
        write(node, "pvc-7", "echo text >f");
        node.sh("touch gate-pvc-new");
        cluster.add_claim("team", "new", from_claim("files"));
        node.controller.process.expect_line("created the temporary snapshot");
        // The source may go as soon as the job has its instant.
        cluster.0.store().objects.remove(CLAIM);
        cluster.0.apply(VOLUME, &crate::provisioner::released());
        node.controller.process.expect_line("removed \"pvc-7");
        node.sh(&format!("rm gate-*; $CSI snapshots {} list", cluster.0.options));
        until("a volume", || cluster.0.get(&format!("{VOLUMES}/pvc-new")));
        assert_eq!(std::fs::read(node.data("pvc-new").join("f")).unwrap(), b"text\n");
        cluster.0.store().lacks_snapshots = false;
        cluster.snapshot("s", "Delete");
        let status = cluster.await_status("s", |it| it["error"].is_object());
        assert_eq!(status["error"]["message"], "the volume has no claim pvc-7");
        cluster.delete("s");
        cluster.await_release("s");
        node.await_tidy();
    });
}

#[test]
fn tenant_restores_no_foreign_content() {
    check_rule("ForeignContentRestored", |node, mutant, name| {
        let cluster = Cluster::start(node, mutant);
        cluster.snapshot(name, "Delete");
        cluster.await_ready(name);
        let mut elsewhere = from_snapshot(name);
        elsewhere["namespace"] = "team".into();
        let path = format!("../../team/volumesnapshots/{name}");
        for (claim, source, why) in [
            ("far", elsewhere, "in the claim's namespace"),
            ("near", from_snapshot(name), "does not exist"),
            ("path", from_snapshot(&path), "does not exist"),
        ] {
            cluster.add_claim("other", claim, source);
            assert!(!cluster.is_provisioned(claim, why));
        }
        cluster.add_snapshot("other", "forged", name);
        cluster.add_claim("other", name, from_snapshot("forged"));
        !cluster.is_provisioned(name, "is not bound to it")
    });
}

#[test]
fn tenant_clones_no_foreign_volume() {
    check_rule("ForeignVolumeCloned", |node, mutant, name| {
        let cluster = Cluster::start(node, mutant);
        let mut forged = cluster.0.get(CLAIM).unwrap();
        (forged["metadata"]["namespace"], forged["metadata"]["uid"]) = ("other".into(), "8".into());
        cluster.0.apply(&CLAIM.replace("team", "other"), &forged);
        cluster.add_claim("other", name, from_claim("files"));
        !cluster.is_provisioned(name, "is not bound to it")
    });
}

#[test]
fn retained_tree_outlasts_its_content_and_deleted_requests_are_cancelled() {
    check_rule("UnnamedTreeCollected", |node, mutant, name| {
        let (cluster, tree) = (Cluster::start(node, mutant), format!("snapshot-{name}"));
        node.sh(&format!("touch gate-{tree} gate-pvc-gone gate-snapshot-gone"));
        cluster.snapshot(name, "Retain");
        cluster.await_status(name, |it| it["snapshotHandle"].is_string());
        cluster.delete(name);
        node.sh(&format!("rm gate-{tree}"));
        cluster.await_release(name);
        let claim = cluster.add_claim("team", "gone", from_claim("files"));
        cluster.snapshot("gone", "Retain");
        cluster.await_status("gone", |it| it["snapshotHandle"].is_string());
        node.sh("ls mnt/kubernetes/building/claims/pvc-gone");
        cluster.0.store().objects.retain(|it, _| *it != claim && !it.ends_with("contents/gone"));
        node.await_tidy();
        node.sh("test ! -e mnt/kubernetes/claims/pvc-gone");
        node.path("mnt/kubernetes/snapshots").join(tree).exists()
    });
}

#[test]
fn content_with_only_a_handle_restores_and_deletes_its_tree() {
    Node::test(|node| {
        let cluster = Cluster::start(node, "");
        let command = |words| format!("$CSI snapshots {} {words}", cluster.0.options);
        for name in ["s", "t"] {
            cluster.snapshot(name, "Retain");
            cluster.await_ready(name);
        }
        let source = json!({ "snapshotHandle": format!("{UUID}@snapshot-s") });
        cluster.add_content("again", "Retain", &source);
        assert_eq!(cluster.await_ready("again"), cluster.await_ready("s"));
        let list = node.sh(&command("list | awk '{ print $1, $2, $3, $5, $6 }' | tail -n 2"));
        let rows =
            "snapshot-s team/files 1048576 ready again,s\nsnapshot-t team/files 1048576 ready t";
        assert_eq!(list, rows);
        cluster.add_claim("team", "new", from_snapshot("again"));
        assert!(cluster.is_provisioned("new", "source"));
        node.sh(&command("delete snapshot-t 2>&1 | grep 'Content t names'"));
        for name in ["s", "t", "again"] {
            cluster.delete(name);
            cluster.await_release(name);
        }
        node.sh(&command("delete snapshot-t"));
        assert_eq!(node.sh("ls mnt/kubernetes/snapshots"), "snapshot-s");
        // As Velero deletes a backup. The content never gets a status.
        node.controller.process.kill();
        cluster.add_content("unbound", "Delete", &source);
        let spec = json!({ "volumeSnapshotRef": { "uid": null } });
        cluster.change(
            "unbound",
            &json!({ "spec": spec, "metadata": { "deletionTimestamp": "now" } }),
        );
        cluster.0.store().objects.retain(|path, _| !path.contains("persistentvolume"));
        node.sh(&format!("$CSI unused {} 2>&1 | grep unbound", cluster.0.options));
        node.restart_for_snapshots(&cluster.0.options, "");
        cluster.await_release("unbound");
        assert_eq!(node.sh("ls mnt/kubernetes/snapshots"), "");
    });
}

#[test]
fn content_that_has_reported_its_time_gets_no_later_state() {
    check_rule("ReportedContentStartsAgain", |node, mutant, name| {
        let cluster = Cluster::start(node, mutant);
        node.sh(&format!("touch gate-snapshot-{name}"));
        cluster.snapshot(name, "Delete");
        cluster.await_status(name, |it| it["creationTime"].is_i64());
        node.sh(&format!("$CSI snapshots delete --force snapshot-{name}; rm gate-*"));
        let status =
            cluster.await_status(name, |it| it["error"].is_object() || it["readyToUse"] == true);
        status["readyToUse"] == false
    });
}

#[test]
fn reader_of_a_claim_takes_neither_the_snapshots_nor_the_lane_of_its_owner() {
    check_rule("SnapshotsCountForOwner", |node, mutant, name| {
        let cluster = Cluster::start(node, mutant);
        let options = format!("{} --snapshots-per-claim 1", cluster.0.options);
        node.restart_for_snapshots(&options, mutant);
        let source = json!({ "volumeHandle": format!("{UUID}/pvc-7") });
        let [first, second] = ["first", "second"].map(|order| format!("{order}-{name}"));

        node.sh(&format!("touch gate-snapshot-{first}"));
        cluster.add_content_in("reader", &first, "Delete", &source);
        cluster.await_status(&first, |status| status["creationTime"].is_i64());
        cluster.add_content_in("reader", &second, "Delete", &source);
        cluster.await_status(&second, |status| status["error"].is_object());

        cluster.snapshot(name, "Delete");
        let has_ended =
            |status: &Value| status["error"].is_object() || status["readyToUse"] == true;
        let status = cluster.await_status(name, has_ended);

        for content in [&second, &first, name] {
            cluster.delete(content);
            cluster.await_release(content);
        }
        status["readyToUse"] == true
    });
}

#[test]
fn refusal_to_delete_a_snapshot_of_another_volume_names_its_remedy_on_both_objects() {
    Node::test(|node| {
        let cluster = Cluster::start(node, "");
        let source = json!({ "snapshotHandle": format!("{OTHER_UUID}@snapshot-old") });
        cluster.add_content("old", "Delete", &source);
        cluster.delete("old");

        for kind in ["VolumeSnapshot", "VolumeSnapshotContent"] {
            let has_remedy = |event: &Value| {
                let message = event["message"].as_str().unwrap_or_default();
                event["involvedObject"]["kind"] == kind && message.contains("old to Retain")
            };
            until(kind, || cluster.0.store().objects.values().any(has_remedy).then_some(()));
        }

        cluster.change("old", &json!({ "spec": { "deletionPolicy": "Retain" } }));
        cluster.await_release("old");
    });
}
