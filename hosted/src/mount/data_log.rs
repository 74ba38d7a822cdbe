//! Log lines for corrupt, unreadable or lost file data, at most [`LINES_MAX`] a minute.

use outrider_core::client::op::checksums::Mismatch;
use outrider_core::format::Ino;
use outrider_hal::{Instant, IoError};
use outrider_util::command;
use rustix::io::Errno;
use std::ops::Range;
use std::time::Duration;

const LINES_MAX: u64 = 10;

/// The step of a transfer that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Read,
    /// The read of a block that a write changes in part.
    ReadForWrite,
    Write,
    /// A redirected write, which reads the old blocks and writes new ones.
    Copy,
}

/// A failed transfer.
#[derive(Debug)]
pub(super) struct FailedTransfer {
    pub(super) step: Step,
    pub(super) ino: Option<Ino>,
    /// The device blocks of the step. The device does not say which of them is bad.
    pub(super) blocks: Vec<Range<u64>>,
    pub(super) error: IoError,
}

/// The end of the current minute, and the events in it.
#[derive(Debug, Default)]
pub struct DataLog {
    until: Instant,
    count: u64,
}

impl DataLog {
    /// The line for a read of corrupt data, unless there were too many.
    pub fn mismatch(&mut self, now: Instant, mismatch: Mismatch) -> Option<String> {
        let (ino, Mismatch { at, blkno, .. }) = (mismatch.ino.0, mismatch);
        self.admit(now).map(|rest| {
            format!(
                "checksum mismatch in inode {ino} at offset {at} (device block {blkno}); reads \
                 there fail with EIO. {find} names the file, and outrider scrub --data MOUNT finds \
                 all corrupt files{rest}",
                find = command!("outrider ino-path {} MOUNT", ino)
            )
        })
    }

    /// Likewise for a failed write-back, of which a program that has closed the file never learns.
    pub(super) fn lost_stores(
        &mut self,
        now: Instant,
        Ino(ino): Ino,
        why: Errno,
    ) -> Option<String> {
        self.admit(now).map(|rest| {
            format!(
                "stores through a mapping of inode {ino} are lost: {why}. Close the file in all \
                 programs on this host; {find} names it{rest}",
                find = command!("outrider ino-path {} MOUNT", ino)
            )
        })
    }

    /// Likewise for a failed transfer.
    pub(super) fn failure(&mut self, now: Instant, failed: &FailedTransfer) -> Option<String> {
        let (rest, FailedTransfer { step, ino, blocks, error }) = (self.admit(now)?, failed);
        let (verb, purpose) = match step {
            Step::Read => ("read", ""),
            Step::ReadForWrite => ("read", " to change a part of that block"),
            Step::Write => ("write", ""),
            Step::Copy => ("copy", " to unshare it"),
        };
        let show = |Range { start, end }: &Range<u64>| match end - start {
            ..=1 => format!("block {start}"),
            _ => format!("blocks {start} to {}", end - 1),
        };
        let blocks = blocks.iter().map(show).collect::<Vec<_>>().join(", ");
        let name = |Ino(ino)| {
            (
                format!(" of inode {ino}"),
                format!(
                    "; {find} names the file",
                    find = command!("outrider ino-path {} MOUNT", ino)
                ),
            )
        };
        let (file, hint) = ino.map(name).unwrap_or_default();
        Some(format!(
            "cannot {verb} data{file} (device {blocks}){purpose}: {error}. Check the \
             device{hint}{rest}"
        ))
    }

    /// Counts an event. Returns the end of its line, if it gets one.
    fn admit(&mut self, now: Instant) -> Option<&'static str> {
        if self.until <= now {
            *self = DataLog { until: now.plus(Duration::from_secs(60)), count: 0 };
        }
        self.count += 1;
        let rest = if self.count == LINES_MAX { ". No more are logged in this minute" } else { "" };
        (self.count <= LINES_MAX).then_some(rest)
    }
}
