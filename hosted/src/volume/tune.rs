//! Reconfiguring a volume that is not in use. The core decides the order of the writes.
//!
//! # Invariants
//!
//! * Nothing is written until every precondition has been checked.
//! * A change is refused while the volume is in use on this host, while a server writes its quorum
//!   block, and while any client is recorded: a client relies on the configuration until it leaves.
//!   [`Overrides::fenced`] overrides the records of servers and clients.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, carved, corruption_name, drive, system_error};
use crate::volume::exclusive::acquire::open_exclusive;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::reader::Volume;
use outrider_core::error::Error;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{HostId, SLOTS, Slot, SlotRecord, parse};
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::quorum::ManualFence;
use outrider_core::tune::{Obstacle, Tune, forget_commits, stopped_record};
use outrider_hal::Entropy;
use outrider_hosted::platform::clock::SystemEntropy;
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::{FileLock, SlotLock, lock_in_file, machine, show_id};
use std::path::Path;

/// The operator's overrides of the safety checks.
pub(crate) struct Overrides<'a> {
    /// The servers that are confirmed to be fenced.
    pub(crate) fenced: &'a [ManualFence],
    /// Accept a newest root that is older than a confirmed commit.
    pub(crate) forget_commits: bool,
}

/// Applies `changes` to the volume at `path`, and returns the new configuration generation.
pub(crate) fn tune(
    path: &Path,
    volume: &Volume,
    changes: &Changes,
    overrides: &Overrides<'_>,
) -> Result<u64, Failure> {
    let name = path.display();
    let _alone = open_exclusive(path, false)?;
    let locks = Locks::take(path, &volume.super_block)?;
    let records = records(overrides, &volume.device, &volume.super_block, &locks)?;
    let recorded = volume.recorded_clients()?;
    let all_fenced = overrides.fenced.contains(&ManualFence::All);
    if !all_fenced && let Some((client, state)) = recorded.first() {
        let remedy = match overrides.forget_commits {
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
    apply(path, &volume.super_block, changes, records)
}

/// Slot locks, which keep this host's servers out and prove that its earlier servers have exited.
struct Locks {
    _slots: Vec<SlotLock>,
    files: Vec<FileLock>,
    host: HostId,
}

impl Locks {
    fn take(path: &Path, volume: &Super) -> Result<Locks, Failure> {
        let failed = |error| system_error(path, "change", &error);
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
fn records(
    overrides: &Overrides<'_>,
    reader: &DeviceReader,
    found: &Super,
    locks: &Locks,
) -> Result<[Option<SlotRecord>; SLOTS], Failure> {
    let blocks = QuorumBlocks::read(reader)?;
    let (mut records, mut lease_ms) = ([None; SLOTS], 0);
    for (slot, block) in blocks.iter() {
        let parsed = parse(block, &found.volume(), QUORUM_BLKNO, slot);
        let mut fenced = overrides.fenced.to_vec();
        fenced.extend(blocks.exited_here(found, slot));
        if locks.excludes_all(slot) {
            fenced = vec![ManualFence::All];
        }
        let new = stopped_record(slot, parsed, locks.host, &fenced).map_err(explain)?;
        if let Some(record) = new {
            if record.host != locks.host && !locks.excludes_all(slot) {
                lease_ms = lease_ms.max(record.lease_ms);
            }
            records[slot.index()] = Some(record);
        }
        if overrides.forget_commits {
            let stopped = new.or(parsed.ok().flatten());
            records[slot.index()] = stopped.map(forget_commits);
        }
    }
    // A server that was wrongly declared fenced rewrites its block within a lease.
    match blocks.writer(reader, lease_ms)? {
        None => Ok(records),
        Some(slot) => {
            let name = reader.name();
            let what = format!("the server of slot {slot} of {name} is running; stop it first");
            Err(Failure::new(what))
        }
    }
}

fn explain(obstacle: Obstacle) -> Failure {
    Failure::new(match obstacle {
        Obstacle::Unfenced { slot, state, incarnation } => format!(
            "the server of slot {slot} was not shut down cleanly{}; start and stop it or, if it is \
             fenced, confirm with --fenced {}",
            if state.is_active() { ", and claims to be the leader" } else { "" },
            show_id(incarnation.0)
        ),
        Obstacle::Corrupt(slot, what) => format!(
            "the quorum block of slot {slot} is corrupt ({}), so its last server is unknown; if no \
             server of that slot is running, confirm with --fenced any",
            corruption_name(what)
        ),
    })
}

/// Writes the quorum blocks and the new configuration, and returns its generation.
fn apply(
    path: &Path,
    found: &Super,
    changes: &Changes,
    records: [Option<SlotRecord>; SLOTS],
) -> Result<u64, Failure> {
    let mut entropy = SystemEntropy::open()
        .map_err(|error| Failure::new(format!("cannot open /dev/urandom: {error}")))?;
    let mut key = [0; 32];
    entropy.fill(&mut key);
    let tune = carved(|arena| Tune::carve(arena, found, changes, key, records))?;
    let mut tune = tune.map_err(|what| {
        Failure::new(format!("invalid volume configuration ({})", corruption_name(what)))
    })?;
    let mut outcome = None;
    drive(&mut tune, path, Access::ReadWrite, |tune| outcome = tune.poll_outcome().or(outcome))?;
    let name = plain(path.display());
    match outcome.or(tune.poll_outcome()) {
        Some(Ok(())) => Ok(tune.volume().generation()),
        Some(Err(Error::Io { blkno, .. })) => Err(Failure::new(format!(
            "cannot write block {blkno} of {name}; see the system log, then retry. Until then it \
             may have the old or the new configuration"
        ))),
        Some(Err(_)) | None => Err(Failure::new(format!("{name} could not be changed; try again"))),
    }
}
