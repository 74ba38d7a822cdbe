//! Cache lifetimes (TTLs) of replies.

use super::Attr;
use crate::format::Ino;
use crate::format::item::{FileKind, Inode, Time};
use crate::lock::client::epochs::Epoch;
use crate::lock::client::kernel_cache::BRIEF;
use core::time::Duration;

/// Set-user-ID and set-group-ID.
const SET_ID: u16 = 0o6000;

/// The TTLs of a reply, for a kernel that also honours invalidations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReplyTtl {
    /// TTL of the dentry, positive or negative.
    pub names: Duration,
    /// TTL of attributes. For a specific inode use [`for_attr`](Self::for_attr).
    pub attributes: Duration,
    /// The invalidation count when the reply was made: see
    /// [`Invalidation::number`](crate::lock::client::kernel_cache::Invalidation). `None` if it was
    /// made under no lock.
    pub invalidations: Option<u64>,
    /// Identifies the grant of the lock under which a single inode or its pages were read.
    pub grant: Epoch,
    /// The operation did not wait for a lock.
    pub is_prompt: bool,
    /// It is a GETATTR, and other operations of the mount wait for a thaw or a fence.
    pub has_parked: bool,
    /// The state of the file that the operation opened or read, or before it wrote to it.
    pub file_state: Option<FileState>,
    /// The inodes that a rename has moved or replaced.
    pub renamed: [Option<Ino>; 2],
    /// A listing with attributes has filled its buffer, so more entries are likely to follow.
    pub is_listing_full: bool,
}

/// The state of a file at the time of a reply that carries no attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileState {
    /// Size in bytes.
    pub size: u64,
    /// The immutable flag.
    pub immutable: bool,
    /// Some of its data is offline.
    pub offline: bool,
    /// The time of its last modification.
    pub mtime: Time,
    /// Its permissions, owner and group.
    pub access: (u16, u32, u32),
    /// The pages that the kernel has of it are still valid, and its lock covers them from now on.
    /// Only an open sets this.
    pub keeps_pages: bool,
    /// Its data has not changed since this client last read some. Only an open sets this.
    pub is_as_last_read: bool,
}

impl From<&Inode> for FileState {
    fn from(inode: &Inode) -> FileState {
        FileState {
            size: inode.size,
            immutable: inode.protection.immutable,
            offline: inode.is_offline(),
            mtime: inode.mtime,
            access: (inode.permissions, inode.uid, inode.gid),
            keeps_pages: false,
            is_as_last_read: false,
        }
    }
}

impl ReplyTtl {
    /// The TTL of these attributes. A write clears set-ID bits without the writer's kernel learning
    /// of it, so that kernel could execute the file with the old privileges. Set-ID files therefore
    /// get the shortest possible TTL.
    #[must_use]
    pub fn for_attr(&self, attr: &Attr) -> Duration {
        let is_set_id = attr.kind == FileKind::Regular && attr.permissions & SET_ID != 0;
        if is_set_id { self.attributes.min(BRIEF) } else { self.attributes }
    }

    /// The TTLs for a reply that is delivered when the invalidation count is `current`: zero if an
    /// invalidation has started since the reply was made.
    #[must_use]
    pub fn delivered_at(self, current: u64) -> ReplyTtl {
        match self.invalidations {
            Some(before) if before < current => {
                let (names, attributes) = (Duration::ZERO, Duration::ZERO);
                ReplyTtl { names, attributes, invalidations: Some(current), ..self }
            }
            Some(_) | None => self,
        }
    }
}
