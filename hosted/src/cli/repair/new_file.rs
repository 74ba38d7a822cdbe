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
use rustix::fs::{AtFlags, CWD, OFlags, linkat};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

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
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        let flags = OFlags::TMPFILE.bits().cast_signed();
        let created = match options.clone().custom_flags(flags).open(directory(path)) {
            Ok(file) => Ok((file, State::Unnamed)),
            Err(_) => options.create_new(true).open(path).map(|file| (file, State::Provisional)),
        };
        let (file, state) = created.map_err(|error| system_error(path, "create", &error))?;
        Ok(NewFile { file, path: path.to_owned(), state })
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
            let open = format!("/proc/self/fd/{}", self.file.as_raw_fd());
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
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
