//! The error of a call.

use rustix::io::Errno;
use std::{fmt, io};

/// The result of a call.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a call has failed. Its text names the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The file is not in a mounted Outrider volume, or not in the same one as the other file.
    NotOutrider,
    /// The mount runs a program that does not have the call.
    OldMount,
    /// The volume lacks the feature that the call needs, or the mount is a snapshot.
    NotSupported,
    /// The caller lacks the capability, or the file is immutable or append-only.
    NotPermitted,
    /// The mount shows one directory of the volume, and so serves no call by inode number.
    Subdir,
    /// The mount is read-only.
    ReadOnly,
    /// The inode no longer exists, or is not sealed with the given version.
    Stale,
    /// The file is open on this mount, or locked or exported on any host.
    Busy,
    /// A file has offline data.
    Offline,
    /// The volume is full.
    NoSpace,
    /// An argument is invalid.
    Invalid,
    /// What the call reads has kept changing.
    Again,
    /// The mount's reply cannot be parsed.
    Malformed,
    /// Any other error of the system.
    Os(Errno),
}

/// The errors that stand for an error number.
const NUMBERS: [(Error, Errno); 11] = [
    (Error::OldMount, Errno::NOTTY),
    (Error::NotSupported, Errno::OPNOTSUPP),
    (Error::NotPermitted, Errno::PERM),
    (Error::Subdir, Errno::REMOTE),
    (Error::ReadOnly, Errno::ROFS),
    (Error::Stale, Errno::STALE),
    (Error::Busy, Errno::BUSY),
    (Error::Offline, Errno::NODATA),
    (Error::NoSpace, Errno::NOSPC),
    (Error::Invalid, Errno::INVAL),
    (Error::Again, Errno::AGAIN),
];

impl Error {
    /// The error number that describes it best.
    #[must_use]
    pub fn errno(self) -> Errno {
        match self {
            Error::Os(errno) => errno,
            Error::NotOutrider => Errno::XDEV,
            _ => NUMBERS.iter().find(|(error, _)| *error == self).map_or(Errno::PROTO, |it| it.1),
        }
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Error {
        NUMBERS.iter().find(|(_, number)| *number == errno).map_or(Error::Os(errno), |it| it.0)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Errno::from_io_error(&error).unwrap_or(Errno::IO).into()
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        match error {
            Error::Os(errno) => errno.into(),
            error => io::Error::new(error.errno().kind(), error),
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::NotOutrider => {
                "it is not in the mounted Outrider volume; specify a path in a mount"
            }
            Error::OldMount => "the mount runs an older program; run outrider reload",
            Error::NotSupported => {
                "the volume lacks the feature, or the mount is a snapshot; see outrider enable, \
                 and use an ordinary mount"
            }
            Error::NotPermitted => {
                "not permitted; run it as root, with all capabilities, and check lsattr"
            }
            Error::Subdir => "the mount has -o subdir; use a mount of the whole volume",
            Error::ReadOnly => "the mount is read-only; use a mount that can write",
            Error::Stale => {
                "the file is gone, or is not sealed with that data version; see outrider stat and \
                 outrider seal"
            }
            Error::Busy => {
                "the file is open on this mount, or locked or exported on a host; try again when \
                 it is closed"
            }
            Error::Offline => "a file has offline data; stage it first",
            Error::NoSpace => "the volume is full; release or delete files",
            Error::Invalid => "an argument is invalid; ranges consist of whole blocks of 4 KiB",
            Error::Again => "it keeps changing; try again",
            Error::Malformed => "the mount's reply cannot be parsed; use the mount's version",
            Error::Os(errno) => return errno.fmt(f),
        })
    }
}

impl std::error::Error for Error {}
