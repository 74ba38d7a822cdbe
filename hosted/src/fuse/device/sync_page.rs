//! The sync page, by which sync(2) and syncfs(2) wait for a mount on kernels that send no SYNCFS.
//!
//! Before Linux 6.18 these calls return without asking a FUSE file system. But they do write the
//! dirty pages of its block device, and wait for those. A `fuseblk` mount has a loop device. So
//! that device gets a backing [file](mod@file) of one page, which the mount's process serves. While
//! the page is dirty, a sync becomes a write of that file, which is answered like a SYNCFS.
//!
//! ```text
//!   a change arrives --> the writer dirties the page --> the change is executed and answered
//!   sync(2) --> the kernel writes the page --> the mount syncs --> it answers that write
//! ```
//!
//! The kernel also writes the page by itself, after about half a minute. That costs one sync.
//!
//! # Invariants
//!
//! * A change is answered only if the page is dirty, or the sync for a write of it covers the
//!   change. So the page is dirtied again if it is written beside an unanswered request.
//! * After a failed sync the page is dirty, so that the next call waits too.
//! * Otherwise it stays clean, and no sync(2) of the host waits for an idle mount.
//! * No process has both the loop device and the file's connection open; see [`writer`].
//! * After DESTROY the page is never dirtied, and its write succeeds at once.

use super::Device;
use crate::fuse::mounting::{Fuseblk, Options};
use crate::sync::locked;
use crate::sys::bundle::Fd;
use crate::sys::fault::{self, IncidentKind};
use crate::sys::kernel::Kernel;
use crate::sys::{log, saved};
use outrider_core::mutant;
use rustix::io::Errno;
use rustix::process::geteuid;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use writer::Writer;

mod file;
mod writer;

pub use writer::keep_sync_page;

/// From this version on, sync(2) is known to reach a `fuseblk` mount.
pub const FORWARDS_SYNC: (u32, u32) = (6, 18);
/// The environment variable that makes a debug build behave as on an earlier version of Linux.
const NO_SYNCFS: &str = "OUTRIDER_TEST_NO_SYNCFS";

/// Whether a test has asked the mount to refuse SYNCFS.
pub(super) fn hides_syncfs() -> bool {
    cfg!(debug_assertions) && std::env::var_os(NO_SYNCFS).is_some()
}

/// The sync page of one mount.
#[derive(Debug)]
pub(super) struct SyncPage {
    /// The file's connection. Requests are read from a clone, so a crash fails those in progress.
    connection: OwnedFd,
    mount: OnceLock<Weak<Device>>,
    /// Present while the page is in use.
    writer: Mutex<Option<Writer>>,
    dirtiness: Dirtiness,
    has_ended: AtomicBool,
}

/// Whether the page is known to be dirty.
#[derive(Debug, Default)]
struct Dirtiness {
    /// The writes of the page that have arrived.
    writes: AtomicU64,
    /// One more than that number before the page was last dirtied, or 0.
    dirtied: AtomicU64,
}

impl Dirtiness {
    /// Calls `dirty`, unless the page is dirty. It may be written again before that call returns.
    fn ensure(&self, dirty: impl FnOnce()) {
        let next_write = self.writes.load(SeqCst) + 1;
        if self.dirtied.load(SeqCst) != next_write {
            dirty();
            mutant!(WrittenPageCountsAsDirty => let next_write = self.writes.load(SeqCst) + 1);
            self.dirtied.fetch_max(next_write, SeqCst);
        }
    }

    fn on_written(&self) {
        self.writes.fetch_add(1, SeqCst);
    }
}

impl SyncPage {
    /// Starts to serve a page for a new mount, if that needs one. Also returns a mount whose root
    /// is the file. Only a mounted file system shows whether SYNCFS arrives, so the page of a
    /// kernel that has it backported stays unused.
    pub(super) fn if_needed(options: &Options) -> Option<(Arc<SyncPage>, OwnedFd)> {
        let may_lack_syncfs = Kernel::running().is_before(FORWARDS_SYNC) || hides_syncfs();
        let has_loop_device = options.fuseblk != Fuseblk::Never && geteuid().is_root();
        if !may_lack_syncfs || !has_loop_device || options.read_only {
            return None;
        }

        let served = file::mount()
            .and_then(|(connection, mount)| Ok((SyncPage::serve(connection, None)?, mount)));
        served.inspect_err(|error| log::warn(&format!("cannot create a sync page: {error}"))).ok()
    }

