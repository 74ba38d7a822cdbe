//! The events that spare waiters and agents their polling: a new waiter, and a staged file.
//!
//! # Invariants
//!
//! * `generation` rises with each answer to a watch, and with each greeting, since a new leader
//!   knows of no listing. It is a time, so that a mount's next core does not repeat it.
//! * The two queues only save time. A waiter whose file finds no room in one is tried again anyway.

use crate::client::op::archive::ArchiveOp;
use crate::client::op::{Op, OpError, Reply};
use crate::format::Ino;
use crate::format::wire::message::{WAITERS_MAX, WaiterKey, WaiterList, WaiterRecord};
use heapless::Deque;
use outrider_hal::Instant;

/// A mount's side of its watch on the leader's table of waiters.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    generation: u64,
    /// The files that this mount has staged, and not reported yet.
    staged_here: Deque<Ino, WAITERS_MAX>,
    /// The awaited files that other mounts have staged, for the platform.
    staged_elsewhere: Deque<Ino, WAITERS_MAX>,
}

fn add(queue: &mut Deque<Ino, WAITERS_MAX>, ino: Ino) {
    if queue.back() != Some(&ino) {
        let _ = queue.push_back(ino);
    }
}

impl Watch {
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Records that the leader may have a new waiter.
    pub(crate) fn advance(&mut self, now: Instant) {
        self.generation = now.0.max(self.generation + 1);
    }

    /// Handles the answer to a watch.
    pub(crate) fn on_answer(&mut self, now: Instant, staged: &WaiterList<'_>) {
        self.advance(now);
        staged.iter().for_each(|(key, _)| add(&mut self.staged_elsewhere, key.ino));
    }

    /// Notes the file of an operation that has brought blocks online.
    pub(crate) fn note_result(&mut self, op: &Op, result: &Result<Reply, OpError>) {
        if let Op::Archive(ArchiveOp::Stage { ino, .. } | ArchiveOp::Punch { ino, .. }) = op
            && matches!(result, Ok(Reply::Offset(1..)))
        {
            add(&mut self.staged_here, *ino);
        }
    }

    /// Whether there is such a file to report.
    pub(super) fn has_report(&self) -> bool {
        !self.staged_here.is_empty()
    }

    /// Takes the record of the next one.
    pub(super) fn take_record(&mut self) -> Option<WaiterRecord> {
        let key = WaiterKey { ino: self.staged_here.pop_front()?, ..WaiterKey::FIRST };
        Some(WaiterRecord { flags: WaiterRecord::STAGED, ..key.record() })
    }

    /// Takes an awaited file that another mount has staged.
    pub(crate) fn poll_staged(&mut self) -> Option<Ino> {
        self.staged_elsewhere.pop_front()
    }
}
