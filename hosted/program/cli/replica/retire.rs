//! `outrider replica retire`.

use super::serve::parse_name;
use crate::admin::connection::Target;
use crate::admin::incidents;
use crate::admin::snapshots::for_replica;
use crate::failure::Failure;
use crate::output;
use crate::volume::metadata::reader::Volume;
use clap::Args;
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_util::plural::plural;
use std::path::PathBuf;

/// Give up a replica: delete its snapshots on the source, and forget it there.
///
/// Run it on the source, after you have disabled the replica's timer. The replica keeps its state,
/// but can no longer be updated. outrider snapshot delete --force of its last snapshot does the
/// same.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// A path in a mount of the source, or its block device or image file.
    pub(super) path: PathBuf,
    /// The replica's name, as outrider status lists it.
    #[arg(value_parser = parse_name)]
    name: String,
}

pub(super) fn run(Options { path, name }: &Options) -> Result<(), Failure> {
    let volume = Volume::open(&Target::find(path)?.device)?;
    let health = incidents::read(&volume)?;
    let is_remembered = health.replicas().any(|(known, _)| known == name);

    let deleted = for_replica::delete_all(path, name)?;
    if deleted == 0 && !is_remembered {
        return Err(Failure::new(format!(
            "the volume has no replica {name:?}; outrider status lists its replicas"
        )));
    }

    incidents::forget_replica(&volume.device, &volume.super_block, name)?;
    let is_its_error = |incident: &&Incident| {
        incident.kind() == Some(IncidentKind::ReplicaError) && incident.host() == name.as_bytes()
    };
    let errors = Vec::from_iter(health.incidents.iter().filter(is_its_error).copied());
    incidents::accept(&volume, &errors)?;

    let snapshots = plural(deleted as u64, "snapshot");
    output::put(format!("retired the replica {name:?}, and deleted {snapshots}\n").as_bytes())
}
