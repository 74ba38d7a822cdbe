//! The kernel's cache of directory listings.
//!
//! A *caching* handle appends the entries that it receives to the directory's pages. An empty reply
//! *completes* them, and caching handles then list the pages instead of sending requests. The pages
//! have no TTL. The kernel discards them after a local change of the directory, and when they are
//! invalidated. An open that does not keep them should discard them too, but in Linux 6.9 to 6.12.9
//! it does not, so no rule relies on that.
//!
//! ```text
//!            drop, OPENDIR             READDIR                   empty reply
//!   nothing ----------------> filler ----------> kept, partial ---------------> kept, complete
//!      ^                         |                     |                              |
//!      +-------------------------+---------------------+------------------------------+
//!                a local change, an invalidation of the lock, or a lost lease
//! ```
//!
//! See `docs/internals/mount/listings.md`.
//!
//! # Invariants
//!
//! * Only the *filler* completes a listing, once, and only if it has listed from the start. It is
//!   the handle that was opened last, when no other could still append a reply. It stops being the
//!   filler when another handle sends a request, or the directory may have changed. Other handles
//!   get a last reply that ends their listing without completing the pages.
//! * An open gives a caching handle only if a notification has dropped the pages, and since then no
//!   handle has listed or the directory has not changed. So a directory that is not open needs no
//!   notification when its lock is released.
//! * An open handle can rewind without a request. So the pages of an open directory are dropped
//!   before its lock is released. A reply that is appended later completes nothing.
//! * Nor is it known when a handle has begun to list pages that another has completed. So its next
//!   request counts as a rewind, and the client omits no entry that is older than that.
//! * The listing of a `.snapshots` is never cached: no lock covers it, and it varies by caller.
//! * The crash state has every caching handle before the kernel does.
//!
//! # Attributes
//!
//! Cached listings bring no attributes, so a program that needs them would look up each name. That
//! is slow but correct, and the rules against it are heuristics: see [`Kept::is_useful`].

use crate::fuse::Caching;
use crate::mount::continuity::{CrashState, Record};
use outrider_core::client::op::{EntryReader, Handle, Op, RequestId};
use outrider_core::format::Ino;
use outrider_core::format::snapshots::InoKind;
use outrider_core::lock::{GROUP_KEYS, LockName, Scope};
use outrider_core::mutant;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::time::Duration;

pub(super) mod late_drops;
pub(super) mod listers;
mod replies;

/// Directories that are recorded at a time. Listings of further ones are not cached.
const DIRS_MAX: usize = 1 << 14;
/// How often the records of closed directories are checked for expiry.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// A listing is cached only if the directory was open within about this time. So a tree walk causes
/// no notifications.
const REOPEN_TIME: Duration = Duration::from_secs(3);
/// Opens are counted for this many consecutive inodes together, in this many slots.
const INODES_PER_SLOT: u64 = 8;
const SLOTS: u64 = 16_381;
/// A listing costs about as much as this many requests for attributes.
const LISTING_COST: u32 = 2;
/// After this many requests for its entries, a listing's reader is taken to need all attributes.
const LOOKUPS_MAX: u32 = 8;
/// Threads that are remembered to have opened a listing without attributes.
const BARE_READERS_MAX: usize = 16;
/// After this many listings in a row without all attributes, none are taken to be needed.
const BARE_LISTINGS_MIN: u32 = 2;

/// A request's effect on cached listings.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Listing {
    #[default]
    None,
    Opens(Ino),
    /// It lists through a caching handle.
    Lists {
        dir: Ino,
        handle: Handle,
        from: u64,
    },
    LooksUp(Ino),
    /// GETATTR, of an inode that may be in any directory.
    Stats,
}

/// Pages that hold only current entries.
#[derive(Debug)]
struct Kept {
    /// When the attributes of the first entries are about to expire.
    until: Instant,
    /// Some entries came without attributes.
    is_bare: bool,
    /// The slots of the entries' inodes, and the sum of their counts when they were listed.
    slots: Vec<u16>,
    opens: u32,
    /// The lookups since an open first kept the pages.
    lookups: Option<u32>,
}

