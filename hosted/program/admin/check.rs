//! Running a check on a volume that may be in use.
//!
//! # Invariants
//!
//! * All findings describe one committed state; otherwise the check fails as too busy.
//! * If there is a leader, that state is pinned while it is read.
//! * A slow check holds its pin for long, and the leader may drop it. So each further attempt is
//!   [`SPEEDUP`] times as fast.
//! * A failed read is repeated before it becomes a finding. If the device is down, there is no
//!   result.
//! * An unreadable block is a finding, or else makes the check incomplete.

use crate::admin::pin::RootPin;
use crate::admin::throttle::Throttled;
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, carved, drive};
use crate::volume::metadata::journals::{self, Journal, Loss};
use crate::volume::metadata::reader::Volume;
use outrider_core::check::{ATTEMPTS, Check, Finding, Id, Problem, Room};
use outrider_core::error::Corruption;
use outrider_core::format::bad_block::{BadBlock, Cause};
use outrider_core::format::block::Magic;
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::Incident;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, parse};
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::node::{More, OnDevice};
use outrider_core::quorum::Slots;
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, IoError};
use outrider_hosted::platform::disk::Access;
use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

/// Exit code if there are no findings.
pub(crate) const CLEAN: u8 = 0;
/// Exit code if errors are left.
pub(crate) const ERRORS: u8 = 4;
/// Exit code of a check that failed or is incomplete.
pub(crate) const OPERATIONAL_ERROR: u8 = 8;

/// Maximum number of findings that are stored. Further findings are only counted.
const FINDINGS_MAX: usize = 10_000;

/// The factor by which each further attempt raises the rate limit.
const SPEEDUP: NonZeroU64 = NonZeroU64::new(4).expect("not zero");

/// What a finding calls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Nothing: the block is not in use, or only snapshots use it and nothing is lost.
    Unneeded,
    /// Nothing is lost, and a leader rewrites the block once it knows of it.
    Rewrite,
    /// The deletion of the snapshots that have lost items. No live file is affected.
    DeleteSnapshot,
    /// `outrider repair`.
    Repair,
}

/// The result of a check.
pub(crate) struct Checked {
    pub(crate) volume: Super,
    /// The bad quorum blocks that their servers have rewritten since.
    rewritten: Vec<BlockNo>,
    pub(crate) check: Check<'static>,
    pub(crate) findings: Vec<Finding>,
    /// The leader kept the checked state pinned until the end.
    pub(crate) pinned: bool,
    /// The number of journal entries that the checked root lacks; `None` if they are unreadable.
    pub(crate) unreplayed: Option<u64>,
    /// The blocks that cost journal entries. Each is also a finding.
    pub(crate) journal_losses: Vec<Loss>,
    /// The blocks that are unreadable.
    pub(crate) unreadable: Vec<BlockNo>,
}

impl Checked {
    /// Whether everything was checked.
    pub(crate) fn is_complete(&self) -> bool {
        let reported: BTreeSet<_> = self.findings.iter().map(|finding| finding.blkno).collect();
        self.check.limit().is_none() && self.unreadable.iter().all(|at| reported.contains(at))
    }

    /// The name of the snapshot that a finding of this check concerns.
    pub(crate) fn snapshot_name(&self, finding: &Finding) -> Option<&str> {
        let snapshot = self.check.snapshots().iter().find(|it| Some(it.era) == finding.snapshot)?;
        Some(snapshot.spec.name.as_str())
    }

    /// The incident for the snapshots that have lost items, if there are any.
    pub(crate) fn corrupt_snapshots(&self, time_ms: u64) -> Option<Incident> {
        let corrupt = self.findings.iter().filter(|finding| finding.id == Id::SnapshotCorrupt);
        let eras = BTreeSet::from_iter(corrupt.filter_map(|finding| finding.snapshot));
        let all = self.check.snapshots().iter();
        let marked = all.map(|snapshot| (snapshot, eras.contains(&snapshot.era)));
        Incident::of_corrupt_snapshots(marked, time_ms)
    }

