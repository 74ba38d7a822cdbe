//! The goal for the age of the last scrub.

use super::Judgement;
use super::goal::{DAY_S, Goal, Setting};
use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::health::bad_blocks::scrub_command;
use crate::health::names::duration;
use crate::health::observations::Observations;
use std::time::Duration;

/// The package scrubs once a month. This allows for its random delay and its duration.
const DEFAULT_S: u32 = 45 * DAY_S;

/// A volume without a complete scrub may be new. The default then counts from the time that it has
/// stored for that, or else only the leader's term.
pub(super) fn judge(seen: &Observations<'_>, leader: &LeaderStatus, setting: Setting) -> Judgement {
    let stored_ms = seen.stored.scrubbed_ms;
    let last_ms = leader.bad_blocks.scrubbed_ms().unwrap_or(0).max(stored_ms);
    let age = Age::of_ms(last_ms, seen.clock_ms);

    let found = match age {
        _ if last_ms == 0 => "no scrub".to_owned(),
        Age::Past(age) => duration(age),
        Age::Future(_) => "unknown".to_owned(),
    };
    let mut judgement = Judgement::new(setting.or_default(Some(DEFAULT_S)), found);
    let Some(limit) = judgement.limit else { return judgement };

    let scrub = scrub_command(seen);
    let age = match age {
        Age::Past(age) if stored_ms == 0 && setting == Setting::Default => {
            let awaited = match seen.stored.scrub_awaited_s {
                0 => None,
                since_s => Age::of_ms(u64::from(since_s) * 1000, seen.clock_ms).past(),
            };
            let term = Duration::from_millis(leader.status.leading_ms);
            age.min(term.max(awaited.unwrap_or_default()))
        }
        Age::Past(age) => age,
        Age::Future(lead) => {
            judgement.misses.push(format!(
                "the last scrub is dated {} in the future, so its age is unknown; synchronize the \
                 clocks with NTP, and run `{scrub}`",
                duration(lead)
            ));
            return judgement;
        }
    };

    if age.as_secs() >= limit.into() {
        let days = age.as_secs() / u64::from(DAY_S);
        let since =
            if last_ms == 0 { "yet".to_owned() } else { format!("for at least {days} days") };
        let needs_snapshots = seen.has_checksums && seen.has_snapshots;
        let place = if needs_snapshots { " where a mount shows all snapshots" } else { "" };
        judgement.misses.push(format!(
            "no scrub has finished {since}, and the policy allows {}; run `{scrub}`{place}, and \
             check `systemctl status outrider-scrub.timer`",
            Goal::ScrubAge.show(limit)
        ));
    }
    judgement
}
