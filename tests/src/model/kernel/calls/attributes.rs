//! System calls that read and change attributes, and how their replies are cached.
//!
//! A truncation follows a read of the file's capabilities. If it extends the file, stat(2)
//! meanwhile shows at most the cached size.

use super::{File, Path, Process, Result};
use crate::model::kernel::cache::{Acl, CachedInode, ReplyCacheInfo};
use crate::model::kernel::sema::RwMode;
use crate::model::kernel::{Failure, Pin};
use outrider_core::client::acl::AclKind;
use outrider_core::client::op::{Attr, Handle, Op, OpError, Reply, SetAttr, XattrNameBuf};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use std::cell::RefMut;
use std::rc::Rc;

impl Process {
    pub(super) fn cached(&self, pin: &Pin) -> RefMut<'_, CachedInode> {
        RefMut::map(self.kernel.0.borrow_mut(), |state| &mut state.inode(pin.ino).cached)
    }

    /// Applies the attributes of a reply. A file's new `mtime` or size drops its pages.
    pub(super) async fn apply(&self, reply: &ReplyCacheInfo, attr: &Attr) {
        let old_size = self.kernel.cached_size(attr.ino);
        let is_modified = self.kernel.0.borrow_mut().cache_attributes(reply, attr);
        let is_resized = self.kernel.0.borrow().behaviour.reads_pages
            && self.kernel.cached_size(attr.ino) != old_size;
        if attr.kind != FileKind::Regular {
            return;
        }

        if is_resized {
            self.kernel.truncate_pages(self.pid, attr.ino, attr.size).await;
        }
        if is_modified || is_resized {
            self.kernel.drop_pages(self.pid, attr.ino, 0..u64::MAX).await;
            self.kernel.preempt(self.pid).await;
        }
    }

    /// The attributes that stat(2) shows.
    pub async fn getattr(&self, pin: &Pin) -> Result<Attr> {
        if let Some(attr) = self.kernel.getattr_cached(self.round(), pin.ino) {
            return Ok(attr);
        }
        self.cached(pin).acl = Acl::NotCached;
        let Reply::Attr(mut attr) = self.request(Op::Getattr { ino: pin.ino }).await?.reply else {
            panic!("no attributes");
        };
        self.apply(&self.last_reply(), &attr).await;
        if let CachedInode { size: old_size, resizing_to: Some(size), .. } = *self.cached(pin)
            && size > old_size
        {
            attr.size = attr.size.min(old_size);
        }
        Ok(attr)
    }

    /// The attributes by which Linux checks permissions: older ones, if it discards the reply.
    pub async fn inode_attributes(&self, pin: &Pin) -> Result<Attr> {
        self.getattr(pin).await?;
        Ok(self.cached(pin).attr.expect("the first reply is stored"))
    }

    /// The access ACL; empty if the inode has none.
    pub async fn acl(&self, pin: &Pin) -> Result<Vec<u8>> {
        let counts = Rc::clone(&self.kernel.0.borrow().counts);
        match &mut self.cached(pin).acl {
            Acl::Cached(bytes) => {
                counts.borrow_mut().cache_hits += 1;
                return Ok(bytes.clone());
            }
            acl @ Acl::NotCached => *acl = Acl::Requested(self.pid),
            Acl::Requested(_) => {}
        }
        let name = XattrNameBuf::parse(AclKind::Access.name().bytes()).expect("a name");
        let read = match self.request(Op::Getxattr { ino: pin.ino, name }).await {
            Err(Failure::Op(OpError::NoData | OpError::NotSupported)) => Ok(Vec::new()),
            result => result.map(|done| done.data),
        };
        if self.cached(pin).acl == Acl::Requested(self.pid) {
            self.cached(pin).acl = read.clone().map_or(Acl::NotCached, Acl::Cached);
        }
        read
    }

    /// Truncates or extends an open file.
    pub async fn ftruncate(&self, file: &File, size: u64) -> Result<()> {
        let _held = self.lock(&file.pin, RwMode::Exclusive).await;
        self.change(
            &file.pin,
            Some(file.handle),
            SetAttr { size: Some(size), ..SetAttr::default() },
        )
        .await
    }

    /// Sends SETATTR, under the inode's lock.
    async fn change(&self, pin: &Pin, handle: Option<Handle>, set: SetAttr) -> Result<()> {
        if set.size.is_some() {
            let name = XattrNameBuf::parse(b"security.capability").expect("a name");
            // Linux takes any error to mean that the file has none.
            let _ = self.request(Op::Getxattr { ino: pin.ino, name }).await;
        }
        self.cached(pin).resizing_to = set.size;
        let done = self.request(Op::Setattr { ino: pin.ino, handle, set }).await;
        // Linux ignores other sizes until it has cleared the pages.
        if done.is_err() || !self.kernel.0.borrow().behaviour.reads_pages {
            self.cached(pin).resizing_to = None;
        }
        let Reply::Attr(attr) = done?.reply else { panic!("no attributes") };
        self.apply(&self.last_reply(), &attr).await;
        self.cached(pin).resizing_to = None;
        Ok(())
    }

    /// An open file's attributes.
    pub async fn fstat(&self, file: &File) -> Result<Attr> {
        self.getattr(&file.pin).await
    }

    /// Attributes.
    pub async fn stat(&self, path: &Path) -> Result<()> {
        self.retried(async || {
            let (pin, _) = self.walk(path).await?;
            self.getattr(&pin).await.map(drop)
        })
        .await
    }

    /// Changes permissions.
    pub async fn chmod(&self, path: &Path, permissions: u16) -> Result<()> {
        self.setattr(path, SetAttr { permissions: Some(permissions), ..SetAttr::default() }).await
    }

    /// Changes attributes. Whether the caller owns the inode is left to the mount, as it is by a
    /// kernel whose cached owner is out of date.
    pub async fn setattr(&self, path: &Path, set: SetAttr) -> Result<()> {
        self.retried(async || {
            let (pin, _) = self.walk(path).await?;
            let _held = self.lock(&pin, RwMode::Exclusive).await;
            self.change(&pin, None, set).await
        })
        .await
    }

    /// Reads or changes extended attributes. Only a change takes the inode's lock.
    pub async fn xattr(&self, path: &Path, op: impl Fn(Ino) -> Op, value: &[u8]) -> Result<()> {
        self.retried(async || {
            let (pin, _) = self.walk(path).await?;
            let op = op(pin.ino);
            let _held = match op {
                Op::Setxattr { .. } | Op::Removexattr { .. } => {
                    Some(self.lock(&pin, RwMode::Exclusive).await)
                }
                _ => None,
            };
            self.request_with(op, value.to_vec()).await.map(|_| ())
        })
        .await
    }
}
