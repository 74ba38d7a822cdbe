//! What Linux does with a directory without asking the mount, and the mount's means to follow it.
//!
//! | module | Linux | the mount |
//! |---|---|---|
//! | [`locks`] | keeps a flock(2) of a directory on its own host | finds it, and takes it for the cluster |
//! | [`paths`] | answers getcwd(3) and `..` from names that it never checks | has it look the present names up |
//!
//! # Invariants
//!
//! * The thread of this module only keeps time. All work runs in `Dispatcher::pool`, so a reload
//!   waits for it.
//! * Each kind of work runs once at a time, and pauses for longer if it was costly.

use super::{ClientHandle, Dispatcher};
use crate::mount::continuity::Record;
use crate::mount::timed_queue::{Due, TimedQueue};
use crate::sync::locked;
use open::OpenDirs;
use std::sync::Mutex;
use std::time::{Duration, Instant};

mod flocks;
mod holders;
mod locks;
mod open;
mod paths;

/// Work pauses for this many times the processor time that it has used.
const PAUSE_FACTOR: u32 = 100;

/// The work that is repeated.
#[derive(Debug, Clone, Copy)]
enum Job {
    FollowRenames,
    ReleaseLocks,
}

impl Job {
    const ALL: [Job; 2] = [Job::FollowRenames, Job::ReleaseLocks];

    /// The time between a run of this cost and the next.
    fn pause(self, cost: Duration) -> Duration {
        let pause = PAUSE_FACTOR * cost;
        match self {
            Job::FollowRenames => pause.max(Duration::from_secs(1)),
            // Another host may be waiting.
            Job::ReleaseLocks => pause.clamp(locks::RELEASE_WAIT / 8, locks::RELEASE_WAIT / 2),
        }
    }
}

/// When a job runs next.
#[derive(Debug, Default)]
struct Turn {
    is_wanted: bool,
    is_running: bool,
    not_before: Option<Instant>,
}

/// The state of one mount.
#[derive(Debug, Default)]
pub(super) struct Directories {
    open: Mutex<OpenDirs>,
    turns: TimedQueue<[Turn; Job::ALL.len()]>,
}

impl Directories {
    /// Has a job run soon, and after any run that is in progress.
    fn want(&self, job: Job) {
        let was_wanted = std::mem::replace(&mut self.turns.lock()[job as usize].is_wanted, true);
        if !was_wanted {
            self.turns.wake();
        }
    }

    /// Waits until a job is due. `None` once it is closed.
    fn next(&self) -> Option<Job> {
        self.turns.next(|turns| {
            let now = Instant::now();
            let waiting = Job::ALL
                .into_iter()
                .zip(turns)
                .filter(|(_, turn)| turn.is_wanted && !turn.is_running);
            match waiting.min_by_key(|(_, turn)| turn.not_before) {
                None => Due::Idle,
                Some((_, Turn { not_before: Some(at), .. })) if now < *at => Due::After(*at - now),
                Some((job, turn)) => {
                    *turn = Turn { is_running: true, ..Turn::default() };
                    Due::Now(job)
                }
            }
        })
    }

    fn end(&self, job: Job, cost: Duration) {
        let turn = &mut self.turns.lock()[job as usize];
        turn.is_running = false;
        turn.not_before = Some(Instant::now() + job.pause(cost));
        self.turns.wake();
    }

    pub(super) fn save(&self, records: &mut Vec<Record>) {
        locked(&self.open).save(records);
    }

    pub(super) fn close(&self) {
        self.turns.close();
    }
}

/// The result of a job's run.
#[derive(Debug, Default)]
struct Run {
    /// The processor time that it has spent on `/proc`.
    cost: Duration,
    must_repeat: bool,
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Starts each job when it is due, until the dispatcher is closed.
    pub(super) fn tend_directories(&self) {
        while let Some(job) = self.directories.next()
            && let Some(this) = self.this.upgrade()
        {
            self.pool.run(move || {
                let run = match job {
                    Job::FollowRenames => this.follow_renames(),
                    Job::ReleaseLocks => this.release_directory_locks(),
                };
                if run.must_repeat {
                    this.directories.want(job);
                }
                this.directories.end(job, run.cost);
            });
        }
    }
}
