//! What the policy needs of a volume. `mounted` implements it, and so does the tests' model.

use crate::error::{Error, Result};
use crate::store::Origin;
use outrider_api::quota::{Account, Limits};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

pub(crate) type Ino = u64;
/// Seconds since the Unix epoch, and nanoseconds.
pub(crate) type Time = (i64, u32);

pub(crate) const ROOT: Ino = 1;
pub(crate) const BLOCK: u64 = 4096;
/// The file in the root that agents lock. Its attributes hold their state.
pub(crate) const LOCK_FILE: &str = ".outrider-archive";
/// The most names of an inode that are listed.
pub(crate) const LINKS_MAX: usize = 1 << 18;
/// The most directories that are followed upwards.
const DEPTH_MAX: usize = 2048;

/// A place in a change feed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position(pub(crate) u64, pub(crate) Ino);

impl Position {
    /// The place after all entries of a transaction.
    pub(crate) fn end_of(seq: u64) -> Position {
        Position(seq, Ino::MAX)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feed {
    Meta,
    Data,
}

#[derive(Debug)]
pub(crate) struct Page {
    /// Empty only if there is no further entry up to `stable`.
    pub(crate) entries: Vec<Position>,
    /// No entry will ever be added up to this transaction.
    pub(crate) stable: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Stat {
    pub(crate) mode: u32,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) project: u32,
    pub(crate) rdev: (u32, u32),
    pub(crate) immutable: bool,
    pub(crate) append_only: bool,
    pub(crate) size: u64,
    pub(crate) atime: Time,
    pub(crate) mtime: Time,
    pub(crate) crtime: Time,
    pub(crate) meta_seq: u64,
    pub(crate) data_seq: u64,
    pub(crate) version: u64,
    pub(crate) online_blocks: u64,
    pub(crate) offline_blocks: u64,
}

impl Stat {
    pub(crate) fn kind(&self) -> rustix::fs::FileType {
        rustix::fs::FileType::from_raw_mode(self.mode)
    }
}

/// Whole blocks that hold data, in bytes.
#[derive(Debug, Clone)]
pub(crate) struct Extent {
    pub(crate) range: Range<u64>,
    pub(crate) offline: bool,
}

/// An entry of a directory, other than `.` and `..`.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) ino: Ino,
    pub(crate) name: Vec<u8>,
    pub(crate) is_dir: bool,
}

/// In bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) total: u64,
    pub(crate) used: u64,
}

impl Space {
    pub(crate) fn percent(self, percent: u8) -> u64 {
        self.total / 100 * u64::from(percent)
    }

    /// The usage from which `wait` waits, with this high watermark.
    pub(crate) fn wait_bytes(self, high: u8) -> u64 {
        // Metadata is never released, so a watermark of 0 cannot be reached.
        self.percent(high.max(10))
    }
}

/// The number of a quota account, and its stored values: the limits on blocks and inodes, and the
/// top directory or the place of a project.
pub(crate) type Limit = (u64, [u64; 3]);

/// `None` for an invalid account, which the parser of catalogs refuses.
pub(crate) fn parse_limit(&(number, [blocks, inodes, top]): &Limit) -> Option<(Account, Limits)> {
    Some((Account::parse(number).ok()?, Limits { blocks, inodes, top: outrider_api::Ino(top) }))
}

/// An open file. Fills the buffer from an offset; a file that is too short is stale.
pub(crate) type Reader<'v> = Box<dyn Fn(u64, &mut [u8]) -> Result<()> + Sync + 'v>;

