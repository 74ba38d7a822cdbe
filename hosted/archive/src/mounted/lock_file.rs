//! The file that agents lock, and whether its lock is an agent's.
//!
//! Any user that could once open the file can hold its lock. So an agent keeps a file without a
//! name open, and puts its number into the attribute [`HOLDER`], which only root can set. That file
//! ends with the process.
//!
//! # Invariants
//!
//! * A file that a user has put at the name is never used or changed, only renamed.
//! * The archiver's file keeps its state through any change of its owner or mode.

use super::Call;
use crate::error::{During, Error, Result, unless_stale};
use crate::names;
use crate::parallel::lock;
use crate::report::{THRESHOLDS, log};
use crate::state::{REBUILD, STATE};
use crate::volume::{Ino, LOCK_FILE};
use outrider_api::{self as api, XattrMode};
use outrider_util::polling::Polling;
use rustix::fs::{self, CWD, FlockOperation, Gid, Mode, OFlags, RenameFlags, Uid};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, Once};
use std::time::Duration;

const HOLDER: &str = "scoutfs.hide.archive.holder";
const MODE: Mode = Mode::from_raw_mode(api::AGENT_FILE_MODE as u32);
/// How long a new holder has to say so. If it is slower, one of two agents is deposed.
const GRACE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);
const OPEN_ATTEMPTS: usize = 10;

pub(super) struct LockFile {
    file: File,
    ino: api::Ino,
    hold: Mutex<Hold>,
}

#[derive(Default)]
struct Hold {
    has_lock: bool,
    unnamed: Option<File>,
}

impl LockFile {
    /// With `may_change`, creates the file or takes it back as needed.
    pub(super) fn open(api: &api::Volume, may_change: bool) -> Result<LockFile> {
        let path = api.path().join(LOCK_FILE);
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let no_archive =
            || Error::Refused("it has no archive yet; start outrider archive run".into());
        for _ in 0..OPEN_ATTEMPTS {
            let opened = match fs::open(&path, flags, MODE) {
                Err(Errno::NOENT) if !may_change => return Err(no_archive()),
                Err(Errno::NOENT) => fs::open(&path, flags | OFlags::CREATE | OFlags::EXCL, MODE),
                opened => opened,
            };
            match opened.map(File::from) {
                Err(Errno::EXIST) => continue,
                // A symlink or a socket.
                Err(Errno::LOOP | Errno::NXIO) => {}
                Err(errno) => return Err(errno).during("open the lock file"),
                Ok(file) => {
                    let found = file.metadata().during("examine the lock file")?;
                    if is_own(api, &found)? {
                        let own =
                            LockFile { file, ino: api::Ino(found.ino()), hold: Mutex::default() };
                        return if may_change { own.protect().map(|()| own) } else { Ok(own) };
                    }
                }
            }
            if !may_change {
                return Err(no_archive());
            }
            let aside = format!("{LOCK_FILE}.{:016x}", names::random()? as u64);
            let to = api.path().join(&aside);
            match fs::renameat_with(CWD, &path, CWD, to, RenameFlags::NOREPLACE) {
                Ok(()) => {
                    log(&format!("{LOCK_FILE} was not the archiver's file; it is {aside} now"));
                }
                Err(Errno::NOENT) => {}
                Err(errno) => {
                    return Err(errno).during("rename another file at the lock file's name");
                }
            }
        }
        Err(Error::Refused(format!("another program keeps creating {LOCK_FILE}; stop it")))
    }

    pub(super) fn ino(&self) -> Ino {
        self.ino.0
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.file.sync_all().during("sync the volume")
    }

    pub(super) fn tell_users(&self, thresholds: &[u8]) -> Result<()> {
        static REFUSAL: Once = Once::new();
        match fs::fsetxattr(&self.file, THRESHOLDS, thresholds, fs::XattrFlags::empty()) {
            // A security module may forbid the name.
            Err(errno @ (Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP)) => {
                let effect = "recall and pin will not check that their files can stay online";
                REFUSAL.call_once(|| log(&format!("cannot set {THRESHOLDS}: {errno}; {effect}")));
                Ok(())
            }
            result => result.during("publish the watermarks"),
        }
    }