impl Kept {
    /// Whether the kernel still has the entries' attributes, or programs do without them. It
    /// forgets a file's times when the file is read or written, so opens count against them.
    fn is_useful(&self, now: Instant, opens: &[u32], bare_listings: u32) -> bool {
        let has_expired = self.until <= now;
        let lacks_needed_attributes = self.is_bare && bare_listings < BARE_LISTINGS_MIN;
        if has_expired || lacks_needed_attributes {
            return false;
        }

        let counts = self.slots.iter().map(|slot| opens[usize::from(*slot)]);
        let opens_since_listed = counts.fold(0, u32::wrapping_add).wrapping_sub(self.opens);
        opens_since_listed <= LISTING_COST
    }
}

/// The one handle that may complete a listing.
#[derive(Debug, Clone, Copy)]
struct Filler {
    handle: Handle,
    /// It has listed from the start, so it has found the pages incomplete.
    has_begun: bool,
}

/// A caching handle.
#[derive(Debug, Clone, Copy, Default)]
struct Open {
    /// It may still append a reply, or complete the pages.
    is_busy: bool,
    /// Another handle has completed the pages since this one's last reply.
    is_behind: bool,
}

/// Whether the kernel may have pages of a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Pages {
    #[default]
    Possible,
    /// They are being dropped before this open, and no handle has listed meanwhile.
    Dropping(RequestId),
    Dropped,
}

/// A directory that is open, or was recently.
#[derive(Debug, Default)]
struct Dir {
    pages: Pages,
    opened_at: Instant,
    handles: BTreeMap<Handle, Open>,
    filler: Option<Filler>,
    kept: Option<Kept>,
    /// A listing was completed, whose pages may still be there.
    was_complete: bool,
    /// Complete listings in a row that lacked attributes.
    bare_listings: u32,
}

impl Dir {
    /// Whether a handle may still append a reply, or complete the pages.
    fn is_busy(&self) -> bool {
        self.handles.values().any(|open| open.is_busy)
    }

    /// Whether the next open keeps the pages.
    fn is_useful(&self, now: Instant, opens: &[u32]) -> bool {
        self.kept.as_ref().is_some_and(|kept| kept.is_useful(now, opens, self.bare_listings))
    }

    /// Whether an open may begin a new listing.
    fn may_begin(&self) -> bool {
        mutant!(AnyHandleCompletes => return true);
        !self.is_busy()
    }

    /// Records the empty reply that ends a handle's listing. Returns whether it may complete the
    /// pages.
    fn end_listing(&mut self, handle: Handle) -> bool {
        let completes =
            self.filler.is_some_and(|filler| filler.handle == handle && filler.has_begun);
        mutant!(AnyHandleCompletes => let completes = true);
        if !completes {
            if let Some(open) = self.handles.get_mut(&handle) {
                open.is_busy = false;
            }
            return false;
        }

        let is_bare = self.kept.as_ref().is_some_and(|kept| kept.is_bare);
        self.bare_listings = if is_bare { self.bare_listings.saturating_add(1) } else { 0 };
        self.filler = None;
        self.was_complete = true;

        // The other handles can now list the pages without a request.
        for (other, open) in &mut self.handles {
            open.is_behind = *other != handle;
        }
        true
    }

    /// The pages may no longer be current. Returns whether an open handle could list them.
    fn outdate(&mut self) -> bool {
        self.filler = None;
        self.kept = None;
        mutant!(OpenListingKept => return false);
        self.was_complete && !self.handles.is_empty()
    }
}

/// The listings of one kernel.
#[derive(Debug)]
pub(super) struct Listings {
    dirs: BTreeMap<Ino, Dir>,
    /// Counts of opened files, by slot.
    opens: Vec<u32>,
    /// Threads, and the directory of which each has opened kept pages that lack attributes.
    bare_readers: BTreeMap<u32, Ino>,
    next_sweep: Instant,
    pub(super) crash_state: CrashState,
}

impl Default for Listings {
    fn default() -> Listings {
        Listings {
            dirs: BTreeMap::new(),
            opens: vec![0; SLOTS as usize],
            bare_readers: BTreeMap::new(),
            next_sweep: Instant::default(),
            crash_state: CrashState::default(),
        }
    }
}

/// The place in [`Listings::opens`] that counts the opens of this inode.
fn slot(ino: Ino) -> u16 {
    (ino.0 / INODES_PER_SLOT % SLOTS) as u16
}

impl Listings {
    /// Whether [`begin`](Self::begin) must see this request.
    pub(super) fn concerns(op: &Op) -> bool {
        matches!(
            op,
            Op::Open { .. } | Op::Setattr { .. } | Op::Readdir { .. } | Op::Releasedir { .. }
        )
    }