    /// What a finding of this check calls for.
    pub(crate) fn remedy(&self, finding: &Finding) -> Remedy {
        let is_redundant = self.volume.is_redundant();
        let slot = u8::try_from(finding.blkno.0.wrapping_sub(QUORUM_BLKNO.0)).ok();
        let voters = Slots::of(&self.volume);
        let is_mismatch = finding.wrong == Problem::Corrupt(Corruption::Mismatch);
        let is_recovered = finding.bad_block().is_some_and(|bad| bad.is_recovered);
        match finding.id {
            // A leader rewrites nothing of a snapshot.
            _ if finding.is_confined_to_snapshots() && is_recovered => Remedy::Unneeded,
            _ if finding.is_confined_to_snapshots() => Remedy::DeleteSnapshot,
            // No server starts without the primary, but a running one rewrites it.
            Id::Super if is_redundant && self.pinned => Remedy::Rewrite,
            // A valid spare that differs may be newer, and is left alone.
            Id::Spare if is_redundant && !is_mismatch => Remedy::Rewrite,
            Id::Quorum if self.rewritten.contains(&finding.blkno) => Remedy::Rewrite,
            Id::Quorum if slot.and_then(Slot::new).is_some_and(|slot| !voters.contains(slot)) => {
                Remedy::Unneeded
            }
            // If the block held a confirmed commit, there is also an `Id::Root`.
            Id::Ring => Remedy::Unneeded,
            _ if is_recovered => Remedy::Rewrite,
            _ => Remedy::Repair,
        }
    }

    /// Gives running servers two leases to rewrite their bad quorum blocks, which then need no
    /// repair. Returns at once if there are none.
    pub(crate) fn await_quorum_blocks(&mut self, reader: &DeviceReader) {
        let is_awaited = |at: &&Finding| at.id == Id::Quorum && self.remedy(at) == Remedy::Repair;
        let awaited: Vec<_> = self.findings.iter().filter(is_awaited).map(|at| at.blkno).collect();
        if awaited.is_empty() {
            return;
        }
        let lease_ms = self.volume.fields().limits.lease_ms.get();
        std::thread::sleep(Duration::from_millis(lease_ms.into()) * 2);
        let volume = self.volume.volume();
        for slot in Slot::ALL {
            let blkno = slot.blkno(QUORUM_BLKNO);
            let is_valid = |block: Box<Block>| parse(&block, &volume, QUORUM_BLKNO, slot).is_ok();
            if awaited.contains(&blkno) && reader.read(blkno).is_ok_and(is_valid) {
                self.rewritten.push(blkno);
            }
        }
    }

    /// The number of findings that call for `remedy`. Those that were not stored need a repair.
    pub(crate) fn count(&self, remedy: Remedy) -> u64 {
        let stored = self.findings.iter().filter(|finding| self.remedy(finding) == remedy).count();
        let others = self.check.counts().findings.saturating_sub(self.findings.len() as u64);
        stored as u64 + if remedy == Remedy::Repair { others } else { 0 }
    }

    /// The number of findings that need the operator.
    pub(crate) fn errors(&self) -> u64 {
        self.count(Remedy::Repair) + self.count(Remedy::DeleteSnapshot)
    }

    /// The bad blocks to report to the leader, each once. The recoverable ones come first, so that
    /// a full list does not keep them from being healed.
    pub(crate) fn bad_blocks(&self) -> Vec<BadBlock> {
        let super_block = |finding: &Finding| {
            let cause = match finding.wrong {
                _ if !matches!(finding.id, Id::Super | Id::Spare) => return None,
                Problem::Corrupt(what) => Cause::Corrupt(what),
                Problem::Io(_) | Problem::Count { .. } => Cause::Unreadable,
            };
            let (seq, is_recovered) = (self.volume.generation(), self.volume.is_redundant());
            Some(BadBlock { blkno: finding.blkno, kind: Magic::Super, seq, cause, is_recovered })
        };
        let bad = |finding: &Finding| finding.bad_block().or_else(|| super_block(finding));
        let live = self.findings.iter().filter(|finding| finding.snapshot.is_none());
        let mut blocks: Vec<_> = live.filter_map(bad).collect();
        blocks.sort_by_key(|bad| (!bad.is_recovered, bad.blkno));
        blocks.dedup_by_key(|bad| bad.blkno);
        blocks
    }
}

