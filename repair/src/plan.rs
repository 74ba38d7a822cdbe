//! Plans a repair: reads the old state, corrects its items, builds the new state and checks it.
//!
//! # Invariants
//!
//! * The device is only read.
//! * The overlay is left empty unless the checker finds the result clean.

use crate::build::{Build, Goal};
use crate::checker::check;
use crate::context::Context;
use crate::device::{Device, Masked};
use crate::error::Error;
use crate::fixed::{Fixed, find_super};
use crate::items::{self, Input, Plan};
use crate::options::{Meter, Options, Phase};
use crate::overlay::{Origin, Overlay};
use crate::reader::{self, Reader};
use crate::report::{Change, Note, NoteKind, Report};
use crate::run::Run;
use crate::state::{Search, State};
use outrider_core::check::{Finding, Id, Problem};
use outrider_core::format::BlockNo;
use outrider_core::format::extent::Extent;
use std::collections::BTreeSet;

/// The number of times that a plan starts again because another block has become unreadable.
const RESTARTS_MAX: usize = 32;

/// What to plan.
pub(crate) struct Request<'a> {
    pub(crate) options: &'a Options,
    pub(crate) goal: Goal,
    /// The blocks that the device failed to write.
    pub(crate) unwritable: BTreeSet<BlockNo>,
}

/// The result of a plan.
#[derive(Default)]
pub(crate) struct Planned {
    pub(crate) report: Report,
    pub(crate) runs_converted: u64,
}

impl Request<'_> {
    pub(crate) fn plan(
        &self,
        device: &mut dyn Device,
        overlay: &mut Overlay<'_>,
        meter: &mut Meter<'_>,
    ) -> Result<Planned, Error> {
        let mut device = Masked { device, bad: BTreeSet::new() };
        loop {
            overlay.clear();
            let volume = find_super(&mut device)?;
            let mut cx = Context { device: &mut device, meter, volume, notes: Vec::new() };
            match self.attempt(&mut cx, overlay) {
                Ok(planned) => return Ok(planned),
                Err(Error::Unstable(at))
                    if device.bad.len() < RESTARTS_MAX && device.bad.insert(at) => {}
                Err(error) => {
                    overlay.clear();
                    return Err(error);
                }
            }
        }
    }

    fn attempt(
        &self,
        cx: &mut Context<'_, '_>,
        overlay: &mut Overlay<'_>,
    ) -> Result<Planned, Error> {
        if !cx.volume.is_writable() {
            return Err(Error::ReadOnly);
        }
        let fixed = Fixed::read(cx);
        let search = Search::new(cx, &fixed);
        let notes = cx.notes.len();
        for nth in 0..search.manifests.len() {
            cx.notes.truncate(notes);
            let Some(mut state) = search.load(cx, nth)? else { continue };
            let run_blocks = state.runs.iter().map(|run| run.entry.blocks()).sum();
            let may_be_done = self.may_be_done(cx, &state);
            let checked = may_be_done.then(|| check(cx.device, &cx.volume, cx.meter, run_blocks));
            if let Some(Ok(inodes)) = checked {
                let report = Report { inodes, ..Report::default() };
                return Ok(Planned { report, runs_converted: 0 });
            }
            self.unwritable.iter().for_each(|blkno| state.in_use.insert(Extent::new(*blkno, 1)));
            let mut plan = self.correct(cx, &state, run_blocks)?;
            let has_holes = state.runs.iter().any(Run::has_holes);
            let mut changes = plan.files.iter().flat_map(|file| &file.changes);
            let has_loss = changes.any(|it| !it.is_lossless() && *it != Change::Closed);
            if state.is_scanned && has_loss && (!has_holes || state.has_sibling) {
                continue;
            }
            cx.notes.append(&mut plan.notes);
            if let Some(Err(findings)) = &checked
                && cx.notes.is_empty()
                && plan.files.is_empty()
            {
                note_finding(cx, &findings[0]);
            }
            if state.entries > 0 {
                cx.note(
                    NoteKind::Journal,
                    None,
                    format!("journal entries replayed: {}", state.entries),
                );
            }
            let (files, gaps) = (std::mem::take(&mut plan.files), std::mem::take(&mut plan.gaps));
            let (inodes, cluster_key) = (plan.inodes, self.options.cluster_key);
            let build =
                Build { fixed: &fixed, goal: self.goal, cluster_key, unwritable: &self.unwritable };
            let built = build.run(cx, overlay, state, plan)?;
            let checked = check(&mut overlay.over(cx.device), &built.volume, cx.meter, run_blocks);
            checked.map_err(|findings| rejection(findings, overlay))?;
            let rank = fixed.root.map(|root| root.rank()).unwrap_or_default();
            overlay.seal(Origin { fsid: cx.volume.fsid(), rank })?;
            let report = Report { notes: std::mem::take(&mut cx.notes), files, gaps, inodes };
            return Ok(Planned { report, runs_converted: built.runs_converted });
        }
        Err(Error::NoManifest)
    }

    /// Whether there may be nothing to do, so that it is up to the checker.
    fn may_be_done(&self, cx: &Context<'_, '_>, state: &State) -> bool {
        let is_redundant = |run: &Run| run.entry.stripe().is_some();
        let is_reached = match self.goal {
            Goal::Repair => true,
            Goal::Redundancy => cx.volume.is_redundant() && state.runs.iter().all(is_redundant),
        };
        // The checker knows which bad blocks of two rings matter.
        let is_harmless = |note: &Note| note.kind == NoteKind::Root && !note.may_lose_data;
        is_reached && cx.notes.iter().all(is_harmless) && !state.is_scanned
    }

    fn correct(
        &self,
        cx: &mut Context<'_, '_>,
        state: &State,
        run_blocks: u64,
    ) -> Result<Plan, Error> {
        cx.meter.begin(Phase::Items, run_blocks);
        let sources: Vec<_> = state.runs.iter().map(reader::source).collect();
        let input = Input {
            sources: &sources,
            name_key: cx.volume.fields().name_key,
            volume_blocks: cx.volume.blocks(),
            metadata: &state.metadata,
            not_data: state.not_data.as_ref(),
            in_use: &state.in_use,
            has_reused_blocks: state.has_reused_blocks,
            next_ino: state.next.ino,
            next_seq: state.next.seq,
            now: self.options.now,
        };
        items::plan(&mut Reader::new(cx, &state.runs), &input)
    }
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
        Id::Leak | Id::Double | Id::FreeTrees | Id::FreeBlocks => NoteKind::Space,
        Id::Root | Id::Ring | Id::RootCopy | Id::Next => NoteKind::Root,
        Id::Levels | Id::LevelOrder | Id::Manifest => NoteKind::Manifest,
        _ if finding.key.is_some() => NoteKind::Run,
        _ => NoteKind::Tree,
    };
    cx.note(kind, Some(finding.blkno), format!("check finds {}; corrected", finding.id.name()));
}
