//! The health verdict: a volume's problems with their remedies, worst first.
//!
//! | state | meaning |
//! |---|---|
//! | healthy | no request is blocked, and every server and client is reachable |
//! | degraded | files are usable, but requests are blocked or soon will be, or a part has failed |
//! | down | only files that a client has cached are usable |

use super::conditions::{CONDITIONS, Condition, Severity};
use super::observations::Observations;
use super::space::used;
use crate::admin::leader_status::LeaderStatus;
use crate::size;
use outrider_core::format::BLOCK_BYTES;
use serde_json::{Value, json};

/// The health of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Healthy,
    Degraded,
    Down,
}

impl State {
    /// The state's name in text and JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            State::Healthy => "healthy",
            State::Degraded => "degraded",
            State::Down => "down",
        }
    }

    /// The monitoring exit code: 0 OK, 1 warning, 2 critical.
    pub(crate) fn severity(self) -> u8 {
        self as u8
    }
}

/// One case of a condition.
#[derive(Debug, Clone)]
pub(crate) struct Finding {
    pub(crate) condition: &'static Condition,
    /// The subject, and the remedy for this case.
    pub(crate) text: String,
}

impl Finding {
    pub(crate) fn is_advice(&self) -> bool {
        self.condition.severity == Severity::Advice
    }

    pub(crate) fn value(&self) -> Value {
        let Condition { name, severity, remedy, .. } = self.condition;
        json!({ "name": name, "severity": severity.name(), "text": self.text, "remedy": remedy })
    }
}

/// A volume's state and the reasons for it.
#[derive(Debug, Clone)]
pub(crate) struct Verdict {
    pub(crate) state: State,
    /// The problems, worst first; or a summary if there are none. Advice is no problem.
    pub(crate) reasons: Vec<String>,
    /// The problems and the advice.
    pub(crate) findings: Vec<Finding>,
}

/// Derives the verdict from the observations.
pub(crate) fn evaluate(observations: &Observations<'_>) -> Verdict {
    let findings_of = |condition: &'static Condition| {
        let cases = condition.cases(observations).unwrap_or_default();
        cases.into_iter().map(move |text| Finding { condition, text })
    };
    let mut findings: Vec<Finding> = CONDITIONS.iter().flat_map(findings_of).collect();
    findings.sort_by_key(|finding| finding.condition.severity);

    let state = match findings.first().map(|worst| worst.condition.severity) {
        Some(Severity::Down) => State::Down,
        Some(Severity::Degraded) => State::Degraded,
        Some(Severity::Advice) | None => State::Healthy,
    };

    let problems = findings.iter().filter(|finding| !finding.is_advice());
    let reasons = match (state, observations.leader) {
        (State::Healthy, Ok(answer)) => vec![summary(answer)],
        _ => problems.map(|finding| finding.text.clone()).collect(),
    };
    Verdict { state, reasons, findings }
}

/// The summary of a healthy volume.
fn summary(answer: &LeaderStatus) -> String {
    let mounts = match answer.clients.len() {
        0 => "no clients".to_owned(),
        1 => "1 client active".to_owned(),
        many => format!("{many} clients active"),
    };
    let bytes = answer.space.blocks.saturating_mul(BLOCK_BYTES as u64);
    format!("{mounts}, {}% of {} used", used(answer), size::show(bytes))
}

#[cfg(test)]
pub(crate) mod tests;
