//! The options of a run that updates a replica, and its report.

use super::error::Files;

/// What a run does with a state that the source cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Start {
    /// It fails.
    #[default]
    Continue,
    /// It goes back to the newest snapshot that the source has too.
    Rebase {
        /// Whether it may discard newer snapshots for that.
        may_discard: bool,
    },
    /// It discards the state in any case.
    Again,
}

/// The choices of the operator.
#[derive(Debug, Clone, Copy, Default)]
pub struct SyncOptions {
    /// How the run begins.
    pub start: Start,
    /// Whether to list snapshots that have corrupt or unreadable data on the source.
    pub accepts_bad_data: bool,
    /// Whether a source that is not in use may have nothing newer.
    pub accepts_stale_source: bool,
}

/// What a successful run has to report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Synced {
    /// The files with old blocks that differ on the source. The replica has kept its own.
    pub kept: Files,
    /// The files whose old blocks were bad on the replica, and are corrected.
    pub corrected: Files,
    /// The files whose bad data was accepted.
    pub accepted: Files,
}
