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
//! * No mount is labelled as updated while its successor could not start with its options.
//! * A pod keeps its [`REVISION`], so that it also counts as updated after a rollback.

use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::{Api, Endpoint};
use crate::kubernetes::events::Events;
use crate::kubernetes::objects::{is_terminating, items, readiness, text};
use crate::metrics::{OUTDATED_MOUNTS, STOPPING_MOUNTS, record_task};
use crate::process::RETRY_DELAY;
use crate::supervisor::check_options;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::time::Duration;
use tonic::Status;

const INTERVAL: Duration = Duration::from_secs(5);
/// Outside a rollout, the mount pods are listed once in this many steps.
const STEPS_PER_COUNT: u32 = 60;
/// The label of a pod with the hash of its template.
const REVISION: &str = "controller-revision-hash";
/// A DaemonSet also counts a pod as updated if this label equals its [`TEMPLATE_GENERATION`].
const POD_GENERATION: &str = "pod-template-generation";
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";
/// Collections, by the path of their group and their name.
const PODS: [&str; 2] = ["/api/v1", "pods"];
const REVISIONS: [&str; 2] = ["/apis/apps/v1", "controllerrevisions"];

pub(crate) struct Rollout {
    api: Api,
    events: Events,
    namespace: String,
    release: String,
}

impl Rollout {
    pub(crate) fn new(endpoint: &Endpoint, release: String) -> Result<Rollout> {
        let api = endpoint.connect()?;
        let events = Events::new(api.clone(), &format!("{release}-controller"));
        Ok(Rollout { namespace: api.namespace()?, api, events, release })
    }

    /// Takes the steps in a new thread.
    pub(crate) fn start(self) {
        std::thread::spawn(move || {
            let mut errors = ErrorLog::default();
            for step in (0..STEPS_PER_COUNT).cycle() {
                let counted = if step == 0 { self.count_mounts() } else { Ok(()) };
                errors.check(record_task("rollout", self.step().and(counted)));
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
        let generation = &set["metadata"]["annotations"][TEMPLATE_GENERATION];
        let containers = items(&set["spec"]["template"]["spec"]["containers"]);
        let arguments = containers.iter().flat_map(|it| items(&it["args"]));
        let mut lists = arguments.filter_map(|it| text(it).strip_prefix("--options="));
        if let Err(error) = lists.try_for_each(check_options) {
            return self.refuse_template(generation, &error).and(Err(error));
        }
        if set["status"]["updatedNumberScheduled"] == set["status"]["currentNumberScheduled"] {
            return Ok(());
        }
        for pod in self.outdated("mount", POD_GENERATION, generation)? {
            if was_never_ready(&pod) {
                self.delete(&pod)?;
            } else if readiness(&pod)["status"] == "True" {
                self.label(&pod, generation)?;
            }
        }
        self.count_mounts()
    }

    /// Gives each mount pod an event. An earlier controller may have labelled it as updated.
    fn refuse_template(&self, generation: &Value, error: &Status) -> Result<()> {
        for mut pod in self.list(PODS, "mount")? {
            if pod["metadata"]["labels"][POD_GENERATION] == *generation {
                self.label(&pod, &Value::Null)?;
            }
            pod["kind"] = "Pod".into();
            self.events.warn(&pod, "InvalidMountOptions", error.message())?;
        }
        Ok(())
    }

    fn label(&self, pod: &Value, generation: &Value) -> Result<()> {
        let label = json!({ "metadata": { "labels": { POD_GENERATION: generation } } });
        self.api.patch(&self.path(pod), pod, label).map(drop)
    }

    fn count_mounts(&self) -> Result<()> {
        let pods = self.list(PODS, "mount")?;
        STOPPING_MOUNTS.set(pods.iter().map(is_terminating).map(i64::from).sum());
        let revisions = self.list(REVISIONS, "mount")?;
        let hash = |object: &Value| object["metadata"]["labels"][REVISION].clone();
        let current = revisions.iter().max_by_key(|it| it["revision"].as_u64()).map(hash);
        OUTDATED_MOUNTS.set(pods.iter().map(|it| i64::from(Some(hash(it)) != current)).sum());
        Ok(())
    }

    /// A component's workload, if its status is that of its current template.
    fn workload(&self, kind: &str, component: &str) -> Result<Option<Value>> {
        let Rollout { api, namespace, release, .. } = self;
        let set =
            api.get(&format!("/apis/apps/v1/namespaces/{namespace}/{kind}/{release}-{component}"))?;
        Ok(set.filter(|it| it["status"]["observedGeneration"] == it["metadata"]["generation"]))
    }

    /// A component's pods in which a label lacks its current value.
    fn outdated(&self, component: &str, label: &str, current: &Value) -> Result<Vec<Value>> {
        let mut pods = if current.is_string() { self.list(PODS, component)? } else { Vec::new() };
        pods.retain(|pod| pod["metadata"]["labels"][label] != *current && !is_terminating(pod));
        Ok(pods)
    }

    fn list(&self, [group, kind]: [&str; 2], component: &str) -> Result<Vec<Value>> {
        let Rollout { api, namespace, release, .. } = self;
        let list = api.get(&format!(
            "{group}/namespaces/{namespace}/{kind}?labelSelector=app.kubernetes.io/name=outrider,\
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
