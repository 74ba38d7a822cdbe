//! The threads of a running agent, and its life as a standby.
//!
//! ```text
//!   standby --- gets the lock ---> session: catalogs, copies, releases, stages, report
//!      ^---- deposed, or the mount fails ---+
//! ```
//!
//! # Invariants
//!
//! * The agent may be killed at any moment, so it handles no signal.
//! * Staging has its own threads, and needs neither a term nor a writable target.
//! * A session that meets a failure of the mount forgets all that is not committed.

use crate::agent::Agent;
use crate::backend::Target;
use crate::context::{Context, Policy};
use crate::copy::{self, Job};
use crate::error::{Error, Result};
use crate::faults::Faults;
use crate::mounted::Mounted;
use crate::names;
use crate::parallel::lock;
use crate::release::{Requests, Review, release};
use crate::report::{Activity, Report, THRESHOLDS, Thresholds, log};
use crate::stage::{self, Stager};
use crate::state::{self, REBUILD, STATUS};
use crate::volume::Volume;
use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Condvar, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

/// How long after the last waiter the agent expects more.
const BUSY_TIME: Duration = Duration::from_secs(10);
/// The pause after a listing, for each waiter in it. Otherwise each new one would cost a listing.
const LISTING_PAUSE: Duration = Duration::from_micros(100);

pub(crate) struct Daemon {
    pub(crate) path: PathBuf,
    pub(crate) target: Target,
    pub(crate) target_name: String,
    pub(crate) endpoint: Option<String>,
    pub(crate) policy: Policy,
    pub(crate) poll: Duration,
    pub(crate) stage_poll: Duration,
}

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

impl Daemon {
    /// Runs until an error that only the operator can correct.
    pub(crate) fn run(&self, first: Mounted) -> Error {
        let is_read_only = |mount: StatVfs| mount.f_flag.contains(StatVfsMountFlags::RDONLY);
        // A mount that does not answer is a reason to stand by, which the session finds.
        if statvfs(&self.path).is_ok_and(is_read_only) {
            return Error::Refused(format!(
                "cannot use {}: the mount is read-only; use a mount that can write",
                self.path.display()
            ));
        }
        let (mut opened, mut said) = (Ok(first), String::new());
        loop {
            let news = match opened.map(|mounted| self.try_session(&mounted)) {
                Ok(Err(error @ Error::Refused(_))) => return error,
                Ok(Ok(why)) => format!("standing by: {why}"),
                Ok(Err(error)) | Err(error) => format!("standing by: {error}"),
            };
            if said != news {
                log(&news);
                said = news;
            }
            std::thread::sleep(self.poll);
            opened = Mounted::open(&self.path, true);
        }
    }

    /// Works for as long as it can. Returns the reason if it cannot begin.
    fn try_session(&self, mounted: &Mounted) -> Result<&'static str> {
        // A repair or a tune may have changed the identity since the last session.
        self.target.bind(&mounted.identity())?;
        // A rebuild holds the lock too, and must get it back after an interruption.
        if mounted.xattr(mounted.lock_file(), REBUILD.as_bytes())?.is_some() {
            return Ok("the volume's rebuild is not complete");
        }
        if !mounted.acquire()? {
            return Ok("another agent is active");
        }
        if mounted.xattr(mounted.lock_file(), REBUILD.as_bytes())?.is_some() {
            return Ok("the volume's rebuild is not complete");
        }
        let cx = Context::new(mounted, &self.target, self.policy.clone());
        let last: Report = state::read(mounted, STATUS).ok().flatten().unwrap_or_default();
        let mut report = cx.report();
        report.host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        (report.pid, report.target) = (std::process::id(), self.target_name.clone());
        report.endpoint.clone_from(&self.endpoint);
        (report.high, report.low) = (self.policy.high, self.policy.low);
        (report.counters, report.problems) = (last.counters, last.problems);
        drop(report);
        let (start, end, ended) = (Instant::now(), Mutex::new(None), Condvar::new());
        let session = Session { daemon: self, cx: &cx, start, end, ended };
        Err(session.run(mounted))
    }
}

struct Session<'a> {
    daemon: &'a Daemon,
    cx: &'a Context<'a>,
    start: Instant,
    /// The first error that a thread could not handle.
    end: Mutex<Option<Error>>,
    ended: Condvar,
}

