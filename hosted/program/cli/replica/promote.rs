//! `outrider replica promote`.
//!
//! After the loss of the source, a replica must become a volume. The command plans that, shows what
//! would be lost, and writes the plan only if the options accept that. See
//! `docs/protect/replicas.md`.

use super::{Owned, files};
use crate::admin::age::Age;
use crate::admin::snapshots::{now_s, show_time};
use crate::cli::mkfs::{Label, Voter, addresses, endpoints, parse_label, parse_uuid, parse_voter};
use crate::cli::repair::report::findings;
use crate::failure::Failure;
use crate::health::names::duration;
use crate::output;
use crate::progress::Progress;
use crate::volume::device::direct::DirectDevice;
use crate::volume::find::by_label::twins;
use crate::volume::offline::repair::{self, scratch_file};
use crate::volume::offline::replica::{Found, Locked, claim, explain, find, no_replica};
use crate::volume::random::random;
use crate::volume::servers::slot_writer::record_names;
use clap::Args;
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Changes;
use outrider_direct::Overlay;
use outrider_direct::repair::report::Report;
use outrider_direct::replica::{Error, Promotion, Replica, plan_promotion, promote};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_util::plural::plural;
use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::time::Duration;
use uuid::{Builder, Uuid};

/// Make a replica a volume, whose files are those of its newest state.
///
/// First make sure that the old site stays down, stop the replica's timer, and unmount the replica.
/// The command reads all metadata several times, and builds the new trees in TMPDIR, by default
/// /var/tmp. It may be interrupted at any time, and run again. Afterwards start the servers.
///
/// The volume has the source's UUID, label, inode numbers, snapshots, their schedule and the
/// policy. It lists the replica's bad data, and the losses that the source has listed. It has a
/// new cluster key, and reservations are off. Unless the last update ended a move, new inodes get
/// numbers above 2^32, so that none is used twice.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    owned: Owned,
    /// A quorum slot of the new volume, as for outrider mkfs. Repeat for each server.
    #[arg(short = 'Q', value_name = "NR,ADDR,PORT", value_parser = parse_voter, required = true)]
    voters: Vec<Voter>,
    /// Only plan and check the promotion. The replica is opened read-only.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Keep only this many of the newest snapshots, and those with a hold. That is faster.
    /// Default: all.
    #[arg(long, value_name = "COUNT")]
    keep: Option<NonZeroUsize>,
    /// Another UUID, or random. A copy that is promoted for a rehearsal needs one.
    #[arg(short = 'U', value_name = "UUID", value_parser = parse_new_uuid)]
    uuid: Option<Uuid>,
    /// Another label.
    #[arg(short = 'L', value_name = "LABEL", value_parser = parse_label)]
    label: Option<Label>,
    /// Promote although a device of this host has a volume with the same UUID or label.
    #[arg(short, long)]
    force: bool,
    /// Promote although the replica's metadata is so corrupt that files or snapshots are lost.
    #[arg(long)]
    accept_loss: bool,
}

fn parse_new_uuid(text: &str) -> Result<Uuid, String> {
    match text {
        "random" => {
            Ok(Builder::from_random_bytes(random().map_err(|failure| failure.what)?).into_uuid())
        }
        _ => parse_uuid(text),
    }
}

pub(super) fn run(options: &Options) -> Result<(), Failure> {
    let path = &options.owned.replica;
    let addresses = addresses(&options.voters)?;
    let failed = |error: Error| explain(path, &error);
    let mut locked = if options.dry_run { None } else { Some(Locked::take(path, false)?) };
    let found = find(path)?.ok_or_else(|| no_replica(path))?;
    let base = *found.state.base().ok_or_else(|| failed(Error::NoState))?;

    let promotion = Promotion {
        voters: endpoints(&addresses),
        uuid: options.uuid.map(Uuid::into_bytes),
        label: options.label.map(|label| label.0),
        keep: options.keep.map_or(usize::MAX, NonZeroUsize::get),
    };
    check_twins(options, &found, &promotion)?;

    // The decision about losses is made below, after they have been shown.
    let inputs = outrider_direct::Options {
        accepts_unreadable: true,
        accepts_full: true,
        drops_corrupt_snapshots: true,
        ..repair::options()?
    };
    let mut store = scratch_file()?;
    let bar = RefCell::new(Progress::new());
    let mut overlay = Overlay::new(&mut store);
    let mut progress = |step| bar.borrow_mut().show_bar(step);
    let mut accepted = Ok(());
    let mut confirm = |report: &Report| {
        bar.borrow_mut().erase();
        accepted = accept(options, &found, report);
        accepted.is_ok()
    };

    let report = match &mut locked {
        None => {
            let mut device = DirectDevice::of_replica(path, Access::ReadOnly)?;
            let planned =
                plan_promotion(&mut device, &mut overlay, (&promotion, &inputs), &mut progress);
            // A dry run holds no lock.
            if find(path)?.is_none_or(|now| now.state.listed() != found.state.listed()) {
                return Err(Failure::new(
                    "the replica was updated meanwhile; run the command again",
                ));
            }
            if let Ok(report) = &planned {
                confirm(report);
            }
            planned
        }
        Some(Locked { device, .. }) => {
            let mut replica =
                Replica::open(device).map_err(failed)?.ok_or_else(|| no_replica(path))?;
            claim(path, &mut replica, options.owned.fenced)?;
            drop(replica);
            promote(device, &mut overlay, (&promotion, &inputs), &mut confirm, &mut progress)
        }
    };
    drop(bar);
    let report = accepted.and(report.map_err(failed))?;

    if !options.dry_run {
        repair::warn_of_avoided(path, &report.avoided);
        record_names(path, &addresses)?;
    }

    let verb = if options.dry_run { "can become" } else { "is now" };
    let name = plain(path.display());
    let time = show_time(report.live.unwrap_or(base).spec.time_s);
    let inodes = plural(report.inodes, "inode");
    output::put(format!("{name} {verb} a volume with the state of {time}: {inodes}\n").as_bytes())
}

