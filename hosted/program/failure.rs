//! The error type of all commands, and the exit codes that they share.

/// Exit code of an invalid command line.
pub(crate) const USAGE: u8 = 2;
/// Exit code of a `check` or `repair` that failed, as in fsck(8).
pub(crate) const FSCK_OPERATIONAL_ERROR: u8 = 8;
/// Exit code of an invalid `check` or `repair` command line, as in fsck(8).
pub(crate) const FSCK_USAGE: u8 = 16;

/// An error that ends a command.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The exit code of the process.
    pub(crate) status: u8,
    /// A one-line message for the operator, with the remedy if there is one.
    pub(crate) what: String,
}

impl Failure {
    /// Creates a failure with exit code 1.
    pub(crate) fn new(what: impl Into<String>) -> Failure {
        Failure { status: 1, what: what.into() }
    }
}
