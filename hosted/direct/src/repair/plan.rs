//! Plans a repair: reads the old state, corrects its items, builds the new state and checks it.
//!
//! # Invariants
//!
//! * The device is only read.
//! * A plan is returned only if the device has worked throughout, and the blocks that it lacks are
//!   still unreadable after it.
//! * The overlay is left empty unless the checker finds the result clean.

use super::build::{Build, Goal};
use super::checker::check;
use super::context::{Context, Disk};
use super::error::Error;
use super::fixed::{Fixed, find_super};
use super::items::{self, Input, Plan, Source};
use super::options::{Meter, Options, Phase};
use super::overlay::{Origin, Overlay};
use super::protection;
use super::reader::{self, Reader};
use super::report::{Change, Note, NoteKind, Outcome, Report};
use super::run::Run;
use super::space::reserve_blocks;
use super::state::{ReplicaState, Search, State};
use outrider_core::check::{Finding, Id, Problem};
use outrider_core::format::extent::Extent;
use outrider_core::format::features::INCOMPAT_QUOTAS;
use outrider_core::format::super_block::SuperError;
use outrider_core::format::{Block, BlockNo};
use outrider_core::store::reserves::Floors;
use std::collections::BTreeSet;

/// The number of times that a plan starts again because the set of unreadable blocks has changed.
const RESTARTS_MAX: usize = 32;

/// A loss is excessive if it exceeds this many files for each lost item, and one in this many of
/// all files.
const EXCESS: u64 = 10;

/// What to plan.
pub(crate) struct Request<'a> {
    pub(crate) options: &'a Options,
    pub(crate) goal: Goal,
    /// The blocks that the device failed to write, or to read back.
    pub(crate) unwritable: BTreeSet<BlockNo>,
    /// What a promotion starts from, in place of the device's super block and root.
    pub(crate) replica: Option<&'a ReplicaState>,
}

/// The result of a plan.
#[derive(Default)]
pub(crate) struct Planned {
    pub(crate) report: Report,
    pub(crate) runs_converted: u64,
    /// Once it is applied, a fixed block that could not be read back.
    pub(crate) still_bad: Option<BlockNo>,
    /// If the overlay is empty, the health blocks that record what the plan has found.
    pub(crate) health: Vec<(BlockNo, Block)>,
}

