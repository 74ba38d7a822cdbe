//! The paths and common fields of the objects that the driver uses.

use super::api::Api;
use crate::error::Result;
use crate::messages::Volume;
use crate::volume::id::Name;
use serde_json::{Value, json};
use std::collections::HashMap;
use tonic::Status;
use uuid::Uuid;

pub(crate) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(crate) const CLAIMS: &str = "/api/v1/persistentvolumeclaims";
pub(crate) const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
/// The annotation of a PersistentVolume with the driver that deletes it.
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Keeps a PersistentVolume until its directory is in the trash. The standard provisioner uses the
/// same name, so either can take over from the other.
pub(crate) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

/// A string field. It is empty if it is missing.
pub(crate) fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

/// A list field. It is empty if it is missing.
pub(crate) fn items(field: &Value) -> &[Value] {
    field.as_array().map_or(&[], Vec::as_slice)
}

/// Whether an object is deleted, and only waits for its finalizers.
pub(crate) fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// The condition `Ready` of a pod or a node, or null.
pub(crate) fn readiness(object: &Value) -> &Value {
    let found = items(&object["status"]["conditions"]).iter().find(|it| it["type"] == "Ready");
    found.unwrap_or(&Value::Null)
}

/// The path of a PersistentVolumeClaim or a PersistentVolume.
pub(crate) fn path(object: &Value) -> String {
    let name = text(&object["metadata"]["name"]);
    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}"),
        None => format!("{VOLUMES}/{name}"),
    }
}

/// A reference to such an object.
pub(crate) fn reference(object: &Value) -> Value {
    let [name, namespace, uid] = ["name", "namespace", "uid"].map(|key| &object["metadata"][key]);
    json!({
        "apiVersion": "v1", "kind": object["kind"], "name": name, "namespace": namespace, "uid": uid
    })
}

/// A StorageClass of the driver. A user may have chosen the name.
pub(crate) fn class(api: &Api, driver: &str, name: &str) -> Result<Value> {
    let is_name = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
    let class = if is_name { api.get(&format!("{CLASSES}/{name}"))? } else { None };
    class.filter(|class| class["provisioner"] == driver).ok_or_else(|| {
        Status::failed_precondition(format!("{name:?} is no StorageClass of {driver}"))
    })
}

/// A PersistentVolume of such a class, with these further fields in its `spec`.
pub(crate) fn persistent_volume(
    class: &Value,
    name: &str,
    volume: &Volume,
    mut spec: Value,
) -> Value {
    let driver = &class["provisioner"];
    spec["accessModes"] = sorted_modes(&spec);
    spec["storageClassName"] = class["metadata"]["name"].clone();
    spec["persistentVolumeReclaimPolicy"] = class["reclaimPolicy"].clone();
    spec["mountOptions"] = class["mountOptions"].clone();
    spec["capacity"] = capacity(volume.capacity_bytes);
    spec["csi"] = json!({ "driver": driver, "volumeHandle": volume.volume_id });
    let mut metadata = json!({ "name": name, "annotations": { PROVISIONED_BY: driver } });
    if spec["persistentVolumeReclaimPolicy"] == "Delete" {
        metadata["finalizers"] = json!([FINALIZER]);
    }
    json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec })
}

/// The field `accessModes` with the widest first, since kubelet passes only that to the driver.
pub(crate) fn sorted_modes(spec: &Value) -> Value {
    let mut modes = items(&spec["accessModes"]).to_vec();
    modes.sort_by_key(|mode| (mode != "ReadWriteMany", mode == "ReadOnlyMany"));
    modes.into()
}

/// Whether only the order of its modes makes a PersistentVolume read-only.
pub(crate) fn hides_writable_mode(spec: &Value) -> bool {
    spec["accessModes"][0] == "ReadOnlyMany" && sorted_modes(spec)[0] != "ReadOnlyMany"
}

/// The field `capacity` for a whole number of blocks. The API server chooses the largest unit.
pub(crate) fn capacity(bytes: i64) -> Value {
    json!({ "storage": format!("{}Ki", bytes / 1024) })
}

/// The claim's directory on this volume that a PersistentVolume names.
pub(crate) fn directory(volume: &Value, uuid: Uuid) -> Option<Name> {
    Name::of_id(text(&volume["spec"]["csi"]["volumeHandle"]), uuid)
}

/// One version of a PersistentVolume that names a claim's directory.
#[derive(PartialEq)]
pub(crate) struct Holder {
    pub(crate) name: String,
    version: String,
}

impl Holder {
    pub(crate) fn of(volume: &Value) -> Holder {
        let [name, version] =
            ["name", "resourceVersion"].map(|key| text(&volume["metadata"][key]).to_owned());
        Holder { name, version }
    }
}

/// The directories that have at least one.
pub(crate) type Holders = HashMap<Name, Vec<Holder>>;

/// The driver's name is ignored, because another release may serve the same volume.
pub(crate) fn holders(api: &Api, uuid: Uuid) -> Result<Holders> {
    let mut all = Holders::new();
    api.list(VOLUMES, |volume| {
        if let Some(claim) = directory(volume, uuid) {
            all.entry(claim).or_default().push(Holder::of(volume));
        }
    })?;
    Ok(all)
}

/// Fails if a PersistentVolume names the claim's directory.
pub(crate) fn check_no_holder(api: &Api, uuid: Uuid, claim: &Name) -> Result<()> {
    let Some(all) = holders(api, uuid)?.remove(claim) else { return Ok(()) };
    let why = format!("PersistentVolume {} names this directory; delete it first", all[0].name);
    Err(Status::failed_precondition(why))
}

/// The PersistentVolumes that name the driver.
pub(crate) fn volumes_of(api: &Api, driver: &str) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    api.list(VOLUMES, |it| {
        all.extend((it["spec"]["csi"]["driver"] == driver).then(|| it.clone()));
    })?;
    Ok(all)
}

/// Fails if there is one.
pub(crate) fn check_unused(api: &Api, driver: &str) -> Result<()> {
    let all = volumes_of(api, driver)?;
    let Some(first) = all.first() else { return Ok(()) };
    let (name, count) = (text(&first["metadata"]["name"]), all.len());
    let why = format!("PersistentVolumes of {driver} exist: {count}, such as {name}");
    Err(Status::failed_precondition(why))
}
