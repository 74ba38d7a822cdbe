//! The passes of a scrub over file data: first the live files, then those of the snapshots.

pub(crate) mod data;
pub(crate) mod results;
mod snapshots;

use super::age::Age;
use crate::failure::Failure;
use crate::health::names::duration;
use crate::output;
use outrider_hosted::sys::host::clock_ms;
use std::num::NonZeroU64;
use std::time::Duration;

const DAY: Duration = Duration::from_hours(24);

/// The options of `outrider scrub` that apply to its passes.
pub(crate) struct Request {
    pub(crate) json: bool,
    /// Bytes per second.
    pub(crate) rate: NonZeroU64,
    /// The first inode number.
    pub(crate) from: Option<u64>,
    /// Only files that have been idle for this many seconds get checksums.
    pub(crate) add_idle: Option<u32>,
    /// The command scrubs each mounted volume, so one without checksums is no error.
    pub(crate) all: bool,
    /// What was scrubbed within this many days is skipped.
    pub(crate) min_age: Option<u32>,
}

impl Request {
    /// Whether `--min-age` skips what was last scrubbed at this time. If so, prints that.
    pub(crate) fn skips(
        &self,
        name: &str,
        last_ms: impl FnOnce() -> Option<u64>,
    ) -> Result<bool, Failure> {
        if let Some(days) = self.min_age
            && let Some(last_ms) = last_ms()
            && let Age::Past(age) = Age::of_ms(last_ms, clock_ms())
            && age < DAY * days
        {
            let line = format!("{name} was scrubbed {} ago; skipped\n", duration(age));
            return output::put(line.as_bytes()).map(|()| true);
        }
        Ok(false)
    }
}
