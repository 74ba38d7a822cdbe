//! Changes of [tagged attributes](crate::format::tags): permissions, entries and totals.
//!
//! # Invariants
//!
//! * An attribute's entries and its part of a total change in the same change as its first part.
//!   The inode's lock orders the writes of one entry, also between clients.
//! * They are written blindly, under the write-only lock [`LockName::TAGS`], which queries take for
//!   reading. A change that writes neither does not take it.
//! * One change alters at most one total.
//! * Without `CAP_SYS_ADMIN`, only the current owner or a caller with `CAP_FOWNER` changes an
//!   attribute, and only one of the [owner's names](tags::OWNER_NAMES). No kernel has checked that.

use super::access::WRITE;
use super::locking::{Wanted, want};
use super::{OpAttempt, Stop};
use crate::client::op::{Capability, OpError, Verdict};
use crate::format::Ino;
use crate::format::counter::Figure;
use crate::format::item::{FileKind, Inode, Time, XattrName};
use crate::format::key::Key;
use crate::format::quota::Usage;
use crate::format::tag_key::TotalName;
use crate::format::tags::{self, Implied, PREFIX, Tags, Total};
use crate::lock::{LockName, Mode};
use crate::mutant;

/// Whether the name is in the namespace of tags.
pub(super) fn is_tagged(name: XattrName<'_>) -> bool {
    name.bytes().starts_with(PREFIX)
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Checks that the caller may read or write such an attribute. No inode flag forbids either.
    pub(super) fn check_tagged(
        &self,
        inode: &Inode,
        name: XattrName<'_>,
        mask: u8,
    ) -> Result<(), Stop> {
        if self.is_granted_to_owner(inode, name.bytes(), mask)? {
            return Ok(());
        }
        let is_refused_openly = mask == WRITE || tags::is_owner_name(name.bytes());
        let error = match (Tags::parse(name.bytes()), mask == WRITE) {
            _ if is_refused_openly && !self.is_capable(Capability::SysAdmin)? => {
                OpError::NotPermitted
            }
            (None, true) => OpError::Invalid,
            (None, false) => OpError::NoData,
            (Some(tags), false) if tags.is_hidden && !self.is_capable(Capability::SysAdmin)? => {
                OpError::NoData
            }
            (Some(_), _) => return self.may(inode, mask),
        };
        Err(error.into())
    }

    /// Whether the caller may make this access without `CAP_SYS_ADMIN`, whatever the mode.
    fn is_granted_to_owner(&self, inode: &Inode, name: &[u8], mask: u8) -> Result<bool, Stop> {
        let is_directory = inode.kind == FileKind::Directory;
        let is_offered = if mask == WRITE {
            let is_empty = self.buffer.as_ref().is_none_or(|value| value.len == 0);
            tags::is_owner_name(name)
                && is_empty
                && (is_directory || inode.kind == FileKind::Regular)
        } else if name == tags::PIN.as_bytes() && is_directory && inode.uid == 0 {
            // It covers the files of all users.
            return Ok(true);
        } else {
            let version = name.strip_prefix(tags::COPY_PREFIX.as_bytes());
            tags::is_owner_name(name)
                || version.and_then(tags::parse_number) == Some(inode.data_version)
        };
        mutant!(AnyUserPins => return Ok(is_offered && !self.caller.mapped));
        // The IDs of a mapped caller cannot be compared with the inode's.
        Ok(is_offered
            && !self.caller.mapped
            && (self.caller.uid == inode.uid
                || self.capable_over(Capability::Fowner, inode)? == Verdict::Yes))
    }

    /// Whether this is the archiver setting one of its attributes, which it must do before it can
    /// free any space.
    pub(super) fn is_archiver(&self, name: XattrName<'_>) -> Result<bool, Stop> {
        mutant!(ArchiverWithoutReserve => return Ok(false));
        mutant!(OwnerUsesReserve => return Ok(tags::is_archiver_name(name.bytes())));
        Ok(tags::is_archiver_name(name.bytes()) && self.is_capable(Capability::SysAdmin)?)
    }

    /// The inode's ctime after a change of this attribute.
    pub(super) fn ctime_after(&self, inode: &Inode, name: XattrName<'_>) -> Time {
        if Tags::hides(name.bytes()) { inode.ctime } else { self.now }
    }

    /// Adds the edits that follow from a change of an attribute's value from `old` to `new`, where
    /// `None` means that it does not exist.
    pub(super) fn edit_tags(
        &mut self,
        name: XattrName<'_>,
        (ino, hash, id): (Ino, u64, u64),
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<(), Stop> {
        let Some(tags) = Tags::parse(name.bytes()) else { return Ok(()) };
        if new.is_some_and(|value| !tags.admits(value)) {
            return Err(OpError::Invalid.into());
        }
        mutant!(TagKeyShared => let id = 0);
        for key in tags.entries(ino, hash, id).filter(|_| old.is_some() != new.is_some()) {
            self.edit_entry(key, new.is_some())?;
        }
        mutant!(TotalAddedTwice if new.is_some() => let old = None);
        let [old, new] = [old, new].map(|value| tags.part(value?).map(|(_, part)| part));
        tags.total.map_or(Ok(()), |name| self.edit_total(name, old, new))
    }

    /// Adds the edits that follow from the deletion of an attribute along with its inode.
    pub(super) fn delete_implied(&mut self, implied: &Implied) -> Result<(), Stop> {
        mutant!(TagOutlivesInode => return Ok(()));
        for key in implied.entries.into_iter().flatten() {
            self.edit_entry(key, false)?;
        }
        implied.part.map_or(Ok(()), |(name, part)| self.edit_total(name, Some(part), None))
    }

    fn edit_entry(&mut self, key: Key, exists: bool) -> Result<(), Stop> {
        self.lock_tags(Mode::WriteOnly)?;
        match exists {
            true => self.fs.changes.create_blind(key),
            false => self.fs.changes.delete_blind(key),
        }
        Ok(())
    }

    fn edit_total(
        &mut self,
        name: TotalName,
        old: Option<Total>,
        new: Option<Total>,
    ) -> Result<(), Stop> {
        let [old, new] = [old, new].map(|part| Usage::from(part.unwrap_or_default()));
        if old != new {
            self.lock_tags(Mode::WriteOnly)?;
            self.fs.changes.charges.add_to(Figure::Total(name), new.minus(old));
        }
        Ok(())
    }

    /// Takes the lock of all entries and totals, which comes last in the order of locks.
    pub(super) fn lock_tags(&mut self, mode: Mode) -> Result<(), Stop> {
        let mut wanted = Wanted::new();
        want(&mut wanted, LockName::TAGS, mode);
        self.lock(wanted)
    }
}
