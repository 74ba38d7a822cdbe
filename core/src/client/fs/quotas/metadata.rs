//! The charge for extended attributes and hard links, whose number no limit on inodes bounds.
//!
//! # Invariants
//!
//! * `Inode::metadata_sectors` is at least what these have grown by since the feature was enabled.
//!   Removing older ones may lower it too, so nothing has to record which were charged.
//! * Only growth into a further block can be refused.

use super::accounts::Resource;
use crate::client::fs::tags::is_tagged;
use crate::client::fs::xattrs::TRUSTED;
use crate::client::fs::{OpAttempt, Stop};
use crate::client::op::OpError;
use crate::format::item::{Inode, XattrName};
use crate::format::quota::accounts;
use crate::mutant;

/// The three items of a directory entry with the longest name.
const LINK_SECTORS: u32 = 2;

impl OpAttempt<'_, '_, '_, '_> {
    /// Sets the link count of an inode other than a directory. Its first link is free.
    pub(in crate::client::fs) fn set_links(
        &mut self,
        inode: &mut Inode,
        links: u32,
    ) -> Result<(), Stop> {
        let before = core::mem::replace(&mut inode.nlink, links);
        self.charge_metadata(inode, [before, links].map(|it| it.saturating_sub(1) * LINK_SECTORS))
    }

    /// Charges a sector for each part of an xattr, given their numbers before and after. The xattrs
    /// of administrators and agents are free, so that no limit stops an archiver or an export.
    pub(in crate::client::fs) fn charge_xattr(
        &mut self,
        inode: &mut Inode,
        name: XattrName<'_>,
        parts: [u8; 2],
    ) -> Result<(), Stop> {
        if is_tagged(name) || name.bytes().starts_with(TRUSTED) {
            return Ok(());
        }
        self.charge_metadata(inode, parts.map(u32::from))
    }

    fn charge_metadata(&mut self, inode: &mut Inode, [old, new]: [u32; 2]) -> Result<(), Stop> {
        let (blocks, sectors) = (inode.charged_blocks(), &mut inode.metadata_sectors);
        if new < old {
            *sectors = sectors.saturating_sub(old - new);
        } else if self.cx.has_metadata_quotas {
            *sectors = sectors.checked_add(new - old).ok_or(OpError::NoSpace)?;
        }
        mutant!(MetadataUnlimited => return Ok(()));
        match inode.charged_blocks().saturating_sub(blocks) {
            0 => Ok(()),
            added => self.admit(&accounts(inode), Resource::Blocks, (added, added)).map(drop),
        }
    }
}
