//! The controller's part in an upgrade of the mount pods.

use crate::api_server::ApiServer;
use crate::node::{Node, metric};
use crate::provisioner::expect_event;
use outrider_cluster::process::{until, unused_port};
use serde_json::{Value, json};

const APPS: &str = "/apis/apps/v1/namespaces/own";
const POD: &str = "/api/v1/namespaces/own/pods/mount";
const GENERATION: &str = "pod-template-generation";

fn upgrade(api: &ApiServer, revision: u32, options: &str) {
    let text = revision.to_string();
    let metadata = json!({ "labels": { "controller-revision-hash": text } });
    let object = json!({ "revision": revision, "metadata": metadata });
    api.apply(&format!("{APPS}/controllerrevisions/{revision}"), &object);
    let pod = json!({ "containers": [{ "args": [format!("--options={options}")] }] });
    let set = json!({
        "metadata": { "annotations": { "deprecated.daemonset.template.generation": text } },
        "spec": { "template": { "spec": pod } },
        "status": { "currentNumberScheduled": 1 },
    });
    api.apply(&format!("{APPS}/daemonsets/test-mount"), &set);
}

#[test]
fn mount_counts_as_updated_only_if_its_successor_can_start() {
    Node::test(|node| {
        let (api, port) = (ApiServer::start(node.volume.dir()), unused_port());
        // A controller has labelled it for an earlier generation.
        let labels = json!({ "controller-revision-hash": "1", GENERATION: "2" });
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        api.apply(POD, &json!({ "metadata": { "labels": labels }, "status": status }));
        let label = || api.get(POD).unwrap()["metadata"]["labels"][GENERATION].take();
        let options = format!("--release test --metrics {port} {}", api.options);
        let failing = || metric(port, r#"outrider_csi_task_failing{task="rollout"}"#);
        for (revision, list, why) in
            [(2, "datacahe=128", "unknown mount option"), (3, "subdir=/a", "the whole volume")]
        {
            upgrade(&api, revision, list);
            node.restart_controller(&options);
            expect_event(&api, why);
            assert_eq!((until("a step", failing), label()), (1, Value::Null));
        }
        upgrade(&api, 4, "datacache=128");
        node.restart_controller(&options);
        assert_eq!((until("a step", failing), label()), (0, "4".into()));
        assert_eq!(metric(port, "outrider_csi_outdated_mounts"), Some(1));
        api.apply(POD, &json!({ "metadata": { "labels": { "controller-revision-hash": "4" } } }));
        node.restart_controller(&options);
        until("a step", failing);
        assert_eq!(metric(port, "outrider_csi_outdated_mounts"), Some(0));
    });
}
