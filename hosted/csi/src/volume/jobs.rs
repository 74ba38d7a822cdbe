//! Jobs, as they are stored. A job clones a tree, for a VolumeSnapshot or for a new claim.
//!
//! ```text
//! a claim as the source:     Waiting -> Walking -> Complete
//! a snapshot as the source:             Walking -> Complete      all but Complete -> Failed
//! ```
//!
//! A job is a directory below `building`. That later moves to `claims` or `snapshots`, and keeps
//! its attributes.
//!
//! # Invariants
//!
//! * A job exists once it has its [`Request`], which never changes.
//! * A job gets at most one [`Instant`], because its application goes on once that is reported.
//! * Only the holder of a job's [lock](Job::try_lock) completes it, or fails it after its instant.
//! * Jobs are recorded and trees are moved under [`Lock::Claims`]. So the source of a restore stays
//!   until that has ended, and a claim until each job that clones it has its instant.
//! * Neither a failure after the instant nor a deletion needs free space.

use super::claims::{self, RECORD, Record};
use super::dir::Dir;
use super::id::{BUILDING, DATA, EXPIRED, Kind, Name, TOP, Tree};
use super::mounted::{Lock, Mounted};
use crate::error::{Context, Result, had_space};
use crate::mutant::mutant;
use outrider_hosted::sys::log;
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};
use tonic::Status;

const REQUEST: &str = "trusted.csi.request";
const OUTCOME: &str = "trusted.csi.outcome";
/// Marks a job whose temporary snapshot is deleted because the volume is short of space.
const SHORTAGE: &str = "trusted.csi.shortage";
const LOCK_FILE: &str = "lock";

/// What a job is to do.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) source: Tree,
    /// That of the new claim, or of the claim whose snapshot this is.
    pub(crate) record: Record,
    /// The inodes of the source at the time of the request.
    pub(crate) inodes: u64,
    /// `None` for a call on the socket.
    pub(crate) requester: Option<Requester>,
    /// The namespace of the VolumeSnapshot, which may only share the claim. The jobs of version
    /// 0.5 lack it, and a sidecar may not tell it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
}

impl Request {
    /// The namespace to whose limits and lanes the job counts, if that is known.
    pub(crate) fn tenant(&self) -> Option<&str> {
        let owner = self.record.owner.as_ref().map(|(namespace, _)| namespace.as_str());
        mutant!(SnapshotsCountForOwner => return owner);
        self.namespace.as_deref().or(owner).filter(|namespace| !namespace.is_empty())
    }
}

/// The PersistentVolumeClaim or the VolumeSnapshotContent that waits for a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Requester {
    /// Its path in the API.
    pub(crate) path: String,
    pub(crate) uid: String,
}

/// The state of a claim that a job clones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Instant {
    /// The name of the temporary snapshot that has it, until it is cloned.
    pub(crate) snapshot: Option<String>,
    /// A time after that was created, since 1970.
    pub(crate) time: Duration,
    /// The claim's size in it.
    pub(crate) bytes: u64,
}

impl Instant {
    pub(crate) fn created_at(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.time
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Taken(Instant),
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It needs a temporary snapshot.
    Waiting,
    Walking,
    Complete,
    /// For good, and for this reason.
    Failed(String),
}

/// A job, as it was when it was read.
pub(crate) struct Job {
    pub(crate) target: Tree,
    pub(crate) request: Request,
    pub(crate) instant: Option<Instant>,
    pub(crate) stage: Stage,
    dir: Dir,
}

impl Job {
    /// The job that builds a tree, or has built it.
    pub(crate) fn find(volume: &Mounted, target: &Tree) -> Result<Option<Job>> {
        // In this order, a job that moves meanwhile is not missed.
        match Job::find_building(volume, target)? {
            None => Job::read(target, volume.root().find(target.path())?, true),
            found => Ok(found),
        }
    }

    pub(crate) fn find_building(volume: &Mounted, target: &Tree) -> Result<Option<Job>> {
        Job::read(target, volume.root().find(target.building_path())?, false)
    }

    fn read(target: &Tree, dir: Option<Dir>, is_in_place: bool) -> Result<Option<Job>> {
        let Some(dir) = dir else { return Ok(None) };
        let Some(request) = dir.attribute::<Request>(REQUEST)? else { return Ok(None) };
        let (instant, stage) = match dir.attribute(OUTCOME)? {
            Some(Outcome::Failed(why)) => (None, Stage::Failed(why)),
            Some(Outcome::Taken(instant)) => (Some(instant), Stage::Walking),
            None if request.source.kind == Kind::Claim => (None, Stage::Waiting),
            None => (None, Stage::Walking),
        };
        let is_complete = is_in_place || dir.attribute::<Record>(RECORD)?.is_some();
        let stage = if is_complete { Stage::Complete } else { stage };
        Ok(Some(Job { target: target.clone(), request, instant, stage, dir }))
    }

