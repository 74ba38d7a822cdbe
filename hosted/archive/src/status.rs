//! The state of a volume's archiving, as any host can read it: for people, as JSON, and as metrics.

use crate::daemon::now_ms;
use crate::doubt;
use crate::error::{Error, Result};
use crate::mounted::{Call, Mounted};
use crate::names::Serial;
use crate::record::{BAD, RETRY};
use crate::report::{Counters, Errors, INCOMPLETE, Problem, Report};
use crate::state::{self, REBUILD, STATUS, State};
use crate::volume::{BLOCK, Ino, Volume, path_of};
use indicatif::HumanBytes;
use outrider_api::owner::PIN;
use outrider_util::command;
use outrider_util::plural::plural;
use outrider_util::shell::Name;
use prometheus::{Counter, Gauge, Registry, TextEncoder};
use serde::Serialize;
use std::collections::HashSet;

/// The waiters that are listed, longest wait first.
const WAITERS_SHOWN: usize = 20;
/// A longer wait makes the state degraded.
const WAIT_MS_MAX: u64 = 60_000;

#[derive(Debug, Serialize)]
pub(crate) struct Status {
    /// `ok`, `degraded` or `down`.
    pub(crate) state: &'static str,
    pub(crate) reasons: Vec<String>,
    agent: Option<Active>,
    target: String,
    total_bytes: u64,
    used_bytes: u64,
    held_bytes: u64,
    wait_bytes: u64,
    high_percent: u8,
    low_percent: u8,
    catalog: Option<Serial>,
    catalog_time_ms: Option<u64>,
    catalog_complete: bool,
    queued_files: u64,
    pub(crate) failing_files: u64,
    pinned_files: u64,
    pinned_bytes: u64,
    waiters_total: u64,
    waiters: Vec<Waiter>,
    errors: Errors,
    counters: Counters,
    problems: Vec<Located>,
}

#[derive(Debug, Serialize)]
struct Active {
    host: String,
    pid: u32,
    stage_only: bool,
}

#[derive(Debug, Serialize)]
struct Waiter {
    ino: Ino,
    path: Option<String>,
    offset: u64,
    waited_ms: u64,
}

#[derive(Debug, Serialize)]
struct Located {
    #[serde(flatten)]
    problem: Problem,
    path: Option<String>,
}

/// The number of files whose copy has failed or is bad, and inodes that cannot be read.
pub(crate) fn failing_files(volume: &Mounted, state: &State) -> Result<u64> {
    let mut failing: HashSet<Ino> = state.unreadable.iter().copied().collect();
    for index in [RETRY, BAD] {
        let mut after = (0, 0);
        while let entries = volume.index(index, after)?
            && let Some(last) = entries.last()
        {
            after = *last;
            failing.extend(entries.iter().map(|(_, ino)| *ino));
        }
    }
    Ok(failing.len() as u64)
}

impl Status {
    pub(crate) fn read(volume: &Mounted) -> Result<Status> {
        let (state, space, is_active) =
            (State::read(volume)?, volume.space()?, volume.is_locked()?);
        let mut report: Report = state::read(volume, STATUS)?.unwrap_or_default();
        report.expire_problems(now_ms());
        let is_rebuilding = volume.xattr(volume.lock_file(), REBUILD.as_bytes())?.is_some();
        let mut waiters = volume.api.waiters().call("list waiters")?;
        waiters.sort_by_key(|waiter| std::cmp::Reverse(waiter.waited));
        let waiter = |waiter: &outrider_api::Waiter| Waiter {
            ino: waiter.ino.0,
            path: path_of(volume, waiter.ino.0),
            offset: waiter.block.saturating_mul(BLOCK),
            waited_ms: waiter.waited.as_millis() as u64,
        };
        let located = |problem: Problem| Located { path: path_of(volume, problem.ino), problem };
        let Report { host, pid, stage_only, .. } = report.clone();
        let mut status = Status {
            state: "ok",
            reasons: Vec::new(),
            agent: (is_active && !is_rebuilding).then_some(Active { host, pid, stage_only }),
            target: report.target,
            total_bytes: space.total,
            used_bytes: space.used,
            held_bytes: volume.held_bytes()?.unwrap_or(0),
            wait_bytes: space.wait_bytes(report.high),
            high_percent: report.high,
            low_percent: report.low,
            catalog: state.head,
            catalog_time_ms: state.head.map(|_| state.head_ms),
            catalog_complete: state.base.is_some(),
            queued_files: report.queued,
            failing_files: failing_files(volume, &state)?,
            pinned_files: report.pinned_files,
            pinned_bytes: report.pinned_bytes,
            waiters_total: waiters.len() as u64,
            waiters: waiters.iter().take(WAITERS_SHOWN).map(waiter).collect(),
            errors: if is_active { report.errors } else { Errors::default() },
            counters: report.counters,
            problems: report.problems.into_iter().map(located).collect(),
        };
        let is_unverified = state::unverified(volume)?.is_some();
        let bad_catalog = doubt::bad_catalog(volume, &state)?.map(|(name, _)| name);
        status.judge(is_unverified, bad_catalog, is_rebuilding);
        Ok(status)
    }

