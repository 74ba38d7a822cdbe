//! Permission checks by mode bits, ownership, capabilities and inode flags.
//!
//! The rules are in [`op`](crate::client::op). The checks that are repeated for a kernel's requests
//! on directory entries are in [`recheck`](super::recheck).

use super::{OpAttempt, Stop};
use crate::client::op::{Capability, OpError, OpenAccess, OpenHow, Question, Verdict};
use crate::format::Ino;
use crate::format::item::{FileKind, Inode};

pub(super) const SET_UID: u16 = 0o4000;
pub(super) const SET_GID: u16 = 0o2000;
pub(super) const STICKY: u16 = 0o1000;
pub(super) const READ: u8 = 4;
pub(super) const WRITE: u8 = 2;
pub(super) const SEARCH: u8 = 1;

const GROUP_EXECUTE: u16 = 0o010;
const ANY_EXECUTE: u16 = 0o111;

/// An inode and the directory in which the request found it.
#[derive(Clone, Copy)]
pub(super) struct Entry<'i> {
    pub(super) dir: Ino,
    pub(super) ino: Ino,
    pub(super) inode: &'i Inode,
}

/// Checks that the inode is not immutable, so that data or entries may be added.
pub(super) fn may_add(inode: &Inode) -> Result<(), OpError> {
    if inode.protection.immutable { Err(OpError::NotPermitted) } else { Ok(()) }
}

/// Checks that the inode is neither immutable nor append-only.
pub(super) fn may_alter(inode: &Inode) -> Result<(), OpError> {
    if inode.protection.append_only { Err(OpError::NotPermitted) } else { may_add(inode) }
}

/// The permissions that opening a file in this way needs.
pub(super) fn open_mask(how: OpenHow) -> u8 {
    let mask = match how.access {
        OpenAccess::Read => READ,
        OpenAccess::Write | OpenAccess::Append => WRITE,
        OpenAccess::ReadWrite | OpenAccess::ReadAppend => READ | WRITE,
        OpenAccess::Execute => SEARCH,
    };
    if how.truncate { mask | WRITE } else { mask }
}

impl OpAttempt<'_, '_, '_, '_> {
    pub(super) fn is_root(&self) -> bool {
        self.caller.uid == 0
    }

    /// Whether the caller may perform a privileged operation that does not depend on ownership.
    pub(super) fn is_privileged(&self) -> bool {
        self.caller.checked || self.is_root()
    }

    /// The answer to a question. If there is none yet, ends the attempt to ask the platform.
    pub(super) fn ask(&self, question: Question) -> Result<Verdict, Stop> {
        self.caller.verdict(question).ok_or(Stop::Ask(question))
    }

    /// Whether the caller has a capability for this inode. An unchecked caller has all if it is
    /// root, and otherwise none.
    pub(super) fn capable_over(
        &self,
        capability: Capability,
        inode: &Inode,
    ) -> Result<Verdict, Stop> {
        match self.caller.checked {
            true => self.ask(Question::CapableOver(capability, inode.uid, inode.gid)),
            false => Ok(self.is_root().into()),
        }
    }

    /// Whether the caller has a capability for the whole host. If that is unknown, root has it.
    pub(super) fn is_capable(&self, capability: Capability) -> Result<bool, Stop> {
        let verdict = match self.caller.checked {
            true => self.ask(Question::Capable(capability))?,
            false => Verdict::Unknown,
        };
        Ok(verdict == Verdict::Yes || verdict == Verdict::Unknown && self.is_root())
    }

    /// Whether a capability lets the caller change the inode as its owner could. For root and for
    /// mapped callers the kernel's check stands.
    pub(super) fn overrides(&self, capability: Capability, inode: &Inode) -> Result<bool, Stop> {
        Ok(self.is_root()
            || self.caller.mapped
            || self.capable_over(capability, inode)? == Verdict::Yes)
    }

