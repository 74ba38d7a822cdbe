//! Reconfiguring a volume that is not in use. The core decides the order of the writes.
//!
//! # Invariants
//!
//! * Nothing is written until every precondition has been checked.
//! * A change is refused while the volume is in use on this host, while a server writes its quorum
//!   block, and while any client is recorded: a client relies on the configuration until it leaves.
//!   [`Overrides::fenced`] overrides the records of servers and clients.
//! * The configuration is derived from the fixed blocks, so a change is refused if one of them was
//!   unreadable and has no copy.
//! * A failed write is repeated, unless a server has started meanwhile. After a write that fails
//!   for good, a failed flush, or a block that cannot be read back after it, nothing more is
//!   written. The same command completes the change.

use crate::failure::Failure;
use crate::volume::device::direct::DirectDevice;
use crate::volume::device::reservation::refused_write;
use crate::volume::device::{carved, corruption_name};
use crate::volume::exclusive::offline::{Offline, StoppedSlot, Unproven};
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::repair::{self, explain, scratch_file};
use crate::volume::random::random;
use crate::volume::servers::slot_writer::record_names;
use outrider_core::format::address::Address;
use outrider_core::format::quorum::{SLOTS, SlotRecord};
use outrider_core::format::snapshots::SnapshotState;
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::node::OnDevice;
use outrider_core::quorum::{ManualFence, folded_voters};
use outrider_core::tune::{Tune, may_be_reused};
use outrider_direct::{Device, Enabled, Overlay, Progress, Retrying};
use outrider_hal::{Block, BlockOp, BlockRequest, Completion, IoError};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use std::collections::BTreeMap;
use std::path::Path;
use std::slice::from_ref;

/// The operator's overrides of the safety checks.
pub(crate) struct Overrides<'a> {
    /// The servers that are confirmed to be fenced.
    pub(crate) fenced: &'a [ManualFence],
    /// Accept a newest root that is older than a confirmed commit.
    pub(crate) forget_commits: bool,
}

/// A volume that is proven not to be in use.
pub(crate) struct Unused<'a> {
    path: &'a Path,
    volume: Volume,
    overrides: &'a Overrides<'a>,
    offline: Offline,
    device: DirectDevice,
    slots: [StoppedSlot; SLOTS],
}

impl<'a> Unused<'a> {
    /// Checks the preconditions, and keeps this host's servers and mounts out.
    pub(crate) fn prove(
        path: &'a Path,
        volume: Volume,
        overrides: &'a Overrides<'a>,
    ) -> Result<Unused<'a>, Unproven> {
        let offline = Offline::take(path, &volume.super_block)?;
        let device = DirectDevice::open(path, &volume.super_block, Access::ReadWrite)?;
        let slots = offline.check_servers(&volume.device, &volume.super_block, overrides.fenced);
        volume.device.check_up()?;
        volume.device.check_all_read(Some(&volume.super_block)).map_err(
            |Failure { what, .. }| {
                Failure::new(format!("{what}. Run outrider repair before this command"))
            },
        )?;
        let slots = slots?;
        let clients = check_clients(path, &volume, overrides);
        volume.device.check_up()?;
        clients?;
        Ok(Unused { path, volume, overrides, offline, device, slots })
    }

    /// Fails if users could read a snapshot. That of a closed volume may have the data of others,
    /// which no restore removes.
    pub(crate) fn check_snapshots_private(&self) -> Result<(), Failure> {
        if !self.volume.super_block.has_snapshots() {
            return Ok(());
        }
        let all = self.volume.snapshots(&self.volume.newest_root()?)?;
        match all.iter().find(|it| it.state == SnapshotState::Ready && !it.spec.is_private) {
            None => Ok(()),
            Some(public) => Err(Failure::new(format!(
                "the snapshot {:?} may show users the data of others; start a server, and remove \
                 all that are not private with outrider snapshot delete",
                public.spec.name
            ))),
        }
    }

    /// The current configuration generation.
    pub(crate) fn generation(&self) -> u64 {
        self.volume.super_block.generation()
    }

    /// Whether later commits may have reused blocks of the newest readable root. Their number is
    /// unknown if a record is lost, or if the leader of a later term has crashed.
    pub(crate) fn root_may_be_reused(&self) -> Result<bool, Failure> {
        let root = self.volume.newest_root()?.rank();
        Ok(self.slots.iter().any(|slot| {
            slot.is_corrupt
                || slot.new.is_some_and(|crashed| crashed.held > root.0)
                || slot.last.is_some_and(|record| may_be_reused(root, record.confirmed))
        }))
    }

    /// Enables redundancy, and gives the existing metadata its mirrors and parity.
    pub(crate) fn enable_redundancy(
        &mut self,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Enabled, Failure> {
        let (mut store, inputs) = (scratch_file()?, repair::options()?);
        let mut scratch = Overlay::new(&mut store);
        let enabled =
            outrider_direct::enable_redundancy(&mut self.device, &mut scratch, &inputs, progress);
        self.device.interruption(self.path).map_or(Ok(()), Err)?;
        let enabled = enabled.map_err(|error| explain(self.path, &error))?;
        repair::warn_of_avoided(self.path, &enabled.avoided);
        let Volume { device, super_block } = &mut self.volume;
        *super_block = device.volume_to_use()?;
        let slots = self.offline.check_servers(device, super_block, self.overrides.fenced);
        device.check_up()?;
        self.slots = slots?;
        Ok(enabled)
    }

    /// Applies `changes`, and returns the new configuration generation. `addresses` has the host
    /// names of new voters.
    pub(crate) fn change(
        mut self,
        changes: &Changes,
        addresses: Option<&[Option<Address>; SLOTS]>,
    ) -> Result<u64, Failure> {
        let records = self.slots.map(|slot| slot.new);
        let forgotten =
            self.slots.map(|slot| slot.new.or(slot.last).filter(|_| self.overrides.forget_commits));
        let found = &self.volume.super_block;
        let current = || folded_voters(found, &self.slots.map(|slot| slot.last));
        let changes = Changes { voters: changes.voters.or_else(current), ..*changes };
        let generation = apply(self.path, &mut self.device, found, &changes, records, forgotten);
        let generation = self.device.interruption(self.path).map_or(generation, Err)?;
        addresses.map_or(Ok(()), |addresses| record_names(self.path, addresses))?;
        Ok(generation)
    }
}

