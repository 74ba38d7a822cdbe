//! The marks that are this mount's own, and which of their regions are durable and in use.
//!
//! # Invariants
//!
//! * A listed file has the item `stored`, and the mount has held its write lock since it was
//!   listed.
//! * Every state that a crash could leave has the `durable` regions.
//! * A write in flight has its regions in one of the two periods. The older one ends only when its
//!   writers have.

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::Ino;
use crate::format::marks::{Mark, REGIONS, Regions};
use crate::format::snapshots::Era;
use crate::lock::LockName;
use crate::mutant;
use core::ops::Range;
use core::time::Duration;
use heapless::Deque;
use outrider_hal::Instant;

const FILES_MAX: u32 = 4096;
/// A further mark within this time is [`WIDENING`] times as wide as the last. So random writes wait
/// only a few times in a row.
const BURST: Duration = Duration::from_millis(250);
const WIDENING: u64 = 4;
/// The writes that are redirected while a file's first mark is not durable.
const REDIRECTS_MAX: u8 = 16;

const SCANNED_MAX: usize = 16;
/// The files whose regions are remembered after a revoke or a freeze.
const REMEMBERED_MAX: usize = 16;
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// The regions of a file that were in use when its mark had to go.
#[derive(Debug, Clone, Copy)]
struct Remembered {
    ino: Ino,
    shift: u8,
    regions: Regions,
    until: Instant,
}

/// The births of the blocks that an overwrite can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Births {
    /// The mount's horizon: older blocks are shared.
    pub(super) horizon: Era,
    pub(super) newest: Era,
}

impl Births {
    fn of(mark: &Mark) -> Births {
        Births { horizon: mark.horizon, newest: mark.newest_written }
    }

    fn covers(self, other: Births) -> bool {
        mutant!(NewerBlockUnmarked => return self.horizon <= other.horizon);
        self.horizon <= other.horizon && other.newest <= self.newest
    }
}

/// A file that this mount has marked.
#[derive(Debug, Clone, Copy)]
pub(super) struct MarkedFile {
    /// The lock that covers it.
    pub(super) lock: LockName,
    pub(super) stored: Mark,
    /// No task has been begun for its entry in the [index](super::index).
    pub(super) lacks_entry: bool,
    /// The count of edits from which all of `stored` is durable.
    stored_edits: u64,
    /// The regions that are durable already, and for which blocks. `None` before the first sync.
    durable: Option<(Regions, Births)>,
    /// The regions that were written in each period.
    recent: [Regions; 2],
    /// The count of edits that includes the checksums of its last write.
    pub(super) written_edits: u64,
    /// When regions were last added, and how many at least.
    stored_at: Option<Instant>,
    width: u64,
    redirects: u8,
}

impl MarkedFile {
    pub(super) fn new(lock: LockName, stored: Mark) -> MarkedFile {
        MarkedFile {
            lock,
            stored,
            lacks_entry: true,
            stored_edits: u64::MAX,
            durable: None,
            recent: [Regions::EMPTY; 2],
            written_edits: 0,
            stored_at: None,
            width: 1,
            redirects: 0,
        }
    }

    /// Adds the regions of these bytes of a file of this size to `stored`, and some around them.
    pub(super) fn add(&mut self, bytes: &Range<u64>, size: u64, births: Births, now: Instant) {
        self.grow_to(bytes.end);
        self.stored.horizon = self.stored.horizon.min(births.horizon);
        self.stored.newest_written = self.stored.newest_written.max(births.newest);

        let touched = self.stored.touched(bytes);
        self.recent = self.recent.map(|recent| recent | Regions::of(touched.clone()));
        if self.stored.written.covers(&Regions::of(touched.clone())) {
            return;
        }

        // Marks that share one sync count as one.
        if !self.is_syncing() {
            let is_burst = self.stored_at.is_some_and(|at| now < at.plus(BURST));
            self.width = if is_burst { (self.width * WIDENING).min(REGIONS) } else { 1 };
        }
        let in_file = self.stored.touched(&(0..size.max(bytes.end)));
        let start = touched.start - touched.start % self.width;
        let end = touched.end.next_multiple_of(self.width).min(in_file.end);
        self.stored.written = self.stored.written | Regions::of(start..end);
    }

