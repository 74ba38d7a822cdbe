//! The check of a suspect block: whether it is in use, whether it is bad, and whether its contents
//! are recoverable. A tree node or a root is healed in the same request.
//!
//! ```text
//!   block of a run:  Locating --> Probing --> Recovering --> Done
//!                        ^                        | the run has left its place
//!                        +------------------------+
//!   node or root:    Probing --> Healing --> Done
//! ```
//!
//! # Invariants
//!
//! * A block is bad only if the trees refer to it after it was probed. Run IDs and node versions
//!   are not reused, so it was then in use during the probe, and no stale root explains the result.
//! * The kind of a run's block follows from its position, not from the report.
//! * A run moves only to a deeper level, whose keys are greater, so the search cannot miss it.

use super::probe::{Probe, Probed, READS};
use crate::error::{Error, Stop};
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::block::Magic;
use crate::format::key::Key;
use crate::format::records::ManifestKey;
use crate::format::run_faults::nth_block;
use crate::lsm::manifest::{self, Manifest, Rank, Run};
use crate::mutant;
use crate::server::compaction::rewrite::RunRef;
use crate::server::request::{Context, Progress};
use crate::store::heal::{HealJob, Healing};

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// The block is valid.
    Valid,
    /// The volume does not use the block.
    Unused,
    /// The block is bad and in use.
    Bad,
    /// The block was bad, and is out of use once the open commit is durable.
    Rewritten,
    /// Other blocks that the check needs cannot be read.
    Unknown,
}

#[derive(Debug, Clone)]
enum Stage {
    Starting,
    /// Searching the manifest from this key on.
    Locating(ManifestKey),
    Probing,
    /// Finding out whether the run's other blocks make up for it, after this many failures.
    Recovering(u8),
    Healing(HealJob),
    Done(Finding),
}

/// The check of one block. See the module.
#[derive(Debug)]
pub(super) struct Check {
    /// The block as reported, and in the end as found.
    pub(super) bad: BadBlock,
    /// The run in the manifest that has the block.
    pub(super) run: Option<RunRef>,
    /// Whether the probe found the block bad.
    pub(super) is_verified: bool,
    /// The fault may lie in contents that contradict other blocks, which a probe cannot see.
    trusts_report: bool,
    stage: Stage,
}

impl Check {
    pub(super) fn new(bad: BadBlock, trusts_report: bool) -> Check {
        Check { bad, run: None, is_verified: false, trusts_report, stage: Stage::Starting }
    }

    /// The result, once the check has ended.
    pub(super) fn finding(&self) -> Option<Finding> {
        match self.stage {
            Stage::Done(finding) => Some(finding),
            _ => None,
        }
    }

    /// Runs the next step. Stops only to wait.
    pub(super) fn step(
        &mut self,
        cx: &mut Context<'_, '_>,
        probe: &mut Probe<'_>,
    ) -> Result<Progress, Stop> {
        let next = match &mut self.stage {
            Stage::Starting => Ok(self.start(probe)),
            &mut Stage::Locating(from) => self.locate(&from, cx, probe),
            Stage::Probing => match probe.result() {
                Some(probed) => Ok(self.on_probed(probed)),
                None => return Ok(Progress::Parked),
            },
            &mut Stage::Recovering(failures) => self.recover(failures, cx),
            Stage::Healing(job) => match cx.store.heal(job, cx.pins) {
                Ok(Healing::Searching) => return Ok(Progress::More),
                Ok(Healing::Rewritten) => Ok(self.found(Finding::Rewritten, true)),
                Ok(Healing::Unreferenced) => Ok(self.unused()),
                Err(Stop::Fail(error)) => Ok(self.on_heal_failed(error)),
                Err(wait) => Err(wait),
            },
            &mut Stage::Done(finding) => Ok(Stage::Done(finding)),
        };
        self.stage = match next {
            Ok(stage) => stage,
            Err(Stop::Fail(error)) => {
                cx.store.cache.record_failure(&error);
                Stage::Done(Finding::Unknown)
            }
            Err(wait) => return Err(wait),
        };
        Ok(match self.finding() {
            None => Progress::More,
            Some(Finding::Rewritten) => Progress::Done,
            Some(_) => Progress::AlreadyDone,
        })
    }

