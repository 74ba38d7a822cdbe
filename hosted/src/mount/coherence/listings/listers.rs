//! The threads that list directories, and whether they use the attributes of the entries.
//!
//! The first reply of a listing has attributes. Later ones have them while the thread has *credit*,
//! which lookups earn. A full reply leaves one name uncached, so a program that examines every
//! entry keeps earning. `find` examines none before it has listed all, so a tree walk also gets a
//! *trial*.
//!
//! See "Attributes" in `docs/internals/mount/listings.md`.
//!
//! # Invariants
//!
//! * These rules only save requests. Attributes are recorded and invalidated like any others.
//! * Beyond first replies and its trial, a thread gets attributes in proportion to the lookups.

use outrider_core::client::op::{EntryReader, Omit, ReplyTtl};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use outrider_hal::Instant;
use std::time::Duration;

/// Threads that are remembered.
const THREADS_MAX: usize = 32;
/// A thread is forgotten after this time without a listing or a lookup.
const IDLE: Duration = Duration::from_secs(3);
/// Entries that get attributes in a walk before any is known to be used.
const TRIAL_ENTRIES: usize = 2048;
/// Entries that one lookup earns: more than the largest reply has.
const ENTRIES_PER_LOOKUP: usize = 512;
/// The cost of a reply that has waited for a lock, which may have made another host commit.
const ENTRIES_PER_WAIT: usize = 1024;
/// The most credit. The attributes of more entries would expire before they are used.
const CREDIT_ENTRIES_MAX: usize = 32_768;

#[derive(Debug)]
struct Lister {
    thread: u32,
    seen_at: Instant,
    /// The directory of its last request, and what the reply leaves out.
    dir: Ino,
    omit: Omit,
    /// The entries that may still get attributes: those that lookups have earned, and those of a
    /// walk that has earned none.
    credit: usize,
    trial: usize,
}

/// The threads that have listed recently, the latest last.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct Listers(Vec<Lister>);

impl Listers {
    /// Records a request for the entries from this position on. Returns what to leave out.
    pub(in crate::mount::coherence) fn begin(
        &mut self,
        now: Instant,
        thread: u32,
        dir: Ino,
        from: u64,
    ) -> Omit {
        self.forget_idle(now);
        let known = self.0.extract_if(.., |lister| lister.thread == thread).next();
        let credit = known.as_ref().map_or(0, |lister| lister.credit);
        let trial = known.as_ref().map_or(TRIAL_ENTRIES, |lister| lister.trial);

        let omit = match (from, credit, trial) {
            (0, _, _) => Omit::Nothing,
            (_, 1.., _) => Omit::Unreadable,
            (_, 0, 1..) => Omit::UnlessWalking,
            (_, 0, 0) => Omit::All,
        };

        if self.0.len() == THREADS_MAX {
            self.0.remove(0);
        }
        self.0.push(Lister { thread, seen_at: now, dir, omit, credit, trial });
        omit
    }

    /// Records the entries of a reply.
    pub(in crate::mount::coherence) fn list(
        &mut self,
        thread: u32,
        entries: &[u8],
        ttl: &ReplyTtl,
    ) {
        let Some(lister) = self.0.iter_mut().rfind(|lister| lister.thread == thread) else {
            return;
        };
        let left = match lister.omit {
            Omit::Unreadable => &mut lister.credit,
            Omit::UnlessWalking => &mut lister.trial,
            Omit::Nothing | Omit::All => return,
        };

        let given = EntryReader::new(entries).with_attrs().count();
        // Without a TTL they save nothing: the lock is contended, or the records are full.
        let cost = match given {
            1.. if ttl.names.is_zero() => usize::MAX,
            1.. if ttl.attributes.is_zero() => ENTRIES_PER_WAIT,
            _ => given,
        };
        *left = left.saturating_sub(cost);
    }

    /// Records that a thread has got attributes: by a LOOKUP in `dir`, or else by a GETATTR. It may
    /// work for the thread that lists.
    pub(in crate::mount::coherence) fn look_up(
        &mut self,
        now: Instant,
        thread: u32,
        dir: Option<Ino>,
        kind: FileKind,
    ) {
        self.forget_idle(now);
        for lister in &mut self.0 {
            // A walk that needs only names still looks up directories.
            let is_own_file = lister.thread == thread && kind != FileKind::Directory;
            if is_own_file || Some(lister.dir) == dir {
                lister.credit = CREDIT_ENTRIES_MAX.min(lister.credit + ENTRIES_PER_LOOKUP);
                lister.seen_at = now;
            }
        }
    }

    fn forget_idle(&mut self, now: Instant) {
        self.0.retain(|lister| now < lister.seen_at.plus(IDLE));
    }
}
