//! The job that makes all changes of snapshots to the trees, as a request in the table.
//!
//! It picks its most urgent task before each step, so a long sweep delays no creation. A step that
//! changes a record ends the request, and the next begins when that commit is confirmed.

use super::creation::{Creation, Stage};
use super::manifests::{ManifestCopy, remove_entry};
use super::notices::{PUBLISH_TIMEOUT, Version};
use super::{Borrowed, Snapshots, requests};
use crate::btree::Tree;
use crate::error::{Corruption, Error, Stop};
use crate::format::btree::TreeRoot;
use crate::format::extent::Extent;
use crate::format::snapshots::SnapshotState::{Closing, Creating, Deleting, Ready};
use crate::format::snapshots::{Era, Snapshot};
use crate::format::wire::ErrorCode;
use crate::format::{ClientId, Seq};
use crate::mutant;
use crate::node::Next;
use crate::server::request::freed::has_budget;
use crate::server::request::table::Work;
use crate::server::request::{Context, Halt, Progress};
use crate::store::edits::TreeKey;
use crate::store::trees::{SNAPSHOT_MANIFEST, Trees};
use core::time::Duration;
use outrider_hal::Instant;
use zerocopy::IntoBytes;

/// The delay after the failure of a task that no request waits for.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The failures in a row after which the rest of a manifest is left to a repair.
const CLEAR_TRIES: u8 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Task {
    /// Reads the next record into the table.
    Load,
    Record(Seq),
    Copy,
    Finish,
    Close(Era),
    /// Stores the end of a hold.
    Hold(Era, u32),
    /// Makes a snapshot stop holding blocks.
    Release(Era),
    /// Moves its manifest to the tree `working`.
    Detach(Era),
    /// Empties that tree.
    Clear,
    Sweep,
    Remove(Era),
}

/// The state of the job.
#[derive(Debug, Default)]
pub(super) struct Job {
    /// The steps of its request, while it has one.
    steps: Option<u32>,
    /// The task of the last step.
    task: Option<Task>,
    /// The record that waits for the confirmation of its commit. `None` in it is a removal.
    stored: Option<(Era, Option<Snapshot>)>,
    retry_at: Option<Instant>,
    clear_failures: u8,
    /// The sweep must wait for the freed lists to drain.
    is_drain_behind: bool,
}

