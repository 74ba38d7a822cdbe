//! `outrider incidents`: lists and accepts the losses and errors that nodes have reported.

use crate::admin::check::{CLEAN, ERRORS};
use crate::admin::connection::Target;
use crate::admin::incidents;
use crate::admin::snapshots::show_time;
use crate::failure::Failure;
use crate::health::incidents::{
    condition_name, files, hosts, is_open, kind_name, message, paths, value,
};
use crate::health::names::Names;
use crate::output::{self, heading, table};
use crate::volume::metadata::reader::Volume;
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use outrider_core::format::incident::{Incident, IncidentKind, IncidentList};
use outrider_hosted::sys::host::clock_ms;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// List or accept the losses and errors that nodes have reported.
///
/// A node that loses data, fails a call with EIO or logs an error tells the leader, which stores
/// that on the volume. A loss keeps the volume degraded until you accept it. Any other incident
/// does so for 10 minutes, and stays listed until you accept it.
///
/// Each action ends by printing the list. list exits with 4 if an incident keeps the volume
/// degraded.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the list, as outrider status does. This needs no server.
    List(Place),
    /// Remove incidents from the list, after you have dealt with them.
    ///
    /// This repairs nothing, and a fault that goes on is listed again. A repair ends lost-metadata
    /// and scrub-errors, and deleting the snapshots ends corrupt-snapshots. So --all leaves those
    /// three unless you name them.
    Accept {
        /// Accept the incidents of all kinds.
        #[arg(long)]
        all: bool,
        /// Accept only those of this host. An entry that also counts other hosts stays.
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        #[command(flatten)]
        place: Place,
        /// The kinds to accept. The name of a condition stands for all its kinds.
        #[arg(value_name = "KIND", required_unless_present = "all", value_parser = kind_names())]
        kinds: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct Place {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    path: PathBuf,
}

fn kind_names() -> PossibleValuesParser {
    let kinds = IncidentKind::ALL.map(IncidentKind::name).into_iter().chain(["unknown"]);
    let conditions = BTreeSet::from(IncidentKind::ALL.map(Some).map(condition_name));
    kinds.chain(conditions).into()
}

impl Options {
    /// The argument that may name a device.
    pub(super) fn path(&mut self) -> &mut PathBuf {
        let (Action::List(place) | Action::Accept { place, .. }) = &mut self.action;
        &mut place.path
    }
}

pub(crate) fn run(Options { action }: &Options) -> Result<u8, Failure> {
    let (Action::List(place) | Action::Accept { place, .. }) = action;
    let target = Target::find(&place.path)?;
    let volume = Volume::open(&target.device)?;
    let Action::Accept { all, host, kinds, .. } = action else {
        return list(&target.device, &volume, place.json);
    };

    target.check_served()?;
    let is_selected = |incident: &Incident| {
        let needs_repair = matches!(
            incident.kind(),
            Some(
                IncidentKind::LostMetadata
                    | IncidentKind::ScrubErrors
                    | IncidentKind::CorruptSnapshots
            )
        );
        let names = [kind_name(incident), condition_name(incident.kind())];
        let is_named = kinds.iter().any(|kind| names.contains(&kind.as_str()));
        is_named || *all && !needs_repair
    };
    let is_meant = |incident: &&Incident| {
        is_selected(incident) && host.as_ref().is_none_or(|host| is_only_of(incident, host))
    };

    let seen = Vec::from_iter(incidents::read(&volume)?.incidents.iter().filter(is_meant).copied());
    match seen.is_empty() {
        true => log::notice("no such incident is listed"),
        false => incidents::accept(&volume, &seen)?,
    }

    let left = incidents::read(&volume)?.incidents;
    if left.iter().any(|incident| is_meant(&incident)) {
        log::warn("further incidents have occurred meanwhile, and stay listed");
    }
    if host.is_some() && left.iter().any(|incident| is_selected(incident) && is_joined(incident)) {
        log::notice(
            "an entry that counts several hosts stays listed; when you have dealt with all of \
             them, accept it without --host",
        );
    }
    list(&target.device, &volume, place.json).map(|_| CLEAN)
}

/// Whether an entry counts the incidents of several hosts, as it can when the list is full.
fn is_joined(incident: &Incident) -> bool {
    incident.flags & Incident::MORE_HOSTS != 0
}

fn is_only_of(incident: &Incident, host: &str) -> bool {
    incident.host() == host.as_bytes() && !is_joined(incident)
}

fn list(device: &Path, volume: &Volume, is_json: bool) -> Result<u8, Failure> {
    let list = incidents::read(volume)?.incidents;
    let names = Names { paths: paths(device, &list), ..Names::default() };
    let now_ms = clock_ms();

    if is_json {
        let all: Value = list.iter().map(|incident| value(incident, &names, now_ms)).collect();
        output::show(&json!({ "incidents": all }), true)?;
    } else if list.is_empty() {
        output::put(b"no incidents are listed\n")?;
    } else {
        output::put(text(&list, &names).as_bytes())?;
    }
    Ok(if list.iter().any(|incident| is_open(incident, now_ms)) { ERRORS } else { CLEAN })
}

/// The list as a table.
pub(super) fn text(list: &IncidentList, names: &Names) -> String {
    let mut sorted = Vec::from_iter(list.iter());
    sorted.sort_by_key(|incident| (incident.kind, incident.last_ms));

    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let cells = |incident: &Incident| {
        let last_s = Some(incident.last_ms.get() / 1000).filter(|time_s| *time_s > 0);
        vec![
            kind_name(incident).to_owned(),
            or_dash(hosts(incident)),
            incident.count.to_string(),
            or_dash(last_s.map(|time_s| show_time(time_s.cast_signed()))),
            or_dash(files(incident, names)),
            message(incident),
        ]
    };
    let mut rows = vec![heading(["INCIDENT", "HOST", "COUNT", "LAST", "FILES", "MESSAGE"])];
    rows.extend(sorted.into_iter().map(cells));

    let mut text = String::new();
    table(&mut text, &rows);
    text
}

#[cfg(test)]
mod tests {
    use super::{Incident, is_only_of};
    use zerocopy::FromZeros;

    #[test]
    fn entry_of_several_hosts_is_not_that_of_its_first() {
        let mut incident = Incident::new_zeroed();
        incident.host[..3].copy_from_slice(b"one");
        assert!(is_only_of(&incident, "one") && !is_only_of(&incident, "two"));

        incident.flags |= Incident::MORE_HOSTS;
        assert!(!is_only_of(&incident, "one"));
    }
}
