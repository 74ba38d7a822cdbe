//! Threads of a simulated kernel: futures polled round-robin.
//!
//! # Invariants
//!
//! * Threads are polled in spawn order until none makes progress. Nothing else affects scheduling.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Counts events that may unblock a thread.
#[derive(Debug, Clone, Default)]
pub struct Progress(Rc<Cell<u64>>);

impl Progress {
    /// Records an event that a thread may be waiting for.
    pub fn note(&self) {
        self.0.set(self.0.get() + 1);
    }

    /// Repeats `run` until it makes no progress.
    pub fn repeat(&self, mut run: impl FnMut()) {
        let mut before = None;
        while before.replace(self.0.get()) != Some(self.0.get()) {
            run();
        }
    }
}

/// The threads.
#[derive(Default)]
pub struct Threads {
    all: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

impl Threads {
    /// Starts a thread.
    pub fn spawn(&mut self, thread: impl Future<Output = ()> + 'static) {
        self.all.push(Box::pin(thread));
    }

    /// Runs all threads until each has blocked or exited.
    pub fn run(&mut self, moves: &Progress) {
        let mut context = Context::from_waker(Waker::noop());
        moves.repeat(|| self.all.retain_mut(|it| it.as_mut().poll(&mut context).is_pending()));
    }

    /// Number of threads that have not exited.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.len()
    }
}

/// Waits until `ready` returns a value.
pub async fn until<T>(mut ready: impl FnMut() -> Option<T>) -> T {
    poll_fn(|_| ready().map_or(Poll::Pending, Poll::Ready)).await
}
