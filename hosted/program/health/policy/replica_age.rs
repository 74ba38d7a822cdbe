//! The goal for the age of each replica's state.
//!
//! Only a successful update renews that age, so a replica that falls silent misses the goal too.

use super::Judgement;
use super::goal::{Goal, HOUR_S, Setting};
use crate::admin::age::Age;
use crate::health::names::duration;
use crate::health::observations::Observations;
use crate::health::replicas::{self, Progress};
use outrider_util::command;
use outrider_util::shell::Name;

/// Eight runs of a replica's timer.
const DEFAULT_S: u32 = 2 * HOUR_S;

pub(super) fn judge(seen: &Observations<'_>, setting: Setting) -> Judgement {
    let all = replicas::all(seen);
    let limit = setting.or_default(all.first().map(|_| DEFAULT_S));
    let found = all.first().map_or("no replica".to_owned(), |oldest| {
        format!("{} ({})", oldest.behind(seen).map_or("unknown".to_owned(), duration), oldest.name)
    });
    let mut judgement = Judgement::new(limit, found);
    let Some(limit) = limit else { return judgement };

    // A first update gets its time, unless the operator wants a replica and none has a state.
    let lacks_state = setting != Setting::Default && !all.iter().any(|replica| replica.has_state);
    judgement
        .misses
        .extend(all.iter().filter_map(|replica| miss(seen, replica, limit, lacks_state)));
    if all.is_empty() {
        judgement.misses.push(format!(
            "the volume has no replica, and the policy wants one; create it with `outrider replica \
             sync --create`, or run `{drop}`",
            drop = command!("outrider policy set {} --replica-age default", seen.device)
        ));
    }
    judgement
}

fn miss(
    seen: &Observations<'_>,
    replica: &Progress<'_>,
    limit: u32,
    lacks_state: bool,
) -> Option<String> {
    let name = replica.name;
    let state = match replica.age(seen) {
        Age::Future(lead) => {
            return Some(format!(
                "the replica {name:?} is dated {} in the future, so its age is unknown; \
                 synchronize the clocks with NTP, and update it",
                duration(lead)
            ));
        }
        Age::Past(age) if age.as_secs() < limit.into() && !lacks_state => return None,
        Age::Past(age) if replica.has_state => format!("is {} behind", duration(age)),
        Age::Past(age) => format!("has finished no update in {}", duration(age)),
    };

    let retire = command!("outrider replica retire {} {}", seen.device, Name(name));
    if replica.is_old_site() {
        return Some(format!(
            "since the promotion, the replica {name:?} stands for the old site, which has no \
             current state; run `outrider replica demote` and `outrider replica sync --rebase` \
             there. Only if that site will never return, run `{retire}`"
        ));
    }

    let error = replica.last_error(seen).map(|error| format!("; its last error: \"{error}\""));
    Some(format!(
        "the replica {name:?} {state}, and the policy allows {}{}; check outrider-replica@.timer \
         and `outrider replica status` on its host, or if it is retired, run `{retire}`",
        Goal::ReplicaAge.show(limit),
        error.unwrap_or_default()
    ))
}
