//! `outrider tune`: changes the configuration of a volume that is not in use.

use super::mkfs::{self, Label, Voter, parse_label, parse_voter};
use super::output;
use super::server::parse_vouched;
use crate::failure::{Failure, USAGE};
use crate::volume::device::{Image, carved, corruption, drive, system};
use crate::volume::exclusive::acquire::open_alone;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::reader::Volume;
use clap::Args;
use outrider_core::error::Error;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Ballot, HostId, SLOTS, Slot, parse};
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::quorum::Vouched;
use outrider_core::tune::{Obstacle, Tune, forget_commits, stopped_ballot};
use outrider_hal::Entropy;
use outrider_hosted::platform::clock::SystemEntropy;
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::{FileLock, SlotLock, lock_in_file, machine, show_id};
use std::path::{Path, PathBuf};

/// Change the servers, label, timeouts or features of a volume that is not in use.
///
/// Unmount all clients and shut down all servers first. The change is atomic: if the command is
/// interrupted, the volume has either the old or the new configuration. Restart any process that
/// was started before the change.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A quorum slot, as for mkfs. The given slots replace all existing ones, so to add or change
    /// one, repeat the others.
    #[arg(short = 'Q', value_name = "NR,ADDR,PORT", value_parser = parse_voter)]
    voters: Vec<Voter>,
    /// The volume label, at most 64 bytes. An empty string removes it.
    #[arg(short = 'L', value_name = "LABEL", value_parser = parse_label)]
    label: Option<Label>,
    /// The leader's lease in milliseconds: 100 to 60000. See mkfs.
    #[arg(long, value_name = "MS")]
    lease_ms: Option<u32>,
    /// The recovery window in milliseconds: at least two leases plus 9000. See mkfs.
    #[arg(long, value_name = "MS")]
    recovery_ms: Option<u32>,
    /// How long the file ranges of an evicted but unfenced client stay locked, in milliseconds.
    /// Must exceed the longest time that a write can be in flight. Servers use their device's
    /// timeout if that is longer.
    #[arg(long, value_name = "MS")]
    io_lifetime_ms: Option<u32>,
    /// Enable the feature `acls`: access control lists and chattr attributes. New volumes have it.
    /// Every host must support it: see outrider --version.
    #[arg(long)]
    acls: bool,
    /// Enable the feature `journals`, with which fsync needs no server. New volumes have it. Every
    /// host must support it: see outrider --version.
    #[arg(long)]
    journals: bool,
    /// Continue from the newest readable root, although servers have confirmed later commits.
    ///
    /// The changes of those commits are lost, and files that use blocks they allocated may be
    /// corrupt. Use this if the servers report that the newest root is lost, after running outrider
    /// check.
    #[arg(long)]
    forget_commits: bool,
    /// Confirm that the server with this ID is fenced. May be repeated.
    ///
    /// Required for a server on another host that was not shut down cleanly; the error message
    /// gives its ID. `any` covers all servers and clients, as for an unused copy from a snapshot or
    /// backup. A server that is not really fenced can corrupt metadata.
    #[arg(long, value_name = "ID", value_parser = parse_vouched)]
    fenced: Vec<Vouched>,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let path = &options.device;
    let image = Image::open(path)?;
    let found = image.volume_to_use()?;
    let name = path.display();
    if !found.is_writable() {
        return Err(Failure::new(format!(
            "{name} has features that this version can only read; use a newer outrider"
        )));
    }
    let changes = changes(options, &found)?;
    let _alone = open_alone(path, false)?;
    let locks = Locks::take(path, &found)?;
    let ballots = ballots(options, &image, &found, &locks)?;
    let volume = Volume { image, found };
    let recorded = volume.recorded()?;
    let all_fenced = options.fenced.contains(&Vouched::Anyone);
    if !all_fenced && let Some((client, state)) = recorded.first() {
        let remedy = match options.forget_commits {
            false => {
                "unmount it or, if it is dead, start a server and run outrider fenced; for an \
                 unused copy of a volume, use --fenced any"
            }
            true => "make sure that every client has exited, then confirm with --fenced any",
        };
        return Err(Failure::new(format!(
            "client {client} of {name} is recorded as {state} ({} in total); {remedy}",
            recorded.len()
        )));
    }
    apply(options, &volume.found, &changes, ballots)
}

/// Validates the options and returns the requested changes.
fn changes(options: &Options, found: &Super) -> Result<Changes, Failure> {
    let voters = match options.voters.is_empty() {
        true => None,
        false => Some(mkfs::voters(&options.voters)?),
    };
    let Options { lease_ms, recovery_ms, io_lifetime_ms, acls, journals, .. } = *options;
    let label = options.label.map(|label| label.0);
    let changes = Changes { voters, label, lease_ms, recovery_ms, io_lifetime_ms, acls, journals };
    let wrong = |what: &str| Err(Failure { status: USAGE, what: what.to_owned() });
    if changes == Changes::default() && !options.forget_commits {
        return wrong("no change was requested; see outrider tune --help");
    }
    if io_lifetime_ms == Some(0) {
        return wrong("--io-lifetime-ms must be at least 1");
    }
    let limits = &found.fields().limits;
    let lease_ms = lease_ms.unwrap_or(limits.lease_ms.get());
    mkfs::check_times(lease_ms, recovery_ms.unwrap_or(limits.recovery_ms.get()))?;
    Ok(changes)
}

