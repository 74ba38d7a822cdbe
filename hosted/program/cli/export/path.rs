//! The path that a new export names.

use outrider_api::resolve::{End, Resolved, is_in_volume};
use outrider_core::format::Ino;
use outrider_hosted::mount::exports::{Call, ImagePath};
use outrider_hosted::sys::control::reload::Requester;
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::mountinfo::MountEntry;
use rustix::fs::CWD;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

/// The path that was given for this file, with the symlinks in the volume. If the mount cannot
/// follow those, it is the file's own path.
pub(super) fn choose(
    given: &Path,
    (file, ino): (&File, Ino),
    mounts: &[MountEntry],
    requester: &Requester,
) -> io::Result<Option<ImagePath>> {
    let found = Resolved::new(CWD, given, |dir, _| Ok(!is_in_volume(dir)?))?;
    let path = outrider_api::resolve::canonical(&found.dir)?.join(&found.rest);
    let named = || ImagePath::new(&path, file.as_fd(), mounts);
    let own = || ImagePath::of_file(file.as_fd(), mounts);
    if !matches!(found.end, End::Symlink) {
        return Ok(named().or_else(own));
    }
    let ask = |resolve| requester.call(&Call::Resolve { resolve, expected: ino.0 });
    let why = match named().map(ask) {
        Some(Ok(is_found)) if is_found == true => return Ok(named()),
        Some(Err(why)) => why,
        Some(Ok(_)) | None => "it leads out of the mount".to_owned(),
    };
    warn(&format!(
        "the export will not notice a change of the symlink in {}: {why}",
        path.display()
    ));
    Ok(own())
}
