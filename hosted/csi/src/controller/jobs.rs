//! What the controller's calls and its runner of jobs have in common.

use crate::error::Result;
use crate::volume::id::Tree;
use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tonic::Status;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Rules {
    /// Serve VolumeSnapshots and clones of claims. This enables the volume's feature snapshots.
    #[arg(long, env = "OUTRIDER_VOLUME_SNAPSHOTS")]
    pub(super) volume_snapshots: bool,
    /// The most snapshots that a namespace can have of one claim.
    #[arg(long, env = "OUTRIDER_SNAPSHOTS_PER_CLAIM", default_value_t = 64)]
    pub(super) snapshots_per_claim: usize,
    /// A snapshot or a clone fails if it is not ready this long after its instant.
    #[arg(long, env = "OUTRIDER_SNAPSHOT_DEADLINE", default_value = "4h")]
    #[arg(value_parser = humantime::parse_duration)]
    pub(super) snapshot_deadline: Duration,
}

/// The result of a change that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    /// The object waits for its job.
    Pending,
}

/// A reason for the runner to take a step.
pub(super) enum Event {
    /// A caller waits for a job.
    Requested,
    /// A walk has ended.
    Walked(Tree, Result<()>),
}

pub(super) struct Jobs {
    pub(super) rules: Rules,
    events: Sender<Event>,
    /// The error of each job's last attempt, while it waits for the next.
    troubles: Mutex<HashMap<Tree, String>>,
}

impl Jobs {
    /// The receiver is for the runner.
    pub(super) fn new(rules: Rules) -> (Jobs, Receiver<Event>) {
        let (events, receiver) = mpsc::channel();
        (Jobs { rules, events, troubles: Mutex::default() }, receiver)
    }

    /// Fails unless new jobs are allowed.
    pub(super) fn check_enabled(&self) -> Result<()> {
        match self.rules.volume_snapshots {
            true => Ok(()),
            false => Err(Status::invalid_argument(
                "snapshots and clones of claims are off; set the chart's value snapshots.enabled",
            )),
        }
    }

    /// Has the runner look at the jobs, of which one is unfinished.
    pub(super) fn wake(&self) {
        self.send(Event::Requested);
    }

    /// Fails with UNAVAILABLE if a job's last attempt has failed.
    pub(super) fn check_progress(&self, target: &Tree) -> Result<()> {
        self.troubles().get(target).map_or(Ok(()), |why| Err(Status::unavailable(why)))
    }

    pub(super) fn send(&self, event: Event) {
        self.events.send(event).expect("the runner does not end");
    }

    pub(super) fn troubles(&self) -> MutexGuard<'_, HashMap<Tree, String>> {
        self.troubles.lock().expect("a panic ends the process")
    }
}
