//! The proof that a copy can replace a file's online data.
//!
//! # Invariants
//!
//! * Each online byte of the file equals the byte of an object that has its recorded hash. Both are
//!   read from their devices: a cache hides a failed disk, and after a lost journal a version does
//!   not prove the content.
//! * No earlier read counts, not even the read-back of a copy just made.

use crate::content::stat_of_version;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::objects;
use crate::parallel;
use crate::record::{Record, Window, gaps, overlapping};
use crate::store::Origin;
use crate::volume::{Ino, Reader, data_ranges};
use std::ops::Range;
use std::sync::atomic::Ordering;

/// What is wrong with a file that fails the comparison. Either side may be the right one.
const DIFFERS: &str = "it differs from its copy, although its version is the same; get the copy \
    with outrider archive restore, compare the two, and write the right content to the file";
/// Windows of one file that are compared at a time.
const STREAMS: usize = 4;
/// The length of a read of the file.
const PIECE_BYTES: usize = 1 << 20;

/// Compares a file with its copy. [`Error::Refused`] if the copy is good, but has other bytes.
pub(crate) fn prove(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<()> {
    let (volume, whole) = (cx.volume, 0..record.size);
    // First, since an open file is not released on this host.
    let reader = volume.open(ino, Origin::Device)?;
    let (data, offline) =
        (data_ranges(volume, ino, &whole, false)?, data_ranges(volume, ino, &whole, true)?);
    let online: Vec<_> = data.iter().flat_map(|it| gaps(it, overlapping(&offline, it))).collect();
    let windows = objects::windows(cx.store, record)?;
    let holes = gaps(&whole, windows.iter().flat_map(|window| &window.ranges));
    let equal = parallel::map(STREAMS.min(cx.policy.threads), &windows, |window| {
        cx.comparisons.with_permit(|| compare(cx, &reader, &online, (record, window)))
    })?;
    // A file that has changed meanwhile is no fault.
    let is_equal = stat_of_version(cx, ino, record.version)?.size == record.size
        && holes.iter().all(|hole| overlapping(&online, hole).is_empty())
        && !equal.contains(&false);
    mutant!(VersionProvesContent => let is_equal = true);
    if is_equal { Ok(()) } else { Err(Error::Refused(DIFFERS.into())) }
}

/// Whether the online parts of a window have the bytes of its object.
fn compare(
    cx: &Context<'_>,
    reader: &Reader<'_>,
    online: &[Range<u64>],
    (record, window): (&Record, &Window),
) -> Result<bool> {
    if cx.is_stopping.load(Ordering::Relaxed) {
        return Err(Error::Deposed);
    }
    let pieces = window.pieces(online);
    if pieces.is_empty() {
        return Ok(true);
    }
    let origin = Origin::Device;
    mutant!(ProofFromCache => let origin = Origin::Cache);
    let stored = objects::window_data(cx.store, record, window, origin)?;
    let mut buffer = vec![0; PIECE_BYTES.min(stored.len())];
    for (start, within) in pieces {
        for (at, wanted) in (start..).step_by(PIECE_BYTES).zip(stored[within].chunks(PIECE_BYTES)) {
            let present = &mut buffer[..wanted.len()];
            reader(at, present)?;
            if present != wanted {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
