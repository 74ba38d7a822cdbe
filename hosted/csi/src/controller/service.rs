//! The calls of the CSI Controller service. Each can be interrupted at any step, and repeated.

mod snapshots;

use super::jobs::Jobs;
use super::parameters;
use crate::error::Result;
use crate::grpc::access::Access;
use crate::grpc::in_progress::InProgress;
use crate::messages::{
    Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, CreateVolumeRequest,
    CreateVolumeResponse, DeleteVolumeRequest, Empty, Identified,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse, Volume,
    VolumeCapability, VolumeContentSource,
};
use crate::process::POLL_INTERVAL;
use crate::state::State;
use crate::volume::claims::{self, Record};
use crate::volume::id::{Kind, Name, Source, Tree};
use crate::volume::jobs::{self, Job, Request, Requester, Stage};
use crate::volume::trash::Trash;
use crate::volume::{Mounted, temporary};
use outrider_util::polling::Polling;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::{Code, Status};

/// The size of a claim that requires none.
const DEFAULT_BYTES: u64 = 1 << 30;
/// How long a call waits for a walk. The sidecar for `CreateVolume` gives up after 10 s.
const WALK_WAIT: Duration = Duration::from_secs(5);

pub(super) struct Controller {
    state: State,
    jobs: Jobs,
    calls: InProgress,
    has_deleted: AtomicBool,
}

impl Controller {
    pub(super) fn new(state: State, jobs: Jobs) -> Controller {
        Controller {
            state,
            jobs,
            calls: InProgress::default(),
            has_deleted: AtomicBool::new(false),
        }
    }

    /// Tells the removal of files that it may have work.
    pub(super) fn note_deletion(&self) {
        // The thread that takes the flag must find what was deleted.
        self.has_deleted.store(true, Ordering::Release);
    }