    fn judge(&mut self, is_unverified: bool, bad_catalog: Option<Serial>, is_rebuilding: bool) {
        let mut reasons = Vec::new();
        match &self.agent {
            None if is_rebuilding => {
                reasons.push("a rebuild is not complete; if it has stopped, run it again".into());
            }
            None => reasons.push("no agent is running; start outrider archive run".into()),
            Some(agent) if agent.stage_only => reasons.push(
                "another volume owns the archive, so nothing is copied or released; if that is \
                 this one before a repair or a tune, or is gone, run outrider archive adopt"
                    .into(),
            ),
            Some(_) => {}
        }
        reasons.extend(is_unverified.then(|| state::VERIFY_REMEDY.into()));
        reasons.extend(bad_catalog.map(|name| {
            format!("catalog {name} is bad, so a rebuild would lack files until a sweep has ended")
        }));
        let Errors { copy, catalog, release, stage } = &self.errors;
        let held = [("staging", stage), ("copying", copy), ("the catalog", catalog)];
        for (what, error) in held.into_iter().chain([("releasing", release)]) {
            reasons.extend(error.iter().map(|error| format!("{what} is held up: {error}")));
        }
        // Otherwise any user could keep the alert on.
        let is_failure = |each: &Located| each.problem.message != INCOMPLETE;
        if self.problems.iter().any(|each| each.problem.object.is_some()) {
            reasons.push("objects are missing or corrupt; run outrider archive verify".into());
        } else if self.problems.iter().any(is_failure) || self.failing_files > 0 {
            reasons.push(
                "some files have failed; see the agent's log, and run outrider archive verify"
                    .into(),
            );
        }
        if self.high_percent > 0
            && self.used_bytes.checked_sub(self.wait_bytes).is_some_and(|it| it < self.held_bytes)
        {
            reasons.push(format!(
                "snapshots keep the volume above its high watermark with {}; run outrider snapshot \
                 auto, or delete some",
                HumanBytes(self.held_bytes)
            ));
        }
        // The agent may have no space to report that.
        let percent = self.total_bytes / 100;
        if self.used_bytes >= percent * u64::from(self.high_percent.max(99)) {
            reasons.push("the volume is full; if that lasts, delete or unpin files".into());
        }
        // With a watermark of 0 the volume is always above it.
        if self.pinned_bytes >= percent * u64::from(self.low_percent.max(10)) {
            reasons.push(format!(
                "pinned files keep the volume above its low watermark with {}; find the pins with \
                 {search}",
                HumanBytes(self.pinned_bytes),
                search = command!("outrider search-xattrs {}", Name(PIN))
            ));
        }
        if self.waiters.first().is_some_and(|waiter| waiter.waited_ms > WAIT_MS_MAX) {
            reasons.push("a program has waited for more than a minute; check the target".into());
        }
        self.state = match self.agent {
            None => "down",
            Some(_) if reasons.is_empty() => "ok",
            Some(_) => "degraded",
        };
        self.reasons = reasons;
    }

