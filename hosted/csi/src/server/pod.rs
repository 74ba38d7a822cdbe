//! A server's own pod: why it is being stopped, and its events.

use super::record::{ConfigMap, Record};
use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::Api;
use crate::kubernetes::events::Events;
use crate::kubernetes::nodes::{NODES, can_run, is_shutting_down};
use crate::kubernetes::objects::is_terminating;
use serde_json::Value;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use tonic::Status;

/// Kubelet may give the critical pods of a node only a few seconds to shut down.
const DISMISSAL_INTERVAL: Duration = Duration::from_secs(1);

/// An [`ErrorLog`] whose errors also become events of the pod.
pub(super) struct Warnings {
    log: ErrorLog,
    events: Option<SyncSender<Status>>,
}

impl Warnings {
    pub(super) fn start(pod: Option<Pod>, reason: &'static str) -> Warnings {
        Warnings { log: ErrorLog::default(), events: pod.map(|it| it.start_warnings(reason)) }
    }

    pub(super) fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        if let (Err(error), Some(events)) = (&result, &self.events) {
            // If earlier events are still being sent, the next attempt repeats this one.
            let _ = events.try_send(error.clone());
        }
        self.log.check(result)
    }
}

#[derive(Clone)]
pub(super) struct Pod {
    api: Api,
    namespace: String,
    name: String,
    driver: String,
    /// The name of the volume's ConfigMap.
    record: String,
}

impl Pod {
    pub(super) fn new(record: &Record, name: &str) -> Result<Pod> {
        let (api, driver) = (record.endpoint.connect()?, record.driver.clone());
        let (namespace, record) = (api.namespace()?, record.name.clone());
        Ok(Pod { api, namespace, name: name.to_owned(), driver, record })
    }

    /// Returns when even the last server should stop, because its StatefulSet starts a successor
    /// only after this pod has ended.
    pub(super) fn wait_until_dismissed(&self, has_local_mounts: impl Fn() -> Result<bool>) {
        let mut errors = ErrorLog::default();
        loop {
            let is_dismissed = self
                .is_deleted()
                .and_then(|is_deleted| Ok(is_deleted || self.will_move()? && !has_local_mounts()?));
            if errors.check(is_dismissed) == Some(true) {
                return;
            }
            std::thread::sleep(DISMISSAL_INTERVAL);
        }
    }

    /// Whether this is a rolling restart, a drain or a change of scale.
    fn is_deleted(&self) -> Result<bool> {
        Ok(!stays(self.object()?) && self.is_replaced()?)
    }

    /// Whether kubelet is shutting the node down, and another node can run the successor.
    fn will_move(&self) -> Result<bool> {
        let pod = self.object()?.unwrap_or_default();
        let Some(name) = pod["spec"]["nodeName"].as_str() else { return Ok(false) };
        let own = self.api.get(&format!("{NODES}/{name}"))?;
        let mut has_place = false;
        if own.is_some_and(|it| is_shutting_down(&it)) && self.is_replaced()? {
            self.api.list(NODES, |node| has_place |= can_run(node, &pod))?;
        }
        Ok(has_place)
    }

    /// Whether the StatefulSet outlasts this pod.
    fn is_replaced(&self) -> Result<bool> {
        let set = self.name.rsplit_once('-').map_or("", |(set, _)| set);
        let set = format!("/apis/apps/v1/namespaces/{}/statefulsets/{set}", self.namespace);
        // The deletion of a namespace begins with its pods.
        Ok(stays(self.api.get(&set)?) && stays(self.get("")?))
    }

    /// Starts a thread that turns errors into events, so that no restart waits for the API server.
    fn start_warnings(self, reason: &'static str) -> SyncSender<Status> {
        let (sender, warnings) = sync_channel::<Status>(1);
        std::thread::spawn(move || {
            let (events, mut errors) =
                (Events::new(self.api.clone(), &self.driver), ErrorLog::default());
            let mut pod = None;
            for warning in warnings {
                pod = pod.or_else(|| errors.check(self.object())?);
                if let Some(pod) = &pod {
                    errors.check(events.warn(pod, reason, warning.message()));
                }
            }
        });
        sender
    }

    pub(super) fn record(&self) -> Result<ConfigMap> {
        ConfigMap::read(self.api.clone(), &self.record)
    }

    fn object(&self) -> Result<Option<Value>> {
        self.get(&format!("/pods/{}", self.name))
    }

    /// The namespace, or an object at a path below it.
    fn get(&self, path: &str) -> Result<Option<Value>> {
        self.api.get(&format!("/api/v1/namespaces/{}{path}", self.namespace))
    }
}

fn stays(object: Option<Value>) -> bool {
    object.is_some_and(|it| !is_terminating(&it))
}
