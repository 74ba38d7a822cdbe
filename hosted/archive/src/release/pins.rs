//! Pins, which keep files online.
//!
//! A directory's pin covers the files below it that have its owner, or all if root owns it. So no
//! user can pin another's file by linking or moving it.
//!
//! # Invariants
//!
//! * A pinned file keeps its mark, but *parked* behind all others, so no pass reads it again.
//! * No tree makes the search for a file's pins long.
//! * When space is short, a user's pins keep at most `pin_limit` online. Root's have no limit.

use super::{blame, end_release, is_in_use, is_safe, may_release, releasable};
use crate::context::Context;
use crate::error::{Result, unless_stale};
use crate::mutant::mutant;
use crate::record::{Attributes, RELEASABLE, move_mark};
use crate::volume::{BLOCK, Ino, Volume, ancestors};
use outrider_api::owner::PIN;
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// The levels that a directory's pin reaches down, and the names of a file by which it does.
pub(crate) const PIN_DEPTH_MAX: usize = 32;
pub(crate) const PIN_NAMES_MAX: usize = 8;
/// The bit in the time of a parked mark.
pub(super) const PARKED: u64 = 1 << 62;
/// The pause between two pages of a review while there is enough space.
const REVIEW_PAUSE_MS: u64 = 10_000;
/// The inodes that one [`count`] examines at most.
const COUNTED_MAX: usize = 100_000;

fn has_pin(volume: &dyn Volume, ino: Ino) -> Result<bool> {
    mutant!(PinIgnored => return Ok(false));
    Ok(volume.xattr(ino, PIN.as_bytes())?.is_some())
}

/// Whether a file with this owner has a pin, or a directory's pin covers it.
pub(super) fn is_pinned(volume: &dyn Volume, ino: Ino, uid: u32) -> Result<bool> {
    Ok(has_pin(volume, ino)? || is_covered(volume, ino, uid)?)
}