    /// Doubles the regions until they reach this offset.
    pub(super) fn grow_to(&mut self, end: u64) {
        while !self.stored.reaches(end) {
            self.stored = self.stored.doubled();
            self.recent = self.recent.map(Regions::doubled_if_either);

            // Until the new item is durable, a crash leaves the old one, which has only that half.
            let doubled = Regions::doubled_if_both;
            mutant!(GrowthWidensDurable => let doubled = Regions::doubled_if_either);
            self.durable = self.durable.map(|(regions, births)| (doubled(regions), births));
        }
    }

    fn is_syncing(&self) -> bool {
        self.durable != Some((self.stored.written, Births::of(&self.stored)))
    }

    /// Records that `stored` has been put, with this count of edits.
    pub(super) fn on_stored(&mut self, edits: u64, now: Instant) {
        self.stored_edits = edits;
        self.stored_at = Some(now);
    }

    pub(super) fn on_durable(&mut self) {
        self.durable = Some((self.stored.written, Births::of(&self.stored)));
    }

    /// The count of edits at its last mark or write.
    pub(super) fn last_edits(&self) -> u64 {
        self.stored_edits.max(self.written_edits)
    }

    /// The regions that were written in either period.
    pub(super) fn recent(&self) -> Regions {
        self.recent[0] | self.recent[1]
    }

    /// Takes a mark that has been stored, and has no further written regions.
    pub(super) fn on_reduced(&mut self, stored: Mark) {
        self.stored = stored;
        self.durable = self.durable.map(|(regions, births)| (regions & stored.written, births));
    }
}

/// The table of those files.
pub(in crate::client) struct Marks<'m> {
    /// The files, in no order. They are apart from their entries, so that a search is quick.
    inos: &'m mut [Ino],
    files: LazyVec<'m, MarkedFile>,
    len: usize,
    /// The index of the current period, and the writers in flight that began in each.
    period: usize,
    writers: [u32; 2],
    /// The files before this index may have regions that have left both periods.
    pub(super) unreduced: usize,
    /// Some file may lack its entry.
    has_unindexed: bool,
    /// The count of edits up to which checksums of overwrites lack the cover of their marks.
    exposed_edits: u64,
    remembered: Deque<Remembered, REMEMBERED_MAX>,
    /// The mount has met a mark that has outlived its writer.
    pub(in crate::client) has_found_doubt: bool,
    /// Open files that have an entry in the index, and no mark of this mount.
    pub(super) scanned: Deque<Ino, SCANNED_MAX>,
}

