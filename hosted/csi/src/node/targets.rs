//! Targets: the bind mounts through which pods see their claims.
//!
//! # Invariants
//!
//! * The mount table is the only record of the targets.
//! * Unpublishing sends no request to the mount, so it works while that is dead or has no server.
//!   It removes no file. [`Written`] releases a ReadWriteOnce claim afterwards.
//! * Kubelet repeats each publish. For a current target, that too sends no request to the mount.
//! * A dead target is covered, not detached: a container that started in between would write to
//!   the node's own disk. So is a read-only one whose volume has become writable.

use super::bind::bind;
use super::read_only;
use super::written::Written;
use crate::error::{Context, Result, unless};
use crate::grpc::access::Access;
use crate::grpc::in_progress::InProgress;
use crate::messages::{Empty, NodePublishVolumeRequest, TargetRequest};
use crate::state::{State, stopping};
use crate::volume::claims;
use crate::volume::dir::Dir;
use crate::volume::id::{Name, Source, TOP};
use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::{MountEntry, mounts, resolve};
use rustix::fs::{Mode, OFlags, ResolveFlags, mkdir, openat2, rmdir};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};
use tonic::{Code, Status};

pub(super) struct Targets {
    state: State,
    calls: InProgress,
    /// Held from reading the mount table until the new target is in it.
    attaching: Mutex<()>,
    written: Arc<Written>,
}

impl Targets {
    pub(super) fn new(state: State, written: Arc<Written>) -> Targets {
        Targets { state, written, calls: InProgress::default(), attaching: Mutex::new(()) }
    }

    pub(super) fn publish(&self, request: &NodePublishVolumeRequest) -> Result<Empty> {
        let target = target_path(&self.state, &request.target_path)?;
        let missing = || Status::invalid_argument("the volume capability is missing");
        let mut access = Access::parse(request.volume_capability.as_ref().ok_or_else(missing)?)?;
        // With `readonly`, kubelet also tells the container runtime.
        let needs_superblock = access.is_read_only && !request.readonly;
        access.is_read_only |= request.readonly;
        let _call = self.calls.begin(&target.to_string_lossy())?;
        let published = Source::parse(&request.volume_id, self.state.uuid()).and_then(|source| {
            match self.is_published(&source, &target, access) {
                Ok(true) => Ok(()),
                Ok(false) | Err(_) => self.create(&source, &target, access, needs_superblock),
            }
        });
        if let Err(error) = published {
            // After a final error, kubelet may delete its record of a target that is in use.
            let is_final = error.code() == Code::AlreadyExists || mount_at(&target)?.is_none();
            return Err(if is_final { error } else { Status::unavailable(error.message()) });
        }
        Ok(Empty {})
    }

    fn create(
        &self,
        source: &Source,
        target: &Path,
        access: Access,
        needs_superblock: bool,
    ) -> Result<()> {
        let _lock = self.state.lock_publishing()?;
        let volume = self.state.volume()?;
        volume.check_open()?;
        let mut data = claims::open(&volume, source)?;
        if self.is_published(source, target, access)? {
            return Ok(());
        }
        if let (Source::Claim(name), false) = (source, access.is_read_only) {
            claims::restore_limits(&volume, std::slice::from_ref(name))?;
            if let Some(group) = access.group {
                claims::assign_group(&volume, &data, group)?;
            }
        }
        if needs_superblock {
            data = claims::open(&read_only::open(&self.state)?, source)?;
        }
        let attach = || self.attach(source, &data, target, access);
        match source {
            Source::Claim(name) if access.is_single_node && !access.is_read_only => {
                self.written.acquire(&volume, name, attach)
            }
            Source::Claim(_) | Source::Static(_) => attach(),
        }
    }

    /// Fails if the request conflicts with a target that exists.
    fn is_published(&self, source: &Source, target: &Path, access: Access) -> Result<bool> {
        let (own, root) =
            (self.state.mount()?.ok_or_else(stopping)?, Path::new("/").join(source.path()));
        let devices = current_devices(&self.state)?;
        let is_of_source = |it: &MountEntry| devices.contains(&it.device) && it.root == root;
        // The directory of a static volume may be renamed under a running pod, which keeps it.
        let is_renamed = |it: &MountEntry| {
            matches!(source, Source::Static(_))
                && devices.contains(&it.device)
                && !it.root.starts_with(Path::new("/").join(TOP))
        };
        let has = |it: &MountEntry, flag| it.flags.split(',').any(|other| other == flag);
        let has_flags = |it: &MountEntry| {
            let wanted = [("ro", access.is_read_only), ("noexec", access.is_noexec)];
            wanted.iter().all(|&(flag, is_set)| has(it, flag) == (is_set || has(&own, flag)))
        };
        let table = table()?;
        match table.iter().rfind(|it| it.path == target) {
            Some(it) if (is_of_source(it) || is_renamed(it)) && has_flags(it) => Ok(true),
            // The controller has sorted the volume's access modes.
            Some(it) if is_of_source(it) && has(it, "ro") && !access.is_read_only => Ok(false),
            // A target of an earlier mount of this node is dead, and is covered.
            Some(it) if !it.is_outrider() || devices.contains(&it.device) => {
                Err(Status::already_exists(format!("{target:?} has {:?} ({})", it.root, it.flags)))
            }
            _ if access.is_exclusive && table.iter().any(is_of_source) => {
                Err(Status::failed_precondition(format!("another pod on this node uses {root:?}")))
            }
            _ => Ok(false),
        }
    }

