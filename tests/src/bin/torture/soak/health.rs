//! The oracle for `status`: a volume is not healthy while a worker fails or stands still, nor after
//! a program has got EIO or a node has logged an error.
//!
//! # Invariants
//!
//! * A *trouble* is a request without a reply, or a series of like requests that all fail.
//! * No host may keep answering "healthy" for [`GRACE`] while a trouble is older than [`AGE_MIN`].
//! * A *fault* is a [`Symptom`] on a host. It is *shown* once a later `status` on another host has
//!   reached a leader, and has a condition that explains it. A loss must be shown again after the
//!   recovery.
//! * No host may keep answering "healthy" for [`GRACE`] while a fault is not shown. Whatever else
//!   `status` says, each fault is shown within [`REPORT_MAX`] of the recovery.
//! * `status` runs only during such a trouble or fault, so a calm soak pays nothing.

use super::array;
use super::hosts::{Connector, report_in};
use super::symptoms::Symptom;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

/// The age from which `status` must know of a trouble.
const AGE_MIN: Duration = Duration::from_secs(60);
/// The time for a mount's report to reach the leader, and for requests to end after a recovery.
const GRACE: Duration = Duration::from_secs(15);
/// The time for a whole cluster to show a fault.
const REPORT_MAX: Duration = Duration::from_secs(30);
/// The length of an event that puts this oracle to the test.
pub(super) const LASTING: Duration = Duration::from_secs(90);
/// The script of a [`Connector`] that [`ask`] uses.
pub(super) const STATUS: &str = "timeout -s KILL 30 outrider status --json $DEVICE 2>&1";

/// The first and the last time at which something was seen.
type Span = (Instant, Instant);

/// What a `status` has said. The default stands for one that has failed.
#[derive(Debug, Default)]
pub(super) struct Answer {
    pub(super) is_healthy: bool,
    has_leader: bool,
    conditions: Vec<String>,
}

/// The occurrences of a symptom on a host, since it was last shown.
#[derive(Debug)]
struct Fault {
    /// The description of the first.
    text: String,
    since: Instant,
    is_shown: bool,
}

/// The troubles by their requests' descriptions, the faults, and the answers of `status`.
#[derive(Debug, Default)]
pub(super) struct Health {
    waiting: Vec<(String, Instant)>,
    failing: BTreeMap<String, Span>,
    faults: BTreeMap<(usize, Symptom), Fault>,
    /// The hosts whose programs and unsent reports a power cut has ended.
    powerless: BTreeSet<usize>,
    /// The end of the last event, until its incidents are accepted.
    recovered_at: Option<Instant>,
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

    pub(super) fn note_fault(&mut self, host: usize, symptom: Symptom, text: &str, now: Instant) {
        let is_waiting = self.faults.get(&(host, symptom)).is_some_and(|fault| !fault.is_shown);
        if !is_waiting && !self.powerless.contains(&host) {
            let fault = Fault { text: text.to_owned(), since: now, is_shown: false };
            self.faults.insert((host, symptom), fault);
        }
    }

    /// Excuses the faults of a host, until the next acceptance.
    pub(super) fn note_power_cut(&mut self, host: usize) {
        self.powerless.insert(host);
        self.faults.retain(|(other, _), _| *other != host);
    }

    /// Ends all series of failures and of answers.
    pub(super) fn note_recovery(&mut self, now: Instant) {
        self.failing.clear();
        self.healthy.clear();
        self.recovered_at = Some(now);

        // The leader that has shown a loss may be gone.
        for ((_, symptom), fault) in &mut self.faults {
            if *symptom == Symptom::Loss {
                fault.since = now;
                fault.is_shown = false;
            }
        }
    }

    /// Forgets the faults that are shown.
    pub(super) fn note_acceptance(&mut self) {
        self.faults.retain(|_, fault| !fault.is_shown);
        self.powerless.clear();
        self.recovered_at = None;
    }

    pub(super) fn are_faults_shown(&self) -> bool {
        self.faults.values().all(|fault| fault.is_shown)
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
        let is_due = self.overdue(now).next().is_some() || !self.are_faults_shown();
        self.healthy.retain(|_, _| is_due);
        is_due
    }

    /// Judges the answer of a `status` that has run during this span.
    pub(super) fn observe(
        &mut self,
        host: usize,
        (asked, now): Span,
        answer: &Answer,
    ) -> Result<(), String> {
        if answer.is_healthy {
            self.healthy.entry(host).or_insert(now);
        } else {
            self.healthy.remove(&host);
        }
        self.judge_faults(host, asked, answer)?;
        self.judge_troubles(host, (asked, now))
    }

    fn judge_faults(&mut self, host: usize, asked: Instant, answer: &Answer) -> Result<(), String> {
        for (&(origin, symptom), fault) in &mut self.faults {
            let wanted = symptom.conditions();
            let explains = answer.conditions.iter().any(|name| wanted.contains(&name.as_str()));
            fault.is_shown |=
                explains && answer.has_leader && host != origin && fault.since <= asked;

            let has_passed = |start: Option<Instant>, time| {
                start.is_some_and(|start| start.max(fault.since) + time <= asked)
            };
            let is_late = has_passed(self.healthy.get(&host).copied(), GRACE)
                || host != origin && has_passed(self.recovered_at, REPORT_MAX);
            if is_late && !fault.is_shown {
                let found = &answer.conditions;
                return Err(format!(
                    "status on host {host} has the conditions {found:?}, and none of {wanted:?}, \
                     {:.0?} after this on host {origin}: {}",
                    asked - fault.since,
                    fault.text
                ));
            }
        }
        Ok(())
    }

