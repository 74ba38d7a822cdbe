//! The controller's work on Kubernetes objects.

use crate::api_server::{ApiServer, VOLUMES};
use crate::node::{DRIVER, Node, UUID, size};
use crate::plugin::MIB;
use outrider_cluster::process::until;
use serde_json::{Value, json};

pub(crate) const CLAIM: &str = "/api/v1/namespaces/team/persistentvolumeclaims/files";
pub(crate) const VOLUME: &str = "/api/v1/persistentvolumes/pvc-7";

/// Starts a controller beside a new claim.
pub(crate) fn start(node: &mut Node, spec: &Value) -> ApiServer {
    let api = ApiServer::start(node.volume.dir());
    let class = json!({ "provisioner": DRIVER, "reclaimPolicy": "Delete", "mountOptions": ["ro"] });
    api.apply("/apis/storage.k8s.io/v1/storageclasses/class", &class);
    let annotations = json!({ "volume.kubernetes.io/storage-provisioner": DRIVER });
    let metadata = json!({ "namespace": "team", "uid": "7", "annotations": annotations });
    api.apply(CLAIM, &json!({ "kind": "PersistentVolumeClaim", "metadata": metadata }));
    api.apply(CLAIM, &json!({ "spec": { "storageClassName": "class" } }));
    api.apply(CLAIM, &json!({ "spec": spec }));
    node.restart_controller(&api.options);
    api
}

pub(crate) fn request(size: &str) -> Value {
    json!({ "resources": { "requests": { "storage": size } } })
}

pub(crate) fn expect_event(api: &ApiServer, part: &str) {
    let has = |it: &Value| it["message"].as_str().is_some_and(|text| text.contains(part));
    until(part, || api.store().objects.values().any(has).then_some(()));
}

pub(crate) fn released() -> Value {
    json!({ "status": { "phase": "Released" } })
}

#[test]
fn claim_is_provisioned_expanded_deleted_and_restored() {
    Node::test(|node| {
        let api = start(node, &request("1Ti"));
        expect_event(&api, "the volume has");
        api.apply(CLAIM, &json!({ "spec": request("1Mi") }));
        let volume = until("a volume", || api.get(VOLUME));
        assert_eq!(volume["spec"]["csi"]["volumeHandle"], format!("{UUID}/pvc-7"));
        let status = json!({ "capacity": volume["spec"]["capacity"] });
        api.apply(CLAIM, &json!({ "spec": { "volumeName": "pvc-7" }, "status": status }));
        api.apply(CLAIM, &json!({ "spec": request("2Mi") }));
        until("growth", || api.get(CLAIM).filter(|it| it["status"] != status));
        node.sh("touch mnt/kubernetes/claims/pvc-7/data/f");
        api.apply(VOLUME, &released());
        until("the deletion", || api.get(VOLUME).is_none().then_some(()));
        let entry = node.sh("$CSI trash list | awk '$2 == \"team/files\" { print $1 }'");
        for _ in 0..2 {
            let printed =
                node.sh(&format!("$CSI trash restore {entry} --class class {}", api.options));
            let spec = serde_json::from_str::<Value>(&printed).unwrap()["spec"].take();
            assert_eq!(spec["claimRef"], json!({ "namespace": "team", "name": "files" }));
            assert_eq!(spec["mountOptions"], json!(["ro"]));
            assert_eq!(size(&node.data("pvc-7").join("f")), 2 * MIB);
        }
    });
}

#[test]
fn only_a_released_volume_of_the_driver_with_policy_delete_loses_its_directory() {
    Node::test(|node| {
        let api = start(node, &request("1Mi"));
        let model = until("a volume", || api.get(VOLUME));
        node.controller.process.kill();
        api.store().objects.remove(CLAIM);
        node.restart_controller("--no-watch");
        let annotations = json!({ "pv.kubernetes.io/provisioned-by": null });
        let deleted = json!({ "deletionTimestamp": "now" });
        let cases = [
            ("a", json!({ "status": { "phase": "Bound" }, "metadata": deleted })),
            ("b", json!({ "status": { "phase": "Available" }, "metadata": deleted })),
            ("c", json!({ "spec": { "persistentVolumeReclaimPolicy": "Retain" } })),
            ("d", json!({ "spec": { "csi": { "driver": "other" } } })),
            ("e", json!({ "metadata": { "annotations": annotations } })),
            ("f", json!({ "spec": { "csi": { "volumeHandle": format!("{UUID}/g") } } })),
            ("g", json!({})),
        ];
        for (name, change) in &cases {
            let (id, path) = (node.controller.create(name).unwrap(), format!("{VOLUMES}/{name}"));
            for part in [&model, &released(), &json!({ "spec": { "csi": { "volumeHandle": id } } })]
            {
                api.apply(&path, part);
            }
            // The watch still shows it as one to delete.
            let stale = api.get(&path).unwrap();
            api.store().stale.insert(path.clone(), stale);
            api.apply(&path, change);
        }
        api.apply(VOLUME, &released());
        node.restart_controller(&api.options);
        until("the last in the queue", || api.get(VOLUME).is_none().then_some(()));
        expect_event(&api, "its handle is not");
        assert_eq!(node.sh("ls -m mnt/kubernetes/claims"), "a, b, c, d, e, f, g");
        let finalizers =
            |name| api.get(&format!("{VOLUMES}/{name}")).unwrap()["metadata"]["finalizers"].take();
        assert_eq!(["a", "b", "c"].map(|name| finalizers(name) == json!([])), [false, true, true]);
    });
}

