//! The walk of a job, which clones its source into its directory.
//!
//! # Invariants
//!
//! * The directory gets its `data` only when that is whole, so a later walk goes on from there.
//! * The files count as cloned only if their temporary snapshot still exists afterwards. A claim is
//!   complete only with its limits.
//! * The commands run in the job's own directory. So one that outlasts a cancelled job changes no
//!   later job of the same name.

use super::claims;
use super::id::{DATA, Kind, Tree};
use super::jobs::{Job, Stage, cancelled};
use super::mounted::Mounted;
use super::temporary;
use crate::error::{Context, Result};
use crate::mutant::mutant;
use crate::process::{background, supervise_quietly};
use outrider_api::owner::path_of;
use outrider_hosted::sys::log;
use outrider_util::escape::plain;
use std::process::Command;
use std::time::Duration;
use tonic::Status;

/// The space that the clone of a file takes.
const INODE_BYTES: u64 = 1 << 10;
/// The reasons of `outrider clone` that a repetition would give again, and what they mean.
const LASTING: [(&str, &str); 3] = [
    ("the tree is too deep", "its directories are nested more than 400 deep"),
    ("Argument list too long", "a file has more than 64 KiB of names of extended attributes"),
    ("the source has offline data", "a file has offline data"),
];
/// Those that last only for a job with a temporary snapshot, which would hold ever more space.
const SHORTAGES: [(&str, &str); 2] = [
    ("the volume is full", "the volume is full"),
    ("a clone counts in full", "they exceed a quota of the volume or of their owner"),
];
/// The reason of a job whose temporary snapshot the driver has deleted.
const NEARLY_FULL: &str = "it was stopped on a nearly full volume, where it would have taken the \
                           space that claims need for their writes";

/// Why a job can no longer be completed, if it cannot. `snapshots` are those that exist.
pub(crate) fn obstacle(job: &Job, snapshots: &[String], deadline: Duration) -> Option<String> {
    let snapshot = job.snapshot()?;
    if !snapshots.iter().any(|it| it == snapshot) {
        return Some(format!("its temporary snapshot {snapshot} was deleted"));
    }
    let (is_late, limit) = (is_late(job, deadline), humantime::format_duration(deadline));
    is_late.then(|| format!("it was not finished within snapshots.deadline, which is {limit}"))
}

fn is_late(job: &Job, deadline: Duration) -> bool {
    let instant = job.snapshot().and(job.instant.as_ref());
    instant.and_then(|it| it.created_at().elapsed().ok()).is_some_and(|age| age > deadline)
}

/// Completes a job or fails it for good. After an error, the walk can be repeated. It ends early
/// with an error of `check`.
pub(crate) fn run(
    volume: &Mounted,
    target: &Tree,
    deadline: Duration,
    check: impl Fn() -> Result<()>,
) -> Result<()> {
    let Some(unlocked) = Job::find_building(volume, target)? else { return Ok(()) };
    let busy = || Status::aborted(format!("another controller builds {target}"));
    let _lock = unlocked.try_lock()?.ok_or_else(busy)?;
    let job = Job::find_building(volume, target)?.filter(|it| it.stage == Stage::Walking);
    let (Some(job), true) = (job, unlocked.is_building(volume)?) else { return Ok(()) };
    volume.check_open()?;
    let check = || if job.is_building(volume)? { check() } else { Err(cancelled(target)) };
    if let Some(why) = clone_files(volume, &job, deadline, &check)? {
        mutant!(SnapshotTakenAgain => return job.wait_again());
        return job.fail(if job.has_met_shortage()? { NEARLY_FULL } else { &why });
    }
    job.discard_leftovers(volume)?;
    if target.kind == Kind::Claim {
        job.release_snapshot()?;
        run_on_data(
            &job,
            background(&[]).args(claims::limit_arguments(&job.request.record)),
            &check,
        )?;
    }
    job.sync().and_then(|()| job.complete(volume))
}

/// Gives a job its `data`, or returns why that has failed for good.
fn clone_files(
    volume: &Mounted,
    job: &Job,
    deadline: Duration,
    check: &dyn Fn() -> Result<()>,
) -> Result<Option<String>> {
    let find_obstacle = || temporary::names(volume).map(|it| obstacle(job, &it, deadline));
    if let found @ Some(_) = find_obstacle()? {
        return Ok(found);
    }
    if job.dir().find(DATA)?.is_some() {
        return Ok(None);
    }
    let source = match (job.snapshot(), job.request.source.kind) {
        (Some(snapshot), _) => temporary::path(snapshot, &job.request.source),
        (None, Kind::Snapshot) => check_space(volume, job).map(|()| job.request.source.path())?,
        (None, Kind::Claim) => return Ok(Some("its files were deleted".to_owned())),
    };
    let timed = || match is_late(job, deadline) {
        true => Err(Status::deadline_exceeded("the walk has timed out")),
        false => check(),
    };
    let source = volume.root().path().join(source).join(DATA);
    let result = run_on_data(job, background(&["clone", "-r"]).arg(source), &timed);
    check()?;
    let found = find_obstacle()?;
    let Err(error) = result else { return Ok(found) };
    let shortages = SHORTAGES.iter().filter(|_| job.snapshot().is_some());
    let cause = LASTING.iter().chain(shortages).find(|(it, _)| error.message().contains(it));
    let cause = cause.map(|(_, cause)| format!("the files cannot be cloned, because {cause}"));
    let why = found.or(cause).ok_or_else(|| error.clone())?;
    log::warn(&format!("{}: {}", job.target, plain(error.message())));
    Ok(Some(why))
}

/// A restore is repeated without a limit, so it must not fill the volume in each attempt.
fn check_space(volume: &Mounted, job: &Job) -> Result<()> {
    let space = volume.calls()?.space().cannot("read the free space")?;
    let needed = job.request.inodes.saturating_mul(INODE_BYTES).saturating_add(space.bytes / 100);
    if space.bytes_free >= needed {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "the restore needs {} MiB of free space; delete files or snapshots, or enlarge the volume",
        needed.div_ceil(1 << 20)
    )))
}

fn run_on_data(job: &Job, command: &mut Command, check: &dyn Fn() -> Result<()>) -> Result<()> {
    supervise_quietly(command.arg(DATA).current_dir(path_of(job.dir())), check)
}
