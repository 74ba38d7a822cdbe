//! The change feeds, and the names of an inode.

use crate::error::{Error, Result};
use crate::volume::{TRIES, Volume};
use crate::xattr::{self, UNSTABLE, path_xattr, walk_xattr};
use outrider_core::client::op::query::{self, Feed, Page, Position};
use outrider_core::format::{Ino, Seq};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A page of a change feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The changed inodes, each at its last change, in order.
    pub entries: Vec<Position>,
    /// No entry appears later, on any host, with this sequence number or an earlier one.
    pub stable: Seq,
    /// All entries up to and including this position have been returned.
    pub through: Position,
    /// The requested range has no further stable entries.
    pub end: bool,
}

impl Changes {
    /// The position to remember. A consumer that continues after it misses nothing, on any host and
    /// after any delay.
    #[must_use]
    pub fn resume_after(&self) -> Position {
        self.through.min(Position { seq: self.stable, ..Position::LAST })
    }
}

/// A name of an inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The directory that has the entry.
    pub dir: Ino,
    /// The entry's name.
    pub name: OsString,
    /// The whole path, relative to the volume's root.
    pub path: PathBuf,
}

impl Volume {
    /// The first page of a feed between two positions, both included. It may be empty although it
    /// is not the end.
    pub fn changes(&self, feed: Feed, first: Position, last: Position) -> Result<Changes> {
        self.page(&walk_xattr(feed, first, last))
    }

    /// All committed entries from a position on, also those that are not stable. An inode that
    /// keeps changing is only among those. Entries can still appear before them, so they give no
    /// position to resume at.
    pub fn unstable_changes(&self, feed: Feed, first: Position) -> Result<Vec<Position>> {
        let (mut entries, mut next) = (Vec::new(), Some(first));
        while let Some(first) = next {
            let page = self.page(&(walk_xattr(feed, first, Position::LAST) + UNSTABLE))?;
            next = page.through.next().filter(|next| !page.end && *next > first);
            entries.extend(page.entries);
        }
        Ok(entries)
    }

    fn page(&self, name: &str) -> Result<Changes> {
        let bytes = xattr::value(self.path(), name)?;
        let page = Page::parse(&bytes).ok_or(Error::Malformed)?;
        let Page { stable, through, end, .. } = page;
        Ok(Changes { entries: page.entries().collect(), stable, through, end })
    }

    /// All paths of an inode, relative to the volume's root. The root and a deleted inode have
    /// none. During a rename, each component is a name that it had when it was read.
    pub fn paths(&self, ino: Ino) -> Result<Vec<PathBuf>> {
        Ok(self.links(ino)?.into_iter().map(|link| link.path).collect())
    }

    /// The same, each with its directory and name. Both fail with E2BIG for a path of over 64 KiB,
    /// unlike [`names`](Self::names).
    pub fn links(&self, ino: Ino) -> Result<Vec<Link>> {
        let mut links = Vec::new();
        let mut from = Some(query::Link::FIRST);
        while let Some(link) = from
            && let Some(bytes) = self.path_from(ino, link)?
        {
            let path = query::Path::parse(&bytes).ok_or(Error::Malformed)?;
            let name = path.bytes.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            let (name, whole) = (OsStr::from_bytes(name), OsStr::from_bytes(path.bytes));
            links.push(Link { dir: path.link.dir, name: name.to_owned(), path: whole.into() });
            from = path.link.next();
        }
        Ok(links)
    }

    /// The first path whose link is at or after `from`.
    fn path_from(&self, ino: Ino, from: query::Link) -> Result<Option<Vec<u8>>> {
        for _ in 0..TRIES {
            match xattr::value(self.path(), &path_xattr(ino, from)) {
                Err(Error::Os(Errno::NOENT)) => return Ok(None),
                // An ancestor was removed meanwhile.
                Err(Error::Again) => {}
                result => return result.map(Some),
            }
        }
        Err(Error::Again)
    }
}
