//! The nodes that have the disk, and whether they can run a pod.

use super::objects::{items, readiness, text};
use serde_json::{Value, json};

pub(crate) const NODES: &str = "/api/v1/nodes";

#[derive(Debug, clap::Args)]
pub(crate) struct Nodes {
    /// A label of the nodes that have the disk. Pods with a new claim run only there.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(env = "OUTRIDER_NODE_LABELS", value_delimiter = ',')]
    node_label: Vec<(String, String)>,
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("a label is KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Nodes {
    /// The field `nodeAffinity` of a PersistentVolume, or null.
    pub(crate) fn affinity(&self) -> Value {
        let term =
            |(key, value): &(_, _)| json!({ "key": key, "operator": "In", "values": [value] });
        let terms: Vec<Value> = self.node_label.iter().map(term).collect();
        let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": terms }] });
        (!terms.is_empty()).then(|| json!({ "required": required })).into()
    }
}

/// Whether kubelet's graceful shutdown has begun. Only the message shows that.
pub(crate) fn is_shutting_down(node: &Value) -> bool {
    text(&readiness(node)["message"]).contains("node is shutting down")
}

/// Whether a node's state, labels and taints admit a new pod like this one.
pub(crate) fn can_run(node: &Value, pod: &Value) -> bool {
    let mut selector = pod["spec"]["nodeSelector"].as_object().into_iter().flatten();
    let admits = |taint: &Value| {
        taint["effect"] == "PreferNoSchedule"
            || items(&pod["spec"]["tolerations"]).iter().any(|it| tolerates(it, taint))
    };
    readiness(node)["status"] == "True"
        && node["spec"]["unschedulable"] != true
        && selector.all(|(key, value)| node["metadata"]["labels"][key] == *value)
        && items(&node["spec"]["taints"]).iter().all(admits)
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let is_equal = |field| text(&toleration[field]) == text(&taint[field]);
    let covers = |field| text(&toleration[field]).is_empty() || is_equal(field);
    covers("key") && covers("effect") && (toleration["operator"] == "Exists" || is_equal("value"))
}

#[cfg(test)]
mod tests {
    use super::{can_run, json};

    #[test]
    fn node_needs_readiness_labels_and_tolerated_taints() {
        let tolerations = json!([
            { "key": "a", "value": "1" },
            { "key": "b", "operator": "Exists", "effect": "NoExecute" },
        ]);
        let pod =
            json!({ "spec": { "nodeSelector": { "disk": "san" }, "tolerations": tolerations } });
        let taint = |key, value, effect| {
            let taint = json!({ "key": key, "value": value, "effect": effect });
            json!({ "taints": [taint] })
        };
        for (ready, disk, spec, expected) in [
            ("True", "san", json!({}), true),
            ("Unknown", "san", json!({}), false),
            ("True", "none", json!({}), false),
            ("True", "san", json!({ "unschedulable": true }), false),
            ("True", "san", taint("a", "1", "NoSchedule"), true),
            ("True", "san", taint("a", "2", "NoSchedule"), false),
            ("True", "san", taint("b", "2", "NoExecute"), true),
            ("True", "san", taint("b", "2", "NoSchedule"), false),
            ("True", "san", taint("c", "1", "NoSchedule"), false),
            ("True", "san", taint("c", "1", "PreferNoSchedule"), true),
        ] {
            let node = json!({
                "metadata": { "labels": { "disk": disk } }, "spec": spec,
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            });
            assert_eq!(can_run(&node, &pod), expected, "{node}");
        }
    }
}