    /// Records a request. Returns its effect if it lists.
    pub(super) fn begin(&mut self, op: &Op) -> Listing {
        match *op {
            Op::Open { ino, .. } => {
                let count = &mut self.opens[usize::from(slot(ino))];
                *count = count.wrapping_add(1);
            }
            // The next listing may be due to update the access time, which takes a request.
            Op::Setattr { ino, .. } => {
                if let Some(dir) = self.dirs.get_mut(&ino) {
                    dir.kept = None;
                }
            }
            Op::Releasedir { ino, handle } => {
                let closed = self.dirs.get_mut(&ino).and_then(|dir| dir.handles.remove(&handle));
                if closed.is_some() {
                    self.crash_state.set_listing(handle, None);
                }
            }
            Op::Readdir { ino, handle, from, .. } => {
                if let Some(dir) = self.dirs.get_mut(&ino)
                    && let Some(open) = dir.handles.get_mut(&handle)
                {
                    open.is_busy = true;
                    dir.pages = Pages::Possible;
                    dir.filler.take_if(|filler| filler.handle != handle);
                    return Listing::Lists { dir: ino, handle, from };
                }
            }
            _ => {}
        }
        Listing::None
    }

    /// Whether the handle may have listed from the start without a request.
    pub(super) fn may_have_rewound(&self, ino: Ino, handle: Handle) -> bool {
        mutant!(CachedRewindIgnored => return false);
        let open = self.dirs.get(&ino).and_then(|dir| dir.handles.get(&handle));
        open.is_some_and(|open| open.is_behind)
    }

    /// Whether to drop the pages before this open, so that it can begin a listing. If so,
    /// [`end_drop`](Self::end_drop) must follow.
    pub(super) fn begin_drop(&mut self, now: Instant, ino: Ino, open: RequestId) -> bool {
        let Some(dir) = self.dirs.get_mut(&ino) else { return false };
        if dir.pages != Pages::Possible || !dir.may_begin() || dir.is_useful(now, &self.opens) {
            return false;
        }

        dir.pages = Pages::Dropping(open);
        dir.kept = None;
        dir.opened_at = now;
        mutant!(ClosedListingKept => {
            dir.pages = Pages::Dropped;
            return false;
        });
        true
    }

    /// Records that the pages have been dropped for this open.
    pub(super) fn end_drop(&mut self, ino: Ino, open: RequestId) {
        if let Some(dir) = self.dirs.get_mut(&ino)
            && dir.pages == Pages::Dropping(open)
        {
            dir.pages = Pages::Dropped;
        }
    }

    /// Records an open, and returns how its handle uses the pages.
    pub(super) fn open(&mut self, now: Instant, thread: u32, ino: Ino, handle: Handle) -> Caching {
        self.bare_readers.remove(&thread);
        if self.next_sweep <= now {
            self.sweep(now);
        }

        let is_full = self.dirs.len() >= DIRS_MAX && !self.dirs.contains_key(&ino);
        if is_full || matches!(InoKind::of(ino), InoKind::Views(_)) {
            return Caching::Bypass;
        }

        let dir = self.dirs.entry(ino).or_default();
        dir.opened_at = now;
        let is_useful = dir.is_useful(now, &self.opens);
        let caching = match &mut dir.kept {
            Some(kept) if is_useful => {
                kept.lookups.get_or_insert(0);
                if kept.is_bare && self.bare_readers.len() < BARE_READERS_MAX {
                    self.bare_readers.insert(thread, ino);
                }
                Caching::ReadThrough
            }
            _ if dir.pages == Pages::Dropped => Caching::DropAndReadThrough,
            _ => return Caching::Bypass,
        };

        if !dir.is_busy() {
            dir.filler = Some(Filler { handle, has_begun: false });
        }
        dir.handles.insert(handle, Open::default());
        self.crash_state.set_listing(handle, Some(ino));
        caching
    }

    /// Forgets the closed directories that were not opened recently, unless their pages are kept.
    fn sweep(&mut self, now: Instant) {
        self.next_sweep = now.plus(SWEEP_INTERVAL);
        self.dirs.retain(|_, dir| {
            let is_recent = now.since(dir.opened_at) < REOPEN_TIME;
            let is_kept = dir.kept.as_ref().is_some_and(|kept| now < kept.until);
            !dir.handles.is_empty() || is_recent || is_kept
        });
        self.bare_readers.retain(|_, ino| self.dirs.contains_key(ino));
    }

