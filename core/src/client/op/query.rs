//! Non-POSIX queries about inodes: change feeds, paths by inode number, extended stat, and the
//! requests that wait for offline data.
//!
//! # Invariants
//!
//! * A reply is a header record and its payload, in the request's buffer. Parsing malformed bytes
//!   yields less data and never panics.
//! * A [`Page`] is final for sequence numbers up to `stable`: no entry appears there later, on any
//!   client. Entries disappear when their inode changes again or is deleted.

use crate::format::wire::message::{Refusal, WaiterKey};
use crate::format::{Ino, Seq};
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

/// Buffer size that suffices for any [`Query`].
pub const QUERY_BYTES_MAX: usize = 1 << 16;

crate::record! {
    /// The header of a page of feed entries.
    pub struct PageRecord [40] {
        /// No change that is not yet durable has this sequence number or an earlier one.
        stable: U64,
        /// The sequence number of the last position covered.
        through_seq: U64,
        /// The inode number of that position.
        through_ino: U64,
        /// 1 if this is the last page.
        end: U64,
        /// Number of entries that follow.
        entries: U64,
    }

    /// A feed entry.
    pub struct EntryRecord [16] {
        /// The transaction that changed the inode last.
        seq: U64,
        /// The inode.
        ino: U64,
    }

    /// The header of a path.
    pub struct PathRecord [16] {
        /// The directory that contains the last component.
        dir: U64,
        /// The entry's position in that directory.
        pos: U64,
    }

    /// The header of a name in a listing. The name follows.
    pub struct NameRecord [25] {
        /// The directory of a link, or the inode of a child.
        ino: U64,
        /// The entry's position in its directory.
        pos: U64,
        /// Bytes of the name.
        len: U64,
        /// Type of the inode that the entry refers to.
        kind: u8,
    }

    /// The attributes of an inode that stat(2) does not report.
    pub struct StatRecord [40] {
        /// The transaction that last changed it.
        meta_seq: U64,
        /// The transaction that last changed its data.
        data_seq: U64,
        /// The version counter of its data.
        data_version: U64,
        /// Blocks stored on the device.
        online_blocks: U64,
        /// Blocks stored in an archive.
        offline_blocks: U64,
    }
}

/// A change feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feed {
    /// All inodes, ordered by their last change.
    Meta,
    /// Regular files, ordered by their last data change.
    Data,
}

/// A position in a feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The transaction.
    pub seq: Seq,
    /// The inode.
    pub ino: Ino,
}

impl Position {
    /// The lowest position.
    pub const FIRST: Position = Position { seq: Seq(0), ino: Ino(0) };
    /// The highest position.
    pub const LAST: Position = Position { seq: Seq(u64::MAX), ino: Ino(u64::MAX) };

    /// The next one, if there is one.
    #[must_use]
    pub fn next(self) -> Option<Position> {
        match (self.ino.0.checked_add(1), self.seq.0.checked_add(1)) {
            (Some(ino), _) => Some(Position { ino: Ino(ino), ..self }),
            (None, Some(seq)) => Some(Position { seq: Seq(seq), ino: Ino(0) }),
            (None, None) => None,
        }
    }
}

/// A hard link: the location of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The directory.
    pub dir: Ino,
    /// The entry's position in it.
    pub pos: u64,
}

impl Link {
    /// The lowest link.
    pub const FIRST: Link = Link { dir: Ino(0), pos: 0 };

    /// The next one, if there is one.
    #[must_use]
    pub fn next(self) -> Option<Link> {
        match (self.pos.checked_add(1), self.dir.0.checked_add(1)) {
            (Some(pos), _) => Some(Link { pos, ..self }),
            (None, Some(dir)) => Some(Link { dir: Ino(dir), pos: 0 }),
            (None, None) => None,
        }
    }
}

/// The bit for [`Inode::allocated`](crate::format::item::Inode::allocated).
pub const ALLOCATED: u32 = 1;
/// The bit for [`Inode::preallocated`](crate::format::item::Inode::preallocated).
pub const PREALLOCATED: u32 = 2;

/// A query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query {
    /// What fallocate(2) has recorded in this file: a [`Count`](super::Reply::Count) with the bits
    /// [`ALLOCATED`] and [`PREALLOCATED`].
    Allocated(Ino),
    /// The inode number of this directory's entry whose name is in the buffer, as an
    /// [`Offset`](super::Reply::Offset). Unlike a lookup, it neither locks that inode nor keeps it
    /// in use. Root only.
    Entry(Ino),
    /// A [`Page`] of the inodes between two positions of a feed. Root only, because it bypasses
    /// directory permissions.
    Walk {
        /// The feed.
        feed: Feed,
        /// The first position.
        first: Position,
        /// The last position.
        last: Position,
        /// It ends at the stable sequence number. Otherwise it has all that is committed.
        is_stable: bool,
    },
    /// The [`Path`] of the inode's first link from `from` on.
    /// [`NotFound`](super::OpError::NotFound) if there is none, as for the root directory;
    /// [`Again`](super::OpError::Again) if an ancestor was removed meanwhile. Root only.
    Path {
        /// The inode.
        ino: Ino,
        /// The first link to consider.
        from: Link,
    },
    /// A [`NameRecord`] for each link of an inode, in order. It may list fewer than fit, and lists
    /// none only at the end. Root only.
    Names {
        /// The inode.
        ino: Ino,
        /// The first link to consider.
        from: Link,
    },
    /// The same for each entry of a directory, without `.` and `..`.
    Children {
        /// The directory, and the first position to consider.
        from: Link,
    },
    /// A [`StatRecord`].
    Stat {
        /// The inode.
        ino: Ino,
    },
    /// The records of a [`WaiterList`](crate::format::wire::message::WaiterList): the waiters of
    /// all clients, as the leader lists them. Root only, and only with the feature `archive`.
    Waiters {
        /// The first waiter to consider.
        from: WaiterKey,
    },
    /// Has the leader refuse waiters, and answers with their number as
    /// [`Reply::Offset`](super::Reply::Offset). It needs no buffer. Otherwise as the listing.
    Refuse(Refusal),
    /// Waits until a listing may show a new waiter, or for the timeout, and answers with the
    /// mount's *generation* as [`Reply::Offset`](super::Reply::Offset). That number rises whenever
    /// a waiter may have appeared since the last listing, and is never 0. An unmount and a handover
    /// end the wait. It needs no buffer. Otherwise as the listing.
    AwaitWaiters {
        /// The answer before the caller's last listing, or 0.
        seen: u64,
        /// The longest wait.
        timeout_ms: u32,
    },
}

