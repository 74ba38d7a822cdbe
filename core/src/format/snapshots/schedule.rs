//! The schedule of the automatic snapshots, and the volume's policy. Commands interpret them, and
//! the leader only stores them.

use super::VIEWS_MAX;
use crate::{mutant, record};
use zerocopy::FromZeros;
use zerocopy::little_endian::{I64, U32, U64};

record! {
    /// The schedule, and the results of its runs. Times are seconds since 1970, or 0.
    pub struct ScheduleRecord [384] {
        /// The number of changes so far.
        version: U64,
        /// The time since which the volume has a schedule; 0 if it has none.
        since_s: I64,
        /// The space that is to stay free, if it is given as a size.
        min_free_bytes: U64,
        /// The same in millionths of the volume.
        min_free_ppm: U32,
        /// The hourly snapshots that are kept.
        hourly: u8,
        /// The daily snapshots that are kept.
        daily: u8,
        /// 1 if new snapshots are private, or else 0.
        private: u8,
        /// Why the last run has created no snapshot: 0 it has not failed; 1 for lack of space; 2
        /// for another reason.
        failure: u8,
        /// The time of the first of the failures in a row.
        failed_s: I64,
        /// The time of the last deletion for space.
        early_s: I64,
        /// The deletions for space since the last day without one.
        early_count: U32,
        /// The hours since 1970 in the names of the last of those snapshots, then zeros.
        early_hours: [U32; 8],
        /// The volume's policy: the standbys, the seconds for the age of the newest snapshot and of
        /// each replica, the days of a replica's history, and the seconds for the age of the last
        /// scrub. 0 means the default, and 2^32 - 1 no goal.
        goals: [U32; 5],
        /// Zero. A command keeps these bytes as they are.
        reserved: [u8; 32],
        /// The directories other than the root that new snapshots have views of, then zeros.
        views: [U64; VIEWS_MAX - 1],
    }
}

impl Default for ScheduleRecord {
    fn default() -> ScheduleRecord {
        ScheduleRecord::new_zeroed()
    }
}

impl ScheduleRecord {
    /// Takes the values of `new`, if those were derived from this version. Returns whether it has.
    pub fn replace(&mut self, new: &ScheduleRecord) -> bool {
        let is_current = new.version == self.version;
        mutant!(OutdatedScheduleStored => let is_current = true);
        if is_current {
            *self = ScheduleRecord { version: self.version.get().wrapping_add(1).into(), ..*new };
        }
        is_current
    }
}
