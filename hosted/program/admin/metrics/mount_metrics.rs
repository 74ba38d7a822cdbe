//! A mount's counters and latencies, as metrics.
//!
//! # Invariants
//!
//! * A hung or dead mount does not block a scrape. It is reported in `outrider_mount_works`.

use super::export_metrics::ExportLatencies;
use super::float;
use super::page::Page;
use super::quota_metrics;
use crate::admin::local_mounts::MountHealth;
use crate::admin::virtual_xattr::{text, try_value};
use crate::failure::Failure;
use outrider_api::quota::Listing;
use outrider_core::metrics::definitions as m;
use outrider_hosted::mount::{COUNTERS_XATTR, LATENCIES_XATTR, LATENCY_BUCKETS};
use outrider_hosted::sys::mountinfo::status_xattr_name;
use outrider_hosted::sys::timed_call::RepeatedCall;
use rustix::io::Errno;
use std::path::Path;
use std::time::Duration;

/// Timeout for the mount's reply.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// The state label of a mount that times out.
const HANGS: &str = "hangs";
/// The state label of a mount whose process has exited.
const DEAD: &str = "dead";

/// The contents of a mount's counter and latency attributes.
pub(crate) struct MountMetrics {
    pub(crate) counters: String,
    pub(crate) latencies: String,
    pub(crate) exports: ExportLatencies,
    /// Lists the quota accounts, which needs the leader.
    pub(crate) accounts: Option<Box<dyn Fn() -> Option<Listing> + Send>>,
}

impl MountMetrics {
    /// Queries the mount at `at`.
    pub(crate) fn query(at: &Path) -> Result<MountMetrics, Failure> {
        static QUERY: RepeatedCall = RepeatedCall::new();
        let at = at.to_owned();
        let answer = QUERY.with_timeout(MOUNT_TIMEOUT, move || MountMetrics::read(&at));
        answer.unwrap_or_else(|_| Ok(MountMetrics::state_only(HANGS)))
    }

    fn read(at: &Path) -> Result<MountMetrics, Failure> {
        if try_value(at, &status_xattr_name(at, COUNTERS_XATTR)) == Err(Errno::NOTCONN) {
            return Ok(MountMetrics::state_only(DEAD));
        }
        let (path, counters) = (at.to_owned(), text(at, COUNTERS_XATTR)?);
        Ok(MountMetrics {
            accounts: Some(Box::new(move || quota_metrics::query(&path))),
            exports: ExportLatencies::read(at, &counters)?,
            counters,
            latencies: text(at, LATENCIES_XATTR)?,
        })
    }

    /// Metrics with only a state, for a mount that cannot reply.
    fn state_only(state: &str) -> MountMetrics {
        MountMetrics {
            counters: format!("state.{state} 1\n"),
            latencies: String::new(),
            exports: ExportLatencies::default(),
            accounts: None,
        }
    }

    pub(super) fn health(&self) -> MountHealth {
        match self.counters.strip_prefix("state.").and_then(|rest| rest.split(' ').next()) {
            Some(HANGS) => MountHealth::Hung(Vec::new()),
            Some(DEAD) => MountHealth::Dead,
            _ => MountHealth::of(&self.counters),
        }
    }

    pub(super) fn show(&self, page: &mut Page) {
        let (mut state, mut groups) = ("", Vec::new());
        for line in self.counters.lines() {
            let Some((name, value)) = line.split_once(' ') else { continue };
            let Some((group, name)) = name.split_once('.') else { continue };
            match group {
                "state" => state = name,
                _ => groups.push((group, name, float(value.parse().unwrap_or(0)))),
            }
        }
        page.add(
            &m::MOUNT_WORKS,
            &[(&[("state", state)], f64::from(u8::from(state == "mounted")))],
        );
        for (group, family, label) in [
            ("io_bytes", &m::MOUNT_IO_BYTES_TOTAL, "direction"),
            ("cache_bytes", &m::MOUNT_DATA_CACHE_BYTES, "part"),
            ("sent", &m::MOUNT_REQUESTS_SENT_TOTAL, "kind"),
            ("mount", &m::MOUNT_EVENTS_TOTAL, "event"),
            ("compaction", &m::MOUNT_COMPACTIONS_TOTAL, "event"),
            ("exports", &m::MOUNT_EXPORTS, "state"),
            ("export_io", &m::MOUNT_EXPORT_IO_TOTAL, "kind"),
        ] {
            let of = groups.iter().filter(|(of, ..)| *of == group);
            let labels: Vec<_> = of.map(|(_, name, value)| ([(label, *name)], *value)).collect();
            let samples: Vec<_> =
                labels.iter().map(|(labels, value)| (&labels[..], *value)).collect();
            page.add(family, &samples);
        }
        for (_, name, value) in groups.iter().filter(|(of, ..)| *of == "file_locks") {
            let family = match *name {
                "held" => &m::MOUNT_FILE_LOCKS_HELD,
                "awaited" => &m::MOUNT_FILE_LOCKS_AWAITED,
                _ => continue,
            };
            page.add(family, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "retained") {
            page.add(&m::MOUNT_AWAITING_FENCE, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "offline") {
            page.add(&m::MOUNT_AWAITING_DATA, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "lost_files") {
            page.add(&m::MOUNT_LOST_FILES_OPEN, &[(&[], *value)]);
        }
        let took = self.latencies.lines().filter_map(|line| {
            let mut words = line.split(' ');
            let operation = words.next()?;
            let numbers: Option<Vec<u64>> = words.map(|word| word.parse().ok()).collect();
            let (sum_ns, counts) =
                numbers?.split_first().map(|(sum, counts)| (*sum, counts.to_vec()))?;
            (counts.len() == LATENCY_BUCKETS).then_some((
                vec![("operation", operation)],
                sum_ns,
                counts,
            ))
        });
        page.add_latencies(&m::MOUNT_OPERATION_SECONDS, took);
        self.exports.show(page);
    }
}
