//! The walk of a job, which clones its source into its directory.
//!
//! # Invariants
//!
//! * The directory gets its `data` only when that is whole, so a later walk goes on from there.
//! * A job is completed only if its temporary snapshot still exists afterwards, and a claim only
//!   with its limits.
//! * The commands run in the job's own directory. So one that outlasts a cancelled job changes no
//!   later job of the same name.

use super::claims;
use super::id::{DATA, Kind, Tree};
use super::jobs::{Job, Stage, cancelled};
use super::mounted::Mounted;
use super::temporary;
use crate::error::Result;
use crate::mutant::mutant;
use crate::process::{background, supervise_quietly};
use outrider_api::escape::plain;
use outrider_api::owner::path_of;
use outrider_hosted::sys::log;
use std::process::Command;
use std::time::Duration;
use tonic::Status;

/// The reasons of `outrider clone` that a repetition would give again, and what they mean.
const LASTING: [(&str, &str); 3] = [
    ("the tree is too deep", "its directories are nested more than 400 deep"),
    ("Argument list too long", "a file has more than 64 KiB of names of extended attributes"),
    ("the source has offline data", "a file has offline data"),
];

/// Why a job can no longer be completed, if it cannot. `snapshots` are those that exist.
pub(crate) fn obstacle(job: &Job, snapshots: &[String], deadline: Duration) -> Option<String> {
    let instant = job.instant.as_ref()?;
    if !snapshots.contains(&instant.snapshot) {
        return Some(format!("its temporary snapshot {} was deleted", instant.snapshot));
    }
    let (is_late, limit) = (is_late(job, deadline), humantime::format_duration(deadline));
    is_late.then(|| format!("it was not finished within snapshots.deadline, which is {limit}"))
}

fn is_late(job: &Job, deadline: Duration) -> bool {
    let age = job.instant.as_ref().and_then(|it| it.created_at().elapsed().ok());
    age.is_some_and(|age| age > deadline)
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
    let check = || match (is_late(&job, deadline), job.is_building(volume)?) {
        (true, _) => Err(Status::deadline_exceeded("the walk has timed out")),
        (_, false) => Err(cancelled(target)),
        _ => check(),
    };
    let find_obstacle = || temporary::names(volume).map(|it| obstacle(&job, &it, deadline));
    let result = match find_obstacle()? {
        Some(why) => Err(Status::unavailable(why)),
        None => build(volume, &job, &check),
    };
    if !job.is_building(volume)? {
        return Ok(());
    }
    match (find_obstacle()?, result) {
        (Some(why), _) => {
            mutant!(SnapshotTakenAgain => return job.wait_again());
            job.fail(&why)
        }
        (None, Ok(())) => job.complete(volume),
        (None, Err(error)) => match lasting_cause(error.message()) {
            Some(cause) => {
                log::warn(&format!("{target}: {}", plain(error.message())));
                job.fail(&format!("the files cannot be cloned, because {cause}"))
            }
            None => Err(error),
        },
    }
}

fn lasting_cause(message: &str) -> Option<&'static str> {
    LASTING.iter().find(|(reason, _)| message.contains(reason)).map(|(_, cause)| *cause)
}

fn build(volume: &Mounted, job: &Job, check: &dyn Fn() -> Result<()>) -> Result<()> {
    let run = |command: &mut Command| {
        supervise_quietly(command.arg(DATA).current_dir(path_of(job.dir())), check)
    };
    if job.dir().find(DATA)?.is_none() {
        let source = match &job.instant {
            Some(instant) => temporary::path(&instant.snapshot, &job.request.source),
            None => job.request.source.path(),
        };
        run(background(&["clone", "-r"]).arg(volume.root().path().join(source).join(DATA)))?;
    }
    if job.target.kind == Kind::Claim {
        run(background(&[]).args(claims::limit_arguments(&job.request.record)))?;
    }
    job.discard_leftovers(volume)?;
    job.sync()
}
