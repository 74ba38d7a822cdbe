//! The paths and common fields of the objects that the driver uses.

use super::api::Api;
use crate::error::Result;
use crate::messages::Volume;
use crate::volume::id::{Name, Tree};
use crate::volume::jobs::Requester;
use serde_json::{Value, json};
use std::collections::HashMap;
use tonic::{Code, Status};
use uuid::Uuid;

pub(crate) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(crate) const CLAIMS: &str = "/api/v1/persistentvolumeclaims";
pub(crate) const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";
pub(crate) const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
pub(crate) const SNAPSHOT_API: &str = "/apis/snapshot.storage.k8s.io/v1";
pub(crate) const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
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

pub(crate) fn is_content(object: &Value) -> bool {
    object["kind"] == "VolumeSnapshotContent"
}

/// The path of a PersistentVolumeClaim, a PersistentVolume or a VolumeSnapshotContent.
pub(crate) fn path(object: &Value) -> String {
    let name = text(&object["metadata"]["name"]);
    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}"),
        None if is_content(object) => format!("{CONTENTS}/{name}"),
        None => format!("{VOLUMES}/{name}"),
    }
}

/// A reference to such an object.
pub(crate) fn reference(object: &Value) -> Value {
    let [name, namespace, uid] = ["name", "namespace", "uid"].map(|key| &object["metadata"][key]);
    let (kind, version) = (&object["kind"], object["apiVersion"].as_str().unwrap_or("v1"));
    json!({ "apiVersion": version, "kind": kind, "name": name, "namespace": namespace, "uid": uid })
}

/// Such an object, as a job records it.
pub(crate) fn requester(object: &Value) -> Requester {
    Requester { path: path(object), uid: text(&object["metadata"]["uid"]).to_owned() }
}

/// Adds a finalizer to such an object, or removes it. Returns the result.
pub(crate) fn set_finalizer(api: &Api, object: &Value, name: &str, is_set: bool) -> Result<Value> {
    let mut finalizers = items(&object["metadata"]["finalizers"]).to_vec();
    finalizers.retain(|it| it != name);
    finalizers.extend(is_set.then(|| name.into()));
    api.patch(&path(object), object, json!({ "metadata": { "finalizers": finalizers } }))
}

/// An object of a collection, if it exists. A user may have chosen any text as the name.
pub(crate) fn get_named(api: &Api, collection: &str, name: &str) -> Result<Option<Value>> {
    let is_name = name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
    if is_name { api.get(&format!("{collection}/{name}")) } else { Ok(None) }
}

/// A StorageClass of the driver.
pub(crate) fn class(api: &Api, driver: &str, name: &str) -> Result<Value> {
    let class = get_named(api, CLASSES, name)?;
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

/// The tree that a VolumeSnapshotContent names, or will name.
pub(crate) fn snapshot_of(content: &Value, uuid: Uuid) -> Result<Tree> {
    let (spec, reported) = (&content["spec"], content["status"]["snapshotHandle"].as_str());
    if let Some(handle) = reported.or(spec["source"]["snapshotHandle"].as_str()) {
        return Tree::of_snapshot_id(handle, uuid);
    }
    match text(&spec["volumeSnapshotRef"]["uid"]) {
        "" => Err(Status::invalid_argument("the content has no handle and no VolumeSnapshot")),
        uid => Name::encode(&format!("snapshot-{uid}")).map(Tree::snapshot),
    }
}

/// Passes on each VolumeSnapshotContent. A cluster without their definition has none.
pub(crate) fn contents(api: &Api, on_content: impl FnMut(&Value)) -> Result<()> {
    match api.list(CONTENTS, on_content) {
        Err(error) if error.code() == Code::NotFound => Ok(()),
        result => result.map(drop),
    }
}

/// Fails if a PersistentVolume or a VolumeSnapshotContent names the driver.
pub(crate) fn check_unused(api: &Api, driver: &str) -> Result<()> {
    let check = |kind: &str, all: &[Value]| {
        let Some(first) = all.first() else { return Ok(()) };
        let (name, count) = (text(&first["metadata"]["name"]), all.len());
        let why = format!("{kind}s of {driver} exist: {count}, such as {name}");
        Err(Status::failed_precondition(why))
    };
    check("PersistentVolume", &volumes_of(api, driver)?)?;
    let mut own = Vec::new();
    match contents(api, |it| own.extend((it["spec"]["driver"] == driver).then(|| it.clone()))) {
        // The chart allows that list only if the driver serves them.
        Err(error) if error.code() == Code::PermissionDenied => Ok(()),
        listed => listed.and(check("VolumeSnapshotContent", &own)),
    }
}