impl Session<'_> {
    fn run(&self, mounted: &Mounted) -> Error {
        let (cx, daemon, stager) = (self.cx, self.daemon, &Stager::default());
        let (to_copy, jobs) = mpsc::channel();
        let (to_finish, results) = mpsc::channel();
        let jobs = &Mutex::new(jobs);
        std::thread::scope(|scope| {
            let mut is_staging = false;
            // Not before the target is known to be the right one, lest readers be refused.
            let mut begin_staging = || {
                if std::mem::replace(&mut is_staging, true) {
                    return;
                }
                scope.spawn(|| self.find_waiters(stager));
                for _ in 0..stage::threads(cx) {
                    let work = || stager.work(cx, &|| self.now_ms(), daemon.poll).map(drop);
                    scope.spawn(move || self.every(Duration::ZERO, work));
                }
                scope.spawn(|| self.guess(stager));
                scope.spawn(|| self.release());
                scope.spawn(|| self.serve_requests());
            };
            scope.spawn(|| {
                let mut faults = Faults::default();
                self.every(daemon.poll, || {
                    self.tell_faults(mounted, &mut faults);
                    self.publish(mounted)
                });
            });
            scope.spawn(|| self.every(daemon.poll, || mounted.maintain_lock()));
            for _ in 0..cx.policy.threads {
                let to_finish = to_finish.clone();
                scope.spawn(move || self.copy_jobs(jobs, &to_finish));
            }
            self.every(Duration::from_millis(cx.policy.retry_ms), || {
                let started = Agent::start(cx);
                // An outage or a full volume says nothing against the target.
                if started.as_ref().map_or_else(Error::is_transient, |_| true) {
                    begin_staging();
                }
                let Some(agent) = self.note(Activity::Catalog, started)? else { return Ok(()) };
                let was_stage_only =
                    std::mem::replace(&mut cx.report().stage_only, agent.is_none());
                match agent {
                    Some(agent) => return self.coordinate(agent, &to_copy, &results),
                    None if was_stage_only => {}
                    None => log("another volume owns the archive: this agent only stages"),
                }
                Ok(())
            });
            drop(to_copy);
        });
        lock(&self.end).take().unwrap_or(Error::Deposed)
    }

    /// The monotonic time. This also reads the wall clock for the context.
    fn now_ms(&self) -> u64 {
        let monotonic_ms = self.start.elapsed().as_millis() as u64;
        self.cx.skew_ms.store(now_ms().wrapping_sub(monotonic_ms).cast_signed(), Ordering::Relaxed);
        monotonic_ms
    }

    fn is_over(&self) -> bool {
        self.cx.is_stopping.load(Ordering::Relaxed)
    }

    fn sleep(&self, time: Duration) {
        drop(self.ended.wait_timeout_while(lock(&self.end), time, |end| end.is_none()));
    }

    /// Repeats a step until the session ends. An error ends it.
    fn every(&self, pause: Duration, mut step: impl FnMut() -> Result<()>) {
        while !self.is_over() {
            if let Err(error) = step() {
                lock(&self.end).get_or_insert(error);
                self.cx.is_stopping.store(true, Ordering::Relaxed);
                self.ended.notify_all();
            }
            self.sleep(pause);
        }
    }

    /// Reports the outcome of an activity. `None` if it should be tried again.
    fn note<T>(&self, activity: Activity, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.is_transient() || matches!(error, Error::Object { .. }) => {
                self.cx.report().set_error(activity, Some(&error));
                Ok(None)
            }
            Err(error) => Err(error),
            Ok(value) => {
                self.cx.report().set_error(activity, None);
                Ok(Some(value))
            }
        }
    }

    /// The timeouts serve to try again.
    fn find_waiters(&self, stager: &Stager) {
        let (daemon, mut busy_until) = (self.daemon, Instant::now());
        self.every(Duration::ZERO, || {
            let is_busy = Instant::now() < busy_until;
            let timeout = if is_busy { daemon.stage_poll.min(daemon.poll) } else { daemon.poll };
            let waiters = self.cx.volume.await_waiters(timeout)?;
            if !waiters.is_empty() {
                busy_until = Instant::now() + BUSY_TIME;
            }
            let pause = LISTING_PAUSE.saturating_mul(waiters.len() as u32).min(timeout);
            stager.poll(self.cx, self.now_ms(), waiters);
            self.sleep(pause);
            Ok(())
        });
    }

    fn guess(&self, stager: &Stager) {
        while !self.is_over() {
            stager.guess(self.cx, &|| self.now_ms(), self.daemon.poll);
        }
    }

    fn release(&self) {
        let mut review = Review::default();
        self.every(self.daemon.poll, || {
            self.note(Activity::Release, release(self.cx, self.now_ms()))?;
            review.step(self.cx, self.now_ms())
        });
    }

    fn serve_requests(&self) {
        let mut requests = Requests::default();
        self.every(self.daemon.poll, || {
            while !self.is_over() {
                match requests.step(self.cx, self.now_ms()) {
                    Ok(true) => {}
                    Err(error) if !error.is_transient() => return Err(error),
                    // The next round tries again.
                    Ok(false) | Err(_) => break,
                }
            }
            Ok(())
        });
    }

    /// Has `outrider status` show what keeps the agent from working.
    fn tell_faults(&self, volume: &Mounted, faults: &mut Faults) {
        let Some(fault) = faults.poll(Instant::now(), &mut self.cx.report()) else { return };
        if let Err(error) = volume.api.report_archiver_fault(&fault) {
            log(&format!("cannot tell the volume of a fault: {error}"));
        }
    }

    /// Stores the report for `status`, and the thresholds for users.
    fn publish(&self, volume: &Mounted) -> Result<()> {
        let cx = self.cx;
        cx.report().expire_problems(now_ms());
        let report = cx.report().clone();
        let Policy { high, low, pin_limit, min_resident_ms, .. } = cx.policy;
        let (pinned_bytes, is_releasing) =
            (report.pinned_bytes, cx.is_pressed.load(Ordering::Relaxed));
        let thresholds =
            Thresholds { high, low, pin_limit, min_resident_ms, pinned_bytes, is_releasing };
        let thresholds = names::json(&(!report.stage_only).then_some(thresholds));
        let report = report.emit();
        let is_stored = |name: &str, value| {
            Ok(volume.xattr(volume.lock_file(), name.as_bytes())?.as_ref() == Some(value))
        };
        let attempt = || -> Result<()> {
            if !is_stored(STATUS, &report)? {
                volume.set_xattr(volume.lock_file(), STATUS, &report)?;
            }
            if is_stored(THRESHOLDS, &thresholds)? {
                Ok(())
            } else {
                volume.tell_users(&thresholds)
            }
        };
        // The next round tries again.
        attempt().or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })
    }

    fn copy_jobs(&self, jobs: &Mutex<mpsc::Receiver<Job>>, done: &mpsc::Sender<Finished>) {
        loop {
            let job = lock(jobs).recv().ok().filter(|_| !self.is_over());
            let Some(job) = job else { return };
            let result = copy::copy(self.cx, job);
            // Before the job returns, lest another thread repeat it at once.
            if let Some(error) = result.as_ref().err().filter(|error| error.is_transient()) {
                self.cx.report().set_error(Activity::Copy, Some(error));
                self.sleep(Duration::from_millis(self.cx.policy.retry_ms));
            }
            if done.send((job, result)).is_err() {
                return;
            }
        }
    }

    fn coordinate(
        &self,
        mut agent: Agent<'_>,
        to_copy: &mpsc::Sender<Job>,
        results: &mpsc::Receiver<Finished>,
    ) -> Result<()> {
        let (daemon, policy) = (self.daemon, &self.cx.policy);
        log(&format!("archiving {} to {}", daemon.path.display(), daemon.target_name));
        let (mut follow_at, mut catalog_at, mut has_more) = (Instant::now(), Instant::now(), false);
        while !self.is_over() {
            if Instant::now() >= follow_at || has_more && agent.jobs() <= 4 * policy.threads {
                has_more = agent.follow(self.now_ms())?;
                follow_at = Instant::now() + daemon.poll;
            }
            while let Some(job) = agent.take_job() {
                to_copy.send(job).map_err(|_| Error::Deposed)?;
            }
            if Instant::now() >= catalog_at {
                let written = match agent.catalog(self.now_ms()) {
                    // Staging must go on.
                    Err(error @ Error::Refused(_)) => {
                        self.cx.report().set_error(Activity::Catalog, Some(&error));
                        None
                    }
                    result => self.note(Activity::Catalog, result)?,
                };
                let pause = match written {
                    Some(true) => Duration::ZERO,
                    Some(false) => daemon.poll,
                    None => Duration::from_millis(policy.retry_ms),
                };
                catalog_at = Instant::now() + pause;
            }
            let wait = follow_at.min(catalog_at).saturating_duration_since(Instant::now());
            for (job, result) in results.recv_timeout(wait).into_iter().chain(results.try_iter()) {
                agent.finish(self.now_ms(), job, result)?;
            }
        }
        Ok(())
    }
}

type Finished = (Job, Result<bool>);
