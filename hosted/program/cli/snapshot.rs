//! `outrider snapshot`: the commands for the snapshots of a volume.
//!
//! `delete` and `prune` are here, and each other command has a module. See
//! `docs/protect/snapshots.md`.
//!
//! # Invariants
//!
//! * No deletion needs a mount's files. So snapshots can be deleted while mounts wait for space.
//! * All names and holds are checked before the first deletion.
//! * Only `delete --force` deletes a snapshot that is kept for a replica, even if it has no hold.

mod auto;
mod create;
mod diff;
mod holds;
mod list;
mod mount;
mod names;

use crate::admin::incidents;
use crate::admin::snapshots::holds::{Holds, expire, kept_for, say};
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::{find, is_ready};
use crate::failure::Failure;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use names::{Named, parse_name};
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_hosted::sys::log;
use std::path::PathBuf;

/// Keep the whole volume as it is at one instant.
///
/// Every mount shows a snapshot as the read-only directory .snapshots/NAME in the volume's root.
/// Only root can read it, unless it is created with --public. The volume needs the feature
/// snapshots. In create, delete, hold and release, PATH NAME can also be written as PATH@NAME or
/// PATH/.snapshots/NAME.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Args)]
struct Place {
    /// A path in a mount, or the block device or image file.
    path: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a snapshot.
    ///
    /// Writers on all hosts pause while their mounts commit. The command tries three times. It
    /// fails, and names them, if clients are unresponsive. If a client is evicted but not fenced,
    /// the command first waits for a copy of the data that this client may still write. It fails if
    /// that does not fit, or if the volume lacks the feature overwrite-checksums.
    Create {
        #[command(flatten)]
        named: Named,
        #[command(flatten)]
        how: create::Options,
        /// As in zfs and btrfs. Each snapshot is recursive and read-only.
        #[arg(short = 'r', hide = true)]
        _recursive: bool,
    },
    /// List the snapshots, oldest first, and the schedule.
    ///
    /// Each row has the space that deleting that snapshot alone would free.
    #[command(alias = "ls")]
    List {
        /// A path in a mount, or the block device or image file. Default: each volume that is
        /// mounted on this host.
        path: Option<PathBuf>,
        /// Report as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Delete snapshots.
    ///
    /// Their open files give ESTALE from then on. This works on a full volume. Without the snapshot
    /// that is kept for it, a replica is retired, and must be rebased or created again.
    #[command(aliases = ["destroy", "remove", "rm"])]
    Delete {
        #[command(flatten)]
        named: Named,
        /// Further snapshots. If one does not exist or has a hold, none is deleted.
        #[arg(value_parser = parse_name)]
        more: Vec<SnapshotName>,
        /// Also delete those that have a hold, are mounted, or are kept for a replica.
        #[arg(short, long)]
        force: bool,
        /// Return only when their space is free.
        #[arg(long)]
        wait: bool,
    },
    /// Delete the oldest of the snapshots whose names have a prefix.
    ///
    /// Those that have a hold or are mounted stay. Those for replicas stay, and do not count.
    Prune {
        #[command(flatten)]
        place: Place,
        /// The start of their names.
        #[arg(long, value_parser = NonEmptyStringValueParser::new())]
        prefix: String,
        /// How many stay. The order of their creation counts, not their names or times.
        #[arg(long, value_name = "COUNT", value_parser = parse_keep)]
        keep: usize,
        /// Only show what would be deleted.
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// Return only when their space is free.
        #[arg(long)]
        wait: bool,
    },
    /// Create this hour's snapshot, and delete those that have expired.
    ///
    /// Its name is auto-YYYY-MM-DD-HH, in UTC. Snapshots with other names are left alone. Run the
    /// command at least daily, on any number of hosts, as outrider-snapshot@.timer does.
    ///
    /// The schedule is stored on the volume, and a run without options follows it. Any of --hourly,
    /// --daily and --min-free replaces those three, but an omitted one returns to its default only
    /// if that keeps more. The directories of --at add up.
    ///
    /// While writes succeed, a state from at least three days ago stays, if the counts keep one
    /// and no archiver needs its space.
    Auto {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        options: auto::Options,
    },
    /// Protect a snapshot from deletion.
    ///
    /// A snapshot has one hold, which a later command can only extend. The snapshots of replicas
    /// and of the Kubernetes driver have their programs' holds, and take no other.
    Hold {
        #[command(flatten)]
        named: Named,
        /// End the hold after this time, such as 30min, 12h, 30d or 6months. A bare number and 6m
        /// are refused. Default: at its release.
        #[arg(long = "for", value_name = "TIME", value_parser = holds::parse_time)]
        time: Option<u32>,
        /// The caller is the Kubernetes driver, and the snapshot is its own.
        #[arg(long, hide = true)]
        temporary: bool,
    },
    /// End the hold on a snapshot.
    Release {
        #[command(flatten)]
        named: Named,
    },
    /// Mount one snapshot, read-only and with the inode numbers of the live files.
    ///
    /// Backup programs then recognize unchanged files. DIR shows the directory that PATH's mount
    /// shows: the whole volume, unless that has -o subdir. The mount holds the snapshot until
    /// outrider umount, or until it has died and is evicted. This needs root.
    Mount {
        #[command(flatten)]
        place: Place,
        /// The snapshot.
        #[arg(value_parser = parse_name)]
        name: SnapshotName,
        /// The mount point.
        dir: PathBuf,
    },
    /// List the paths that differ between two snapshots.
    ///
    /// A line begins with + for an added path, - for a removed one, M for a modified one, or R for
    /// a renamed one. Paths begin at the volume's root. The command reads only metadata, from the
    /// device, and needs no server.
    Diff {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        options: diff::Options,
    },
}

impl Options {
    pub(super) fn path(&mut self) -> Option<&mut PathBuf> {
        match &mut self.action {
            Action::Create { named, .. }
            | Action::Delete { named, .. }
            | Action::Hold { named, .. }
            | Action::Release { named } => Some(named.path()),
            Action::Prune { place, .. }
            | Action::Mount { place, .. }
            | Action::Auto { place, .. }
            | Action::Diff { place, .. } => Some(&mut place.path),
            Action::List { path, .. } => path.as_mut(),
        }
    }
}

fn parse_keep(text: &str) -> Result<usize, &'static str> {
    text.parse().or(Err("give a number of snapshots, such as 7; to keep one for each of 7 days, \
                         use outrider snapshot auto --daily 7"))
}

