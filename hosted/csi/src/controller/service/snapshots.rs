//! The calls of the CSI Controller service for snapshots.

use super::{Controller, WALK_WAIT};
use crate::controller::parameters::OBJECT_NAME_BYTES_MAX;
use crate::error::Result;
use crate::messages::{
    CreateSnapshotRequest, Empty, Identified, ListSnapshotsRequest, ListSnapshotsResponse,
    Snapshot, SnapshotEntry, Timestamp,
};
use crate::process::POLL_INTERVAL;
use crate::volume::id::{Name, Tree};
use crate::volume::jobs::{self, Job, Request, Requester, Stage};
use crate::volume::{snapshots, temporary};
use outrider_util::polling::Polling;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// How long `CreateSnapshot` waits for the instant. Its sidecar gives up after a minute.
const INSTANT_WAIT: Duration = Duration::from_secs(45);
/// The parameters in which the sidecar names the objects.
const OBJECT_PARAMETERS: &str = "csi.storage.k8s.io/volumesnapshot";
const NAMESPACE_PARAMETER: &str = "csi.storage.k8s.io/volumesnapshot/namespace";
/// In a token, it comes before the name of the last snapshot of the previous page.
const TOKEN: &str = "after:";

impl Controller {
    pub(in crate::controller) fn create_snapshot(
        &self,
        request: &CreateSnapshotRequest,
    ) -> Result<SnapshotEntry> {
        let target = Tree::snapshot(Name::encode(&request.name)?);
        if let Some(key) = request.parameters.keys().find(|it| !it.starts_with(OBJECT_PARAMETERS)) {
            return Err(Status::invalid_argument(format!("a snapshot has no parameter {key:?}")));
        }
        let namespace = request.parameters.get(NAMESPACE_PARAMETER).map(String::as_str);
        if namespace.is_some_and(|name| name.len() > OBJECT_NAME_BYTES_MAX) {
            return Err(Status::invalid_argument("the name of the namespace is too long"));
        }

        let source = Tree::of_volume_id(&request.source_volume_id, self.state.uuid())?;
        let _call = self.calls.begin(&target.to_string())?;
        let (began, polling) = (Instant::now(), Polling::start(INSTANT_WAIT, POLL_INTERVAL));
        let mut job = self.begin_snapshot(&target, &source, namespace, None)?;
        loop {
            job.check()?;
            let snapshot = self.describe(&job);
            if snapshot.as_ref().is_some_and(|it| it.ready_to_use || began.elapsed() > WALK_WAIT) {
                return job.sync().map(|()| SnapshotEntry { snapshot });
            }
            if !polling.pause() {
                self.jobs.check_progress(&target)?;
                return Err(Status::aborted(format!("{target} is in progress")));
            }
            job = Job::find(&self.state.volume()?, &target)?.ok_or_else(|| target.not_found())?;
        }
    }

    /// Records the job of a snapshot for a VolumeSnapshot in this namespace, unless it exists.
    pub(in crate::controller) fn begin_snapshot(
        &self,
        target: &Tree,
        source: &Tree,
        namespace: Option<&str>,
        requester: Option<Requester>,
    ) -> Result<Job> {
        let volume = self.state.volume()?;
        let job = Job::record(&volume, target, || {
            let (record, inodes) = jobs::examine_source(&volume, source)?;
            let namespace = namespace.map(str::to_owned);
            let request = Request { source: source.clone(), record, inodes, requester, namespace };

            snapshots::check_count(&volume, &request, self.jobs.rules.snapshots_per_claim)?;
            temporary::check_space(&volume)?;
            Ok(request)
        })?;
        if job.request.source != *source {
            return Err(Status::already_exists(format!("{target} exists with another source")));
        }
        self.jobs.wake();
        Ok(job)
    }

    /// What a caller may know of a snapshot. `None` before its instant, and after a failure.
    pub(in crate::controller) fn describe(&self, job: &Job) -> Option<Snapshot> {
        let (time, uuid) = (job.instant.as_ref()?.time, self.state.uuid());
        let (seconds, nanos) = (time.as_secs().cast_signed(), time.subsec_nanos().cast_signed());
        Some(Snapshot {
            size_bytes: job.bytes().cast_signed(),
            snapshot_id: job.target.id(uuid),
            source_volume_id: job.request.source.id(uuid),
            creation_time: Some(Timestamp { seconds, nanos }),
            ready_to_use: job.stage == Stage::Complete,
        })
    }

    pub(in crate::controller) fn delete_snapshot(&self, request: &Identified) -> Result<Empty> {
        let tree = match Tree::of_snapshot_id(&request.id, self.state.uuid()) {
            Err(error) if error.code() == Code::NotFound => return Ok(Empty {}),
            tree => tree?,
        };
        let _call = self.calls.begin(&tree.to_string())?;
        snapshots::delete(&self.state.volume()?, &tree)?;
        self.note_deletion();
        self.jobs.wake();
        Ok(Empty {})
    }

    pub(in crate::controller) fn list_snapshots(
        &self,
        request: &ListSnapshotsRequest,
    ) -> Result<ListSnapshotsResponse> {
        let most = match usize::try_from(request.max_entries) {
            Ok(0) => usize::MAX,
            most => most.map_err(|_| Status::invalid_argument("max_entries is negative"))?,
        };
        let after = request.starting_token.strip_prefix(TOKEN).and_then(Name::parse);
        if after.is_none() && !request.starting_token.is_empty() {
            return Err(Status::aborted("the starting token is invalid"));
        }
        let is_wanted = |wanted: &str, id: &str| wanted.is_empty() || wanted == id;
        let (volume, mut reply) = (self.state.volume()?, ListSnapshotsResponse::default());
        let mut last = None::<Name>;
        for job in snapshots::list(&volume)? {
            let job = job?;
            let snapshot = self.describe(&job).filter(|it| {
                is_wanted(&request.snapshot_id, &it.snapshot_id)
                    && is_wanted(&request.source_volume_id, &it.source_volume_id)
            });
            if snapshot.is_none() || Some(&job.target.name) <= after.as_ref() {
                continue;
            }
            if let Some(last) = last.filter(|_| reply.entries.len() == most) {
                reply.next_token = format!("{TOKEN}{}", last.as_str());
                break;
            }
            reply.entries.push(SnapshotEntry { snapshot });
            last = Some(job.target.name);
        }
        volume.root().sync().map(|()| reply)
    }
}
