//! `outrider ino-path`: the paths of an inode.

use super::output;
use crate::admin::paths::paths;
use crate::admin::virtual_xattr::mount_of;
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
    let (at, ino) = (mount_of(&options.path)?, options.ino);
    let paths = paths(&at, Ino(ino))?;
    if paths.is_empty() {
        let at = at.display();
        return Err(Failure::new(format!(
            "inode {ino} has no path in {at}; it may have been deleted"
        )));
    }
    if options.json {
        let shown: Vec<_> = paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
        return output::show(&json!({ "ino": ino, "paths": shown }), true);
    }
    for mut path in paths {
        // Escape only for a terminal: a program needs the exact bytes.
        if std::io::stdout().is_terminal() {
            path = plain(String::from_utf8_lossy(&path)).into_bytes();
        }
        path.push(b'\n');
        output::put_verbatim(&path)?;
    }
    Ok(())
}
