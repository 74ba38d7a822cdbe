//! The usage and the health of a target.
//!
//! # Invariants
//!
//! * A call ends within [`TIMEOUT`], and at most one thread waits for each target.

use super::targets::{current_devices, mount_at, target_path};
use crate::error::{Context, Result};
use crate::grpc::in_progress::InProgress;
use crate::messages::{NodeGetVolumeStatsResponse, TargetRequest, VolumeCondition, VolumeUsage};
use crate::state::State;
use crate::volume::claims;
use crate::volume::id::Source;
use outrider_hosted::sys::mountinfo::MountEntry;
use outrider_hosted::sys::timed_call::with_timeout;
use std::path::Path;
use std::time::Duration;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES: i32 = 1;
const INODES: i32 = 2;

pub(super) struct Statistics {
    state: State,
    readers: InProgress,
}

impl Statistics {
    pub(super) fn new(state: State) -> Statistics {
        Statistics { state, readers: InProgress::default() }
    }

    pub(super) fn read(&self, request: &TargetRequest) -> Result<NodeGetVolumeStatsResponse> {
        if request.volume_id.is_empty() || request.path.is_empty() {
            return Err(Status::invalid_argument("the volume id or the path is missing"));
        }
        let path = target_path(&self.state, &request.path).map_err(|error| match error.code() {
            Code::InvalidArgument => Status::not_found(error.message()),
            _ => error,
        })?;
        let source = Source::parse(&request.volume_id, self.state.uuid())?;
        let target = mount_at(&path)?.filter(MountEntry::is_outrider);
        let target = target.ok_or_else(|| Status::not_found(format!("{path:?} is no target")))?;
        let (usage, abnormal, message) = match self.usage_in_time(source, target) {
            Ok(usage) => (usage, false, "healthy".to_owned()),
            // Kubelet drops a reply without any usage, and its condition too.
            Err(error) => (vec![usage(BYTES, 0, 0, 0)], true, error.message().to_owned()),
        };
        let volume_condition = Some(VolumeCondition { abnormal, message });
        Ok(NodeGetVolumeStatsResponse { usage, volume_condition })
    }

    fn usage_in_time(&self, source: Source, target: MountEntry) -> Result<Vec<VolumeUsage>> {
        let blocked = || Status::unavailable("the volume does not respond; see outrider status");
        let reader = self.readers.begin(&target.path.to_string_lossy()).map_err(|_| blocked())?;
        let state = self.state.clone();
        let read = move || {
            let _reader = reader;
            usage_of(&state, &source, &target)
        };
        with_timeout(TIMEOUT, read).map_err(|_| blocked())?
    }
}

fn usage_of(state: &State, source: &Source, target: &MountEntry) -> Result<Vec<VolumeUsage>> {
    if !current_devices(state)?.contains(&target.device) {
        return Err(Status::unavailable(
            "the mount of this target has ended; if that lasts, delete the pod",
        ));
    }
    let volume = state.volume()?;
    volume.check_open()?;
    let data = claims::open(&volume, source)?;
    if target.root != Path::new("/").join(source.path()) {
        return Err(Status::not_found(format!("the target now has {:?}", target.root)));
    }
    let it = rustix::fs::fstatvfs(data).cannot("read the usage")?;
    let bytes = |blocks: u64| blocks.saturating_mul(it.f_frsize);
    Ok(vec![
        usage(BYTES, bytes(it.f_blocks), bytes(it.f_bfree), bytes(it.f_bavail)),
        usage(INODES, it.f_files, it.f_ffree, it.f_ffree),
    ])
}

fn usage(unit: i32, total: u64, free: u64, available: u64) -> VolumeUsage {
    let signed = |count| i64::try_from(count).unwrap_or(i64::MAX);
    let used = signed(total.saturating_sub(free));
    VolumeUsage { available: signed(available), total: signed(total), used, unit }
}