    /// Takes over the page of an earlier process, if that had one.
    pub(super) fn restore(saved: saved::SyncPage) -> io::Result<Option<Arc<SyncPage>>> {
        let writer = saved.sync_page_writer.map(|Fd(socket)| Writer::restore(socket));
        saved.sync_page.map(|Fd(connection)| SyncPage::serve(connection, writer)).transpose()
    }

    fn serve(connection: OwnedFd, writer: Option<Writer>) -> io::Result<Arc<SyncPage>> {
        let page = Arc::new(SyncPage {
            connection,
            mount: OnceLock::new(),
            writer: Mutex::new(writer),
            dirtiness: Dirtiness::default(),
            has_ended: AtomicBool::new(false),
        });
        file::start_server(Arc::clone(&page))?;
        Ok(page)
    }

    pub(super) fn save(&self) -> io::Result<saved::SyncPage> {
        Ok(saved::SyncPage {
            sync_page: Some(Fd::copy(&self.connection)?),
            sync_page_writer: locked(&self.writer).as_ref().map(Writer::save).transpose()?,
        })
    }

    /// Sets the mount that a write of the page syncs, once that has its handler.
    pub(super) fn attach(&self, mount: &Arc<Device>) {
        // A second call changes nothing.
        let _ = self.mount.set(Arc::downgrade(mount));

        // A predecessor may have left a loss for the next syncfs(2) to report.
        self.ensure_dirty();
    }

    /// Begins to use the page of the loop device `major:minor`.
    pub(super) fn start_writer(&self, device: &str) -> io::Result<()> {
        let mut writer = locked(&self.writer);
        let started = Writer::start(device)?;

        // Changes may have been answered already.
        started.dirty()?;
        *writer = Some(started);
        Ok(())
    }

    /// Makes the next sync wait for the mount. Waits for the writer, which waits for nothing.
    pub(super) fn ensure_dirty(&self) {
        self.dirtiness.ensure(|| {
            let mut writer = locked(&self.writer);
            if let Some(Err(error)) = writer.as_ref().map(Writer::dirty) {
                *writer = None;
                let message = format!(
                    "sync and syncfs no longer wait for a mount, because its process `outrider \
                     sync-page` has ended ({error}); unmount and mount it again"
                );
                fault::report(IncidentKind::Error, &[], &message);
            }
        });
    }

    /// Syncs the mount for a write of the page.
    fn on_write(&self, mount: &Arc<Device>) -> Result<(), Errno> {
        self.dirtiness.on_written();
        if self.has_ended.load(SeqCst) {
            return Ok(());
        }

        // Such a request may have found the page dirty, and yet be executed after the sync.
        if mount.has_requests() {
            self.ensure_dirty();
        }
        mount.sync_for_page().inspect_err(|_| self.ensure_dirty())
    }

    /// Leaves the page clean and the device unused, when the file system is no longer mounted.
    pub(super) fn end(&self) {
        self.has_ended.store(true, SeqCst);
        let writer = locked(&self.writer).take();
        if let Some(writer) = writer {
            writer.stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Dirtiness;

    fn is_dirtied(page: &Dirtiness) -> bool {
        let mut is_dirtied = false;
        page.ensure(|| is_dirtied = true);
        is_dirtied
    }

    fn page_is_dirtied_again_after_a_write_beside_its_dirtying() -> bool {
        let page = Dirtiness::default();
        page.ensure(|| page.on_written());
        is_dirtied(&page)
    }

    #[test]
    fn page_is_dirtied_once_after_each_write() {
        let page = Dirtiness::default();
        assert!(is_dirtied(&page) && !is_dirtied(&page));
        page.on_written();
        assert!(is_dirtied(&page) && !is_dirtied(&page));
        assert!(page_is_dirtied_again_after_a_write_beside_its_dirtying());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn clean_sync_page_is_caught() {
        use outrider_core::mutant::{Mutant, activate};
        activate(Some(Mutant::WrittenPageCountsAsDirty));
        assert!(!page_is_dirtied_again_after_a_write_beside_its_dirtying());
    }
}
