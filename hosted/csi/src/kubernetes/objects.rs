//! The paths and common fields of the objects that the driver uses.

use super::api::Api;
use crate::error::Result;
use crate::messages::Volume;
use serde_json::{Value, json};
use std::time::SystemTime;
use tonic::Status;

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

/// The field `capacity` for a whole number of blocks. The API server chooses the largest unit.
pub(crate) fn capacity(bytes: i64) -> Value {
    json!({ "storage": format!("{}Ki", bytes / 1024) })
}

/// Adds a warning to the events that `kubectl describe` shows for an object.
pub(crate) fn warn(
    api: &Api,
    driver: &str,
    object: &Value,
    reason: &str,
    message: &str,
) -> Result<()> {
    let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let event = json!({
        "metadata": { "generateName": "outrider-" },
        "involvedObject": reference(object),
        "type": "Warning", "reason": reason, "message": message, "source": { "component": driver },
        "count": 1, "firstTimestamp": now, "lastTimestamp": now,
    });
    api.create(&format!("/api/v1/namespaces/{namespace}/events"), &event).map(drop)
}

/// The PersistentVolumes that name the driver.
pub(crate) fn volumes_of(api: &Api, driver: &str) -> Result<Vec<Value>> {
    let Some(Value::Array(mut all)) =
        api.get(VOLUMES)?.and_then(|mut it| it.get_mut("items").map(Value::take))
    else {
        return Err(Status::unavailable("the API server has no list of volumes"));
    };
    all.retain(|it| it["spec"]["csi"]["driver"] == driver);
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
