//! The policy: whether the volume's data is protected as well as its operator wants.
//!
//! A volume can work perfectly, and yet have no standby, no recent snapshot and a replica that is
//! nine days old. So it has *goals*. Each follows from what is set up, unless the operator has
//! stored another limit. See `docs/operate/policy.md`.
//!
//! ```text
//! Observations --> Goal::judge --> conditions, outrider_goal_missed, outrider policy
//! ```
//!
//! # Invariants
//!
//! * Each goal is judged in one place, which all reports use.
//! * What has no evidence, or a date in the future, misses its goal.

pub(crate) mod goal;
mod history;
mod replica_age;
mod scrub_age;
mod snapshot_age;
mod standbys;
#[cfg(test)]
mod tests;

use super::observations::Observations;
use crate::admin::leader_status::LeaderStatus;
use crate::output::heading;
use goal::{Goal, Setting};
use serde_json::{Value, json};

/// How a volume stands with one goal.
pub(crate) struct Judgement {
    /// `None` if the volume has no such goal.
    limit: Option<u32>,
    /// What the volume has, in a few words.
    found: String,
    /// The ways in which it misses the goal, each with its remedy.
    misses: Vec<String>,
    /// Another condition names the cause of those.
    is_explained: bool,
}

impl Judgement {
    fn new(limit: Option<u32>, found: String) -> Judgement {
        Judgement { limit, found, misses: Vec::new(), is_explained: false }
    }

    pub(crate) fn is_missed(&self) -> bool {
        !self.misses.is_empty()
    }
}

impl Goal {
    pub(crate) fn judge(self, seen: &Observations<'_>, leader: &LeaderStatus) -> Judgement {
        let setting = self.setting(&seen.stored.schedule);
        match self {
            Goal::Standbys => standbys::judge(seen, leader, setting),
            Goal::SnapshotAge => snapshot_age::judge(seen, leader, setting),
            Goal::ReplicaAge => replica_age::judge(seen, setting),
            Goal::History => history::judge(seen, setting),
            Goal::ScrubAge => scrub_age::judge(seen, leader, setting),
        }
    }

    /// The cases of the goal's condition.
    pub(super) fn cases(self, seen: &Observations<'_>, leader: &LeaderStatus) -> Vec<String> {
        let judgement = self.judge(seen, leader);
        if judgement.is_explained { Vec::new() } else { judgement.misses }
    }
}

/// One goal, as `outrider policy` shows it.
struct Line {
    goal: Goal,
    setting: Setting,
    /// `None` without a leader.
    judgement: Option<Judgement>,
}

impl Line {
    fn all(seen: &Observations<'_>) -> [Line; 5] {
        Goal::ALL.map(|goal| Line {
            goal,
            setting: goal.setting(&seen.stored.schedule),
            judgement: seen.leader.ok().map(|leader| goal.judge(seen, leader)),
        })
    }

    fn limit(&self) -> Option<u32> {
        self.judgement.as_ref().map_or(self.setting.or_default(None), |judged| judged.limit)
    }

    fn source(&self) -> &'static str {
        if self.setting == Setting::Default { "default" } else { "set" }
    }

    fn state(&self) -> &'static str {
        match &self.judgement {
            None => "unknown",
            Some(judged) if judged.is_missed() => "missed",
            Some(Judgement { limit: None, .. }) => "none",
            Some(_) => "met",
        }
    }

    fn found(&self) -> Option<&str> {
        self.judgement.as_ref().map(|judged| judged.found.as_str())
    }

    fn misses(&self) -> &[String] {
        self.judgement.as_ref().map_or(&[], |judged| &judged.misses)
    }
}

/// The table of the goals, with its heading.
pub(crate) fn rows(seen: &Observations<'_>) -> Vec<Vec<String>> {
    let cells = |line: Line| {
        let limit = line.limit().map_or("-".to_owned(), |limit| line.goal.show(limit));
        let found = line.found().unwrap_or("-");
        let cells = [line.goal.name(), &limit, line.source(), line.state(), found];
        Vec::from(cells.map(str::to_owned))
    };
    let mut rows = vec![heading(["GOAL", "LIMIT", "SOURCE", "STATE", "FOUND"])];
    rows.extend(Line::all(seen).map(cells));
    rows
}

/// The ways in which the volume misses its goals.
pub(crate) fn misses(seen: &Observations<'_>) -> Vec<String> {
    Line::all(seen).iter().flat_map(Line::misses).cloned().collect()
}

/// The goals as JSON.
pub(crate) fn value(seen: &Observations<'_>) -> Value {
    let one = |line: &Line| {
        json!({
            "goal": line.goal.name(),
            "limit": line.limit(),
            "source": line.source(),
            "state": line.state(),
            "found": line.found(),
            "misses": line.misses(),
        })
    };
    Line::all(seen).iter().map(one).collect()
}
