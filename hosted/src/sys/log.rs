//! Logging through `tracing`: the process-wide filter, and the functions for operator messages.
//!
//! ```text
//!   core's Tracer --> events ---------------------------------------+
//!                                                                   v
//!   fault::report(), warn(), notice(), info() ----> subscriber --> queue --> output
//!                                                       ^
//!   OUTRIDER_LOG, -v, -q, --log-level, -o log= --> filter <-- control
//! ```
//!
//! # Invariants
//!
//! * One event is one line. Control characters are escaped.
//! * Errors pass every filter. A node logs them only [with a condition](super::fault).
//! * In a daemon, a stalled log blocks only [the thread that writes it](start_thread).
//!
//! # Why the subscriber is our own
//!
//! * `tracing-journald` waits for a stalled journald without a limit. It does not escape control
//!   characters, and cannot fall back to syslog.
//! * `Targets` of `tracing-subscriber` has no level between `info` and `warn`, and accepts a
//!   misspelled topic. The core, which is `no_std`, needs [`Filter`] anyway to skip disabled events
//!   at the source, so `Targets` and `reload` would only hold a second copy of it.

mod events;
pub(super) mod filter;
mod output;
mod queue;
mod subscriber;

pub(crate) use events::Forwarder;
pub use filter::{apply, current, set_level};
pub use output::to_system_log;
pub use outrider_core::trace::{Directives, Filter, Level};
pub use queue::{flush, start_thread};

use std::process::Command;
use subscriber::install;

/// The environment variable with the initial filter.
const ENVIRONMENT: &str = "OUTRIDER_LOG";

/// Sets logging up for the program, with the filter from the environment.
pub fn init() {
    install();
    if let Some(text) = std::env::var_os(ENVIRONMENT).filter(|text| !text.is_empty()) {
        let text = text.to_string_lossy();
        match Directives::parse(&text) {
            Ok(directives) => apply(&directives),
            Err(error) => warn(&format!("ignoring {ENVIRONMENT}={text}: {error}")),
        }
    }
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if output::is_system_log() {
            // The process ends, which `status` shows as a broken mount or a server that is down.
            fault(&panic.to_string());
        }
        // The events before a panic are the ones that explain it.
        flush();
        default_hook(panic);
    }));
}

/// Makes a child process start with this process's current filter.
pub fn pass_filter_to(command: &mut Command) {
    command.env(ENVIRONMENT, current().to_string());
}

/// Tells the caller of a command why it has failed. Its exit code must say so too.
pub fn command_error(message: &str) {
    at(Level::Error, message);
}

/// Logs a fault of a node.
pub(super) fn fault(message: &str) {
    at(Level::Error, message);
}

/// Logs a condition that an operator should look at.
pub fn warn(message: &str) {
    at(Level::Warning, message);
}

/// Logs a change of state. This is the least severe level that is shown by default.
pub fn notice(message: &str) {
    at(Level::Notice, message);
}

/// Logs a routine event, which `-v` shows.
pub fn info(message: &str) {
    at(Level::Info, message);
}

fn at(level: Level, message: &str) {
    install();
    match level {
        Level::Error => tracing::error!("{message}"),
        Level::Warning => tracing::warn!("{message}"),
        // `tracing` has no such level. The subscriber recognises the field.
        Level::Notice => tracing::info!(notice = true, "{message}"),
        Level::Info => tracing::info!("{message}"),
        Level::Debug => tracing::debug!("{message}"),
        Level::Trace => tracing::trace!("{message}"),
    }
}
