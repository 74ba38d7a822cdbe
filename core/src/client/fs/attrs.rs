//! Inode attribute operations: getattr, setattr and access.

use super::access::{SET_GID, WRITE, may_add, may_alter};
use super::read::attr;
use super::{OpAttempt, PRIVATE_VIEWS_MODE, Stop};
use crate::client::op::{Capability, Handle, OpError, Question, Reply, SetAttr, SetTime, Verdict};
use crate::format::Ino;
use crate::format::item::{FILE_BYTES_MAX, FileKind, Inode, Time};
use crate::lock::Mode;

fn changes_owner(set: &SetAttr) -> bool {
    set.uid.is_some() || set.gid.is_some()
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn getattr(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let mut inode = self.inode(ino)?;
        if self.leads_to_private_view(ino)? {
            inode.permissions = PRIVATE_VIEWS_MODE;
        }
        Ok(Reply::Attr(attr(ino, &inode)))
    }

    pub(super) fn access(&mut self, ino: Ino, mask: u8) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.inode(ino)?;
        self.may(&inode, mask)?;
        Ok(Reply::Empty)
    }

    pub(super) fn setattr(
        &mut self,
        ino: Ino,
        handle: Option<Handle>,
        set: &SetAttr,
    ) -> Result<Reply, Stop> {
        if !self.task.resized {
            // Wait for multi-step operations to end before a protection flag forbids them.
            if set.size.is_some() || set.protection.is_some() {
                self.claim(ino, true)?;
            }
            self.lock_inodes(&[(ino, Mode::Write)])?;
            let inode = self.inode(ino)?;
            self.check_protection(&inode, set)?;
            self.check_setattr(ino, &inode, handle, set)?;
            if set.size.is_some() && handle.is_none() {
                self.recheck_file(ino, &inode, WRITE)?;
            }
            self.check_project(&inode, set.project)?;
            self.admit_chown(&inode, set)?;
            match set.size {
                Some(size) => self.resize(ino, size, set)?,
                None => {
                    if changes_owner(set) && inode.kind != FileKind::Directory {
                        self.drop_capabilities(ino)?;
                    }
                    let inode = self.inode(ino)?;
                    let mut new = inode;
                    self.set_attrs(&mut new, set)?;
                    self.lock_indices(&[(Some(&inode), false)])?;
                    self.fs.changes.clear();
                    if set.permissions.is_some() {
                        self.chmod_acl(ino, &mut new)?;
                    }
                    self.rewrite_inode(ino, &inode, new, false);
                    self.apply()?;
                    return Ok(Reply::Attr(attr(ino, &new)));
                }
            }
        }
        self.resume_truncation(ino)?;
        let inode = self.inode(ino)?;
        Ok(Reply::Attr(attr(ino, &inode)))
    }

    /// Applies `set` to an inode's fields. Extents past the new size are not touched.
    pub(super) fn set_attrs(&self, inode: &mut Inode, set: &SetAttr) -> Result<(), Stop> {
        if let Some(size) = set.size {
            inode.data_version += u64::from(size != inode.size);
            inode.size = size;
            inode.mtime = self.now;
            if set.clear_setid {
                self.clear_setid(inode)?;
            }
        }
        // chown(2) with -1 for both ids arrives as an empty request, which the kernel allows for
        // any user.
        let keeps_owner =
            *set == SetAttr::default() && (self.is_root() || self.caller.uid == inode.uid);
        if (changes_owner(set) || keeps_owner) && inode.kind != FileKind::Directory {
            self.clear_setid(inode)?;
        }
        inode.uid = set.uid.unwrap_or(inode.uid);
        inode.gid = set.gid.unwrap_or(inode.gid);
        inode.project = set.project.unwrap_or(inode.project);
        if let Some(permissions) = set.permissions {
            // Where the groups are unknown the kernel's decision stands: it clears the bit itself.
            let stays = permissions & SET_GID == 0
                || self.caller.mapped
                || self.keeps_set_gid(inode)? != Verdict::No;
            inode.permissions = if stays { permissions } else { permissions & !SET_GID };
        }
        let time = |set: Option<SetTime>, old: Time| match set {
            None => old,
            Some(SetTime::Now) => self.now,
            Some(SetTime::To(to)) => to,
        };
        inode.atime = time(set.atime, inode.atime);
        inode.mtime = time(set.mtime, inode.mtime);
        inode.protection = set.protection.unwrap_or(inode.protection);
        inode.ctime = self.now;
        Ok(())
    }

    fn check_protection(&self, inode: &Inode, set: &SetAttr) -> Result<(), Stop> {
        if set.protection.is_some_and(|new| new != inode.protection)
            && !self.is_capable(Capability::LinuxImmutable)?
        {
            return Err(OpError::NotPermitted.into());
        }
        if set.size.is_some() || set.permissions.is_some() || changes_owner(set) {
            return Ok(may_alter(inode)?);
        }
        match (set.atime, set.mtime) {
            (None, None) if set.protection.is_some() => Ok(()),
            (None, None) | (Some(SetTime::Now), Some(SetTime::Now)) => Ok(may_add(inode)?),
            (_, _) => Ok(may_alter(inode)?),
        }
    }

    fn check_setattr(
        &self,
        ino: Ino,
        inode: &Inode,
        handle: Option<Handle>,
        set: &SetAttr,
    ) -> Result<(), Stop> {
        let owns = self.caller.uid == inode.uid;
        let refuse = |refused: bool| match refused {
            true => Err(Stop::Fail(OpError::NotPermitted)),
            false => Ok(()),
        };
        if let Some(size) = set.size {
            match inode.kind {
                FileKind::Regular => {}
                FileKind::Directory => return Err(OpError::IsDirectory.into()),
                FileKind::Fifo
                | FileKind::CharDevice
                | FileKind::BlockDevice
                | FileKind::Symlink
                | FileKind::Socket => return Err(OpError::Invalid.into()),
            }
            match handle {
                Some(handle) => self.check_handle(ino, handle)?,
                None => self.may(inode, WRITE)?,
            }
            if size > FILE_BYTES_MAX {
                return Err(OpError::FileTooBig.into());
            }
        }
        if let Some(uid) = set.uid {
            refuse(!(owns && uid == inode.uid || self.overrides(Capability::Chown, inode)?))?;
        }
        if let Some(gid) = set.gid {
            // Where the groups are unknown the kernel's check of the new group stands.
            let is_own_group =
                owns && (gid == inode.gid || self.ask(Question::Member(gid))? != Verdict::No);
            refuse(!(is_own_group || self.overrides(Capability::Chown, inode)?))?;
        }
        if set.permissions.is_some() || set.protection.is_some() {
            refuse(set.permissions > Some(0o7777) || !self.is_owner(inode)?)?;
        }
        match (set.atime, set.mtime) {
            (None, None) => Ok(()),
            (Some(SetTime::Now), Some(SetTime::Now)) if owns => Ok(()),
            (Some(SetTime::Now), Some(SetTime::Now)) => self.may(inode, WRITE),
            (_, _) => refuse(!self.is_owner(inode)?),
        }
    }
}
