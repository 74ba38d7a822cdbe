//! The changes that a PersistentVolumeClaim, a PersistentVolume or a VolumeSnapshotContent asks
//! for.
//!
//! # Invariants
//!
//! * Each change is decided from the object as it is read under [`Lock::Controller`]. A watch only
//!   says which objects to read.
//! * A directory is deleted only for a PersistentVolume that this driver provisioned, that has the
//!   directory's name, is `Released`, and has the policy `Delete`. Its finalizer stays until then.
//! * That name comes from the claim's UID, so a new claim never gets the files of an old one.
//! * The last claim of a PersistentVolume is recorded before its directory moves to the trash.
//! * Each PersistentVolume of the driver that has a writable access mode gets one as its first,
//!   unless it is bound to a claim that only reads.

use super::contents::{self, Content};
use super::copies::Copies;
use super::jobs::Progress;
use super::parameters::{CLAIM_NAME, CLAIM_NAMESPACE};
use super::service::Controller;
use super::sources;
use crate::error::{Result, retry_if_needed};
use crate::kubernetes::api::Api;
use crate::kubernetes::events::Events;
use crate::kubernetes::nodes::Nodes;
use crate::kubernetes::objects::{
    self, CLAIMS, CONTENTS, FINALIZER, PROVISIONED_BY, SNAPSHOT_GROUP, VOLUMES, is_terminating,
    items, text,
};
use crate::kubernetes::quantity;
use crate::messages::access_mode::MULTI_NODE_MULTI_WRITER;
use crate::messages::{
    CapacityRange, ControllerExpandVolumeRequest, CreateVolumeRequest, DeleteVolumeRequest, Empty,
    Enumerated, MountVolume, VolumeCapability, VolumeContentSource,
};
use crate::volume::Lock;
use crate::volume::claims;
use crate::volume::id::Name;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::sync::Arc;
use tonic::{Code, Status};

/// The annotation with which Kubernetes asks a driver for a claim's volume.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The annotation that older charts still use in place of `storageClassName`.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Provision,
    Expand,
    Delete,
    AddFinalizer,
    RemoveFinalizer,
    /// For a volume that is bound to another claim than the one it was created for.
    RecordOwner,
    SortModes,
    UpdateContent,
    ReleaseContent,
}

impl Change {
    /// The reason in the event of a failure, if a user waits for the change.
    fn reason(self) -> Option<&'static str> {
        match self {
            Change::Provision => Some("ProvisioningFailed"),
            Change::Expand => Some("VolumeResizeFailed"),
            Change::Delete => Some("VolumeFailedDelete"),
            Change::SortModes => Some("VolumeIsReadOnly"),
            Change::UpdateContent => Some("SnapshotCreationFailed"),
            Change::ReleaseContent => Some("SnapshotDeleteError"),
            Change::AddFinalizer | Change::RemoveFinalizer | Change::RecordOwner => None,
        }
    }
}

pub(super) struct Provisioner {
    api: Api,
    driver: String,
    controller: Arc<Controller>,
    nodes: Nodes,
    copies: Copies,
    events: Events,
}

impl Provisioner {
    pub(super) fn new(
        api: Api,
        driver: &str,
        controller: Arc<Controller>,
        nodes: Nodes,
    ) -> Provisioner {
        let (copies, events) = (Copies::default(), Events::new(api.clone(), driver));
        Provisioner { api, driver: driver.to_owned(), controller, nodes, copies, events }
    }