    pub(super) fn is_owner(&self, inode: &Inode) -> Result<bool, Stop> {
        Ok(self.caller.uid == inode.uid || self.overrides(Capability::Fowner, inode)?)
    }

    /// Whether the caller may have set-group-ID on an inode with these owners.
    pub(super) fn keeps_set_gid(&self, inode: &Inode) -> Result<Verdict, Stop> {
        if self.is_root() {
            return Ok(Verdict::Yes);
        }
        match self.ask(Question::Member(inode.gid))? {
            Verdict::Yes => Ok(Verdict::Yes),
            member => Ok(member.max(self.capable_over(Capability::Fsetid, inode)?)),
        }
    }

    /// Checks that the caller has all the permissions in the mask, unless a kernel has.
    pub(super) fn may(&self, inode: &Inode, mask: u8) -> Result<(), Stop> {
        if self.caller.checked {
            return Ok(());
        }
        let bits = inode.permissions;
        let bits = if self.is_root() {
            let executable = inode.kind == FileKind::Directory || bits & ANY_EXECUTE != 0;
            READ | WRITE | if executable { SEARCH } else { 0 }
        } else if self.caller.uid == inode.uid {
            (bits >> 6) as u8
        } else if self.group_matters(bits, mask)
            && self.ask(Question::Member(inode.gid))? == Verdict::Yes
        {
            (bits >> 3) as u8
        } else {
            bits as u8
        };
        if bits & mask == mask { Ok(()) } else { Err(OpError::AccessDenied.into()) }
    }

    /// Whether the answer differs between members of the group and others.
    fn group_matters(&self, bits: u16, mask: u8) -> bool {
        let grants = |bits: u8| bits & mask == mask;
        grants((bits >> 3) as u8) != grants(bits as u8)
    }

    /// Clears set-user-ID, and set-group-ID if the file is group-executable or the caller may not
    /// keep it.
    pub(super) fn clear_setid(&self, inode: &mut Inode) -> Result<(), Stop> {
        if inode.permissions & (SET_UID | SET_GID) == 0
            || self.caller.may_keep_setid && self.is_capable(Capability::Fsetid)?
        {
            return Ok(());
        }
        inode.permissions &= !SET_UID;
        let bits = inode.permissions;
        if bits & SET_GID != 0
            && (bits & GROUP_EXECUTE != 0 || self.keeps_set_gid(inode)? != Verdict::Yes)
        {
            inode.permissions &= !SET_GID;
        }
        Ok(())
    }

    /// Checks that the caller may remove an entry, as by rmdir(2) (`as_directory`) or unlink(2).
    pub(super) fn may_remove(
        &mut self,
        parent: &Inode,
        entry: Entry<'_>,
        as_directory: bool,
    ) -> Result<(), Stop> {
        let Entry { dir, inode, .. } = entry;
        self.may_in(dir, parent, WRITE | SEARCH)?;
        may_alter(parent)?;
        may_alter(inode)?;
        self.check_sticky(parent, entry)?;
        match (as_directory, inode.kind == FileKind::Directory) {
            (true, false) => Err(OpError::NotDirectory.into()),
            (false, true) => Err(OpError::IsDirectory.into()),
            (true, true) | (false, false) => Ok(()),
        }
    }

    /// The mode bits and group of an inode created in this directory.
    pub(super) fn inherit(
        &self,
        parent: &Inode,
        kind: FileKind,
        asked: u16,
        masked: u16,
    ) -> Result<(u16, u32), Stop> {
        if parent.permissions & SET_GID == 0 {
            return Ok((masked, self.caller.gid));
        }
        if kind == FileKind::Directory {
            return Ok((masked | SET_GID, parent.gid));
        }
        let given = masked & SET_GID != 0 && asked & GROUP_EXECUTE != 0;
        let taken = given && self.keeps_set_gid(parent)? != Verdict::Yes;
        Ok((if taken { masked & !SET_GID } else { masked }, parent.gid))
    }
}
