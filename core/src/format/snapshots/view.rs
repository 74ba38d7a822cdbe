//! The inode numbers under which mounts show snapshots.
//!
//! Linux allows a directory only one parent. So each view has numbers of its own for all inodes.

use super::{Era, Snapshot};
use crate::format::Ino;
use crate::format::btree::TreeRoot;

/// The name of the directory that has a directory's views.
pub const DIRECTORY_NAME: &str = ".snapshots";
/// On a volume with snapshots, the numbers of live inodes are below this.
pub const LIVE_INOS: u64 = 1 << 48;
/// The numbers of views begin here.
pub const FIRST_VIEW_INO: u64 = 2 * LIVE_INOS;
/// The numbers of views end here.
pub const VIEW_INOS_END: u64 = 1 << 63;

/// What an inode number stands for, on a volume with snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InoKind {
    /// A live inode.
    Live,
    /// The `.snapshots` of this live directory.
    Views(Ino),
    /// An inode of a snapshot.
    InView,
}

impl InoKind {
    /// The kind of this number.
    #[must_use]
    pub fn of(ino: Ino) -> InoKind {
        match ino.0 {
            ..LIVE_INOS => InoKind::Live,
            LIVE_INOS..FIRST_VIEW_INO => InoKind::Views(Ino(ino.0 - LIVE_INOS)),
            FIRST_VIEW_INO.. => InoKind::InView,
        }
    }
}

/// A directory as a snapshot has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct View {
    /// The snapshot's manifest.
    pub manifest: TreeRoot,
    /// The snapshot is private.
    pub is_private: bool,
    era: Era,
    dir: Ino,
    first: u64,
    inos: u64,
}

impl View {
    /// The view that has this inode number, among snapshots that are in order.
    #[must_use]
    pub fn find(all: &[Snapshot], ino: Ino) -> Option<View> {
        all[..all.partition_point(|it| it.first_ino <= ino)].last()?.view_with(ino)
    }

    /// The number under which it shows an inode, unless that is newer than the snapshot.
    #[must_use]
    pub fn shown(&self, ino: Ino) -> Option<Ino> {
        (ino.0 < self.inos).then(|| Ino(self.first + ino.0))
    }

    /// Whether both show the same snapshot.
    #[must_use]
    pub fn is_of_same_snapshot(&self, other: &View) -> bool {
        self.era == other.era
    }

    /// The live number of one of its inodes.
    #[must_use]
    pub fn twin(&self, ino: Ino) -> Ino {
        Ino(ino.0 - self.first)
    }

    /// The number of its top directory.
    #[must_use]
    pub fn top(&self) -> Ino {
        Ino(self.first + self.dir.0)
    }

    /// The number of the `.snapshots` that has it.
    #[must_use]
    pub fn parent(&self) -> Ino {
        Ino(LIVE_INOS + self.dir.0)
    }
}

impl Snapshot {
    /// Its view of this live directory.
    #[must_use]
    pub fn view_of(&self, dir: Ino) -> Option<View> {
        self.view(self.spec.views().iter().position(|it| *it == dir)? as u64)
    }

    /// Its view that has this inode number.
    #[must_use]
    pub fn view_with(&self, ino: Ino) -> Option<View> {
        self.view(ino.0.checked_sub(self.first_ino.0)? / self.view_inos)
    }

    fn view(&self, index: u64) -> Option<View> {
        Some(View {
            dir: *self.spec.views().get(usize::try_from(index).ok()?)?,
            manifest: self.manifest,
            is_private: self.spec.is_private,
            era: self.era,
            first: self.first_ino.0 + index * self.view_inos,
            inos: self.view_inos,
        })
    }
}
