//! The time that a catalog gets.
//!
//! Intervals are measured by a monotonic clock, which is the `now_ms` of all steps. Only stored
//! times come from the [wall clock](Context::wall_ms).
//!
//! # Invariants
//!
//! * Each catalog has a later time than the one before it.
//! * A catalog has the time of the wall clock only if the monotonic clock or the target's agrees.
//! * No step of any clock adds more than [`UNMEASURED_MS_MAX`] to the age of a catalog.

use crate::catalog::Header;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{CLOCK, Serial};
use crate::report::log;
use crate::state::{self, AGE};
use std::time::{Duration, UNIX_EPOCH};

/// Clocks that differ by this much still agree.
const TOLERANCE_MS: u64 = 10_000;
/// The most that counts for a time between two catalogs that no monotonic clock has measured.
const UNMEASURED_MS_MAX: u64 = 86_400_000;

/// A time as commands print it. `--at` reads it back exactly.
pub(crate) fn shown(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(1 << 47));
    humantime::format_rfc3339_millis(time).to_string()
}

/// The time that has certainly passed between two catalogs, but for [`UNMEASURED_MS_MAX`].
pub(crate) fn elapsed_ms(earlier: &Header, later: &Header) -> u64 {
    let dated_ms = later.time_ms.saturating_sub(earlier.time_ms);
    let elapsed_ms = later.elapsed_ms.unwrap_or(dated_ms.min(UNMEASURED_MS_MAX));
    // The agent may have taken the earlier one for failed, and measured from before it.
    if later.parent == Some(earlier.name) { elapsed_ms } else { elapsed_ms.min(dated_ms) }
}

#[derive(Debug, Default)]
pub(crate) struct Clock {
    /// The last catalog that is known to be stored, and its time.
    stored: Option<(Serial, u64)>,
    /// The time of the last catalog that may be stored.
    last_ms: u64,
    /// The monotonic time of that catalog, or that of the agent's first step.
    since_ms: Option<u64>,
    /// How long agents had run since `stored` at `since_ms`, and what [`AGE`] says of that.
    age_ms: u64,
    published_ms: u64,
    has_stored: bool,
    is_overruled: bool,
}

impl Clock {
    /// A clock that goes on from a stored catalog and its time, and from the value of [`AGE`].
    pub(crate) fn after(stored: Option<(Serial, u64)>, age: Option<(Serial, u64)>) -> Clock {
        let age_ms = stored.zip(age).filter(|(it, age)| it.0 == age.0).map_or(0, |(_, age)| age.1);
        let last_ms = stored.map_or(0, |(_, time_ms)| time_ms);
        Clock { stored, last_ms, age_ms, published_ms: age_ms, ..Clock::default() }
    }

    /// Starts the clock, and keeps [`AGE`] right to within a catalog interval or one percent.
    pub(crate) fn publish(&mut self, cx: &Context<'_>, now_ms: u64) -> Result<()> {
        let measured_ms = now_ms.saturating_sub(*self.since_ms.get_or_insert(now_ms));
        let age_ms = self.age_ms.saturating_add(measured_ms);
        let step_ms = cx.policy.catalog_ms.max(age_ms / 100).max(1000);
        let is_due = age_ms.saturating_sub(self.published_ms) > step_ms;
        let Some((name, _)) = self.stored.filter(|_| is_due) else { return Ok(()) };
        self.published_ms = age_ms;
        state::write(cx.volume, AGE, &(name, age_ms))
            .or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })
    }

    /// Returns the time of the next catalog, and its [`elapsed_ms`](Header::elapsed_ms).
    pub(crate) fn stamp(&mut self, cx: &Context<'_>, now_ms: u64) -> Result<(u64, u64)> {
        let (wall_ms, last_ms) = (cx.wall_ms(now_ms), self.last_ms);
        let measured_ms = now_ms.saturating_sub(self.since_ms.unwrap_or(now_ms));
        let judged_ms = self.judge(cx, wall_ms, last_ms.saturating_add(measured_ms))?;
        let time_ms = judged_ms.max(last_ms.saturating_add(1));
        mutant!(AgentTrustsItsClock => let time_ms = wall_ms);
        let is_overruled = time_ms.abs_diff(wall_ms) > TOLERANCE_MS;
        if is_overruled && !self.is_overruled {
            log(&format!(
                "this host's clock says {}, but the next catalog gets the time {}; check the \
                 clocks of this host and the target",
                shown(wall_ms),
                shown(time_ms)
            ));
        }
        let stored = self.stored.filter(|_| !self.has_stored);
        let downtime_ms = stored.map_or(0, |(_, stored_ms)| time_ms.saturating_sub(stored_ms));
        (self.last_ms, self.since_ms) = (time_ms, Some(now_ms));
        (self.age_ms, self.is_overruled) = (self.age_ms.saturating_add(measured_ms), is_overruled);
        Ok((time_ms, self.age_ms.max(downtime_ms.min(UNMEASURED_MS_MAX))))
    }

    /// Notes that the catalog with the last stamp is stored.
    pub(crate) fn note_stored(&mut self, name: Serial) {
        (self.stored, self.has_stored) = (Some((name, self.last_ms)), true);
        (self.age_ms, self.published_ms) = (0, 0);
    }

    /// The present time, by the wall clock unless the target's contradicts that. By the monotonic
    /// clock, it is at least `least_ms`.
    fn judge(&self, cx: &Context<'_>, wall_ms: u64, least_ms: u64) -> Result<u64> {
        let stored = self.stored.filter(|_| wall_ms.abs_diff(least_ms) > TOLERANCE_MS);
        let Some((name, stored_ms)) = stored else { return Ok(wall_ms) };
        let read = || {
            cx.store.put(CLOCK, "\n".into())?;
            Ok(cx.store.time_ms(&name.object())?.zip(cx.store.time_ms(CLOCK)?))
        };
        let times = match read() {
            // A target that takes no catalog either is reported for that.
            Err(Error::Store(_)) => cx.store.check_readable().map(|()| None)?,
            times => times?,
        };
        let Some((then_ms, target_ms)) = times.filter(|(then_ms, now_ms)| then_ms <= now_ms) else {
            return Ok(wall_ms.max(least_ms));
        };
        // This needs only the pace of the target's clock to be right.
        let estimate_ms = stored_ms.saturating_add(target_ms - then_ms).max(least_ms);
        let is_right = (least_ms..=estimate_ms.saturating_add(TOLERANCE_MS)).contains(&wall_ms)
            || wall_ms.abs_diff(target_ms) <= estimate_ms.abs_diff(target_ms);
        Ok(if is_right { wall_ms } else { estimate_ms })
    }
}
