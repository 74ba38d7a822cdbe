//! Verifying, adding and turning off the checksums of whole files, through a mount.
//!
//! # Invariants
//!
//! * The work on a file ends at the size that it had at the start, so no writer prolongs it.
//! * A file that needs no change gets no write lock.
//! * A file keeps its unit unless all of its checksums have just matched.

pub(crate) mod digests;
pub(crate) mod pass;

use super::throttle::Pace;
use outrider_api::checksums::ChecksumAction::{self, Add, Off, Show, Verify};
use outrider_api::checksums::{Checksums, PIECE_BYTES, Unit};
use outrider_api::{BLOCK_BYTES, Errno, Error, FileKind, Ino, Result, Volume};
use outrider_hosted::sync::locked;
use outrider_hosted::sys::host::clock_ms;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

/// The parts of a file that are verified at a time, and the least size of one.
const STREAMS: u64 = 4;
const STREAM_BYTES_MIN: u64 = 8 * PIECE_BYTES;

/// What was found in a file, or in several.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) protected: u64,
    pub(crate) unprotected: u64,
    pub(crate) added: u64,
    pub(crate) has_doubts: bool,
    pub(crate) is_unfolded: bool,
    /// In order, with adjacent ranges merged.
    pub(crate) corrupt: Vec<Range<u64>>,
    pub(crate) unreadable: Vec<Range<u64>>,
    /// The sum of the digests of the pieces.
    pub(crate) digest: u128,
}

impl Found {
    pub(crate) fn is_sound(&self) -> bool {
        self.corrupt.is_empty() && self.unreadable.is_empty()
    }

    pub(crate) fn add_counts(&mut self, other: &Found) {
        self.protected += other.protected;
        self.unprotected += other.unprotected;
        self.added += other.added;
    }

    /// Whether [`Files::add`] has work in it.
    pub(crate) const fn needs_adding(&self) -> bool {
        self.unprotected > 0 || self.has_doubts || self.is_unfolded
    }

    /// Adds a later part of the same file.
    fn append(&mut self, later: Found) {
        self.add_counts(&later);
        self.has_doubts |= later.has_doubts;
        self.is_unfolded |= later.is_unfolded;
        self.digest = self.digest.wrapping_add(later.digest);
        for (all, new) in
            [(&mut self.corrupt, later.corrupt), (&mut self.unreadable, later.unreadable)]
        {
            for range in new {
                match all.last_mut().filter(|last| last.end >= range.start) {
                    Some(last) => last.end = range.end,
                    None => all.push(range),
                }
            }
        }
    }
}

/// A mount, and the rate at which all threads together read through it. After an error, `found`
/// has the part of the file that was done.
pub(crate) struct Files {
    pub(crate) volume: Volume,
    pub(crate) bytes_read: AtomicU64,
    rate: Option<NonZeroU64>,
    pace: Mutex<Pace>,
}

impl Files {
    pub(crate) fn new(volume: Volume, rate: Option<NonZeroU64>) -> Files {
        let pace = Mutex::new(Pace { paid_at: Instant::now() });
        Files { volume, bytes_read: 0.into(), rate, pace }
    }

