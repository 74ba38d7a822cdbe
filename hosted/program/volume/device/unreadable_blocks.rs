//! The unreadable blocks that this process has given up.
//!
//! A command opens its device several times, and a failed read can take seconds. So only the first
//! reader repeats the read of a bad block. The others try it once.

use outrider_hal::BlockNo;
use outrider_hosted::sync::locked;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Mutex;

static BLOCKS: Mutex<BTreeSet<(GivenUp, BlockNo)>> = Mutex::new(BTreeSet::new());

/// The blocks of one device or image file, which its inode identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::volume) struct GivenUp {
    dev: u64,
    ino: u64,
}

impl GivenUp {
    pub(in crate::volume) fn of(file: &File) -> io::Result<GivenUp> {
        file.metadata().map(|found| GivenUp { dev: found.dev(), ino: found.ino() })
    }

    pub(in crate::volume) fn contains(self, blkno: BlockNo) -> bool {
        locked(&BLOCKS).contains(&(self, blkno))
    }

    pub(in crate::volume) fn mark(self, blkno: BlockNo, is_given_up: bool) {
        match is_given_up {
            true => locked(&BLOCKS).insert((self, blkno)),
            false => locked(&BLOCKS).remove(&(self, blkno)),
        };
    }
}