/// Whether a file is below a pinned directory of root or of this user.
fn is_covered(volume: &dyn Volume, ino: Ino, uid: u32) -> Result<bool> {
    for (parent, _) in volume.links(ino)?.into_iter().take(PIN_NAMES_MAX) {
        for dir in ancestors(volume, parent).take(PIN_DEPTH_MAX) {
            let dir = dir?;
            if has_pin(volume, dir)? && [0, uid].contains(&volume.stat(dir)?.uid) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The bytes, online or not, that count against a user's limit. The result is too low if finding
/// them takes more than [`COUNTED_MAX`] inodes.
pub(super) fn count(volume: &dyn Volume, uid: u32) -> Result<u64> {
    let (mut count, mut after) = (Count { uid, ..Count::default() }, 0);
    while count.examined < COUNTED_MAX {
        let pins = volume.search(PIN, after)?;
        let Some(last) = pins.last() else { break };
        after = *last;
        for ino in pins {
            unless_stale(count.visit(volume, ino, 0))?;
        }
    }
    Ok(count.blocks.saturating_mul(BLOCK))
}

/// A walk through what one user's pins cover.
#[derive(Default)]
struct Count {
    uid: u32,
    examined: usize,
    files: BTreeSet<Ino>,
    blocks: u64,
}

impl Count {
    /// Adds a file or a tree that is `depth` levels below a pin.
    fn visit(&mut self, volume: &dyn Volume, ino: Ino, depth: usize) -> Result<()> {
        if self.examined >= COUNTED_MAX {
            return Ok(());
        }
        self.examined += 1;
        let stat = volume.stat(ino)?;
        let is_dir = stat.kind().is_dir();
        if stat.nlink == 0 || stat.uid != self.uid && (depth == 0 || !is_dir) {
            return Ok(());
        }
        // The walk has not passed all directories above these, so it may have missed root's pin.
        if depth == 0 || !is_dir && stat.nlink > 1 {
            self.examined += PIN_DEPTH_MAX;
            if is_covered(volume, ino, 0)? {
                return Ok(());
            }
        }
        if stat.kind().is_file() && self.files.insert(ino) {
            self.blocks = self.blocks.saturating_add(stat.online_blocks + stat.offline_blocks);
        } else if is_dir && depth < PIN_DEPTH_MAX && !(stat.uid == 0 && has_pin(volume, ino)?) {
            for child in volume.children(ino)? {
                unless_stale(self.visit(volume, child.ino, depth + 1))?;
            }
        }
        Ok(())
    }
}

/// An endless pass over the parked marks. It counts their files for the report, gives those that
/// are no longer pinned their places back, and releases those beyond a user's limit.
#[derive(Debug, Default)]
pub(crate) struct Review {
    after: Option<(u64, Ino)>,
    files: u64,
    bytes: u64,
    /// The part of `bytes` that counts against each user's limit.
    charged: BTreeMap<u32, u64>,
    due_ms: u64,
}

impl Review {
    /// Reviews one page, if that is due.
    pub(crate) fn step(&mut self, cx: &Context<'_>, now_ms: u64) -> Result<()> {
        let is_pressed = cx.is_pressed.load(Ordering::Relaxed);
        if now_ms < self.due_ms && !is_pressed {
            return Ok(());
        }
        self.due_ms = now_ms.saturating_add(REVIEW_PAUSE_MS);
        let entries = cx.volume.index(RELEASABLE, self.after.unwrap_or((PARKED, 0)))?;
        // The release reports why it may not.
        let is_limited = is_pressed && !entries.is_empty() && may_release(cx) == Ok(true);
        mutant!(PinsUnlimited => let is_limited = false);
        let limit = is_limited.then_some(cx.volume.space()?.percent(cx.policy.pin_limit));
        for entry in &entries {
            match unless_stale(self.review_file(cx, now_ms, *entry, limit)) {
                Err(error) if !error.is_transient() && !error.is(Errno::BUSY) => {
                    blame(cx, now_ms, entry.1, error)?;
                }
                // The next pass tries again.
                Ok(_) | Err(_) => {}
            }
        }
        self.after = entries.last().copied();
        let rest = self.after.map_or(Ok(Vec::new()), |after| cx.volume.index(RELEASABLE, after))?;
        let mut report = cx.report();
        if rest.is_empty() || self.bytes > report.pinned_bytes {
            (report.pinned_files, report.pinned_bytes) = (self.files, self.bytes);
        }
        if rest.is_empty() {
            *self = Review { due_ms: self.due_ms, ..Review::default() };
        }
        Ok(())
    }

    fn review_file(
        &mut self,
        cx: &Context<'_>,
        now_ms: u64,
        (time_ms, ino): (u64, Ino),
        limit: Option<u64>,
    ) -> Result<()> {
        let volume = cx.volume;
        let (stat, marks) = (volume.stat(ino)?, Attributes::list(volume, ino)?.marks);
        let Some(mark) = marks.into_iter().find(|it| it.time_ms == time_ms) else { return Ok(()) };
        let record = releasable(volume, ino, &stat, mark)?;
        let is_kept = record.is_some() && is_pinned(volume, ino, stat.uid)?;
        let Some(record) = record.filter(|_| is_kept) else {
            return move_mark(volume, ino, mark, time_ms & !PARKED);
        };
        let bytes = stat.online_blocks * BLOCK;
        if stat.uid != 0 && !is_covered(volume, ino, 0)? {
            let charged = self.charged.entry(stat.uid).or_default();
            let is_beyond = limit.is_some_and(|limit| *charged + bytes > limit);
            if is_beyond && !is_in_use(cx, now_ms, ino) && is_safe(cx, ino, &record)? {
                volume.release(ino, mark.version)?;
                return end_release(cx, ino, &stat, mark);
            }
            *charged += bytes;
        }
        (self.files, self.bytes) = (self.files + 1, self.bytes + bytes);
        Ok(())
    }
}
