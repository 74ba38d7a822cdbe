//! Cached listings that have outlived their lock, because their pages could not be dropped in time.
//!
//! The kernel refreshes a directory's expired attributes before it lists cached pages from the
//! start. So no listing begins in those pages while that GETATTR has no reply.
//!
//! `docs/internals/mount/listings.md` describes the cache of listings.
//!
//! # Invariants
//!
//! * A late drop is recorded before its lock is released, and until its pages are gone.
//! * Meanwhile no attributes get a TTL, and a GETATTR of that directory is held.

use crate::fuse::Buffer;
use outrider_core::client::op::{Request, RequestId};
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The late drops of one kernel, and the requests that wait for them.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct LateDrops {
    /// The directory of each, and the flag that is set before it [ends](Self::end).
    drops: Vec<(Ino, Arc<AtomicBool>)>,
    held: Vec<(Ino, RequestId, Request<Buffer>)>,
}

impl LateDrops {
    /// Records a drop that its lock no longer waits for, unless it is done.
    pub(in crate::mount::coherence) fn add(&mut self, dir: Ino, is_done: &Arc<AtomicBool>) {
        mutant!(LateListingDropIgnored => return);
        if !is_done.load(Ordering::SeqCst) {
            self.drops.push((dir, Arc::clone(is_done)));
        }
    }

    pub(in crate::mount::coherence) fn is_empty(&self) -> bool {
        self.drops.is_empty()
    }

    /// Takes a GETATTR of this inode. Returns it unless it must wait.
    pub(in crate::mount::coherence) fn hold(
        &mut self,
        ino: Ino,
        id: RequestId,
        request: Request<Buffer>,
    ) -> Option<Request<Buffer>> {
        if self.drops.iter().all(|(dir, _)| *dir != ino) {
            return Some(request);
        }
        self.held.push((ino, id, request));
        None
    }

    /// Removes a held request. Returns whether there was one.
    pub(in crate::mount::coherence) fn withdraw(&mut self, id: RequestId) -> bool {
        let at = self.held.iter().position(|(_, held, _)| *held == id);
        let Some(at) = at else { return false };
        self.held.remove(at);
        true
    }

    /// Forgets the drops that are done. Returns the requests that have waited only for those.
    pub(in crate::mount::coherence) fn end(&mut self) -> Vec<(RequestId, Request<Buffer>)> {
        self.drops.retain(|(_, is_done)| !is_done.load(Ordering::SeqCst));

        let mut released = Vec::new();
        for (ino, id, request) in std::mem::take(&mut self.held) {
            if let Some(request) = self.hold(ino, id, request) {
                released.push((id, request));
            }
        }
        released
    }
}
