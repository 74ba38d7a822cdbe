//! A mount's counters and latencies, as metrics.
//!
//! # Invariants
//!
//! * A hung or dead mount does not block a scrape. It is reported in `outrider_mount_works`.

use super::float;
use super::page::Page;
use super::quota_metrics;
use crate::admin::virtual_xattr::{text, try_value};
use crate::failure::Failure;
use outrider_api::quota::Listing;
use outrider_hosted::mount::{COUNTERS_XATTR, LATENCIES_XATTR, LATENCY_BUCKETS};
use outrider_hosted::sys::mountinfo::status_xattr_name;
use rustix::io::Errno;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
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
    /// Lists the quota accounts, which needs the leader.
    pub(crate) accounts: Option<Box<dyn Fn() -> Option<Listing> + Send>>,
}

impl MountMetrics {
    /// Queries the mount at `at`.
    pub(crate) fn query(at: &Path) -> Result<MountMetrics, Failure> {
        /// Set while a query is in flight, so that a hung mount blocks at most one thread.
        static IN_FLIGHT: AtomicBool = AtomicBool::new(false);
        if IN_FLIGHT.swap(true, Ordering::SeqCst) {
            return Ok(MountMetrics::state_only(HANGS));
        }
        let (sender, answer) = channel();
        let at = at.to_owned();
        thread::spawn(move || {
            let answer = MountMetrics::read(&at);
            IN_FLIGHT.store(false, Ordering::SeqCst);
            // The receiver may have timed out.
            let _ = sender.send(answer);
        });
        answer.recv_timeout(MOUNT_TIMEOUT).unwrap_or_else(|_| Ok(MountMetrics::state_only(HANGS)))
    }

    fn read(at: &Path) -> Result<MountMetrics, Failure> {
        if try_value(at, &status_xattr_name(at, COUNTERS_XATTR)) == Err(Errno::NOTCONN) {
            return Ok(MountMetrics::state_only(DEAD));
        }
        let path = at.to_owned();
        Ok(MountMetrics {
            accounts: Some(Box::new(move || quota_metrics::query(&path))),
            counters: text(at, COUNTERS_XATTR)?,
            latencies: text(at, LATENCIES_XATTR)?,
        })
    }

    /// Metrics with only a state, for a mount that cannot reply.
    fn state_only(state: &str) -> MountMetrics {
        MountMetrics {
            counters: format!("state.{state} 1\n"),
            latencies: String::new(),
            accounts: None,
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
        page.gauge(
            "outrider_mount_works",
            "Whether the client is active; the label gives its state",
            &[(&[("state", state)], f64::from(u8::from(state == "mounted")))],
        );
        for (group, family, label, help) in [
            (
                "sent",
                "outrider_mount_requests_sent_total",
                "kind",
                "Requests sent to servers, by kind",
            ),
            ("mount", "outrider_mount_events_total", "event", "Events in the client, by kind"),
            (
                "compaction",
                "outrider_mount_compactions_total",
                "event",
                "Compaction work that the client did for the leader",
            ),
        ] {
            let of = groups.iter().filter(|(of, ..)| *of == group);
            let labels: Vec<_> = of.map(|(_, name, value)| ([(label, *name)], *value)).collect();
            let samples: Vec<_> =
                labels.iter().map(|(labels, value)| (&labels[..], *value)).collect();
            page.counter(family, help, &samples);
        }
        for (_, name, value) in groups.iter().filter(|(of, ..)| *of == "file_locks") {
            let (family, help) = match *name {
                "held" => (
                    "outrider_mount_file_locks_held",
                    "flock and fcntl locks held through this mount",
                ),
                "awaited" => (
                    "outrider_mount_file_locks_awaited",
                    "flock and fcntl locks awaited through this mount",
                ),
                _ => continue,
            };
            page.gauge(family, help, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "retained") {
            let help = "Requests that wait because an evicted client may still write their file";
            page.gauge("outrider_mount_awaiting_fence", help, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "offline") {
            let help = "Requests that wait for offline data on this mount";
            page.gauge("outrider_mount_awaiting_data", help, &[(&[], *value)]);
        }
        for (.., value) in groups.iter().filter(|(of, ..)| *of == "lost_files") {
            let help = "Open files that fail with EIO since an eviction";
            page.gauge("outrider_mount_lost_files_open", help, &[(&[], *value)]);
        }
        let took = self.latencies.lines().filter_map(|line| {
            let mut words = line.split(' ');
            let operation = words.next()?;
            let numbers: Option<Vec<u64>> = words.map(|word| word.parse().ok()).collect();
            let (sum_ns, counts) =
                numbers?.split_first().map(|(sum, counts)| (*sum, counts.to_vec()))?;
            (counts.len() == LATENCY_BUCKETS).then_some((operation, sum_ns, counts))
        });
        page.operations(took);
    }
}
