//! Threads for jobs that may wait for later ones: as many as there are jobs.
//!
//! # Invariants
//!
//! * A job waits for another's end only if the system has no more threads to give.
//! * Up to [`IDLE_MAX`] threads stay for the next job, and there is always one.
//!
//! What this module deliberately doesn't know: what a job does.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

const IDLE_MAX: usize = 2;

type Job = Box<dyn FnOnce() + Send>;

/// The threads. They end after it, when their jobs have.
pub(super) struct Crew(Arc<Shared>);

struct Shared {
    name: &'static str,
    jobs: Mutex<Jobs>,
    news: Condvar,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    idle: usize,
    closed: bool,
}

impl Crew {
    pub(super) fn new(name: &'static str) -> io::Result<Crew> {
        let crew = Crew(Arc::new(Shared { name, jobs: Mutex::default(), news: Condvar::new() }));
        crew.grow().map(|()| crew)
    }

    pub(super) fn run(&self, job: impl FnOnce() + Send + 'static) {
        let mut jobs = self.0.jobs();
        jobs.waiting.push_back(Box::new(job));
        let is_enough = jobs.idle >= jobs.waiting.len();
        drop(jobs);
        if is_enough || self.grow().is_err() {
            self.0.news.notify_one();
        }
    }

    fn grow(&self) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        let thread = std::thread::Builder::new().name(shared.name.to_owned());
        thread.spawn(move || std::iter::from_fn(|| shared.next()).for_each(|job| job())).map(drop)
    }
}

impl Drop for Crew {
    fn drop(&mut self) {
        self.0.jobs().closed = true;
        self.0.news.notify_all();
    }
}

impl Shared {
    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        // No job runs under it.
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next(&self) -> Option<Job> {
        let mut jobs = self.jobs();
        while jobs.waiting.is_empty() && !jobs.closed && jobs.idle < IDLE_MAX {
            jobs.idle += 1;
            jobs = self.news.wait(jobs).unwrap_or_else(PoisonError::into_inner);
            jobs.idle -= 1;
        }
        jobs.waiting.pop_front()
    }
}