/// Part of a feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page<'a> {
    /// No change that is not yet durable has this sequence number or an earlier one.
    pub stable: Seq,
    /// All entries up to and including this position have been returned.
    pub through: Position,
    /// The requested range has no further stable entries.
    pub end: bool,
    entries: &'a [EntryRecord],
}

impl<'a> Page<'a> {
    /// Parses a page from a reply buffer.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Page<'a>> {
        let (record, rest) = PageRecord::ref_from_prefix(bytes).ok()?;
        let count = usize::try_from(record.entries.get()).ok()?;
        let (entries, _) = <[EntryRecord]>::ref_from_prefix_with_elems(rest, count).ok()?;
        let through =
            Position { seq: Seq(record.through_seq.get()), ino: Ino(record.through_ino.get()) };
        let (stable, end) = (Seq(record.stable.get()), record.end.get() != 0);
        Some(Page { stable, through, end, entries })
    }

    /// The positions of the changed inodes, in order.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Position> + use<'a> {
        let place =
            |entry: &EntryRecord| Position { seq: Seq(entry.seq.get()), ino: Ino(entry.ino.get()) };
        self.entries.iter().map(place)
    }
}

/// Writes a page into a reply buffer.
pub struct PageWriter<'a> {
    head: &'a mut PageRecord,
    entries: &'a mut [EntryRecord],
    used: usize,
}

impl<'a> PageWriter<'a> {
    /// Starts an empty page. Returns `None` if the header and one entry do not fit.
    pub fn new(bytes: &'a mut [u8]) -> Option<PageWriter<'a>> {
        let (head, rest) = PageRecord::mut_from_prefix(bytes).ok()?;
        let count = rest.len() / size_of::<EntryRecord>();
        let (entries, _) = <[EntryRecord]>::mut_from_prefix_with_elems(rest, count).ok()?;
        (count > 0).then_some(PageWriter { head, entries, used: 0 })
    }

    /// Adds an entry. Returns false if the page is full.
    pub fn push(&mut self, at: Position) -> bool {
        let Some(place) = self.entries.get_mut(self.used) else { return false };
        *place = EntryRecord { seq: at.seq.0.into(), ino: at.ino.0.into() };
        self.used += 1;
        true
    }

    /// Whether the page is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.used == self.entries.len()
    }

    /// Whether the page has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.used == 0
    }

    /// Writes the header and returns the page's length in bytes.
    pub fn finish(self, stable: Seq, through: Position, end: bool) -> usize {
        *self.head = PageRecord {
            stable: stable.0.into(),
            through_seq: through.seq.0.into(),
            through_ino: through.ino.0.into(),
            end: u64::from(end).into(),
            entries: (self.used as u64).into(),
        };
        size_of::<PageRecord>() + self.used * size_of::<EntryRecord>()
    }
}

/// The path of an inode relative to the root, without a leading slash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path<'a> {
    /// The link of its last component. The inode's other links sort after it.
    pub link: Link,
    /// The components, separated by slashes.
    pub bytes: &'a [u8],
}

impl<'a> Path<'a> {
    /// Parses a path from a reply buffer.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Path<'a>> {
        let (record, bytes) = PathRecord::ref_from_prefix(bytes).ok()?;
        let link = Link { dir: Ino(record.dir.get()), pos: record.pos.get() };
        Some(Path { link, bytes })
    }
}

/// Writes a path into a reply buffer, last component first, the order in which they are found.
pub struct PathWriter<'a> {
    bytes: &'a mut [u8],
}

impl<'a> PathWriter<'a> {
    /// Starts or continues a path in this buffer.
    #[must_use]
    pub fn new(bytes: &'a mut [u8]) -> PathWriter<'a> {
        PathWriter { bytes }
    }

    /// Prepends a name to the `used` bytes written so far. Returns the new length, or `None` if the
    /// name does not fit.
    pub fn prepend(&mut self, used: usize, name: &[u8]) -> Option<usize> {
        let slash = usize::from(used > 0);
        let now = used + slash + name.len();
        let start = self.bytes.len().checked_sub(now)?;
        if start < size_of::<PathRecord>() {
            return None;
        }
        self.bytes[start..start + name.len()].copy_from_slice(name);
        self.bytes[start + name.len()..][..slash].fill(b'/');
        Some(now)
    }

    /// Records the link of the last component. Returns false if the header does not fit.
    pub fn link(&mut self, link: Link) -> bool {
        let record = PathRecord { dir: link.dir.0.into(), pos: link.pos.into() };
        record.write_to_prefix(self.bytes).is_ok()
    }

    /// Moves the path next to the header and returns the total length in bytes.
    #[must_use]
    pub fn finish(self, used: usize) -> usize {
        let start = self.bytes.len() - used;
        self.bytes.copy_within(start.., size_of::<PathRecord>());
        size_of::<PathRecord>() + used
    }
}

#[cfg(test)]
mod tests;
