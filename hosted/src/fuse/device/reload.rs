//! Passing a connection to another process, in a reload or after a crash.
//!
//! # Invariants
//!
//! * No request waits for a reply from a process that has died. From Linux 6.9 the watchdog has the
//!   kernel send such requests again. Before that, the mount reads from a
//!   [channel of its own](super::clone), so that its exit fails them.
//! * A request that is sent again may have been executed. It is refused if it changes anything.

use super::clone::clone_channel;
use super::sync_page::SyncPage;
use super::{Mount, Replies};
use crate::fuse::Filesystem;
use crate::fuse::atime::Relatime;
use crate::fuse::decode::{Caching, ReplyFormat};
use crate::fuse::mounting::{MountPoint, Options};
use crate::fuse::wire::init;
use crate::sys::bundle::Fd;
use crate::sys::saved;
use outrider_core::client::op::{Op, RequestId};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

impl Replies {
    /// Stops or resumes the reading of requests. They wait in the kernel meanwhile.
    pub fn pause_reading(&self, is_paused: bool) {
        self.0.reader_pause.set(is_paused);
    }

    /// The number of requests without a reply. `None` unless reading is paused, and no thread is
    /// passing on a request or a reply.
    #[must_use]
    pub fn unanswered(&self) -> Option<usize> {
        let in_flight = self.0.in_flight();
        self.0.reader_pause.is_quiet().then(|| in_flight.len())
    }

    /// Allows the reply to a file lock request that a predecessor has read.
    pub fn expect_reply(&self, id: RequestId) {
        self.0.in_flight().insert(id.0, ReplyFormat::Plain);
    }

    /// The same for a read, or an open for writing, that waits for offline data.
    pub fn expect_waiter(&self, id: RequestId, op: &Op, direct: bool) {
        let format = match op {
            Op::Open { .. } => ReplyFormat::File {
                writes: true,
                direct,
                takes_copies: false,
                has_atime: false,
                caching: Caching::DropAndBypass,
            },
            _ if direct => ReplyFormat::Direct,
            _ => ReplyFormat::Plain,
        };
        self.0.in_flight().insert(id.0, format);
    }
}

impl Mount {
    /// Whether another process could take over after a crash.
    #[must_use]
    pub fn is_restartable(&self) -> bool {
        self.flags & init::HAS_RESEND != 0 || self.anchor.is_some()
    }

    /// What a process needs to [adopt](Self::adopt) the mount after this one has exited.
    pub fn save(&self) -> io::Result<saved::Fuse> {
        let device = &self.device;
        Ok(saved::Fuse {
            fuse: Fd::copy(self.anchor.as_ref().unwrap_or(&device.fd))?,
            fuse_channel: None,
            fuse_flags: self.flags,
            writes_back_copies: device.writes_back_copies.load(SeqCst),
            receives_syncfs: device.superblock.has_synced.load(SeqCst),
            flushes_on_close: false,
            point: self.point.save()?,
            page: device
                .sync_page
                .as_ref()
                .map(|page| page.save())
                .transpose()?
                .unwrap_or_default(),
        })
    }

    /// The same for a reload, in which requests stay in flight.
    pub fn save_with_requests(&self) -> io::Result<saved::Fuse> {
        Ok(saved::Fuse {
            fuse_channel: self.anchor.as_ref().map(|_| Fd::copy(&self.device.fd)).transpose()?,
            flushes_on_close: self.device.has_locked.load(SeqCst),
            ..self.save()?
        })
    }

    /// Like [`new`](Self::new), for a file system that a predecessor has mounted.
    pub fn adopt<F: Filesystem>(
        saved: saved::Fuse,
        options: &Options,
        filesystem: impl FnOnce(Replies) -> Arc<F>,
    ) -> io::Result<Mount> {
        let Fd(connection) = saved.fuse;
        let (fd, anchor) = match saved.fuse_channel {
            Some(Fd(channel)) => (channel, Some(connection)),
            None => (connection, None),
        };
        let relatime = Relatime::new(options)?;
        let point = MountPoint::restore(saved.point)?;
        let sync_page = SyncPage::restore(saved.page)?;
        let mut mount = Mount::assemble(fd, point, sync_page, options, relatime)?;
        mount.anchor = anchor;
        let device = &mount.device;
        device.writes_back_copies.store(saved.writes_back_copies, SeqCst);
        device.superblock.has_synced.store(saved.receives_syncfs, SeqCst);
        device.has_locked.store(saved.flushes_on_close, SeqCst);
        mount.start(saved.fuse_flags, options, filesystem)?;
        Ok(mount)
    }

    /// Reads from a channel of its own, if the kernel cannot resend requests. Call it before the
    /// first is read. After a failure the mount is not restartable.
    pub(super) fn prepare_for_crash(&mut self) {
        if !self.is_restartable()
            && let Some(device) = Arc::get_mut(&mut self.device)
            && let Ok(channel) = clone_channel(&device.fd)
        {
            self.anchor = Some(std::mem::replace(&mut device.fd, channel));
        }
    }
}
