//! The pause of the readers for a reload, and the count of threads with a request in hand.
//!
//! # Invariants
//!
//! * A thread is counted before it checks for a pause, and before it takes a request to answer it.
//!   So if reading is paused and the count is 0, each request is either unread or recorded as in
//!   flight.

use crate::sync::{locked, unpoisoned};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(super) struct ReaderPause {
    is_paused: AtomicBool,
    busy: AtomicUsize,
    sleepers: Mutex<()>,
    resumed: Condvar,
}

/// Counts as work until it is dropped.
pub(super) struct Busy<'g>(&'g ReaderPause);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl ReaderPause {
    pub(super) fn set(&self, is_paused: bool) {
        let _sleepers = locked(&self.sleepers);
        self.is_paused.store(is_paused, SeqCst);
        self.resumed.notify_all();
    }

    /// Waits until reading is not paused, and counts the caller.
    pub(super) fn pass(&self) -> Busy<'_> {
        loop {
            let busy = self.busy();
            if !self.is_paused.load(SeqCst) {
                return busy;
            }
            drop(busy);
            let is_paused = |(): &mut ()| self.is_paused.load(SeqCst);
            drop(unpoisoned(self.resumed.wait_while(locked(&self.sleepers), is_paused)));
        }
    }

    /// Counts the caller, whether reading is paused or not.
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

    /// Whether reading is paused, and nothing is counted.
    pub(super) fn is_quiet(&self) -> bool {
        self.is_paused.load(SeqCst) && self.busy.load(SeqCst) == 0
    }
}
