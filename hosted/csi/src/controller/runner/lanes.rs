//! The shares of tenants in the walks and in the temporary snapshots.
//!
//! # Invariants
//!
//! * A *lane* has one walk at a time. A namespace has one lane for small trees, and one for others.
//! * Large trees never take all walks, and one lane never takes all temporary snapshots.

use crate::volume::jobs::Job;
use std::collections::HashSet;

/// A tree with fewer inodes is small.
const SMALL_INODES: u64 = 10_000;
const WALKS_MAX: usize = 6;
const LARGE_WALKS_MAX: usize = 3;
const SNAPSHOTS_MAX: usize = 32;
/// From this many temporary snapshots on, only a lane with fewer than its own share gets another.
const SHARED_SNAPSHOTS: usize = 16;
const OWN_SNAPSHOTS: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lane {
    /// The namespace that asks. If that is not known, the source counts as a tenant of its own.
    tenant: String,
    is_small: bool,
}

impl Lane {
    pub(super) fn of(job: &Job) -> Lane {
        let request = &job.request;
        let tenant = request.tenant().map_or_else(|| request.source.to_string(), str::to_owned);
        Lane { tenant, is_small: request.inodes < SMALL_INODES }
    }

    /// Whether it may start a walk beside those of these lanes.
    pub(super) fn may_walk(&self, running: &[&Lane]) -> bool {
        let large = running.iter().filter(|it| !it.is_small).count();
        !running.contains(&self)
            && running.len() < WALKS_MAX
            && (self.is_small || large < LARGE_WALKS_MAX)
    }

    /// Whether it may have another temporary snapshot, while these lanes' jobs need these.
    pub(super) fn may_take(&self, needed: &[(Lane, String)]) -> bool {
        let all: HashSet<_> = needed.iter().map(|(_, name)| name).collect();
        let own: HashSet<_> = needed.iter().filter(|it| it.0 == *self).map(|it| &it.1).collect();
        all.len() < if own.len() < OWN_SNAPSHOTS { SNAPSHOTS_MAX } else { SHARED_SNAPSHOTS }
    }
}

#[cfg(test)]
mod tests {
    use super::Lane;

    fn lane(tenant: u8, is_small: bool) -> Lane {
        Lane { tenant: tenant.to_string(), is_small }
    }

    #[test]
    fn large_trees_leave_walks_to_small_ones() {
        let large = [0, 1, 2].map(|it| lane(it, false));
        let small = [0, 1, 2].map(|it| lane(it, true));
        assert!(!large[0].may_walk(&[&large[0]]) && large[1].may_walk(&[&large[0]]));
        assert!(!lane(3, false).may_walk(&large.each_ref()));
        assert!(small[0].may_walk(&large.each_ref()));
        assert!(!lane(3, true).may_walk(&[large.each_ref(), small.each_ref()].concat()));
    }

    #[test]
    fn one_lane_leaves_snapshots_to_others() {
        let needed =
            |count| Vec::from_iter((0..count).map(|it: u32| (lane(0, false), it.to_string())));
        assert_eq!([15, 16].map(|it| lane(0, false).may_take(&needed(it))), [true, false]);
        assert_eq!([31, 32].map(|it| lane(0, true).may_take(&needed(it))), [true, false]);
        let beside = |count| {
            let own = (0..count).map(|it: u32| (lane(1, false), format!("own {it}")));
            lane(1, false).may_take(&Vec::from_iter(own.chain(needed(16))))
        };
        assert_eq!([3, 4].map(beside), [true, false]);
    }
}
