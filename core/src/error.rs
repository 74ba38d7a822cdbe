//! The reasons why an operation stops: it must wait, or it has failed.
//!
//! Restartable functions return `Result<T, Stop>`. [`Stop::Wait`] is not an error: the caller parks
//! the request, and runs the same function again from the top once the awaited event has occurred.
//! Such a function makes no externally visible change before its last `?`.

use core::fmt;
use outrider_hal::{BlockNo, IoError};

/// The reason why a restartable function did not finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Run the function again from the top after this event.
    Wait(Wait),
    /// The operation failed.
    Fail(Error),
}

/// The event that a parked request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Completion of the I/O on this block.
    Block(BlockNo),
    /// A free frame in the block cache. One waiter is woken for each frame that becomes free.
    Frame,
    /// The next commit. The open one has no room for the request's changes.
    Commit,
    /// No event. Tests inject this to check that the function is restartable.
    Again,
}

/// The reason why an operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Error {
    /// A block is corrupt, or does not match the reference to it.
    Corrupt {
        /// Address of the block that was read.
        blkno: BlockNo,
        /// The check that failed.
        what: Corruption,
    },
    /// A read or write of a block failed.
    Io {
        /// Address of the block.
        blkno: BlockNo,
        /// The device's error.
        error: IoError,
    },
    /// The volume has no space for the operation.
    NoSpace,
    /// The record to be created already exists.
    Exists,
    /// The record does not exist.
    NotFound,
}

/// The check that a block failed. The variants are in the order of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Corruption {
    /// The checksum doesn't match the bytes.
    Checksum,
    /// The block is of a different kind.
    Kind,
    /// The block belongs to a different volume.
    Volume,
    /// The block was written for another address.
    Misdirected,
    /// The block is older or newer than the referenced version.
    Stale,
    /// A count, length or offset points outside the block.
    Bounds,
    /// The items are unsorted, or outside the key range given by their parent.
    Order,
    /// The tree level is not the one expected from the parent.
    Level,
    /// A reserved byte is not zero.
    Reserved,
    /// A field has an invalid value.
    Value,
    /// Two structures that must agree are inconsistent.
    Mismatch,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Corruption::Checksum => "wrong checksum",
            Corruption::Kind => "wrong kind of block",
            Corruption::Volume => "block of another volume",
            Corruption::Misdirected => "misdirected write",
            Corruption::Stale => "wrong version",
            Corruption::Bounds => "field out of bounds",
            Corruption::Order => "keys out of order",
            Corruption::Level => "wrong tree level",
            Corruption::Reserved => "reserved byte in use",
            Corruption::Value => "invalid value",
            Corruption::Mismatch => "inconsistent structures",
        })
    }
}

impl Corruption {
    /// Returns true if a stale root can cause this error, because the referenced address has been
    /// reused for other data.
    #[must_use]
    pub fn is_stale(self) -> bool {
        match self {
            Corruption::Checksum
            | Corruption::Kind
            | Corruption::Volume
            | Corruption::Misdirected
            | Corruption::Stale => true,
            Corruption::Bounds
            | Corruption::Order
            | Corruption::Level
            | Corruption::Reserved
            | Corruption::Value
            | Corruption::Mismatch => false,
        }
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Fail(error)
    }
}

impl From<Wait> for Stop {
    fn from(wait: Wait) -> Stop {
        Stop::Wait(wait)
    }
}