fn check_clients(path: &Path, volume: &Volume, overrides: &Overrides<'_>) -> Result<(), Unproven> {
    let name = path.display();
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
        return Err(Unproven::Unfenced(format!(
            "client {client} of {name} is recorded as {state} ({} in total); {remedy}",
            recorded.len()
        )));
    }
    Ok(())
}

/// Writes the quorum blocks and the new configuration, and returns its generation.
fn apply(
    path: &Path,
    device: &mut DirectDevice,
    found: &Super,
    changes: &Changes,
    records: [Option<SlotRecord>; SLOTS],
    forgotten: [Option<SlotRecord>; SLOTS],
) -> Result<u64, Failure> {
    let key = random()?;
    let tune = carved(|arena| Tune::carve(arena, found, changes, key, records))?;
    let mut tune = tune.map_err(|what| {
        Failure::new(format!("invalid volume configuration ({})", corruption_name(what)))
    })?;
    tune.forget(forgotten);
    let (mut device, mut written) = (Retrying::new(device), BTreeMap::new());
    while let Some(BlockRequest { tag, op }) = tune.poll_request() {
        let (mut result, mut doing) = match &op {
            BlockOp::Write(blkno, block) => {
                written.insert(*blkno, Box::new(Block(block.0)));
                (device.write(*blkno, from_ref(block)), format!("write block {blkno} of"))
            }
            BlockOp::Flush => (device.flush(), "flush".to_owned()),
            BlockOp::Read(..) | BlockOp::Discard(..) => unreachable!("tune only writes"),
        };
        if result.is_ok() && matches!(op, BlockOp::Flush) {
            let mut blocks = std::mem::take(&mut written).into_iter();
            let failed =
                blocks.find_map(|(at, block)| device.read_back(at, from_ref(&block)).pop());
            if let Some(blkno) = failed {
                (result, doing) = (Err(IoError::Device), format!("read back block {blkno} of"));
            }
        }
        if result.is_err() {
            return Err(refused_write(
                path,
                format!(
                    "cannot {doing} {}, which is failing; see the system log, then run the command \
                 again. Until then it may have the old or the new configuration",
                    plain(path.display())
                ),
            ));
        }
        tune.on_completed(Completion { tag, op, result });
    }
    Ok(tune.volume().generation())
}