/// Returns the exit code.
pub(crate) fn run(options: Options) -> Result<u8, Failure> {
    let done = match options.action {
        Action::Create { named, how, .. } => how.run(named),
        Action::List { path, json } => return list::run(path.as_deref(), json),
        Action::Delete { mut named, more, force, wait } => {
            let (mut snapshots, name) = named.open()?;
            delete(&mut snapshots, &[vec![name], more].concat(), force, wait)
        }
        Action::Prune { place, prefix, keep, dry_run, wait } => {
            prune(&mut Snapshots::open(&place.path)?, &prefix, keep, dry_run, wait)
        }
        Action::Auto { place, options } => options.run(&mut Snapshots::open(&place.path)?),
        Action::Hold { named, time, temporary } => holds::hold(named, time, temporary),
        Action::Release { named } => holds::release(named),
        Action::Mount { place, name, dir } => {
            return mount::run(&mut Snapshots::open(&place.path)?, name, &dir);
        }
        Action::Diff { place, options } => options.run(&place.path),
    };
    done.map(|()| 0)
}

fn delete(
    snapshots: &mut Snapshots,
    names: &[SnapshotName],
    force: bool,
    wait: bool,
) -> Result<(), Failure> {
    let all = snapshots.list()?;
    let holds = Holds::query(snapshots)?;
    let old = names.iter().map(|name| find(&all, *name)).collect::<Result<Vec<_>, _>>()?;

    let refusal = |snapshot: &Snapshot, why: &str| {
        Err(Failure::new(format!(
            "the snapshot {:?} is {why}; end that with outrider snapshot release or outrider \
             umount, or add --force",
            snapshot.spec.name
        )))
    };
    let mut kept =
        old.iter().filter_map(|snapshot| Some((snapshot.spec.name, kept_for(snapshot)?)));
    if !force && let Some((name, replica)) = kept.next() {
        return Err(Failure::new(format!(
            "the snapshot {name:?} is kept for the replica {replica:?}, which must be rebased or \
             created again without it; if space is the reason, update the replica, or else enlarge \
             the device and run outrider resize; to delete it anyway, add --force"
        )));
    }
    if !force {
        for snapshot in &old {
            if let Some(why) = holds.describe(snapshot) {
                return refusal(snapshot, &why);
            }
        }
    }

    // The leader checks again, and so finds a hold or a mount that is newer than the list.
    for snapshot in &old {
        if !snapshots.delete(snapshot, holds.now_s(), force)? {
            return refusal(snapshot, "on hold or mounted");
        }
        if let Some(replica) = kept_for(snapshot) {
            log::warn(&format!(
                "if {} was the base of the replica {replica:?}, that must now be rebased or \
                 created again",
                snapshot.spec.name.as_str()
            ));
        }
    }

    // A replica without a snapshot cannot be updated, so this retires it.
    let stays = |snapshot: &&Snapshot| is_ready(snapshot) && !old.contains(snapshot);
    for replica in old.iter().filter_map(kept_for) {
        if !all.iter().filter(stays).any(|snapshot| snapshot.spec.is_of_replica(replica)) {
            incidents::forget_replica(&snapshots.served.reader, &snapshots.served.volume, replica)?;
        }
    }
    snapshots.await_removal(if wait { &old } else { &[] })
}

fn prune(
    snapshots: &mut Snapshots,
    prefix: &str,
    keep: usize,
    is_dry_run: bool,
    wait: bool,
) -> Result<(), Failure> {
    let mut all = snapshots.list()?;
    let holds = Holds::query(snapshots)?;

    all.retain(|snapshot| is_ready(snapshot) && snapshot.spec.name.as_str().starts_with(prefix));
    let matches = all.len();
    all.retain(|snapshot| kept_for(snapshot).is_none());
    if matches == 0 {
        log::warn(&format!("no snapshot's name begins with {prefix:?}"));
    } else if all.is_empty() {
        log::warn(&format!("all snapshots that begin with {prefix:?} are for replicas, and stay"));
    }

    let mut deleted = Vec::new();
    for old in &all[..all.len().saturating_sub(keep)] {
        // The leader would not refuse one that has no hold.
        assert!(kept_for(old).is_none(), "the snapshot is kept for a replica");
        match holds.describe(old) {
            Some(why) => log::notice(&format!("{} stays: it is {why}", old.spec.name.as_str())),
            None if is_dry_run => say("would delete", old.spec.name)?,
            None => {
                if expire(snapshots, old, &holds)? {
                    deleted.push(*old);
                }
            }
        }
    }
    snapshots.await_removal(if wait { &deleted } else { &[] })
}