    fn attach(&self, source: &Source, data: &Dir, target: &Path, access: Access) -> Result<()> {
        let _attaching = self.attaching.lock().expect("a panic ends the process");
        if self.is_published(source, target, access)? {
            return Ok(());
        }
        if let Some(dead) = mount_at(target)? {
            // These come first, so that a repeated call completes them.
            cover_subpaths(&dead, data, access)?;
        }
        unless(Errno::EXIST, mkdir(target, Mode::empty())).cannot(format!("create {target:?}"))?;
        bind(data, target, access).cannot(format!("mount {:?} at {target:?}", data.path()))
    }

    pub(super) fn unpublish(&self, request: &TargetRequest) -> Result<Empty> {
        if request.volume_id.is_empty() {
            return Err(Status::invalid_argument("the volume id is missing"));
        }
        let target = target_path(&self.state, &request.path)?;
        let _call = self.calls.begin(&target.to_string_lossy())?;
        detach(&target)?;
        unless(Errno::NOENT, rmdir(&target)).cannot(format!("remove {target:?}"))?;
        if let Some(name) = Name::of_id(&request.volume_id, self.state.uuid()) {
            self.written.await_release(&name)?;
        }
        Ok(Empty {})
    }
}

/// Covers the bind mounts that kubelet has made of a dead target for `subPath`. It would fail on
/// them at each start of their containers.
fn cover_subpaths(dead: &MountEntry, data: &Dir, access: Access) -> Result<()> {
    // A target is POD/volumes/PLUGIN/VOLUME/mount.
    let volume = dead.path.parent().and_then(Path::file_name);
    let Some((pod, volume)) = dead.path.ancestors().nth(4).zip(volume) else { return Ok(()) };
    let subpaths = pod.join("volume-subpaths").join(volume);
    for mount in table()?.iter().filter(|it| it.path.starts_with(&subpaths)) {
        let is_exposed = mount_at(&mount.path)?.is_some_and(|top| top.device == dead.device);
        let (Ok(below), true) = (mount.root.strip_prefix(&dead.root), is_exposed) else { continue };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let source = openat2(data, Path::new(".").join(below), flags, Mode::empty(), resolve);
        let covered = source.map_err(Into::into).and_then(|it| bind(it, &mount.path, access));
        match covered.as_ref().map_err(Errno::from_io_error) {
            // Another node has removed or replaced it. The pod's other containers must not wait.
            Err(Some(error @ (Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::INVAL))) => {
                log::warn(&format!("cannot repair {:?}: {error}; delete its pod", mount.path));
            }
            _ => covered.cannot(format!("repair {:?}", mount.path))?,
        }
    }
    Ok(())
}

fn table() -> Result<Vec<MountEntry>> {
    mounts().cannot("read the mount table")
}

/// The device numbers of the node's mounts.
pub(super) fn current_devices(state: &State) -> Result<Vec<String>> {
    let both = [state.mount()?, state.read_only().mount()?];
    Ok(both.into_iter().flatten().map(|it| it.device).collect())
}

/// What is mounted at a target.
pub(super) fn mount_at(target: &Path) -> Result<Option<MountEntry>> {
    Ok(table()?.into_iter().rfind(|it| it.path == target))
}

fn detach(target: &Path) -> Result<()> {
    while let Some(found) = mount_at(target)? {
        if !found.is_outrider() {
            let why = format!("{target:?} has a file system of type {}", found.kind);
            return Err(Status::failed_precondition(why));
        }
        // A call for statistics may still be waiting in it.
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
            .cannot(format!("unmount {target:?}"))?;
    }
    Ok(())
}

/// The path of a target as the mount table would have it.
pub(super) fn target_path(state: &State, text: &str) -> Result<PathBuf> {
    let refused = || Status::invalid_argument(format!("{text:?} cannot be the path of a target"));
    let path = Path::new(text);
    let is_odd = text.contains('\0') || path.components().any(|it| it == Component::ParentDir);
    let parts = path.parent().zip(path.file_name()).filter(|_| path.is_absolute() && !is_odd);
    let (parent, name) = parts.ok_or_else(refused)?;
    let path = resolve(&table()?, parent).cannot(format!("resolve {parent:?}"))?.join(name);
    let overlaps = |own: PathBuf| path.starts_with(&own) || own.starts_with(&path);
    if overlaps(state.mount_point()) || overlaps(state.read_only().mount_point()) {
        Err(refused())
    } else {
        Ok(path)
    }
}
