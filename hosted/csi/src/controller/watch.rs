//! The queue of objects that need a change. Watches and jobs fill it, and one thread works on it.
//!
//! # Invariants
//!
//! * An object is queued once. One whose change fails waits, and delays no other.
//! * The queue's thread never uses the mount. While a change blocks on that, each queued object
//!   gets an event.

use super::jobs::Progress;
use super::provisioner::Provisioner;
use crate::error::{ErrorLog, Result};
use crate::kubernetes::api::Api;
use crate::kubernetes::objects;
use crate::metrics::FAILING_OBJECTS;
use crate::process::RETRY_DELAY;
use outrider_hosted::sys::log;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

const DELAY_MIN: Duration = Duration::from_millis(500);
/// The longest delay while the mount or the API server is away, and after any other error.
const OUTAGE_DELAY_MAX: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_secs(300);
/// The longest delay between watches that fail.
const WATCH_DELAY_MAX: Duration = Duration::from_secs(30);
/// The time after which a watch starts with all objects again.
const RESYNC_INTERVAL: Duration = Duration::from_hours(1);
/// A change that takes longer is reported. It cannot be cancelled, so it goes on.
const DEADLINE: Duration = Duration::from_secs(10);
/// The interval at which an object looks at its job, in case another controller runs that.
const PENDING_INTERVAL: Duration = Duration::from_secs(10);
const BLOCKED: &str = "the controller is waiting for the volume; check that a server pod is ready, \
                       and run outrider status in a mount pod";
const NO_DEFINITION: &str = "its objects are served once the cluster has their definition";

type Queue = HashMap<String, Queued>;

struct Queued {
    due_at: Instant,
    /// The last delay; zero before the first failure.
    delay: Duration,
}

/// Runs until the process ends.
pub(super) fn run(
    api: &Api,
    provisioner: &Provisioner,
    sender: &Sender<String>,
    paths: &Receiver<String>,
) {
    std::thread::scope(|scope| {
        for collection in provisioner.collections() {
            scope.spawn(|| watch(api, collection, provisioner, sender));
        }
        work(provisioner, paths);
    });
}

fn watch(api: &Api, collection: &str, provisioner: &Provisioner, paths: &Sender<String>) {
    let mut errors = ErrorLog::default();
    let on_object = |object: &Value| {
        if provisioner.change(object).is_some() {
            paths.send(objects::path(object)).expect("the worker does not end");
        }
    };
    let (mut version, mut synced_at, mut delay) = (None, Instant::now(), RETRY_DELAY);
    loop {
        let after = version.filter(|_| synced_at.elapsed() < RESYNC_INTERVAL);
        let started_at = Instant::now();
        if after.is_none() {
            synced_at = started_at;
        }
        let ended = api.watch(collection, after, on_object).map_err(|error| match error.code() {
            Code::NotFound => {
                Status::not_found(format!("{collection} is missing; {NO_DEFINITION}"))
            }
            _ => error,
        });
        let ended = errors.check(ended);
        if ended.is_some() || started_at.elapsed() > 2 * WATCH_DELAY_MAX {
            delay = RETRY_DELAY;
        }
        // After an error, the version may have expired, or etcd may have been restored.
        version = ended.flatten();
        std::thread::sleep(delay);
        delay = (delay * 2).min(WATCH_DELAY_MAX);
    }
}

fn enqueue(queue: &mut Queue, path: String) {
    let now = Instant::now();
    let queued = queue.entry(path).or_insert(Queued { due_at: now, delay: Duration::ZERO });
    queued.due_at = queued.due_at.min(now);
}

fn work(provisioner: &Provisioner, paths: &Receiver<String>) {
    let mut queue = Queue::new();
    loop {
        FAILING_OBJECTS.set(queue.values().filter(|it| !it.delay.is_zero()).count() as i64);
        let due_at = queue.values().map(|it| it.due_at).min();
        let idle = due_at.map_or(DELAY_MAX, |at| at.saturating_duration_since(Instant::now()));
        for path in paths.recv_timeout(idle).into_iter().chain(paths.try_iter()) {
            enqueue(&mut queue, path);
        }
        let first = queue.iter().min_by_key(|(_, it)| it.due_at);
        let Some((path, queued)) = first.filter(|(_, it)| it.due_at <= Instant::now()) else {
            continue;
        };
        let (path, delay) = (path.clone(), queued.delay);
        // A change of the object from now on queues it again.
        queue.remove(&path);
        let (wait, delay) = match reconcile(provisioner, &path, &mut queue, paths) {
            Ok(Progress::Done) => continue,
            Ok(Progress::Pending) => (PENDING_INTERVAL, Duration::ZERO),
            Err(error) => {
                log::warn(&format!("{path}: {}", error.message()));
                let is_outage = matches!(error.code(), Code::Unavailable | Code::PermissionDenied);
                let most = if is_outage { OUTAGE_DELAY_MAX } else { DELAY_MAX };
                let delay = (delay * 2).clamp(DELAY_MIN, most);
                (delay, delay)
            }
        };
        queue.entry(path).or_insert(Queued { due_at: Instant::now() + wait, delay });
    }
}

/// Makes one change in a thread of its own, and reports the objects that it delays.
fn reconcile(
    provisioner: &Provisioner,
    path: &str,
    queue: &mut Queue,
    paths: &Receiver<String>,
) -> Result<Progress> {
    let (sender, result) = mpsc::channel();
    let (mut reported_at, mut errors) = (HashMap::<String, Instant>::new(), ErrorLog::default());
    std::thread::scope(|scope| {
        scope.spawn(|| sender.send(provisioner.reconcile(path)).expect("the receiver waits"));
        loop {
            if let Ok(result) = result.recv_timeout(DEADLINE) {
                return result;
            }
            paths.try_iter().for_each(|path| enqueue(queue, path));
            let waiting = queue.keys().map(String::as_str).filter(|it| *it != path).chain([path]);
            FAILING_OBJECTS.set(waiting.clone().count() as i64);
            reported_at.retain(|_, at| at.elapsed() < DELAY_MAX);
            for path in waiting {
                if reported_at.contains_key(path) {
                    continue;
                }
                let Some(()) = errors.check(provisioner.report_delay(path, BLOCKED)) else { break };
                reported_at.insert(path.to_owned(), Instant::now());
            }
        }
    })
}
