//! The trees of VolumeSnapshots, finished or not.
//!
//! # Invariants
//!
//! * A finished tree is deleted only on request. A backup program may keep nothing but its handle.
//! * No tree is deleted while a job restores it.

use super::id::{BUILDING, Kind, Tree};
use super::jobs::{self, Job, Request, Stage};
use super::mounted::{Lock, Mounted};
use crate::error::Result;
use crate::mutant::mutant;
use outrider_hosted::sys::log;
use std::collections::BTreeSet;
use tonic::Status;

/// Reads the job of each, one at a time and in the order of their names.
pub(crate) fn list(volume: &Mounted) -> Result<impl Iterator<Item = Result<Job>>> {
    let mut all = BTreeSet::from_iter(jobs::trees(volume, &[BUILDING], Kind::Snapshot)?);
    all.extend(jobs::trees(volume, &[], Kind::Snapshot)?);
    Ok(all.into_iter().filter_map(|it| Job::find(volume, &it).transpose()))
}

/// Fails if the tenant of a request has this many of its claim already. Where a tenant is not
/// known, it may be any.
pub(crate) fn check_count(volume: &Mounted, request: &Request, most: usize) -> Result<()> {
    let mut count = 0;
    for job in list(volume)? {
        let earlier = job?.request;
        let tenants = earlier.tenant().zip(request.tenant());
        let is_same_tenant = tenants.is_none_or(|(one, other)| one == other);
        count += usize::from(earlier.source == request.source && is_same_tenant);
    }

    if count < most {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "a namespace can have {most} snapshots of a claim; delete some, or raise snapshots.perClaim"
    )))
}

/// Deletes a tree or cancels its job, if it exists.
pub(crate) fn delete(volume: &Mounted, tree: &Tree) -> Result<()> {
    let _lock = volume.lock(Lock::Claims)?;
    for job in jobs::building(volume)? {
        mutant!(DeletionIgnoresRestores => break);
        let job = job?;
        if job.request.source == *tree && job.stage == Stage::Walking {
            let why = format!(
                "{tree} stays until {} is restored from it; to delete it sooner, delete that claim",
                job.target
            );
            return Err(Status::failed_precondition(why));
        }
    }
    if jobs::expire(volume, &tree.building_path())? | jobs::expire(volume, &tree.path())? {
        log::notice(&format!("deleted {tree}"));
    }
    Ok(())
}
