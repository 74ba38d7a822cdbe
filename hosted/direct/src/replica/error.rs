//! The reasons why an operation on a replica stops.

use crate::read::manifest::Lost;
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_core::format::{BlockNo, Ino};
use std::collections::BTreeSet;
use std::fmt;

/// The most files that a report names.
const FILES_MAX: usize = 1000;

/// A file of a snapshot whose metadata is on the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct File {
    /// The snapshot.
    pub snapshot: Snapshot,
    /// The inode.
    pub ino: Ino,
}

/// The files of a report, each with the first snapshot in which it was found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    files: Vec<File>,
    inos: BTreeSet<Ino>,
    has_more: bool,
}

impl Files {
    pub(super) fn add(&mut self, snapshot: &Snapshot, ino: Ino) {
        if self.files.len() == FILES_MAX {
            self.has_more |= !self.inos.contains(&ino);
        } else if self.inos.insert(ino) {
            self.files.push(File { snapshot: *snapshot, ino });
        }
    }

    /// Notes that there are further files, which are not known.
    pub(super) fn add_unknown(&mut self) {
        self.has_more = true;
    }

    pub(super) fn append(&mut self, other: &Files) {
        for file in &other.files {
            self.add(&file.snapshot, file.ino);
        }
        self.has_more |= other.has_more;
    }

    /// The first files.
    #[must_use]
    pub fn first(&self) -> &[File] {
        &self.files
    }

    /// Whether there are more files than [`first`](Self::first) returns.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && !self.has_more
    }
}

/// The reason why an operation stopped. The replica has a complete state if it had one before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// The pipe has failed or ended, for this reason.
    Pipe(String),
    /// The other side has sent something that is no frame, or no valid message.
    Malformed(&'static str),
    /// The source has refused a request, for this reason.
    Refused(String),
    /// The replica's device has failed, or a promotion has.
    Device(crate::Error),
    /// This other format has been written over the replica.
    Foreign(&'static str),
    /// No copy of the super block can be read, so the device may be a replica or not.
    Unreadable,
    /// Only the spare super block is valid.
    BadSuper,
    /// No copy of the state is valid.
    LostState,
    /// The replica, or the replica that is served, lists no snapshot yet.
    NoState,
    /// The source is another volume.
    OtherVolume,
    /// The source is the replica, or a copy of its device.
    Itself,
    /// The source is a copy of the volume, or has been changed offline.
    OtherKey,
    /// The source is closed after a repair.
    Closed,
    /// The source has this many blocks, and the device fewer.
    TooSmall(u64),
    /// This snapshot of the source belongs to another replica of the same name.
    NameInUse(SnapshotName),
    /// The source lacks this base, or a repair has moved its manifest.
    NoBase(SnapshotName),
    /// The source has none of the listed snapshots.
    NothingCommon,
    /// A rebase would discard snapshots that need consent, such as those with a hold or changes.
    WouldDiscard {
        /// Those snapshots.
        names: Vec<SnapshotName>,
        /// The time of the replica's state, in seconds since 1970.
        from_s: i64,
        /// That of the snapshot that it would go back to.
        to_s: i64,
    },
    /// The source is a replica or was demoted, and has nothing newer than the base.
    NothingNewer,
    /// The run would discard a state, and the source lists bad data.
    SourceListsBadData,
    /// A rebase would overwrite this block of a listed snapshot.
    InTheWay(BlockNo),
    /// The source's snapshot of this name and token has other items.
    Diverged(SnapshotName),
    /// This block of the replica's metadata is lost.
    Corrupt(BlockNo),
    /// This block of the source's metadata is lost.
    SourceCorrupt(BlockNo),
    /// These files have corrupt or unreadable data on the source.
    BadData(Files),
    /// The source has deleted the snapshot that the update was fetching.
    Deleted,
    /// This block differs from the source's each time that it has been written.
    Unstable(BlockNo),
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Error {
        Error::Device(error)
    }
}

impl<E> From<Lost<E>> for Error {
    fn from(Lost(blkno, _): Lost<E>) -> Error {
        Error::Corrupt(blkno)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Pipe(why) => f.write_str(why),
            Error::Malformed(what) => write!(f, "the stream is malformed: {what}"),
            Error::Refused(why) => write!(f, "the source has failed: {why}"),
            Error::Device(error) => error.fmt(f),
            Error::Foreign(what) => write!(f, "{what} has been written over the replica"),
            Error::Unreadable => f.write_str("the device cannot be read"),
            Error::BadSuper => f.write_str("the replica's super block is corrupt or unreadable"),
            Error::LostState => f.write_str("both copies of the replica's state are lost"),
            Error::NoState => f.write_str("the replica has no complete state yet"),
            Error::OtherVolume => f.write_str("the source is another volume than the replica's"),
            Error::Itself => f.write_str("the source is the replica itself, or a copy of it"),
            Error::OtherKey => f.write_str(
                "the source has another cluster key: it is a copy, or was promoted, tuned or \
                 repaired",
            ),
            Error::Closed => f.write_str("the source is closed after a repair"),
            Error::TooSmall(blocks) => {
                write!(f, "the source has {} MiB, and the device less", blocks.div_ceil(256))
            }
            Error::NameInUse(name) => {
                write!(f, "another replica has this name, and the source's snapshot {name:?}")
            }
            Error::NoBase(name) => {
                write!(f, "the source no longer has the replica's newest snapshot {name:?}")
            }
            Error::NothingCommon => f.write_str("the source has none of the replica's snapshots"),
            Error::NothingNewer => {
                f.write_str("the source is a replica or a demoted volume, and has nothing newer")
            }
            Error::SourceListsBadData => f.write_str(
                "the source lists bad data, so the replica keeps the state that it would discard",
            ),
            Error::WouldDiscard { names, .. } => {
                write!(f, "the source lacks the replica's snapshots {names:?}")
            }
            Error::InTheWay(blkno) => {
                write!(f, "the source has reused block {blkno}, which the replica's state needs")
            }
            Error::Diverged(name) => {
                write!(f, "the source's snapshot {name:?} has other files than the replica's")
            }
            Error::Corrupt(blkno) => write!(f, "block {blkno} of the replica's metadata is lost"),
            Error::SourceCorrupt(blkno) => {
                write!(f, "block {blkno} of the source's metadata is lost")
            }
            Error::BadData(_) => f.write_str("the source has corrupt or unreadable file data"),
            Error::Deleted => f.write_str("the source's snapshot was deleted during the update"),
            Error::Unstable(blkno) => {
                write!(f, "block {blkno} keeps differing after it has been copied")
            }
        }
    }
}

impl std::error::Error for Error {}