    fn start(&self, probe: &mut Probe<'_>) -> Stage {
        match self.bad.kind {
            Magic::RunItems | Magic::RunIndex | Magic::RunFilter | Magic::RunParity => {
                Stage::Locating(manifest::key(0, &Rank { order: 0, first: Key::MIN.into() }))
            }
            Magic::Btree | Magic::Root => {
                probe.begin(&self.bad, None);
                Stage::Probing
            }
            // These are overwritten in place, and the trees do not refer to them.
            Magic::Super
            | Magic::Quorum
            | Magic::JournalEntry
            | Magic::EvictionEpoch
            | Magic::Admin => Stage::Done(Finding::Unused),
        }
    }

    /// Searches one leaf of the manifest for the block's run.
    fn locate(
        &mut self,
        from: &ManifestKey,
        cx: &mut Context<'_, '_>,
        probe: &mut Probe<'_>,
    ) -> Result<Stage, Stop> {
        let manifest = Manifest::new(cx.store.trees.manifest, cx.volume_blocks);
        let mut next = None;
        for run in manifest.leaf_from(from, &mut cx.store.cache, cx.pins)? {
            let run = run?;
            if [0, run.id().0].contains(&self.bad.seq)
                && let Some(nth) = self.position_in(&run)
                && let Some((at, kind)) = nth_block(&run.entry, nth)
            {
                (self.bad.kind, self.bad.seq) = (kind, at.run.0);
                self.run = Some(RunRef::to(&run));
                probe.begin(&self.bad, Some(at));
                return Ok(Stage::Probing);
            }
            next = manifest::key_after(&run.key());
        }
        Ok(next.map_or_else(
            || {
                // The probe tells a block that a compaction has healed from a transient error.
                self.run = None;
                probe.begin(&self.bad, None);
                Stage::Probing
            },
            Stage::Locating,
        ))
    }

    fn position_in(&self, run: &Run) -> Option<u64> {
        self.bad.blkno.0.checked_sub(run.entry.extent().start().0)
    }

    fn on_probed(&mut self, probed: Probed) -> Stage {
        self.is_verified = matches!(probed, Probed::Bad(_));
        if let Probed::Bad(cause) = probed {
            self.bad.cause = cause;
        }
        match (probed, self.bad.kind) {
            (Probed::Outage, _) => Stage::Done(Finding::Unknown),
            _ if self.bad.run().is_some() && self.run.is_none() => self.unused(),
            (Probed::Valid, _) if !self.trusts_report => Stage::Done(Finding::Valid),
            // A copy of the node would have the same fault.
            (Probed::Valid, Magic::Btree | Magic::Root) => self.found(Finding::Bad, false),
            (Probed::Bad(_), Magic::Btree | Magic::Root) => Stage::Healing(HealJob::new(&self.bad)),
            _ => Stage::Recovering(0),
        }
    }

    /// Checks that the run is still in use, and whether all its items are available.
    fn recover(&mut self, failures: u8, cx: &mut Context<'_, '_>) -> Result<Stage, Stop> {
        let manifest = Manifest::new(cx.store.trees.manifest, cx.volume_blocks);
        let located = self.run.expect("the run was located");
        let Some(run) = located.find(&manifest, &mut cx.store.cache, cx.pins)? else {
            return Ok(Stage::Starting);
        };
        if self.bad.kind != Magic::RunItems || !self.is_verified {
            return Ok(self.found(Finding::Bad, self.bad.kind != Magic::RunItems));
        }
        let (place, nth) = (run.place(), self.position_in(&run).expect("it lies in the run"));
        match cx.store.cache.get_items(&place.items(nth as u16), place.stripe(), cx.pins) {
            Ok(_) => Ok(self.found(Finding::Bad, true)),
            Err(Stop::Fail(_)) if place.stripe().is_some() && failures + 1 < READS => {
                Ok(Stage::Recovering(failures + 1))
            }
            Err(Stop::Fail(_)) => Ok(self.found(Finding::Bad, false)),
            Err(wait) => Err(wait),
        }
    }

    fn on_heal_failed(&mut self, error: Error) -> Stage {
        // The error of a node without a valid copy names the first copy.
        let offset = Cause::of(&error).and_then(|(node, _)| self.bad.blkno.0.checked_sub(node.0));
        match (error, offset) {
            (Error::NoSpace, _) => self.found(Finding::Bad, true),
            (_, Some(0 | 1)) => self.found(Finding::Bad, false),
            _ => Stage::Done(Finding::Unknown),
        }
    }

    fn found(&mut self, finding: Finding, is_recovered: bool) -> Stage {
        self.bad.is_recovered = is_recovered;
        Stage::Done(finding)
    }

    fn unused(&self) -> Stage {
        mutant!(StaleReportListed if self.is_verified => return Stage::Done(Finding::Bad));
        Stage::Done(Finding::Unused)
    }
}
