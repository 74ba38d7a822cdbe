//! Access control lists of inodes, stored in the same extended attributes as on Linux.
//!
//! # Invariants
//!
//! * An access ACL and the mode bits change atomically.
//! * An access ACL that is equivalent to the mode bits is not stored.
//! * A new inode inherits its directory's default ACL, restricted to the requested mode; the umask
//!   is then ignored. A new directory also inherits it as its default ACL.

use super::access::{SET_GID, WRITE};
use super::xattrs::Stored;
use super::{OpAttempt, Stop};
use crate::client::acl::{Acl, AclError, AclKind};
use crate::client::op::{OpError, Reply, Verdict, XattrMode};
use crate::format::Ino;
use crate::format::item::{FileKind, Inode};
use crate::lock::Mode;

impl From<AclError> for Stop {
    fn from(why: AclError) -> Stop {
        Stop::Fail(match why {
            AclError::Malformed => OpError::Invalid,
            AclError::TooLong => OpError::TooBig,
        })
    }
}

/// Whether an inode may have an ACL. A fast path: most inodes never had an xattr, and even
/// returning `None` for so large a type is slow.
pub(super) fn may_have_acl(inode: &Inode) -> bool {
    inode.next_xattr_id != 0
}

impl OpAttempt<'_, '_, '_, '_> {
    /// An inode's ACL and the xattr that stores it.
    pub(super) fn acl(
        &mut self,
        ino: Ino,
        inode: &Inode,
        kind: AclKind,
    ) -> Result<Option<(Stored, Acl)>, Stop> {
        if !may_have_acl(inode) {
            return Ok(None);
        }
        let Some(stored) = self.find_xattr(ino, kind.name())? else { return Ok(None) };
        let mut bytes = [0; Acl::BYTES_MAX];
        let len = self.read_xattr(ino, kind.name(), &stored, &mut bytes)?;
        let list = Acl::parse(&bytes[..len]).map_err(|_| OpError::Io)?;
        Ok(Some((stored, list)))
    }

    /// Sets an ACL, for [`Op::Setxattr`](crate::client::op::Op::Setxattr).
    pub(super) fn set_acl(
        &mut self,
        ino: Ino,
        kind: AclKind,
        mode: XattrMode,
    ) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        self.check_xattr(&inode, kind.name(), WRITE)?;
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        let list = Acl::parse(buffer.buf.get(..buffer.len).ok_or(OpError::Invalid)?)?;
        if kind == AclKind::Default && inode.kind != FileKind::Directory {
            return Err(OpError::AccessDenied.into());
        }
        let before = self.find_xattr(ino, kind.name())?;
        mode.check(before.is_some())?;
        let mut new = Inode { ctime: self.now, ..inode };
        if kind == AclKind::Access {
            new.permissions = inode.permissions & !0o777 | list.permissions();
            let set_gid = new.permissions & SET_GID != 0;
            if set_gid && self.keeps_set_gid(&inode)? != Verdict::Yes {
                new.permissions &= !SET_GID;
            }
        }
        let kept = kind == AclKind::Default || !list.is_minimal();
        self.lock_indices(&[(Some(&inode), false)])?;
        self.fs.changes.clear();
        let value = kept.then(|| list.bytes());
        self.edit_xattr(ino, &mut new, kind.name(), before.as_ref(), value)?;
        self.rewrite_inode(ino, &inode, new, false);
        self.apply()?;
        Ok(Reply::Empty)
    }

    /// Adds the edits that update the access ACL to the mode bits of `new`.
    pub(super) fn chmod_acl(&mut self, ino: Ino, new: &mut Inode) -> Result<(), Stop> {
        let Some((stored, mut list)) = self.acl(ino, new, AclKind::Access)? else { return Ok(()) };
        list.set_permissions(new.permissions);
        self.edit_xattr(ino, new, AclKind::Access.name(), Some(&stored), Some(list.bytes()))
    }

    /// The ACL that a new inode in this directory inherits, if any.
    pub(super) fn inherited_acl(
        &mut self,
        dir: Ino,
        parent: &Inode,
        kind: FileKind,
    ) -> Result<Option<Acl>, Stop> {
        if kind == FileKind::Symlink {
            return Ok(None);
        }
        Ok(self.acl(dir, parent, AclKind::Default)?.map(|(_, list)| list))
    }

    /// Adds the edits that create a new inode's ACLs. Its mode bits must already be restricted by
    /// `inherited`.
    pub(super) fn create_acls(
        &mut self,
        ino: Ino,
        new: &mut Inode,
        inherited: &mut Acl,
    ) -> Result<(), Stop> {
        if new.kind == FileKind::Directory {
            self.edit_xattr(ino, new, AclKind::Default.name(), None, Some(inherited.bytes()))?;
        }
        inherited.narrow(new.permissions);
        if inherited.is_minimal() {
            return Ok(());
        }
        self.edit_xattr(ino, new, AclKind::Access.name(), None, Some(inherited.bytes()))
    }
}
