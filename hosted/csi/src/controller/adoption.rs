//! A new PersistentVolume for a claim's existing directory.

use crate::error::{Context, Result};
use crate::kubernetes::api::Api;
use crate::kubernetes::nodes::Nodes;
use crate::kubernetes::objects::{self, persistent_volume};
use crate::messages::Volume;
use crate::volume::claims::{LOST_OWNER, Owner, Record};
use crate::volume::id::Name;
use serde_json::{Value, json};
use std::io::Write;
use tonic::Status;
use uuid::Uuid;

#[derive(Debug, clap::Args)]
pub(crate) struct Adoption {
    /// The name of the CSIDriver object.
    #[arg(long, env = "OUTRIDER_DRIVER")]
    driver: String,
    /// The StorageClass that the new PersistentVolumeClaim will name.
    #[arg(long)]
    class: String,
    /// The access modes that it may ask for. ReadWriteOncePod must stand alone.
    #[arg(long, default_values = ["ReadWriteMany", "ReadWriteOnce", "ReadOnlyMany"])]
    access_mode: Vec<String>,
    /// The PersistentVolumeClaim for which the volume is reserved. Default: its last one.
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = parse_owner)]
    claim: Option<Owner>,
    #[command(flatten)]
    nodes: Nodes,
}

fn parse_owner(text: &str) -> std::result::Result<Owner, &'static str> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
            Ok((namespace.to_owned(), name.to_owned()))
        }
        _ => Err("a claim is NAMESPACE/NAME"),
    }
}

impl Adoption {
    pub(super) fn class(&self, api: &Api) -> Result<Value> {
        objects::class(api, &self.driver, &self.class)
    }

    /// The claim for which the volume is reserved.
    pub(super) fn owner(&self, record: &Record) -> Result<Option<Owner>> {
        let owner = self.claim.clone().or_else(|| record.owner.clone());
        if owner == Some(LOST_OWNER) {
            let why = "its last claim is not recorded; give --claim NAMESPACE/NAME";
            return Err(Status::failed_precondition(why));
        }
        Ok(owner)
    }

    pub(super) fn print(
        &self,
        class: &Value,
        uuid: Uuid,
        name: &Name,
        record: &Record,
    ) -> Result<()> {
        let reference = |(namespace, name)| json!({ "namespace": namespace, "name": name });
        let spec = json!({
            "accessModes": self.access_mode,
            "claimRef": self.owner(record)?.map(reference),
            "nodeAffinity": self.nodes.affinity(),
        });
        let (capacity_bytes, volume_id) = (record.bytes.cast_signed(), name.volume_id(uuid));
        let volume = Volume { capacity_bytes, volume_id, content_source: None };
        let object = persistent_volume(class, name.as_str(), &volume, spec);
        writeln!(std::io::stdout(), "{object:#}").cannot("print the result")
    }
}
