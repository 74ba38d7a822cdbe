//! The choice of the opens that read through the page cache. Such a descriptor is *paged*.
//!
//! The choice only decides speed: [`turns`](super::turns) keeps paged reads right if the file
//! changes after all. So wrong clocks and writers on other hosts do no harm.
//!
//! See "What uses the page cache" in `docs/internals/mount/page-cache.md`.

use super::Tracked;
use crate::fuse::Caching;
use outrider_core::client::op::{FileState, OpenAccess, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::format::snapshots::InoKind;

/// A file is *at rest* if its `mtime` is more than this many seconds from now.
const REST_SECONDS: u64 = 3;

/// The policy of one mount.
#[derive(Debug, Clone, Copy)]
pub struct PagePolicy {
    /// The most that a read-only open may use.
    pub most: Caching,
    /// Whether that includes the files that are not at rest.
    pub caches_mutable_files: bool,
    /// Whether it includes those that are. A mount without root cannot correct the kernel's size
    /// of a file, so its paged reads could end early or fail.
    pub caches_resting_files: bool,
}

impl PagePolicy {
    /// The most that an open may use, if it is read-only and this host has no writer of the file.
    pub(super) fn most_for(
        self,
        open: &Tracked,
        (ino, access): (Ino, OpenAccess),
        ttl: &ReplyTtl,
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
            && ttl.file_state.is_some_and(|file| suits(open, &file));
        if is_stable || is_at_rest || self.caches_mutable_files {
            Caching::ReadThrough
        } else {
            Caching::Bypass
        }
    }
}

/// Whether an ordinary open of a file is paged.
fn suits(open: &Tracked, file: &FileState) -> bool {
    // The mount cannot observe the threads of another pid namespace, so each change would wait.
    let is_observable = open.thread != 0;
    let is_at_rest = file.mtime.sec.abs_diff(open.time.sec) > REST_SECONDS;
    is_at_rest
        && is_observable
        && !open.is_direct
        && !open.turn.finds_restless_file()
        && !file.lacks_own_lock
}
