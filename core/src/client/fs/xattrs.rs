//! Extended attributes. Access control lists are interpreted in [`acls`](super::acls), and tags in
//! [`tags`](super::tags).
//!
//! # Invariants
//!
//! * All parts of an xattr change atomically. An xattr that is replaced keeps its id.

use super::access::{READ, STICKY, WRITE, may_add, may_alter};
use super::pools::admission::Effect;
use super::read::value_buf;
use super::tags::is_tagged;
use super::{OpAttempt, Stop};
use crate::client::acl::AclKind;
use crate::client::op::{Capability, OpError, Reply, VALUE_BYTES_MAX, XattrMode};
use crate::format::Ino;
use crate::format::item::VALUE_BYTES_MAX as PART_BYTES;
use crate::format::item::{FileKind, Inode, ValueBuf, Xattr, XattrHead, XattrName};
use crate::format::key::{ItemKey, Key, name_hash};
use crate::format::tags::Tags;
use crate::lock::Mode;

pub(super) const TRUSTED: &[u8] = b"trusted.";

/// The namespace of ACLs, and of nothing else. Programs that list a directory read them, and treat
/// a permission error as a failure.
const SYSTEM: &[u8] = b"system.";

/// File capabilities.
const CAPABILITY: &[u8] = b"security.capability";

/// The location and first part of a stored xattr.
pub(super) struct Stored {
    id: u64,
    parts: u8,
    head: (ValueBuf, usize),
}

impl Stored {
    fn head(&self) -> Result<XattrHead<'_>, Stop> {
        let (buf, len) = &self.head;
        Ok(XattrHead::parse(&buf[..*len])?)
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Checks that the caller may read or write the xattr with this name.
    pub(super) fn check_xattr(
        &self,
        inode: &Inode,
        name: XattrName<'_>,
        mask: u8,
    ) -> Result<(), Stop> {
        if is_tagged(name) {
            return self.check_tagged(inode, name, mask);
        }
        if mask == WRITE {
            may_alter(inode)?;
        }
        let hidden = if mask == WRITE { OpError::NotPermitted } else { OpError::NoData };
        let allowed = |allowed: bool| if allowed { Ok(()) } else { Err(Stop::Fail(hidden)) };
        let bytes = name.bytes();
        let dot = bytes.iter().position(|byte| *byte == b'.');
        let prefix = dot.map_or(bytes, |dot| &bytes[..=dot]);
        match prefix {
            b"user." => {
                allowed(matches!(inode.kind, FileKind::Regular | FileKind::Directory))?;
                let sticky = inode.kind == FileKind::Directory && inode.permissions & STICKY != 0;
                allowed(!(sticky && mask == WRITE) || self.is_owner(inode)?)?;
                self.may(inode, mask)?;
            }
            TRUSTED => allowed(self.is_privileged())?,
            b"security." => allowed(self.is_privileged() || mask == READ)?,
            SYSTEM if AclKind::of(name).is_some() => {
                if inode.kind == FileKind::Symlink {
                    return Err(OpError::NotSupported.into());
                }
                allowed(mask == READ || self.is_owner(inode)?)?;
            }
            SYSTEM => return Err(OpError::NotSupported.into()),
            _ => {
                self.may(inode, mask)?;
                return Err(OpError::NotSupported.into());
            }
        }
        if prefix == bytes { Err(OpError::Invalid.into()) } else { Ok(()) }
    }

    /// The xattr with this name. Xattrs whose names have the same hash are adjacent.
    pub(super) fn find_xattr(
        &mut self,
        ino: Ino,
        name: XattrName<'_>,
    ) -> Result<Option<Stored>, Stop> {
        let hash = name_hash(&self.fs.secret, name.bytes());
        let (mut first, last) =
            (Key::xattr(ino, hash, 0, 0), Key::xattr(ino, hash, u64::MAX, u8::MAX));
        while let Some(item) = self.next(first, last, &mut value_buf())? {
            let ItemKey::Xattr { ino: _, hash: _, id, part: 0 } = item.key else {
                return Err(OpError::Io.into());
            };
            let head = XattrHead::parse(item.value)?;
            if head.name == name {
                let parts = head.parts();
                let mut buf = [0; PART_BYTES];
                buf[..item.value.len()].copy_from_slice(item.value);
                return Ok(Some(Stored { id, parts, head: (buf, item.value.len()) }));
            }
            first = Key::xattr(ino, hash, id.checked_add(1).ok_or(OpError::Io)?, 0);
        }
        Ok(None)
    }

