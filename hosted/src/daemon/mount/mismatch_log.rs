//! Log lines for corrupt file data, at most [`LINES_MAX`] a minute.

use outrider_core::client::op::checksums::Mismatch;
use outrider_hal::Instant;
use std::time::Duration;

const LINES_MAX: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct MismatchLog {
    /// The end of the current minute, and the mismatches in it.
    until: Instant,
    count: u64,
}

impl MismatchLog {
    pub(super) fn line(&mut self, now: Instant, mismatch: Mismatch) -> Option<String> {
        if self.until <= now {
            *self = MismatchLog { until: now.plus(Duration::from_secs(60)), count: 0 };
        }
        self.count += 1;
        let (ino, Mismatch { at, blkno, .. }) = (mismatch.ino.0, mismatch);
        let rest = if self.count == LINES_MAX { ". No more are logged in this minute" } else { "" };
        (self.count <= LINES_MAX).then(|| {
            format!(
                "checksum mismatch in inode {ino} at offset {at} (device block {blkno}); reads \
                 there fail with EIO. outrider ino-path {ino} MOUNT names the file, and outrider \
                 scrub --data MOUNT finds all corrupt files{rest}"
            )
        })
    }
}
