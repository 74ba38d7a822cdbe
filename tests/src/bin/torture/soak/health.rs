//! The oracle for `status`: a volume is not healthy while a worker fails or stands still.
//!
//! # Invariants
//!
//! * A *trouble* is a request without a reply, or a series of like requests that all fail.
//! * No host may keep answering "healthy" for [`GRACE`] while a trouble is older than [`AGE_MIN`].
//! * `status` runs only during such a trouble, so a short soak pays nothing.

use super::hosts::{Connector, report_in};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

/// The age from which `status` must know of a trouble.
const AGE_MIN: Duration = Duration::from_secs(60);
/// The time for a mount's report to reach the leader, and for requests to end after a recovery.
const GRACE: Duration = Duration::from_secs(15);
/// The length of an event that puts this oracle to the test.
pub(super) const LASTING: Duration = Duration::from_secs(90);
/// The script of a [`Connector`] that [`says_healthy`] uses.
pub(super) const STATUS: &str = "timeout -s KILL 30 outrider status --json $DEVICE 2>&1";

/// The first and the last time at which something was seen.
type Span = (Instant, Instant);

/// The troubles by their requests' descriptions, and the answers of `status`.
#[derive(Debug, Default)]
pub(super) struct Health {
    waiting: Vec<(String, Instant)>,
    failing: BTreeMap<String, Span>,
    /// The hosts whose last answers were all "healthy", each with the time of the first.
    healthy: BTreeMap<usize, Instant>,
}

impl Health {
    pub(super) fn begin(&mut self, request: &str, now: Instant) {
        self.waiting.push((request.to_owned(), now));
    }

    pub(super) fn end(&mut self, request: &str, (begun, now): Span, has_failed: bool) {
        self.waiting.retain(|(other, since)| (other.as_str(), *since) != (request, begun));
        if has_failed {
            self.failing.entry(request.to_owned()).or_insert((begun, now)).1 = now;
        } else {
            self.failing.remove(request);
        }
    }

    /// Ends all series of failures and of answers.
    pub(super) fn note_recovery(&mut self) {
        self.failing.clear();
        self.healthy.clear();
    }

    /// The troubles, each with the part of its time in which `status` must know of it.
    fn overdue(&self, now: Instant) -> impl Iterator<Item = (&String, &str, Span)> {
        let waiting = self.waiting.iter().map(move |(it, since)| (it, "waited", (*since, now)));
        let all = waiting.chain(self.failing.iter().map(|(it, span)| (it, "failed", *span)));
        all.map(|(request, verb, (first, last))| (request, verb, (first + AGE_MIN, last)))
            .filter(|(.., (first, last))| first < last)
    }

    /// Whether `status` has to be asked. If not, its earlier answers no longer count.
    pub(super) fn poll_due(&mut self, now: Instant) -> bool {
        let is_due = self.overdue(now).next().is_some();
        self.healthy.retain(|_, _| is_due);
        is_due
    }

    /// Judges the answer of a `status` that has run during this span.
    pub(super) fn observe(
        &mut self,
        host: usize,
        (asked, now): Span,
        is_healthy: bool,
    ) -> Result<(), String> {
        if !is_healthy {
            self.healthy.remove(&host);
            return Ok(());
        }
        let since = *self.healthy.entry(host).or_insert(now);
        let is_missed = |(first, last): Span| first.max(since) + GRACE <= last.min(asked);
        let Some((request, verb, (first, last))) = self.overdue(now).find(|it| is_missed(it.2))
        else {
            return Ok(());
        };
        let age = last - first + AGE_MIN;
        Err(format!("status on host {host} says healthy, but {request} has {verb} for {age:.0?}"))
    }
}

/// The verdict of `status` on a host, if it gives one.
pub(super) fn says_healthy(status: &Connector, host: usize) -> Option<bool> {
    let socket = File::from(status(host).ok()?);
    set_socket_timeout(&socket, Timeout::Recv, Some(GRACE)).ok()?;
    Some(report_in(&io::read_to_string(socket).ok()?)?["state"].as_str()? == "healthy")
}

#[cfg(test)]
mod tests {
    use super::{Duration, Health, Instant};

    /// The second of the first violation. `reply` tells whether a request ends then, and fails.
    fn violation(reply: fn(u64) -> Option<bool>, is_healthy: fn(u64) -> bool) -> Option<u64> {
        let (mut health, start) = (Health::default(), Instant::now());
        let mut begun = start;
        health.begin("a put", begun);
        (1..300).find(|second| {
            let now = start + Duration::from_secs(*second);
            if let Some(has_failed) = reply(*second) {
                health.end("a put", (std::mem::replace(&mut begun, now), now), has_failed);
                health.begin("a put", now);
            }
            // Neither another request's success nor another host's warning is an excuse.
            health.end("a get", (now, now), false);
            health.observe(1, (now, now), false).unwrap();
            health.poll_due(now) && health.observe(0, (now, now), is_healthy(*second)).is_err()
        })
    }

    #[test]
    fn healthy_during_a_long_stall_or_series_of_failures_is_a_violation() {
        assert_eq!(violation(|_| None, |_| true), Some(76));
        assert_eq!(violation(|_| Some(true), |_| true), Some(76));
        assert_eq!(violation(|_| None, |second| second >= 100), Some(115));
    }

    #[test]
    fn short_or_reported_trouble_is_no_violation() {
        assert_eq!(violation(|second| (second % 70 == 0).then_some(false), |_| true), None);
        assert_eq!(violation(|second| Some(second % 50 != 0), |_| true), None);
        assert_eq!(violation(|second| Some(second < 110), |it| !(70..100).contains(&it)), None);
    }
}