#[test]
fn volume_keeps_its_finalizer_without_a_mount() {
    Node::test(|node| {
        let api = start(node, &request("1Mi"));
        let before = until("a volume", || api.get(VOLUME));
        node.supervisor.stop();
        api.store().objects.remove(CLAIM);
        api.apply(VOLUME, &released());
        node.controller.process.expect_line(VOLUME);
        expect_event(&api, "no live mount");
        assert_eq!(
            api.get(VOLUME).unwrap()["metadata"]["finalizers"],
            before["metadata"]["finalizers"]
        );
        node.sh(&format!("$CSI unused {} 2>&1 | grep pvc-7", api.options));
    });
}

#[test]
fn widest_access_mode_comes_first() {
    Node::test(|node| {
        let mut spec = request("1Mi");
        spec["accessModes"] = json!(["ReadOnlyMany", "ReadWriteOnce", "ReadWriteMany"]);
        let api = start(node, &spec);
        let modes = until("a volume", || api.get(VOLUME))["spec"]["accessModes"].take();
        assert_eq!(modes, json!(["ReadWriteMany", "ReadWriteOnce", "ReadOnlyMany"]));
    });
}

/// Adds a claim like the first, which watches show after it. Its name is also its UID.
fn add_claim(api: &ApiServer, name: &str, source: Value) {
    let mut claim = api.get(CLAIM).unwrap();
    (claim["metadata"]["uid"], claim["spec"]["dataSourceRef"]) = (name.into(), source);
    api.apply(&CLAIM.replace("files", name), &claim);
}

/// The names of the objects of all events with this text.
pub(crate) fn warned(api: &ApiServer, part: &str) -> Vec<Value> {
    let has = |it: &&Value| it["message"].as_str().is_some_and(|text| text.contains(part));
    api.store()
        .objects
        .values()
        .filter(has)
        .map(|it| it["involvedObject"]["name"].clone())
        .collect()
}

#[test]
fn claim_of_a_populator_is_left_alone_and_a_clone_needs_snapshots() {
    Node::test(|node| {
        let mut spec = request("1Mi");
        spec["dataSourceRef"] = json!({ "apiGroup": "example.org", "kind": "Import" });
        let api = start(node, &spec);
        add_claim(&api, "twin", json!({ "kind": "PersistentVolumeClaim" }));
        expect_event(&api, "snapshots.enabled");
        assert_eq!(warned(&api, "snapshots.enabled"), ["twin"]);
        assert_eq!(api.get(VOLUME), None);
    });
}

#[test]
fn copy_with_another_spelling_of_the_uuid_keeps_the_directory() {
    Node::test(|node| {
        let api = start(node, &request("1Mi"));
        until("a volume", || api.get(VOLUME));
        let csi = json!({ "driver": DRIVER, "volumeHandle": UUID.replace('-', "") + "/pvc-7" });
        // The copy is on the second page.
        api.apply(&format!("{VOLUMES}/other"), &json!({}));
        api.apply(&format!("{VOLUMES}/twin"), &json!({ "spec": { "csi": csi } }));
        api.apply(VOLUME, &released());
        expect_event(&api, "has the same directory");
        assert!(node.data("pvc-7").exists());
    });
}

#[test]
fn without_a_server_each_pending_claim_gets_an_event() {
    Node::test(|node| {
        node.server.stop();
        let api = start(node, &request("1Mi"));
        add_claim(&api, "second", Value::Null);
        until("both events", || (warned(&api, "a server pod").len() == 2).then_some(()));
        node.server = node.volume.serve();
        until("both volumes", || api.get(VOLUME).and(api.get(&format!("{VOLUMES}/pvc-second"))));
    });
}

#[test]
fn writable_mode_comes_first_in_every_volume_of_the_driver() {
    Node::test(|node| {
        let api = start(node, &request("1Mi"));
        until("a volume", || api.get(VOLUME));
        let path = |name| format!("{VOLUMES}/{name}");
        let reader = json!({ "spec": { "accessModes": ["ReadOnlyMany"] } });
        api.apply(&CLAIM.replace("files", "reader"), &reader);
        let reference = json!({ "namespace": "team", "name": "reader" });
        api.apply(&path("bound"), &json!({ "spec": { "claimRef": reference } }));
        for (name, driver) in
            [("bound", DRIVER), ("foreign", "other"), ("pvc-7", DRIVER), ("static", DRIVER)]
        {
            let modes = ["ReadOnlyMany", "ReadWriteOnce"];
            let spec = json!({ "accessModes": modes, "csi": { "driver": driver } });
            api.apply(&path(name), &json!({ "spec": spec }));
        }
        let modes = |name| api.get(&path(name)).unwrap()["spec"]["accessModes"].take();
        for name in ["pvc-7", "static"] {
            until(name, || (modes(name) == json!(["ReadWriteOnce", "ReadOnlyMany"])).then_some(()));
        }
        assert_eq!(["bound", "foreign"].map(|name| modes(name)[0].take()), ["ReadOnlyMany"; 2]);
    });
}
