//! The files that wait for their copy: those of the data feed, and those to try again.
//!
//! # Invariants
//!
//! * [`Backlog::done`] passes a file only when its job has finished.
//! * A file has at most one job. If it is named again meanwhile, the job runs once more, and that
//!   run holds back only what has named it again.

use crate::context::Context;
use crate::copy::Job;
use crate::error::Result;
use crate::names::Serial;
use crate::record::RETRY;
use crate::volume::{Feed, Ino, Position};
use std::collections::{BTreeMap, VecDeque};

/// The feed is not read while there are this many jobs.
const JOBS_MAX: usize = 1024;
/// How long a job is deferred, and how many are, so that they cannot keep the others out.
const DEFERRED_MS_MAX: u64 = 5000;
const DEFERRED_MAX: usize = JOBS_MAX / 4;

/// A file that the feed has passed, and that a catalog has found without a copy.
#[derive(Debug, Clone, Copy)]
struct Missed {
    /// Its `data_seq`, until its job has been repeated.
    seq: Option<u64>,
    /// The requests for a sync above this one wait for its job.
    above: u64,
}

#[derive(Debug)]
struct Scheduled {
    /// Where a successor must resume the feed to meet this file.
    resume: Position,
    /// The same for the entry that has named it again.
    again: Option<Position>,
    missed: Option<Missed>,
    begun: Serial,
    /// When it was first deferred.
    deferred_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Backlog {
    /// All entries up to here have got a job.
    pub(crate) read: Position,
    jobs: BTreeMap<Ino, Scheduled>,
    ready: VecDeque<Job>,
    /// Jobs whose files have a lease, which their holders are about to give up.
    deferred: Vec<Job>,
    /// The feed's stable transaction at various times. Only the first may be older than the
    /// settle time.
    stable: VecDeque<(u64, u64)>,
    /// The place in the index of retries, while it is being read, and the time up to which.
    retrying: Option<((u64, Ino), u64)>,
}

impl Backlog {
    pub(crate) fn new(read: Position) -> Backlog {
        let (jobs, ready, deferred, stable) = Default::default();
        Backlog { read, jobs, ready, deferred, stable, retrying: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.jobs.len()
    }

    pub(crate) fn done(&self) -> Position {
        self.jobs.values().map(|job| job.resume).fold(self.read, Position::min)
    }

    /// The lowest name that a copy in progress can have, if new ones get `next`.
    pub(crate) fn settled(&self, next: Serial) -> Serial {
        self.jobs.values().map(|job| job.begun).fold(next, Serial::min)
    }

    /// Whether a request for a sync must wait for a file that the feed has missed.
    pub(crate) fn holds_back(&self, request: u64) -> bool {
        self.jobs.values().any(|job| job.missed.is_some_and(|missed| missed.above < request))
    }

    /// Schedules the file of an entry that the feed has passed, for the requests above one. Returns
    /// whether it had no job.
    pub(crate) fn schedule_missed(
        &mut self,
        Position(seq, ino): Position,
        resume: Position,
        above: u64,
        begun: Serial,
    ) -> bool {
        let is_new = !self.jobs.contains_key(&ino);
        if is_new {
            self.schedule(ino, resume, begun);
        }
        self.jobs.entry(ino).and_modify(|job| {
            let above = job.missed.map_or(above, |old| old.above);
            job.missed = Some(Missed { seq: Some(seq), above });
        });
        is_new
    }

    fn schedule(&mut self, ino: Ino, resume: Position, begun: Serial) {
        if let Some(job) = self.jobs.get_mut(&ino) {
            job.again = Some(resume);
            return;
        }
        let (again, missed, deferred_ms) = Default::default();
        self.jobs.insert(ino, Scheduled { resume, again, missed, begun, deferred_ms });
        self.ready.push_back(Job { ino, begun });
    }

    pub(crate) fn take(&mut self) -> Option<Job> {
        self.ready.pop_front()
    }

    /// Whether a job that has made no copy must be repeated, because it may have run before a
    /// missed file got its name. `is_unchanged` tells whether the file still has a `data_seq`.
    pub(crate) fn was_early(&mut self, job: Job, is_unchanged: impl FnOnce(u64) -> bool) -> bool {
        let seq = self.jobs.get_mut(&job.ino).and_then(|job| job.missed.as_mut()?.seq.take());
        seq.is_some_and(is_unchanged)
    }

    pub(crate) fn finish(&mut self, job: Job, must_repeat: bool) {
        if let Some(scheduled) = self.jobs.get_mut(&job.ino).filter(|_| !must_repeat) {
            let Some(resume) = scheduled.again.take() else {
                self.jobs.remove(&job.ino);
                return;
            };
            (scheduled.resume, scheduled.missed) = (resume, None);
        }
        self.ready.push_back(job);
    }

    /// Keeps a job for [`resume_deferred`](Self::resume_deferred). If this returns false, the
    /// caller must finish the job.
    pub(crate) fn defer(&mut self, job: Job, now_ms: u64) -> bool {
        let Some(scheduled) = self.jobs.get_mut(&job.ino) else { return false };
        let since_ms = *scheduled.deferred_ms.get_or_insert(now_ms);
        let may_wait =
            now_ms.abs_diff(since_ms) < DEFERRED_MS_MAX && self.deferred.len() < DEFERRED_MAX;
        self.deferred.extend(may_wait.then_some(job));
        may_wait
    }

    pub(crate) fn resume_deferred(&mut self) {
        self.ready.extend(self.deferred.drain(..));
    }

    /// Schedules the files whose last change has settled, or is in a transaction up to `urgent`.
    /// Returns whether there are more.
    pub(crate) fn read_feed(
        &mut self,
        cx: &Context<'_>,
        now_ms: u64,
        urgent: u64,
        begun: Serial,
    ) -> Result<bool> {
        let is_old =
            |(time_ms, _): &&(u64, u64)| now_ms.saturating_sub(*time_ms) >= cx.policy.settle_ms;
        while self.jobs.len() < JOBS_MAX {
            let page = cx.volume.changes(Feed::Data, self.read)?;
            if self.stable.back().is_none_or(|(_, stable)| *stable < page.stable) {
                self.stable.push_back((now_ms, page.stable));
            }
            while self.stable.get(1).is_some_and(|next| is_old(&next)) {
                self.stable.pop_front();
            }
            let settled = self.stable.iter().rfind(is_old).map_or(0, |(_, seq)| *seq);
            let limit = Position::end_of(page.stable.min(settled.max(urgent)));
            for entry in page.entries.iter().take_while(|entry| **entry <= limit) {
                self.schedule(entry.1, self.read, begun);
                self.read = *entry;
            }
            if page.entries.last().is_none_or(|last| *last > limit) {
                self.read = self.read.max(limit);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Begins a pass over the retries that are due by a time.
    pub(crate) fn retry_until(&mut self, due_ms: u64) {
        let (after, until) = self.retrying.unwrap_or_default();
        self.retrying = Some((after, until.max(due_ms)));
    }

    /// Continues that pass.
    pub(crate) fn read_retries(
        &mut self,
        cx: &Context<'_>,
        resume: Position,
        begun: Serial,
    ) -> Result<()> {
        while let Some((after, due_ms)) = self.retrying
            && self.jobs.len() < JOBS_MAX
        {
            let entries = cx.volume.index(RETRY, after)?;
            // Only a clock that was ahead has put an entry beyond this time.
            let latest_ms = due_ms.saturating_add(cx.policy.retry_file_ms.saturating_mul(2));
            let is_due = |time_ms: u64| time_ms <= due_ms || time_ms > latest_ms;
            for (_, ino) in entries.iter().filter(|(time_ms, _)| is_due(*time_ms)) {
                // A job that outlasts the pause between retries would otherwise never end.
                if !self.jobs.contains_key(ino) {
                    self.schedule(*ino, resume, begun);
                }
            }
            let next =
                |last: &(u64, Ino)| if is_due(last.0) { *last } else { (latest_ms, Ino::MAX) };
            self.retrying = entries.last().map(|last| (next(last), due_ms));
        }
        Ok(())
    }
}
