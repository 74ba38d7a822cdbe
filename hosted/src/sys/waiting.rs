//! The notice with which a command says what it waits for.
//!
//! # Invariants
//!
//! * A wait gives at most one notice. It comes from another thread, so the wait may be a blocking
//!   call, and is never prolonged by a diagnosis.
//! * Without a terminal, only [`Waiting::logged`] and [`Waiting::logged_after`] give one: scripts
//!   expect only errors.

use super::log;
use nix::sys::signal::SigSet;
use std::io::{IsTerminal, stderr};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

const TERMINAL_DELAY: Duration = Duration::from_secs(3);
/// Longer than an election with the default lease, which is not worth a line in a log.
const LOG_DELAY: Duration = Duration::from_secs(10);

/// A wait, which ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Waiting {
    _end: Option<Sender<()>>,
}

impl Waiting {
    /// Begins a wait. `what` follows the words "waiting for".
    pub fn on(what: impl Into<String>) -> Waiting {
        let what = what.into();
        Waiting::diagnosed(|| Some(what))
    }

    /// Begins a wait whose cause, if it has one, is looked for when the notice is due.
    pub fn diagnosed(what: impl FnOnce() -> Option<String> + Send + 'static) -> Waiting {
        if stderr().is_terminal() { Waiting::logged(what) } else { Waiting { _end: None } }
    }

    /// The same for a daemon, whose log gets the notice too.
    pub fn logged(what: impl FnOnce() -> Option<String> + Send + 'static) -> Waiting {
        let delay = if stderr().is_terminal() { TERMINAL_DELAY } else { LOG_DELAY };
        Waiting::logged_after(delay, what)
    }

    /// Begins a wait of a daemon, whose notice is due after `delay`.
    pub fn logged_after(
        delay: Duration,
        what: impl FnOnce() -> Option<String> + Send + 'static,
    ) -> Waiting {
        let (end, ended) = channel();
        let lasts = move |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        let thread = std::thread::Builder::new().name("wait-notice".to_owned()).spawn(move || {
            // Signals must interrupt the waiting thread.
            if SigSet::all().thread_block().is_ok()
                && lasts(delay)
                && let Some(what) = what()
                && lasts(Duration::ZERO)
            {
                log::notice(&format!("waiting for {what}"));
            }
        });
        // The command works without the notice.
        Waiting { _end: thread.is_ok().then_some(end) }
    }
}
