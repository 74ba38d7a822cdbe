//! The effects of replies and revokes on the listings that the kernel caches.

use super::Listing;
use crate::fuse::Caching;
use crate::mount::coherence::kernel::waits::Backoff;
use crate::mount::coherence::metadata::Subject;
use crate::mount::coherence::{Action, Coherence, Kernel, Outcome, Tracked, Work};
use crate::sync::locked;
use outrider_core::client::op::Reply;
use outrider_core::format::Ino;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a lock waits for listings to be dropped. A thread keeps a page of one locked while it
/// copies entries to its buffer, and a fault there can wait for the lock. After that, the
/// [readers of the listing wait](super::late_drops) instead.
const LISTINGS_TIMEOUT: Duration = Duration::from_secs(1);

impl Coherence {
    /// Records what a reply shows about the use of attributes in listings.
    pub(in crate::mount::coherence) fn note_attribute_use(
        &self,
        kernel: &impl Kernel,
        tracked: &Tracked,
        outcome: Outcome<'_>,
    ) {
        match (&tracked.subject, outcome.result) {
            (Subject::Listing(_), Ok(_)) => {
                locked(&self.listers).list(tracked.thread, outcome.listing, &outcome.ttl);
            }
            (Subject::Lookup((dir, _)), Ok(Reply::Entry(attr))) => {
                locked(&self.listers).look_up(kernel.now(), tracked.thread, Some(*dir), attr.kind);
            }
            (Subject::Getattr(_), Ok(Reply::Attr(attr))) => {
                locked(&self.listers).look_up(kernel.now(), tracked.thread, None, attr.kind);
            }
            _ => {}
        }
    }

    /// Records a reply's effect on cached listings. Returns its use of the page cache.
    pub(in crate::mount::coherence) fn record_listing(
        &self,
        kernel: &impl Kernel,
        tracked: &Tracked,
        Outcome { result, listing, ttl }: Outcome<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Caching> {
        let listings = || locked(&self.listings);

        // The kernel notices these changes, but not a new `..` in a directory that has moved.
        for dir in tracked.changed_dirs.into_iter().flatten() {
            listings().change(dir);
        }
        if tracked.changed_dirs[0] != tracked.changed_dirs[1] {
            for moved in ttl.renamed.into_iter().flatten() {
                if listings().change(moved) {
                    actions.push(drop_listing(moved));
                }
            }
        }

        match (tracked.listing, result) {
            (Listing::Opens(dir), Ok(Reply::Opened(handle))) => {
                Some(listings().open(kernel.now(), tracked.thread, dir, *handle))
            }
            (Listing::Lists { dir, handle, from }, Ok(Reply::Bytes)) => {
                let now = kernel.now();
                let is_cached = listings().list(now, (dir, handle, from), listing, ttl.attributes);
                if is_cached { None } else { Some(Caching::Bypass) }
            }
            (Listing::Stats, Ok(_)) => {
                if let Some(dir) = listings().stat(tracked.thread) {
                    actions.push(drop_listing(dir));
                }
                None
            }
            (Listing::LooksUp(dir), Ok(Reply::Entry(_))) => {
                if listings().look_up(dir) {
                    actions.push(drop_listing(dir));
                }
                None
            }
            _ => None,
        }
    }

    /// Drops cached listings on other threads, and waits for that up to [`LISTINGS_TIMEOUT`].
    pub(in crate::mount::coherence) async fn drop_listings(
        &self,
        kernel: &impl Kernel,
        dirs: Vec<Ino>,
        perform: &impl Fn(Action),
    ) {
        for dir in dirs {
            let is_done = Arc::default();
            let deadline = kernel.now().plus(LISTINGS_TIMEOUT);
            perform(Work::DropListing(dir, Arc::clone(&is_done)).into());

            let mut backoff = Backoff::new();
            while !is_done.load(Ordering::SeqCst) && kernel.now() < deadline {
                backoff.pause(kernel).await;
            }
            locked(&self.late_drops).add(dir, &is_done);
        }
    }

    /// Drops the cached listing of a directory, and then sets the flag.
    pub(in crate::mount::coherence) async fn drop_listing(
        &self,
        kernel: &impl Kernel,
        dir: Ino,
        is_done: &AtomicBool,
        perform: &impl Fn(Action),
    ) {
        // An error means that the connection has ended.
        let _ = kernel.invalidate_pages(dir, 0..u64::MAX).await;
        is_done.store(true, Ordering::SeqCst);

        let held = locked(&self.late_drops).end();
        for (id, request) in held {
            perform(Action::Submit(id, request));
        }
    }
}

/// A drop of a directory's cached listing that no lock waits for.
fn drop_listing(dir: Ino) -> Action {
    Work::DropListing(dir, Arc::default()).into()
}
