//! The pages of a file whose write-back has failed for lack of space or quota.
//!
//! A disk's file system reserves space at the first store into a page, and raises SIGBUS if there
//! is none. FUSE reports no store, so the write-back fails instead, and the kernel takes the page
//! for clean. If it then read the page again, the program's memory would return to an older state.
//! With an older index of its log, SQLite discards committed transactions.
//!
//! See "When a write-back finds no space" in `docs/internals/mount/page-cache.md`.
//!
//! # Invariants
//!
//! * A lost page is not read into the page cache, through any handle: all mappings share it. So an
//!   access sees the stores or gets SIGBUS.
//! * It stays lost until this host replaces all of it, or has no handle left. A reader may have
//!   seen the stores, and it keeps SQLite from rebuilding the index.
//! * Meanwhile each close of a descriptor that can store fails. The kernel reports the error only
//!   to the first close or read, which can be another program's.

use super::byte_ranges::{ALL, PageSize};
use outrider_core::client::op::{FallocateMode, Op, OpError, Reply, WriteAt};
use outrider_core::mutant;
use rangemap::RangeSet;
use std::ops::Range;

/// With more ranges than this, the pages between them count as lost too.
const RANGES_MAX: usize = 1024;

/// The bytes of a file that a request replaces.
#[derive(Debug, Clone)]
pub(in crate::mount::coherence) enum Replaced {
    /// It writes back pages, the last of which may end with the file.
    WrittenBack { at: u64, len: u32 },
    /// It writes from this offset, as many bytes as its reply says.
    Written(u64),
    /// It removes or zeroes these bytes.
    Discarded(Range<u64>),
}

impl Replaced {
    pub(in crate::mount::coherence) fn by(op: &Op) -> Option<Replaced> {
        use FallocateMode::{PunchHole, Zero, ZeroKeepSize};
        Some(match *op {
            Op::Write { at: WriteAt::Mapped(at), len, .. } => Replaced::WrittenBack { at, len },
            Op::Write { at: WriteAt::Offset(at) | WriteAt::Disk(at), .. } => Replaced::Written(at),
            Op::Clone(clone) => Replaced::Written(clone.to),
            Op::Open { how, .. } if how.truncate => Replaced::Discarded(ALL),
            Op::Setattr { ref set, .. } => Replaced::Discarded(set.size?..ALL.end),
            Op::Fallocate { at, len, mode: PunchHole | Zero | ZeroKeepSize, .. } => {
                Replaced::Discarded(at..at.saturating_add(len))
            }
            _ => return None,
        })
    }
}

/// The bytes of one file's lost pages that have not been replaced.
#[derive(Debug, Default)]
pub(in crate::mount::coherence) struct LostPages(RangeSet<u64>);

impl LostPages {
    /// Records the result of a request.
    pub(in crate::mount::coherence) fn note(
        &mut self,
        size: PageSize,
        replaced: Replaced,
        result: &Result<Reply, OpError>,
    ) {
        match (replaced, result) {
            (Replaced::WrittenBack { at, len }, Err(OpError::NoSpace | OpError::Quota)) => {
                self.add(at..at.saturating_add(len.into()));
            }
            (Replaced::WrittenBack { at, len }, Ok(_)) => self.remove(size.whole_pages(at, len)),
            (Replaced::Discarded(bytes), Ok(_)) => self.remove(bytes),
            (Replaced::Written(at), Ok(Reply::Offset(len))) => {
                self.remove(at..at.saturating_add(*len));
            }
            (Replaced::Written(at), Ok(Reply::Count(len))) => {
                self.remove(at..at.saturating_add((*len).into()));
            }
            _ => {}
        }
    }

    pub(in crate::mount::coherence) fn add(&mut self, bytes: Range<u64>) {
        if !bytes.is_empty() {
            self.0.insert(bytes);
            self.limit();
        }
    }

    fn remove(&mut self, bytes: Range<u64>) {
        if !bytes.is_empty() {
            self.0.remove(bytes);
            self.limit();
        }
    }

    /// Merges all ranges into one, if there are too many.
    fn limit(&mut self) {
        if self.0.len() > RANGES_MAX
            && let Some(first) = self.0.first()
            && let Some(last) = self.0.last()
        {
            self.0.insert(first.start..last.end);
        }
    }

    /// Whether any of these bytes is in a lost page.
    pub(in crate::mount::coherence) fn has_any(&self, size: PageSize, at: u64, len: u32) -> bool {
        mutant!(LostPageReadAgain => return false);
        self.0.overlaps(&size.whole_pages(at, len))
    }

    pub(in crate::mount::coherence) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }
}
