//! Recognition of an invalidation that writes a file's dirty pages back one by one.
//!
//! Ordinary write-back merges adjacent pages. So requests for single pages that follow each other
//! in the file show an invalidation, also one that the kernel has begun by itself.

use outrider_core::format::Ino;
use std::collections::VecDeque;
use std::ops::Range;

/// Most files that are tracked.
const FILES: usize = 16;
/// Fewer pages are written sooner one by one than the mount opens their file.
const PAGES_MIN: u64 = 16;
/// After that many were written together, this many runs are expected to be as long.
const EARLY_ATTEMPTS: u32 = 4;

/// Write-backs of single pages of one file, in ascending order.
#[derive(Debug)]
struct Run {
    ino: Ino,
    /// The end of the last page.
    end: u64,
    pages: u64,
    /// The mount has announced an invalidation, so the pages need not be adjacent.
    is_announced: bool,
    /// How many more runs cause an attempt at once: at their first page if they are announced,
    /// otherwise at their second. A program can dirty more pages during an invalidation.
    early_attempts: u32,
}

/// The runs, most recent first.
#[derive(Debug, Default)]
pub(super) struct Runs(VecDeque<Run>);

impl Runs {
    /// The run of a file, which becomes the most recent.
    fn of(&mut self, ino: Ino) -> &mut Run {
        let before = self.0.iter().position(|run| run.ino == ino).and_then(|at| self.0.remove(at));
        let empty = Run { ino, end: 0, pages: 0, is_announced: false, early_attempts: 0 };

        self.0.truncate(FILES - 1);
        self.0.push_front(before.unwrap_or(empty));
        &mut self.0[0]
    }

    /// Records that the file's pages are about to be invalidated.
    pub(super) fn announce(&mut self, ino: Ino) {
        let run = self.of(ino);
        (run.end, run.pages, run.is_announced) = (0, 0, true);
    }

    /// Records a write-back. Returns whether the rest of the file should be written in bulk. If
    /// that does not end the run, the attempts become rarer.
    pub(super) fn note_write(&mut self, ino: Ino, bytes: Range<u64>, page_bytes: u64) -> bool {
        let (run, pages) = (self.of(ino), (bytes.end - bytes.start).div_ceil(page_bytes));
        let follows = run.end == bytes.start || (run.is_announced && run.end < bytes.start);
        if pages > 1 || !follows {
            (run.pages, run.is_announced) = (0, false);
        }
        run.end = bytes.end;

        if pages >= PAGES_MIN {
            run.early_attempts = EARLY_ATTEMPTS;
        }
        if pages > 1 {
            return false;
        }

        run.pages += 1;
        let is_early = run.early_attempts > 0 && run.pages == if run.is_announced { 1 } else { 2 };
        run.early_attempts -= u32::from(is_early);
        is_early || (run.pages >= PAGES_MIN && run.pages.is_power_of_two())
    }
}

#[cfg(test)]
mod tests {
    use super::{Ino, Runs};

    /// The pages after which a bulk write-back is due.
    fn due(runs: &mut Runs, pages: impl Iterator<Item = u64>) -> Vec<u64> {
        pages.filter(|page| runs.note_write(Ino(2), page * 10..page * 10 + 10, 10)).collect()
    }

    #[test]
    fn adjacent_pages_cause_ever_rarer_attempts() {
        assert_eq!(due(&mut Runs::default(), 1..100), [16, 32, 64]);
    }

    #[test]
    fn scattered_pages_count_only_in_an_announced_invalidation() {
        let mut runs = Runs::default();
        assert!(due(&mut runs, (2..40).step_by(2)).is_empty());

        runs.announce(Ino(2));
        assert_eq!(due(&mut runs, (2..40).step_by(2)), [32]);
    }

    #[test]
    fn large_write_back_causes_a_few_early_attempts() {
        let mut runs = Runs::default();
        runs.note_write(Ino(2), 0..1000, 10);

        for expected in [&[3][..], &[3], &[3], &[3], &[]] {
            runs.announce(Ino(2));
            assert_eq!(due(&mut runs, 3..6), expected);
        }
    }

    #[test]
    fn pages_that_were_dirtied_after_a_bulk_write_back_cause_an_early_attempt() {
        let mut runs = Runs::default();
        runs.note_write(Ino(2), 0..1000, 10);

        assert_eq!(due(&mut runs, 99..110), [100]);
    }

    #[test]
    fn few_contended_pages_cause_no_attempt() {
        let mut runs = Runs::default();
        for _ in 0..100 {
            runs.announce(Ino(2));
            assert!(due(&mut runs, 0..15).is_empty());
        }
    }
}