    /// Makes the mount's changes durable.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(std::fs::File::open(self.volume.path())?.sync_all()?)
    }

    pub(crate) fn verify(&self, ino: Ino, found: &mut Found) -> Result<()> {
        let size = self.step(ino, 0..0, Show, found)?.size;
        in_streams(size, found, |bytes, part| self.verify_range(ino, bytes, part))
    }

    pub(crate) fn verify_range(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        found: &mut Found,
    ) -> Result<()> {
        self.walk(ino, bytes, Verify, found)
    }

    /// Whether a range has data, and all of it has checksums.
    pub(crate) fn is_protected(&self, ino: Ino, bytes: Range<u64>) -> Result<bool> {
        let mut found = Found::default();
        self.walk(ino, bytes, Show, &mut found)
            .map(|()| found.protected > 0 && found.unprotected == 0)
    }

    /// With `idle_s`, this skips an inode that is excluded, is retained, or has changed in that
    /// time.
    pub(crate) fn add(
        &self,
        ino: Ino,
        unit: Option<Unit>,
        idle_s: Option<u32>,
        found: &mut Found,
    ) -> Result<()> {
        let (stat, old) = (self.volume.stat(ino)?, self.step(ino, 0..0, Show, found)?);
        let age_s = (clock_ms() / 1000).saturating_sub_signed(stat.ctime.sec);
        let is_skipped = idle_s.is_some_and(|idle_s| old.is_excluded || age_s < idle_s.into());
        let changes_unit = !is_skipped && unit.is_some() && unit != old.unit;
        *found = Found::default();
        match changes_unit {
            true => self.verify(ino, found)?,
            false => self.walk(ino, 0..old.size, Show, found)?,
        }
        let is_off = if stat.kind == FileKind::Directory { old.is_excluded } else { !old.is_on };
        let has_work = is_off || changes_unit || old.has_doubts || found.needs_adding();
        if is_skipped || !found.is_sound() || !has_work {
            return Ok(());
        }
        let (action, mut new) = (Add { unit, includes: idle_s.is_none() }, Found::default());
        let result = self.walk(ino, 0..old.size, action, &mut new);
        let unprotected = (found.protected + found.unprotected).saturating_sub(new.protected);
        if new.added > 0 {
            *found = Found { unprotected, ..new };
        }
        found.has_doubts = old.has_doubts && result.is_err();
        result.or_else(|error| idle_s.filter(|_| error == Error::Busy).map(drop).ok_or(error))
    }

    pub(crate) fn turn_off(&self, ino: Ino, found: &mut Found) -> Result<()> {
        self.step(ino, 0..0, Off, found).and_then(|_| self.count(ino, found))
    }

    /// Counts a file's protected and unprotected bytes.
    pub(crate) fn count(&self, ino: Ino, found: &mut Found) -> Result<()> {
        let size = self.step(ino, 0..0, Show, found)?.size;
        self.walk(ino, 0..size, Show, found)
    }

    fn walk(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        action: ChecksumAction,
        found: &mut Found,
    ) -> Result<()> {
        let mut next = Some(bytes.start);
        while let Some(from) = next {
            next = match self.step(ino, from..bytes.end, action, found) {
                Err(Error::Os(Errno::IO)) if action == Verify => {
                    Some(self.skip_unreadable(ino, from..bytes.end, found)?)
                }
                result => result?.next,
            };
        }
        Ok(())
    }

    fn step(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        action: ChecksumAction,
        found: &mut Found,
    ) -> Result<Checksums> {
        let mut reply = self.volume.checksums(ino, bytes, action)?;
        let Checksums { protected, unprotected, added, has_doubts, is_unfolded, .. } = reply;
        let corrupt = std::mem::take(&mut reply.corrupt);
        let (unreadable, digest) = (Vec::new(), digests::sum(&reply.pieces));
        found.append(Found {
            protected,
            unprotected,
            added,
            has_doubts,
            is_unfolded,
            corrupt,
            unreadable,
            digest,
        });
        let read = if action == Verify { protected } else { added }.next_multiple_of(BLOCK_BYTES);
        self.bytes_read.fetch_add(read, Ordering::Relaxed);
        let pause = self.rate.map(|rate| locked(&self.pace).take(Instant::now(), read, rate));
        thread::sleep(pause.unwrap_or_default());
        Ok(reply)
    }

    /// Records the piece on which a verification has failed, and returns its end. That is the first
    /// one with checksums, so the search needs no further read of a failing device.
    fn skip_unreadable(&self, ino: Ino, bytes: Range<u64>, found: &mut Found) -> Result<u64> {
        let (mut low, mut high) = (bytes.start / PIECE_BYTES, bytes.end.div_ceil(PIECE_BYTES));
        while low + 1 < high {
            let middle = low.midpoint(high);
            match self.volume.checksums(ino, bytes.start..middle * PIECE_BYTES, Show)?.protected {
                0 => low = middle,
                _ => high = middle,
            }
        }
        let piece = bytes.start.max(low * PIECE_BYTES)..bytes.end.min(high * PIECE_BYTES);
        if self.step(ino, bytes.start..piece.end, Show, found)?.protected == 0 {
            return Err(Errno::IO.into());
        }
        found.append(Found { unreadable: vec![piece], ..Found::default() });
        Ok(high * PIECE_BYTES)
    }
}

/// Does `work` on the parts of a file of this size concurrently.
fn in_streams(
    size: u64,
    found: &mut Found,
    work: impl Fn(Range<u64>, &mut Found) -> Result<()> + Sync,
) -> Result<()> {
    let len = size.div_ceil(STREAMS).next_multiple_of(STREAM_BYTES_MIN);
    let verify = |number: u64| {
        let mut part = Found::default();
        (work(number * len..size.min((number + 1) * len), &mut part), part)
    };
    thread::scope(|scope| {
        let others = (1..STREAMS).filter(|number| number * len < size);
        let others: Vec<_> = others.map(|number| scope.spawn(move || verify(number))).collect();
        let others = others.into_iter().map(|it| it.join().expect("a panic ends the process"));
        let mut outcome = Ok(());
        for (result, part) in [verify(0)].into_iter().chain(others) {
            found.append(part);
            outcome = outcome.and(result);
        }
        outcome
    })
}