/// Slot locks, which keep this host's servers out and prove that its earlier servers have exited.
struct Locks {
    _slots: Vec<SlotLock>,
    files: Vec<FileLock>,
    host: HostId,
}

impl Locks {
    fn take(path: &Path, volume: &Super) -> Result<Locks, Failure> {
        let failed = |error| system(path, "change", &error);
        let (mut slots, mut files) = (Vec::new(), Vec::new());
        for slot in Slot::ALL {
            let in_use = || {
                let name = path.display();
                Failure::new(format!("slot {slot} of {name} is in use on this host; stop it first"))
            };
            slots.push(SlotLock::take(path, volume, slot).map_err(failed)?.ok_or_else(in_use)?);
            match lock_in_file(path, slot).map_err(failed)? {
                FileLock::InUse => return Err(in_use()),
                lock @ (FileLock::Held(_) | FileLock::Unproven) => files.push(lock),
            }
        }
        let host = machine(volume).map_err(failed)?.host;
        Ok(Locks { _slots: slots, files, host })
    }

    /// Whether the lock on `slot` excludes every process that can access the volume.
    fn excludes_all(&self, slot: Slot) -> bool {
        matches!(self.files[slot.index()], FileLock::Held(_))
    }
}

/// The quorum blocks to write before the configuration changes.
fn ballots(
    options: &Options,
    image: &Image,
    found: &Super,
    locks: &Locks,
) -> Result<[Option<Ballot>; SLOTS], Failure> {
    let blocks = QuorumBlocks::read(image)?;
    let (mut ballots, mut lease_ms) = ([None; SLOTS], 0);
    for (slot, block) in blocks.iter() {
        let parsed = parse(block, &found.volume(), QUORUM_BLKNO, slot);
        let mut fenced = options.fenced.clone();
        fenced.extend(blocks.ended_here(found, slot));
        if locks.excludes_all(slot) {
            fenced = vec![Vouched::Anyone];
        }
        let new = stopped_ballot(slot, parsed, locks.host, &fenced).map_err(explain)?;
        if let Some(ballot) = new {
            if ballot.host != locks.host && !locks.excludes_all(slot) {
                lease_ms = lease_ms.max(ballot.lease_ms);
            }
            ballots[slot.index()] = Some(ballot);
        }
        if options.forget_commits {
            let stopped = new.or(parsed.ok().flatten());
            ballots[slot.index()] = stopped.map(forget_commits);
        }
    }
    // A server that was wrongly declared fenced rewrites its block within a lease.
    match blocks.writer(image, lease_ms)? {
        None => Ok(ballots),
        Some(slot) => {
            let name = image.name();
            let what = format!("the server of slot {slot} of {name} is running; stop it first");
            Err(Failure::new(what))
        }
    }
}

fn explain(obstacle: Obstacle) -> Failure {
    Failure::new(match obstacle {
        Obstacle::Unproven { slot, state, incarnation } => format!(
            "the server of slot {slot} was not shut down cleanly{}; start and stop it or, if it is \
             fenced, confirm with --fenced {}",
            if state.is_active() { ", and claims to be the leader" } else { "" },
            show_id(incarnation.0)
        ),
        Obstacle::Damaged(slot, what) => format!(
            "the quorum block of slot {slot} is corrupt ({}), so its last server is unknown; if no \
             server of that slot is running, confirm with --fenced any",
            corruption(what)
        ),
    })
}

fn apply(
    options: &Options,
    found: &Super,
    changes: &Changes,
    ballots: [Option<Ballot>; SLOTS],
) -> Result<(), Failure> {
    let path = &options.device;
    let mut entropy = SystemEntropy::open()
        .map_err(|error| Failure::new(format!("cannot open /dev/urandom: {error}")))?;
    let mut key = [0; 32];
    entropy.fill(&mut key);
    let tune = carved(|arena| Tune::carve(arena, found, changes, key, ballots))?;
    let mut tune = tune.map_err(|what| {
        Failure::new(format!("invalid volume configuration ({})", corruption(what)))
    })?;
    let mut outcome = None;
    drive(&mut tune, path, Access::ReadWrite, |tune| outcome = tune.poll_outcome().or(outcome))?;
    let name = plain(path.display());
    match outcome.or(tune.poll_outcome()) {
        Some(Ok(())) => {
            let generation = tune.volume().generation();
            let line = format!("{name}: configuration {generation}\n");
            output::put(line.as_bytes())
        }
        Some(Err(Error::Io { blkno, .. })) => Err(Failure::new(format!(
            "cannot write block {blkno} of {name}; see the system log, then retry. Until then it \
             may have the old or the new configuration"
        ))),
        Some(Err(_)) | None => Err(Failure::new(format!("{name} could not be changed; try again"))),
    }
}