impl Request<'_> {
    pub(crate) fn new(options: &Options, goal: Goal) -> Request<'_> {
        Request { options, goal, unwritable: BTreeSet::new(), replica: None }
    }

    pub(crate) fn plan<'m>(
        &self,
        device: &mut Disk<'m>,
        overlay: &mut Overlay<'_>,
        meter: &mut Meter<'m>,
    ) -> Result<Planned, Error> {
        let mut restarts = 0;
        loop {
            overlay.clear();
            let known = device.unreadable().len();
            let volume = self.replica.map_or_else(|| find_super(device), |it| Ok(it.volume));
            let result = volume.and_then(|volume| {
                self.attempt(&mut Context { device, meter, volume, notes: Vec::new() }, overlay)
            });
            let is_outdated = match result {
                Err(Error::Unstable(blkno)) => {
                    device.distrust(blkno);
                    device.unreadable().len() > known
                }
                _ if restarts == RESTARTS_MAX => false,
                Ok(ref planned) => device.recover(planned.report.has_loss()),
                Err(_) => device.recover(true),
            };
            match result {
                _ if device.is_down() => {
                    overlay.clear();
                    return Err(Error::Outage);
                }
                _ if is_outdated && restarts < RESTARTS_MAX => restarts += 1,
                Ok(mut planned) => {
                    planned.report.unreadable = device.unreadable().iter().copied().collect();
                    planned.report.io_errors = device.errors();
                    return Ok(planned);
                }
                Err(error) => {
                    overlay.clear();
                    return Err(self.blame(device, error));
                }
            }
        }
    }

    /// Replaces an error that calls the volume lost, if unreadable blocks may be its cause.
    fn blame(&self, device: &Disk<'_>, error: Error) -> Error {
        let is_lost = matches!(
            error,
            Error::Super(SuperError::NoVolume | SuperError::Corrupt(_))
                | Error::NoManifest
                | Error::DeadRuns { .. }
                | Error::TooCorrupt { .. }
        );
        unreadable(device).filter(|_| is_lost && !self.options.accepts_unreadable).unwrap_or(error)
    }

    fn attempt(
        &self,
        cx: &mut Context<'_, '_>,
        overlay: &mut Overlay<'_>,
    ) -> Result<Planned, Error> {
        if !cx.volume.is_writable() {
            return Err(Error::ReadOnly);
        }
        if let Some(replica) = self.replica {
            let mut state = replica.load(cx)?;
            if self.options.drops_corrupt_snapshots {
                state.snapshots.drop_corrupt(cx);
            }
            let round = replica.counters.round.get();
            let fixed = Fixed::of_replica(&cx.volume, round, &replica.admin, &replica.health);
            return self.rebuild(cx, overlay, &fixed, state, None)?.ok_or(Error::NoManifest);
        }
        let fixed = Fixed::read(cx);
        let search = Search::new(cx, &fixed);
        let notes = cx.notes.len();
        for nth in 0..search.manifests.len() {
            cx.notes.truncate(notes);
            let Some(mut state) = search.load(cx, nth)? else { continue };
            let run_blocks = state.run_blocks();
            if self.options.drops_corrupt_snapshots {
                state.snapshots.drop_corrupt(cx);
            }
            let has_corrupt = state.snapshots.has_corrupt();
            let may_be_done = self.may_be_done(cx, &state);
            let is_protected = match fixed.root.as_ref().filter(|_| may_be_done) {
                Some(root) => protection::is_proven(cx, root.fields(), &state)?,
                None => false,
            };
            let checked = may_be_done.then(|| {
                check(cx.device, &cx.volume, cx.meter, run_blocks, has_corrupt, is_protected)
            });
            if let Some(Ok(inodes)) = checked {
                cx.notes.clear();
                state.snapshots.note_corrupt(cx);
                let notes = std::mem::take(&mut cx.notes);
                let report =
                    Report { notes, inodes, is_closed: cx.volume.is_closed(), ..Report::default() };
                let corrupt = state.snapshots.incident(self.options.now);
                let health = corrupt.map(|corrupt| fixed.health_with(&cx.volume, &corrupt));
                let health = health.unwrap_or_default();
                return Ok(Planned { report, health, ..Planned::default() });
            }
            if self.goal == Goal::Redundancy && !state.snapshots.ready.is_empty() {
                return Err(Error::HasSnapshots);
            }
            let findings = checked.and_then(Result::err).unwrap_or_default();
            if let Some(planned) = self.rebuild(cx, overlay, &fixed, state, findings.first())? {
                return Ok(planned);
            }
        }
        Err(Error::NoManifest)
    }

    /// Corrects a state, builds the new one and checks it. Returns `None` if the manifest turns out
    /// to be a subtree. `finding` is what the checker has found in the old state.
    fn rebuild(
        &self,
        cx: &mut Context<'_, '_>,
        overlay: &mut Overlay<'_>,
        fixed: &Fixed,
        mut state: State,
        finding: Option<&Finding>,
    ) -> Result<Option<Planned>, Error> {
        let (run_blocks, has_corrupt) = (state.run_blocks(), state.snapshots.has_corrupt());
        self.unwritable.iter().for_each(|blkno| state.in_use.insert(Extent::new(*blkno, 1)));
        let Some(mut plan) = self.correct(cx, &mut state, run_blocks)? else { return Ok(None) };
        cx.notes.append(&mut plan.notes);
        if let Some(finding) = finding
            && cx.notes.is_empty()
            && plan.files.is_empty()
        {
            note_finding(cx, finding);
        }
        if state.entries > 0 {
            cx.note(
                NoteKind::Journal,
                None,
                format!("journal entries replayed: {}", state.entries),
            );
        }
        let (files, gaps) = (std::mem::take(&mut plan.files), std::mem::take(&mut plan.gaps));
        let inodes = plan.inodes;
        let Options { cluster_key, now, .. } = *self.options;
        let build =
            Build { fixed, goal: self.goal, cluster_key, now, unwritable: &self.unwritable };
        let built = build.run(cx, overlay, state, plan)?;
        // The new holds are checked by other code than that which has derived them.
        let checked = check(
            &mut overlay.over(cx.device),
            &built.volume,
            cx.meter,
            run_blocks,
            has_corrupt,
            false,
        );
        checked.map_err(|findings| rejection(findings, overlay))?;
        let rank = fixed.root.map(|root| root.rank()).unwrap_or_default();
        overlay.seal(Origin { fsid: cx.volume.fsid(), rank })?;
        let report = Report {
            live: self.replica.and_then(|replica| replica.live.get()),
            notes: std::mem::take(&mut cx.notes),
            files,
            gaps,
            inodes,
            is_closed: built.volume.is_closed(),
            missing_blocks: built.missing_blocks,
            drops_snapshots: built.drops_snapshots,
            ..Report::default()
        };
        Ok(Some(Planned { report, runs_converted: built.runs_converted, ..Planned::default() }))
    }

    /// Whether there may be nothing to do, so that it is up to the checker.
    fn may_be_done(&self, cx: &Context<'_, '_>, state: &State) -> bool {
        let is_redundant = |run: &Run| run.entry.stripe().is_some();
        let is_reached = match self.goal {
            Goal::Repair => true,
            Goal::Redundancy => cx.volume.is_redundant() && state.runs.iter().all(is_redundant),
        };
        // The checker knows which corrupt blocks of two rings matter. A write may heal an
        // unreadable one.
        let is_unreadable = |blkno| cx.device.unreadable().contains(&blkno);
        let is_harmless = |note: &Note| {
            note.kind == NoteKind::Root
                && !note.may_lose_data
                && !note.blkno.is_some_and(is_unreadable)
        };
        is_reached && cx.notes.iter().all(is_harmless) && !state.is_scanned
    }

    /// Decides on the corrections. Returns `None` if the manifest turns out to be a subtree.
    fn correct(
        &self,
        cx: &mut Context<'_, '_>,
        state: &mut State,
        run_blocks: u64,
    ) -> Result<Option<Plan>, Error> {
        state.snapshots.map_data(cx, &state.runs, &state.metadata, state.not_data.as_ref())?;
        state.snapshots.data.iter().for_each(|data| state.in_use.union_with(&data.all));
        let mut sources: Vec<_> = state.runs.iter().map(reader::source).collect();
        let plan = self.decide(cx, state, &sources, run_blocks);
        let mut changes = plan.iter().flat_map(|plan| &plan.files).flat_map(|file| &file.changes);
        let may_be_subtree =
            state.is_scanned && changes.any(|it| !it.is_lossless() && *it != Change::Closed);
        if may_be_subtree && (state.has_sibling || !state.runs.iter().any(Run::has_holes)) {
            return Ok(None);
        }
        let lost: u64 = state.runs.iter().map(|run| run.unfiltered_items).sum();
        let (kind, doubt) = if lost > 0 && is_excessive(&plan, lost) {
            // A hole of one key hides an item that is readable, but must not be used.
            let pairs = sources.iter_mut().zip(&state.runs);
            for (source, _) in pairs.filter(|(_, run)| run.unfiltered_items > 0) {
                source.holes.retain(|hole| hole.first() == hole.last());
            }
            (NoteKind::Run, format!("{lost} items are lost with their filter; older ones are kept"))
        } else if may_be_subtree && state.is_low {
            (NoteKind::Manifest, "the scan may have found only a part of the manifest".to_owned())
        } else {
            return plan.map(Some);
        };
        state.has_reused_blocks = true;
        cx.note_doubt(kind, &doubt);
        self.decide(cx, state, &sources, run_blocks).map(Some)
    }

    fn decide(
        &self,
        cx: &mut Context<'_, '_>,
        state: &State,
        sources: &[Source],
        run_blocks: u64,
    ) -> Result<Plan, Error> {
        cx.meter.begin(Phase::Items, run_blocks);
        let input = Input {
            sources,
            name_key: cx.volume.fields().name_key,
            volume_blocks: cx.volume.blocks(),
            metadata: &state.metadata,
            not_data: state.not_data.as_ref(),
            further_references: state.further_references.as_ref(),
            snapshots: state.snapshots.data.as_ref(),
            in_use: &state.in_use,
            blocks_kept_free: Floors::of(&cx.volume).data() + reserve_blocks(&cx.volume.volume()),
            has_quotas: cx.volume.has_feature(INCOMPAT_QUOTAS),
            has_marks: cx.volume.has_marks(),
            has_reused_blocks: state.has_reused_blocks,
            next_ino: state.next.ino,
            next_seq: state.next.seq,
            now: self.options.now,
        };
        items::plan(&mut Reader::new(cx, &state.runs), &input)
    }
}

