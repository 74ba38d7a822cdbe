//! The temporary snapshots of the volume, from which jobs clone claims.
//!
//! # Invariants
//!
//! * A job gets only a snapshot whose creation began after its request was read. So it has all that
//!   was written before that request.
//! * The time of an [`Instant`] is read after the creation, so nothing in it was written later.
//! * Snapshots are created, given to jobs and collected under [`Lock::Snapshots`]. One that no job
//!   needs then, no job will ever need.

use super::claims::{RECORD, Record};
use super::id::Tree;
use super::jobs::{self, Instant, Job, Stage};
use super::mounted::{Lock, Mounted};
use crate::error::{Context, Result};
use crate::mutant::mutant;
use crate::process::{output, outrider};
use outrider_api::Space;
use outrider_core::format::snapshots::{DIRECTORY_NAME, SnapshotName, TEMPORARY_PREFIX};
use outrider_hosted::sys::log;
use std::time::{Duration, SystemTime};
use tonic::Status;

/// With less of the volume free, none is created, and those that hold space are deleted.
const FREE_MIN_PERCENT: u64 = 5;
/// The time by which a hold outlasts the deadline of its jobs.
const HOLD_MARGIN: Duration = Duration::from_hours(1);

/// Whether the volume has the feature `snapshots`.
pub(crate) fn has_feature(volume: &Mounted) -> Result<bool> {
    Ok(volume.calls()?.bytes_held().cannot("read the volume's features")?.is_some())
}

/// Gives it that feature, unless it has it.
pub(crate) fn enable(volume: &Mounted) -> Result<()> {
    if !has_feature(volume)? {
        log::notice(&output(outrider(&["enable", "snapshots"])?.arg(volume.root().path()))?);
    }
    Ok(())
}

/// The free space below which the volume is too full for one.
pub(super) fn bytes_free_min(space: Space) -> u64 {
    space.bytes / 100 * FREE_MIN_PERCENT
}

/// Fails if the volume is too full for one.
pub(crate) fn check_space(volume: &Mounted) -> Result<()> {
    let space = volume.calls()?.space().cannot("read the free space")?;
    if space.bytes_free >= bytes_free_min(space) {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "less than {FREE_MIN_PERCENT} % of the volume is free; delete files or snapshots, or \
         enlarge it"
    )))
}

/// The names of those that exist.
pub(crate) fn names(volume: &Mounted) -> Result<Vec<String>> {
    if !has_feature(volume)? {
        return Ok(Vec::new());
    }
    let all = volume.root().find(DIRECTORY_NAME)?.map_or(Ok(Vec::new()), |dir| dir.names())?;
    let own = all.iter().filter_map(|it| SnapshotName::new(it.to_str()?));
    Ok(own.filter(SnapshotName::is_temporary).map(|it| it.as_str().to_owned()).collect())
}

/// The path of a claim's directory in one.
pub(super) fn path(snapshot: &str, claim: &Tree) -> String {
    format!("{DIRECTORY_NAME}/{snapshot}/{}", claim.path())
}

/// Creates one for those of the targets whose jobs are waiting. The volume's writers pause for at
/// most `pause` in each attempt.
pub(crate) fn take(
    volume: &Mounted,
    targets: &[Tree],
    pause: Duration,
    deadline: Duration,
) -> Result<()> {
    let _lock = volume.lock(Lock::Snapshots)?;
    let mut waiting = Vec::new();
    for target in targets {
        waiting.extend(Job::find_building(volume, target)?.filter(|it| it.stage == Stage::Waiting));
    }
    if waiting.is_empty() {
        return Ok(());
    }
    volume.check_open()?;
    check_space(volume)?;
    let snapshot = create(volume, pause)?;
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    if !names(volume)?.contains(&snapshot) {
        // It would never be collected.
        delete(volume, &snapshot)?;
        let why = "the mount hides private snapshots; take snapdir out of mount.options";
        return Err(Status::failed_precondition(why));
    }
    hold(volume, &snapshot, deadline.saturating_add(HOLD_MARGIN));
    let give = |job: &Job| {
        let source = &job.request.source;
        let claim = volume.root().find(path(&snapshot, source))?;
        match claim.map_or(Ok(None), |it| it.attribute::<Record>(RECORD))? {
            Some(Record { bytes, .. }) => {
                job.end_wait(Ok(Instant { snapshot: Some(snapshot.clone()), time, bytes }))
            }
            None if names(volume)?.contains(&snapshot) => {
                job.end_wait(Err(format!("{source} was deleted first")))
            }
            None => Err(Status::unavailable(format!("the snapshot {snapshot} was deleted"))),
        }
    };
    waiting.iter().map(give).fold(Ok(()), Result::and)
}

fn create(volume: &Mounted, pause: Duration) -> Result<String> {
    mutant!(EarlierSnapshotShared if !names(volume)?.is_empty() => {
        return Ok(names(volume)?.remove(0))
    });
    let mut id = [0; 16];
    rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty())
        .cannot("choose a name")?;
    let name = format!("{TEMPORARY_PREFIX}{:032x}", u128::from_le_bytes(id));
    let mut create = outrider(&["snapshot", "create", "--private"])?;
    create.arg(format!("--timeout={}", pause.as_secs()));
    output(create.arg(volume.root().path()).arg(&name))?;
    log::notice(&format!("created the temporary snapshot {name}"));
    Ok(name)
}

/// A hold only guards against an operator's deletion, so the jobs can do without one.
fn hold(volume: &Mounted, name: &str, time: Duration) {
    let hold =
        outrider(&["snapshot", "hold", "--temporary", &format!("--for={}s", time.as_secs())]);
    if let Err(error) = hold.and_then(|mut it| output(it.arg(volume.root().path()).arg(name))) {
        log::warn(&format!("the temporary snapshot {name} has no hold: {}", error.message()));
    }
}

/// Deletes those that no job needs.
pub(crate) fn collect(volume: &Mounted) -> Result<()> {
    let unused = || {
        let mut names = names(volume)?;
        for job in jobs::building(volume)? {
            let job = job?;
            names.retain(|name| job.snapshot() != Some(name));
        }
        Ok::<_, Status>(names)
    };
    if unused()?.is_empty() {
        return Ok(());
    }
    let _lock = volume.lock(Lock::Snapshots)?;
    let names = unused()?;
    // The end of a job must not be lost after its snapshot is gone.
    volume.root().sync()?;
    names.iter().map(|name| delete(volume, name)).fold(Ok(()), Result::and)
}

/// Ends the driver's own hold. The deletion then fails while an operator has the snapshot mounted.
fn delete(volume: &Mounted, name: &str) -> Result<()> {
    for action in ["release", "delete"] {
        output(outrider(&["snapshot", action])?.arg(volume.root().path()).arg(name))?;
    }
    log::notice(&format!("deleted the temporary snapshot {name}"));
    Ok(())
}