    /// Records a job, unless its target has one. `plan` runs under the lock, and can refuse it.
    pub(crate) fn record(
        volume: &Mounted,
        target: &Tree,
        plan: impl FnOnce() -> Result<Request>,
    ) -> Result<Job> {
        let _lock = volume.lock(Lock::Claims)?;
        if let Some(job) = Job::find(volume, target)? {
            return job.dir.sync().map(|()| job);
        }
        if volume.root().find(target.path())?.is_some() {
            return Err(Status::already_exists(format!("{target} exists without a source")));
        }
        let (request, top) = (plan()?, volume.top()?);
        volume.prepare_deletion()?;
        volume.lock_file(Lock::Snapshots)?;
        top.ensure(target.kind.dir_name())?;
        let parent = top.ensure(BUILDING)?.ensure(target.kind.dir_name())?;
        let dir = parent.ensure(target.name.as_str())?;
        dir.lock_file(LOCK_FILE)?;
        dir.set_attribute(REQUEST, &request)?;
        dir.sync()?;
        log::notice(&format!("building {target} from {}", request.source));
        Job::read(target, Some(dir), false)?.ok_or_else(|| cancelled(target))
    }

    pub(super) fn dir(&self) -> &Dir {
        &self.dir
    }

    /// The size of the tree's claim.
    pub(crate) fn bytes(&self) -> u64 {
        match (self.target.kind, &self.instant) {
            (Kind::Snapshot, Some(instant)) => instant.bytes,
            _ => self.request.record.bytes,
        }
    }

    /// The temporary snapshot that it still needs.
    pub(crate) fn snapshot(&self) -> Option<&str> {
        self.instant.as_ref().filter(|_| self.stage == Stage::Walking)?.snapshot.as_deref()
    }

    /// Fails if the job has failed.
    pub(crate) fn check(&self) -> Result<()> {
        let Stage::Failed(why) = &self.stage else { return Ok(()) };
        Err(Status::failed_precondition(format!("{why}; delete this request, and make a new one")))
    }

    /// Makes what was read of it durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.dir.sync()
    }

    /// Takes its lock until the descriptor is closed. `None` if another controller has that.
    pub(super) fn try_lock(&self) -> Result<Option<OwnedFd>> {
        self.dir.try_lock(LOCK_FILE)
    }

    /// Whether it is still below `building`.
    pub(super) fn is_building(&self, volume: &Mounted) -> Result<bool> {
        let found = volume.root().find(self.target.building_path())?;
        Ok(found.map(|it| it.ino()).transpose()? == Some(self.dir.ino()?))
    }

    /// Ends its wait with an instant or a failure, unless another controller has ended it.
    pub(super) fn end_wait(&self, result: std::result::Result<Instant, String>) -> Result<()> {
        let outcome = result.map_or_else(Outcome::Failed, Outcome::Taken);
        self.dir.add_attribute(OUTCOME, &outcome)?;
        self.dir.sync()
    }

    /// Records that its files are cloned, so that its temporary snapshot can go.
    pub(super) fn release_snapshot(&self) -> Result<()> {
        let Some(instant) = self.instant.clone() else { return Ok(()) };
        self.dir.set_attribute(OUTCOME, &Outcome::Taken(Instant { snapshot: None, ..instant }))?;
        self.dir.sync()
    }

    /// Records that its temporary snapshot is about to be deleted for space. This needs no lock,
    /// because it changes only the reason with which the job fails.
    pub(super) fn note_shortage(&self) -> Result<()> {
        self.dir.set_attribute(SHORTAGE, &true)
    }

    /// Whether that has been recorded by now.
    pub(super) fn has_met_shortage(&self) -> Result<bool> {
        Ok(self.dir.attribute(SHORTAGE)? == Some(true))
    }

    /// For a mutant.
    pub(super) fn wait_again(&self) -> Result<()> {
        self.dir.remove_attribute(OUTCOME)
    }

    pub(super) fn fail(&self, why: &str) -> Result<()> {
        log::warn(&format!("{} has failed: {why}", self.target));
        let write = |why: &str| self.dir.set_attribute(OUTCOME, &Outcome::Failed(why.to_owned()));
        if !had_space(write(why))? {
            // It is shorter than an instant, and so needs no space.
            write("it has failed on a full volume")?;
        }
        self.dir.sync()
    }

    /// Declares its files complete. A claim moves only when its caller next asks for it, so that
    /// none is left over from a request that was deleted.
    pub(super) fn complete(&self, volume: &Mounted) -> Result<()> {
        match self.target.kind {
            Kind::Snapshot => self.publish(volume),
            Kind::Claim => {
                self.request.record.settings.prepare(&self.dir)?;
                self.dir.set_attribute(RECORD, &self.request.record)?;
                self.dir.sync()
            }
        }
    }

    /// Moves a complete job to its target, unless it is there.
    pub(crate) fn publish(&self, volume: &Mounted) -> Result<()> {
        let _lock = volume.lock(Lock::Claims)?;
        let (kind, name) = (self.target.kind.dir_name(), self.target.name.as_str());
        let (top, ino) = (volume.top()?, self.dir.ino()?);
        let to = top.ensure(kind)?;
        if self.is_building(volume)? {
            top.ensure(BUILDING)?.ensure(kind)?.rename(name, &to, name)?;
            log::notice(&format!("created {} with {} bytes", self.target, self.bytes()));
        } else if to.find(name)?.map(|it| it.ino()).transpose()? != Some(ino) {
            return Err(cancelled(&self.target));
        }
        to.sync()
    }

