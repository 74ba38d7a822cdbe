//! The problems of this host's exported disks.
//!
//! A guest sees a failing export only as a disk that hangs or returns errors. The mount knows the
//! reason, and gives it with the list of its exports. A user without access to that list learns
//! only that the mount has a failing export. See `docs/services/virtual-machines.md`.

use super::names::{duration, plain};
use super::observations::Observations;
use crate::admin::age::Age;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use serde_json::Value;
use std::time::Duration;

/// How long a failed request is reported.
const RECENT: Duration = Duration::from_secs(600);

/// The failing exports; or their mounts, if the exports were not listed.
pub(super) fn failing(observations: &Observations<'_>) -> Vec<String> {
    let Observations { exports, mounts_here, clock_ms, .. } = *observations;
    if !exports.is_empty() {
        return exports.iter().filter_map(|export| problem(export, clock_ms)).collect();
    }
    let describe = |LocalMount { at, health }: &LocalMount| {
        matches!(health, MountHealth::Responsive { failed_exports: 1.., .. }).then(|| {
            format!(
                "the mount at {} has an export that is lost, blocked, stuck, outdated or without \
                 space; see `outrider export list` and the mount's log",
                at.display()
            )
        })
    };
    mounts_here.iter().filter_map(describe).collect()
}

/// What is wrong with a reported export at this time, with the remedy.
fn problem(export: &Value, clock_ms: u64) -> Option<String> {
    let state = export["state"].as_str()?;
    let problem = if state == "blocked" { None } else { export["problem"].as_str() };
    let what = match (state, export["reason"].as_str().or(problem)) {
        ("lost" | "blocked" | "outdated" | "stuck", Some(reason)) => {
            format!("is {state}: {reason}")
        }
        ("lost", None) => "is lost; stop its guest, and add the export again".to_owned(),
        ("blocked", None) => {
            "is blocked; `outrider locks --holders` shows the other user of its image".to_owned()
        }
        ("no_space", _) => "waits for space; delete files, or raise its image's quota".to_owned(),
        _ => {
            let when = match Age::of_ms(export["last_error_ms"].as_u64()?, clock_ms) {
                Age::Past(age) if age >= RECENT => return None,
                Age::Past(age) => format!("{} ago", duration(age)),
                Age::Future(_) => "before this host's clock was set back".to_owned(),
            };
            let count = &export["errors"];
            let why = export["last_error"].as_str()?;
            format!("failed a request {when} ({count} so far): {why}; check its guest")
        }
    };
    Some(plain(format!("the export {} {what}", export["socket"].as_str()?).as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::problem;
    use serde_json::json;

    #[test]
    fn failing_states_and_recent_errors_are_problems() {
        let mut export = json!({
            "socket": "/run/a", "state": "running", "errors": 2,
            "last_error": "the volume is full", "last_error_ms": 0,
        });
        assert!(problem(&export, 599_999).unwrap().contains("(2 so far): the volume is full"));
        assert_eq!(problem(&export, 600_000), None);
        for (state, remedy) in [("no_space", "quota"), ("lost", "again"), ("blocked", "holders")] {
            export["state"] = state.into();
            assert!(problem(&export, 600_000).unwrap().contains(remedy));
        }
        export["reason"] = "why".into();
        assert_eq!(problem(&export, 0).unwrap(), "the export /run/a is blocked: why");
        for state in ["lost", "outdated", "stuck"] {
            let export = json!({ "socket": "/run/a", "state": state, "problem": "why" });
            assert_eq!(problem(&export, 0).unwrap(), format!("the export /run/a is {state}: why"));
        }
    }
}
