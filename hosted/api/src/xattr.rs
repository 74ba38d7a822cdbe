//! A mount's virtual extended attributes, whose names encode queries.
//!
//! | name | value |
//! |---|---|
//! | `outrider.walk.FEED.SEQ.INO.SEQ.INO` | the changes between two positions of `meta_seq` or `data_seq` |
//! | `outrider.path.INO.DIR.POS` | a path of an inode, starting at this link |
//! | `outrider.stat` | the versions of the inode that it is read from |
//! | `outrider.identity` | an [`IdentityRecord`], for root |
//! | `trusted.outrider.token` | the [token](crate::call) of the mount's process |
//!
//! All but the third can be read from any inode of the mount, with the same result.

use crate::error::{Error, Result};
use outrider_core::client::op::query::{Feed, Link, Position, QUERY_BYTES_MAX};
use outrider_core::format::Ino;
use rustix::io::Errno;
use std::path::Path;
use zerocopy::little_endian::U64;

/// The start of the attributes for feeds.
pub const WALK: &str = "outrider.walk.";
/// Appended to the attribute for a feed, asks for its unstable entries too.
pub const UNSTABLE: &str = ".unstable";
/// The start of the attributes for paths.
pub const PATH: &str = "outrider.path.";
/// The attribute with an inode's versions.
pub const STAT_XATTR: &str = "outrider.stat";
/// The attribute with the volume's identity.
pub const IDENTITY_XATTR: &str = "outrider.identity";
/// The attribute with the id of the mount's process.
pub const PID_XATTR: &str = "outrider.pid";
/// The volume's total and free blocks, as of the last statfs(2) or later, with a space between.
pub const SPACE_XATTR: &str = "outrider.space";
/// The blocks that clones save, as of the same time. Only a volume with that feature has it.
pub const SAVED_XATTR: &str = "outrider.saved";
/// The blocks that only snapshots hold, likewise.
pub const HELD_XATTR: &str = "outrider.held";
/// 1 if a mount option keeps some snapshots out of `.snapshots`, even for root; or else 0.
pub const HIDES_SNAPSHOTS_XATTR: &str = "outrider.hides_snapshots";
/// The attribute that root sets to report a fault of an archive agent. It is never stored.
pub const ARCHIVER_FAULT_XATTR: &str = "outrider.archiver_fault";
/// The attribute with the mount's token.
pub const TOKEN_XATTR: &str = "trusted.outrider.token";

/// The prefix under which Linux itself demands `CAP_SYS_ADMIN`. It serves callers whose
/// capabilities the mount cannot see.
pub const TRUSTED: &str = "trusted.";
/// The prefix of the xattr names that Linux lets any user read, without a permission check that
/// would send a request to the file system.
pub const UNCHECKED_XATTR_PREFIX: &str = "system.";

outrider_core::record! {
    /// The identity of a volume.
    pub struct IdentityRecord [64] {
        /// Its UUID.
        uuid: [u8; 16],
        /// Its file system ID.
        fsid: U64,
        /// Its incompatible features, and the mark of a closed volume.
        features: U64,
        /// A hash of its cluster key.
        key_hash: [u8; 32],
    }
}

/// The name of a feed.
#[must_use]
pub fn feed_name(feed: Feed) -> &'static str {
    match feed {
        Feed::Meta => "meta_seq",
        Feed::Data => "data_seq",
    }
}

/// The attribute for a range of a feed.
#[must_use]
pub fn walk_xattr(feed: Feed, first: Position, last: Position) -> String {
    let feed = feed_name(feed);
    format!("{WALK}{feed}.{}.{}.{}.{}", first.seq.0, first.ino.0, last.seq.0, last.ino.0)
}

/// The attribute for a path of an inode.
#[must_use]
pub fn path_xattr(ino: Ino, from: Link) -> String {
    format!("{PATH}{}.{}.{}", ino.0, from.dir.0, from.pos)
}

/// Reads a virtual attribute of `path`, without following a symlink.
pub fn value(path: &Path, name: &str) -> Result<Vec<u8>> {
    try_value(path, name).map_err(|errno| match errno {
        Errno::OPNOTSUPP | Errno::NODATA if rustix::process::geteuid().is_root() => {
            Error::NotOutrider
        }
        Errno::OPNOTSUPP | Errno::NODATA => Error::NotPermitted,
        errno => errno.into(),
    })
}

/// Like [`value`], but returns the raw error.
pub fn try_value(path: &Path, name: &str) -> rustix::io::Result<Vec<u8>> {
    match read(path, name) {
        // A mount in another pid namespace cannot see this process's capabilities. The kernel can.
        Err(Errno::PERM) => {
            let bare = name.trim_prefix(UNCHECKED_XATTR_PREFIX);
            let result = read(path, &format!("{TRUSTED}{bare}"));
            result.map_err(|error| if error == Errno::NODATA { Errno::PERM } else { error })
        }
        result => result,
    }
}

fn read(path: &Path, name: &str) -> rustix::io::Result<Vec<u8>> {
    let mut bytes = vec![0; QUERY_BYTES_MAX];
    let len = rustix::fs::lgetxattr(path, name, &mut bytes[..])?;
    bytes.truncate(len);
    Ok(bytes)
}
