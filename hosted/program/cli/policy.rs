//! `outrider policy`: shows and changes the goals for the protection of a volume.

use super::status;
use crate::admin::served::Served;
use crate::admin::snapshots::auto::store;
use crate::admin::snapshots::requests::Snapshots;
use crate::failure::Failure;
use crate::health::policy::goal::{Goal, Setting};
use clap::{ArgGroup, Args, Subcommand};
use std::path::PathBuf;

/// Show or change the goals for the protection of a volume.
///
/// A volume that misses a goal is degraded. By default the goals follow from what is set up: one
/// standby if it has several servers, a recent snapshot if it has a schedule, and a recent state
/// and a whole history for each replica. The volume stores the limits that you set.
///
/// Each action ends by printing the goals. show exits with 1 if one is missed, with 2 if no leader
/// responds, and with 3 if it cannot examine the volume.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show each goal, its source and its state.
    Show(Place),
    /// Change goals. The others keep their limits.
    ///
    /// Each option also takes none, which drops the goal, and default.
    Set(Limits),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("goals").required(true).multiple(true)))]
struct Limits {
    /// The least number of servers that can take over. Default: 1 with several slots.
    #[arg(long, group = "goals", value_name = "COUNT")]
    #[arg(value_parser = |text: &str| Goal::Standbys.parse(text))]
    standbys: Option<Setting>,
    /// The greatest age of the newest snapshot. Default: 2h with a schedule; 2d if that is daily.
    #[arg(long, group = "goals", value_name = "TIME")]
    #[arg(value_parser = |text: &str| Goal::SnapshotAge.parse(text))]
    snapshot_age: Option<Setting>,
    /// The greatest age of each replica's state. Default: 2h with a replica.
    #[arg(long, group = "goals", value_name = "TIME")]
    #[arg(value_parser = |text: &str| Goal::ReplicaAge.parse(text))]
    replica_age: Option<Setting>,
    /// The least number of days in the history of some replica, such as 14d. Default: the most that
    /// each has kept.
    #[arg(long, group = "goals", value_name = "DAYS")]
    #[arg(value_parser = |text: &str| Goal::History.parse(text))]
    history: Option<Setting>,
    /// The greatest age of the last scrub. Default: 45d.
    #[arg(long, group = "goals", value_name = "TIME")]
    #[arg(value_parser = |text: &str| Goal::ScrubAge.parse(text))]
    scrub_age: Option<Setting>,
    #[command(flatten)]
    place: Place,
}

#[derive(Debug, Args)]
struct Place {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    path: PathBuf,
}

impl Options {
    /// Whether the exit code tells the state of the goals.
    pub(super) fn only_shows(&self) -> bool {
        matches!(self.action, Action::Show(_))
    }

    /// The argument that may name a device.
    pub(super) fn path(&mut self) -> &mut PathBuf {
        let (Action::Show(place) | Action::Set(Limits { place, .. })) = &mut self.action;
        &mut place.path
    }
}

pub(crate) fn run(Options { action }: &Options) -> Result<u8, Failure> {
    match action {
        Action::Show(place) => status::run_for_policy(&place.path, place.json)
            .map_err(|failure| Failure { status: status::UNKNOWN, ..failure }),
        Action::Set(limits) => {
            set(limits)?;
            status::run_for_policy(&limits.place.path, limits.place.json).map(|_| 0)
        }
    }
}

fn set(limits: &Limits) -> Result<(), Failure> {
    let changes = [
        (Goal::Standbys, limits.standbys),
        (Goal::SnapshotAge, limits.snapshot_age),
        (Goal::ReplicaAge, limits.replica_age),
        (Goal::History, limits.history),
        (Goal::ScrubAge, limits.scrub_age),
    ];

    // The goals are stored with the schedule, which a volume without snapshots has room for too.
    let mut volume = Snapshots { served: Served::open(&limits.place.path)?, mounted: None };
    let stored = store(&mut volume, |schedule| {
        for (goal, setting) in changes {
            if let Some(setting) = setting {
                goal.set(&mut schedule.0, setting);
            }
        }
    });
    stored.map(drop)
}
