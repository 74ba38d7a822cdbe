//! Directory entries by inode number, at any depth.
//!
//! They are read a page at a time, so an entry that is renamed meanwhile may be missing, or listed
//! twice.

use crate::call::Call;
use crate::error::{Error, Result};
use crate::volume::Volume;
use outrider_core::client::op::query::{Link, NameRecord};
use outrider_core::format::Ino;
use outrider_core::format::item::FileKind;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use zerocopy::FromBytes;

impl Volume {
    /// The directory and the name of each link of an inode. The root and a deleted inode have none.
    pub fn names(&self, ino: Ino) -> Result<Vec<(Ino, OsString)>> {
        self.first_names(ino, usize::MAX)
    }

    /// The first `max` of those, for an inode that a user may have given any number of names.
    pub fn first_names(&self, ino: Ino, max: usize) -> Result<Vec<(Ino, OsString)>> {
        let entries =
            self.entries(Link::FIRST, max, |from| Call::Names { ino, from }, |dir| dir)?;
        Ok(entries.into_iter().map(|(dir, name, _)| (dir, name)).collect())
    }

    /// The inode, the name and the type of each entry of a directory, without `.` and `..`.
    pub fn children(&self, dir: Ino) -> Result<Vec<(Ino, OsString, FileKind)>> {
        let first = Link { dir, pos: 0 };
        self.entries(first, usize::MAX, |from| Call::Children { from }, |_| dir)
    }

    /// Fetches up to `max` entries of a listing. `dir_of` gives an entry's directory, from its
    /// number.
    fn entries(
        &self,
        first: Link,
        max: usize,
        call: impl Fn(Link) -> Call<'static>,
        dir_of: impl Fn(Ino) -> Ino,
    ) -> Result<Vec<(Ino, OsString, FileKind)>> {
        let (mut entries, mut next) = (Vec::new(), Some(first));
        while let Some(from) = next.take().filter(|_| entries.len() < max) {
            let page = self.call(&call(from))?;
            let mut rest = &page[..];
            while !rest.is_empty() {
                let (record, tail) =
                    NameRecord::ref_from_prefix(rest).map_err(|_| Error::Malformed)?;
                let ino = Ino(record.ino.get());
                let link = Link { dir: dir_of(ino), pos: record.pos.get() };
                let split = tail.split_at_checked(record.len.get() as usize);
                let (name, tail) = split.filter(|_| link >= from).ok_or(Error::Malformed)?;
                let kind = FileKind::parse(record.kind).ok_or(Error::Malformed)?;
                entries.push((ino, OsStr::from_bytes(name).to_owned(), kind));
                (rest, next) = (tail, link.next().filter(|next| next.dir == dir_of(next.dir)));
            }
        }
        entries.truncate(max);
        Ok(entries)
    }
}
