//! What the operations on a replica need from their caller.

use super::clones::BadBlock;
use crate::repair::options::Progress;

/// The clock, the entropy and the operator.
pub trait Host {
    /// The time in seconds since 1970. No decision about data depends on it.
    fn now_s(&mut self) -> i64;

    /// A random number.
    fn random(&mut self) -> u32;

    /// Reports how far the work has come.
    fn on_progress(&mut self, progress: Progress);

    /// Reports something that the operator should know, although the work goes on.
    fn warn(&mut self, what: &str);

    /// Tells of blocks that clones of the replica may share, before the replica corrects them.
    fn on_bad_blocks(&mut self, found: &[BadBlock]);
}
