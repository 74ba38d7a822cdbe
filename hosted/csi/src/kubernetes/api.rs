//! A client of the API server, with the pod's service account.
//!
//! # Invariants
//!
//! * A patch or a deletion applies only to the version of the object that was read.
//! * The token is read for each request, because kubelet replaces it.

use crate::error::{Context, Result};
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Method, StatusCode};
use serde_json::{Value, json};
use std::error::Error;
use std::io::BufReader;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};
use tonic::{Code, Status};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The server ends a watch after this time.
const WATCH_TIME: Duration = Duration::from_secs(300);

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
    pub(crate) fn connect(&self) -> Result<Api> {
        let outside = || Status::failed_precondition("this is not a pod; give --api and --account");
        let url = self.api.clone().or_else(cluster_url).ok_or_else(outside)?;
        let path = self.account.join("ca.crt");
        let roots =
            Certificate::from_pem_bundle(&fs::read(&path).cannot(format!("read {path:?}"))?);
        // This fails only if an earlier call has installed it.
        #[allow(deprecated, reason = "the alternative, aws-lc, takes minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = Client::builder().no_proxy().connect_timeout(REQUEST_TIMEOUT);
        let client = roots.and_then(|roots| client.tls_certs_only(roots).build());
        Ok(Api {
            client: client.map_err(|it| unreachable(&it))?,
            url,
            account: self.account.clone(),
        })
    }
}

fn cluster_url() -> Option<String> {
    let host = env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Some(format!("https://{host}:{}", env::var("KUBERNETES_SERVICE_PORT").ok()?))
}

#[derive(Clone)]
pub(crate) struct Api {
    client: Client,
    url: String,
    account: PathBuf,
}

impl Api {
    /// The pod's namespace.
    pub(crate) fn namespace(&self) -> Result<String> {
        self.account_file("namespace")
    }

    /// The current state of an object, if it exists.
    pub(crate) fn get(&self, path: &str) -> Result<Option<Value>> {
        match call(self.request(Method::GET, path)?) {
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

    /// Passes on each object of a collection, and then each change, until the server ends the
    /// watch. Since every watch starts with all objects, no change is lost between two.
    pub(crate) fn watch(&self, collection: &str, mut on_object: impl FnMut(&Value)) -> Result<()> {
        let seconds = WATCH_TIME.as_secs();
        // Version 0 starts from the server's cache, which need not catch up with etcd first.
        let path = format!("{collection}?watch=true&resourceVersion=0&timeoutSeconds={seconds}");
        let events = send(self.request(Method::GET, &path)?.timeout(WATCH_TIME + REQUEST_TIMEOUT))?;
        for event in serde_json::Deserializer::from_reader(BufReader::new(events)).into_iter() {
            let event: Value = event.cannot(format!("watch {collection}"))?;
            if event["type"] == "ERROR" {
                let why = &event["object"]["message"];
                return Err(Status::unavailable(format!("cannot watch {collection}: {why}")));
            }
            on_object(&event["object"]);
        }
        Ok(())
    }

    fn change(&self, method: Method, path: &str, kind: &str, body: &Value) -> Result<Value> {
        call(self.request(method, path)?.header(CONTENT_TYPE, kind).body(body.to_string()))
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder> {
        let request = self.client.request(method, format!("{}{path}", self.url));
        Ok(request.bearer_auth(self.account_file("token")?).timeout(REQUEST_TIMEOUT))
    }

    fn account_file(&self, name: &str) -> Result<String> {
        let path = self.account.join(name);
        Ok(fs::read_to_string(&path).cannot(format!("read {path:?}"))?.trim().to_owned())
    }
}

fn call(request: RequestBuilder) -> Result<Value> {
    serde_json::from_reader(BufReader::new(send(request)?)).cannot("read the API server's reply")
}

fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().map_err(|error| unreachable(&error))?;
    let status = response.status();
    let code = match status {
        _ if status.is_success() => return Ok(response),
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::CONFLICT => Code::Aborted,
        _ => Code::Unavailable,
    };
    let body: Value = serde_json::from_reader(BufReader::new(response)).unwrap_or_default();
    let why = body["message"].as_str().unwrap_or("no reason");
    Err(Status::new(code, format!("the API server answers {status}: {why}")))
}

fn unreachable(error: &(dyn Error + 'static)) -> Status {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    Status::unavailable(format!("cannot reach the API server: {}", causes.join(": ")))
}
