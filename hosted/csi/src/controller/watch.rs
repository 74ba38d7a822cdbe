//! The queue of objects that need a change. Two watches fill it, and one thread works on it.
//!
//! # Invariants
//!
//! * An object is queued once. One whose change fails waits, and delays no other.

use super::provisioner::Provisioner;
use crate::error::ErrorLog;
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::{self, CLAIMS, VOLUMES};
use crate::metrics::FAILING_OBJECTS;
use crate::process::RETRY_DELAY;
use outrider_hosted::sys::log;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use tonic::Code;

const DELAY_MIN: Duration = Duration::from_millis(500);
/// The longest delay while the mount or the API server is away, and after any other error.
const OUTAGE_DELAY_MAX: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_secs(300);

struct Queued {
    due_at: Instant,
    /// The last delay; zero before the first failure.
    delay: Duration,
}

/// Runs until the process ends.
pub(super) fn run(api: &Api, provisioner: &Provisioner) {
    let (sender, paths) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| watch(api, CLAIMS, provisioner, &sender));
        scope.spawn(|| watch(api, VOLUMES, provisioner, &sender));
        work(provisioner, &paths);
    });
}

fn watch(api: &Api, collection: &str, provisioner: &Provisioner, paths: &Sender<String>) {
    let mut errors = ErrorLog::default();
    let on_object = |object: &Value| {
        if provisioner.change(object).is_some() {
            paths.send(objects::path(object)).expect("the worker does not end");
        }
    };
    loop {
        errors.check(api.watch(collection, on_object));
        std::thread::sleep(RETRY_DELAY);
    }
}

fn work(provisioner: &Provisioner, paths: &Receiver<String>) {
    let mut queue: HashMap<String, Queued> = HashMap::new();
    loop {
        FAILING_OBJECTS.set(queue.values().filter(|it| !it.delay.is_zero()).count() as i64);
        let due_at = queue.values().map(|it| it.due_at).min();
        let idle = due_at.map_or(DELAY_MAX, |at| at.saturating_duration_since(Instant::now()));
        for path in paths.recv_timeout(idle).into_iter().chain(paths.try_iter()) {
            let now = Instant::now();
            let queued = queue.entry(path).or_insert(Queued { due_at: now, delay: Duration::ZERO });
            queued.due_at = queued.due_at.min(now);
        }
        let first = queue.iter_mut().min_by_key(|(_, it)| it.due_at);
        let Some((path, queued)) = first.filter(|(_, it)| it.due_at <= Instant::now()) else {
            continue;
        };
        let path = path.clone();
        match provisioner.reconcile(&path) {
            Ok(()) => drop(queue.remove(&path)),
            Err(error) => {
                log::warn(&format!("{path}: {}", error.message()));
                let is_outage = error.code() == Code::Unavailable;
                let most = if is_outage { OUTAGE_DELAY_MAX } else { DELAY_MAX };
                queued.delay = (queued.delay * 2).clamp(DELAY_MIN, most);
                queued.due_at = Instant::now() + queued.delay;
            }
        }
    }
}
