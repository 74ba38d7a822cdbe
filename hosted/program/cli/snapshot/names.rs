//! The ways to name a snapshot on the command line.

use crate::admin::snapshots::requests::Snapshots;
use crate::failure::{Failure, USAGE};
use clap::Args;
use outrider_core::format::snapshots::{DIRECTORY_NAME, NAME_BYTES_MAX, SnapshotName};
use std::path::{Path, PathBuf};

/// A volume and one of its snapshots.
#[derive(Debug, Args)]
pub(super) struct Named {
    /// A path in a mount, or the block device or image file.
    path: PathBuf,
    /// The snapshot: up to 64 bytes, without a slash, a control character or two dots in a row.
    #[arg(value_parser = parse_name)]
    name: Option<SnapshotName>,
}

impl Named {
    /// The path, without the name that it may have included.
    pub(super) fn path(&mut self) -> &mut PathBuf {
        if let (None, Some((path, name))) = (self.name, split(&self.path)) {
            self.path = path;
            self.name = Some(name);
        }
        &mut self.path
    }

    pub(super) fn open(&mut self) -> Result<(Snapshots, SnapshotName), Failure> {
        let what = format!("give the name of a snapshot after {}", self.path().display());
        let name = self.name.ok_or(Failure { status: USAGE, what })?;
        Ok((Snapshots::open(&self.path)?, name))
    }
}

/// Splits `PATH/.snapshots/NAME` or `PATH@NAME`.
fn split(path: &Path) -> Option<(PathBuf, SnapshotName)> {
    let parent = path.parent()?;
    let last = path.file_name()?.to_str()?;
    let (path, name) = if parent.ends_with(DIRECTORY_NAME) {
        (parent.with_file_name("."), last)
    } else {
        let (dir, name) = last.split_once('@')?;
        (parent.join(dir), name)
    };

    let name = SnapshotName::new(name)?;
    (!path.is_empty()).then_some((path, name))
}

/// Parses a name, to which a shell's completion may have added a slash.
pub(super) fn parse_name(text: &str) -> Result<SnapshotName, String> {
    let name = SnapshotName::new(text.trim_suffix('/'));
    name.ok_or_else(|| match split(Path::new(text)) {
        Some((_, name)) => format!("give the volume's path once, and then only the name {name:?}"),
        None => format!(
            "give a file name of up to {NAME_BYTES_MAX} bytes, without a slash, a control \
             character or two dots in a row"
        ),
    })
}
