//! The VolumeSnapshot or the claim that a new claim names as its source.
//!
//! # Invariants
//!
//! * The source is in the new claim's namespace, and the object with its handle points back at it
//!   by its UID. A tenant can write all fields of the source, but none of that object.

use crate::error::Result;
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::{
    CONTENTS, SNAPSHOT_API, SNAPSHOT_GROUP, VOLUMES, get_named, is_terminating, text,
};
use crate::messages::{Identified, VolumeContentSource};
use crate::mutant::mutant;
use serde_json::Value;
use tonic::Status;

/// The field of a claim that names its source, if it has one.
pub(super) fn field(claim: &Value) -> Option<&Value> {
    ["dataSourceRef", "dataSource"].iter().map(|it| &claim["spec"][it]).find(|it| !it.is_null())
}

/// Whether the claim's source is neither a claim nor a snapshot. Another controller then fills a
/// volume through a claim of its own, and binds it to this one.
pub(super) fn has_populator(claim: &Value) -> bool {
    let source = &claim["spec"]["dataSourceRef"];
    !matches!(
        (text(&source["apiGroup"]), text(&source["kind"])),
        ("", _) | (SNAPSHOT_GROUP, "VolumeSnapshot")
    )
}

/// The handle of a source that a claim in this namespace may use. UNAVAILABLE if there is none yet.
pub(super) fn resolve(
    api: &Api,
    driver: &str,
    namespace: &str,
    source: &Value,
) -> Result<VolumeContentSource> {
    if !["", namespace].contains(&text(&source["namespace"])) {
        return Err(Status::invalid_argument("the source must be in the claim's namespace"));
    }
    let (kind, name) = (text(&source["kind"]), text(&source["name"]));
    let missing = |why| Status::unavailable(format!("the source, {kind} {name:?}, {why}"));
    let find = |collection: String| match get_named(api, &collection, name)? {
        None => Err(missing("does not exist")),
        Some(object) if is_terminating(&object) => Err(missing("is being deleted")),
        Some(object) => Ok(object),
    };
    let check = |object: &Value, reference: &Value, owner: &Value| {
        let refuse = |why| Err(Status::failed_precondition(missing(why).message()));
        if !["uid", "namespace", "name"].iter().all(|it| reference[it] == object["metadata"][it]) {
            mutant!(ForeignContentRestored if kind == "VolumeSnapshot" => return Ok(()));
            mutant!(ForeignVolumeCloned if kind != "VolumeSnapshot" => return Ok(()));
            return refuse("names an object that is not bound to it");
        }
        if owner == driver { Ok(()) } else { refuse("belongs to another driver") }
    };
    let id = |handle: &Value| Some(Identified { id: text(handle).to_owned() });
    match (text(&source["apiGroup"]), kind) {
        (SNAPSHOT_GROUP, "VolumeSnapshot") => {
            let snapshot = find(format!("{SNAPSHOT_API}/namespaces/{namespace}/volumesnapshots"))?;
            let status = &snapshot["status"];
            let content =
                get_named(api, CONTENTS, text(&status["boundVolumeSnapshotContentName"]))?;
            let content = content.filter(|_| status["readyToUse"] == true);
            let content = content.ok_or_else(|| missing("is not ready"))?;
            check(&snapshot, &content["spec"]["volumeSnapshotRef"], &content["spec"]["driver"])?;
            Ok(VolumeContentSource {
                snapshot: id(&content["status"]["snapshotHandle"]),
                volume: None,
            })
        }
        ("", "PersistentVolumeClaim") => {
            let claim = find(format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims"))?;
            let volume = get_named(api, VOLUMES, text(&claim["spec"]["volumeName"]))?;
            let is_bound = |it: &Value| it["status"]["phase"] == "Bound";
            let volume = volume.filter(|it| is_bound(it) && is_bound(&claim));
            let spec = &volume.ok_or_else(|| missing("is not bound"))?["spec"];
            check(&claim, &spec["claimRef"], &spec["csi"]["driver"])?;
            Ok(VolumeContentSource { snapshot: None, volume: id(&spec["csi"]["volumeHandle"]) })
        }
        _ => Err(Status::invalid_argument("a source is a claim or a VolumeSnapshot")),
    }
}