/// A mounted volume. A listing returns one page, which is empty only at the end.
pub(crate) trait Volume: Sync {
    /// Tells it from other volumes, and from its writable copies.
    fn identity(&self) -> String;
    /// What mkfs has given it. Its copies have the same, and a repair changes nothing.
    fn fsid(&self) -> String;
    /// The inode of [`LOCK_FILE`].
    fn lock_file(&self) -> Ino;
    fn space(&self) -> Result<Space>;
    /// The part of the used space that only snapshots hold. `None` without that feature.
    fn held_bytes(&self) -> Result<Option<u64>> {
        Ok(None)
    }
    /// Makes all changes through this mount durable. Fails if any may have been lost.
    fn sync(&self) -> Result<()>;
    /// The stored quota limits.
    fn limits(&self) -> Result<Vec<Limit>>;
    /// Stable entries after a position.
    fn changes(&self, feed: Feed, after: Position) -> Result<Page>;
    /// The inodes of all committed entries of the metadata feed after a position, stable or not.
    fn changed_after(&self, after: Position) -> Result<Vec<Ino>>;
    fn stat(&self, ino: Ino) -> Result<Stat>;
    /// The directory and the name of each link, up to [`LINKS_MAX`].
    fn links(&self, ino: Ino) -> Result<Vec<(Ino, Vec<u8>)>>;
    /// The entries of a directory, as readdir(3) orders them. One that is renamed meanwhile may be
    /// missing.
    fn children(&self, dir: Ino) -> Result<Vec<Child>>;
    fn read_link(&self, ino: Ino) -> Result<Vec<u8>>;
    /// Those that listxattr(2) shows. ERANGE if they are too many for it.
    fn xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>>;
    /// The others, which only root can set.
    fn hidden_xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>>;
    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>>;
    /// The value has at most 4096 bytes.
    fn set_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<()>;
    /// Returns false, and changes nothing, if the attribute exists.
    fn create_xattr(&self, ino: Ino, name: &str, value: &[u8]) -> Result<bool>;
    /// The attribute need not exist.
    fn remove_xattr(&self, ino: Ino, name: &str) -> Result<()>;
    /// The inodes after `after` that have this attribute, in order.
    fn search(&self, name: &str, after: Ino) -> Result<Vec<Ino>>;
    /// The minor numbers and inodes of the index entries after `after`, in order.
    fn index(&self, major: u8, after: (u64, Ino)) -> Result<Vec<(u64, Ino)>>;
    /// The extents that end after an offset, in order. Unwritten ones count as holes.
    fn extents(&self, ino: Ino, from: u64) -> Result<Vec<Extent>>;
    fn open(&self, ino: Ino, origin: Origin) -> Result<Reader<'_>>;
    /// Returns a version that names the file's present content.
    fn seal(&self, ino: Ino) -> Result<u64>;
    /// Fails as a release would, but changes nothing.
    fn check_release(&self, ino: Ino, version: u64) -> Result<()>;
    fn release(&self, ino: Ino, version: u64) -> Result<()>;
    /// Brings offline blocks back, each piece at its offset.
    fn stage(&self, ino: Ino, version: u64, pieces: &[(u64, &[u8])]) -> Result<()>;
    /// Turns offline blocks into holes.
    fn punch(&self, ino: Ino, version: u64, range: Range<u64>) -> Result<()>;
    /// The inodes and offsets that programs on any host wait for.
    fn waiters(&self) -> Result<Vec<(Ino, u64)>>;
    /// The same, once a program has begun to wait since the last call, or after the timeout. It can
    /// return earlier. For one thread.
    fn await_waiters(&self, timeout: Duration) -> Result<Vec<(Ino, u64)>>;
    /// Makes the present waiters for the block at an offset fail.
    fn refuse(&self, ino: Ino, offset: u64, errno: rustix::io::Errno) -> Result<()>;
}

/// The parts of `within` that hold data, with neighbours joined.
pub(crate) fn data_ranges(
    volume: &dyn Volume,
    ino: Ino,
    within: &Range<u64>,
    only_offline: bool,
) -> Result<Vec<Range<u64>>> {
    let (mut ranges, mut from) = (Vec::<Range<u64>>::new(), within.start);
    while from < within.end {
        let extents = volume.extents(ino, from)?;
        for extent in extents.iter().filter(|extent| extent.offline || !only_offline) {
            let range = extent.range.start.max(from)..extent.range.end.min(within.end);
            match ranges.last_mut() {
                _ if range.is_empty() => {}
                Some(last) if last.end == range.start => last.end = range.end,
                _ => ranges.push(range),
            }
        }
        from = extents.last().map_or(within.end, |last| last.range.end);
    }
    Ok(ranges)
}

/// A directory and those above it, up to the root or [`DEPTH_MAX`]. EBUSY if one has no name, as it
/// may seem during a rename.
pub(crate) fn ancestors(volume: &dyn Volume, dir: Ino) -> impl Iterator<Item = Result<Ino>> {
    let parent = |dir: Ino| match volume.links(dir)?.first() {
        Some((parent, _)) => Ok(*parent),
        None => Err(Error::Volume { call: "find names", errno: rustix::io::Errno::BUSY }),
    };
    let next = move |last: &Result<Ino>| last.clone().ok().filter(|dir| *dir != ROOT).map(parent);
    std::iter::successors(Some(Ok(dir)), next).take(DEPTH_MAX)
}

/// One path of an inode from the root, for reports. `None` if it cannot be found.
pub(crate) fn path_of(volume: &dyn Volume, mut ino: Ino) -> Option<String> {
    let mut names = Vec::new();
    while ino != ROOT {
        let (parent, name) = volume.links(ino).ok()?.into_iter().next()?;
        names.push(String::from_utf8_lossy_owned(name));
        ino = (names.len() < DEPTH_MAX).then_some(parent)?;
    }
    names.reverse();
    Some(names.join("/"))
}
