//! A client of the API server, with the pod's service account.
//!
//! # Invariants
//!
//! * A patch or a deletion applies only to the version of the object that was read.
//! * The token and the certificates are read for each request, because kubelet replaces them.
//! * After a reply with `Retry-After`, all requests wait for that time, up to [`PAUSE_MAX`].

use crate::error::{Context, Result};
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Certificate, Method, StatusCode};
use serde_json::{Value, json};
use std::error::Error;
use std::io::BufReader;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{env, fs};
use tonic::{Code, Status};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The server ends a watch after this time.
const WATCH_TIME: Duration = Duration::from_secs(300);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAGE_OBJECTS: u32 = 500;

#[derive(Debug, clap::Args)]
pub(crate) struct Endpoint {
    /// The URL of the API server. Default: that of the pod's cluster.
    #[arg(long)]
    api: Option<String>,
    /// The directory with the files ca.crt, namespace and token.
    #[arg(long, default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    account: PathBuf,
}

impl Endpoint {
    /// Whether this is a pod, or the URL is given.
    pub(crate) fn is_known(&self) -> bool {
        self.api.is_some() || cluster_url().is_some()
    }

    pub(crate) fn connect(&self) -> Result<Api> {
        let outside = || Status::failed_precondition("this is not a pod; give --api and --account");
        let url = self.api.clone().or_else(cluster_url).ok_or_else(outside)?;
        // This fails only if an earlier call has installed it.
        #[allow(deprecated, reason = "the alternative, aws-lc, takes minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let api = Api { url, account: self.account.clone(), shared: Arc::default() };
        api.client()?;
        Ok(api)
    }
}

fn cluster_url() -> Option<String> {
    let host = env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Some(format!("https://{host}:{}", env::var("KUBERNETES_SERVICE_PORT").ok()?))
}

#[derive(Clone)]
pub(crate) struct Api {
    url: String,
    account: PathBuf,
    shared: Arc<Mutex<Shared>>,
}

/// What all threads that use one [`Api`] have in common.
#[derive(Default)]
struct Shared {
    /// The text of `ca.crt`, and the client that trusts it.
    client: Option<(String, Client)>,
    paused_until: Option<Instant>,
}

impl Api {
    /// The pod's namespace.
    pub(crate) fn namespace(&self) -> Result<String> {
        self.account_file("namespace")
    }

