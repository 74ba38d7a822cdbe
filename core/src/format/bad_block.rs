//! The description of a metadata block that is corrupt or unreadable.
//!
//! Nodes log it and report it to the leader, which shows it in `outrider status` and rewrites the
//! block if its contents can be recovered.

use super::block::Magic;
use super::{BlockNo, RunId};
use crate::error::{Corruption, Error};
use core::fmt;

/// The reason why a block could not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The block failed this check.
    Corrupt(Corruption),
    /// The device reported a read error.
    Unreadable,
}

impl Cause {
    /// Whether the block has the right header and checksum, and its contents are invalid. Neither a
    /// stale root nor the path to the device can cause that.
    #[must_use]
    pub fn is_in_contents(self) -> bool {
        matches!(self, Cause::Corrupt(what) if !what.is_stale())
    }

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

impl fmt::Display for BadBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Magic::Super => "super block",
            Magic::Quorum => "quorum block",
            Magic::Root => "root block",
            Magic::Btree => "tree node",
            Magic::RunItems => "item block",
            Magic::RunIndex => "index block",
            Magic::RunFilter => "filter block",
            Magic::RunParity => "parity block",
            Magic::JournalEntry => "journal entry",
            Magic::EvictionEpoch => "eviction epoch block",
            Magic::Admin => "admin block",
        };
        let cause = match self.cause {
            Cause::Unreadable => "the device cannot read it",
            Cause::Corrupt(Corruption::Checksum) => "bad checksum",
            Cause::Corrupt(Corruption::Kind) => "it holds another kind of block",
            Cause::Corrupt(Corruption::Volume) => "it holds a block of another volume",
            Cause::Corrupt(Corruption::Misdirected) => "it holds a block for another address",
            Cause::Corrupt(Corruption::Stale) => "it holds another version",
            Cause::Corrupt(Corruption::Bounds) => "a length or offset is out of bounds",
            Cause::Corrupt(Corruption::Order) => "its keys are out of order",
            Cause::Corrupt(Corruption::Level) => "it has the wrong tree level",
            Cause::Corrupt(Corruption::Reserved) => "a reserved byte is not zero",
            Cause::Corrupt(Corruption::Value) => "a field is invalid",
            Cause::Corrupt(Corruption::Mismatch) => "it contradicts another structure",
        };
        write!(f, "block {} ({kind}", self.blkno)?;
        if let Some(run) = self.run() {
            write!(f, " of run {run}")?;
        }
        let state = if self.cause == Cause::Unreadable { "unreadable" } else { "corrupt" };
        write!(f, ") is {state}: {cause}")
    }
}
