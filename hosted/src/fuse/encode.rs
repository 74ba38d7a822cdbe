//! Encoding of the client's replies as FUSE messages.
//!
//! # Invariants
//!
//! * Every TTL in a message comes from its [`ReplyTtl`], or is zero.

use super::calls;
use super::chattr;
use super::decode::{Caching, ReplyFormat};
use super::trim;
use super::wire::{
    self, AttrOut, DirentOut, EntryOut, GetattrOut, OpenOut, StatxAttr, StatxOut, StatxTime,
};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    Attr, EntryReader, Handle, ListEntry, Reply, ReplyTtl, Statfs, entry_bytes,
};
use outrider_core::file_locks::{FileLock, Kind};
use outrider_core::format::item::{FileKind, NAME_BYTES_MAX, Time};
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::time::Duration;
use zerocopy::IntoBytes;

/// `st_blksize` of regular files, which many programs use as their I/O size. Each transfer goes to
/// the device, so a small one takes almost as long.
const FILE_IO_BYTES: u32 = 128 << 10;

/// The numbers in `st_ino` and `d_ino`. Node ids are always the client's, and by default these too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Numbering {
    offset: u64,
}

impl Numbering {
    /// The live numbers, for the snapshot with this top directory.
    #[must_use]
    pub fn of_snapshot(top: Ino) -> Numbering {
        Numbering { offset: top.0.saturating_sub(ROOT.0) }
    }

    fn show(self, ino: Ino) -> u64 {
        ino.0.checked_sub(self.offset).unwrap_or(ino.0)
    }
}

/// Appends the reply body. `op_buffer` is the contents of the operation's buffer.
pub(super) fn encode(
    reply: &Reply,
    format: ReplyFormat,
    op_buffer: &[u8],
    ttl: &ReplyTtl,
    inos: Numbering,
    body: &mut Vec<u8>,
) {
    if let ReplyFormat::Call(format) = format {
        return calls::encode(reply, format, op_buffer, body);
    }
    match reply {
        Reply::Empty => {}
        Reply::Entry(attr) => body.extend(entry(attr, ttl, inos).as_bytes()),
        Reply::Attr(attr) if format == ReplyFormat::Statx => {
            body.extend(statx(attr, ttl, inos).as_bytes());
        }
        Reply::Attr(attr) => {
            if let ReplyFormat::Ioctl(getter) = format {
                return chattr::encode(attr, getter, body);
            }
            let (attr_valid, attr_valid_nsec) = attr_valid(attr, ttl);
            let out =
                GetattrOut { attr_valid, attr_valid_nsec, dummy: 0, attr: attributes(attr, inos) };
            body.extend(out.as_bytes());
        }
        Reply::Opened(handle) => body.extend(opened(*handle, format).as_bytes()),
        Reply::Created(attr, handle) => {
            body.extend(entry(attr, ttl, inos).as_bytes());
            body.extend(opened(*handle, format).as_bytes());
        }
        Reply::Bytes => match format {
            ReplyFormat::Entries { plus } => put_entries(op_buffer, plus, ttl, inos, body),
            // The kernel ignores a partial entry. Only an empty reply completes its cache.
            ReplyFormat::UncachedEnd => body.extend([0; 8]),
            ReplyFormat::Plain
            | ReplyFormat::Dir(_)
            | ReplyFormat::Direct
            | ReplyFormat::Append { .. }
            | ReplyFormat::ForFile(_)
            | ReplyFormat::Statx
            | ReplyFormat::Trim(_)
            | ReplyFormat::Call(_)
            | ReplyFormat::Refused(_)
            | ReplyFormat::Ioctl(_)
            | ReplyFormat::File { .. } => {
                body.extend(op_buffer);
            }
        },
        Reply::Size(size) => {
            body.extend(wire::GetxattrOut { size: *size, padding: 0 }.as_bytes());
        }
        Reply::Count(size) => body.extend(wire::WriteOut { size: *size, padding: 0 }.as_bytes()),
        Reply::Offset(offset) => {
            if let ReplyFormat::Trim(range) = format {
                return trim::encode(range, *offset, body);
            }
            body.extend(wire::LseekOut { offset: *offset }.as_bytes());
        }
        Reply::Statfs(numbers) => body.extend(statfs(numbers).as_bytes()),
        Reply::FileLock(held) => body.extend(file_lock(held.as_ref()).as_bytes()),
    }
}

