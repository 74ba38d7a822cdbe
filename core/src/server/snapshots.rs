//! The leader's [snapshots](crate::format::snapshots): their table, creation and deletion.
//!
//! ```text
//!   Creating --copied, and the freeze has held--> Ready --a request--> Closing
//!      |                                                                  | no mount uses it
//!      +--any failure, or a new leader--> Deleting <----------------------+
//!                                            +--> removed, with its manifest and after a sweep
//! ```
//!
//! One `job` makes all changes to the trees. The other modules decide when each is due.
//!
//! # Invariants
//!
//! * `table` has a snapshot from the plan that records it. Any other change enters when its commit
//!   is confirmed, and the job waits for that. So the table errs only towards holding more.
//! * A snapshot stops holding blocks only after each mount has stopped reading it, and all
//!   additions of references to its blocks are applied.
//! * A deletion needs no loan, lock or compaction, so it works on a full volume.

mod creation;
mod deletion;
mod job;
pub(super) mod manifests;
pub(super) mod mounts;
mod notices;
mod requests;

pub(super) use notices::on_notice_answered;

use super::claims::Claims;
use super::clients::Clients;
use super::commits::Commits;
use super::freeze::Freeze;
use super::log::Log;
use super::relocations::Relocations;
use super::request::Requests;
use crate::arena::{Arena, ArenaFull};
use crate::format::snapshots::{Era, Snapshot, SnapshotRecord, SnapshotState, SnapshotTable};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{SNAPSHOT_LIST_MAX, SnapshotList};
use crate::mutant;
use crate::node::Next;
use crate::quorum::Voter;
use crate::store::Store;
use creation::Creation;
use deletion::Deletions;
use heapless::Vec;
use job::Job;
use notices::Version;
use outrider_hal::Instant;
use requests::Request;

/// The parts of the server that a step uses.
pub(super) struct Borrowed<'a, 'm> {
    pub(super) store: &'a Store<'m>,
    pub(super) commits: &'a Commits,
    pub(super) requests: &'a mut Requests<'m>,
    pub(super) clients: &'a mut Clients<'m>,
    pub(super) freeze: &'a mut Freeze,
    pub(super) relocations: &'a mut Relocations,
    pub(super) claims: &'a mut Claims,
    pub(super) voter: &'a mut Voter<'m>,
    pub(super) log: &'a mut Log<'m>,
}

/// The part of a leader that has the snapshots.
pub(super) struct Snapshots<'m> {
    table: SnapshotTable<'m>,
    /// The answer to requests while the table is incomplete.
    load_error: Option<ErrorCode>,
    version: Version,
    creation: Option<Creation>,
    request: Option<Request>,
    deletions: Deletions,
    /// The time of this leader's last deletion, which is not before any creation until then.
    deleted_s: u32,
    job: Job,
}

impl<'m> Snapshots<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>) -> Result<Snapshots<'m>, ArenaFull> {
        let (table, load_error) = (SnapshotTable::carve(arena)?, Some(ErrorCode::Busy));
        let (version, creation, request, deletions, deleted_s, job) = Default::default();
        Ok(Snapshots { table, load_error, version, creation, request, deletions, deleted_s, job })
    }

    /// Called at the end of a term.
    pub(super) fn reset(&mut self) {
        self.table.clear();
        self.load_error = Some(ErrorCode::Busy);
        (self.version, self.creation, self.deletions, self.job) = Default::default();
        (self.request, self.deleted_s) = (None, 0);
    }

    /// All snapshots, once their records have been read.
    pub(super) fn all(&self) -> Result<&[Snapshot], ErrorCode> {
        self.load_error.map_or(Ok(self.table.all()), Err)
    }

    /// The first snapshots from this era on.
    pub(super) fn list<'r>(
        &self,
        from: u64,
        records: &'r mut Vec<SnapshotRecord, SNAPSHOT_LIST_MAX>,
    ) -> Result<SnapshotList<'r>, ErrorCode> {
        let later = self.all()?.iter().filter(|it| u64::from(it.era.0) >= from);
        records.extend(later.take(SNAPSHOT_LIST_MAX).map(Snapshot::emit));
        Ok(SnapshotList::new(records).expect("the table is verified"))
    }

    /// Advances whatever waits for the clients or for the queue, and begins the job if it has work.
    pub(super) fn step(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        if cx.store.trees.snapshots.is_empty() {
            self.load_error = None;
        }
        if !cx.store.volume().has_snapshots() {
            return Next::Idle;
        }
        self.version.send(cx.commits.root(), cx.clients);
        let next = self.step_creation(now, cx) | self.step_request(now, cx.clients);
        self.deletions.step(cx);
        next | self.step_job(now, cx)
    }

    /// The time of this leader's last deletion, or 0.
    pub(super) fn deleted_s(&self) -> u32 {
        self.deleted_s
    }

    /// The time of `.snapshots`, given the root's era and the stored time of the last deletion. Its
    /// nanoseconds count the changes, so it rises whatever the clocks show.
    pub(super) fn time_ns(&self, era: Era, stored_s: u32) -> Result<u64, ErrorCode> {
        self.all()?;
        let [creating, ready] = [SnapshotState::Creating, SnapshotState::Ready]
            .map(|state| self.in_state(state).count() as u64);
        let changes = 2 * (u64::from(era.0) - creating) - ready;
        mutant!(SnapshotChangesUncounted => let changes = 0);
        Ok(u64::from(self.changed_s().max(stored_s)) * 1_000_000_000 + changes)
    }

    /// Whether a snapshot counts in the horizon although not all mounts may have learned of it.
    pub(super) fn has_unfinished(&self) -> bool {
        self.in_state(SnapshotState::Creating).next().is_some()
    }

    fn changed_s(&self) -> u32 {
        let created = self.in_state(SnapshotState::Ready).map(|it| it.spec.time_s);
        created.filter_map(|it| it.try_into().ok()).fold(self.deleted_s, u32::max)
    }

    fn in_state(&self, state: SnapshotState) -> impl Iterator<Item = &Snapshot> {
        self.table.all().iter().filter(move |it| it.state == state)
    }
}
