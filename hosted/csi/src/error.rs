//! The driver's errors. All are gRPC statuses, also those of commands, which print the message.

use outrider_hosted::sys::log;
use rustix::io::Errno;
use std::fmt::Display;
use std::io;
use tonic::{Code, Status};

pub(crate) type Result<T> = std::result::Result<T, Status>;

/// Turns a system error into a status.
pub(crate) trait Context<T> {
    /// `action` completes the sentence "cannot ...".
    fn cannot(self, action: impl Display) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for std::result::Result<T, E> {
    fn cannot(self, action: impl Display) -> Result<T> {
        self.map_err(|error| {
            let error = error.into();
            let code = match Errno::from_io_error(&error) {
                Some(Errno::NOSPC | Errno::DQUOT) => Code::ResourceExhausted,
                Some(Errno::NOTCONN | Errno::CONNABORTED) => Code::Unavailable,
                _ => Code::Internal,
            };
            Status::new(code, format!("cannot {action}: {error}"))
        })
    }
}

/// `None` in place of one expected error.
pub(crate) fn unless<T>(
    expected: Errno,
    result: rustix::io::Result<T>,
) -> rustix::io::Result<Option<T>> {
    match result {
        Err(error) if error == expected => Ok(None),
        result => result.map(Some),
    }
}

/// Whether a change was made. It is no error that the volume has no space for it.
pub(crate) fn had_space(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.code() == Code::ResourceExhausted => Ok(false),
        result => result.map(|()| true),
    }
}

/// Turns the refusal to delete a tree that a job needs into an error that is retried early.
pub(crate) fn retry_if_needed(error: Status) -> Status {
    match error.code() {
        Code::FailedPrecondition => Status::unavailable(error.message()),
        _ => error,
    }
}

/// The log of a step that is repeated. It shows an error once, until the result changes.
#[derive(Default)]
pub(crate) struct ErrorLog {
    last: Option<String>,
}

impl ErrorLog {
    /// Logs a new error, or returns the value.
    pub(crate) fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        let message = result.as_ref().err().map(|error| error.message().to_owned());
        if message != self.last {
            message.iter().for_each(|message| log::warn(message));
            self.last = message;
        }
        result.ok()
    }
}
