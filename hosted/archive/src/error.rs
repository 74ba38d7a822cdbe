//! The archiver's errors, by what the caller can do about them.

use rustix::io::Errno;
use std::fmt;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Error {
    /// A call of the volume failed.
    Volume { call: &'static str, errno: Errno },
    /// The target is down, full or refuses the credentials. A later attempt may succeed.
    Store(String),
    /// The target works, but an object is missing, corrupt or unreadable.
    Object { name: String, problem: String },
    /// Another agent or volume has taken over, or this agent is stopping.
    Deposed,
    /// The operator must act. The text says how.
    Refused(String),
}

impl Error {
    pub(crate) fn object(name: &str, problem: impl Into<String>) -> Error {
        Error::Object { name: name.to_owned(), problem: problem.into() }
    }

    pub(crate) fn is(&self, wanted: Errno) -> bool {
        matches!(self, Error::Volume { errno, .. } if *errno == wanted)
    }

    /// Whether the file was deleted, or no longer has the version in question.
    pub(crate) fn is_stale(&self) -> bool {
        self.is(Errno::STALE) || self.is(Errno::NOENT)
    }

    /// Whether a file could not be opened because a program has a lease on it.
    pub(crate) fn is_leased(&self) -> bool {
        self.is(Errno::WOULDBLOCK)
    }

    /// Whether a file's owner can cause this as a problem of that file. No user may be able to make
    /// the volume degraded.
    pub(crate) fn is_caused_by_user(&self) -> bool {
        match self {
            Error::Store(_) | Error::Object { .. } => false,
            Error::Volume { errno, .. } => *errno != Errno::IO,
            Error::Deposed | Error::Refused(_) => true,
        }
    }

    /// Whether the same call may succeed later, on the same mount.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Error::Store(_)) || self.is(Errno::NOSPC)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Volume { call, .. } if self.is_leased() => {
                write!(f, "cannot {call}: a program keeps a lease on it")
            }
            Error::Volume { call, errno } => write!(f, "cannot {call}: {errno}"),
            Error::Store(text) => write!(f, "the target is unavailable: {text}"),
            Error::Object { name, problem } => write!(f, "object {name}: {problem}"),
            Error::Deposed => f.write_str("another agent has taken over"),
            Error::Refused(text) => f.write_str(text),
        }
    }
}

/// Names the call of the volume that an error of the system came from.
pub(crate) trait During<T> {
    fn during(self, call: &'static str) -> Result<T>;
}

impl<T, E: Into<std::io::Error>> During<T> for std::result::Result<T, E> {
    fn during(self, call: &'static str) -> Result<T> {
        let errno = |error: E| Errno::from_io_error(&error.into()).unwrap_or(Errno::IO);
        self.map_err(|error| Error::Volume { call, errno: errno(error) })
    }
}

/// `None` if the file was deleted or changed meanwhile.
pub(crate) fn unless_stale<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_stale() => Ok(None),
        result => result.map(Some),
    }
}
