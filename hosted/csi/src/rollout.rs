//! The steps of a release's rollout that Kubernetes does not take. The controller's pod runs them.
//!
//! | a pod of an earlier template | is | because |
//! |---|---|---|
//! | a server or mount that was never ready | deleted | it would keep a wrong image or value |
//! | a ready mount | labelled as updated | it reloads in place, and Helm waits for the count |
//!
//! # Invariants
//!
//! * A pod that has been ready is not deleted, and no pod is deleted by force.
//! * A pod keeps its [`REVISION`], so that it also counts as updated after a rollback.

use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::{Api, Endpoint};
use crate::kubernetes::objects::{is_terminating, items, text};
use crate::metrics::STOPPING_MOUNTS;
use crate::process::RETRY_DELAY;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);
/// Outside a rollout, the mount pods are listed once in this many steps.
const STEPS_PER_COUNT: u32 = 60;
/// The label of a pod with the hash of its template.
const REVISION: &str = "controller-revision-hash";
/// A DaemonSet also counts a pod as updated if this label equals its [`TEMPLATE_GENERATION`].
const POD_GENERATION: &str = "pod-template-generation";
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(crate) struct Rollout {
    api: Api,
    namespace: String,
    release: String,
}

impl Rollout {
    pub(crate) fn new(endpoint: &Endpoint, release: String) -> Result<Rollout> {
        let api = endpoint.connect()?;
        Ok(Rollout { namespace: api.namespace()?, api, release })
    }

    /// Takes the steps in a new thread.
    pub(crate) fn start(self) {
        std::thread::spawn(move || {
            let mut errors = ErrorLog::default();
            for step in (0..STEPS_PER_COUNT).cycle() {
                let counted = if step == 0 { self.count_stopping() } else { Ok(()) };
                errors.check(self.step().and(counted));
                std::thread::sleep(INTERVAL);
            }
        });
    }

    /// Takes the steps until this ConfigMap records a volume, and the controller can start.
    pub(crate) fn run_until_recorded(&self, record: &str) {
        let path = format!("/api/v1/namespaces/{}/configmaps/{record}", self.namespace);
        let mut errors = ErrorLog::default();
        let step = || match self.api.get(&path)? {
            Some(record) if record["data"]["uuid"].is_string() => Ok(true),
            _ => self.step().map(|()| false),
        };
        while errors.check(step()) != Some(true) {
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn step(&self) -> Result<()> {
        self.update_servers().and(self.update_mounts())
    }

    fn update_servers(&self) -> Result<()> {
        let Some(set) = self.workload("statefulsets", "server")? else { return Ok(()) };
        // Below a partition, a pod would come back unchanged.
        let partition = set["spec"]["updateStrategy"]["rollingUpdate"]["partition"].as_u64();
        if set["status"]["updatedReplicas"] == set["status"]["replicas"] || partition > Some(0) {
            return Ok(());
        }
        let outdated = self.outdated("server", REVISION, &set["status"]["updateRevision"])?;
        outdated.iter().filter(|pod| was_never_ready(pod)).try_for_each(|pod| self.delete(pod))
    }

    fn update_mounts(&self) -> Result<()> {
        let Some(set) = self.workload("daemonsets", "mount")? else { return Ok(()) };
        if set["status"]["updatedNumberScheduled"] == set["status"]["currentNumberScheduled"] {
            return Ok(());
        }
        let generation = &set["metadata"]["annotations"][TEMPLATE_GENERATION];
        for pod in self.outdated("mount", POD_GENERATION, generation)? {
            if was_never_ready(&pod) {
                self.delete(&pod)?;
            } else if readiness(&pod)["status"] == "True" {
                let label = json!({ "metadata": { "labels": { POD_GENERATION: generation } } });
                self.api.patch(&self.path(&pod), &pod, label)?;
            }
        }
        Ok(())
    }

    fn count_stopping(&self) -> Result<()> {
        STOPPING_MOUNTS.set(self.pods("mount")?.iter().map(is_terminating).map(i64::from).sum());
        Ok(())
    }

    /// A component's workload, if its status is that of its current template.
    fn workload(&self, kind: &str, component: &str) -> Result<Option<Value>> {
        let Rollout { api, namespace, release } = self;
        let set =
            api.get(&format!("/apis/apps/v1/namespaces/{namespace}/{kind}/{release}-{component}"))?;
        Ok(set.filter(|it| it["status"]["observedGeneration"] == it["metadata"]["generation"]))
    }

    /// A component's pods in which a label lacks its current value.
    fn outdated(&self, component: &str, label: &str, current: &Value) -> Result<Vec<Value>> {
        let mut pods = if current.is_string() { self.pods(component)? } else { Vec::new() };
        pods.retain(|pod| pod["metadata"]["labels"][label] != *current && !is_terminating(pod));
        Ok(pods)
    }

    fn pods(&self, component: &str) -> Result<Vec<Value>> {
        let Rollout { api, namespace, release } = self;
        let list = api.get(&format!(
            "/api/v1/namespaces/{namespace}/pods?labelSelector=app.kubernetes.io/name=outrider,\
             app.kubernetes.io/instance={release},app.kubernetes.io/component={component}"
        ))?;
        Ok(items(&list.unwrap_or_default()["items"]).to_vec())
    }

    fn delete(&self, pod: &Value) -> Result<()> {
        self.api.delete(&self.path(pod), pod)?;
        let name = text(&pod["metadata"]["name"]);
        log::notice(&format!("deleted pod {name}, which is outdated and was never ready"));
        Ok(())
    }

    fn path(&self, pod: &Value) -> String {
        format!("/api/v1/namespaces/{}/pods/{}", self.namespace, text(&pod["metadata"]["name"]))
    }
}

/// The condition `Ready`, or null.
fn readiness(pod: &Value) -> &Value {
    let found = items(&pod["status"]["conditions"]).iter().find(|it| it["type"] == "Ready");
    found.unwrap_or(&Value::Null)
}

/// Whether the condition has been false since kubelet first saw the pod. Times in UTC sort as text.
fn was_never_ready(pod: &Value) -> bool {
    let (ready, start) = (readiness(pod), text(&pod["status"]["startTime"]));
    ready["status"] != "True" && text(&ready["lastTransitionTime"]) <= start
}

#[cfg(test)]
mod tests {
    use super::was_never_ready;
    use serde_json::json;

    #[test]
    fn pod_that_has_been_ready_is_kept() {
        let [start, later] = ["2026-01-01T00:00:09Z", "2026-01-01T00:00:10Z"];
        for (status, since, expected) in
            [("False", start, true), ("False", later, false), ("True", start, false)]
        {
            let ready = json!({ "type": "Ready", "status": status, "lastTransitionTime": since });
            let pod = json!({ "status": { "startTime": start, "conditions": [ready] } });
            assert_eq!(was_never_ready(&pod), expected, "{pod}");
        }
        assert!(was_never_ready(&json!({ "status": { "phase": "Pending" } })));
    }
}
