//! A directory or an S3 bucket as the policy's store.
//!
//! # Invariants
//!
//! * No error contains a credential: of a server's reply only the error code is kept.
//! * Before each put, `owner` is read, and must name the volume that the target is bound to. Only
//!   that object itself is exempt.
//! * An object is unreadable only if the target denies it or its disk fails, again and again, while
//!   `owner` can be read from the device. Any other failure is an outage.

mod direct;
mod directory;
mod s3;
mod uploads;

use crate::bad_catalogs::BadCatalogs;
use crate::error::{Error, Result};
use crate::names::{CATALOGS, DATA, OWNER};
use crate::objects;
use crate::owner::Owner;
use crate::parallel::lock;
use crate::store::{Listed, Origin, Store};
use bytes::Bytes;
use directory::Directory;
use futures_util::StreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path as Name;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};
use uploads::Uploads;

#[derive(Debug, Clone, clap::Args)]
#[group(id = "store")]
pub(crate) struct Options {
    /// The archive: an existing directory, or s3://BUCKET/PREFIX.
    pub(crate) target: OsString,
    #[command(flatten)]
    pub(crate) server: Server,
}

/// How to reach an S3 server.
#[derive(Debug, Clone, clap::Args)]
#[group(id = "server")]
pub(crate) struct Server {
    /// The URL of the S3 server [default: AWS_ENDPOINT_URL, the profile's, or Amazon's]
    #[arg(long, value_name = "URL")]
    pub(crate) endpoint: Option<String>,
    /// Without keys, ask the cloud's instance or container metadata service for credentials.
    #[arg(long)]
    instance_credentials: bool,
    /// Give up a request to the S3 server that makes no progress for this time.
    #[arg(long, value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = humantime::parse_duration)]
    request_timeout: Duration,
}

impl Server {
    /// Takes this endpoint if neither the option nor the environment gives one.
    pub(crate) fn or_endpoint(&self, other: Option<String>) -> Server {
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|url| !url.is_empty());
        let other = other.filter(|_| !s3::ENDPOINTS.iter().any(is_set));
        Server { endpoint: self.endpoint.clone().or(other), ..self.clone() }
    }
}

pub(crate) struct Target {
    store: Box<dyn ObjectStore>,
    uploads: Option<Uploads>,
    runtime: tokio::runtime::Runtime,
    /// Empty, or ends with a slash.
    prefix: String,
    directory: Option<Directory>,
    secrets: Vec<String>,
    /// The identity of the volume for which it writes.
    volume: Mutex<String>,
    bad_catalogs: BadCatalogs,
}

impl Target {
    pub(crate) fn open(options: &Options) -> Result<Target> {
        let shown = options.target.to_string_lossy();
        let refused = |what: &str| Error::Refused(format!("cannot use {shown}: {what}"));
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build();
        let runtime = runtime.map_err(|error| refused(&error.to_string()))?;
        let (volume, bad_catalogs) = Default::default();
        if let Some(rest) = shown.strip_prefix("s3://") {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            if bucket.is_empty() || !bucket.chars().all(is_plain) {
                return Err(Error::Refused("invalid bucket; specify s3://BUCKET/PREFIX".into()));
            }
            let prefix = Name::parse(prefix).map_err(|_| refused("the prefix is invalid"))?;
            let prefix = prefix.parts().map(|part| format!("{}/", part.as_ref())).collect();
            let (store, uploads, secrets) =
                s3::open(bucket, &options.server).map_err(|what| refused(&what))?;
            let uploads = Some(uploads);
            return Ok(Target {
                store,
                uploads,
                runtime,
                prefix,
                directory: None,
                secrets,
                volume,
                bad_catalogs,
            });
        }
        let directory = Path::new(&options.target).canonicalize().ok().filter(|it| it.is_dir());
        let directory =
            directory.ok_or_else(|| refused("specify an existing directory or s3://BUCKET"))?;
        let store = LocalFileSystem::new_with_prefix(&directory);
        let store = Box::new(store.map_err(|error| refused(&error.to_string()))?);
        let (uploads, prefix, secrets) = Default::default();
        let directory = Some(Directory::new(directory));
        Ok(Target { store, uploads, runtime, prefix, directory, secrets, volume, bad_catalogs })
    }

    pub(crate) fn directory(&self) -> Option<&Path> {
        self.directory.as_ref().map(Directory::path)
    }

