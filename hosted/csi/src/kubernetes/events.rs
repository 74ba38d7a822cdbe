//! The warnings that `kubectl describe` shows for an object.
//!
//! # Invariants
//!
//! * A warning that is repeated raises the count of its Event, at most once in [`UPDATE_INTERVAL`].

use super::api::Api;
use super::objects::{self, text};
use crate::error::Result;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

const UPDATE_INTERVAL: Duration = Duration::from_secs(60);
/// How long the API server keeps an Event by default.
const LIFETIME: Duration = Duration::from_hours(1);

pub(crate) struct Events {
    api: Api,
    component: String,
    /// By the object, the reason and the message.
    sent: Mutex<HashMap<String, Sent>>,
}

struct Sent {
    event: Value,
    at: Instant,
    count: u32,
}

impl Events {
    pub(crate) fn new(api: Api, component: &str) -> Events {
        Events { api, component: component.to_owned(), sent: Mutex::default() }
    }

    pub(crate) fn warn(&self, object: &Value, reason: &str, message: &str) -> Result<()> {
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
        let collection = format!("/api/v1/namespaces/{namespace}/events");
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let reference = objects::reference(object);
        let key = format!("{reference} {reason} {message}");
        let mut all = self.sent.lock().expect("a panic ends the process");
        all.retain(|_, sent| sent.at.elapsed() < LIFETIME);
        if let Some(sent) = all.get_mut(&key) {
            sent.count += 1;
            if sent.at.elapsed() < UPDATE_INTERVAL {
                return Ok(());
            }
            let path = format!("{collection}/{}", text(&sent.event["metadata"]["name"]));
            let change = json!({ "count": sent.count, "lastTimestamp": now });
            // A new Event takes the place of one that is gone, or that the account may not patch.
            if let Ok(event) = self.api.patch(&path, &sent.event, change) {
                (sent.event, sent.at) = (event, Instant::now());
                return Ok(());
            }
        }
        let event = json!({
            "metadata": { "generateName": "outrider-" },
            "involvedObject": reference, "source": { "component": self.component },
            "type": "Warning", "reason": reason, "message": message,
            "count": 1, "firstTimestamp": now, "lastTimestamp": now,
        });
        let event = self.api.create(&collection, &event)?;
        all.insert(key, Sent { event, at: Instant::now(), count: 1 });
        Ok(())
    }
}
