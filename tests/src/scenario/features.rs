//! The feature sets of the volumes that scenarios run on.

use crate::sim::rng::Rng;
use outrider_core::format::features::{
    INCOMPAT_ACLS, INCOMPAT_DEFAULT, INCOMPAT_JOURNALS, INCOMPAT_KNOWN, INCOMPAT_QUOTAS,
};
use std::sync::atomic::{AtomicU64, Ordering};

/// What `mkfs` of each release makes: the base format, that with journals, and the default without
/// and with quotas.
const RELEASED: [u64; 4] =
    [0, INCOMPAT_ACLS | INCOMPAT_JOURNALS, INCOMPAT_DEFAULT, INCOMPAT_DEFAULT | INCOMPAT_QUOTAS];

static ADDED: AtomicU64 = AtomicU64::new(0);

/// Adds these features to every set that this process draws from now on.
pub fn add_to_all(features: u64) {
    ADDED.fetch_or(features, Ordering::Relaxed);
}

/// The features of a seed's volume: a released set for half of the seeds, and otherwise any set.
#[must_use]
pub fn draw(seed: u64) -> u64 {
    // Scenarios choose by the remainders of the seed, so the features must not follow those.
    let mut rng = Rng::new(seed).fork("features");
    let drawn = match rng.below(2) {
        0 => RELEASED[rng.below(RELEASED.len() as u64) as usize],
        _ => rng.number() & INCOMPAT_KNOWN,
    };
    drawn | ADDED.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::{RELEASED, draw};
    use outrider_core::format::features::FEATURES;
    use std::collections::BTreeSet;

    #[test]
    fn seeds_draw_every_release_and_every_set() {
        let drawn = |seeds| (0..seeds).map(draw).collect::<BTreeSet<u64>>();
        assert!(RELEASED.iter().all(|features| drawn(32).contains(features)));
        assert_eq!(drawn(32 << FEATURES.len()).len(), 1 << FEATURES.len());
    }
}
