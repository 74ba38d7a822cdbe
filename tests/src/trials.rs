//! Number of seeds for randomized tests.

/// Returns `usual`, multiplied by the environment variable `OUTRIDER_TRIALS` if it is set.
#[must_use]
pub fn trials(usual: u64) -> u64 {
    let times = std::env::var("OUTRIDER_TRIALS").ok();
    times.and_then(|times| times.parse().ok()).unwrap_or(1).max(1) * usual
}
