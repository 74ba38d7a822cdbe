//! The description of a metadata block that is corrupt or unreadable.
//!
//! Nodes log it and report it to the leader, which shows it in `outrider status` and rewrites the
//! block if its contents can be recovered.

use super::block::Magic;
use super::{BlockNo, RunId};
use crate::error::{Corruption, Error};

/// The reason why a block could not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The block failed this check.
    Corrupt(Corruption),
    /// The device reported a read error.
    Unreadable,
}

impl Cause {
    /// The block and the cause of a failed read. `None` if the error is not about a block.
    #[must_use]
    pub fn of(error: &Error) -> Option<(BlockNo, Cause)> {
        match *error {
            Error::Corrupt { blkno, what } => Some((blkno, Cause::Corrupt(what))),
            Error::Io { blkno, .. } => Some((blkno, Cause::Unreadable)),
            Error::NoSpace | Error::Exists | Error::NotFound => None,
        }
    }
}

/// A metadata block that is corrupt or unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadBlock {
    /// Its address.
    pub blkno: BlockNo,
    /// The kind of block that belongs there.
    pub kind: Magic,
    /// The `seq` that its header should have: a run's ID, or the commit that wrote a tree node. 0
    /// if it is unknown.
    pub seq: u64,
    /// Why it could not be used.
    pub cause: Cause,
    /// Whether its contents are available from other blocks, so that nothing is lost.
    pub is_recovered: bool,
}

impl BadBlock {
    /// The run that the block belongs to, if any.
    #[must_use]
    pub fn run(&self) -> Option<RunId> {
        let of_run = matches!(
            self.kind,
            Magic::RunItems | Magic::RunIndex | Magic::RunFilter | Magic::RunParity
        );
        of_run.then_some(RunId(self.seq))
    }
}