/// Checks the volume on `device`, reading at most `rate` bytes per second. Calls `progress` after
/// every step.
pub(crate) fn check_volume(
    device: &Path,
    rate: Option<NonZeroU64>,
    with_snapshot_data: bool,
    progress: impl FnMut(&Check<'_>),
) -> Result<Checked, Failure> {
    check_with_room(device, rate, with_snapshot_data, None, progress)
}

/// Checks with this room, or the typical one. Begins again with more if a table overflows.
fn check_with_room(
    device: &Path,
    rate: Option<NonZeroU64>,
    with_snapshot_data: bool,
    room: Option<Room>,
    mut progress: impl FnMut(&Check<'_>),
) -> Result<Checked, Failure> {
    let reader = DeviceReader::open_with_retries(device)?;
    let volume = reader.volume()?;
    let room = room.unwrap_or(Room::typical(volume.blocks()));
    let mut check = carved(|arena| Check::carve_with(arena, &volume, room))?;
    if with_snapshot_data {
        check.include_snapshot_data();
    }
    let (mut findings, mut attempt) = (Vec::new(), check.attempt());
    // Each attempt takes its pin before it reads the root ring.
    let (mut pin, mut chosen) = (RootPin::begin(&reader, &volume), false);
    let (mut throttled, mut taken) =
        (Throttled::new(Rereading { check, reader: &reader }, rate), true);
    while taken && !throttled.node.check.is_done() {
        taken = false;
        drive(
            &mut throttled,
            device,
            Access::ReadOnly,
            |Throttled { node: Rereading { check, .. }, rate, .. }| {
                progress(check);
                if attempt != check.attempt() {
                    attempt = check.attempt();
                    findings.clear();
                    *rate = rate.map(|rate| rate.saturating_mul(SPEEDUP));
                    // Release the old pin before requesting a new one.
                    drop(pin.take());
                    (pin, chosen) = (RootPin::begin(&reader, &volume), false);
                }
                if let Some(root) = check.root().copied().filter(|_| !chosen) {
                    chosen = true;
                    match pin.as_mut().is_some_and(|pin| pin.choose(&root)) {
                        true => check.pin(),
                        false => pin = None,
                    }
                }
                while let Some(finding) = check.poll_finding() {
                    taken = true;
                    if findings.len() < FINDINGS_MAX {
                        findings.push(finding);
                    }
                }
                if check.needs_pin_confirmation() {
                    taken = true;
                    check.pin_held(pin.as_mut().is_some_and(RootPin::holds));
                }
            },
        )?;
        reader.check_up()?;
    }
    let (mut check, name) = (throttled.node.check, reader.name());
    let blocks_now = || DeviceReader::open_with_retries(device)?.volume().map(|it| it.blocks());
    if check.is_outgrown() && blocks_now()? > volume.blocks() {
        drop(pin);
        return check_volume(device, rate, with_snapshot_data, progress);
    }
    if let Some(more) = check.limit().and_then(|limit| room.enlarged(limit)) {
        drop(pin);
        return check_with_room(device, rate, with_snapshot_data, Some(more), progress);
    }
    if check.is_busy() {
        return Err(Failure::new(format!(
            "{name} is too busy: it changed during each of {ATTEMPTS} attempts; retry under a \
             lower write load"
        )));
    }
    if !check.is_done() {
        return Err(Failure::new(format!("the check of {name} did not complete")));
    }
    let volume = Volume { device: reader, super_block: volume };
    let journals = check.root().and_then(|root| read_journals(&volume, root, pin.is_some()));
    let journal_losses: Vec<_> = journals.iter().flatten().flat_map(Journal::losses).collect();
    for loss in &journal_losses {
        findings.push(journal_finding(&loss.bad));
        check.count_finding();
    }
    let unreadable = unreadable_blocks(&volume.device, &findings)?;
    // The checker passes over an unused ring block whose copy is good.
    for blkno in volume.super_block.root_blknos().filter(|blkno| unreadable.contains(blkno)) {
        if findings.iter().all(|finding| finding.blkno != blkno) {
            let wrong = Problem::Io(IoError::Device);
            findings.push(Finding::new(Id::Ring, Extent::new(blkno, 1), wrong));
            check.count_finding();
        }
    }
    let unreplayed =
        journals.map(|all| all.iter().map(Journal::entries).fold(0, u64::saturating_add));
    let pinned = pin.as_mut().is_some_and(RootPin::holds);
    Ok(Checked {
        volume: volume.super_block,
        rewritten: Vec::new(),
        check,
        findings,
        pinned,
        unreplayed,
        journal_losses,
        unreadable,
    })
}

/// A check whose failed reads are repeated.
struct Rereading<'a> {
    check: Check<'static>,
    reader: &'a DeviceReader,
}

impl OnDevice<'static> for Rereading<'_> {
    fn step(&mut self) -> More {
        self.check.step()
    }

    fn poll_request(&mut self) -> Option<BlockRequest<'static>> {
        self.reader.check_up().ok().and_then(|()| self.check.poll_request())
    }

    fn on_completed(&mut self, mut done: Completion<'static>) {
        if let (BlockOp::Read(blkno, block), Err(IoError::Device)) = (&mut done.op, done.result)
            && self.reader.reread(*blkno, block)
        {
            done.result = Ok(());
        }
        self.check.on_completed(done);
    }
}

