//! Directory entries packed into a request's buffer.
//!
//! # Invariants
//!
//! * An entry takes exactly [`entry_bytes`], its size in a FUSE READDIR or READDIRPLUS reply. So
//!   entries that fit here also fit there, and none has to be withdrawn.
//! * On malformed input the reader stops early; it never panics.

use super::Attr;
use crate::format::item::{FileKind, Protection, Time};
use crate::format::{Ino, item::NAME_BYTES_MAX};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Entries without attributes: bytes before the name.
const PLAIN_BYTES: usize = 24;
/// Entries with attributes: bytes before the name.
const PLUS_BYTES: usize = PLAIN_BYTES + 128;
/// Entries start at multiples of this.
const ALIGN: usize = 8;

/// The packed size of an entry.
#[must_use]
pub const fn entry_bytes(name_len: usize, plus: bool) -> usize {
    let head = if plus { PLUS_BYTES } else { PLAIN_BYTES };
    (head + name_len).next_multiple_of(ALIGN)
}

/// The attributes that a listing with attributes leaves out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Omit {
    /// None. The listing fails at an inode that cannot be read.
    Nothing,
    /// Those of inodes that cannot be read.
    Unreadable,
    /// All, except those that a tree walk can read under locks that are already held.
    UnlessWalking,
    /// All.
    All,
}

/// A directory entry in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListEntry<'a> {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// The position at which to resume after this entry.
    pub next: u64,
    /// The name, which may be "." or "..".
    pub name: &'a [u8],
    /// The inode's attributes, if they were requested and not [omitted](Omit).
    pub attr: Option<Attr>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    ino: [u8; 8],
    next: [u8; 8],
    name_len: u8,
    kind: u8,
    plus: u8,
    reserved: [u8; 5],
}

const _: () = assert!(size_of::<Head>() == PLAIN_BYTES);

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned, Default)]
#[repr(C)]
struct Attributes {
    size: [u8; 8],
    sectors: [u8; 8],
    seconds: [[u8; 8]; 4],
    nanoseconds: [[u8; 4]; 4],
    nlink: [u8; 4],
    uid: [u8; 4],
    gid: [u8; 4],
    project: [u8; 4],
    rdev: [u8; 4],
    permissions: [u8; 2],
    immutable: u8,
    append_only: u8,
    reserved: [[u8; 20]; 2],
}

const _: () = assert!(size_of::<Attributes>() == PLUS_BYTES - PLAIN_BYTES);

impl Attributes {
    fn emit(attr: &Attr) -> Attributes {
        let times = [attr.atime, attr.mtime, attr.ctime, attr.crtime];
        Attributes {
            size: attr.size.to_ne_bytes(),
            sectors: attr.sectors.to_ne_bytes(),
            seconds: times.map(|time| time.sec.to_ne_bytes()),
            nanoseconds: times.map(|time| time.nsec.to_ne_bytes()),
            nlink: attr.nlink.to_ne_bytes(),
            uid: attr.uid.to_ne_bytes(),
            gid: attr.gid.to_ne_bytes(),
            project: attr.project.to_ne_bytes(),
            rdev: attr.rdev.to_ne_bytes(),
            permissions: attr.permissions.to_ne_bytes(),
            immutable: attr.protection.immutable.into(),
            append_only: attr.protection.append_only.into(),
            reserved: Default::default(),
        }
    }

    fn parse(&self, ino: Ino, kind: FileKind) -> Attr {
        let time = |index: usize| Time {
            sec: i64::from_ne_bytes(self.seconds[index]),
            nsec: u32::from_ne_bytes(self.nanoseconds[index]),
        };
        Attr {
            ino,
            kind,
            permissions: u16::from_ne_bytes(self.permissions),
            protection: Protection {
                immutable: self.immutable != 0,
                append_only: self.append_only != 0,
            },
            nlink: u32::from_ne_bytes(self.nlink),
            uid: u32::from_ne_bytes(self.uid),
            gid: u32::from_ne_bytes(self.gid),
            project: u32::from_ne_bytes(self.project),
            rdev: u32::from_ne_bytes(self.rdev),
            size: u64::from_ne_bytes(self.size),
            sectors: u64::from_ne_bytes(self.sectors),
            atime: time(0),
            mtime: time(1),
            ctime: time(2),
            crtime: time(3),
        }
    }
}

