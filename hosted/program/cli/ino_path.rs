//! `outrider ino-path`: the paths of an inode.

use crate::admin::snapshot_files::{PathFinder, tops};
use crate::admin::virtual_xattr::{live_volume_of, query_failure};
use crate::failure::Failure;
use crate::output;
use crate::output::with_paths;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::sys::escape::plain;
use serde_json::json;
use std::io::IsTerminal;
use std::path::PathBuf;

/// Print all paths of an inode, relative to the volume's root.
///
/// Names are escaped only if the output is a terminal. The root and a deleted file have no path.
/// Needs `CAP_DAC_READ_SEARCH`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// End each path with NUL, not with a newline, which a name may contain.
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
    /// Do not fail if the inode has no path.
    #[arg(long)]
    ignore_missing: bool,
    /// The inode number.
    ino: u64,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let (volume, ino) = (live_volume_of(&options.path)?, options.ino);
    let found = PathFinder::default().paths(&volume, Ino(ino));
    let paths = match (found, InoKind::of(Ino(ino))) {
        (Err(outrider_api::Error::Stale), InoKind::InView) => {
            if !options.ignore_missing && tops(&volume).is_ok_and(|all| !all.is_empty()) {
                let what = format!("inode {ino} is in a snapshot; search there with find -inum");
                return Err(Failure::new(what));
            }
            Vec::new()
        }
        (found, _) => found.map_err(query_failure(volume.path()))?,
    };
    if paths.is_empty() && !options.ignore_missing {
        let at = volume.path().display();
        return Err(Failure::new(format!(
            "inode {ino} has no path in {at}; it may have been deleted"
        )));
    }
    if options.json {
        return output::show(&with_paths(json!({ "ino": ino }), &paths), true);
    }
    for path in paths {
        let mut path = path.into_os_string().into_encoded_bytes();
        // Escape only for a terminal: a program needs the exact bytes.
        if std::io::stdout().is_terminal() {
            path = plain(String::from_utf8_lossy(&path)).into_bytes();
        }
        path.push(if options.null { 0 } else { b'\n' });
        output::put_verbatim(&path)?;
    }
    Ok(())
}
