//! The goal for the days that the history of a replica covers.
//!
//! A new history needs that many days to grow. So it misses the goal only if it has fewer days than
//! it could have by now, or has stopped growing.

use super::Judgement;
use super::goal::{DAY_S, Setting};
use crate::health::observations::Observations;
use crate::health::replicas::{self, Progress};
use outrider_util::command;

/// Each replica that has reported a history is to keep the days of its rules. For a limit that the
/// operator has set, one such replica is enough.
pub(super) fn judge(seen: &Observations<'_>, setting: Setting) -> Judgement {
    let mut all = replicas::all(seen);
    all.retain(|replica| replica.report.wanted_days > 0);
    let wanted = |replica: &Progress<'_>| u32::from(replica.report.wanted_days);

    let limit = setting.or_default(all.iter().map(wanted).max());
    let longest = all.iter().max_by_key(|replica| replica.report.covered_days);
    let found = longest.map_or("no history".to_owned(), |replica| {
        format!("{} d ({})", replica.report.covered_days, replica.name)
    });
    let mut judgement = Judgement::new(limit, found);

    let miss = |replica| miss(seen, replica, setting.or_default(Some(wanted(replica)))?);
    judgement.misses.extend(all.iter().filter_map(miss));
    if let Setting::Limit(days) = setting {
        if all.is_empty() {
            judgement.misses.push(format!(
                "no replica reports a history, and the policy wants {days} d; give one the option \
                 --history, or run `{drop}`",
                drop = command!("outrider policy set {} --history default", seen.device)
            ));
        } else if judgement.misses.len() < all.len() {
            judgement.misses.clear();
        }
    }
    judgement
}

fn miss(seen: &Observations<'_>, replica: &Progress<'_>, days: u32) -> Option<String> {
    let name = replica.name;
    let report = &replica.report;
    let idle_days = replica.time_s / i64::from(DAY_S) - i64::from(report.newest_day.get());
    let covered = u32::from(report.covered_days);

    if idle_days > 1 {
        Some(format!(
            "the history of the replica {name:?} has got no clone for {idle_days} d; give its \
             updates the option --history again, or run `{drop}`",
            drop = command!("outrider policy set {} --history none", seen.device)
        ))
    } else if u32::from(report.wanted_days) < days {
        Some(format!(
            "the replica {name:?} keeps a history of {} d, and the policy wants {days} d; give its \
             updates the option --daily {days}",
            report.wanted_days
        ))
    } else if covered < days.min(report.due_days.into()) {
        Some(format!(
            "the history of the replica {name:?} has only {covered} d, and the policy wants {days} \
             d; check its space and its rules with `outrider replica status` on its host. To \
             accept that, run `{accept}`",
            accept = command!("outrider policy set {} --history {}d", seen.device, covered.max(1))
        ))
    } else {
        None
    }
}
