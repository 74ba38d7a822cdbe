//! Lock modes and their compatibility.

use crate::error::Corruption;

/// The access that a lock grants to its holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Mode {
    /// No access: the lock is not held.
    Null = 0,
    /// Read, shared with other readers.
    Read = 1,
    /// Read and write, exclusive.
    Write = 2,
    /// Write without reading, shared with other write-only holders.
    WriteOnly = 3,
}

impl Mode {
    /// Parses a mode from its wire value.
    pub const fn parse(number: u8) -> Result<Mode, Corruption> {
        match number {
            0 => Ok(Mode::Null),
            1 => Ok(Mode::Read),
            2 => Ok(Mode::Write),
            3 => Ok(Mode::WriteOnly),
            _ => Err(Corruption::Value),
        }
    }

    /// Returns true if a holder in this mode may read.
    #[must_use]
    pub const fn reads(self) -> bool {
        match self {
            Mode::Null | Mode::WriteOnly => false,
            Mode::Read | Mode::Write => true,
        }
    }

    /// Returns true if a holder in this mode may write.
    #[must_use]
    pub const fn writes(self) -> bool {
        match self {
            Mode::Null | Mode::Read => false,
            Mode::Write | Mode::WriteOnly => true,
        }
    }

    /// Returns true if a grant in this mode satisfies a request for `wanted`. Every mode covers
    /// itself and null, and write also covers read.
    #[must_use]
    pub const fn covers(self, wanted: Mode) -> bool {
        match (self, wanted) {
            (_, Mode::Null)
            | (Mode::Write, Mode::Read | Mode::Write)
            | (Mode::Read, Mode::Read)
            | (Mode::WriteOnly, Mode::WriteOnly) => true,
            (Mode::Null | Mode::WriteOnly, Mode::Read)
            | (Mode::Null | Mode::Read | Mode::WriteOnly, Mode::Write)
            | (Mode::Null | Mode::Read | Mode::Write, Mode::WriteOnly) => false,
        }
    }

    /// Returns true if a grant in this mode need not be revoked before `wanted` is granted. `own`
    /// means that the holder itself is the requester: its read grant is upgraded to write
    /// atomically, so its cache stays valid.
    #[must_use]
    pub const fn admits(self, wanted: Mode, own: bool) -> bool {
        match (self, wanted) {
            (Mode::Null, _)
            | (_, Mode::Null)
            | (Mode::Read, Mode::Read)
            | (Mode::WriteOnly, Mode::WriteOnly) => true,
            (Mode::Read, Mode::Write) => own,
            (Mode::Read, Mode::WriteOnly)
            | (Mode::Write, Mode::Read | Mode::Write | Mode::WriteOnly)
            | (Mode::WriteOnly, Mode::Read | Mode::Write) => false,
        }
    }

    /// Returns the mode that this grant is revoked to because of a request for `wanted`. A writer
    /// that blocks a reader is downgraded to read.
    #[must_use]
    pub const fn revoked_for(self, wanted: Mode) -> Mode {
        match (self, wanted) {
            (Mode::Read | Mode::Write, Mode::Read) => Mode::Read,
            (Mode::Null | Mode::WriteOnly, Mode::Read)
            | (_, Mode::Null | Mode::Write | Mode::WriteOnly) => Mode::Null,
        }
    }

    /// Returns the index of a non-null mode in arrays of counters: read, write, write-only.
    pub(super) const fn index(self) -> usize {
        match self {
            Mode::Null => panic!("the null mode has no index"),
            Mode::Read => 0,
            Mode::Write => 1,
            Mode::WriteOnly => 2,
        }
    }

    /// The non-null modes, in index order.
    pub(super) const USED: [Mode; 3] = [Mode::Read, Mode::Write, Mode::WriteOnly];
}