    fn judge_troubles(&self, host: usize, (asked, now): Span) -> Result<(), String> {
        let Some(&since) = self.healthy.get(&host) else { return Ok(()) };
        let is_missed = |(first, last): Span| first.max(since) + GRACE <= last.min(asked);
        let Some((request, verb, (first, last))) = self.overdue(now).find(|it| is_missed(it.2))
        else {
            return Ok(());
        };
        let age = last - first + AGE_MIN;
        Err(format!("status on host {host} says healthy, but {request} has {verb} for {age:.0?}"))
    }
}

/// The answer of `status` on a host, if it gives one.
pub(super) fn ask(status: &Connector, host: usize) -> Option<Answer> {
    let socket = File::from(status(host).ok()?);
    set_socket_timeout(&socket, Timeout::Recv, Some(GRACE)).ok()?;
    let report = report_in(&io::read_to_string(socket).ok()?)?;

    let names = array(&report["conditions"]).iter().filter_map(|found| found["name"].as_str());
    Some(Answer {
        is_healthy: report["state"].as_str()? == "healthy",
        has_leader: report["leader"]["answers"] == true,
        conditions: names.map(String::from).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::{Answer, Duration, Health, Instant, Symptom};

    /// The answer of a `status` with these conditions.
    fn answer(conditions: &[&str]) -> Answer {
        Answer {
            is_healthy: conditions.is_empty(),
            has_leader: !conditions.contains(&"no-leader"),
            conditions: conditions.iter().copied().map(String::from).collect(),
        }
    }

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
            health.observe(1, (now, now), &answer(&["full"])).unwrap();
            let said = answer(if is_healthy(*second) { &[] } else { &["full"] });
            health.poll_due(now) && health.observe(0, (now, now), &said).is_err()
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

    /// The second of the first violation after a fault on host 0, and a recovery in second 50.
    /// `said` gives the conditions on host 1. Those on host 0 would explain any fault.
    fn unshown(symptom: Symptom, said: fn(u64) -> &'static [&'static str]) -> Option<u64> {
        let start = Instant::now();
        let mut health = Health::default();
        health.note_fault(0, symptom, "a fault", start);

        (1..300).find(|second| {
            let now = start + Duration::from_secs(*second);
            if *second == 50 {
                health.note_recovery(now);
            }
            health.observe(0, (now, now), &answer(&["data-lost"])).unwrap();
            health.poll_due(now) && health.observe(1, (now, now), &answer(said(*second))).is_err()
        })
    }

    #[test]
    fn healthy_after_a_fault_is_a_violation() {
        for symptom in [Symptom::Loss, Symptom::Eio, Symptom::Error] {
            assert_eq!(unshown(symptom, |_| &[]), Some(16));
        }
    }

    #[test]
    fn outage_or_other_condition_does_not_show_a_fault() {
        assert_eq!(unshown(Symptom::Eio, |_| &["recent-eviction"]), Some(80));
        assert_eq!(unshown(Symptom::Loss, |_| &["calls-failing"]), Some(80));
        assert_eq!(unshown(Symptom::Loss, |_| &["no-leader", "data-lost"]), Some(80));
        assert_eq!(
            unshown(Symptom::Loss, |at| if at < 50 { &["no-leader"] } else { &[] }),
            Some(65)
        );
    }

    #[test]
    fn fault_may_be_shown_once_there_is_a_leader() {
        let said = |at| if at < 70 { &["no-leader"][..] } else { &["data-lost"] };
        assert_eq!(unshown(Symptom::Loss, said), None);
        assert_eq!(unshown(Symptom::Eio, |at| if at < 10 { &[] } else { &["path-failing"] }), None);
    }

    #[test]
    fn loss_must_outlast_the_recovery() {
        assert_eq!(
            unshown(Symptom::Loss, |at| if at < 40 { &["data-lost"] } else { &[] }),
            Some(65)
        );
    }

    #[test]
    fn earlier_answer_or_power_cut_does_not_cover_a_later_fault() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let mut health = Health::default();
        health.note_fault(0, Symptom::Eio, "a fault", start);
        health.note_power_cut(0);
        health.note_fault(0, Symptom::Loss, "a fault", start);
        assert!(health.are_faults_shown());

        health.note_acceptance();
        health.note_fault(0, Symptom::Eio, "a fault", later);
        health.observe(1, (start, later), &answer(&["calls-failing"])).unwrap();
        assert!(!health.are_faults_shown());

        health.observe(1, (later, later), &answer(&["calls-failing"])).unwrap();
        assert!(health.are_faults_shown());
        health.note_fault(0, Symptom::Eio, "another", later);
        assert!(!health.are_faults_shown());
    }
}