impl<'m> Marks<'m> {
    pub(in crate::client::fs) fn carve(
        arena: &mut Arena<'m>,
        handles: u32,
    ) -> Result<Marks<'m>, ArenaFull> {
        let capacity = handles.min(FILES_MAX);
        Ok(Marks {
            inos: arena.slice(capacity, |_| Ino(0))?,
            files: arena.lazy(capacity)?,
            len: 0,
            period: 0,
            writers: [0; 2],
            unreduced: 0,
            has_unindexed: false,
            exposed_edits: 0,
            remembered: Deque::new(),
            has_found_doubt: false,
            scanned: Deque::new(),
        })
    }

    pub(in crate::client) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(in crate::client) fn contains(&self, ino: Ino) -> bool {
        self.position(ino).is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.len == self.inos.len()
    }

    /// Whether files should leave, so that no write has to wait for room.
    pub(super) fn is_crowded(&self) -> bool {
        self.len >= self.inos.len() - self.inos.len() / 8
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (Ino, &MarkedFile)> {
        (0..self.len).map(|at| (self.inos[at], &self.files[at]))
    }

    pub(super) fn at(&self, index: usize) -> Ino {
        self.inos[..self.len][index]
    }

    pub(super) fn last(&self) -> Option<Ino> {
        self.inos[..self.len].last().copied()
    }

    fn position(&self, ino: Ino) -> Option<usize> {
        self.inos[..self.len].iter().rposition(|listed| *listed == ino)
    }

    pub(super) fn get(&self, ino: Ino) -> Option<&MarkedFile> {
        self.position(ino).map(|at| &self.files[at])
    }

    pub(super) fn get_mut(&mut self, ino: Ino) -> Option<&mut MarkedFile> {
        self.position(ino).map(|at| &mut self.files[at])
    }

    /// Lists a file, for which there is room, or replaces its entry.
    pub(super) fn insert(&mut self, ino: Ino, file: MarkedFile) {
        let at = self.position(ino).unwrap_or_else(|| {
            self.inos[self.len] = ino;
            self.len += 1;
            self.len - 1
        });
        self.files.grow_to(at + 1, || file);
        self.files[at] = file;
        self.has_unindexed |= file.lacks_entry;
    }

    /// A file that lacks its entry. Each is returned once.
    pub(super) fn take_unindexed(&mut self) -> Option<Ino> {
        if !self.has_unindexed {
            return None;
        }
        let found = (0..self.len).find(|at| self.files[*at].lacks_entry);
        self.has_unindexed = found.is_some();
        self.files[found?].lacks_entry = false;
        Some(self.inos[found?])
    }

    pub(super) fn remove(&mut self, ino: Ino) {
        let Some(at) = self.position(ino) else { return };
        self.len -= 1;
        self.inos[at] = self.inos[self.len];
        self.files[at] = self.files[self.len];
        self.unreduced = self.unreduced.min(self.len);
    }

    /// Remembers the regions that a listed file has in use, because its mark is about to go.
    pub(super) fn remember(&mut self, ino: Ino, now: Instant) {
        let Some(file) = self.get(ino) else { return };
        let (shift, regions) = (file.stored.shift, file.recent());
        if regions.numbers().nth(1).is_some() {
            if self.remembered.is_full() {
                self.remembered.pop_front();
            }
            let new = Remembered { ino, shift, regions, until: now.plus(REMEMBERED_FOR) };
            self.remembered.push_back(new).expect("there is room");
        }
    }

    /// Marks those regions again. So a `stat` on another host costs a random writer only one sync.
    pub(super) fn recall(&self, ino: Ino, file: &mut MarkedFile, now: Instant) {
        let last = self.remembered.iter().rfind(|it| it.ino == ino && now < it.until);
        let Some(last) = last else { return };
        file.grow_to(REGIONS << last.shift);
        if file.stored.shift == last.shift {
            file.stored.written = file.stored.written | last.regions;
        }
    }

    /// Whether these bytes are durably marked for these births. They then count as written in the
    /// current period. The first `synced` edits are durable.
    pub(super) fn admits(
        &mut self,
        ino: Ino,
        bytes: &Range<u64>,
        births: Births,
        synced: u64,
    ) -> bool {
        let period = self.period;
        let Some(file) = self.get_mut(ino) else { return false };
        if file.stored_edits <= synced {
            file.on_durable();
        }
        mutant!(MarkAwaitedOnce => file.on_durable());

        let touched = file.stored.touched(bytes);
        mutant!(MarkMissesLastRegion => let touched = touched.start..touched.start + 1);
        let regions = Regions::of(touched);
        let is_admitted = file.stored.reaches(bytes.end)
            && file.durable.is_some_and(|(durable, durable_births)| {
                durable.covers(&regions) && durable_births.covers(births)
            });
        if is_admitted {
            file.recent[period] = file.recent[period] | regions;
        }
        is_admitted
    }

    /// Whether a write to a listed file may be redirected, to save the wait for its first mark.
    pub(in crate::client::fs) fn may_redirect(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(|file| file.durable.is_none() && file.redirects < REDIRECTS_MAX)
    }

    /// Counts a redirect of the file, if it is listed.
    pub(in crate::client::fs) fn on_redirect(&mut self, ino: Ino) {
        if let Some(file) = self.get_mut(ino) {
            file.redirects = file.redirects.saturating_add(1);
        }
    }

    /// Counts a write in flight, and returns its period.
    pub(super) fn begin_writer(&mut self) -> usize {
        self.writers[self.period] += 1;
        self.period
    }

    pub(super) fn end_writer(&mut self, period: usize) {
        self.writers[period] -= 1;
    }

    /// Records that a write's checksums are among this many edits.
    pub(super) fn note_written(&mut self, ino: Ino, edits: u64) {
        if let Some(file) = self.get_mut(ino) {
            file.written_edits = edits;
        }
    }

    /// Begins a period and forgets the one before the last, unless a write of that is in flight.
    pub(in crate::client) fn end_period(&mut self) {
        let next = 1 - self.period;
        let has_ended = self.writers[next] == 0;
        mutant!(MarkClearedUnderWrite => let has_ended = true);
        if has_ended {
            for at in 0..self.len {
                self.files[at].recent[next] = Regions::EMPTY;
            }
            self.period = next;
            self.unreduced = self.len;
        }
    }

    /// Records that checksums among this many edits are about to be relied on without their mark.
    pub(super) fn expose(&mut self, edits: u64) {
        mutant!(ExposedLossCommitted => return);
        self.exposed_edits = self.exposed_edits.max(edits);
    }

    /// The edits that must be durable before the mount can survive the loss of an overwrite.
    pub(in crate::client) fn exposed_edits(&self) -> u64 {
        self.exposed_edits
    }
}
