//! Number of seeds for randomized tests.

use std::ops::Range;

/// Returns `usual`, multiplied by the environment variable `OUTRIDER_TRIALS` if it is set.
#[must_use]
pub fn trials(usual: u64) -> u64 {
    number("OUTRIDER_TRIALS").unwrap_or(1).max(1) * usual
}

/// That many seeds, from the environment variable `OUTRIDER_FIRST_SEED` on, or else from 0.
#[must_use]
pub fn seeds(usual: u64) -> Range<u64> {
    let first = number("OUTRIDER_FIRST_SEED").unwrap_or(0);
    first..first + trials(usual)
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}
