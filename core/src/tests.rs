//! The number of seeds, schedules or cases that random tests run.

extern crate std;

/// Returns `usual`, multiplied by `OUTRIDER_TRIALS` if that is set.
pub(crate) fn trials(usual: u32) -> u32 {
    let times = std::env::var("OUTRIDER_TRIALS").ok();
    times.and_then(|times| times.parse().ok()).unwrap_or(1).max(1) * usual
}
