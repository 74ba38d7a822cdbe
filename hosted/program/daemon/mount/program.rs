//! The path of a mount's program, and the file that is installed there now.
//!
//! # Invariants
//!
//! * The path is fixed when the mount first starts. With `--namespace` it is resolved outside that
//!   namespace.
//! * A file is run only if no other user than root and the mount's could have written it, or
//!   put it into its directory.
//! * The file that was checked and tried is the one that is run, even if it is replaced meanwhile.

use outrider_hosted::sys::log::pass_filter_to;
use outrider_hosted::sys::procfs::Process;
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::process::{getegid, geteuid};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The environment variable with the reason why a reload has returned to the previous program.
pub(super) const FAILURE_VARIABLE: &str = "OUTRIDER_RELOAD_FAILURE";
/// In a directory with this mode bit, users can replace only their own files.
const STICKY: u32 = 0o1000;

#[derive(Debug)]
pub(super) struct Program {
    pub(super) path: PathBuf,
    /// Its directory, if the process has entered another mount namespace.
    pub(super) directory: Option<OwnedFd>,
}

impl Program {
    /// This process's program. Call it before the process enters a namespace, if it does.
    pub(super) fn current(enters_namespace: bool) -> io::Result<Program> {
        let path = std::env::current_exe()?;
        let path =
            path.to_str().and_then(|it| it.strip_suffix(" (deleted)")).map_or(&*path, Path::new);
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let parent = path.parent().filter(|_| enters_namespace);
        let directory = parent.map(|it| openat(CWD, it, flags, Mode::empty())).transpose()?;
        Ok(Program { path: path.to_owned(), directory })
    }

    /// Opens the file at the path. An error is the reason, with its remedy.
    pub(super) fn open(&self) -> Result<File, String> {
        let (flags, name) = (OFlags::PATH | OFlags::CLOEXEC, self.path.display());
        let failed = |error| format!("cannot open {name}: {error}; install the program there");
        let parent = self.path.parent().unwrap_or(Path::new("/"));
        let directory = match &self.directory {
            Some(directory) => directory.try_clone(),
            None => openat(CWD, parent, flags, Mode::empty()).map_err(io::Error::from),
        };
        let directory = File::from(directory.map_err(failed)?);
        let around = directory.metadata().map_err(failed)?;
        let is_shared = is_writable_by_others(&around);
        if !has_trusted_owner(&around) || is_shared && around.mode() & STICKY == 0 {
            return Err(untrusted(parent));
        }
        // A symlink could be another user's, or would be resolved in the other namespace.
        let follows = !is_shared && self.directory.is_none();
        let flags = if follows { flags } else { flags | OFlags::NOFOLLOW };
        let opened =
            openat(&directory, self.path.file_name().unwrap_or_default(), flags, Mode::empty());
        let file = File::from(opened.map_err(|error| failed(io::Error::from(error)))?);
        let found = file.metadata().map_err(failed)?;
        match (found.is_file(), has_trusted_owner(&found) && !is_writable_by_others(&found)) {
            (true, true) => Ok(file),
            (false, _) => Err(format!("{name} is not a regular file; install the program there")),
            (true, false) => Err(untrusted(&self.path)),
        }
    }
}

fn has_trusted_owner(found: &Metadata) -> bool {
    [0, geteuid().as_raw()].contains(&found.uid())
}

fn is_writable_by_others(found: &Metadata) -> bool {
    found.mode() & 0o002 != 0 || found.mode() & 0o020 != 0 && found.gid() != getegid().as_raw()
}

fn untrusted(path: &Path) -> String {
    format!(
        "another user can change {}; give it to root, and remove the write permission of others",
        path.display()
    )
}

/// The command that runs an open program.
pub(super) fn command(program: &impl AsRawFd, arguments: &[OsString]) -> Command {
    let mut command = Command::new(Process::current().path(&format!("fd/{}", program.as_raw_fd())));
    command.arg0("outrider").args(arguments).env_remove(FAILURE_VARIABLE);
    pass_filter_to(&mut command);
    command
}
