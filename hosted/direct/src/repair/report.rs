//! The report of a repair: what it did to the volume's structures, and to each file.
//!
//! # Invariants
//!
//! * Each inode that repair removes, moves or changes has one [`AffectedFile`]. The exceptions are
//!   inodes that were already deleted or unlinked, and a new `lost+found`.
//! * Where files or names may have been lost without a trace, there is a [`Gap`].
//! * Paths are bytes, and start at the volume's root with `/`. If a path cannot be followed up to
//!   the root, it starts with `<INO>`, the number of the highest directory that is known.

use outrider_core::format::item::FileKind;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::{BlockNo, Ino};
use std::fmt;

/// What a repair did, or would do.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// What was wrong with the structures that hold the items, and what was done about it.
    pub notes: Vec<Note>,
    /// The affected inodes, by number.
    pub files: Vec<AffectedFile>,
    /// The places where more may be missing than `files` lists.
    pub gaps: Vec<Gap>,
    /// After a promotion, the snapshot whose files the volume has.
    pub live: Option<Snapshot>,
    /// The number of inodes after the repair.
    pub inodes: u64,
    /// Whether the volume is [closed](outrider_core::format::super_block::Super::is_closed) after
    /// the repair.
    pub is_closed: bool,
    /// The number of free blocks that the repaired volume lacks for deleting files.
    pub missing_blocks: u64,
    /// Whether snapshots are dropped. The notes name them.
    pub drops_snapshots: bool,
    /// The blocks that could not be read, in ascending order.
    pub unreadable: Vec<BlockNo>,
    /// The blocks that failed when the repair wrote them, and that it then did without.
    pub avoided: Vec<BlockNo>,
    /// The number of requests that failed during the plan, whether or not a repetition worked.
    pub io_errors: u64,
}

impl Report {
    /// Whether the volume needs no repair.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.notes.is_empty() && self.files.is_empty() && self.gaps.is_empty()
    }

    /// The number of inodes with this outcome.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> usize {
        self.files.iter().filter(|file| file.outcome == outcome).count()
    }

    /// The files to restore from a backup, or at least to compare with one.
    pub fn to_restore(&self) -> impl Iterator<Item = &AffectedFile> {
        self.files.iter().filter(|file| file.outcome != Outcome::Corrected)
    }

    /// Whether anything was lost, or may have been.
    #[must_use]
    pub fn has_loss(&self) -> bool {
        self.to_restore().next().is_some()
            || !self.gaps.is_empty()
            || self.notes.iter().any(|note| note.may_lose_data)
    }
}

/// A structure of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoteKind {
    /// The super block or its spare.
    SuperBlock,
    /// A quorum block.
    Quorum,
    /// A root.
    Root,
    /// The manifest of runs.
    Manifest,
    /// Another of the server's trees.
    Tree,
    /// A run.
    Run,
    /// A client's journal.
    Journal,
    /// The accounting of space.
    Space,
    /// The change indices and the orphan entries.
    Index,
    /// The usage counters and limits of quotas.
    Quota,
    /// A snapshot.
    Snapshot,
}

impl NoteKind {
    /// A stable name for programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            NoteKind::SuperBlock => "super_block",
            NoteKind::Quorum => "quorum",
            NoteKind::Root => "root",
            NoteKind::Manifest => "manifest",
            NoteKind::Tree => "tree",
            NoteKind::Run => "run",
            NoteKind::Journal => "journal",
            NoteKind::Space => "space",
            NoteKind::Index => "index",
            NoteKind::Quota => "quota",
            NoteKind::Snapshot => "snapshot",
        }
    }
}

/// A finding or an action that is not about one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The structure concerned.
    pub kind: NoteKind,
    /// The block concerned, if it is one block.
    pub blkno: Option<BlockNo>,
    /// What was wrong and what was done, without a final full stop.
    pub text: String,
    /// Whether changes may have been lost that no [`AffectedFile`] or [`Gap`] describes.
    pub may_lose_data: bool,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.blkno {
            Some(blkno) => write!(f, "block {}: {}", blkno.0, self.text),
            None => f.write_str(&self.text),
        }
    }
}

