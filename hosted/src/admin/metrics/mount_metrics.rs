//! What a mount says of itself, as metrics.
//!
//! # Invariants
//!
//! * A mount that hangs, or is dead, keeps nobody waiting: that it doesn't work is what it says.

use super::float;
use super::page::Page;
use crate::admin::virtual_xattr::{asked, text};
use crate::failure::Failure;
use outrider_hosted::mount::{COUNTERS_XATTR, LATENCIES_XATTR, RANGES};
use outrider_hosted::sys::mountinfo::telling_xattr;
use rustix::io::Errno;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// How long a mount may take to answer.
const ANSWER: Duration = Duration::from_secs(2);
/// The state of one that takes longer.
const HANGS: &str = "hangs";
/// The state of one whose process is gone.
const DEAD: &str = "dead";

/// The texts by which a mount tells of itself.
#[derive(Debug)]
pub(crate) struct Told {
    pub(crate) counters: String,
    pub(crate) latencies: String,
}

impl Told {
    /// Asks the mount at this path.
    pub(crate) fn ask(at: &Path) -> Result<Told, Failure> {
        /// Somebody still waits for a mount that hangs: one is enough.
        static WAITS: AtomicBool = AtomicBool::new(false);
        if WAITS.swap(true, Ordering::SeqCst) {
            return Ok(Told::only(HANGS));
        }
        let (told, answer) = channel();
        let at = at.to_owned();
        thread::spawn(move || {
            let answer = Told::wait(&at);
            WAITS.store(false, Ordering::SeqCst);
            // Nobody may wait any more.
            let _ = told.send(answer);
        });
        answer.recv_timeout(ANSWER).unwrap_or_else(|_| Ok(Told::only(HANGS)))
    }

    fn wait(at: &Path) -> Result<Told, Failure> {
        if asked(at, &telling_xattr(at, COUNTERS_XATTR)) == Err(Errno::NOTCONN) {
            return Ok(Told::only(DEAD));
        }
        Ok(Told { counters: text(at, COUNTERS_XATTR)?, latencies: text(at, LATENCIES_XATTR)? })
    }

    /// What one would say that is in this state and can't speak.
    fn only(state: &str) -> Told {
        Told { counters: format!("state.{state} 1\n"), latencies: String::new() }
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
            "Whether the mount works, or what it does instead",
            &[(&[("state", state)], f64::from(u8::from(state == "mounted")))],
        );
        for (group, family, label, help) in [
            (
                "sent",
                "outrider_mount_requests_sent_total",
                "kind",
                "Requests that the mount has sent to servers",
            ),
            ("mount", "outrider_mount_events_total", "event", "What has happened in the mount"),
            (
                "compaction",
                "outrider_mount_compactions_total",
                "event",
                "What the mount has merged for the server",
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
                "held" => ("outrider_mount_file_locks_held", "Locks that programs hold"),
                "awaited" => ("outrider_mount_file_locks_awaited", "Locks that programs wait for"),
                _ => continue,
            };
            page.gauge(family, help, &[(&[], *value)]);
        }
        let took = self.latencies.lines().filter_map(|line| {
            let mut words = line.split(' ');
            let operation = words.next()?;
            let numbers: Option<Vec<u64>> = words.map(|word| word.parse().ok()).collect();
            let (sum_ns, counts) =
                numbers?.split_first().map(|(sum, counts)| (*sum, counts.to_vec()))?;
            (counts.len() == RANGES).then_some((operation, sum_ns, counts))
        });
        page.operations(took);
    }
}
