//! The operator's commands for the trees of VolumeSnapshots, which can outlast their objects.

use super::claims::parse_name;
use super::table;
use crate::error::Result;
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::objects::{contents, snapshot_of, text};
use crate::state::State;
use crate::volume::id::{Name, Tree};
use crate::volume::jobs::{Job, Stage};
use crate::volume::trash::Trash;
use crate::volume::{Lock, snapshots, temporary};
use std::collections::HashMap;
use tonic::Status;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    state: State,
    #[command(flatten)]
    endpoint: Endpoint,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show each tree with its claim, and the VolumeSnapshotContents that name it.
    List,
    /// Remove the files of a tree that has no VolumeSnapshotContent. There is no trash for them.
    Delete {
        #[arg(value_parser = parse_name)]
        name: Name,
        /// Do not ask the API server whether a content names it.
        #[arg(long)]
        force: bool,
    },
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let volume = options.state.volume()?;
    match &options.action {
        Action::List => {
            let holders = options.holders()?;
            let heading = ["NAME", "CLAIM", "BYTES", "CREATED", "STATE", "CONTENTS"];
            let mut rows = vec![heading.map(str::to_owned)];
            for job in snapshots::list(&volume)? {
                rows.push(job.map(|job| row(&job, holders.get(&job.target)))?);
            }
            table::print(&rows)
        }
        Action::Delete { name, force } => {
            let (tree, lock) = (Tree::snapshot(name.clone()), volume.lock(Lock::Controller)?);
            let missing = || Status::not_found(format!("there is no {tree}; see snapshots list"));
            Job::find(&volume, &tree)?.ok_or_else(missing)?;
            if !force && let Some(all) = options.holders()?.remove(&tree) {
                return Err(Status::failed_precondition(format!(
                    "VolumeSnapshotContent {} names this tree; delete it first, or add --force",
                    all[0]
                )));
            }
            snapshots::delete(&volume, &tree)?;
            drop(lock);
            temporary::collect(&volume).and(Trash::open(&volume)?.remove_expired())
        }
    }
}

impl Options {
    /// The names of the contents of each tree that has any. Outside a cluster, none is known.
    fn holders(&self) -> Result<HashMap<Tree, Vec<String>>> {
        let mut all = HashMap::<_, Vec<_>>::new();
        if self.endpoint.is_known() {
            contents(&self.endpoint.connect()?, |content| {
                if let Ok(tree) = snapshot_of(content, self.state.uuid()) {
                    all.entry(tree)
                        .or_default()
                        .push(text(&content["metadata"]["name"]).to_owned());
                }
            })?;
        }
        Ok(all)
    }
}

fn row(job: &Job, contents: Option<&Vec<String>>) -> [String; 6] {
    let created = job.instant.as_ref().map(|it| humantime::format_rfc3339_seconds(it.created_at()));
    let (name, record) = (job.target.name.as_str().to_owned(), job.request.record.clone());
    let [name, claim, _, created] =
        table::row(name, Some(record), created.map(|it| it.to_string()));
    let state = match job.stage {
        Stage::Waiting => "waiting",
        Stage::Walking => "cloning",
        Stage::Complete => "ready",
        Stage::Failed(_) => "failed",
    };
    let contents = contents.map_or("-".to_owned(), |all| all.join(","));
    [name, claim, job.bytes().to_string(), created, state.to_owned(), contents]
}