/// An inode that repair removed, moved or changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AffectedFile {
    /// Its number, which repair never changes.
    pub ino: Ino,
    /// Its type, if any item tells it.
    pub kind: Option<FileKind>,
    /// The paths that it had, as far as any item tells them. Several for a file with hard links.
    pub old_paths: Vec<Vec<u8>>,
    /// Those of them that lead to another inode now. A restore would overwrite that one.
    pub reused_paths: Vec<Vec<u8>>,
    /// A path that it has now. `None` if it has no name.
    pub new_path: Option<Vec<u8>>,
    /// The summary of `changes`.
    pub outcome: Outcome,
    /// What was lost or changed. Sorted, and never empty.
    pub changes: Vec<Change>,
}

/// What became of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// Only what can be derived was corrected. Nothing is lost.
    Corrected,
    /// It is in place, but lost attributes, names or permissions.
    Changed,
    /// It is now in `lost+found`.
    Moved,
    /// It is gone.
    Removed,
}

impl Outcome {
    /// A stable name, for people and programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Corrected => "corrected",
            Outcome::Changed => "changed",
            Outcome::Moved => "moved",
            Outcome::Removed => "removed",
        }
    }
}

macro_rules! changes {
    ($( $change:ident $name:literal $text:literal, )*) => {
        /// Something that an inode lost, or that repair changed in it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Change { $( #[doc = concat!("Reported as \"", $text, "\".")] $change, )* }

        impl Change {
            /// All changes.
            pub const ALL: &[Change] = &[ $( Change::$change, )* ];

            /// A stable name for programs.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $( Change::$change => $name, )* }
            }
        }

        impl fmt::Display for Change {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $( Change::$change => $text, )* })
            }
        }
    };
}

changes! {
    InodeLost "inode_lost" "its inode was lost, with owner, mode, times, project and flags",
    MaybeDeleted "maybe_deleted" "it may have been deleted before",
    DataLost "data_lost" "some or all of its data may be missing",
    DataUncertain "data_doubtful" "its data may be outdated, or those of another file",
    DataShared "data_shared" "it shared blocks with another file",
    TargetLost "target_lost" "its target is lost",
    NameLost "name_lost" "a name is lost",
    NameDuplicate "name_duplicate" "another entry had the same name",
    Cycle "cycle" "it was its own ancestor",
    EntriesLost "entries_lost" "entries of the directory may be missing",
    XattrsLost "xattrs_lost" "extended attributes or ACLs may be lost",
    AccessRestricted "access_restricted" "its owner or permissions were restricted",
    Closed "closed" "only root can enter it, because files may show the data of other files",
    ItemsRemoved "items_removed" "items that did not belong to it were removed",
    ChecksumsRemoved "checksums_removed" "checksums that may be outdated were removed",
    ChecksumsDoubted "checksums_doubted" "data that does not match its checksum will get a new one",
    EntryRebuilt "entry_rebuilt" "a directory entry was rebuilt from its other copies",
    EntriesChanged "entries_changed" "repair added, removed or changed entries of the directory",
    CountsCorrected "counts_corrected" "its link count, size or counters were corrected",
}

impl Change {
    /// Whether the change only restores what other items imply.
    #[must_use]
    pub fn is_lossless(self) -> bool {
        matches!(
            self,
            Change::ChecksumsRemoved
                | Change::ChecksumsDoubted
                | Change::EntryRebuilt
                | Change::EntriesChanged
                | Change::CountsCorrected
        )
    }
}

/// A place where files or names may have been lost without a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gap {
    /// Inodes with numbers in this range may be missing.
    Inodes {
        /// The lowest number.
        first: Ino,
        /// The highest number.
        last: Ino,
    },
    /// Entries of this directory may be missing.
    Entries {
        /// The directory.
        dir: Ino,
        /// Its path before the repair.
        path: Vec<u8>,
    },
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Gap::Inodes { first, last } => {
                write!(f, "files with inode numbers {first} to {last} may be missing")
            }
            Gap::Entries { path, .. } => {
                write!(f, "entries of {} may be missing", path.escape_ascii())
            }
        }
    }
}