    /// The collections to watch.
    pub(super) fn collections(&self) -> &'static [&'static str] {
        match self.controller.jobs().rules.volume_snapshots {
            true => &[CLAIMS, VOLUMES, CONTENTS],
            false => &[CLAIMS, VOLUMES],
        }
    }

    /// The change that an object asks for, if any.
    pub(super) fn change(&self, object: &Value) -> Option<Change> {
        let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
        let is_own = |annotation| metadata["annotations"][annotation] == self.driver;
        if object["kind"] == "PersistentVolumeClaim" {
            let size = quantity::bytes(&status["capacity"]["storage"]);
            return match text(&spec["volumeName"]) {
                _ if is_terminating(object) => None,
                "" if sources::has_populator(object) => None,
                "" => is_own(PROVISIONER).then_some(Change::Provision),
                _ => (size? < requested(object).ok()?.required_bytes).then_some(Change::Expand),
            };
        }
        if objects::is_content(object) {
            return match spec["driver"] == self.driver {
                true if contents::is_released(object) => Some(Change::ReleaseContent),
                is_own => (is_own && contents::is_unready(object)).then_some(Change::UpdateContent),
            };
        }
        if spec["csi"]["driver"] != self.driver {
            return None;
        }
        let sort = objects::hides_writable_mode(spec).then_some(Change::SortModes);
        if !is_own(PROVISIONED_BY) {
            return sort;
        }
        let deletes = spec["persistentVolumeReclaimPolicy"] == "Delete";
        let has_finalizer = items(&metadata["finalizers"]).contains(&FINALIZER.into());
        let change = match (deletes, is_terminating(object), text(&status["phase"])) {
            // Its directory is in the trash, or was restored from there.
            (_, true, _) if !has_finalizer => None,
            (true, _, "Released") => Some(Change::Delete),
            (true, false, _) => (!has_finalizer).then_some(Change::AddFinalizer),
            (true, true, "Bound") => None,
            (_, _, _) => has_finalizer.then_some(Change::RemoveFinalizer),
        };
        let uid = spec["claimRef"]["uid"].as_str();
        let is_rebound = uid.is_some_and(|uid| metadata["name"] != format!("pvc-{uid}"));
        change.or(sort).or(is_rebound.then_some(Change::RecordOwner))
    }

    /// Makes the change that the object at this path asks for. A failure becomes an event of it.
    pub(super) fn reconcile(&self, path: &str) -> Result<Progress> {
        let lock = self.controller.state().volume().and_then(|it| it.lock(Lock::Controller));
        let Some(object) = self.api.get(path)? else { return Ok(Progress::Done) };
        let Some(change) = self.change(&object) else { return Ok(Progress::Done) };
        let content = Content { api: &self.api, controller: &self.controller, object: &object };
        let done = |result: Result<()>| result.map(|()| Progress::Done);
        let result = match change {
            Change::Provision => lock.and_then(|_lock| self.provision(&object)),
            Change::Expand => {
                let Some(volume) = self.own_volume(&object)? else { return Ok(Progress::Done) };
                done(lock.and_then(|_lock| self.expand(&object, &volume)))
            }
            Change::Delete => done(lock.and_then(|_lock| self.delete(&object))),
            Change::RecordOwner => done(lock.and_then(|_lock| self.record_owner(&object))),
            Change::SortModes if self.has_reading_claim(&object)? => {
                done(lock.and_then(|_lock| self.record_owner(&object)))
            }
            Change::SortModes => {
                log::notice(&format!("{path}: putting its writable access mode first"));
                let spec = json!({ "accessModes": objects::sorted_modes(&object["spec"]) });
                done(self.api.patch(path, &object, json!({ "spec": spec })).map(drop))
            }
            Change::AddFinalizer | Change::RemoveFinalizer => {
                let is_set = change == Change::AddFinalizer;
                done(objects::set_finalizer(&self.api, &object, FINALIZER, is_set).map(drop))
            }
            Change::UpdateContent => lock.and_then(|_lock| content.update()),
            Change::ReleaseContent => lock.and_then(|_lock| content.release()),
        };
        if let Err(error) = &result
            && error.code() != Code::Aborted
        {
            self.warn(&object, change, error.message());
        }
        result
    }

    /// Gives the object at this path an event if it waits for a change, without using the mount.
    pub(super) fn report_delay(&self, path: &str, why: &str) -> Result<()> {
        if let Some(object) = self.api.get(path)?
            && let Some(change) = self.change(&object)
            && (change != Change::Expand || self.own_volume(&object)?.is_some())
        {
            log::warn(&format!("{path}: {why}"));
            self.warn(&object, change, why);
        }
        Ok(())
    }

    fn warn(&self, object: &Value, change: Change, message: &str) {
        let Some(reason) = change.reason() else { return };
        let warn = |object: &Value| {
            if let Err(error) = self.events.warn(object, reason, message) {
                log::warn(&format!("cannot record an event: {}", error.message()));
            }
        };

        // A tenant cannot see the events of a content.
        let metadata = &object["spec"]["volumeSnapshotRef"];
        let has_snapshot = objects::is_content(object) && metadata["uid"].is_string();
        if has_snapshot {
            let version = format!("{SNAPSHOT_GROUP}/v1");
            warn(&json!({ "apiVersion": version, "kind": "VolumeSnapshot", "metadata": metadata }));
        }

        // A content can outlast its VolumeSnapshot, and a deleted namespace takes no events.
        if !has_snapshot || change == Change::ReleaseContent {
            warn(object);
        }
    }

    fn provision(&self, claim: &Value) -> Result<Progress> {
        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        let name = format!("pvc-{}", text(&metadata["uid"]));
        if self.api.get(&format!("{VOLUMES}/{name}"))?.is_some() {
            return Ok(Progress::Done);
        }
        let class = self.class(claim)?;
        for field in ["selector", "volumeAttributesClassName"] {
            if !spec[field].is_null() && spec[field] != "" {
                return Err(Status::invalid_argument(format!("the driver supports no {field}")));
            }
        }
        let mut request = create_request(&name, claim, &class)?;
        request.volume_content_source = self.source(&name, claim)?;
        let Some(volume) = self.controller.try_create(&request, Some(objects::requester(claim)))?
        else {
            return Ok(Progress::Pending);
        };
        let spec = json!({
            "accessModes": spec["accessModes"],
            "claimRef": objects::reference(claim),
            "nodeAffinity": self.nodes.affinity(),
        });
        self.api
            .create(VOLUMES, &objects::persistent_volume(&class, &name, &volume, spec))
            .map(|_| Progress::Done)
    }

    /// The source of a claim's files. Once its job is recorded, the source's object may go.
    fn source(&self, name: &str, claim: &Value) -> Result<Option<VolumeContentSource>> {
        let Some(source) = sources::field(claim) else { return Ok(None) };
        if let recorded @ Some(_) = self.controller.recorded_source(name)? {
            return Ok(recorded);
        }
        self.controller.jobs().check_enabled()?;
        let namespace = text(&claim["metadata"]["namespace"]);
        sources::resolve(&self.api, &self.driver, namespace, source).map(Some)
    }

    /// The StorageClass of a claim.
    fn class(&self, claim: &Value) -> Result<Value> {
        let name = claim["metadata"]["annotations"][CLASS].as_str();
        let name = name.unwrap_or(text(&claim["spec"]["storageClassName"]));
        objects::class(&self.api, &self.driver, name)
    }

    /// The PersistentVolume that is bound to a claim, if it is this driver's.
    fn own_volume(&self, claim: &Value) -> Result<Option<Value>> {
        let volume = self.api.get(&format!("{VOLUMES}/{}", text(&claim["spec"]["volumeName"])))?;
        Ok(volume.filter(|it| {
            it["spec"]["csi"]["driver"] == self.driver
                && it["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]
        }))
    }

    fn expand(&self, claim: &Value, volume: &Value) -> Result<()> {
        let expanded = self.controller.expand(&ControllerExpandVolumeRequest {
            volume_id: text(&volume["spec"]["csi"]["volumeHandle"]).to_owned(),
            capacity_range: Some(requested(claim)?),
            volume_capability: None,
        })?;
        let field = json!({ "capacity": objects::capacity(expanded.capacity_bytes) });
        self.api.patch(&objects::path(volume), volume, json!({ "spec": field }))?;
        let status = format!("{}/status", objects::path(claim));
        self.api.patch(&status, claim, json!({ "status": field })).map(drop)
    }

    /// The directory of a PersistentVolume. A copy of one shares a directory with another
    /// namespace, and does not own it.
    fn own_directory(&self, volume: &Value) -> Option<Name> {
        let name = Name::encode(text(&volume["metadata"]["name"])).ok()?;
        objects::directory(volume, self.controller.state().uuid()).filter(|it| *it == name)
    }

    /// Whether a PersistentVolume's claim has no writable access mode.
    fn has_reading_claim(&self, volume: &Value) -> Result<bool> {
        let reference = &volume["spec"]["claimRef"];
        let Some((namespace, name)) =
            reference["namespace"].as_str().zip(reference["name"].as_str())
        else {
            return Ok(false);
        };
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}");
        Ok(self
            .api
            .get(&path)?
            .is_some_and(|it| objects::sorted_modes(&it["spec"])[0] == "ReadOnlyMany"))
    }

    fn record_owner(&self, volume: &Value) -> Result<()> {
        let field = |key| volume["spec"]["claimRef"][key].as_str().map(str::to_owned);
        let owner = field("namespace").zip(field("name"));
        let Some((name, owner)) = self.own_directory(volume).zip(owner) else { return Ok(()) };
        claims::record_owner(&self.controller.state().volume()?, &name, owner)
    }

    fn delete(&self, volume: &Value) -> Result<()> {
        let name = Name::encode(text(&volume["metadata"]["name"]))?;
        let uuid = self.controller.state().uuid();
        let volume_id = name.volume_id(uuid);
        if self.own_directory(volume).is_none() {
            let why = format!("its handle is not {volume_id}; set its reclaim policy to Retain");
            return Err(Status::failed_precondition(why));
        }
        self.copies.check_none(&self.api, uuid, &name, volume)?;
        self.record_owner(volume)?;
        self.controller.delete(&DeleteVolumeRequest { volume_id }).map_err(retry_if_needed)?;
        let volume = objects::set_finalizer(&self.api, volume, FINALIZER, false)?;
        if is_terminating(&volume) {
            Ok(())
        } else {
            self.api.delete(&objects::path(&volume), &volume)
        }
    }
}

