//! The gate at which readers stop for a reload, and the count of threads with a request in hand.
//!
//! # Invariants
//!
//! * A thread is counted before it checks the gate, and before it takes a request to answer it. So
//!   if the gate is closed and the count is 0, each request is either unread or recorded as in
//!   flight.

use crate::sync::{locked, unpoisoned};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(super) struct Gate {
    is_closed: AtomicBool,
    busy: AtomicUsize,
    sleepers: Mutex<()>,
    opened: Condvar,
}

/// Counts as work until it is dropped.
pub(super) struct Busy<'g>(&'g Gate);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl Gate {
    pub(super) fn set_closed(&self, is_closed: bool) {
        let _sleepers = locked(&self.sleepers);
        self.is_closed.store(is_closed, SeqCst);
        self.opened.notify_all();
    }

    /// Waits until the gate is open, and counts the caller.
    pub(super) fn pass(&self) -> Busy<'_> {
        loop {
            let busy = self.busy();
            if !self.is_closed.load(SeqCst) {
                return busy;
            }
            drop(busy);
            let is_closed = |(): &mut ()| self.is_closed.load(SeqCst);
            drop(unpoisoned(self.opened.wait_while(locked(&self.sleepers), is_closed)));
        }
    }

    /// Counts the caller, whether the gate is open or not.
    pub(super) fn busy(&self) -> Busy<'_> {
        self.begin();
        Busy(self)
    }

    /// Counts work until [`end`](Self::end).
    pub(super) fn begin(&self) {
        self.busy.fetch_add(1, SeqCst);
    }

    pub(super) fn end(&self) {
        self.busy.fetch_sub(1, SeqCst);
    }

    /// Whether the gate is closed, and nothing is counted.
    pub(super) fn is_quiet(&self) -> bool {
        self.is_closed.load(SeqCst) && self.busy.load(SeqCst) == 0
    }
}
