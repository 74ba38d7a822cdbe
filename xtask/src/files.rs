//! Reading and writing whole files, with errors that name them.

use outrider_cluster::Failure;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Reads a text file.
pub(crate) fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| Failure::at(path, error))
}

/// Writes a file, creating its parent directories.
pub(crate) fn write(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) -> Result<(), Failure> {
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, bytes)?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    };
    write().map_err(|error: std::io::Error| Failure::at(path, error))
}
