//! The one way in which a node makes a fault known: it logs an error, and names its [`Condition`].
//!
//! ```text
//!   report() --+--> the log
//!              +--> the outbox --> the process's reporter --> the leader --> the health block
//! ```
//!
//! Nothing else can log an error, except a command that tells its own caller why it has failed. So
//! no fault is only in a log, where `outrider status` on another host cannot see it.
//!
//! # Invariants
//!
//! * A report never waits for the device, the network or the log.
//! * An incident stays in the outbox until a leader has made it durable. The outbox has a fixed
//!   size, and [drops nothing](outrider_core::format::incident).
//! * The incident that is being sent does not change, so the leader recognizes a repetition.

use super::host::clock_ms;
use super::log;
use super::procfs::host_name;
use crate::sync::{locked, unpoisoned};
use outrider_core::format::Ino;
use outrider_core::format::incident::{Incident, IncidentList};
use std::collections::BTreeMap;
use std::sync::{Condvar, LazyLock, Mutex};
use std::time::{Duration, Instant};

pub use outrider_core::format::incident::{Condition, IncidentKind};

/// The least time between two log lines about one kind of repeated fault.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The incidents of this process.
pub static OUTBOX: LazyLock<Outbox> = LazyLock::new(Outbox::default);

/// When each kind was last logged.
static LOGGED_AT: Mutex<BTreeMap<u8, Instant>> = Mutex::new(BTreeMap::new());

/// Logs an error, and has `outrider status` show it. `files` are those that it affects.
pub fn report(condition: impl Into<Condition>, files: &[Ino], message: &str) {
    log::fault(message);
    if let Condition::Incident(kind) = condition.into() {
        locked(&LOGGED_AT).insert(kind as u8, Instant::now());
        OUTBOX.add(&incident(kind, files, message));
    }
}

/// Like [`report`], for a fault that can occur at a high rate. Each one counts, but few are logged.
pub fn report_repeated(kind: IncidentKind, files: &[Ino], message: &str) {
    let logged_at = locked(&LOGGED_AT).get(&(kind as u8)).copied();
    match logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
        true => OUTBOX.add(&incident(kind, files, message)),
        false => report(kind, files, message),
    }
}

/// Logs an error of the server in this process. The server's core has made its incident.
pub fn log_server_error(_condition: Condition, message: &str) {
    log::fault(message);
}

fn incident(kind: IncidentKind, files: &[Ino], message: &str) -> Incident {
    let incident = Incident::new(kind, &host_name(), clock_ms(), message.as_bytes());
    incident.with_files(files.iter().copied())
}

/// Incidents that wait for a leader.
#[derive(Default)]
pub struct Outbox {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: IncidentList,
    sending: Option<Incident>,
    /// A thread waits for the outbox to become empty, so the reporter does not pause.
    is_urgent: bool,
}

impl State {
    fn unsent(&self) -> impl Iterator<Item = &Incident> {
        self.sending.iter().chain(self.waiting.iter())
    }
}

impl Outbox {
    /// Adds an incident that is logged already.
    pub fn add(&self, incident: &Incident) {
        locked(&self.state).waiting.add(incident);
        self.changed.notify_all();
    }

    /// Waits for an incident. Returns the same one until it [is sent](Self::on_sent).
    pub fn next(&self) -> Incident {
        let mut state = locked(&self.state);
        loop {
            // A fault that goes on must not keep a loss waiting.
            state.sending = state.sending.or_else(|| state.waiting.pop());
            match state.sending {
                Some(incident) => return incident,
                None => state = unpoisoned(self.changed.wait(state)),
            }
        }
    }

    /// Removes the incident that [`next`](Self::next) has returned.
    pub fn on_sent(&self) {
        locked(&self.state).sending = None;
        self.changed.notify_all();
    }

    /// Pauses the reporter, until the time has passed or a [flush](Self::flush) begins.
    pub fn pause(&self, time: Duration) {
        let state = locked(&self.state);
        let (mut state, _) =
            unpoisoned(self.changed.wait_timeout_while(state, time, |state| !state.is_urgent));
        state.is_urgent = false;
    }

    /// Whether an incident waits that is a loss.
    pub fn has_loss(&self) -> bool {
        locked(&self.state).unsent().any(Incident::is_loss)
    }

    /// Waits until a leader has all incidents, but no longer than `timeout`. Returns the others.
    pub fn flush(&self, timeout: Duration) -> Vec<Incident> {
        let until = Instant::now() + timeout;
        let mut state = locked(&self.state);
        while state.unsent().next().is_some() && Instant::now() < until {
            state.is_urgent = true;
            self.changed.notify_all();
            let left = until.saturating_duration_since(Instant::now());
            state = unpoisoned(self.changed.wait_timeout(state, left)).0;
        }
        state.unsent().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incident_stays_unchanged_until_it_is_sent_and_losses_go_first() {
        let outbox = Outbox::default();
        let add = |kind| outbox.add(&incident(kind, &[], "why"));
        add(IncidentKind::FailedCall);
        let first = outbox.next();
        add(IncidentKind::FailedCall);
        add(IncidentKind::LostWrite);
        assert_eq!(outbox.next(), first);
        assert_eq!(outbox.flush(Duration::ZERO).len(), 3);

        for kind in [IncidentKind::LostWrite, IncidentKind::FailedCall] {
            outbox.on_sent();
            assert_eq!(outbox.next().kind(), Some(kind));
            assert_eq!(outbox.has_loss(), kind.is_loss());
        }
        outbox.on_sent();
        assert_eq!(outbox.flush(Duration::from_secs(60)), []);
    }
}
