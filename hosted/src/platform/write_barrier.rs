//! The process's [write barrier](BarrierState), for its threads and rings.
//!
//! # Invariants
//!
//! * Every write, discard and flush of a daemon passes through it. None passes once the machine is
//!   known to have been [reverted](super::generation).
//! * A barrier that no [keeper](super::reservation::Keeper) manages is always open, and takes no
//!   lock.
//! * Its lock is never held during a write, or while another lock is taken.

use crate::sync::{locked, unpoisoned};
use outrider_core::reservation::{BarrierState, Passage};
use rustix::io::Errno;
use std::fs::File;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::{fmt, io};

type Hook = Box<dyn Fn() + Send + Sync>;

/// A write that has had no effect, and must be tried again when the barrier no longer holds writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Held;

/// The barrier that all of a process's handles on the device share.
#[derive(Default)]
pub struct WriteBarrier {
    barrier: Mutex<BarrierState>,
    released: Condvar,
    /// Called when the device has refused a write. Set if the barrier is managed.
    conflict_hook: OnceLock<Hook>,
    /// Called when writes are no longer held.
    release_hook: OnceLock<Hook>,
    /// The files whose locks tell the host's other processes that this one may be writing.
    lock_files: OnceLock<Vec<File>>,
}

impl fmt::Debug for WriteBarrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.barrier.fmt(f)
    }
}

impl WriteBarrier {
    /// Closes the barrier, before the first write, and leaves it to the caller to open it.
    pub(crate) fn manage(&self, conflict_hook: impl Fn() + Send + Sync + 'static) {
        assert!(self.conflict_hook.set(Box::new(conflict_hook)).is_ok(), "it is already managed");
    }

    /// Sets the hook that restarts the writes that were [`Held`].
    pub(crate) fn set_release_hook(&self, hook: impl Fn() + Send + Sync + 'static) {
        assert!(self.release_hook.set(Box::new(hook)).is_ok(), "the release hook is already set");
    }

    /// Calls `act` with the barrier's state, and restarts held writes if that releases them.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut BarrierState) -> R) -> R {
        let mut barrier = locked(&self.barrier);
        let was_holding = barrier.passage() == Passage::Hold;
        let result = act(&mut barrier);
        let is_released = was_holding && barrier.passage() != Passage::Hold;
        drop(barrier);
        if is_released {
            self.released.notify_all();
            self.release_hook.get().into_iter().for_each(|hook| hook());
        }
        result
    }

    /// Whether a write would be held now.
    pub(crate) fn is_holding(&self) -> bool {
        self.conflict_hook.get().is_some() && locked(&self.barrier).passage() == Passage::Hold
    }

    /// Sets the files that must stay open while a write is in flight.
    pub(crate) fn set_lock_files(&self, files: Vec<File>) {
        assert!(self.lock_files.set(files).is_ok(), "the files are already set");
    }

    /// Those files.
    pub(super) fn lock_files(&self) -> &[File] {
        self.lock_files.get().map_or(&[], Vec::as_slice)
    }

    /// Decides on a write. If the barrier is open, the caller must [`end`](Self::end) it.
    pub(super) fn begin(&self) -> Passage {
        super::generation::check();
        self.conflict_hook.get().map_or(Passage::Open, |_| locked(&self.barrier).begin())
    }

    /// Ends a write, which has failed with this error, if any.
    pub(super) fn end(&self, error: Option<Errno>) -> Result<(), Held> {
        match self.conflict_hook.get() {
            Some(conflict_hook) if locked(&self.barrier).end(error == Some(Errno::BADE)) => {
                conflict_hook();
                Err(Held)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Runs a write, unless the barrier holds it.
    pub(crate) fn try_pass<T>(
        &self,
        write: impl FnOnce() -> io::Result<T>,
    ) -> Result<io::Result<T>, Held> {
        let result = match self.begin() {
            Passage::Open => write(),
            Passage::Hold => return Err(Held),
            Passage::Fail => return Ok(Err(Errno::CANCELED.into())),
        };
        self.end(result.as_ref().err().and_then(Errno::from_io_error)).map(|()| result)
    }

    /// Runs a write, and waits while the barrier holds it.
    pub(crate) fn pass<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            if let Ok(result) = self.try_pass(&mut write) {
                return result;
            }
            let holds = |barrier: &mut BarrierState| barrier.passage() == Passage::Hold;
            let barrier: MutexGuard<'_, BarrierState> = locked(&self.barrier);
            drop(unpoisoned(self.released.wait_while(barrier, holds)));
        }
    }
}