    /// Whether that was noted since the last call.
    pub(super) fn take_has_deleted(&self) -> bool {
        self.has_deleted.swap(false, Ordering::Acquire)
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// The volume, for work that no caller waits for. UNAVAILABLE if its mount is to stop.
    pub(super) fn volume(&self) -> Result<Mounted> {
        self.state.lock_publishing().and_then(|_lock| self.state.volume())
    }

    pub(super) fn create(&self, request: &CreateVolumeRequest) -> Result<CreateVolumeResponse> {
        let polling = Polling::start(WALK_WAIT, POLL_INTERVAL);
        loop {
            if let volume @ Some(_) = self.try_create(request, None)? {
                return Ok(CreateVolumeResponse { volume });
            }
            if !polling.pause() {
                return Err(Status::aborted("the claim's files are being cloned"));
            }
        }
    }

    /// Creates a claim. `None` while its job is in progress.
    pub(super) fn try_create(
        &self,
        request: &CreateVolumeRequest,
        requester: Option<Requester>,
    ) -> Result<Option<Volume>> {
        let target = Tree::claim(Name::encode(&request.name)?);
        check_supported(required(&request.volume_capabilities)?)?;
        if !request.mutable_parameters.is_empty() {
            return Err(Status::invalid_argument("the driver has no volume attributes classes"));
        }
        let content_source = request.volume_content_source.clone();
        let source = content_source.as_ref().map(|it| self.source(it)).transpose()?;
        let range = request.capacity_range.clone().unwrap_or_default();
        let (sizes, mut wanted) =
            (parameters::sizes(&range)?, parameters::record(&request.parameters)?);
        let _call = self.calls.begin(target.name.as_str())?;
        let volume = self.state.volume()?;
        wanted.bytes = match (range.required_bytes, &source) {
            (0, None) => DEFAULT_BYTES.min(*sizes.end()).min(volume.bytes()?),
            (0, Some(_)) => 0,
            _ => *sizes.start(),
        };
        let job = match &source {
            None => Job::find(&volume, &target)?,
            Some(source) => Some(Job::record(&volume, &target, || {
                self.jobs.check_enabled()?;
                plan_clone(&volume, source, (wanted.clone(), &sizes), requester)
            })?),
        };
        let other = || {
            let why = format!("{target} exists with another size, source or parameters");
            Err(Status::already_exists(why))
        };
        let fits = |stored: &Record| {
            sizes.contains(&stored.bytes) && stored.settings.satisfy(wanted.settings)
        };
        match job {
            None => {}
            Some(job) if Some(&job.request.source) != source.as_ref() => return other(),
            Some(job) if job.stage == Stage::Complete => job.publish(&volume)?,
            Some(job) if !fits(&job.request.record) => return other(),
            Some(job) => {
                self.jobs.wake();
                return job.check().and(self.jobs.check_progress(&target)).map(|()| None);
            }
        }
        let record = match source {
            None => claims::create(&volume, &target.name, wanted.clone())?,
            Some(_) => claims::record(&volume, &target.name)?.ok_or_else(|| target.not_found())?,
        };
        if !fits(&record) {
            return other();
        }
        let (capacity_bytes, volume_id) =
            (record.bytes.cast_signed(), target.id(self.state.uuid()));
        Ok(Some(Volume { capacity_bytes, volume_id, content_source }))
    }

    fn source(&self, source: &VolumeContentSource) -> Result<Tree> {
        match (&source.snapshot, &source.volume) {
            (Some(snapshot), None) => Tree::of_snapshot_id(&snapshot.id, self.state.uuid()),
            (None, Some(volume)) => Tree::of_volume_id(&volume.id, self.state.uuid()),
            _ => Err(Status::invalid_argument("a source is a snapshot or a volume")),
        }
    }

    /// The source of the claim with this name, if it has a job.
    pub(super) fn recorded_source(&self, name: &str) -> Result<Option<VolumeContentSource>> {
        let job = Job::find(&self.state.volume()?, &Tree::claim(Name::encode(name)?))?;
        Ok(job.map(|Job { request: Request { source, .. }, .. }| {
            let id = |kind| {
                (source.kind == kind).then(|| Identified { id: source.id(self.state.uuid()) })
            };
            VolumeContentSource { snapshot: id(Kind::Snapshot), volume: id(Kind::Claim) }
        }))
    }

    pub(super) fn delete(&self, request: &DeleteVolumeRequest) -> Result<Empty> {
        let name = match self.claim(&request.volume_id) {
            Err(error) if error.code() == Code::NotFound => return Ok(Empty {}),
            name => name?,
        };
        let _call = self.calls.begin(name.as_str())?;
        let (volume, target) = (self.state.volume()?, Tree::claim(name));
        if let Some(job) = Job::find_building(&volume, &target)? {
            job.cancel(&volume)?;
            self.jobs.wake();
        }
        Trash::open(&volume)?.add(&target.name)?;
        self.note_deletion();
        Ok(Empty {})
    }

    pub(super) fn expand(
        &self,
        request: &ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse> {
        let missing = || Status::invalid_argument("the capacity range is missing");
        let sizes = parameters::sizes(request.capacity_range.as_ref().ok_or_else(missing)?)?;
        check_supported(request.volume_capability.as_slice())?;
        let name = self.claim(&request.volume_id)?;
        let _call = self.calls.begin(name.as_str())?;
        let bytes = claims::expand(&self.state.volume()?, &name, *sizes.start())?;
        Ok(ControllerExpandVolumeResponse {
            capacity_bytes: bytes.cast_signed(),
            node_expansion_required: false,
        })
    }

    pub(super) fn validate(
        &self,
        request: &ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse> {
        let volume_capabilities = required(&request.volume_capabilities)?.to_vec();
        let source = Source::parse(&request.volume_id, self.state.uuid())?;
        let _call = self.calls.begin(&request.volume_id)?;
        claims::open(&self.state.volume()?, &source)?;
        let (confirmed, message) = match check_supported(&volume_capabilities) {
            Ok(()) => (Some(Confirmed { volume_capabilities }), String::new()),
            Err(error) => (None, error.message().to_owned()),
        };
        Ok(ValidateVolumeCapabilitiesResponse { confirmed, message })
    }

    fn claim(&self, id: &str) -> Result<Name> {
        match Source::parse(id, self.state.uuid())? {
            Source::Claim(name) => Ok(name),
            Source::Static(_) => {
                Err(Status::invalid_argument("the driver changes no static volume"))
            }
        }
    }
}

/// The job of a new claim. Without a size, that gets its source's.
fn plan_clone(
    volume: &Mounted,
    source: &Tree,
    (mut record, sizes): (Record, &RangeInclusive<u64>),
    requester: Option<Requester>,
) -> Result<Request> {
    let (Record { bytes, .. }, inodes) = jobs::examine_source(volume, source)?;
    if record.bytes == 0 {
        record.bytes = bytes.min(*sizes.end());
    }
    if record.bytes < bytes {
        return Err(Status::out_of_range(format!("the source has {bytes} bytes; ask for as many")));
    }
    claims::check_size(volume, record.bytes)?;
    if source.kind == Kind::Claim {
        temporary::check_space(volume)?;
    }
    Ok(Request { source: source.clone(), record, inodes, requester, namespace: None })
}

fn required(capabilities: &[VolumeCapability]) -> Result<&[VolumeCapability]> {
    match capabilities {
        [] => Err(Status::invalid_argument("the volume capabilities are missing")),
        some => Ok(some),
    }
}

fn check_supported(capabilities: &[VolumeCapability]) -> Result<()> {
    capabilities.iter().try_for_each(|capability| Access::parse(capability).map(drop))
}
