//! `outrider ino-path`: the paths of an inode.

use super::output;
use crate::admin::virtual_xattr::{asked, mount_of, senseless, value};
use crate::failure::Failure;
use clap::Args;
use outrider_core::client::op::query::{Link, Path};
use outrider_core::format::Ino;
use outrider_hosted::mount::path_xattr;
use outrider_hosted::sys::escape::plain;
use rustix::io::Errno;
use serde_json::json;
use std::io::IsTerminal;
use std::path::PathBuf;

/// Maximum attempts to resolve a path whose ancestors are being removed concurrently.
const TRIES: u32 = 10;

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

/// All paths of an inode in the mount at `at`.
pub(super) fn paths(at: &std::path::Path, ino: Ino) -> Result<Vec<Vec<u8>>, Failure> {
    let mut paths = Vec::new();
    let mut from = Some(Link::FIRST);
    while let Some(link) = from
        && let Some(bytes) = path_from(at, ino, link)?
    {
        let path = Path::parse(&bytes).ok_or_else(|| senseless(at))?;
        paths.push(path.bytes.to_vec());
        from = path.link.next();
    }
    Ok(paths)
}

/// The first path whose link is at or after `from`.
fn path_from(at: &std::path::Path, ino: Ino, from: Link) -> Result<Option<Vec<u8>>, Failure> {
    let name = path_xattr(ino, from);
    for _ in 0..TRIES {
        match asked(at, &name) {
            Ok(bytes) => return Ok(Some(bytes)),
            Err(Errno::NOENT) => return Ok(None),
            Err(Errno::AGAIN) => {}
            Err(_) => return value(at, &name).map(Some),
        }
    }
    let at = at.display();
    let ino = ino.0;
    Err(Failure::new(format!("the ancestors of inode {ino} in {at} keep being removed; try again")))
}