fn attributes(attr: &Attr, inos: Numbering) -> AttrOut {
    AttrOut {
        ino: inos.show(attr.ino),
        size: attr.size,
        blocks: attr.sectors,
        atime: attr.atime.sec,
        mtime: attr.mtime.sec,
        ctime: attr.ctime.sec,
        atimensec: attr.atime.nsec,
        mtimensec: attr.mtime.nsec,
        ctimensec: attr.ctime.nsec,
        mode: attr.kind.mode() | u32::from(attr.permissions),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: match attr.kind {
            FileKind::Regular => FILE_IO_BYTES,
            _ => BLOCK_BYTES as u32,
        },
        flags: 0,
    }
}

/// `STATX_BASIC_STATS | STATX_BTIME`.
const STATX_MASK: u32 = 0x7ff | 0x800;

fn statx(attr: &Attr, ttl: &ReplyTtl, inos: Numbering) -> StatxOut {
    let (attr_valid, attr_valid_nsec) = attr_valid(attr, ttl);
    let AttrOut { ino, size, blocks, mode, nlink, uid, gid, rdev, blksize, .. } =
        attributes(attr, inos);
    let time = |time: &Time| StatxTime { sec: time.sec, nsec: time.nsec, reserved: 0 };
    let attr = StatxAttr {
        mask: STATX_MASK,
        blksize,
        nlink,
        uid,
        gid,
        mode: mode as u16,
        ino,
        size,
        blocks,
        atime: time(&attr.atime),
        btime: time(&attr.crtime),
        ctime: time(&attr.ctime),
        mtime: time(&attr.mtime),
        // The kernel's 32-bit encoding of a device number.
        rdev_major: rdev >> 8 & 0xfff,
        rdev_minor: rdev & 0xff | rdev >> 12 & 0xfff00,
        ..StatxAttr::default()
    };
    StatxOut { attr_valid, attr_valid_nsec, attr, ..StatxOut::default() }
}

/// The attribute TTL, in seconds and nanoseconds.
fn attr_valid(attr: &Attr, ttl: &ReplyTtl) -> (u64, u32) {
    let ttl = ttl.for_attr(attr);
    (ttl.as_secs(), ttl.subsec_nanos())
}

fn entry(attr: &Attr, ttl: &ReplyTtl, inos: Numbering) -> EntryOut {
    let (attr_valid, attr_valid_nsec) = attr_valid(attr, ttl);
    EntryOut {
        nodeid: attr.ino.0,
        generation: 0,
        entry_valid: ttl.names.as_secs(),
        attr_valid,
        entry_valid_nsec: ttl.names.subsec_nanos(),
        attr_valid_nsec,
        attr: attributes(attr, inos),
    }
}

/// Appends a negative entry.
pub(super) fn negative_entry(ttl: &ReplyTtl, body: &mut Vec<u8>) {
    let (entry_valid, entry_valid_nsec) = (ttl.names.as_secs(), ttl.names.subsec_nanos());
    body.extend(EntryOut { entry_valid, entry_valid_nsec, ..EntryOut::default() }.as_bytes());
}

