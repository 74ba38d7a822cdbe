//! What an agent tells the operator: its log, and the report that `status` reads.

use crate::error::Error;
use crate::volume::Ino;
use outrider_util::escape::plain;
use serde::{Deserialize, Serialize};
use std::io::Write;

const VALUE_BYTES_MAX: usize = 4096;
/// All four errors must fit in that.
const ERROR_BYTES_MAX: usize = 500;
const PROBLEMS_MAX: usize = 32;
const PROBLEM_LIFETIME_MS: u64 = 24 * 3600 * 1000;

/// The problem of an inode that does not fit in a line. Only its owner can end it.
pub(crate) const INCOMPLETE: &str =
    "it has too many names or extended attributes, so the archive has only some of them";
/// The lock file's attribute with the [`Thresholds`]. Any user may read this namespace of any file.
pub(crate) const THRESHOLDS: &str = "security.outrider.archive";

/// What users must know to tell whether their files can stay online.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Thresholds {
    pub(crate) high: u8,
    pub(crate) low: u8,
    pub(crate) pin_limit: u8,
    pub(crate) min_resident_ms: u64,
    pub(crate) pinned_bytes: u64,
    pub(crate) is_releasing: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) host: String,
    pub(crate) pid: u32,
    pub(crate) target: String,
    /// Its option `--endpoint`.
    pub(crate) endpoint: Option<String>,
    pub(crate) high: u8,
    pub(crate) low: u8,
    /// Another volume owns the archive.
    pub(crate) stage_only: bool,
    /// Files that wait for their copy, as far as the feed has been read.
    pub(crate) queued: u64,
    /// What pins have kept from being released.
    pub(crate) pinned_files: u64,
    pub(crate) pinned_bytes: u64,
    pub(crate) errors: Errors,
    pub(crate) counters: Counters,
    /// The latest, oldest first.
    pub(crate) problems: Vec<Problem>,
    #[serde(skip)]
    unwritable: [bool; 2],
    /// The last failure of one file that the volume has not been told of.
    #[serde(skip)]
    pub(crate) untold: Option<String>,
}

/// Why each activity is held up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Errors {
    pub(crate) copy: Option<String>,
    pub(crate) catalog: Option<String>,
    pub(crate) release: Option<String>,
    pub(crate) stage: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Activity {
    Copy,
    Catalog,
    Release,
    Stage,
}

/// Each agent continues its predecessor's counts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Counters {
    pub(crate) copied_files: u64,
    pub(crate) copied_bytes: u64,
    pub(crate) released_files: u64,
    pub(crate) released_bytes: u64,
    pub(crate) staged_bytes: u64,
    pub(crate) refusals: u64,
    pub(crate) catalogs: u64,
}

/// A failure that concerns one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(crate) time_ms: u64,
    pub(crate) ino: Ino,
    pub(crate) object: Option<String>,
    pub(crate) message: String,
}

impl Report {
    /// Notes the outcome of an activity, and logs when it begins to fail or works again.
    pub(crate) fn set_error(&mut self, activity: Activity, error: Option<&Error>) {
        let (slot, what) = match activity {
            Activity::Copy => (&mut self.errors.copy, "copying"),
            Activity::Catalog => (&mut self.errors.catalog, "writing catalogs"),
            Activity::Release => (&mut self.errors.release, "releasing"),
            Activity::Stage => (&mut self.errors.stage, "staging"),
        };
        match (&*slot, error) {
            (None, Some(error)) => log(&format!("{what} is held up: {error}")),
            (Some(_), None) => log(&format!("{what} is no longer held up")),
            (None, None) | (Some(_), Some(_)) => {}
        }
        let text = error.map(plain);
        *slot = text.map(|text| text[..text.floor_char_boundary(ERROR_BYTES_MAX)].to_owned());
        let is_target = matches!(error, Some(Error::Store(_)));
        match activity {
            Activity::Copy => self.unwritable[0] = is_target,
            Activity::Catalog => self.unwritable[1] = is_target,
            Activity::Release | Activity::Stage => {}
        }
    }

    /// Why the first activity is held up, if any is.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let Errors { copy, catalog, release, stage } = &self.errors;
        [stage, copy, catalog, release].into_iter().flatten().next().cloned()
    }

    /// Whether the target has refused the last copy or catalog.
    pub(crate) fn is_target_unwritable(&self) -> bool {
        self.unwritable.contains(&true)
    }

    pub(crate) fn add_problem(&mut self, now_ms: u64, ino: Ino, error: &Error) {
        let message = error.to_string();
        let object = match error {
            Error::Object { name, .. } => Some(name.clone()),
            _ => None,
        };
        let known = self.problems.len();
        self.problems.retain(|old| old.ino != ino || old.message != message);
        if self.problems.len() == known {
            let line = format!("inode {ino}: {message}");
            log(&line);
            if !error.is_caused_by_user() {
                self.untold = Some(line);
            }
        }
        self.problems.drain(..self.problems.len().saturating_sub(PROBLEMS_MAX - 1));
        self.problems.push(Problem { time_ms: now_ms, ino, object, message });
    }

    /// The report as an attribute's value, without the oldest problems if they do not fit.
    pub(crate) fn emit(mut self) -> Vec<u8> {
        loop {
            let bytes = crate::names::json(&self);
            if bytes.len() <= VALUE_BYTES_MAX || self.problems.is_empty() {
                return bytes;
            }
            self.problems.remove(0);
        }
    }

    pub(crate) fn expire_problems(&mut self, now_ms: u64) {
        self.problems.retain(|old| now_ms.abs_diff(old.time_ms) < PROBLEM_LIFETIME_MS);
    }
}

pub(crate) fn log(text: &str) {
    if cfg!(test) {
        return;
    }
    // A closed log must not stop the agent.
    let line = format!("outrider-archive: {}\n", plain(text));
    let _ = std::io::stderr().write_all(line.as_bytes());
}