    /// Lets it write for the volume with this identity. Fails if it is in that volume.
    pub(crate) fn bind(&self, volume: &str) -> Result<()> {
        self.directory.iter().try_for_each(|directory| directory.check_outside(volume))?;
        volume.clone_into(&mut lock(&self.volume));
        Ok(())
    }

    fn volume(&self) -> String {
        lock(&self.volume).clone()
    }

    fn name(&self, name: &str) -> Result<Name> {
        Name::parse(format!("{}{name}", self.prefix)).map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &dyn std::error::Error) -> Error {
        let (mut text, mut cause) = (error.to_string(), error);
        while let Some(next) = cause.source() {
            cause = next;
        }
        // The library's text for a request has its duration, so it would be news each time.
        if let Some(server) = server_in(&text) {
            text = format!("{server}: {cause}");
        } else if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
        let text = without_secrets(&text, &self.secrets);
        let remedy =
            REMEDIES.iter().find(|(sign, _)| self.directory.is_none() && text.contains(sign));
        Error::Store(remedy.map_or(text.clone(), |(_, remedy)| format!("{text}; {remedy}")))
    }

    /// One attempt to read an object. The outer error is the library's.
    fn fetch(
        &self,
        name: &str,
        bytes_max: u64,
        origin: Origin,
    ) -> object_store::Result<Result<Bytes>> {
        let too_large = || Error::object(name, "is corrupt: it is too large");
        if let Some(directory) = self.directory().filter(|_| origin == Origin::Device) {
            let (path, store) = (directory.join(name), "directory");
            let shown = path.display().to_string();
            return match direct::read(&path, bytes_max) {
                Ok(bytes) => Ok(bytes.ok_or_else(too_large)),
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    Err(object_store::Error::NotFound { path: shown, source: error.into() })
                }
                Err(error) => {
                    let source = format!("{shown}: {error}").into();
                    Err(object_store::Error::Generic { store, source })
                }
            };
        }
        self.runtime.block_on(async {
            let object = self.store.get(&Name::parse(format!("{}{name}", self.prefix))?).await?;
            match object.meta.size > bytes_max {
                true => Ok(Err(too_large())),
                false => object.bytes().await.map(Ok),
            }
        })
    }

    /// Reads from an object, and tells its fault from an outage.
    fn read<T>(
        &self,
        name: &str,
        fetch: impl Fn() -> object_store::Result<Result<T>>,
    ) -> Result<Option<T>> {
        // A failover takes a while, whereas a denial is an answer.
        let pause = Duration::from_secs(self.directory.is_some().into());
        let mut pauses = [pause; 2].into_iter();
        let can_be_bad = [DATA, CATALOGS].iter().any(|folder| name.starts_with(folder));
        loop {
            let fetched = fetch();
            // A bad sector or a cold storage class. A server's other errors may pass.
            let may_be_its_fault = match &fetched {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => false,
                Err(object_store::Error::PermissionDenied { .. }) => true,
                Err(_) => self.directory.is_some(),
            };
            match self.found(fetched).and_then(Option::transpose) {
                Err(Error::Store(cause)) if may_be_its_fault && can_be_bad => {
                    self.check_readable()?;
                    self.pause(pauses.next().ok_or_else(|| objects::unreadable(name, &cause))?);
                }
                result => return result,
            }
        }
    }

    fn head(&self, name: &str) -> Result<Option<ObjectMeta>> {
        self.found(self.runtime.block_on(self.store.head(&self.name(name)?)))
    }

    /// Deletes the temporary files that interrupted puts have left before a time, and counts them.
    pub(crate) fn delete_temporary(&self, before: SystemTime) -> Result<u64> {
        self.directory.as_ref().map_or(Ok(0), |it| it.delete_temporary(&self.volume(), before))
    }

    fn found<T>(&self, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            result => result.map(Some).map_err(|error| self.failure(&error)),
        }
    }
}

fn time_ms(object: &ObjectMeta) -> u64 {
    object.last_modified.timestamp_millis().try_into().unwrap_or(0)
}