    /// Deletes it, unless it has left `building`.
    pub(crate) fn cancel(&self, volume: &Mounted) -> Result<()> {
        let _lock = volume.lock(Lock::Claims)?;
        if self.is_building(volume)? {
            expire(volume, &self.target.building_path())?;
            log::notice(&format!("cancelled {}", self.target));
        }
        Ok(())
    }

    /// Deletes what an interrupted walk has left, and all files if the job has failed. Returns
    /// whether there were any.
    pub(crate) fn discard_leftovers(&self, volume: &Mounted) -> Result<bool> {
        let keeps_data = !matches!(self.stage, Stage::Failed(_));
        let mut names = self.dir.names()?;
        names.retain(|it| it != LOCK_FILE && !(keeps_data && it == DATA));
        for name in &names {
            move_to_expired(volume, &self.dir, &name.to_string_lossy())?;
        }
        Ok(!names.is_empty())
    }
}

pub(super) fn cancelled(target: &Tree) -> Status {
    Status::aborted(format!("{target} was deleted meanwhile"))
}

/// The trees of one kind in a directory below the driver's.
pub(super) fn trees(volume: &Mounted, below: &[&str], kind: Kind) -> Result<Vec<Tree>> {
    let path = [&[TOP], below, &[kind.dir_name()]].concat().join("/");
    let names = volume.root().find(path)?.map_or(Ok(Vec::new()), |dir| dir.names())?;
    let names = names.iter().filter_map(|name| Name::parse(name.to_str()?));
    Ok(names.map(|name| Tree { kind, name }).collect())
}

/// The targets of all directories below `building`.
pub(crate) fn targets(volume: &Mounted) -> Result<Vec<Tree>> {
    let [claims, snapshots] =
        [Kind::Claim, Kind::Snapshot].map(|it| trees(volume, &[BUILDING], it));
    Ok([claims?, snapshots?].concat())
}

/// Reads the jobs below `building`, one at a time.
pub(crate) fn building(volume: &Mounted) -> Result<impl Iterator<Item = Result<Job>>> {
    Ok(targets(volume)?.into_iter().filter_map(|it| Job::find_building(volume, &it).transpose()))
}

/// Fails while a job waits for its instant of this claim. The caller has [`Lock::Claims`].
pub(super) fn check_none_waits(volume: &Mounted, claim: &Tree) -> Result<()> {
    mutant!(DeletionIgnoresWaitingJobs => return Ok(()));
    for job in building(volume)? {
        let job = job?;
        if job.request.source == *claim && job.stage == Stage::Waiting {
            return Err(Status::failed_precondition(format!(
                "{claim} stays until its state is taken for {}; to delete it sooner, delete that \
                 request",
                job.target
            )));
        }
    }
    Ok(())
}

/// Deletes a target's directory below `building`, if it has one. With `keeps_job`, that must lack
/// its request, as after a kill.
pub(crate) fn remove(volume: &Mounted, target: &Tree, keeps_job: bool) -> Result<()> {
    let _lock = volume.lock(Lock::Claims)?;
    if keeps_job && Job::find_building(volume, target)?.is_some() {
        return Ok(());
    }
    expire(volume, &target.building_path()).map(drop)
}

/// Hands the directory at a path to the removal, and returns whether it existed.
pub(super) fn expire(volume: &Mounted, path: &str) -> Result<bool> {
    let (parent, name) = path.rsplit_once('/').expect("it is below the driver's directory");
    volume.root().find(parent)?.map_or(Ok(false), |dir| move_to_expired(volume, &dir, name))
}

fn move_to_expired(volume: &Mounted, parent: &Dir, name: &str) -> Result<bool> {
    let Some(dir) = parent.find(name)? else { return parent.sync().map(|()| false) };
    // No claim has such a name, and it is shorter than those that Kubernetes gives.
    let new_name = format!(".{:x}", dir.ino()?);
    parent.rename(name, &volume.top()?.ensure(EXPIRED)?, &new_name).map(|()| true)
}

/// The record and the number of inodes of a tree that can be cloned.
pub(crate) fn examine_source(volume: &Mounted, source: &Tree) -> Result<(Record, u64)> {
    if source.kind == Kind::Snapshot {
        let job = Job::find(volume, source)?.ok_or_else(|| source.not_found())?;
        job.check()?;
        if job.stage != Stage::Complete {
            return Err(Status::unavailable(format!("{source} is not ready yet")));
        }
        return Ok((Record { bytes: job.bytes(), ..job.request.record }, job.request.inodes));
    }
    let record = claims::record(volume, &source.name)?.ok_or_else(|| source.not_found())?;
    let data = volume.root().find(source.path() + "/" + DATA)?.ok_or_else(|| source.not_found())?;
    // These are the figures of its project.
    let figures = rustix::fs::fstatvfs(&data).cannot(format!("examine {source}"))?;
    Ok((record, figures.f_files.saturating_sub(figures.f_ffree)))
}
