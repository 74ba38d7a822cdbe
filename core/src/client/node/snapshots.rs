//! The mount's part in snapshots: it fetches their list on demand, and answers the leader's
//! notices.
//!
//! # Invariants
//!
//! * A notice and a new leader make the list unknown, and void the request for it that is in
//!   flight.
//! * The time of `.snapshots` is fetched before the list, so no older list is shown with it.
//! * The list stays unknown until the reads in progress have ended, so no read of a snapshot begins
//!   meanwhile. Those reads go on with the outdated list, and so wait only for the device.
//! * The answer waits for the reads in progress, and for the commit of all earlier additions of
//!   references. It waits for no lock and no loan.
//! * If the kernel may have pages of snapshots, the answer then waits for the new list, and until
//!   the pages of the snapshots that it lacks are dropped. A page read keeps its page locked while
//!   it waits for the list, so the list comes first.
//! * A mount of one snapshot fetches no list before the leader has recorded its hold.

use super::Violation;
use super::commit::Commit;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::slots::{Park, PendingAnswer, Stage};
use crate::client::op::Op;
use crate::client::op::checksums::ChecksumOp;
use crate::client::op::clones::CloneOp;
use crate::format::item::Time;
use crate::format::snapshots::{InoKind, Snapshot};
use crate::format::wire::message::{ClientAnswer, ClientRequest, Pool, SnapshotList};
use crate::format::wire::{ErrorCode, Kind};
use crate::lock::Scope;
use crate::mutant;
use crate::net::Ticket;
use crate::node::Next;
use outrider_hal::Instant;

/// What the answer to a notice waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// The reads in progress, and the commit of this number of edits.
    Users(u64),
    /// The new list, and the platform's poll of it.
    List,
    /// The platform's drop of pages that has this invalidation number.
    Pages(u64),
    Nothing,
}

/// The part of a mount that follows the snapshots.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The unanswered notice.
    notice: Option<(Ticket, Awaited)>,
    /// The platform drops the pages of deleted snapshots.
    drops_pages: bool,
    /// The era from which the list continues.
    from: u64,
    /// The answer to the request in flight counts.
    is_requested: bool,
    /// The mount holds its one snapshot, or that is deleted.
    is_hold_settled: bool,
    retry_at: Instant,
}

impl Snapshots {
    /// Forgets the list, and the notice of an earlier leader.
    pub(super) fn forget(&mut self, engine: &mut Engine<'_>) {
        let Snapshots { is_hold_settled, drops_pages, .. } = *self;
        *self = Snapshots { is_hold_settled, drops_pages, ..Snapshots::default() };
        mutant!(SnapshotListCached if engine.reader.snapshots.ready().is_some() => return);
        if engine.reader.snapshots.ready().is_some() {
            // Each must check its snapshot again before the reader gets its request.
            engine.slots.wake(|park| matches!(park, Park::Fill { asked: false, .. }));
        }
        engine.reader.snapshots.forget();
    }

    /// Handles a notice, whose root is already recorded.
    pub(super) fn on_notice(
        &mut self,
        ticket: Ticket,
        commit: &mut Commit,
        engine: &mut Engine<'_>,
    ) {
        self.forget(engine);
        self.notice = Some((ticket, Awaited::Users(engine.items.edits())));
        if has_additions(engine) {
            commit.request_for_revoke();
        }
    }

    /// Whether a notice is unanswered.
    pub(super) fn has_notice(&self) -> bool {
        self.notice.is_some()
    }

    /// Takes the time of the last change.
    pub(super) fn on_time(&mut self, time_ns: u64, engine: &mut Engine<'_>) {
        let time = core::time::Duration::from_nanos(time_ns);
        let time = Time { sec: time.as_secs().cast_signed(), nsec: time.subsec_nanos() };
        if core::mem::take(&mut self.is_requested) {
            engine.reader.snapshots.changed = Some(time);
        }
    }

    /// Takes a part of the list.
    pub(super) fn on_list(
        &mut self,
        list: &SnapshotList<'_>,
        engine: &mut Engine<'_>,
    ) -> Result<(), Violation> {
        if core::mem::take(&mut self.is_requested) {
            let known = &mut engine.reader.snapshots;
            if known.extend(list.iter(), list.next().is_none()).is_err() {
                known.forget();
                self.from = 0;
                return Err(Violation);
            }
            match list.next() {
                Some(from) => self.from = from,
                None => engine.slots.wake(|park| *park == Park::Snapshots),
            }
        }
        Ok(())
    }

    /// The leader has recorded the hold.
    pub(super) fn on_held(&mut self) {
        self.is_hold_settled = true;
    }

    /// The leader has refused a request, and the next is not made before this time. Returns whether
    /// the operations that wait for the list fail.
    pub(super) fn on_refused(&mut self, error: ErrorCode, later: Instant) -> bool {
        (self.is_requested, self.retry_at) = (false, later);
        self.is_hold_settled |= error == ErrorCode::NotFound;
        !matches!(error, ErrorCode::Busy | ErrorCode::NotFound)
    }

