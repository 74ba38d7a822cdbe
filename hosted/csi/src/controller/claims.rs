//! The operator's commands for the directories of claims, which can outlast their objects.
//!
//! # Invariants
//!
//! * No directory that a PersistentVolume names is adopted or deleted. [`Lock::Controller`] covers
//!   the time in which a new claim has a directory but no PersistentVolume.

use super::adoption::Adoption;
use super::table;
use crate::error::Result;
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::objects::{check_no_holder, holders};
use crate::state::State;
use crate::volume::Lock;
use crate::volume::claims::{self, LOST_OWNER};
use crate::volume::id::{Kind, Name, Tree};
use crate::volume::jobs::{self, Job};
use crate::volume::trash::Trash;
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
    /// Show each directory with its last claim, and the PersistentVolumes that name it.
    List,
    /// Print a PersistentVolume for a directory that has none, for `kubectl apply -f -`.
    Adopt {
        #[arg(value_parser = parse_name)]
        name: Name,
        #[command(flatten)]
        adoption: Adoption,
    },
    /// Move a directory that has no PersistentVolume to the trash, or cancel its cloning.
    Delete {
        #[arg(value_parser = parse_name)]
        name: Name,
    },
}

pub(super) fn parse_name(text: &str) -> std::result::Result<Name, &'static str> {
    Name::parse(text).ok_or("give a NAME as list shows it")
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (api, uuid) = (options.endpoint.connect()?, options.state.uuid());
    let volume = options.state.volume()?;
    let lock_unused = |name| {
        let lock = volume.lock(Lock::Controller)?;
        check_no_holder(&api, uuid, name).map(|()| lock)
    };
    match &options.action {
        Action::List => {
            let (mut names, holders) = (claims::list(&volume)?, holders(&api, uuid)?);
            let building = jobs::targets(&volume)?.into_iter().filter(|it| it.kind == Kind::Claim);
            names.extend(building.map(|it| it.name));
            let mut rows = vec![["NAME", "CLAIM", "BYTES", "VOLUMES"].map(str::to_owned)];
            for name in names {
                let volumes = holders
                    .get(&name)
                    .map(|all| Vec::from_iter(all.iter().map(|it| &*it.name)).join(","));
                let record = claims::record(&volume, &name)?;
                rows.push(table::row(name.as_str().to_owned(), record, volumes));
            }
            table::print(&rows)
        }
        Action::Adopt { name, adoption } => {
            drop(lock_unused(name)?);
            let mut record = claims::record(&volume, name)?.ok_or_else(|| not_found(name))?;
            // Any claim of the class could bind to a volume that is reserved for none.
            record.owner.get_or_insert(LOST_OWNER);
            let mut class = adoption.class(&api)?;
            class["reclaimPolicy"] = "Retain".into();
            adoption.print(&class, uuid, name, &record)
        }
        Action::Delete { name } => {
            let _lock = lock_unused(name)?;
            if let Some(job) = Job::find_building(&volume, &Tree::claim(name.clone()))? {
                return job.cancel(&volume);
            }
            if !claims::list(&volume)?.contains(name) {
                return Err(not_found(name));
            }
            Trash::open(&volume)?.add(name)
        }
    }
}

fn not_found(name: &Name) -> Status {
    Status::not_found(format!("the volume has no claim {}; see claims list", name.as_str()))
}