/// Whether `lost` items cost far more files than they can concern, because nothing tells which ones
/// those are. A closed volume with the older versions in place is then the smaller loss.
fn is_excessive(plan: &Result<Plan, Error>, lost: u64) -> bool {
    match plan {
        Ok(plan) => {
            let files = plan.files.iter().filter(|file| file.outcome != Outcome::Corrected);
            files.count() as u64 > (plan.inodes / EXCESS).max(lost * EXCESS)
        }
        Err(error) => matches!(error, Error::TooCorrupt { .. }),
    }
}

/// The error that names the unreadable blocks, if there are any.
pub(crate) fn unreadable(device: &Disk<'_>) -> Option<Error> {
    let all = device.unreadable();
    all.first().map(|first| Error::Unreadable { first: *first, blocks: all.len() })
}

/// The error for a new state that the checker rejects.
fn rejection(findings: Vec<Finding>, overlay: &Overlay<'_>) -> Error {
    let is_of_device = |blkno| overlay.blocks().all(|overlaid| overlaid != blkno);
    let is_unstable = |finding: &&Finding| match finding.wrong {
        Problem::Io(_) => is_of_device(finding.blkno),
        Problem::Corrupt(what) => what.is_stale() && is_of_device(finding.blkno),
        Problem::Count { .. } => false,
    };
    match findings.iter().find(is_unstable) {
        Some(finding) => Error::Unstable(finding.blkno),
        None => Error::NotClean(findings),
    }
}

/// Notes a defect that only the checker has seen.
fn note_finding(cx: &mut Context<'_, '_>, finding: &Finding) {
    let kind = match finding.id {
        Id::Leak
        | Id::Double
        | Id::FreeTrees
        | Id::FreeBlocks
        | Id::SharedCount
        | Id::SharedFlag => NoteKind::Space,
        Id::Root | Id::Ring | Id::RootCopy | Id::Next => NoteKind::Root,
        Id::Levels | Id::LevelOrder | Id::Manifest => NoteKind::Manifest,
        _ if finding.snapshot.is_some() => NoteKind::Snapshot,
        _ if finding.key.is_some() => NoteKind::Run,
        _ => NoteKind::Tree,
    };
    cx.note(kind, Some(finding.blkno), format!("check finds {}; corrected", finding.id.name()));
}
