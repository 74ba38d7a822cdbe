//! The root directory of a live mount of the right volume.

use super::dir::Dir;
use super::id::{CLAIMS, EXPIRED, TOP, TRASH};
use crate::error::{Context, Result};
use crate::process::{outrider, report};
use crate::reports::Space;
use outrider_api::{ROOT, Volume};
use rustix::fs::{FlockOperation, flock, fstat};
use std::os::fd::OwnedFd;
use std::path::Path;
use tonic::Status;
use uuid::Uuid;

/// The attribute that marks the top directory as the driver's. Its value is the layout's version.
const LAYOUT: &str = "trusted.csi.layout";
const VERSION: u32 = 1;

/// The locks that hold among all nodes. `Claims` is taken last. None is held while the driver is
/// idle, since an open file would prevent the unmount.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lock {
    /// From reading a Kubernetes object until it is updated, so that one controller acts at a time.
    Controller,
    /// While the files of expired claims are removed, or claims are chosen to expire early.
    Removal,
    /// While temporary snapshots are created or deleted.
    Snapshots,
    /// For each change of `claims`, `trash`, `snapshots` and `building`.
    Claims,
}

impl Lock {
    fn file_name(self) -> &'static str {
        match self {
            Lock::Controller => "controller.lock",
            Lock::Removal => "removal.lock",
            Lock::Snapshots => "snapshots.lock",
            Lock::Claims => "claims.lock",
        }
    }
}

pub(crate) struct Mounted {
    root: Dir,
    is_closed: bool,
}

impl Mounted {
    /// Fails with UNAVAILABLE unless the volume with this UUID is mounted at the path.
    pub(crate) fn open(path: &Path, uuid: Uuid) -> Result<Mounted> {
        let unavailable = |why: &str| {
            Status::unavailable(format!("{path:?} has no live mount of volume {uuid}: {why}"))
        };
        let root = Dir::open(path).map_err(|error| unavailable(error.message()))?;
        // `ino_of` also shows that the descriptor is in the mount which has this identity.
        match Volume::open(path).and_then(|it| Ok((it.identity()?, it.ino_of(&root)?))) {
            Ok((found, ROOT)) if found.uuid == uuid.into_bytes() => {
                Ok(Mounted { root, is_closed: found.is_closed })
            }
            Ok(_) => Err(unavailable("another volume or a subdirectory is mounted there")),
            Err(error) => Err(unavailable(&error.to_string())),
        }
    }

    pub(crate) fn root(&self) -> &Dir {
        &self.root
    }

    /// Fails on a volume that a repair has closed: the driver could use it, but no pod.
    pub(crate) fn check_open(&self) -> Result<()> {
        match self.is_closed {
            true => Err(Status::unavailable("the volume is closed; see outrider status")),
            false => Ok(()),
        }
    }

    /// The size of the volume. statfs(2) would show what is left of a quota on its root.
    pub(crate) fn bytes(&self) -> Result<u64> {
        Ok(report::<Space>(outrider(&["df"])?.arg(self.root.path()))?.bytes)
    }

    /// The driver's directory, which is created if need be. The volume may be older than the
    /// driver, so a user's directory of that name is refused.
    pub(super) fn top(&self) -> Result<Dir> {
        let top = self.root.ensure(TOP)?;
        let mut version = top.attribute(LAYOUT)?;
        if version.is_none() {
            let stat = fstat(&top).cannot(format!("examine {:?}", top.path()))?;
            if stat.st_uid == 0 && stat.st_mode & 0o077 == 0 && top.names()?.is_empty() {
                top.set_attribute(LAYOUT, &VERSION)?;
            }
            // Another thread may have marked and filled it meanwhile.
            version = top.attribute(LAYOUT)?;
        }
        let why = match version {
            Some(VERSION) => return Ok(top),
            Some(_) => "belongs to a later version of the driver; upgrade this one",
            None => "was not created by the driver; rename it",
        };
        Err(Status::failed_precondition(format!("{:?} {why}", top.path())))
    }

    /// The calls that are not those of POSIX.
    pub(crate) fn calls(&self) -> Result<Volume> {
        // `ino_of` fails if the path now has another mount.
        let volume =
            Volume::open(self.root.path()).and_then(|it| it.ino_of(&self.root).map(|_| it));
        volume.cannot(format!("examine {:?}", self.root.path()))
    }

    /// Creates what the deletion of a claim needs, since the volume may be full by then.
    pub(super) fn prepare_deletion(&self) -> Result<()> {
        let top = self.top()?;
        [CLAIMS, TRASH, EXPIRED].into_iter().try_for_each(|name| top.ensure(name).map(drop))?;
        [Lock::Controller, Lock::Removal]
            .into_iter()
            .try_for_each(|it| self.lock_file(it).map(drop))
    }

    /// Waits for a lock, which is held until the descriptor is closed.
    pub(crate) fn lock(&self, lock: Lock) -> Result<OwnedFd> {
        let file = self.lock_file(lock)?;
        flock(&file, FlockOperation::LockExclusive).cannot(format!("lock {}", lock.file_name()))?;
        Ok(file)
    }

    pub(super) fn lock_file(&self, lock: Lock) -> Result<OwnedFd> {
        self.top()?.lock_file(lock.file_name())
    }
}
