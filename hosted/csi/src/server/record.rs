//! The ConfigMap that records the cluster's volume, and the one format of the disk.
//!
//! | key | has |
//! |---|---|
//! | `formatting`, `formatter` | the UUID of a format that has begun, and its node's address |
//! | `uuid` | the UUID of the volume. No other pod starts without it |
//! | `slot-N` | the pod that [holds](super::slots) the slot |
//!
//! # Invariants
//!
//! * `uuid` never changes, and no format follows it. A wiped disk thus gives an error.
//! * Only server 0 formats, on request, on one node, and while no PersistentVolume of the driver
//!   exists. `mkfs` never gets `-f`, so it refuses a disk that holds anything.

use crate::error::{Context, Result};
use crate::kubernetes::api::{Api, Endpoint};
use crate::kubernetes::objects::check_unused;
use crate::process::{output, outrider};
use crate::state::parse_uuid;
use crate::volume::device;
use outrider_hosted::sys::log;
use rustix::rand::{GetRandomFlags, getrandom};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use tonic::Status;
use uuid::Uuid;

/// A name such as `/dev/sdb` may be another disk on another node, or after a reboot.
const STABLE_NAMES: &str = "/dev/disk/by-id";

#[derive(Debug, clap::Args)]
pub(super) struct Record {
    #[command(flatten)]
    pub(super) endpoint: Endpoint,
    /// The name of the CSIDriver object.
    #[arg(long, env = "OUTRIDER_DRIVER")]
    pub(super) driver: String,
    /// The ConfigMap that records the volume's UUID.
    #[arg(long = "record")]
    pub(super) name: String,
    /// Create the volume, if the cluster never had one and the disk is blank.
    #[arg(long)]
    format: bool,
    /// Use the existing volume with this UUID.
    #[arg(long, value_parser = parse_uuid)]
    uuid: Option<Uuid>,
    /// An option of `outrider mkfs` with its value, such as --clients=256 or -Lname.
    #[arg(long, allow_hyphen_values = true, value_parser = parse_mkfs_option)]
    mkfs_option: Vec<String>,
}

fn parse_mkfs_option(text: &str) -> std::result::Result<String, String> {
    let known = ["--clients=", "--lease-ms=", "--recovery-ms=", "--no-redundancy", "-L", "-O"];
    match known.iter().any(|start| text.starts_with(start)) {
        true => Ok(text.to_owned()),
        false => Err(format!("it must begin with one of {}", known.join(" "))),
    }
}

fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(Status::failed_precondition(why))
}

impl Record {
    /// The UUID of the cluster's volume. Server 0 first adopts or creates one if there is none.
    pub(super) fn volume(&self, device: &Path, slot: u8, address: SocketAddr) -> Result<Uuid> {
        let mut map = ConfigMap::read(self.endpoint.connect()?, &self.name)?;
        let uuid = match (map.uuid("uuid")?, self.uuid) {
            (Some(recorded), Some(given)) if recorded != given => {
                return refuse(format!("ConfigMap {} records {recorded}, not {given}", self.name));
            }
            (Some(recorded), _) => return Ok(recorded),
            (None, _) if slot > 0 => return refuse("waiting for server 0 to record the volume"),
            (None, Some(given)) => given,
            (None, None) => self.format(&mut map, device, address)?,
        };
        device::verify(device, uuid)?;
        map.write(&json!({ "uuid": uuid.to_string() }))?;
        Ok(uuid)
    }

    fn format(&self, map: &mut ConfigMap, device: &Path, address: SocketAddr) -> Result<Uuid> {
        let begun = map.uuid("formatting")?;
        // mkfs writes the super block last, so that format is complete.
        if let Some(uuid) = begun.filter(|uuid| device::verify(device, *uuid).is_ok()) {
            return Ok(uuid);
        }
        if !self.format {
            return refuse("no volume is recorded; set format=true, or the uuid of a volume");
        }
        if device.parent() != Some(Path::new(STABLE_NAMES)) {
            return refuse(format!("only a disk in {STABLE_NAMES} is formatted, not {device:?}"));
        }
        device.metadata().cannot(format!("find {device:?}"))?;
        check_unused(&map.api, &self.driver)
            .or_else(|error| refuse(format!("the disk is not formatted: {}", error.message())))?;
        let (node, formatter) = (address.ip().to_string(), &map.object["data"]["formatter"]);
        if begun.is_some() && !formatter.is_null() && *formatter != node {
            let remedy = format!("if that has ended, delete ConfigMap {}", self.name);
            return refuse(format!("node {formatter} has begun to format the disk; {remedy}"));
        }
        device::verify_blank(device)?;
        let uuid = begun.map_or_else(random_uuid, Ok)?;
        map.write(&json!({ "formatting": uuid.to_string(), "formatter": node }))?;
        let mut mkfs = outrider(&["mkfs", "-U", &uuid.to_string()])?;
        mkfs.args(&self.mkfs_option).args(["-O", "quotas,metadata-quotas", "-Q"]);
        if let Err(error) = output(mkfs.arg(format!("0,{node},{}", address.port())).arg(device)) {
            // This attempt has ended, and a corrected pod may run on another node.
            map.write(&json!({ "formatter": null }))?;
            return refuse(format!("the disk is not formatted: {}", error.message()));
        }
        log::notice(&format!("created volume {uuid} on {}", device.display()));
        Ok(uuid)
    }
}

fn random_uuid() -> Result<Uuid> {
    let mut bytes = [0; 16];
    getrandom(&mut bytes, GetRandomFlags::empty()).cannot("draw a UUID")?;
    Ok(uuid::Builder::from_random_bytes(bytes).into_uuid())
}

pub(super) struct ConfigMap {
    api: Api,
    collection: String,
    name: String,
    /// Null if it does not exist.
    pub(super) object: Value,
}

impl ConfigMap {
    pub(super) fn read(api: Api, name: &str) -> Result<ConfigMap> {
        let collection = format!("/api/v1/namespaces/{}/configmaps", api.namespace()?);
        let object = api.get(&format!("{collection}/{name}"))?.unwrap_or_default();
        Ok(ConfigMap { api, collection, name: name.to_owned(), object })
    }

    fn uuid(&self, key: &str) -> Result<Option<Uuid>> {
        let parsed = self.object["data"][key].as_str().map(parse_uuid).transpose();
        parsed.or_else(|why| refuse(format!("ConfigMap {} has a bad {key}: {why}", self.name)))
    }

    /// Sets keys. Fails if the object has changed since it was read.
    pub(super) fn write(&mut self, data: &Value) -> Result<()> {
        let change = json!({ "metadata": { "name": self.name }, "data": data });
        self.object = match &self.object {
            Value::Null => self.api.create(&self.collection, &change)?,
            old => self.api.patch(&format!("{}/{}", self.collection, self.name), old, change)?,
        };
        Ok(())
    }
}