    /// The lines for people, verdict first.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.reasons.iter().map(|reason| format!("{}: {reason}", self.state)).collect();
        if lines.is_empty() {
            lines.push(format!("ok: archiving to {}", self.target));
        }
        let (count, bytes) = (&self.counters, HumanBytes);
        let age_s = |time_ms: u64| now_ms().saturating_sub(time_ms) / 1000;
        let agent = self.agent.as_ref().map(|it| format!("process {} on {}", it.pid, it.host));
        let catalog = self.catalog.zip(self.catalog_time_ms).map(|(name, time_ms)| {
            let rest = if self.catalog_complete { "" } else { "; the first sweep is in progress" };
            format!("{name}, {} s old{rest}", age_s(time_ms))
        });
        lines.extend([
            String::new(),
            format!("agent     {}", agent.as_deref().unwrap_or("none")),
            format!("target    {}", self.target),
            format!(
                "space     {} of {} used ({} %); releases from {} % down to {} %",
                bytes(self.used_bytes),
                bytes(self.total_bytes),
                self.used_bytes / (self.total_bytes / 100).max(1),
                self.high_percent,
                self.low_percent
            ),
            format!("catalog   {}", catalog.as_deref().unwrap_or("none")),
            format!(
                "to copy   {}, {} failing",
                plural(self.queued_files, "file"),
                self.failing_files
            ),
            format!(
                "copied    {}, {}",
                plural(count.copied_files, "file"),
                bytes(count.copied_bytes)
            ),
            format!(
                "released  {}, {}",
                plural(count.released_files, "file"),
                bytes(count.released_bytes)
            ),
            format!(
                "pinned    {}, {}",
                plural(self.pinned_files, "file"),
                bytes(self.pinned_bytes)
            ),
            format!(
                "staged    {}, {}",
                bytes(count.staged_bytes),
                plural(count.refusals, "refusal")
            ),
            format!("waiters   {}", self.waiters_total),
        ]);
        let name = |ino, path: &Option<String>| path.clone().unwrap_or(format!("inode {ino}"));
        for Waiter { ino, path, offset, waited_ms } in &self.waiters {
            lines.push(format!("  {} at {offset}, for {} s", name(*ino, path), waited_ms / 1000));
        }
        for Located { problem, path } in &self.problems {
            let (name, age_s) = (name(problem.ino, path), age_s(problem.time_ms));
            lines.push(format!("problem   {name}, {age_s} s ago: {}", problem.message));
        }
        lines
    }

    /// Prometheus' text format.
    pub(crate) fn metrics(&self) -> Result<String> {
        let count = &self.counters;
        let longest_ms = self.waiters.first().map_or(0, |waiter| waiter.waited_ms);
        let metrics: [(&str, u64, &str); 18] = [
            ("up", self.agent.is_some().into(), "Whether an agent is active."),
            ("healthy", (self.state == "ok").into(), "Whether the state is ok."),
            ("used_bytes", self.used_bytes, "Used space of the volume."),
            ("size_bytes", self.total_bytes, "Size of the volume."),
            ("catalog_time_seconds", self.catalog_time_ms.unwrap_or(0) / 1000, "Last catalog."),
            ("queued_files", self.queued_files, "Files that wait for their copy."),
            ("failing_files", self.failing_files, "Files whose copy has failed."),
            ("pinned_bytes", self.pinned_bytes, "Bytes that pins have kept from release."),
            ("problems", self.problems.len() as u64, "Listed problems with files and objects."),
            ("waiters", self.waiters_total, "Waits for offline data, on all hosts."),
            ("longest_wait_seconds", longest_ms / 1000, "Age of the oldest of those."),
            ("copied_files_total", count.copied_files, "Files copied and read back."),
            ("copied_bytes_total", count.copied_bytes, "Bytes copied and read back."),
            ("released_files_total", count.released_files, "Files released."),
            ("released_bytes_total", count.released_bytes, "Bytes released."),
            ("staged_bytes_total", count.staged_bytes, "Bytes staged."),
            ("refusals_total", count.refusals, "Waits that were ended with an error."),
            ("catalogs_total", count.catalogs, "Catalogs written."),
        ];
        let encode = || {
            let registry = Registry::new_custom(Some("outrider_archive".into()), None)?;
            for (name, value, help) in metrics {
                if name.ends_with("_total") {
                    let counter = Counter::new(name, help)?;
                    counter.inc_by(value as f64);
                    registry.register(Box::new(counter))?;
                } else {
                    let gauge = Gauge::new(name, help)?;
                    gauge.set(value as f64);
                    registry.register(Box::new(gauge))?;
                }
            }
            TextEncoder::new().encode_to_string(&registry.gather())
        };
        encode().map_err(|error| Error::Refused(format!("cannot encode the metrics: {error}")))
    }
}
