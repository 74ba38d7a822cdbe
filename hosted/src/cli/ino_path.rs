//! `outrider ino-path`: the paths of an inode.

use super::output;
use crate::admin::virtual_xattr::{query_failure, volume_of};
use crate::failure::Failure;
use clap::Args;
use outrider_core::format::Ino;
use outrider_hosted::sys::escape::plain;
use serde_json::json;
use std::io::IsTerminal;
use std::path::PathBuf;

/// Print all paths of an inode, relative to the volume's root.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// The inode number.
    ino: u64,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let (volume, ino) = (volume_of(&options.path)?, options.ino);
    let paths = volume.paths(Ino(ino)).map_err(query_failure(volume.path()))?;
    if paths.is_empty() {
        let at = volume.path().display();
        return Err(Failure::new(format!(
            "inode {ino} has no path in {at}; it may have been deleted"
        )));
    }
    if options.json {
        let shown: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        return output::show(&json!({ "ino": ino, "paths": shown }), true);
    }
    for path in paths {
        let mut path = path.into_os_string().into_encoded_bytes();
        // Escape only for a terminal: a program needs the exact bytes.
        if std::io::stdout().is_terminal() {
            path = plain(String::from_utf8_lossy(&path)).into_bytes();
        }
        path.push(b'\n');
        output::put_verbatim(&path)?;
    }
    Ok(())
}
