//! `outrider replica demote`.
//!
//! A volume that becomes a replica keeps only its snapshots. So the command compares the live files
//! with the newest snapshot, and needs `-f` if any have changed. See `docs/protect/replicas.md`.
//!
//! # Invariants
//!
//! * The volume is proven to be unused, as for a repair. `-f` is no part of that proof.
//! * What would be lost is printed before anything is written.

use crate::admin::snapshots::show_time;
use crate::cli::server::parse_manual_fence;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::reservation::unless_reserved;
use crate::volume::metadata::journals;
use crate::volume::metadata::lookups::Lookups;
use crate::volume::metadata::paths::first_path;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::repair::Target;
use crate::volume::offline::replica::{explain, find_unless_volume, this_host};
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::health_block::HealthState;
use outrider_core::format::incident::{Incident, IncidentKind, IncidentList};
use outrider_core::format::key::{Key, Zone};
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::quorum::ManualFence;
use outrider_direct::read::walk::Tree;
use outrider_direct::replica::{Listing, Replica, UserChanges};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The most changed files that are named.
const NAMED_MAX: usize = 20;

/// Make a volume that is not in use a replica, which has the volume's snapshots.
///
/// Use it for the old site after a failover, and to move a volume without loss. Unmount all
/// clients, shut down all servers, and switch reservations off first. All changes since the newest
/// snapshot are lost, so the command names them, and then needs -f.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Discard the changes since the newest snapshot, and let outrider replica sync --rebase
    /// discard the snapshots that its source lacks.
    #[arg(short, long)]
    force: bool,
    /// Confirm that the server with this ID is fenced, as for outrider repair. `any` covers all
    /// servers and clients.
    #[arg(long, value_name = "ID", value_parser = parse_manual_fence)]
    fenced: Vec<ManualFence>,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
}

pub(super) fn run(options: &Options) -> Result<(), Failure> {
    let path = &options.device;
    let name = plain(path.display());
    if find_unless_volume(path)?.is_some() {
        return output::put(format!("{name} is a replica already\n").as_bytes());
    }

    let mut target = unless_reserved(path, || Target::open_for_writing(path, &options.fenced))?;
    let lookups = Lookups::open(path, None)?;
    let volume = lookups.volume.device.volume_to_use()?;
    let root = lookups.volume.confirmed_root()?;
    let own = Listing::of_volume(&volume, &root, lookups.volume.snapshots(&root)?);
    let Some(newest) = own.snapshots().last() else {
        return Err(Failure::new(format!(
            "{name} has no snapshot, so nothing would be left of it; to overwrite it, use outrider \
             replica sync --create -f"
        )));
    };

    let mut lost = changes(&lookups, &root, newest)
        .unwrap_or_else(|failure| vec![format!("the changes cannot be listed: {}", failure.what)]);
    match journals::read(&lookups.volume, &root) {
        Ok(all) if all.iter().all(|journal| journal.entries() == 0) => {}
        Ok(_) | Err(_) => {
            lost.push("journals have synced changes that are not replayed".to_owned());
        }
    }
    let is_lossy = !lost.is_empty();
    if is_lossy || options.force {
        lost.push(snapshots_at_risk(&own));
    }
    output::put(String::from_iter(lost.into_iter().map(|line| line + "\n")).as_bytes())?;

    let time = show_time(newest.spec.time_s);
    if is_lossy && !options.force {
        return Err(Failure::new(format!(
            "{name} has changed since its newest snapshot, of {time}, and may have the only copy \
             of those changes; mount it and save them, then add -f"
        )));
    }

    // The schedule is worth less than the move.
    let admin = lookups.volume.admin_state().inspect_err(|failure| log::warn(&failure.what));
    let admin = admin.unwrap_or_default().into();
    let incidents = incidents_of(&lookups.volume);
    let owner = this_host(&volume)?;
    let demoted =
        Replica::demote(&mut target.device, &own, admin, &incidents, &owner, options.force);
    let demoted = demoted.map(drop).map_err(|error| explain(path, &error));
    target.device.interruption(path).map_or(demoted, Err)?;
    output::put(format!("{name} is now a replica with the state of {time}\n").as_bytes())?;

    warn_of_other_replicas(&own, &name);
    Ok(())
}

/// The incidents of a volume, or one which says that they are lost.
fn incidents_of(volume: &Volume) -> IncidentList {
    let read = volume.newest_copy::<HealthState>().map(|health| health.stored.incidents);
    read.unwrap_or_else(|failure| {
        log::warn(&failure.what);
        let text = b"the health block was unreadable at a demotion, so losses may be missing";
        let mut list = IncidentList::default();
        list.add(&Incident::new(IncidentKind::LostIncidents, b"", 0, text));
        list
    })
}

/// The line that names all snapshots. Any of them may have been dropped by a promotion.
fn snapshots_at_risk(own: &Listing) -> String {
    let names = own.snapshots().iter().map(|snapshot| plain(snapshot.spec.name.as_str()));
    let names = Vec::from_iter(names).join(", ");
    format!("a rebase discards those of these snapshots that its source lacks: {names}")
}

/// Says what to do if the demoted volume `name` has several replicas.
fn warn_of_other_replicas(own: &Listing, name: &str) {
    let names = Vec::from_iter(own.snapshots().iter().filter_map(|kept| kept.spec.replica()));
    let all = BTreeSet::from_iter(&names);
    if all.len() > 1
        && let Some(last) = names.last()
    {
        log::warn(&format!(
            "the replicas {all:?} get no newer state from {name}. Point those to which the volume \
             does not move at its new device, and run outrider replica sync --rebase there, or \
             else --create -f. Inode numbers continue without a gap only in {last:?}, which was \
             updated last"
        ));
    }
}

/// A line for each of the first files that have changed since a snapshot.
fn changes(lookups: &Lookups, root: &Root, since: &Snapshot) -> Result<Vec<String>, Failure> {
    let old = lookups.manifest(&since.manifest, Tree::SnapshotManifest)?;
    let live = lookups.manifest(&root.fields().manifest, Tree::Manifest)?;

    // The items of a file are adjacent, so a change of the inode number counts a file.
    let mut first = Vec::new();
    let mut count = 0;
    let mut last = None;
    let mut has_others = false;
    let mut changes = UserChanges::default();
    lookups.diff([&old, &live], Key::MIN..=Key::MAX, |key, values| {
        if !changes.is_one(key, values) {
            return Ok(());
        }
        if key.zone != Zone::Fs as u8 {
            has_others = true;
        } else if last.replace(key.first) != Some(key.first) {
            if count < NAMED_MAX {
                first.push(Ino(key.first));
            }
            count += 1;
        }
        Ok(())
    })?;

    let mut lines = Vec::new();
    for ino in first {
        let path = first_path(lookups, &live, ino)?.or(first_path(lookups, &old, ino)?);
        lines.push(format!("{}: changed", path.map_or_else(|| format!("inode {}", ino.0), plain)));
    }
    if count > NAMED_MAX {
        lines.push(format!("and {} more files", count - NAMED_MAX));
    }
    if has_others {
        lines.push("quotas have changed".to_owned());
    }
    Ok(lines)
}
