//! The changes that a VolumeSnapshotContent asks for, which a sidecar makes for other drivers.
//!
//! The cluster's snapshot controller creates each content, binds it, gives it its finalizer, and
//! copies its status to the VolumeSnapshot.
//!
//! # Invariants
//!
//! * A content whose status has a handle gets no new job, because its application has gone on.
//! * `status.error` is only for a failure that needs an operator. It can fail a whole backup.
//! * A tree is deleted only for a content with the policy `Delete`. Its finalizer stays until then.
//! * A change that leaves the status as it is writes nothing, since each write queues the object.

use super::jobs::Progress;
use super::service::Controller;
use crate::error::{Result, retry_if_needed};
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::{self, is_terminating, items, snapshot_of, text};
use crate::messages::Identified;
use crate::mutant::mutant;
use crate::volume::id::{Name, Tree};
use crate::volume::jobs::{Job, Stage};
use serde_json::{Value, json};
use std::time::SystemTime;
use tonic::{Code, Status};

const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The snapshot controller sets it when the VolumeSnapshot is deleted.
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
/// Tells a sidecar that takes over that the snapshot may exist, although the status has no handle.
const BEING_CREATED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-created";

/// Whether a content of the driver needs its status. One that it has let go does not.
pub(super) fn is_unready(content: &Value) -> bool {
    content["status"]["readyToUse"] != true && (!is_terminating(content) || has_finalizer(content))
}

fn has_finalizer(content: &Value) -> bool {
    items(&content["metadata"]["finalizers"]).contains(&FINALIZER.into())
}

/// Whether it waits for the removal of its finalizer. One that is still bound does not.
pub(super) fn is_released(content: &Value) -> bool {
    let (metadata, spec) = (&content["metadata"], &content["spec"]);
    let is_unbound = spec["source"]["snapshotHandle"].is_string()
        && text(&spec["volumeSnapshotRef"]["uid"]).is_empty();
    is_terminating(content)
        && has_finalizer(content)
        && (is_unbound || !metadata["annotations"][BEING_DELETED].is_null())
}

/// One content, as it was read under the controller's lock.
pub(super) struct Content<'a> {
    pub(super) api: &'a Api,
    pub(super) controller: &'a Controller,
    pub(super) object: &'a Value,
}

impl Content<'_> {
    fn tree(&self) -> Result<Tree> {
        snapshot_of(self.object, self.controller.state().uuid())
    }

    /// Whether it has asked for a new snapshot, and has not been told of one.
    fn is_new(&self) -> bool {
        let is_reported = self.object["status"]["snapshotHandle"].is_string();
        self.object["spec"]["source"]["volumeHandle"].is_string() && !is_reported
    }

    fn job(&self) -> Result<Job> {
        let (tree, controller) = (self.tree()?, self.controller);
        let begin = || {
            let handle = text(&self.object["spec"]["source"]["volumeHandle"]);
            let source = Tree::of_volume_id(handle, controller.state().uuid())?;
            let namespace = self.object["spec"]["volumeSnapshotRef"]["namespace"].as_str();
            controller.begin_snapshot(
                &tree,
                &source,
                namespace,
                Some(objects::requester(self.object)),
            )
        };
        mutant!(ReportedContentStartsAgain => return begin());
        if self.is_new() {
            return begin();
        }
        controller.jobs().wake();
        let job = Job::find(&controller.state().volume()?, &tree)?;
        job.ok_or_else(|| tree.not_found()).and_then(|job| job.sync().map(|()| job))
    }

    /// Starts its job if it needs one, and shows the state of its tree.
    pub(super) fn update(&self) -> Result<Progress> {
        let job = match self.job().and_then(|job| job.check().map(|()| job)) {
            Err(error) if is_lasting(&error) => return self.show_error(&error).and(Err(error)),
            job => job?,
        };
        let status = match self.controller.describe(&job).zip(job.instant.as_ref()) {
            None => json!({ "error": null }),
            Some((snapshot, instant)) => json!({
                "snapshotHandle": snapshot.snapshot_id,
                "creationTime": i64::try_from(instant.time.as_nanos()).unwrap_or(i64::MAX),
                "restoreSize": snapshot.size_bytes,
                "readyToUse": snapshot.ready_to_use,
                "error": null,
            }),
        };
        self.show(&status, job.stage == Stage::Waiting)?;
        if job.stage == Stage::Complete {
            return Ok(Progress::Done);
        }
        self.controller.jobs().check_progress(&job.target).map(|()| Progress::Pending)
    }

    fn show_error(&self, error: &Status) -> Result<()> {
        let old = &self.object["status"]["error"];
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let new = json!({ "message": error.message(), "time": now });
        let error = if old["message"] == new["message"] { old } else { &new };
        self.show(&json!({ "readyToUse": false, "error": error }), false)
    }

    /// The annotation comes first, because a content that is ready is not looked at again.
    fn show(&self, status: &Value, is_waiting: bool) -> Result<()> {
        let (path, mut object) = (objects::path(self.object), self.object.clone());
        let mark = Value::from(is_waiting.then_some("yes"));
        if object["metadata"]["annotations"][BEING_CREATED] != mark {
            let change = json!({ "metadata": { "annotations": { BEING_CREATED: mark } } });
            object = self.api.patch(&path, &object, change)?;
        }
        let mut fields = status.as_object().into_iter().flatten();
        if fields.any(|(key, value)| self.object["status"][key] != *value) {
            self.api.patch(&format!("{path}/status"), &object, json!({ "status": status }))?;
        }
        Ok(())
    }

    /// Deletes its tree if its policy says so, and lets the content go.
    pub(super) fn release(&self) -> Result<Progress> {
        let volume = self.controller.state().volume()?;
        if self.object["spec"]["deletionPolicy"] == "Delete" {
            match self.tree() {
                // No tree can have that handle.
                Err(error) if matches!(error.code(), Code::NotFound | Code::InvalidArgument) => {}
                Err(error) => return Err(self.refuse_deletion(&error)),
                Ok(tree) => self.delete(&tree.name)?,
            }
        } else if let Ok(tree) = self.tree()
            && let Some(job) = Job::find_building(&volume, &tree)?
            && !self.is_new()
            && job.stage == Stage::Walking
        {
            // Someone may have kept the handle. Without its content, the job would be cancelled.
            self.controller.jobs().wake();
            return Ok(Progress::Pending);
        }
        objects::set_finalizer(self.api, self.object, FINALIZER, false).map(|_| Progress::Done)
    }

    /// Its tree may well exist on another volume, so only an operator can let the content go.
    fn refuse_deletion(&self, cause: &Status) -> Status {
        let (cause, name) = (cause.message(), text(&self.object["metadata"]["name"]));
        Status::failed_precondition(format!(
            "{cause}; to delete only the objects, set the deletionPolicy of VolumeSnapshotContent \
             {name} to Retain"
        ))
    }

    fn delete(&self, name: &Name) -> Result<()> {
        let id = Tree::snapshot(name.clone()).id(self.controller.state().uuid());
        self.controller.delete_snapshot(&Identified { id }).map(drop).map_err(retry_if_needed)
    }
}

/// Whether a repetition alone will not help.
fn is_lasting(error: &Status) -> bool {
    !matches!(error.code(), Code::Unavailable | Code::Aborted | Code::Internal)
}
