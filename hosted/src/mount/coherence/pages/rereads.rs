//! The files whose pages the kernel reads repeatedly, for `outrider top`.
//!
//! Linux drops a file's pages at each `mmap` of a descriptor that bypasses the page cache, and does
//! not tell the mount.
//!
//! `docs/internals/mount/page-cache.md` says which descriptors bypass it.
//!
//! # Invariants
//!
//! * `files` has at most [`FILES_MAX`] entries, and each has at most [`RANGES_MAX`] ranges.
//! * `repeated_bytes` is a lower bound: the first read of a page never counts.
//! * The figures are only displayed; no decision depends on them.

use outrider_core::format::Ino;
use outrider_hal::Instant;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const FILES_MAX: usize = 1024;
const RANGES_MAX: usize = 32;
/// A file is forgotten after this time without a page read.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Fewer repeated bytes are not worth a remedy.
const REPORTED_BYTES_MIN: u64 = 1 << 20;

/// The page reads of one file.
#[derive(Debug, Default)]
struct Reads {
    /// Some of the bytes that were read. No two ranges touch.
    ranges: Vec<Range<u64>>,
    /// The highest end of a read.
    end: u64,
    total_bytes: u64,
    /// The bytes that were in `ranges` when they were read.
    matched_bytes: u64,
    expires_at: Instant,
}

impl Reads {
    fn add(&mut self, read: Range<u64>) {
        self.total_bytes += read.end - read.start;
        self.end = self.end.max(read.end);

        let mut merged = read.clone();
        let touches = |old: &mut Range<u64>| old.start <= read.end && read.start <= old.end;
        for old in self.ranges.extract_if(.., touches) {
            self.matched_bytes += old.end.min(read.end) - old.start.max(read.start);
            merged = merged.start.min(old.start)..merged.end.max(old.end);
        }
        if self.ranges.len() < RANGES_MAX {
            self.ranges.push(merged);
        }
    }

    fn repeated_bytes(&self) -> u64 {
        // The second bound covers reads that are too scattered for `ranges`.
        self.matched_bytes.max(self.total_bytes.saturating_sub(self.end))
    }
}

/// The recent page reads of one kernel.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct Rereads {
    files: BTreeMap<Ino, Reads>,
}

impl Rereads {
    pub(in crate::mount::coherence) fn add(&mut self, now: Instant, ino: Ino, read: Range<u64>) {
        if self.files.len() == FILES_MAX && !self.files.contains_key(&ino) {
            self.halve(now);
        }

        let reads = self.files.entry(ino).or_default();
        if reads.expires_at <= now {
            *reads = Reads::default();
        }
        reads.expires_at = now.plus(IDLE_MAX);
        reads.add(read);
    }

    /// Forgets the less important half of the files, so that a tree walk rarely pays for a sort.
    fn halve(&mut self, now: Instant) {
        let mut files = Vec::from_iter(std::mem::take(&mut self.files));
        files.sort_by_key(|(_, reads)| {
            Reverse((now < reads.expires_at, reads.repeated_bytes(), reads.total_bytes))
        });
        self.files = files.into_iter().take(FILES_MAX / 2).collect();
    }

    /// Forgets a file whose pages were dropped for a reason that no option removes.
    pub(in crate::mount::coherence) fn forget(&mut self, ino: Ino) {
        self.files.remove(&ino);
    }

    /// The files whose pages were read more than twice on average, with the bytes of the
    /// repetitions, the most first.
    pub(in crate::mount::coherence) fn report(&self, now: Instant) -> Vec<(Ino, u64)> {
        let mut files = Vec::new();
        for (ino, reads) in &self.files {
            let bytes = reads.repeated_bytes();
            let is_costly = bytes >= REPORTED_BYTES_MIN && bytes > reads.total_bytes / 2;
            if is_costly && now < reads.expires_at {
                files.push((*ino, bytes));
            }
        }

        files.sort_by_key(|(_, bytes)| Reverse(*bytes));
        files
    }
}

#[cfg(test)]
mod tests {
    use super::{FILES_MAX, IDLE_MAX, Ino, Instant, RANGES_MAX, Rereads};

    const FILE: Ino = Ino(5);
    const MIB: u64 = 1 << 20;
    const NOW: Instant = Instant(1);

    fn read(rereads: &mut Rereads, mibs: impl IntoIterator<Item = u64>) -> Vec<(Ino, u64)> {
        mibs.into_iter().for_each(|at| rereads.add(NOW, FILE, at * MIB..(at + 1) * MIB));
        rereads.report(NOW)
    }

    #[test]
    fn part_of_a_file_is_reported_from_its_third_read_until_it_is_idle() {
        let rereads = &mut Rereads::default();
        let reports = [(); 3].map(|()| read(rereads, [900, 7, 9, 8]));
        assert_eq!(reports, [vec![], vec![], vec![(FILE, 8 * MIB)]]);
        let later = NOW.plus(IDLE_MAX);
        assert_eq!(rereads.report(later), []);
        rereads.add(later, FILE, 7 * MIB..8 * MIB);
        assert_eq!(rereads.report(later), []);
    }

    #[test]
    fn scattered_reads_and_a_tree_walk_take_bounded_memory() {
        let rereads = &mut Rereads::default();
        for pass in 0..3 {
            read(rereads, (0..1000).map(|at| at * 387 % 1000));
            assert_eq!(rereads.files[&FILE].repeated_bytes(), pass * 1000 * MIB);
            assert!(rereads.files[&FILE].ranges.capacity() <= RANGES_MAX);
        }
        (10..9000).for_each(|ino| rereads.add(NOW, Ino(ino), 0..MIB));
        assert!(rereads.files.len() <= FILES_MAX);
        assert_eq!(rereads.report(NOW), [(FILE, 2000 * MIB)]);
    }
}
