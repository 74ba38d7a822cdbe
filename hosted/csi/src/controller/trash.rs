//! The operator's commands for the trash.

use super::adoption::Adoption;
use super::table;
use crate::error::Result;
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::objects::check_no_holder;
use crate::state::State;
use crate::volume::trash::{Entry, Trash};
use tonic::Status;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Show the deleted claims.
    List,
    /// Take a claim out of the trash, and print a PersistentVolume for `kubectl apply -f -`.
    Restore {
        #[arg(value_parser = parse_entry)]
        entry: Entry,
        #[command(flatten)]
        endpoint: Endpoint,
        #[command(flatten)]
        adoption: Adoption,
    },
    /// Remove the files of a deleted claim now.
    Delete {
        #[arg(value_parser = parse_entry)]
        entry: Entry,
        /// Do not ask the API server whether a PersistentVolume names it.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        endpoint: Endpoint,
    },
}

fn parse_entry(text: &str) -> std::result::Result<Entry, &'static str> {
    Entry::parse(text).ok_or("an entry is NAME@SECONDS, as trash list shows it")
}

pub(crate) fn run(state: &State, action: &Action) -> Result<()> {
    let volume = state.volume()?;
    let trash = Trash::open(&volume)?;
    match action {
        Action::List => list(&trash),
        Action::Delete { entry, force, endpoint } => {
            if !force && endpoint.is_known() {
                let advise = |it: Status| {
                    Status::new(it.code(), format!("{}; --force skips this check", it.message()))
                };
                let check = |api| check_no_holder(&api, state.uuid(), &entry.claim);
                endpoint.connect().and_then(check).map_err(advise)?;
            }
            trash.expire(entry).and_then(|()| trash.remove_expired())
        }
        Action::Restore { entry, endpoint, adoption } => {
            // What can be refused is refused before the entry moves.
            let class = adoption.class(&endpoint.connect()?)?;
            trash.record(entry)?.map(|record| adoption.owner(&record)).transpose()?;
            adoption.print(&class, state.uuid(), &entry.claim, &trash.restore(entry)?)
        }
    }
}

fn list(trash: &Trash<'_>) -> Result<()> {
    let mut rows = vec![["ENTRY", "CLAIM", "BYTES", "DELETED"].map(str::to_owned)];
    for entry in trash.list()? {
        let deleted =
            entry.deleted_at().map(|it| humantime::format_rfc3339_seconds(it).to_string());
        rows.push(table::row(entry.name(), trash.record(&entry)?, deleted));
    }
    table::print(&rows)
}
