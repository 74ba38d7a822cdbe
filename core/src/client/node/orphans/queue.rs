//! The orphans that wait for a query, its answer or deletion.
//!
//! ```text
//! add --> Waiting --send--> Queried ----> in use: dropped; its user queries later
//!          ^ ^                |  |
//!          | +---- busy ------+  +------> Unused --next_task--> deleted
//!          |                                | not certain
//!          +------ it has no link ---- Confirming
//! ```
//!
//! # Invariants
//!
//! * One query is outstanding at a time, and lists the waiting inodes, oldest first. The first
//!   waits briefly for others, so that removing many files needs few queries.
//! * An inode is deleted only after an answer to a query that was sent when it had no link and
//!   could get none. Such an inode gains no new users.
//! * An orphan entry can be that of a temporary file which has since been linked, and may be opened
//!   and unlinked after the answer. So an orphan that is not certain is queried twice. The first
//!   answer shows that it can get no link, and between the two it is found to have none.

use crate::client::fs::{Orphan, Task};
use crate::format::Ino;
use crate::mutant;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Maximum inodes in one query.
pub(super) const QUERY_MAX: usize = 64;
/// The time for which the first inode waits for others.
const GATHER: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Queried,
    Unused,
    Confirming,
}

/// The orphans and their stages, oldest first.
#[derive(Default)]
pub(super) struct Queue {
    all: Vec<(Orphan, Stage), QUERY_MAX>,
    ask_at: Instant,
    /// A query that is not full is not sent before this time.
    gather_until: Instant,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.all.is_full()
    }

    /// Adds an inode, unless it is a duplicate or the list is full.
    pub(super) fn add(&mut self, now: Instant, orphan: Orphan) {
        if self.of(Stage::Waiting).next().is_none() {
            self.gather_until = now.plus(GATHER);
        }
        if self.all.iter().all(|(known, _)| known.ino != orphan.ino) {
            let _ = self.all.push((orphan, Stage::Waiting));
        }
    }

    /// The inodes of the next query.
    pub(super) fn query(&self) -> impl Iterator<Item = Ino> {
        self.of(Stage::Waiting)
    }

    fn due_at(&self) -> Instant {
        if self.is_full() { self.ask_at } else { self.ask_at.max(self.gather_until) }
    }

    fn is_asking(&self) -> bool {
        self.of(Stage::Queried).next().is_some()
    }

    fn of(&self, stage: Stage) -> impl Iterator<Item = Ino> + '_ {
        self.all.iter().filter(move |(_, at)| *at == stage).map(|(orphan, _)| orphan.ino)
    }

    fn advance_all(&mut self, from: Stage, to: Stage) {
        for (_, stage) in self.all.iter_mut().filter(|(_, stage)| *stage == from) {
            *stage = to;
        }
    }

    /// Records that the query was sent.
    pub(super) fn on_sent(&mut self) {
        self.advance_all(Stage::Waiting, Stage::Queried);
    }

    /// Handles the answer. `unused` takes an inode's position in the query.
    pub(super) fn on_answered(&mut self, unused: impl Fn(usize) -> bool) {
        let mut at = 0;
        self.all.retain_mut(|(_, stage)| match stage {
            Stage::Waiting | Stage::Unused | Stage::Confirming => true,
            Stage::Queried => {
                let keep = unused(at);
                at += 1;
                *stage = Stage::Unused;
                keep
            }
        });
    }

    /// Handles a failed query, which can be repeated.
    pub(super) fn on_failed(&mut self) {
        self.advance_all(Stage::Queried, Stage::Waiting);
    }

    /// The next query does not wait for more inodes.
    pub(super) fn expedite(&mut self) {
        self.gather_until = Instant(0);
    }

    /// Delays the next query until `at`.
    pub(super) fn delay_until(&mut self, at: Instant) {
        self.ask_at = self.ask_at.max(at);
    }

    /// Drops all entries, and leaves them to a later orphan scan.
    pub(super) fn abandon(&mut self) {
        self.all.clear();
    }

    /// The time of the next query.
    pub(super) fn query_time(&self) -> Option<Instant> {
        let waits = self.of(Stage::Waiting).next().is_some() && !self.is_asking();
        waits.then_some(self.due_at())
    }

    /// The next inode that no client uses, and the task that deletes or confirms it.
    pub(super) fn next_task(&mut self) -> Option<(Ino, Task)> {
        let at = self.all.iter().position(|(_, stage)| *stage == Stage::Unused)?;
        let Orphan { ino, is_certain } = self.all[at].0;
        mutant!(ScannedOrphanNotConfirmed => let is_certain = true);
        if is_certain {
            self.all.remove(at);
            return Some((ino, Task::delete(ino)));
        }
        self.all[at].1 = Stage::Confirming;
        Some((ino, Task::confirm_orphan(ino)))
    }

    /// Handles the end of a confirmation.
    pub(super) fn on_confirmed(&mut self, ino: Ino, is_unlinked: bool) {
        self.all.retain_mut(|(orphan, stage)| {
            let is_other = orphan.ino != ino || *stage != Stage::Confirming;
            if !is_other {
                (orphan.is_certain, *stage) = (true, Stage::Waiting);
            }
            is_other || is_unlinked
        });
    }
}
