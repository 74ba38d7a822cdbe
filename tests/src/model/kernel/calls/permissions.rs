//! The permission checks of Linux's VFS on a FUSE mount with `default_permissions`.
//!
//! # Invariants
//!
//! * Access is decided by attributes that are cached or fetched for the check. The sticky bit is
//!   decided by the owner that the lookup returned.
//! * Each check covers the inode that the kernel saw. Another host may have put a different one
//!   under the name by the time the request runs.
//! * Root has all capabilities, and every user may search the mount's root.

use super::Process;
use crate::model::kernel::{Failure, Pin};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Attr, OpError};
use outrider_core::format::item::FileKind;

pub(super) const READ: u8 = 4;
pub(super) const WRITE: u8 = 2;
pub(super) const SEARCH: u8 = 1;
const STICKY: u16 = 0o1000;

type Result = std::result::Result<(), Failure>;

impl Process {
    /// `inode_permission`.
    pub(super) async fn may(&self, pin: &Pin, mask: u8) -> Result {
        let user = self.user();
        if user.uid == 0 || pin.ino == ROOT && mask == SEARCH {
            return Ok(());
        }
        self.check(&self.getattr(pin).await?, mask)
    }

    /// `inode_permission` for a file that is opened. It uses the inode's attributes, which are old
    /// ones if the kernel has discarded the reply.
    pub(super) async fn may_open(&self, pin: &Pin, mask: u8) -> Result {
        if !self.kernel.0.borrow().behaviour.reads_pages {
            return self.may(pin, mask).await;
        }
        let attr = self.inode_attributes(pin).await?;
        if self.user().uid == 0 { Ok(()) } else { self.check(&attr, mask) }
    }

    fn check(&self, attr: &Attr, mask: u8) -> Result {
        let user = self.user();
        let is_member = user.gid == attr.gid || user.groups.contains(&attr.gid);
        let shift = if user.uid == attr.uid { 6 } else { 3 * u32::from(is_member) };
        let is_granted = (attr.permissions >> shift) as u8 & mask == mask;
        if is_granted { Ok(()) } else { Err(Failure::Op(OpError::AccessDenied)) }
    }

    /// `may_create`.
    pub(super) async fn may_create(&self, dir: &Pin) -> Result {
        self.may(dir, WRITE | SEARCH).await
    }

    /// `may_delete`, without the file types.
    pub(super) async fn may_delete(&self, dir: &Pin, victim: &Attr) -> Result {
        self.may(dir, WRITE | SEARCH).await?;
        let uid = self.user().uid;
        if uid == 0 || uid == victim.uid {
            return Ok(());
        }
        let parent = self.getattr(dir).await?;
        let is_allowed = parent.permissions & STICKY == 0 || parent.uid == uid;
        if is_allowed { Ok(()) } else { Err(Failure::Op(OpError::NotPermitted)) }
    }

    /// The check of `vfs_rename` for an inode that gets another parent.
    pub(super) async fn may_reparent(&self, pin: &Pin, attr: &Attr) -> Result {
        if attr.kind == FileKind::Directory { self.may(pin, WRITE).await } else { Ok(()) }
    }
}