    /// Answers the notice. Requests the hold, or the list if that or an operation waits for it.
    pub(super) fn step(
        &mut self,
        now: Instant,
        mount: Conditions,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        if let Some((ticket, Awaited::Users(edits))) = self.notice {
            let is_committed = !has_additions(engine) || engine.journal.recorded() >= edits;
            mutant!(NoticeAnsweredBeforeCommit => let is_committed = true);
            // The journal of a mount that has failed may have additions.
            if !is_committed || is_reading_snapshot(engine) || mount.has_ended() {
                return Next::Idle;
            }
            let has_pages = self.drops_pages && has_snapshot_lock(engine);
            mutant!(PagesOutliveSnapshot => let has_pages = false);
            self.notice = Some((ticket, if has_pages { Awaited::List } else { Awaited::Nothing }));
        }
        // A mount that is about to leave has no pages, and cannot request the list.
        if let Some((ticket, awaited)) = self.notice
            && (awaited == Awaited::Nothing || mount.is_quiescing)
        {
            link.answer(ticket, Ok(ClientAnswer::SnapshotsChanged));
            self.notice = None;
        }
        let unheld = engine.config.shown_snapshots.top().filter(|_| !self.is_hold_settled);
        let needs_list = self.notice.is_some() && engine.reader.snapshots.ready().is_none();
        let is_due =
            unheld.is_some() || needs_list || engine.slots.waits(|park| *park == Park::Snapshots);
        if !is_due || mount.is_quiescing || has_begun_read(engine) {
            return Next::Idle;
        }
        if now < self.retry_at {
            return Next::At(self.retry_at);
        }
        if let Some(top) = unheld {
            // The session takes one such request at a time.
            link.send(&ClientRequest::MountSnapshot(top.0));
        } else if link.can_send(Kind::ListSnapshots) && link.can_send(Kind::SnapshotsTime) {
            self.is_requested = link.send(&match engine.reader.snapshots.changed {
                None => ClientRequest::SnapshotsTime,
                Some(_) => ClientRequest::ListSnapshots(self.from),
            });
        }
        Next::Idle
    }

    /// Makes the answers to notices wait until the platform has dropped pages.
    pub(super) fn follow_pages(&mut self) {
        self.drops_pages = true;
    }

    /// Begins that drop, once the new list is known. Returns its number, and the list.
    pub(super) fn poll_pages<'e>(
        &mut self,
        engine: &'e mut Engine<'_>,
    ) -> Option<(u64, &'e [Snapshot])> {
        let Some((_, awaited @ Awaited::List)) = &mut self.notice else { return None };
        let kept = engine.reader.snapshots.ready()?;
        // This issues a number that no earlier notice has had, even before a rejoin.
        engine.locks.expire_pending_replies();
        let number = engine.locks.invalidations();
        *awaited = Awaited::Pages(number);
        Some((number, kept))
    }

    /// Handles the end of a drop. Returns whether the notice has waited for it.
    pub(super) fn on_pages_dropped(&mut self, number: u64) -> bool {
        let notice = self.notice.as_mut().filter(|(_, it)| *it == Awaited::Pages(number));
        notice.map(|(_, awaited)| *awaited = Awaited::Nothing).is_some()
    }
}

/// Whether a lock covers inodes of a snapshot. Without one, the kernel has no page of any.
fn has_snapshot_lock(engine: &Engine<'_>) -> bool {
    engine.locks.views().any(|lock| match lock.name.scope() {
        Scope::Group(ino) | Scope::Inode(ino) => InoKind::of(ino) == InoKind::InView,
        Scope::Index(..) | Scope::Tags | Scope::Private(_) | Scope::Rename => false,
    })
}

fn has_additions(engine: &Engine<'_>) -> bool {
    engine.loans.blocks.references.uncommitted().iter().any(|it| it.pool == Pool::Add)
}

/// Whether a read of a snapshot relies on the last known list.
fn has_begun_read(engine: &Engine<'_>) -> bool {
    engine.slots.begun_reads().any(|ino| InoKind::of(ino) == InoKind::InView)
}

fn is_reading_snapshot(engine: &mut Engine<'_>) -> bool {
    mutant!(NoticeAnsweredDuringRead => return false);
    engine.reader.is_reading_snapshot()
        || has_begun_read(engine)
        || (0..engine.slots.high_water()).any(|at| is_verifying_snapshot(at, engine))
}

/// Whether the operation in a slot has a transfer for the sums of a snapshot's file.
fn is_verifying_snapshot(at: usize, engine: &mut Engine<'_>) -> bool {
    let stage = engine.slots.stage(at);
    let body = engine.slots.body(at);
    let has_transfer = match stage {
        Stage::Answering => matches!(body.answer, Some(PendingAnswer::Transfer(_))),
        stage => stage == Stage::Transferring,
    };

    let file = match body.request.op {
        Op::Checksums(ChecksumOp { ino, .. }) => ino,
        Op::Clone(CloneOp { source, .. }) => source,
        _ => return false,
    };
    has_transfer && InoKind::of(file) == InoKind::InView
}
