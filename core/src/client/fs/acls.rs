//! Access control lists of inodes: kept as extended attributes, where Linux's tools look for them.
//!
//! # Invariants
//!
//! * A list and the permissions that it stands for change together.
//! * A list that says no more than permissions do isn't kept.
//! * What is made in a directory with a default list gets that list, without what its maker didn't
//!   ask for; the umask doesn't count then. A directory gets the default list as its own, too.

use super::access::{SET_GID, WRITE};
use super::xattrs::Stored;
use super::{Run, Stop};
use crate::client::acl::{Acl, AclKind, NoAcl};
use crate::client::op::{OpError, Reply, Verdict, XattrMode};
use crate::format::Ino;
use crate::format::item::{FileKind, Inode};
use crate::lock::Mode;

impl From<NoAcl> for Stop {
    fn from(why: NoAcl) -> Stop {
        Stop::Fail(match why {
            NoAcl::Malformed => OpError::Invalid,
            NoAcl::TooLong => OpError::TooBig,
        })
    }
}

impl Run<'_, '_, '_, '_> {
    /// Whether an inode may have a list. Most never had an attribute, and even no list takes long
    /// to hand over.
    pub(super) fn may_have_acl(&self, inode: &Inode) -> bool {
        self.fs.acls && inode.next_xattr_id != 0
    }

    /// An inode's list, and where it is kept.
    pub(super) fn acl(
        &mut self,
        ino: Ino,
        inode: &Inode,
        kind: AclKind,
    ) -> Result<Option<(Stored, Acl)>, Stop> {
        if !self.may_have_acl(inode) {
            return Ok(None);
        }
        let Some(stored) = self.find_xattr(ino, kind.name())? else { return Ok(None) };
        let mut bytes = [0; Acl::BYTES_MAX];
        let len = self.read_xattr(ino, kind.name(), &stored, &mut bytes)?;
        let list = Acl::parse(&bytes[..len]).map_err(|_| OpError::Io)?;
        Ok(Some((stored, list)))
    }

    /// Sets a list, as [`Op::Setxattr`](crate::client::op::Op::Setxattr) does other attributes.
    pub(super) fn set_acl(
        &mut self,
        ino: Ino,
        kind: AclKind,
        mode: XattrMode,
    ) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        self.check_xattr(&inode, kind.name(), WRITE)?;
        let lent = self.lent.take().ok_or(OpError::Invalid)?;
        let list = Acl::parse(lent.buf.get(..lent.len).ok_or(OpError::Invalid)?)?;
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
        let kept = kind == AclKind::Default || !list.is_plain();
        self.lock_indices(&[(Some(&inode), false)])?;
        self.fs.changes.clear();
        let value = kept.then(|| list.bytes());
        self.edit_xattr(ino, &mut new, kind.name(), before.as_ref(), value)?;
        self.rewrite_inode(ino, &inode, new, false);
        self.apply()?;
        Ok(Reply::Empty)
    }

    /// Adds to the changes that the list says what the permissions, which are about to be changed
    /// to these, do.
    pub(super) fn follow_permissions(&mut self, ino: Ino, new: &mut Inode) -> Result<(), Stop> {
        let Some((stored, mut list)) = self.acl(ino, new, AclKind::Access)? else { return Ok(()) };
        list.set_permissions(new.permissions);
        self.edit_xattr(ino, new, AclKind::Access.name(), Some(&stored), Some(list.bytes()))
    }

    /// The list that something new in this directory begins with, if the directory has one for it.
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

    /// Adds the lists of something new to the changes, whose permissions are what is asked for and
    /// allowed by the list that it inherits.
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
        if inherited.is_plain() {
            return Ok(());
        }
        self.edit_xattr(ino, new, AclKind::Access.name(), None, Some(inherited.bytes()))
    }
}
