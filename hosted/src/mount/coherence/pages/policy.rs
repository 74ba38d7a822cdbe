//! The choice of the opens that read through the page cache. Such a descriptor is *paged*.
//!
//! The choice only decides speed: a [grace period](crate::mount::coherence::attributes) keeps paged
//! reads right if the file grows after all. So wrong clocks and writers on other hosts do no harm.
//! But a grace period lists all threads of the host, so files that are likely to grow stay direct.
//!
//! See "What uses the page cache" in `docs/internals/mount/page-cache.md`.

use crate::fuse::Caching;
use crate::mount::coherence::Tracked;
use outrider_core::client::op::{FileState, OpenAccess, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::format::snapshots::InoKind;

/// A file is *at rest* if its `mtime` is more than this many seconds from now, or if it has not
/// changed since this host last read it.
const REST_SECONDS: u64 = 60;

/// The policy of one mount.
#[derive(Debug, Clone, Copy)]
pub struct PagePolicy {
    /// The most that a read-only open may use.
    pub most: Caching,
    /// Whether that includes the files that are not at rest.
    pub caches_mutable_files: bool,
    /// Whether it includes those that are. That needs root, to set the kernel's size of a file, and
    /// the `/proc` of the mount's pid namespace, to list the threads.
    pub caches_resting_files: bool,
}

impl PagePolicy {
    /// The most that an open may use, if it is read-only and this host has no writer of the file.
    /// `is_costly` tells whether a file of some size is likely to need grace periods.
    pub(in crate::mount::coherence) fn most_for(
        self,
        open: &Tracked,
        (ino, access): (Ino, OpenAccess),
        ttl: &ReplyTtl,
        is_costly: impl FnOnce(u64) -> bool,
    ) -> Caching {
        if self.most != Caching::ReadThrough {
            return self.most;
        }
        // Through the cache, each page would wait by itself.
        if ttl.file_state.is_some_and(|file| file.offline) {
            return Caching::Bypass;
        }

        let is_stable = access == OpenAccess::Execute
            || InoKind::of(ino) == InoKind::InView
            || ttl.file_state.is_some_and(|file| file.immutable);
        // An open that has waited for its lock may have met another host's change.
        let is_at_rest = self.caches_resting_files
            && ttl.is_prompt
            && ttl.file_state.is_some_and(|file| suits(open, &file) && !is_costly(file.size));
        if is_stable || is_at_rest || self.caches_mutable_files {
            Caching::ReadThrough
        } else {
            Caching::Bypass
        }
    }
}

/// Whether an ordinary open of a file is paged.
fn suits(open: &Tracked, file: &FileState) -> bool {
    // The mount cannot list the threads of another pid namespace.
    let is_observable = open.thread != 0;
    let is_at_rest = file.is_as_last_read || file.mtime.sec.abs_diff(open.time.sec) > REST_SECONDS;
    is_at_rest && is_observable && !open.is_direct
}