fn requested(claim: &Value) -> Result<CapacityRange> {
    let size = &claim["spec"]["resources"]["requests"]["storage"];
    let too_large = || Status::out_of_range(format!("no claim can have the size {size}"));
    Ok(CapacityRange {
        required_bytes: quantity::bytes(size).ok_or_else(too_large)?,
        limit_bytes: 0,
    })
}

fn create_request(name: &str, claim: &Value, class: &Value) -> Result<CreateVolumeRequest> {
    let mount_flags = items(&class["mountOptions"]).iter().map(|it| text(it).to_owned()).collect();
    let capability = VolumeCapability {
        block: (claim["spec"]["volumeMode"] == "Block").then_some(Empty {}),
        mount: Some(MountVolume { mount_flags, ..MountVolume::default() }),
        // Every claim supports every mode.
        access_mode: Some(Enumerated { value: MULTI_NODE_MULTI_WRITER }),
    };
    let given = class["parameters"].as_object().into_iter().flatten();
    let owner = [
        (CLAIM_NAMESPACE, &claim["metadata"]["namespace"]),
        (CLAIM_NAME, &claim["metadata"]["name"]),
    ];
    let all = given.map(|(key, value)| (key.as_str(), value)).chain(owner);
    Ok(CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(requested(claim)?),
        volume_capabilities: vec![capability],
        parameters: all.map(|(key, value)| (key.to_owned(), text(value).to_owned())).collect(),
        ..CreateVolumeRequest::default()
    })
}