    /// The current state of an object, if it exists.
    pub(crate) fn get(&self, path: &str) -> Result<Option<Value>> {
        match self.call(self.request(Method::GET, path)?) {
            Err(error) if error.code() == Code::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    pub(crate) fn create(&self, collection: &str, object: &Value) -> Result<Value> {
        self.change(Method::POST, collection, "application/json", object)
    }

    /// Merges a change into an object, and returns the result. ABORTED if it is no longer `old`.
    pub(crate) fn patch(&self, path: &str, old: &Value, mut change: Value) -> Result<Value> {
        change["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        self.change(Method::PATCH, path, "application/merge-patch+json", &change)
    }

    /// Deletes an object. ABORTED if it is no longer `old`.
    pub(crate) fn delete(&self, path: &str, old: &Value) -> Result<()> {
        let version = &old["metadata"]["resourceVersion"];
        let options = json!({ "preconditions": { "resourceVersion": version } });
        self.change(Method::DELETE, path, "application/json", &options).map(drop)
    }

    /// Passes on each current object of a collection, and returns the version that all pages show.
    pub(crate) fn list(
        &self,
        collection: &str,
        mut on_object: impl FnMut(&Value),
    ) -> Result<String> {
        let missing = || Status::unavailable(format!("the API server has no list {collection}"));
        let (mut token, mut first_version) = (String::new(), None);
        loop {
            let path = format!("{collection}?limit={PAGE_OBJECTS}&continue={token}");
            let mut page = self.call(self.request(Method::GET, &path)?)?;
            first_version = first_version.or(version(&page));
            // The objects in a list have no kind.
            let kind = Value::from(page["kind"].as_str().and_then(|it| it.strip_suffix("List")));
            for object in page.get_mut("items").and_then(Value::as_array_mut).ok_or_else(missing)? {
                object.as_object_mut().ok_or_else(missing)?.insert("kind".into(), kind.clone());
                on_object(object);
            }
            match page["metadata"]["continue"].as_str() {
                None | Some("") => return first_version.ok_or_else(missing),
                Some(next) => token = query_value(next),
            }
        }
    }

    /// Passes on each change of a collection until the server ends the watch, and returns the
    /// version to resume at. Without one it starts with all objects, so no change is lost.
    pub(crate) fn watch(
        &self,
        collection: &str,
        after: Option<String>,
        mut on_object: impl FnMut(&Value),
    ) -> Result<Option<String>> {
        let start = after.map_or_else(|| self.list(collection, &mut on_object), Ok)?;
        let query = format!(
            "watch=true&resourceVersion={}&allowWatchBookmarks=true&timeoutSeconds={}",
            query_value(&start),
            WATCH_TIME.as_secs()
        );
        let mut after = Some(start);
        let path = format!("{collection}?{query}");
        let request = self.request(Method::GET, &path)?.timeout(WATCH_TIME + REQUEST_TIMEOUT);
        let events = self.send(request)?;
        for event in serde_json::Deserializer::from_reader(BufReader::new(events)).into_iter() {
            let event: Value = event.cannot(format!("watch {collection}"))?;
            if event["type"] == "ERROR" {
                let why = &event["object"]["message"];
                return Err(Status::unavailable(format!("cannot watch {collection}: {why}")));
            }
            after = after.and(version(&event["object"]));
            if event["type"] != "BOOKMARK" {
                on_object(&event["object"]);
            }
        }
        Ok(after)
    }

    fn change(&self, method: Method, path: &str, kind: &str, body: &Value) -> Result<Value> {
        self.call(self.request(method, path)?.header(CONTENT_TYPE, kind).body(body.to_string()))
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder> {
        let paused_until = self.shared().paused_until;
        if let Some(until) = paused_until {
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        let request = self.client()?.request(method, format!("{}{path}", self.url));
        Ok(request.bearer_auth(self.account_file("token")?).timeout(REQUEST_TIMEOUT))
    }

    fn account_file(&self, name: &str) -> Result<String> {
        let path = self.account.join(name);
        Ok(fs::read_to_string(&path).cannot(format!("read {path:?}"))?.trim().to_owned())
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("a panic ends the process")
    }

    fn client(&self) -> Result<Client> {
        let (text, mut shared) = (self.account_file("ca.crt")?, self.shared());
        if let Some((_, client)) = shared.client.as_ref().filter(|(trusted, _)| *trusted == text) {
            return Ok(client.clone());
        }
        let builder = Client::builder().no_proxy().connect_timeout(REQUEST_TIMEOUT);
        let client = Certificate::from_pem_bundle(text.as_bytes())
            .and_then(|roots| builder.tls_certs_only(roots).build())
            .map_err(|error| unreachable(&error))?;
        shared.client = Some((text, client.clone()));
        Ok(client)
    }

    fn call(&self, request: RequestBuilder) -> Result<Value> {
        serde_json::from_reader(BufReader::new(self.send(request)?))
            .cannot("read the API server's reply")
    }

    fn send(&self, request: RequestBuilder) -> Result<Response> {
        let response = request.send().map_err(|error| unreachable(&error))?;
        let status = response.status();
        let code = match status {
            _ if status.is_success() => return Ok(response),
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::FORBIDDEN => Code::PermissionDenied,
            StatusCode::CONFLICT => Code::Aborted,
            _ => Code::Unavailable,
        };
        let pause_s =
            response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
        if let Some(pause) = pause_s.map(Duration::from_secs) {
            let mut shared = self.shared();
            shared.paused_until =
                shared.paused_until.max(Some(Instant::now() + pause.min(PAUSE_MAX)));
        }
        let body: Value = serde_json::from_reader(BufReader::new(response)).unwrap_or_default();
        let why = body["message"].as_str().unwrap_or("no reason");
        Err(Status::new(code, format!("the API server answers {status}: {why}")))
    }
}

fn version(object: &Value) -> Option<String> {
    object["metadata"]["resourceVersion"].as_str().map(str::to_owned)
}

fn query_value(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

fn unreachable(error: &(dyn Error + 'static)) -> Status {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    Status::unavailable(format!("cannot reach the API server: {}", causes.join(": ")))
}