fn opened(handle: Handle, format: ReplyFormat) -> OpenOut {
    let open_flags = match format {
        ReplyFormat::File { writes, caching, .. } => {
            // The mount orders the writes to a file itself.
            let direct = wire::FOPEN_DIRECT_IO | wire::FOPEN_PARALLEL_DIRECT_WRITES;
            let pages = match caching {
                Caching::DropAndBypass => direct,
                Caching::Bypass => direct | wire::FOPEN_KEEP_CACHE,
                Caching::ReadThrough => wire::FOPEN_KEEP_CACHE,
                Caching::DropAndReadThrough => 0,
            };
            // A read-only descriptor has no write error to report on close.
            pages | if writes { 0 } else { wire::FOPEN_NOFLUSH }
        }
        ReplyFormat::Dir(caching) => match caching {
            Caching::DropAndBypass => 0,
            Caching::Bypass => wire::FOPEN_KEEP_CACHE,
            Caching::ReadThrough => wire::FOPEN_CACHE_DIR | wire::FOPEN_KEEP_CACHE,
            Caching::DropAndReadThrough => wire::FOPEN_CACHE_DIR,
        },
        ReplyFormat::Plain
        | ReplyFormat::Direct
        | ReplyFormat::Append { .. }
        | ReplyFormat::ForFile(_)
        | ReplyFormat::Entries { .. }
        | ReplyFormat::UncachedEnd
        | ReplyFormat::Statx
        | ReplyFormat::Trim(_)
        | ReplyFormat::Call(_)
        | ReplyFormat::Refused(_)
        | ReplyFormat::Ioctl(_) => 0,
    };
    OpenOut { fh: handle.0, open_flags, backing_id: 0 }
}

fn file_lock(held: Option<&FileLock>) -> wire::LkOut {
    let Some(held) = held else {
        return wire::LkOut { kind: wire::lock::NONE, ..wire::LkOut::default() };
    };
    wire::LkOut {
        start: held.span.first,
        end: held.span.last.min(wire::lock::END),
        kind: match held.kind {
            Kind::Shared => wire::lock::SHARED,
            Kind::Exclusive => wire::lock::EXCLUSIVE,
        },
        pid: held.pid,
    }
}

fn statfs(numbers: &Statfs) -> wire::StatfsOut {
    wire::StatfsOut {
        blocks: numbers.blocks,
        bfree: numbers.blocks_free,
        bavail: numbers.blocks_available,
        files: numbers.inodes,
        ffree: numbers.inodes_free,
        bsize: BLOCK_BYTES as u32,
        namelen: NAME_BYTES_MAX as u32,
        frsize: BLOCK_BYTES as u32,
        padding: 0,
        spare: [0; 6],
    }
}

/// In a full reply, one name gets no TTL. Its LOOKUP tells the mount that the program uses
/// attributes, which the mount could not see otherwise.
fn put_entries(list: &[u8], plus: bool, ttl: &ReplyTtl, inos: Numbering, body: &mut Vec<u8>) {
    // Every walk looks up directories, and many programs skip hidden files.
    let rank = |it: &ListEntry<'_>| (it.kind != FileKind::Directory, !it.name.starts_with(b"."));
    let candidates = EntryReader::new(list).with_attrs();
    let probe = ttl.is_listing_full.then(|| candidates.max_by_key(rank)).flatten();
    let (probe, probe_ttl) = (probe.map(|it| it.next), ReplyTtl { names: Duration::ZERO, ..*ttl });
    for entry in EntryReader::new(list) {
        let ttl = if probe == Some(entry.next) { &probe_ttl } else { ttl };
        put_entry(&entry, plus, ttl, inos, body);
    }
}

fn put_entry(
    list_entry: &ListEntry<'_>,
    plus: bool,
    ttl: &ReplyTtl,
    inos: Numbering,
    body: &mut Vec<u8>,
) {
    let start = body.len();
    if plus {
        // Node 0 means that the entry has no attributes.
        body.extend(
            list_entry.attr.map(|attr| entry(&attr, ttl, inos)).unwrap_or_default().as_bytes(),
        );
    }
    let head = DirentOut {
        ino: inos.show(list_entry.ino),
        off: list_entry.next,
        namelen: list_entry.name.len() as u32,
        kind: list_entry.kind.mode() >> 12,
    };
    body.extend(head.as_bytes());
    body.extend(list_entry.name);
    body.resize(start + entry_bytes(list_entry.name.len(), plus), 0);
}
