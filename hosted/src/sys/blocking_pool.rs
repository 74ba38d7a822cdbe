//! A thread pool that grows on demand, for jobs that may wait for later jobs.
//!
//! # Invariants
//!
//! * A job waits for a free thread only if the system cannot start another.
//! * Up to [`IDLE_MAX`] threads stay for later jobs, and there is always one thread.

use crate::sync::{locked, unpoisoned};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

const IDLE_MAX: usize = 6;

type Job = Box<dyn FnOnce() + Send>;

/// The pool. After it is dropped, its threads finish their jobs and exit.
pub(crate) struct BlockingPool(Arc<Shared>);

impl std::fmt::Debug for BlockingPool {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("BlockingPool").field(&self.0.name).finish()
    }
}

struct Shared {
    name: &'static str,
    jobs: Mutex<Jobs>,
    changed: Condvar,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    idle: usize,
    running: usize,
    closed: bool,
}

impl BlockingPool {
    pub(crate) fn new(name: &'static str) -> io::Result<BlockingPool> {
        let pool = BlockingPool(Arc::new(Shared {
            name,
            jobs: Mutex::default(),
            changed: Condvar::new(),
        }));
        pool.grow().map(|()| pool)
    }

    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        let mut jobs = self.0.jobs();
        jobs.waiting.push_back(Box::new(job));
        let is_enough = jobs.idle >= jobs.waiting.len();
        drop(jobs);
        if is_enough || self.grow().is_err() {
            self.0.changed.notify_one();
        }
    }

    /// If there is no job, a guard that keeps any from being added.
    pub(crate) fn hold(&self) -> Option<impl Sized> {
        Some(self.0.jobs()).filter(|jobs| jobs.running == 0 && jobs.waiting.is_empty())
    }

    fn grow(&self) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        let thread = std::thread::Builder::new().name(shared.name.to_owned());
        let run = move || {
            while let Some(job) = shared.next() {
                job();
                shared.jobs().running -= 1;
            }
        };
        thread.spawn(run).map(drop)
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.0.jobs().closed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        locked(&self.jobs)
    }

    fn next(&self) -> Option<Job> {
        let mut jobs = self.jobs();
        while jobs.waiting.is_empty() && !jobs.closed && jobs.idle < IDLE_MAX {
            jobs.idle += 1;
            jobs = unpoisoned(self.changed.wait(jobs));
            jobs.idle -= 1;
        }
        jobs.waiting.pop_front().inspect(|_| jobs.running += 1)
    }
}