/// The remedy for each part of an error's text.
const REMEDIES: [(&str, &str); 6] = [
    ("InvalidRequest", "if the bucket has Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256"),
    ("not valid for name", "use a name in the server's certificate as the endpoint"),
    ("certificate expired", "renew the server's certificate, or correct this host's clock"),
    ("CaUsedAsEndEntity", "give the server a certificate with basicConstraints=CA:FALSE"),
    ("invalid peer certificate", "set AWS_CA_BUNDLE to the file of the authority that signed it"),
    ("timed out", "if the link is slow, lower --threads or raise --request-timeout"),
];

/// The scheme, host and port of the first URL in a text.
fn server_in(text: &str) -> Option<String> {
    let url = text.split(' ').find(|it| it.starts_with("http://") || it.starts_with("https://"))?;
    Some(reqwest::Url::parse(url).ok()?.origin().ascii_serialization())
}

/// The text of an error without the server's reply, which can quote the request's headers.
fn without_secrets(text: &str, secrets: &[String]) -> String {
    let (before, reply) = text.split_once('<').unwrap_or((text, ""));
    let code = reply.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next());
    // A request for temporary credentials has its token in the query.
    let words = before.split(' ').map(|word| word.split('?').next().unwrap_or_default());
    let text = words.collect::<Vec<_>>().join(" ") + code.unwrap_or_default();
    secrets.iter().fold(text, |text, secret| text.replace(secret, "***"))
}

impl Store for Target {
    fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        if let Some(directory) = &self.directory {
            return directory.put(&self.volume(), name, &bytes);
        }
        if name != OWNER {
            Owner::expect(Owner::read(self), &self.volume())?;
        }
        let location = self.name(name)?;
        let put = match self.uploads.as_ref().filter(|_| bytes.len() >= uploads::BYTES_MIN) {
            Some(uploads) => self.runtime.block_on(uploads.put(&location, bytes)),
            None => self.runtime.block_on(self.store.put(&location, bytes.into())).map(drop),
        };
        put.map_err(|error| self.failure(&error))
    }

    fn get_from(&self, name: &str, bytes_max: u64, origin: Origin) -> Result<Option<Bytes>> {
        self.read(name, || self.fetch(name, bytes_max, origin))
    }

    fn size(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.head(name)?.map(|object| object.size))
    }

    fn time_ms(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.head(name)?.as_ref().map(time_ms))
    }

    fn check_readable(&self) -> Result<()> {
        self.get(OWNER, objects::OWNER_BYTES_MAX)?.map(drop).ok_or_else(objects::no_owner)
    }

    fn bad_catalogs(&self) -> &BadCatalogs {
        &self.bad_catalogs
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn list(&self, folder: &str, each: &mut dyn FnMut(Listed) -> Result<()>) -> Result<()> {
        let folder = self.name(folder)?;
        let mut objects = self.store.list(Some(&folder));
        while let Some(object) = self.runtime.block_on(objects.next()) {
            let object = object.map_err(|error| self.failure(&error))?;
            if let Some(name) = object.location.as_ref().strip_prefix(&self.prefix) {
                let (bytes, time_ms) = (object.size, time_ms(&object));
                each(Listed { name: name.to_owned(), bytes, time_ms })?;
            }
        }
        Ok(())
    }

    fn delete(&self, name: &str) -> Result<()> {
        if let Some(directory) = &self.directory {
            return directory.delete(&self.volume(), name);
        }
        // No other archive has the random name of a copy.
        if !name.starts_with(DATA) {
            Owner::expect(Owner::read(self), &self.volume())?;
        }
        self.found(self.runtime.block_on(self.store.delete(&self.name(name)?))).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::{REMEDIES, without_secrets};

    #[test]
    fn certificate_of_an_authority_has_its_own_remedy() {
        let text = "invalid peer certificate: Other(OtherError(CaUsedAsEndEntity))";
        let remedy = REMEDIES.iter().find(|(sign, _)| text.contains(sign));
        assert!(remedy.is_some_and(|(_, remedy)| remedy.contains("CA:FALSE")));
    }

    #[test]
    fn errors_keep_only_the_code_of_a_reply() {
        let text = "GET http://127.0.0.1/b?Token=abc in 1ms for KEY - 403: <?xml?><Error><Code>\
                    SignatureDoesNotMatch</Code><CanonicalRequest>token:abc</CanonicalRequest>";
        assert_eq!(
            without_secrets(text, &["KEY".to_owned()]),
            "GET http://127.0.0.1/b in 1ms for *** - 403: SignatureDoesNotMatch"
        );
    }
}