/// Appends entries to a buffer.
#[derive(Debug)]
pub struct EntryWriter<'b> {
    buf: &'b mut [u8],
    len: usize,
}

impl<'b> EntryWriter<'b> {
    /// Starts an empty listing in this buffer.
    #[must_use]
    pub fn new(buf: &'b mut [u8]) -> EntryWriter<'b> {
        EntryWriter { buf, len: 0 }
    }

    /// Whether an entry with a name of this length still fits.
    #[must_use]
    pub fn fits(&self, name_len: usize, plus: bool) -> bool {
        name_len <= NAME_BYTES_MAX && self.buf.len() - self.len >= entry_bytes(name_len, plus)
    }

    /// Appends the entry if it fits, and returns whether it did.
    #[must_use]
    pub fn push(&mut self, entry: &ListEntry<'_>) -> bool {
        let plus = entry.attr.is_some();
        if !self.fits(entry.name.len(), plus) {
            return false;
        }
        let head = Head {
            ino: entry.ino.0.to_ne_bytes(),
            next: entry.next.to_ne_bytes(),
            name_len: entry.name.len() as u8,
            kind: entry.kind as u8,
            plus: plus.into(),
            reserved: [0; 5],
        };
        let attributes = entry.attr.as_ref().map(Attributes::emit);
        let attributes = attributes.as_ref().map_or(&[][..], IntoBytes::as_bytes);
        let mut at = self.len;
        for piece in [head.as_bytes(), attributes, entry.name] {
            self.buf[at..at + piece.len()].copy_from_slice(piece);
            at += piece.len();
        }
        self.len += entry_bytes(entry.name.len(), plus);
        self.buf[at..self.len].fill(0);
        true
    }

    /// Gives up the room that the last entry's omitted attributes take in a READDIRPLUS reply.
    pub fn skip_attributes(&mut self) {
        let end = self.buf.len().saturating_sub(PLUS_BYTES - PLAIN_BYTES).max(self.len);
        self.buf = &mut core::mem::take(&mut self.buf)[..end];
    }

    /// The number of bytes written.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether nothing was written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// The entries that an [`EntryWriter`] wrote.
#[derive(Debug, Clone)]
pub struct EntryReader<'b>(&'b [u8]);

impl<'b> EntryReader<'b> {
    /// The entries in these bytes.
    #[must_use]
    pub fn new(bytes: &'b [u8]) -> EntryReader<'b> {
        EntryReader(bytes)
    }

    /// The entries that have attributes. The others are skipped without being parsed.
    pub fn with_attrs(mut self) -> impl Iterator<Item = ListEntry<'b>> {
        core::iter::from_fn(move || self.next_with_attr())
    }

    fn next_with_attr(&mut self) -> Option<ListEntry<'b>> {
        while let Ok((head @ Head { plus: 0, .. }, _)) = Head::ref_from_prefix(self.0) {
            self.0 = self.0.get(entry_bytes(head.name_len.into(), false)..)?;
        }
        self.next()
    }
}

impl<'b> Iterator for EntryReader<'b> {
    type Item = ListEntry<'b>;

    fn next(&mut self) -> Option<ListEntry<'b>> {
        let (head, rest) = Head::ref_from_prefix(self.0).ok()?;
        let (ino, kind) = (Ino(u64::from_ne_bytes(head.ino)), FileKind::parse(head.kind)?);
        let (attr, rest) = match head.plus {
            0 => (None, rest),
            _ => {
                let (attributes, rest) = Attributes::ref_from_prefix(rest).ok()?;
                (Some(attributes.parse(ino, kind)), rest)
            }
        };
        let name = rest.get(..head.name_len.into())?;
        self.0 = self.0.get(entry_bytes(name.len(), attr.is_some())..)?;
        Some(ListEntry { ino, kind, next: u64::from_ne_bytes(head.next), name, attr })
    }
}
