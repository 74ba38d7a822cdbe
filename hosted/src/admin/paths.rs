//! Resolving an inode number to its paths, through a mount.

use crate::admin::virtual_xattr::{malformed_reply, try_value, value};
use crate::failure::Failure;
use outrider_core::client::op::query::{Link, Path};
use outrider_core::format::Ino;
use outrider_hosted::mount::path_xattr;
use rustix::io::Errno;

/// Maximum attempts to resolve a path whose ancestors are being removed concurrently.
const TRIES: u32 = 10;

/// All paths of an inode in the mount at `at`.
pub(crate) fn paths(at: &std::path::Path, ino: Ino) -> Result<Vec<Vec<u8>>, Failure> {
    let mut paths = Vec::new();
    let mut from = Some(Link::FIRST);
    while let Some(link) = from
        && let Some(bytes) = path_from(at, ino, link)?
    {
        let path = Path::parse(&bytes).ok_or_else(|| malformed_reply(at))?;
        paths.push(path.bytes.to_vec());
        from = path.link.next();
    }
    Ok(paths)
}

/// The first path whose link is at or after `from`.
fn path_from(at: &std::path::Path, ino: Ino, from: Link) -> Result<Option<Vec<u8>>, Failure> {
    let name = path_xattr(ino, from);
    for _ in 0..TRIES {
        match try_value(at, &name) {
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
