//! How a comparison reaches the clones of a replica.
//!
//! Only an update is told the directory of the history. So it notes that in an extended attribute
//! of the replica's file, where each comparison finds it.

use super::{History, Options, check_clone};
use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::volume::offline::replica::{Locked, explain, no_replica};
use outrider_direct::replica::{BadBlock, Replica, Shared};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_util::plural::plural;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const DIRECTORY_XATTR: &str = "user.outrider.history";
const PATH_BYTES_MAX: usize = 4096;

fn noted_directory(replica: &Path) -> Option<PathBuf> {
    let mut bytes = [0; PATH_BYTES_MAX];
    let len = getxattr(replica, DIRECTORY_XATTR, &mut bytes).ok()?;
    Some(OsStr::from_bytes(&bytes[..len]).into())
}

impl History {
    /// The history that updates of this replica have kept, if any.
    pub(in super::super) fn noted(replica: &Path) -> Result<Option<History>, Failure> {
        let history = noted_directory(replica);
        Options { history, hourly: None, daily: None, min_free: None }.history(replica)
    }

    /// Has the replica's file name the directory.
    pub(super) fn note_directory(&self) -> Result<(), Failure> {
        let dir = self.dir.canonicalize().map_err(|error| self.failure(&error))?;
        if noted_directory(&self.replica).as_ref() == Some(&dir) {
            return Ok(());
        }
        setxattr(&self.replica, DIRECTORY_XATTR, dir.as_os_str().as_bytes(), XattrFlags::empty())
            .map_err(|errno| system_error(&self.replica, "set an attribute of", &errno.into()))
    }

    /// Corrects or marks each clone that has these bad blocks too. Returns whether all could be
    /// examined.
    pub(in super::super) fn share_bad_blocks(
        &self,
        fsid: u64,
        found: &[BadBlock],
    ) -> Result<bool, Failure> {
        let mut has_all = true;
        for path in self.hours()?.into_iter().map(|hour| self.path(hour)) {
            let name = plain(path.display());
            match check_clone(&path, fsid).and_then(|()| share(&path, found)) {
                Ok(Shared { corrected: 0, doubted: 0 }) => {}
                Ok(Shared { corrected, doubted }) => log::notice(&format!(
                    "{name} has those blocks too: {} corrected, {doubted} listed as doubtful",
                    plural(corrected, "block")
                )),
                Err(failure) => {
                    has_all = false;
                    log::warn(&format!(
                        "{name} may have the same bad blocks; do not restore the files that this \
                         command names from it: {}",
                        failure.what
                    ));
                }
            }
        }
        Ok(has_all)
    }
}

fn share(path: &Path, found: &[BadBlock]) -> Result<Shared, Failure> {
    let mut locked = Locked::take(path, false)?;
    let clone = Replica::open(&mut locked.device).map_err(|error| explain(path, &error))?;
    let shared = clone.ok_or_else(|| no_replica(path))?.share_bad_blocks(found);
    shared.map_err(|error| explain(path, &error))
}