    pub(super) fn getxattr(&mut self, ino: Ino, name: XattrName<'_>) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        let inode = self.inode(ino)?;
        self.check_xattr(&inode, name, READ)?;
        let stored = self.find_xattr(ino, name)?.ok_or(OpError::NoData)?;
        let Some(buffer) = self.buffer.take() else {
            return Ok(Reply::Size(stored.head()?.value_len as u32));
        };
        buffer.len = self.read_xattr(ino, name, &stored, buffer.buf)?;
        Ok(Reply::Bytes)
    }

    /// Reads an xattr's value and returns its length.
    pub(super) fn read_xattr(
        &mut self,
        ino: Ino,
        name: XattrName<'_>,
        stored: &Stored,
        into: &mut [u8],
    ) -> Result<usize, Stop> {
        let head = stored.head()?;
        let room = into.get_mut(..head.value_len).ok_or(OpError::Range)?;
        room[..head.start.len()].copy_from_slice(head.start);
        let mut at = head.start.len();
        let hash = name_hash(&self.fs.secret, name.bytes());
        for part in 1..stored.parts {
            let mut value = value_buf();
            let value = self.get(Key::xattr(ino, hash, stored.id, part), &mut value)?;
            let bytes = head.parse_part(part, value.ok_or(OpError::Io)?)?;
            room[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        }
        Ok(at)
    }

    pub(super) fn setxattr(
        &mut self,
        ino: Ino,
        name: XattrName<'_>,
        mode: XattrMode,
    ) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        self.check_xattr(&inode, name, WRITE)?;
        let is_archiver = self.is_archiver(name)?;
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        let value = buffer.buf.get(..buffer.len).ok_or(OpError::Invalid)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(OpError::TooBig.into());
        }
        let before = self.find_xattr(ino, name)?;
        mode.check(before.is_some())?;
        let mut new = Inode { ctime: self.ctime_after(&inode, name), ..inode };
        self.lock_indices(&[(Some(&inode), false)])?;
        self.fs.changes.clear();
        self.edit_xattr(ino, &mut new, name, before.as_ref(), Some(value))?;
        self.rewrite_inode(ino, &inode, new, false);
        let effect = is_archiver.then(|| self.effect()).transpose()?;
        self.apply_as(effect.map(|effect| effect.max(Effect::Converts)))?;
        Ok(Reply::Empty)
    }

    /// Adds the edits that set an xattr, or remove it if `value` is `None`, and updates `inode`.
    pub(super) fn edit_xattr(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        name: XattrName<'_>,
        before: Option<&Stored>,
        value: Option<&[u8]>,
    ) -> Result<(), Stop> {
        let id = before.map_or(inode.next_xattr_id, |stored| stored.id);
        if before.is_none() && value.is_some() {
            inode.next_xattr_id = id.checked_add(1).ok_or(OpError::NoSpace)?;
        }
        let xattr = Xattr::new(name, value.unwrap_or_default()).ok_or(OpError::TooBig)?;
        let old_parts = before.map_or(0, |stored| stored.parts);
        let new_parts = if value.is_some() { xattr.parts() } else { 0 };
        self.charge_xattr(inode, name, [old_parts, new_parts])?;
        let hash = name_hash(&self.fs.secret, name.bytes());
        let old = before.map(Stored::head).transpose()?.map(|head| head.start);
        self.edit_tags(name, (ino, hash, id), old, value)?;
        let mut buf = [0; PART_BYTES];
        for part in 0..new_parts.max(old_parts) {
            let key = Key::xattr(ino, hash, id, part);
            match (part < old_parts, part < new_parts) {
                (true, true) => self.fs.changes.replace(key, xattr.emit(part, &mut buf)),
                (false, _) => self.fs.changes.create(key, xattr.emit(part, &mut buf)),
                (true, false) => self.fs.changes.delete(key),
            }
        }
        Ok(())
    }

    pub(super) fn removexattr(&mut self, ino: Ino, name: XattrName<'_>) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Write)])?;
        let inode = self.inode(ino)?;
        if !is_tagged(name) {
            may_add(&inode)?;
        }
        // The kernel removes capabilities on behalf of any writer, and rejects other unprivileged
        // callers itself.
        if name.bytes() != CAPABILITY {
            self.check_xattr(&inode, name, WRITE)?;
        }
        match self.find_xattr(ino, name)? {
            Some(stored) => self.delete_xattr(ino, &inode, name, &stored)?,
            // Removing an absent ACL succeeds.
            None if AclKind::of(name).is_some() => {}
            None => return Err(OpError::NoData.into()),
        }
        Ok(Reply::Empty)
    }

    fn delete_xattr(
        &mut self,
        ino: Ino,
        inode: &Inode,
        name: XattrName<'_>,
        stored: &Stored,
    ) -> Result<(), Stop> {
        self.lock_indices(&[(Some(inode), false)])?;
        self.fs.changes.clear();
        let mut new = Inode { ctime: self.ctime_after(inode, name), ..*inode };
        self.edit_xattr(ino, &mut new, name, Some(stored), None)?;
        self.rewrite_inode(ino, inode, new, false);
        self.apply()
    }

    /// Removes a file's capabilities, before its data or owner changes.
    pub(super) fn drop_capabilities(&mut self, ino: Ino) -> Result<(), Stop> {
        let inode = self.inode(ino)?;
        if inode.next_xattr_id == 0 {
            return Ok(());
        }
        let name = XattrName::parse(CAPABILITY).expect("the xattr name is valid");
        match self.find_xattr(ino, name)? {
            Some(stored) => self.delete_xattr(ino, &inode, name, &stored),
            None => Ok(()),
        }
    }

    /// Whether the file has capabilities.
    pub(super) fn has_capabilities(&mut self, ino: Ino) -> Result<bool, Stop> {
        let name = XattrName::parse(CAPABILITY).expect("the xattr name is valid");
        Ok(self.find_xattr(ino, name)?.is_some())
    }

    /// Lists xattr names, resuming after the last one after each wait.
    pub(super) fn listxattr(&mut self, ino: Ino) -> Result<Reply, Stop> {
        self.claim(ino, false)?;
        self.lock_inodes(&[(ino, Mode::Read)])?;
        self.inode(ino)?;
        let last = Key::xattr(ino, u64::MAX, u64::MAX, u8::MAX);
        loop {
            let first = self.task.cursor().unwrap_or(Key::xattr(ino, 0, 0, 0));
            let mut value = value_buf();
            let Some(item) = self.next(first, last, &mut value)? else { break };
            let ItemKey::Xattr { ino: _, hash, id, part: 0 } = item.key else {
                return Err(OpError::Io.into());
            };
            let head = XattrHead::parse(item.value)?;
            let name = head.name.bytes();
            if !Tags::hides(name)
                && (!name.starts_with(TRUSTED) || self.is_capable(Capability::SysAdmin)?)
            {
                self.list_name(head.name)?;
            }
            *self.task.cursor() = Some(Key::xattr(ino, hash, id, u8::MAX));
        }
        match &mut self.buffer {
            None => Ok(Reply::Size(self.task.progress)),
            Some(buffer) => {
                buffer.len = self.task.progress as usize;
                Ok(Reply::Bytes)
            }
        }
    }

    fn list_name(&mut self, name: XattrName<'_>) -> Result<(), Stop> {
        let (at, len) = (self.task.progress as usize, name.bytes().len());
        if let Some(buffer) = &mut self.buffer {
            let room = buffer.buf.get_mut(at..=at + len).ok_or(OpError::Range)?;
            room[..len].copy_from_slice(name.bytes());
            room[len] = 0;
        }
        let listed = self.task.progress.checked_add(len as u32 + 1);
        self.task.progress = listed.ok_or(OpError::Range)?;
        Ok(())
    }
}
