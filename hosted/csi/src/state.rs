//! The directory that the pods of one node share.
//!
//! | entry | is |
//! |---|---|
//! | `mnt` | the mount point of the volume |
//! | `ro` | that of its read-only mount. The node plugin creates it to ask for that mount |
//! | `clients` | the mounts' records, by which a later mount fences one that was killed |
//! | `bin/outrider` | the program that the mount runs, and reloads |
//! | `written` | an empty file for each ReadWriteOnce claim that this node writes |
//! | `publish.lock` | shared while a claim is being published; exclusive for the unmount |
//! | `install.lock` | exclusive while the program is replaced |
//! | `supervisor.lock` | exclusive while a supervisor runs |

use crate::error::{Context, Result, unless};
use crate::volume::Mounted;
use crate::volume::id::Name;
use outrider_api::xattr::{self, PID_XATTR};
use outrider_hosted::sys::mountinfo::{MountEntry, mounts};
use rustix::fs::{FlockOperation, Mode, flock, mkdir};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tonic::Status;
use uuid::Uuid;

const WRITTEN: &str = "written";
pub(crate) const PUBLISH_LOCK: &str = "publish.lock";
pub(crate) const INSTALL_LOCK: &str = "install.lock";
pub(crate) const SUPERVISOR_LOCK: &str = "supervisor.lock";

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct State {
    /// The node's directory for this volume, with the mount point `mnt`.
    #[arg(long = "state", env = "OUTRIDER_STATE", value_parser = |it: &str| fs::canonicalize(it))]
    dir: PathBuf,
    /// The UUID of the volume.
    #[arg(long, env = "OUTRIDER_UUID", value_parser = parse_uuid)]
    uuid: Uuid,
    /// The methods concern the read-only mount.
    #[arg(skip)]
    is_read_only: bool,
}

pub(crate) fn parse_uuid(text: &str) -> std::result::Result<Uuid, String> {
    Uuid::parse_str(text).map_err(|error| error.to_string())
}

impl State {
    pub(crate) fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The same directory, with the read-only mount in place of the writable one.
    pub(crate) fn read_only(&self) -> State {
        State { is_read_only: true, ..self.clone() }
    }

    pub(crate) fn clients(&self) -> PathBuf {
        self.dir.join("clients")
    }

    /// The process of a live mount.
    pub(crate) fn mount_pid(&self) -> Option<String> {
        String::from_utf8(xattr::value(&self.mount_point(), PID_XATTR).ok()?).ok()
    }

    pub(crate) fn mount_point(&self) -> PathBuf {
        self.dir.join(if self.is_read_only { "ro" } else { "mnt" })
    }

    pub(crate) fn program(&self) -> PathBuf {
        self.dir.join("bin/outrider")
    }

    /// The volume, or UNAVAILABLE without a live mount of it.
    pub(crate) fn volume(&self) -> Result<Mounted> {
        Mounted::open(&self.mount_point(), self.uuid)
    }

    /// The mount as the mount table has it, whether it is alive or not.
    pub(crate) fn mount(&self) -> Result<Option<MountEntry>> {
        let (table, at) = (mounts().cannot("read the mount table")?, self.mount_point());
        Ok(table.into_iter().rfind(|it| it.path == at && it.is_outrider()))
    }

    pub(crate) fn create_mount_point(&self) -> Result<()> {
        let at = self.mount_point();
        unless(Errno::EXIST, mkdir(&at, Mode::RWXU)).map(drop).cannot(format!("create {at:?}"))
    }

    /// Takes one of the locks until the file is closed. `None` if that would block and must not.
    pub(crate) fn lock(&self, name: &str, how: FlockOperation) -> Result<Option<File>> {
        let path = self.dir.join(name);
        let file = File::options().append(true).create(true).mode(0o600).open(&path);
        let file = file.cannot(format!("open {path:?}"))?;
        let locked =
            unless(Errno::WOULDBLOCK, flock(&file, how)).cannot(format!("lock {path:?}"))?;
        Ok(locked.map(|()| file))
    }

    /// Delays the unmount until the file is closed. UNAVAILABLE if the mount is to stop.
    pub(crate) fn lock_publishing(&self) -> Result<File> {
        self.try_lock_publishing()?.ok_or_else(stopping)
    }

    /// The same, with `None` if the mount is to stop.
    pub(crate) fn try_lock_publishing(&self) -> Result<Option<File>> {
        self.lock(PUBLISH_LOCK, FlockOperation::NonBlockingLockShared)
    }

    /// The claims of which this node may be the writer.
    pub(crate) fn written_claims(&self) -> Result<Vec<Name>> {
        let dir = self.dir.join(WRITTEN);
        let entries =
            match fs::read_dir(&dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>) {
                Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                entries => entries.cannot(format!("read {dir:?}"))?,
            };
        Ok(entries.iter().filter_map(|entry| Name::parse(entry.file_name().to_str()?)).collect())
    }

    /// Adds a claim to those. It need not be durable: a reboot also ends the mount's client.
    pub(crate) fn list_written(&self, name: &Name) -> Result<()> {
        let dir = self.dir.join(WRITTEN);
        unless(Errno::EXIST, mkdir(&dir, Mode::RWXU)).cannot(format!("create {dir:?}"))?;
        fs::write(dir.join(name.as_str()), "").cannot(format!("create a file in {dir:?}"))
    }

    pub(crate) fn unlist_written(&self, name: &Name) -> Result<()> {
        let path = self.dir.join(WRITTEN).join(name.as_str());
        fs::remove_file(&path).cannot(format!("remove {path:?}"))
    }

    /// Atomically replaces the installed `outrider`, if `check` accepts the copy. The caller
    /// holds [`INSTALL_LOCK`].
    pub(crate) fn install(
        &self,
        from: &Path,
        check: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<()> {
        let (bin, new) = (self.dir.join("bin"), self.dir.join("bin/outrider.new"));
        let action = format!("install outrider in {bin:?}");
        let sync = |path| File::open(path).and_then(|file| file.sync_all()).cannot(&action);
        fs::DirBuilder::new().recursive(true).mode(0o755).create(&bin).cannot(&action)?;
        fs::copy(from, &new).cannot(&action)?;
        sync(&new)?;
        check(&new)?;
        fs::rename(&new, self.program()).cannot(&action)?;
        sync(&bin)
    }
}

pub(crate) fn stopping() -> Status {
    Status::unavailable("the mount of this node is stopping")
}
