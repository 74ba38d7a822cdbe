//! The goals, and their limits as the operator gives them and the volume stores them.

use outrider_core::format::snapshots::ScheduleRecord;
use outrider_hosted::duration;

pub(super) const HOUR_S: u32 = 3600;
pub(super) const DAY_S: u32 = 24 * HOUR_S;
const MINUTE_S: u32 = 60;
const YEAR_S: u32 = 366 * DAY_S;
/// The stored value for no goal.
const NONE: u32 = u32::MAX;

/// Something that protects the volume. Its number is its place in the stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The least number of servers that can take over.
    Standbys = 0,
    /// The greatest age of the newest snapshot, in seconds.
    SnapshotAge = 1,
    /// That of each replica's state.
    ReplicaAge = 2,
    /// The least number of days in the history of a replica.
    History = 3,
    /// The greatest age of the last scrub, in seconds.
    ScrubAge = 4,
}

/// What the operator has said about a goal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setting {
    /// It follows from what is set up.
    Default,
    /// The volume has no such goal.
    None,
    /// This limit, which is not 0.
    Limit(u32),
}

impl Setting {
    /// The limit, on a volume whose set-up gives this one.
    pub(super) fn or_default(self, default: Option<u32>) -> Option<u32> {
        match self {
            Setting::Default => default,
            Setting::None => None,
            Setting::Limit(limit) => Some(limit),
        }
    }
}

impl Goal {
    pub(crate) const ALL: [Goal; 5] =
        [Goal::Standbys, Goal::SnapshotAge, Goal::ReplicaAge, Goal::History, Goal::ScrubAge];

    /// Its name in options, JSON and labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Goal::Standbys => "standbys",
            Goal::SnapshotAge => "snapshot-age",
            Goal::ReplicaAge => "replica-age",
            Goal::History => "history",
            Goal::ScrubAge => "scrub-age",
        }
    }

    pub(super) fn setting(self, record: &ScheduleRecord) -> Setting {
        match record.goals[self as usize].get() {
            0 => Setting::Default,
            NONE => Setting::None,
            limit => Setting::Limit(limit),
        }
    }

    pub(crate) fn set(self, record: &mut ScheduleRecord, setting: Setting) {
        record.goals[self as usize].set(match setting {
            Setting::Default => 0,
            Setting::None => NONE,
            Setting::Limit(limit) => limit,
        });
    }

    /// Parses the value of the goal's option.
    pub(crate) fn parse(self, text: &str) -> Result<Setting, String> {
        // A bare number could mean seconds, hours or days.
        let has_unit = text.ends_with(char::is_alphabetic);
        let time_s = duration::seconds(text).ok().filter(|_| has_unit);
        let (limit, expected) = match self {
            Goal::Standbys => {
                (text.parse().ok().filter(|count| *count <= 6), "a number from 0 to 6")
            }
            Goal::SnapshotAge | Goal::ReplicaAge => (
                time_s.filter(|time_s| (MINUTE_S..=YEAR_S).contains(time_s)),
                "a time from 1m to 366d, such as 2h",
            ),
            Goal::History => {
                let days = time_s
                    .filter(|time_s| time_s.is_multiple_of(DAY_S))
                    .map(|time_s| time_s / DAY_S);
                (days.filter(|days| (1..=255).contains(days)), "whole days from 1d to 255d")
            }
            Goal::ScrubAge => (
                time_s.filter(|time_s| (DAY_S..=YEAR_S).contains(time_s)),
                "a time from 1d to 366d, such as 45d",
            ),
        };

        match (text, limit) {
            ("default", _) => Ok(Setting::Default),
            ("none", _) | (_, Some(0)) => Ok(Setting::None),
            (_, Some(limit)) => Ok(Setting::Limit(limit)),
            (_, None) => Err(format!("give {expected}, or none, or default")),
        }
    }

    /// A limit in words.
    pub(super) fn show(self, limit: u32) -> String {
        match self {
            Goal::Standbys => limit.to_string(),
            Goal::History => format!("{limit} d"),
            Goal::SnapshotAge | Goal::ReplicaAge | Goal::ScrubAge => {
                let units = [(DAY_S, "d"), (HOUR_S, "h"), (MINUTE_S, "min")];
                let whole = units.into_iter().find(|(unit_s, _)| limit.is_multiple_of(*unit_s));
                let (unit_s, unit) = whole.unwrap_or((1, "s"));
                format!("{} {unit}", limit / unit_s)
            }
        }
    }
}
