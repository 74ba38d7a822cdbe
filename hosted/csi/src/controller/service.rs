//! The calls of the CSI Controller service. Each can be interrupted at any step, and repeated.

use super::parameters;
use crate::error::Result;
use crate::grpc::access::Access;
use crate::grpc::in_progress::InProgress;
use crate::messages::{
    Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, CreateVolumeRequest,
    CreateVolumeResponse, DeleteVolumeRequest, Empty, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability,
};
use crate::state::State;
use crate::volume::claims;
use crate::volume::id::{Name, Source};
use crate::volume::trash::Trash;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::{Code, Status};

/// The size of a claim that requires none.
const DEFAULT_BYTES: u64 = 1 << 30;

pub(super) struct Controller {
    state: State,
    calls: InProgress,
    has_deleted: AtomicBool,
}

impl Controller {
    pub(super) fn new(state: State) -> Controller {
        Controller { state, calls: InProgress::default(), has_deleted: AtomicBool::new(false) }
    }

    /// Whether a claim was deleted since the last call.
    pub(super) fn take_has_deleted(&self) -> bool {
        self.has_deleted.swap(false, Ordering::Relaxed)
    }

    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn create(&self, request: &CreateVolumeRequest) -> Result<CreateVolumeResponse> {
        let name = Name::encode(&request.name)?;
        check_supported(required(&request.volume_capabilities)?)?;
        if request.volume_content_source.is_some() || !request.mutable_parameters.is_empty() {
            let why = "the driver has no snapshots, clones or volume attributes classes";
            return Err(Status::invalid_argument(why));
        }
        let range = request.capacity_range.clone().unwrap_or_default();
        let (sizes, mut wanted) =
            (parameters::sizes(&range)?, parameters::record(&request.parameters)?);
        let _call = self.calls.begin(name.as_str())?;
        let volume = self.state.volume()?;
        wanted.bytes = match range.required_bytes {
            0 => DEFAULT_BYTES.min(*sizes.end()).min(volume.bytes()?),
            _ => *sizes.start(),
        };
        let record = claims::create(&volume, &name, wanted.clone())?;
        if !sizes.contains(&record.bytes) || record.settings != wanted.settings {
            let why = format!("{} exists with another size or other parameters", name.as_str());
            return Err(Status::already_exists(why));
        }
        let (capacity_bytes, volume_id) =
            (record.bytes.cast_signed(), name.volume_id(self.state.uuid()));
        Ok(CreateVolumeResponse { volume: Some(Volume { capacity_bytes, volume_id }) })
    }

    pub(super) fn delete(&self, request: &DeleteVolumeRequest) -> Result<Empty> {
        let name = match self.claim(&request.volume_id) {
            Err(error) if error.code() == Code::NotFound => return Ok(Empty {}),
            name => name?,
        };
        let _call = self.calls.begin(name.as_str())?;
        Trash::open(&self.state.volume()?)?.add(&name)?;
        self.has_deleted.store(true, Ordering::Relaxed);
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

fn required(capabilities: &[VolumeCapability]) -> Result<&[VolumeCapability]> {
    match capabilities {
        [] => Err(Status::invalid_argument("the volume capabilities are missing")),
        some => Ok(some),
    }
}

fn check_supported(capabilities: &[VolumeCapability]) -> Result<()> {
    capabilities.iter().try_for_each(|capability| Access::parse(capability).map(drop))
}
