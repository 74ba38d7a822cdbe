//! System calls that list directories.

use super::permissions::READ;
use super::{Path, Process, Result, failed, keeps_pages};
use crate::model::kernel::Pin;
use crate::model::kernel::listing::{Entry, Listing};
use crate::model::kernel::sema::RwMode;
use crate::sim::rng::Chance;
use outrider_core::client::op::{EntryReader, Handle, NameBuf, Omit, Op, OpError, Reply};
use outrider_core::format::item::FileKind;
use outrider_hosted::fuse::Caching;
use std::cell::RefMut;

/// An open directory.
#[must_use]
pub struct OpenDir {
    pin: Pin,
    handle: Handle,
    is_caching: bool,
    /// The position of the next entry.
    pub pos: u64,
}

impl Process {
    fn listing(&self, dir: &Pin) -> RefMut<'_, Listing> {
        RefMut::map(self.kernel.0.borrow_mut(), |state| &mut state.inode(dir.ino).listing)
    }

    /// Lists a directory.
    pub async fn list(&self, path: &Path) -> Result<()> {
        let open = async || match self.walk(path).await? {
            (pin, FileKind::Directory) => self.opendir(&pin).await,
            _ => failed(OpError::NotDirectory),
        };
        let mut dir = self.retried(open).await?;

        let listed = async {
            while !self.getdents(&mut dir, usize::MAX).await?.is_empty() {}
            Ok(())
        };
        let listed = listed.await;
        self.closedir(dir);
        listed
    }

    /// Opens a directory that is in use.
    pub async fn opendir(&self, dir: &Pin) -> Result<OpenDir> {
        self.may(dir, READ).await?;
        self.listing(dir).users += 1;
        let done = self.request(Op::Opendir { ino: dir.ino }).await;
        let done = done.inspect_err(|_| self.listing(dir).users -= 1)?;
        let (Reply::Opened(handle), reply) = (done.reply, self.last_reply()) else {
            panic!("not opened")
        };
        if !keeps_pages(reply) && !self.kernel.0.borrow().behaviour.opendir_keeps_pages {
            self.listing(dir).drop_pages();
        }
        let is_caching =
            matches!(reply.caching, Some(Caching::ReadThrough | Caching::DropAndReadThrough));
        self.listing(dir).handles += u32::from(is_caching);
        Ok(OpenDir { pin: self.kernel.pin(dir.ino), handle, is_caching, pos: 0 })
    }

    /// Closes a directory.
    pub fn closedir(&self, OpenDir { pin, handle, is_caching, .. }: OpenDir) {
        self.listing(&pin).handles -= u32::from(is_caching);
        self.listing(&pin).users -= 1;
        self.release(Op::Releasedir { ino: pin.ino, handle });
    }

    /// Drops the pages of a listing, as under memory pressure.
    pub fn reclaim_pages(&self, dir: &Pin) {
        self.listing(dir).drop_pages();
    }

    /// Forgets an incomplete listing that is not in use, as the eviction of its inode does.
    pub fn reclaim_partial_listing(&self, dir: &Pin) {
        self.listing(dir).reclaim_if_partial();
    }

    /// Up to `count` further names; none at the end.
    pub async fn getdents(&self, dir: &mut OpenDir, count: usize) -> Result<Vec<Vec<u8>>> {
        let _held = self.lock(&dir.pin, RwMode::Shared).await;
        if dir.is_caching && dir.pos == 0 {
            self.state().is_listing = true;
            let attributes = self.getattr(&dir.pin).await;
            self.state().is_listing = false;
            attributes?;
        }
        let cached = dir.is_caching.then(|| self.listing(&dir.pin).read(dir.pos, count)).flatten();
        let entries = match cached {
            Some(entries) => {
                let state = self.kernel.0.borrow();
                state.counts.borrow_mut().cache_hits += 1;
                state.counts.borrow_mut().listing_hits += 1;
                entries
            }
            None => self.readdir(dir, count).await?,
        };
        dir.pos = entries.last().map_or(dir.pos, |entry| entry.next);
        Ok(entries.into_iter().map(|entry| entry.name).collect())
    }

    async fn readdir(&self, dir: &OpenDir, count: usize) -> Result<Vec<Entry>> {
        let (ino, handle, from) = (dir.pin.ino, dir.handle, dir.pos);
        let plus = from == 0 || self.kernel.0.borrow_mut().rng.chance(Chance::EVEN);
        let list = self
            .request(Op::Readdir { ino, handle, from, plus, omit: Omit::Nothing, rewound: false })
            .await?
            .data;
        let reply = self.last_reply();
        let copy = EntryReader::new(&list).map(|it| Entry { name: it.name.into(), next: it.next });
        let entries: Vec<_> = copy.take(count).collect();
        if dir.is_caching {
            self.listing(&dir.pin).fill(from, &entries, reply.caching != Some(Caching::Bypass));
        }
        for listed in EntryReader::new(&list) {
            // `.` and `..` are no valid names.
            let (Ok(name), Some(attr)) = (NameBuf::parse(listed.name), listed.attr) else {
                continue;
            };
            if self.kernel.0.borrow().in_lookup.contains(&(ino, name.clone())) {
                self.kernel.0.borrow_mut().forgets.push_back((attr.ino, 1));
            } else {
                // An entry that has moved meanwhile is not cached.
                let _ = self.instantiate(&dir.pin, &name, &attr, reply).await;
            }
        }
        Ok(entries)
    }
}
