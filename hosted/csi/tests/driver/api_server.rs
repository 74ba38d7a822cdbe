//! A stand-in for the API server: objects by path, with versions and merge patches. A watch shows
//! each newer object, and ends. A page of a list has two objects. No controller of Kubernetes runs.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

pub(crate) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(crate) const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
const CLAIMS: &str = "/api/v1/persistentvolumeclaims";

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) objects: BTreeMap<String, Value>,
    /// Outdated objects that watches show first.
    pub(crate) stale: BTreeMap<String, Value>,
    /// The method and target of each request.
    pub(crate) requests: Vec<String>,
    /// The status with which all requests fail.
    pub(crate) failure: Option<u32>,
    /// Whether the definitions for snapshots are missing.
    pub(crate) lacks_snapshots: bool,
    version: u64,
}

pub(crate) struct ApiServer {
    store: Arc<Mutex<Store>>,
    /// The options that lead the driver here.
    pub(crate) options: String,
}

impl ApiServer {
    pub(crate) fn start(dir: &Path) -> ApiServer {
        for (name, text) in [("ca.crt", ""), ("token", "token"), ("namespace", "own")] {
            fs::write(dir.join(name), text).unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let options =
            format!("--api http://{} --account {}", listener.local_addr().unwrap(), dir.display());
        let store: Arc<Mutex<Store>> = Arc::default();
        let served = Arc::clone(&store);
        // A client may be killed during its request.
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|it| drop(serve(&it, &served)));
        });
        ApiServer { store, options }
    }

    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Option<Value> {
        self.store().objects.get(path).cloned()
    }

    /// Creates or changes an object.
    pub(crate) fn apply(&self, path: &str, change: &Value) {
        self.store().apply(path, change);
    }
}

impl Store {
    fn apply(&mut self, path: &str, change: &Value) -> String {
        self.version += 1;
        let object = self.objects.entry(path.to_owned()).or_default();
        merge(object, change);
        object["metadata"]["name"] = path.rsplit('/').next().into();
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        object.to_string()
    }

    fn answer(&mut self, method: &str, target: &str, body: &Value) -> Result<String, u32> {
        self.requests.push(format!("{method} {target}"));
        self.failure.map_or(Ok(()), Err)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (path, kind) = (path.trim_end_matches("/status"), path.rsplit('/').next());
        let all = self.stale.iter().chain(&self.objects);
        let all = all.filter(|(path, _)| path.rsplit('/').nth(1) == kind).map(|(_, it)| it);
        let old = self.objects.get(path).ok_or(404_u32);
        let is_current = |field: &str| {
            old.map(|it| it["metadata"]["resourceVersion"] == body[field]["resourceVersion"])
        };
        match method {
            _ if path.starts_with(CONTENTS) && self.lacks_snapshots => Err(404),
            "GET" if query.contains("watch=true") => {
                let after = number(query, "resourceVersion=");
                let version =
                    |it: &Value| number(it["metadata"]["resourceVersion"].as_str().unwrap(), "");
                let events = all.filter(|it| version(it) > after).map(|it| json!({ "object": it }));
                let has_bookmarks = query.contains("allowWatchBookmarks=true");
                // That is a streaming list, which Kubernetes refuses with an older etcd.
                if has_bookmarks && after == 0 {
                    return Err(500);
                }
                let object = json!({ "metadata": { "resourceVersion": self.version.to_string() } });
                let bookmark = json!({ "type": "BOOKMARK", "object": object });
                let events = events.chain(has_bookmarks.then_some(bookmark));
                Ok(events.map(|it| it.to_string()).collect())
            }
            "GET" if number(query, "limit=") > 0 => {
                let first = number(query, "continue=");
                let mut page = Vec::from_iter(all.skip(first).take(2).cloned());
                page.iter_mut().for_each(|it| it["kind"] = Value::Null);
                let kind = match path {
                    CLAIMS => "PersistentVolumeClaimList",
                    CONTENTS => "VolumeSnapshotContentList",
                    _ => "PersistentVolumeList",
                };
                let next = (page.len() == 2).then(|| (first + 2).to_string());
                let version = self.version.to_string();
                let metadata = json!({ "continue": next, "resourceVersion": version });
                Ok(json!({ "kind": kind, "items": page, "metadata": metadata }).to_string())
            }
            "GET" if query.starts_with("labelSelector=") => {
                Ok(json!({ "items": Vec::from_iter(all) }).to_string())
            }
            "GET" => old.map(Value::to_string),
            "PATCH" if is_current("metadata")? => Ok(self.apply(path, body)),
            "DELETE" if is_current("preconditions")? => {
                Ok(self.objects.remove(path).unwrap().to_string())
            }
            "POST" => {
                let name = body["metadata"]["name"].as_str();
                let path = format!("{path}/{}", name.unwrap_or(&self.version.to_string()));
                if self.objects.contains_key(&path) {
                    Err(409)
                } else {
                    Ok(self.apply(&path, body))
                }
            }
            _ => Err(409),
        }
    }
}

/// A number in a query, or 0.
fn number(query: &str, prefix: &str) -> usize {
    query.split('&').find_map(|it| it.strip_prefix(prefix)?.parse().ok()).unwrap_or(0)
}

fn merge(object: &mut Value, change: &Value) {
    match change.as_object() {
        Some(fields) => fields.iter().for_each(|(key, value)| merge(&mut object[key], value)),
        None => *object = change.clone(),
    }
}

fn serve(mut stream: &TcpStream, store: &Mutex<Store>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body = length.map(|length| serde_json::from_reader(reader.take(length))).transpose()?;
    let words: Vec<_> = head.iter().take(1).flat_map(|line| line.split(' ')).collect();
    let [method, target, _] = words[..] else { return Ok(()) };
    let answer = store.lock().unwrap().answer(method, target, &body.unwrap_or_default());
    let (status, text) = answer.map_or_else(|status| (status, String::new()), |text| (200, text));
    let pause = if status == 429 { "retry-after: 1\r\n" } else { "" };
    write!(stream, "HTTP/1.1 {status} -\r\n{pause}connection: close\r\n\r\n{text}")
}