/// The unreadable blocks, except those that have no finding and can be read by now.
fn unreadable_blocks(reader: &DeviceReader, findings: &[Finding]) -> Result<Vec<BlockNo>, Failure> {
    let reported: BTreeSet<_> = findings.iter().map(|finding| finding.blkno).collect();
    let mut blknos = reader.unreadable();
    blknos.retain(|blkno| reported.contains(blkno) || reader.read(*blkno).is_err());
    reader.unless_failing(Ok(blknos))
}

/// Reads the journals. Their runs are verified if no leader is serving; a leader does that itself
/// when it replays them.
fn read_journals(volume: &Volume, root: &Root, has_leader: bool) -> Option<Vec<Journal>> {
    let is_newest = || volume.newest_root().is_ok_and(|newest| newest.rank() == root.rank());
    let verified = (!has_leader).then(|| journals::read_verified(volume, root).ok()).flatten();
    verified.filter(|_| is_newest()).or_else(|| journals::read(volume, root).ok())
}

/// The finding for a lost block of a journal's run. It names no run, since the manifest has none.
fn journal_finding(bad: &BadBlock) -> Finding {
    let wrong = match bad.cause {
        Cause::Corrupt(what) => Problem::Corrupt(what),
        Cause::Unreadable => Problem::Io(IoError::Device),
    };
    Finding::new(Id::RunItems, Extent::new(bad.blkno, 1), wrong)
}

#[cfg(test)]
mod tests {
    use super::{Room, check_with_room};
    use crate::volume::offline::mkfs::{Config, create};
    use outrider_core::format::super_block::ClusterLimits;
    use outrider_hal::Endpoint;
    use std::net::{Ipv4Addr, SocketAddr};

    #[test]
    fn check_begins_again_when_a_table_overflows() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut voters = [None; 7];
        voters[0] = Some(Endpoint::from(SocketAddr::from((Ipv4Addr::LOCALHOST, 1))));
        let (limits, label, size) = (ClusterLimits::standard(), [0; 64], Some(64 << 20));
        let config = Config { voters, limits, label, uuid: None, size, force: 0, features: 0 };
        create(file.path(), &config).unwrap();

        let none = Room { runs: 0, directories: 0 };
        let check = check_with_room(file.path(), None, false, Some(none), |_| {}).unwrap().check;
        assert_eq!((check.limit(), check.counts().inodes), (None, 1));
        assert!(check.are_items_compared());
    }
}