/// Says which state becomes live, and how much time is lost with that.
fn describe_live(found: &Found, live: &Snapshot) -> String {
    let age = Age::of_s(live.spec.time_s, now_s()).past().map_or("unknown time".into(), duration);
    let is_final = found.state.record().is_final != 0 && found.state.base() == Some(live);
    let lost = if is_final {
        "the volume was demoted with that state".to_owned()
    } else {
        format!("any changes in the {age} since are lost")
    };
    let mut text = format!(
        "the files are those of the snapshot {}, of {}; {lost}\n",
        plain(live.spec.name.as_str()),
        show_time(live.spec.time_s)
    );

    if let Some(base) = found.state.base().filter(|base| base.era != live.era) {
        let older = duration(Duration::from_secs(base.spec.time_s.abs_diff(live.spec.time_s)));
        text += &format!("that is {older} older than the replica's newest, which is corrupt\n");
    }
    text
}

/// Shows what the plan has found, and fails if that needs a consent which is missing.
fn accept(options: &Options, found: &Found, report: &Report) -> Result<(), Failure> {
    let path = &options.owned.replica;
    let lines = findings(path, report).into_iter().map(|line| line + "\n");
    output::put(String::from_iter(lines).as_bytes())?;

    let mut files = files::Report::new(path, &found.volume)?;
    let what = "has bad or doubtful data; outrider bad-data list will name it";
    files.add(&found.bad_files.clone().unwrap_or_default(), "bad", what);
    let live = report.live.map(|live| describe_live(found, &live)).unwrap_or_default();
    output::put((live + files.text()).as_bytes())?;

    if !found.state.losses().is_empty() {
        log::warn("the source has listed losses in files; outrider incidents list will name them");
    }
    if report.missing_blocks > 0 {
        let what = outrider_direct::Error::TooFull { missing: report.missing_blocks };
        log::warn(&format!("{what}; delete snapshots, or enlarge it with outrider resize"));
    }
    if !options.accept_loss && found.bad_data.all().contains(&BadRange::MORE_FILES) {
        return Err(Failure::new(format!(
            "{} has more bad data than it can list, so any file may read wrong, and it stays a \
             replica; if its source still runs, use outrider replica verify --fix. Otherwise add \
             --accept-loss",
            path.display()
        )));
    }
    if report.has_loss() && !options.accept_loss {
        return Err(Failure::new(format!(
            "{} is corrupt, and stays a replica; if its source still runs, use outrider replica \
             verify --fix. Otherwise add --accept-loss",
            path.display()
        )));
    }
    Ok(())
}

/// Refuses a volume that `UUID=` or `LABEL=` could not tell from another on this host.
fn check_twins(options: &Options, found: &Found, promotion: &Promotion) -> Result<(), Failure> {
    if options.force {
        return Ok(());
    }

    let changes = Changes { uuid: promotion.uuid, label: promotion.label, ..Changes::default() };
    let planned = found.volume.changed(&changes, [0; 32]).unwrap_or(found.volume);
    let Some(twin) = twins(&planned).pop() else {
        return Ok(());
    };

    let what = format!(
        "{} has a volume with the same UUID or label, so servers and mounts could take one for the \
         other; detach or demote it, give the new volume others with -U and -L, or add -f",
        twin.display()
    );
    if !options.dry_run {
        return Err(Failure::new(what));
    }
    log::warn(&what);
    Ok(())
}