    /// Takes the lock if it is free, and holds it until this is dropped.
    pub(super) fn try_lock(&self, api: &api::Volume) -> Result<bool> {
        let has_lock = self.flock(FlockOperation::NonBlockingLockExclusive)?;
        lock(&self.hold).has_lock = has_lock;
        if has_lock { self.announce(api).map(|()| true) } else { Ok(false) }
    }

    /// Whether this agent is to be the active one: it has got the lock, or no agent has that.
    pub(super) fn acquire(&self, api: &api::Volume) -> Result<bool> {
        let polling = Polling::start(GRACE, PAUSE);
        while !self.try_lock(api)? {
            if self.is_holder_alive(api)? != Some(false) {
                return Ok(false);
            }
            if !polling.pause() {
                log(&format!("a program that is no agent has locked {LOCK_FILE}; ignoring that"));
                return self.announce(api).map(|()| true);
            }
        }
        Ok(true)
    }

    /// Keeps the file private, and the active agent known as that.
    pub(super) fn maintain(&self, api: &api::Volume) -> Result<()> {
        self.protect()?;
        if !lock(&self.hold).has_lock {
            self.try_lock(api)?;
        }
        if self.is_holder_alive(api)? == Some(true) { Ok(()) } else { self.announce(api) }
    }

    /// Whether an agent or a rebuild on any host is active.
    pub(super) fn is_held(&self, api: &api::Volume) -> Result<bool> {
        // The file of a host that has died lasts longer than its lock.
        let is_free = match self.is_holder_alive(api)? {
            Some(false) => return Ok(false),
            Some(true) => self.flock(FlockOperation::NonBlockingLockExclusive)?,
            None => self.flock(FlockOperation::NonBlockingLockShared)?,
        };
        self.flock(FlockOperation::Unlock).map(|_| !is_free)
    }

    /// `None` if only the lock can tell, because a full volume had no room for [`HOLDER`].
    fn is_holder_alive(&self, api: &api::Volume) -> Result<Option<bool>> {
        let value = api.getxattr(self.ino, HOLDER).call("read the lock's holder")?;
        let Some(ino) = value.and_then(|value| serde_json::from_slice(&value).ok()) else {
            return Ok(None);
        };
        Ok(Some(unless_stale(api.stat(api::Ino(ino)).call("find the lock's holder"))?.is_some()))
    }

    fn announce(&self, api: &api::Volume) -> Result<()> {
        let attempt = || {
            let unnamed = api.stage_file()?;
            let value = names::json(&api.ino_of(&unnamed)?.0);
            api.setxattr(self.ino, HOLDER, &value, XattrMode::Any).map(|()| unnamed)
        };
        match attempt().call("record the lock's holder") {
            Ok(unnamed) => lock(&self.hold).unnamed = Some(unnamed),
            // An agent must work on a full volume.
            Err(error) if error.is_transient() => {
                api.removexattr(self.ino, HOLDER).call("record the lock's holder")?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Undoes what `chown -R` or `chmod -R` of the volume has done to the file.
    fn protect(&self) -> Result<()> {
        if is_private(&self.file.metadata().during("examine the lock file")?) {
            return Ok(());
        }
        fs::fchown(&self.file, Some(Uid::ROOT), Some(Gid::ROOT))
            .and_then(|()| fs::fchmod(&self.file, MODE))
            .during("make the lock file private")?;
        log(&format!("{LOCK_FILE} was open to other users; made it private again"));
        Ok(())
    }

    fn flock(&self, operation: FlockOperation) -> Result<bool> {
        match fs::flock(&self.file, operation) {
            Err(Errno::WOULDBLOCK) => Ok(false),
            result => result.map(|()| true).during("lock the volume"),
        }
    }
}

fn is_private(found: &Metadata) -> bool {
    found.uid() == 0 && found.mode() & 0o077 == 0
}

/// Whether a file is as the archiver creates it, or has its state.
fn is_own(api: &api::Volume, found: &Metadata) -> Result<bool> {
    if !found.is_file() {
        return Ok(false);
    }
    if is_private(found) && found.nlink() <= 1 && found.len() == 0 {
        return Ok(true);
    }
    for name in api.hidden_xattrs(api::Ino(found.ino())) {
        let name = name.call("list extended attributes")?;
        if name.to_str().is_some_and(|name| name.starts_with(STATE) || name == REBUILD) {
            return Ok(true);
        }
    }
    Ok(false)
}
