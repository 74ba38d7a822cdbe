//! The controller's work on the trash, and the operator's commands for it.

use crate::error::{Context, ErrorLog, Result};
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::nodes::Nodes;
use crate::kubernetes::objects::{self, persistent_volume};
use crate::messages::Volume;
use crate::metrics::TRASH_ENTRIES;
use crate::state::State;
use crate::volume::trash::{Entry, Expiry, Trash};
use outrider_api::escape::plain;
use serde_json::json;
use std::io::Write;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Show the deleted claims.
    List,
    /// Take a claim out of the trash, and print a PersistentVolume for `kubectl apply -f -`.
    Restore {
        #[arg(value_parser = parse_entry)]
        entry: Entry,
        /// The name of the CSIDriver object.
        #[arg(long, env = "OUTRIDER_DRIVER")]
        driver: String,
        /// The StorageClass that the new PersistentVolumeClaim will name.
        #[arg(long)]
        class: String,
        /// The access modes that it may ask for. ReadWriteOncePod must stand alone.
        #[arg(long, default_values = ["ReadWriteMany", "ReadWriteOnce", "ReadOnlyMany"])]
        access_mode: Vec<String>,
        #[command(flatten)]
        endpoint: Endpoint,
        #[command(flatten)]
        nodes: Nodes,
    },
    /// Remove the files of a deleted claim now.
    Delete {
        #[arg(value_parser = parse_entry)]
        entry: Entry,
    },
}

fn parse_entry(text: &str) -> std::result::Result<Entry, &'static str> {
    Entry::parse(text).ok_or("an entry is NAME@SECONDS, as trash list shows it")
}

/// Removes the claims that have been in the trash for `trash_time`.
pub(super) fn empty(state: &State, trash_time: Duration) -> ! {
    let interval = (trash_time / 10).clamp(Duration::from_secs(1), Duration::from_secs(60));
    let (mut expiry, mut errors) = (Expiry::new(trash_time), ErrorLog::default());
    loop {
        errors.check(state.volume().and_then(|volume| {
            let trash = Trash::open(&volume)?;
            let expired = expiry.step(&trash);
            TRASH_ENTRIES.set(trash.list()?.len() as i64);
            expired.and(trash.remove_expired())
        }));
        std::thread::sleep(interval);
    }
}

pub(crate) fn run(state: &State, action: &Action) -> Result<()> {
    let volume = state.volume()?;
    let trash = Trash::open(&volume)?;
    let text = match action {
        Action::List => table(&trash)?,
        Action::Delete { entry } => {
            return trash.expire(entry).and_then(|()| trash.remove_expired());
        }
        Action::Restore { entry, driver, class, access_mode, endpoint, nodes } => {
            let class = objects::class(&endpoint.connect()?, driver, class)?;
            let record = trash.restore(entry)?;
            let owner = |(namespace, name)| json!({ "namespace": namespace, "name": name });
            let spec = json!({
                "accessModes": access_mode,
                "claimRef": record.owner.map(owner),
                "nodeAffinity": nodes.affinity(),
            });
            let volume_id = entry.claim.volume_id(state.uuid());
            let volume = Volume { capacity_bytes: record.bytes.cast_signed(), volume_id };
            format!("{:#}", persistent_volume(&class, entry.claim.as_str(), &volume, spec))
        }
    };
    writeln!(std::io::stdout(), "{text}").cannot("print the result")
}

fn table(trash: &Trash<'_>) -> Result<String> {
    let mut rows = vec![["ENTRY", "CLAIM", "BYTES", "DELETED"].map(str::to_owned)];
    for entry in trash.list()? {
        let (bytes, owner) = trash.record(&entry)?.map_or((0, None), |it| (it.bytes, it.owner));
        let owner = owner.map_or("-".to_owned(), |(namespace, name)| format!("{namespace}/{name}"));
        let deleted = entry.deleted_at().map(humantime::format_rfc3339_seconds);
        let deleted = deleted.map_or("-".to_owned(), |time| time.to_string());
        rows.push([entry.name(), plain(owner), bytes.to_string(), deleted]);
    }
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [first, second, third] = [0, 1, 2].map(width);
    let line = |[entry, claim, bytes, deleted]: &[String; 4]| {
        format!("{entry:first$}  {claim:second$}  {bytes:>third$}  {deleted}")
    };
    Ok(rows.iter().map(line).collect::<Vec<_>>().join("\n"))
}
