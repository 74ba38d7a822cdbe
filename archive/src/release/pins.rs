//! Pins, which keep files online.
//!
//! A directory's pin covers the files below it that have its owner, or all if root owns it. So no
//! user can pin another's file by linking or moving it.
//!
//! # Invariants
//!
//! * A pinned file keeps its mark, but *parked* behind all others, so no pass reads it again.

use super::move_mark;
use crate::context::Context;
use crate::error::{Result, unless_stale};
use crate::mutant::Mutant;
use crate::record::{Attributes, RELEASABLE};
use crate::volume::{BLOCK, Ino, Volume, ancestors};
use outrider_api::owner::PIN;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// The bit in the time of a parked mark.
pub(super) const PARKED: u64 = 1 << 62;
/// The pause between two pages of a review while there is enough space.
const REVIEW_PAUSE_MS: u64 = 10_000;

/// Whether a file with this owner has a pin, or a directory's pin covers it by any of its names.
pub(super) fn is_pinned(volume: &dyn Volume, ino: Ino, uid: u32) -> Result<bool> {
    let has_pin = |ino| volume.xattr(ino, PIN.as_bytes()).map(|pin| pin.is_some());
    if Mutant::PinIgnored.is_active() {
        return Ok(false);
    }
    if has_pin(ino)? {
        return Ok(true);
    }
    let mut seen = BTreeSet::new();
    for (parent, _) in volume.links(ino)? {
        for dir in ancestors(volume, parent) {
            let dir = dir?;
            if !seen.insert(dir) {
                break;
            }
            if has_pin(dir)? && [0, uid].contains(&volume.stat(dir)?.uid) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// An endless pass over the parked marks. It counts their files for the report, and gives those
/// that are no longer pinned their places back.
#[derive(Debug, Default)]
pub(crate) struct Review {
    after: Option<(u64, Ino)>,
    files: u64,
    bytes: u64,
    due_ms: u64,
}

impl Review {
    /// Reviews one page, if that is due.
    pub(crate) fn step(&mut self, cx: &Context<'_>, now_ms: u64) -> Result<()> {
        if now_ms < self.due_ms && !cx.is_pressed.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.due_ms = now_ms.saturating_add(REVIEW_PAUSE_MS);
        let entries = cx.volume.index(RELEASABLE, self.after.unwrap_or((PARKED, 0)))?;
        for (time_ms, ino) in &entries {
            match unless_stale(review_file(cx.volume, *time_ms, *ino)).map(Option::flatten) {
                Ok(Some(bytes)) => (self.files, self.bytes) = (self.files + 1, self.bytes + bytes),
                // The fault is the file's only if the mount works.
                Err(error) if !error.is_transient() && !error.is(Errno::BUSY) => {
                    cx.volume.sync().map(|()| cx.report().add_problem(now_ms, *ino, &error))?;
                }
                Ok(None) | Err(_) => {}
            }
        }
        self.after = entries.last().copied();
        let rest = self.after.map_or(Ok(Vec::new()), |after| cx.volume.index(RELEASABLE, after))?;
        let mut report = cx.report();
        if rest.is_empty() || self.bytes > report.pinned_bytes {
            (report.pinned_files, report.pinned_bytes) = (self.files, self.bytes);
        }
        if rest.is_empty() {
            (self.after, self.files, self.bytes) = (None, 0, 0);
        }
        Ok(())
    }
}

/// Returns the file's online bytes if it is still pinned.
fn review_file(volume: &dyn Volume, time_ms: u64, ino: Ino) -> Result<Option<u64>> {
    let (stat, marks) = (volume.stat(ino)?, Attributes::list(volume, ino)?.marks);
    let Some(mark) = marks.into_iter().find(|it| it.time_ms == time_ms) else { return Ok(None) };
    match is_pinned(volume, ino, stat.uid)? {
        true => Ok(Some(stat.online_blocks * BLOCK)),
        false => move_mark(volume, ino, mark, time_ms & !PARKED).map(|()| None),
    }
}
