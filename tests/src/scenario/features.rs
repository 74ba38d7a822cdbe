//! The feature sets of the volumes that scenarios run on.

use crate::sim::rng::Rng;
use outrider_core::format::features::{
    INCOMPAT_CHECKSUMS, INCOMPAT_KNOWN, INCOMPAT_METADATA_QUOTAS, INCOMPAT_OVERWRITE_CHECKSUMS,
    INCOMPAT_QUOTAS, INCOMPAT_REDUNDANCY, INCOMPAT_REQUIRED, INCOMPAT_SNAPSHOT_HOLDS,
    INCOMPAT_SNAPSHOTS,
};
use std::sync::atomic::{AtomicU64, Ordering};

/// Also the default of 0.2.
const OF_0_3: u64 = INCOMPAT_REQUIRED | INCOMPAT_REDUNDANCY;
const OF_0_4: u64 = OF_0_3 | INCOMPAT_CHECKSUMS;
const OF_0_7: u64 = OF_0_4 | INCOMPAT_OVERWRITE_CHECKSUMS;

/// What `mkfs` of each release makes by default, and with quotas (`+q`). That of 0.1 is converted.
/// A set that was released stays in this list when the default changes.
pub const RELEASED: [(&str, u64); 8] = [
    ("0.1", INCOMPAT_REQUIRED),
    ("0.2+q", OF_0_3 | INCOMPAT_QUOTAS),
    ("0.3", OF_0_3),
    ("0.3+q", OF_0_3 | INCOMPAT_QUOTAS | INCOMPAT_METADATA_QUOTAS),
    ("0.4", OF_0_4),
    ("0.4+q", OF_0_4 | INCOMPAT_QUOTAS),
    ("0.7", OF_0_7),
    ("0.7+q", OF_0_7 | INCOMPAT_QUOTAS | INCOMPAT_METADATA_QUOTAS),
];

static ADDED: AtomicU64 = AtomicU64::new(0);

/// Adds these features to every set that this process draws from now on.
pub fn add_to_all(features: u64) {
    let needed = if features & INCOMPAT_OVERWRITE_CHECKSUMS != 0 { INCOMPAT_CHECKSUMS } else { 0 };
    ADDED.fetch_or(features | needed, Ordering::Relaxed);
}

/// The features of a seed's volume: a released set for half of the seeds, and otherwise any set.
#[must_use]
pub fn draw(seed: u64) -> u64 {
    // Scenarios choose by the remainders of the seed, so the features must not follow those.
    let mut rng = Rng::new(seed).fork("features");
    let drawn = match rng.below(2) {
        0 => RELEASED[rng.below(RELEASED.len() as u64) as usize].1,
        _ => rng.number() & INCOMPAT_KNOWN & !INCOMPAT_SNAPSHOT_HOLDS | INCOMPAT_REQUIRED,
    };

    let features = drawn | ADDED.load(Ordering::Relaxed);
    if features & INCOMPAT_SNAPSHOTS == 0 { features } else { features | INCOMPAT_SNAPSHOT_HOLDS }
}

#[cfg(test)]
mod tests {
    use super::{RELEASED, draw};
    use outrider_core::format::features::{FEATURES, INCOMPAT_DEFAULT};
    use std::collections::BTreeSet;

    #[test]
    fn default_features_are_listed() {
        assert!(RELEASED.iter().any(|(_, features)| *features == INCOMPAT_DEFAULT));
    }

    #[test]
    fn seeds_draw_every_release_and_every_set() {
        let drawn = |seeds| (0..seeds).map(draw).collect::<BTreeSet<u64>>();
        assert!(RELEASED.iter().all(|(_, features)| drawn(64).contains(features)));
        assert_eq!(drawn(32 << FEATURES.len()).len(), 1 << FEATURES.len());
    }
}