impl Snapshots<'_> {
    pub(super) fn step_job(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        self.job.retry_at.take_if(|at| *at <= now);
        self.job.is_drain_behind = cx.requests.drain.is_behind(&cx.store.trees.freed);
        // If the table is full, a later step retries.
        if self.job.steps.is_none()
            && self.next_task(&cx.store.trees).is_some()
            && cx.requests.table.begin(Work::Snapshots, ClientId(0)).is_ok()
        {
            self.job.steps = Some(0);
        }
        self.job.retry_at.into()
    }

    fn next_task(&self, trees: &Trees) -> Option<Task> {
        let creating = self.creation.as_ref().and_then(|it| match (it.stage, &it.copy) {
            (Stage::Recording(stable), None) => Some(Task::Record(stable)),
            (Stage::Announcing(_) | Stage::Thawing, Some(copy)) => {
                (!copy.is_complete()).then_some(Task::Copy)
            }
            (Stage::Finishing, _) => Some(Task::Finish),
            _ => None,
        });
        let requested = creating.or(self.request.as_ref().and_then(|it| match it.stage {
            requests::Stage::Closing(era) => Some(Task::Close(era)),
            requests::Stage::Holding(era, until_s) => Some(Task::Hold(era, until_s)),
            requests::Stage::Executed(_) => None,
        }));
        requested.or_else(|| self.background_task(trees).filter(|_| self.job.retry_at.is_none()))
    }

    fn background_task(&self, trees: &Trees) -> Option<Task> {
        let clear = (!trees.working.is_empty()).then_some(Task::Clear);
        match &self.creation {
            _ if self.load_error.is_some() => return Some(Task::Load),
            Some(Creation { stage: Stage::Waiting(..), .. }) => return clear,
            None | Some(Creation { stage: Stage::Relocating(_) | Stage::Publishing(..), .. }) => {}
            // The tree `working` is taken, and further commits would lengthen the pause.
            Some(_) => return None,
        }
        let unused = self.in_state(Closing).filter(|_| self.deletions.are_unused());
        if let Some(snapshot) = self.in_state(Creating).chain(unused).next() {
            return Some(Task::Release(snapshot.era));
        }
        let sweeps = self.deletions.needs_sweep();
        mutant!(RecordRemovedEarly if self.in_state(Deleting).count() > 0 => let sweeps = false);
        if sweeps {
            return (!self.job.is_drain_behind).then_some(Task::Sweep);
        }
        clear.or(self.in_state(Deleting).next().map(|it| match it.manifest == TreeRoot::EMPTY {
            true => Task::Remove(it.era),
            false => Task::Detach(it.era),
        }))
    }

    /// Runs one step of the job.
    pub(in crate::server) fn run(&mut self, cx: &mut Context<'_, '_>) -> Result<Progress, Halt> {
        let steps = self.job.steps.unwrap_or(0);
        self.job.task = self.next_task(&cx.store.trees);
        let Some(task) = self.job.task else { return Ok(Progress::AlreadyDone) };
        if !has_budget(steps, cx) {
            return Ok(Progress::Done);
        }
        let copy = self.creation.as_mut().and_then(|it| it.copy.as_mut());
        let known = |era| *self.table.find(era).expect("a task names a snapshot of the table");
        match task {
            Task::Load => self.load(cx)?,
            Task::Record(stable) => self.record(stable, cx)?,
            Task::Copy => copy.expect("it has a record").step(cx)?,
            Task::Finish => {
                let (old, manifest) =
                    (copy.expect("it has a record").snapshot, cx.store.trees.working.root());
                self.store(old.era, Some(Snapshot { state: Ready, manifest, ..old }), cx)?;
                cx.store.trees.working = Tree::empty(SNAPSHOT_MANIFEST);
            }
            Task::Close(era) => {
                self.store(era, Some(Snapshot { state: Closing, ..known(era) }), cx)?;
            }
            Task::Hold(era, until_s) => {
                let mut new = known(era);
                new.spec.hold_until_s = until_s;
                self.store(era, Some(new), cx)?;
            }
            Task::Release(era) => {
                self.store(era, Some(Snapshot { state: Deleting, ..known(era) }), cx)?;
            }
            Task::Detach(era) => {
                let old = known(era);
                self.store(era, Some(Snapshot { manifest: TreeRoot::EMPTY, ..old }), cx)?;
                cx.store.trees.working =
                    Tree::open(SNAPSHOT_MANIFEST, &old.manifest).expect("verified");
            }
            Task::Clear => self.clear(cx)?,
            Task::Sweep => self.deletions.sweep(self.table.all(), cx)?,
            Task::Remove(era) => self.store(era, None, cx)?,
        }
        self.job.steps = Some(steps + 1);
        Ok(if self.job.stored.is_some() { Progress::Done } else { Progress::More })
    }

    fn load(&mut self, cx: &mut Context<'_, '_>) -> Result<(), Stop> {
        let from = Era(self.table.all().last().map_or(0, |last| last.era.0 + 1));
        let (trees, cache) = (&cx.store.trees, &mut cx.store.cache);
        let node_blocks = cache.volume().node_blocks();
        let Some(item) = trees.snapshots.next(from.key().as_bytes(), cache, cx.pins)? else {
            self.load_error = None;
            return Ok(());
        };
        let corrupt = |what| Error::Corrupt { blkno: item.leaf, what };
        let snapshot = Snapshot::parse_item(item.key, item.value).map_err(corrupt)?;
        let node = Extent::new(snapshot.manifest.node.blkno(), node_blocks);
        let is_inside = (snapshot.manifest == TreeRoot::EMPTY || node.is_inside(cx.volume_blocks))
            && snapshot.run_blocks <= cx.volume_blocks;
        if !is_inside || snapshot.era > trees.era || snapshot.end_ino() > trees.next_view_ino {
            return Err(corrupt(Corruption::Mismatch).into());
        }
        self.table.push(&snapshot).map_err(corrupt)?;
        mutant!(DeletionNotResumed => return Ok(()));
        match snapshot.state {
            Creating | Ready => {}
            Closing => self.deletions.on_closed(self.version.advance()),
            Deleting => self.deletions.on_released(),
        }
        Ok(())
    }

    fn record(&mut self, stable: Seq, cx: &mut Context<'_, '_>) -> Result<(), Halt> {
        let creation = self.creation.as_ref().expect("it has the task");
        let new = creation.record(stable, &cx.store.trees).map_err(Halt::Refuse)?;
        self.store(new.era, Some(new), cx)?;
        (cx.store.trees.era, cx.store.trees.next_view_ino) = (new.era, new.end_ino());
        self.table.push(&new).expect("it has room, and the root is ahead of it");
        self.creation.iter_mut().for_each(|it| it.copy = Some(ManifestCopy::new(&new)));
        Ok(())
    }

    fn clear(&mut self, cx: &mut Context<'_, '_>) -> Result<(), Stop> {
        if self.job.clear_failures < CLEAR_TRIES {
            remove_entry(cx)?;
        } else {
            // The empty plan waits for an open commit. The tree's nodes leak, and no run does.
            cx.store.apply(&cx.store.edits(), cx.pins)?;
            cx.store.trees.working = Tree::empty(SNAPSHOT_MANIFEST);
        }
        self.job.clear_failures = 0;
        Ok(())
    }

    /// Stores or removes a record, with the fields of the root that follow from the records.
    fn store(
        &mut self,
        era: Era,
        new: Option<Snapshot>,
        cx: &mut Context<'_, '_>,
    ) -> Result<(), Stop> {
        let record = new.as_ref().map(Snapshot::emit);
        let mut edits = cx.store.edits();
        match &record {
            Some(record) => edits.put(TreeKey::Snapshots(era.key()), record.as_bytes()),
            None => edits.delete(TreeKey::Snapshots(era.key())),
        }
        cx.store.apply(&edits, cx.pins)?;
        let all = self.table.all().iter().filter(|it| it.era != era).chain(&new);
        let holding = all.filter(|it| {
            mutant!(HorizonFallsAtClosing if it.state == Closing => return false);
            it.is_holding()
        });
        let newest = holding.clone().filter(|it| it.state != Creating).max_by_key(|it| it.era);
        cx.store.trees.horizon = holding.map(|it| it.era).max().unwrap_or_default();
        cx.store.trees.snapshot_run_blocks = newest.map_or(0, |it| it.run_blocks);
        self.job.stored = Some((era, new));
        Ok(())
    }

    /// Called when the job's request has ended, and its record is confirmed. Returns whether a
    /// snapshot is gone.
    pub(in crate::server) fn on_done(&mut self, now: Instant) -> bool {
        self.job.steps = None;
        let Some((era, new)) = self.job.stored.take() else { return false };
        self.table.update(era, new.as_ref());
        match (self.job.task, &mut self.creation) {
            (Some(Task::Record(_)), Some(Creation { stage: stage @ Stage::Recording(_), .. })) => {
                mutant!(ThawBeforeEra => {
                    *stage = Stage::Announcing(self.version);
                    return false;
                });
                *stage = Stage::Announcing(self.version.advance());
            }
            (Some(Task::Finish), Some(it)) => {
                it.stage = Stage::Publishing(now.plus(PUBLISH_TIMEOUT), self.version.advance());
            }
            (Some(Task::Close(_)), _) => {
                self.deletions.on_closed(self.version.advance());
                self.on_executed(Ok(self.version));
            }
            // The mounts need not know of it.
            (Some(Task::Hold(..)), _) => self.on_executed(Ok(Version::default())),
            (Some(Task::Release(_)), _) => {
                self.version.advance();
                self.deletions.on_released();
            }
            _ => {}
        }
        new.is_none()
    }

    /// Called when a step of the job has failed.
    pub(in crate::server) fn on_refused(&mut self, now: Instant, error: ErrorCode) {
        (self.job.steps, self.job.retry_at) = (None, Some(now.plus(RETRY_DELAY)));
        match (self.job.task, &mut self.creation) {
            (Some(Task::Load), _) => self.load_error = Some(error),
            (Some(Task::Record(_) | Task::Copy | Task::Finish), Some(creation)) => {
                creation.stage = Stage::Ended(Err(error));
            }
            (Some(Task::Close(_) | Task::Hold(..)), _) => self.on_executed(Err(error)),
            (Some(Task::Clear), _) if error != ErrorCode::NoSpace => self.job.clear_failures += 1,
            _ => {}
        }
    }
}