    /// Records the entries of a reply, whose attributes expire after `ttl`. Returns false if it is
    /// the last, and must not complete the pages.
    pub(super) fn list(
        &mut self,
        now: Instant,
        (ino, handle, from): (Ino, Handle, u64),
        entries: &[u8],
        ttl: Duration,
    ) -> bool {
        let Some(dir) = self.dirs.get_mut(&ino) else { return !entries.is_empty() };
        if let Some(open) = dir.handles.get_mut(&handle) {
            open.is_behind = false;
        }
        if entries.is_empty() {
            return dir.end_listing(handle);
        }

        // Only the filler's entries count towards a kept listing.
        let filler = dir.filler.as_mut().filter(|filler| filler.handle == handle);
        let Some(filler) = filler else { return true };
        if from == 0 {
            filler.has_begun = true;
            let until = now.plus(ttl * 3 / 4);
            dir.kept =
                Some(Kept { until, is_bare: false, slots: Vec::new(), opens: 0, lookups: None });
        }

        let Some(kept) = &mut dir.kept else { return true };
        for entry in EntryReader::new(entries) {
            if matches!(entry.name, b"." | b"..") {
                continue;
            }

            kept.is_bare |= entry.attr.is_none();
            let at = slot(entry.ino);
            if kept.slots.last() != Some(&at) && kept.slots.len() < SLOTS as usize {
                kept.slots.push(at);
                kept.opens = kept.opens.wrapping_add(self.opens[usize::from(at)]);
            }
        }
        true
    }

    /// Records that a name was found. Returns whether to drop the directory's pages, so that its
    /// readers go on with requests that bring attributes.
    pub(super) fn look_up(&mut self, ino: Ino) -> bool {
        let Some(dir) = self.dirs.get_mut(&ino) else { return false };
        let Some(Kept { lookups: Some(count), .. }) = &mut dir.kept else { return false };
        *count += 1;
        if *count < LOOKUPS_MAX {
            return false;
        }

        dir.bare_listings = 0;
        dir.outdate()
    }

    /// Takes a thread's GETATTR as a lookup in the listing without attributes that it has open.
    /// Returns the directory if its pages are to be dropped.
    pub(super) fn stat(&mut self, thread: u32) -> Option<Ino> {
        let ino = *self.bare_readers.get(&thread)?;
        let is_open = !self.dirs.get(&ino)?.handles.is_empty();
        if is_open && self.look_up(ino) { Some(ino) } else { None }
    }

    /// Records a local change of a directory's entries. Returns whether it is open and has pages.
    pub(super) fn change(&mut self, ino: Ino) -> bool {
        self.dirs.get_mut(&ino).is_some_and(Dir::outdate)
    }

    /// The lock is being released. Returns the directories whose pages must be dropped first.
    pub(super) fn release(&mut self, lock: &LockName) -> Vec<Ino> {
        mutant!(ListingOutlivesLock => return Vec::new());
        match lock.scope() {
            Scope::Group(first) => self.outdate(first..=Ino(first.0 | (GROUP_KEYS - 1))),
            _ => Vec::new(),
        }
    }

    /// Records that the pages of the directories in a range may no longer be current. Returns those
    /// whose pages an open handle could list.
    pub(super) fn outdate(&mut self, range: impl RangeBounds<Ino>) -> Vec<Ino> {
        let mut reachable = Vec::new();
        for (ino, dir) in self.dirs.range_mut(range) {
            if dir.outdate() {
                reachable.push(*ino);
            }
        }
        reachable
    }

    pub(super) fn save(&self, records: &mut Vec<Record>) {
        // The rest concerns kept listings, and a restore keeps none.
        let Listings { dirs, opens: _, bare_readers: _, next_sweep: _, crash_state: _ } = self;
        for (&dir, state) in dirs {
            records.extend(state.handles.keys().map(|&handle| Record::Listing { dir, handle }));
        }
    }

    /// Restores a caching handle, of which the worst is assumed.
    pub(super) fn restore(&mut self, record: &Record) {
        let Record::Listing { dir: ino, handle } = *record else { return };
        let dir = self.dirs.entry(ino).or_default();
        dir.handles.insert(handle, Open { is_busy: true, is_behind: true });
        dir.was_complete = true;
        self.crash_state.set_listing(handle, Some(ino));
    }
}
