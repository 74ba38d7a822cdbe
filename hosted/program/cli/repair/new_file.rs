//! An output file of a repair, which gets its name only when it is needed.
//!
//! # Invariants
//!
//! * No existing file is overwritten: it may be the only record of an earlier repair.
//! * The file has mode 0600.
//! * A command that fails before [`NewFile::keep`] leaves no file. Nor does one that is killed, if
//!   the file system has `O_TMPFILE`.

use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::volume::offline::repair::in_scratch_dir;
use crate::volume::random::random;
use outrider_api::owner::path_of;
use rustix::fs::{AtFlags, CWD, FsWord, OFlags, fstatfs, linkat};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The `f_type` of a tmpfs in statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;

pub(super) struct NewFile {
    file: File,
    path: PathBuf,
    state: State,
}

#[derive(PartialEq, Eq)]
enum State {
    Unnamed,
    /// It has its name already, and is removed on drop.
    Provisional,
    Kept,
}

impl NewFile {
    pub(super) fn create(path: &Path) -> Result<NewFile, Failure> {
        if path.symlink_metadata().is_ok() {
            let name = path.display();
            return Err(Failure::new(format!("{name} exists already; specify a new file")));
        }
        NewFile::try_create(path).map_err(|error| system_error(path, "create", &error))
    }

    /// A file with a random name in the directory for scratch files.
    pub(super) fn create_undo() -> Result<NewFile, Failure> {
        let number = u32::from_le_bytes(random()?);
        in_scratch_dir(|dir| NewFile::try_create(&dir.join(format!("outrider-{number:08x}.undo"))))
    }

    fn try_create(path: &Path) -> io::Result<NewFile> {
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        let flags = OFlags::TMPFILE.bits().cast_signed();
        let (file, state) = match options.clone().custom_flags(flags).open(directory(path)) {
            Ok(file) => (file, State::Unnamed),
            Err(_) => (options.create_new(true).open(path)?, State::Provisional),
        };
        Ok(NewFile { file, path: path.to_owned(), state })
    }

    /// The name that the file has once it is kept.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file is on a tmpfs, and so does not survive a reboot.
    pub(super) fn is_in_memory(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|found| found.f_type == TMPFS_MAGIC)
    }

    /// Another descriptor of the file.
    pub(super) fn open(&self) -> Result<File, Failure> {
        self.file.try_clone().map_err(|error| system_error(&self.path, "open", &error))
    }

    /// Writes `bytes`, and makes the file and its name durable.
    pub(super) fn keep(mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.link(bytes).map_err(|error| system_error(&self.path, "write", &error))
    }

    fn link(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.file.sync_all()?;
        if self.state == State::Unnamed {
            let open = path_of(&self.file);
            linkat(CWD, open, CWD, &self.path, AtFlags::SYMLINK_FOLLOW)?;
            // The link count is the file's own metadata.
            self.file.sync_all()?;
        }
        self.state = State::Kept;
        File::open(directory(&self.path))?.sync_all()
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if self.state == State::Provisional {
            // If it stays, the next attempt says that it exists.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
}
