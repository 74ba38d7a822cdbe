//! Decoding of FUSE requests into file operations.
//!
//! # Invariants
//!
//! * No input causes a panic. A short, unknown or out-of-range request is rejected with an errno.

use super::buffer::Buffer;
use super::calls::{self, CallFormat, Unchecked};
use super::chattr::{self, FlagsAbi};
use super::copy::{self, CopyRange};
use super::trim::{self, FITRIM};
use super::wire::{self, InHeader, fattr, opcode, open};
use crate::sys::fitrim::FstrimRange;
use outrider_api::xattr::UNCHECKED_XATTR_PREFIX;
use outrider_core::client::op::{
    FallocateMode, Handle, IO_BYTES_MAX, NameBuf, NewMode, NewNode, Omit, Op, OpError, OpenAccess,
    OpenHow, RenameMode, SetAttr, SetTime, SyncScope, TARGET_BYTES_MAX, VALUE_BYTES_MAX, Whence,
    WriteAt, XattrMode, XattrNameBuf,
};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{Family, File, FileLock, Kind, Owner, Span};
use outrider_core::format::item::{FileKind, Time};
use outrider_core::format::wire::message::TrimRequest;
use outrider_core::format::{ClientId, Ino, tags};
use rustix::io::Errno;
use zerocopy::FromBytes;

/// A decoded request.
pub(super) enum Message {
    /// A file operation, with its buffer and the format of its reply.
    Operation(Op, BufferSpec, ReplyFormat),
    /// Inodes, and the lookup counts to subtract from them.
    Forget(Vec<(Ino, u64)>),
    /// FLUSH: releases the fcntl(2) locks of this inode and owner, then runs the operation.
    Close(Ino, u64, Op),
    /// A file lock request.
    Lock(LockCommand, FileLock),
    /// `FITRIM`, with its argument.
    Trim(TrimRequest, FstrimRange),
    /// copy_file_range(2).
    Copy(CopyRange),
    /// An ioctl of an archive agent.
    Call(Unchecked),
    /// The thread waiting for the request with this id has received a signal.
    Interrupt(u64),
    /// Make all changes of the mount durable.
    Syncfs,
    /// The connection is ending.
    Destroy,
    /// An invalid or unsupported request.
    Refused(Errno),
}

/// The buffer that an operation needs.
#[derive(Debug)]
pub(super) enum BufferSpec {
    /// No buffer.
    None,
    /// An output buffer of this size.
    Output(usize),
    /// A copy of the request's payload.
    Payload(Buffer),
    /// This many bytes of WRITE data, after the first [`HEAD_BYTES`], already in the reader's
    /// receive buffer.
    Received(usize),
}

/// The wire format of a reply, where the client's reply does not determine it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    /// The client's reply determines the format.
    Plain,
    /// A read or write with O_DIRECT, which bypasses the mount's cache.
    Direct,
    /// An append, which the kernel takes to begin at this offset: the size that it has cached.
    Append { at: u64, direct: bool },
    /// Attributes for a call on this open file, such as a read through the page cache.
    ForFile(Handle),
    /// A directory listing.
    Entries {
        /// Each entry has room for attributes.
        plus: bool,
    },
    /// The end of a listing, which must not complete the kernel's cache of it.
    UncachedEnd,
    /// An open directory.
    Dir(Caching),
    /// STATX attributes, which include the birth time.
    Statx,
    /// An ioctl reply, with the file's protection if the ioctl is a getter.
    Ioctl(Option<&'static FlagsAbi>),
    /// The reply to `FITRIM` with this argument.
    Trim(FstrimRange),
    /// The reply to an ioctl of an archive agent.
    Call(CallFormat),
    /// A failure has this error, which an archive agent has chosen.
    Refused(Errno),
    /// An open file. The fields determine its `FOPEN_*` flags, and whether the mount
    /// [copies](super::copy) to it. If it `has_atime`, its reads are to update the access time.
    File { writes: bool, direct: bool, takes_copies: bool, has_atime: bool, caching: Caching },
}

/// The use of the page cache by an open file or directory. Mappings always use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caching {
    /// The open drops cached pages. Reads and writes bypass the cache.
    DropAndBypass,
    /// The open keeps cached pages. Reads and writes bypass the cache.
    Bypass,
    /// Reads go through the cache.
    ReadThrough,
    /// The open drops cached pages. Reads go through the cache.
    DropAndReadThrough,
}

impl ReplyFormat {
    /// Makes the kernel send FLUSH on every close of the file, because the process may hold locks.
    pub(super) fn with_flush_on_close(self) -> ReplyFormat {
        match self {
            ReplyFormat::File { direct, takes_copies, has_atime, caching, .. } => {
                ReplyFormat::File { writes: true, direct, takes_copies, has_atime, caching }
            }
            ReplyFormat::Append { .. }
            | ReplyFormat::ForFile(_)
            | ReplyFormat::Plain
            | ReplyFormat::Direct
            | ReplyFormat::Entries { .. }
            | ReplyFormat::UncachedEnd
            | ReplyFormat::Dir(_)
            | ReplyFormat::Statx
            | ReplyFormat::Trim(_)
            | ReplyFormat::Call(_)
            | ReplyFormat::Refused(_)
            | ReplyFormat::Ioctl(_) => self,
        }
    }
}

/// Bytes before the data of a WRITE.
pub(super) const HEAD_BYTES: usize = size_of::<InHeader>() + size_of::<wire::WriteIn>();

/// A cursor over the parts of a request.
struct Parts<'a>(&'a [u8]);

impl<'a> Parts<'a> {
    fn record<T: FromBytes>(&mut self) -> Result<T, Errno> {
        let (record, rest) = T::read_from_prefix(self.0).map_err(|_| Errno::INVAL)?;
        self.0 = rest;
        Ok(record)
    }

    fn text(&mut self) -> Result<&'a [u8], Errno> {
        let end = self.0.iter().position(|byte| *byte == 0).ok_or(Errno::INVAL)?;
        let text = &self.0[..end];
        self.0 = &self.0[end + 1..];
        Ok(text)
    }

    fn name(&mut self) -> Result<NameBuf, Errno> {
        let text = self.text()?;
        NameBuf::parse(text).map_err(|error| errno(error.into()))
    }

    fn xattr_name(&mut self) -> Result<XattrNameBuf, Errno> {
        let text = self.text()?;
        // An owner needs no access to its file for these, so the kernel must not check any.
        let bare = text.strip_prefix(UNCHECKED_XATTR_PREFIX.as_bytes());
        let name = bare.filter(|bare| tags::is_owner_name(bare)).unwrap_or(text);
        XattrNameBuf::parse(name).map_err(|_| Errno::RANGE)
    }
}

/// Decodes a request. For a WRITE, `body` excludes the data, and `data_len` is its length.
pub(super) fn decode(header: &InHeader, body: &[u8], data_len: usize) -> Message {
    let mut parts = Parts(body);
    let decoded = match header.opcode {
        opcode::FORGET | opcode::BATCH_FORGET => decode_forget(header, &mut parts),
        opcode::INTERRUPT => {
            parts.record::<wire::InterruptIn>().map(|args| Message::Interrupt(args.unique))
        }
        opcode::COPY_FILE_RANGE => {
            parts.record().and_then(|args| copy::decode(header, &args)).map(Message::Copy)
        }
        opcode::SYNCFS => Ok(Message::Syncfs),
        opcode::DESTROY => Ok(Message::Destroy),
        opcode::GETLK | opcode::SETLK | opcode::SETLKW => decode_lock(header, &mut parts),
        opcode::READ
        | opcode::WRITE
        | opcode::FLUSH
        | opcode::FSYNC
        | opcode::FSYNCDIR
        | opcode::FALLOCATE
        | opcode::LSEEK => decode_data(header, &mut parts, data_len),
        opcode::SETXATTR | opcode::GETXATTR | opcode::LISTXATTR | opcode::REMOVEXATTR => {
            decode_xattr(header, &mut parts)
        }
        opcode::OPEN
        | opcode::CREATE
        | opcode::TMPFILE
        | opcode::OPENDIR
        | opcode::RELEASE
        | opcode::RELEASEDIR
        | opcode::READDIR
        | opcode::READDIRPLUS => decode_open(header, &mut parts),
        _ => decode_metadata(header, &mut parts),
    };
    decoded.unwrap_or_else(Message::Refused)
}

fn plain(op: Op) -> Message {
    Message::Operation(op, BufferSpec::None, ReplyFormat::Plain)
}

fn decode_forget(header: &InHeader, parts: &mut Parts<'_>) -> Result<Message, Errno> {
    if header.opcode == opcode::FORGET {
        let args: wire::ForgetIn = parts.record()?;
        return Ok(Message::Forget(vec![(Ino(header.nodeid), args.nlookup)]));
    }
    let args: wire::BatchForgetIn = parts.record()?;
    let mut forgets = Vec::new();
    for _ in 0..args.count {
        let one: wire::ForgetOne = parts.record()?;
        forgets.push((Ino(one.nodeid), one.nlookup));
    }
    Ok(Message::Forget(forgets))
}

/// Decodes namespace and attribute requests.
fn decode_metadata(header: &InHeader, parts: &mut Parts<'_>) -> Result<Message, Errno> {
    let ino = Ino(header.nodeid);
    Ok(plain(match header.opcode {
        opcode::LOOKUP => match parts.0 {
            // Sent to resolve an NFS file handle.
            b".\0" => Op::Find { ino, parent: false },
            b"..\0" => Op::Find { ino, parent: true },
            _ => Op::Lookup { dir: ino, name: parts.name()? },
        },
        opcode::GETATTR => {
            let args = parts.record::<wire::GetattrIn>().unwrap_or_default();
            let format = match args.getattr_flags & wire::GETATTR_FH {
                0 => ReplyFormat::Plain,
                _ => ReplyFormat::ForFile(Handle(args.fh)),
            };
            return Ok(Message::Operation(Op::Getattr { ino }, BufferSpec::None, format));
        }
        opcode::STATX => {
            return Ok(Message::Operation(
                Op::Getattr { ino },
                BufferSpec::None,
                ReplyFormat::Statx,
            ));
        }
        opcode::SETATTR => decode_setattr(ino, &parts.record()?)?,
        opcode::IOCTL => {
            if let Ok((args, passed)) = wire::IoctlIn::read_from_prefix(parts.0)
                && args.cmd == FITRIM
            {
                return trim::decode(passed).map(|(request, range)| Message::Trim(request, range));
            }
            if let Ok((args, passed)) = wire::IoctlIn::read_from_prefix(parts.0)
                && let Some(call) = calls::decode(ino, &args, passed)
            {
                return call.map(Message::Call);
            }
            let (op, getter) = chattr::decode(ino, &parts.record()?, parts.0)?;
            return Ok(Message::Operation(op, BufferSpec::None, ReplyFormat::Ioctl(getter)));
        }
        opcode::ACCESS => {
            let args: wire::AccessIn = parts.record()?;
            Op::Access { ino, mask: (args.mask & 7) as u8 }
        }
        opcode::READLINK => {
            let output = BufferSpec::Output(TARGET_BYTES_MAX);
            return Ok(Message::Operation(Op::Readlink { ino }, output, ReplyFormat::Plain));
        }
        opcode::SYMLINK => {
            let name = parts.name()?;
            let target = parts.text()?;
            if target.len() > TARGET_BYTES_MAX {
                return Err(Errno::NAMETOOLONG);
            }
            let payload = BufferSpec::Payload(Buffer::copy(target));
            return Ok(Message::Operation(
                Op::Symlink { dir: ino, name },
                payload,
                ReplyFormat::Plain,
            ));
        }
        opcode::MKNOD => {
            let args: wire::MknodIn = parts.record()?;
            let node = new_node(args.mode, args.rdev)?;
            Op::Mknod { dir: ino, name: parts.name()?, mode: new_mode(args.mode, args.umask), node }
        }
        opcode::MKDIR => {
            let args: wire::MkdirIn = parts.record()?;
            Op::Mkdir { dir: ino, name: parts.name()?, mode: new_mode(args.mode, args.umask) }
        }
        opcode::UNLINK => Op::Unlink { dir: ino, name: parts.name()? },
        opcode::RMDIR => Op::Rmdir { dir: ino, name: parts.name()? },
        opcode::RENAME => {
            let args: wire::RenameIn = parts.record()?;
            decode_rename(ino, args.newdir, 0, parts)?
        }
        opcode::RENAME2 => {
            let args: wire::Rename2In = parts.record()?;
            decode_rename(ino, args.newdir, args.flags, parts)?
        }
        opcode::LINK => {
            let args: wire::LinkIn = parts.record()?;
            Op::Link { ino: Ino(args.oldnodeid), dir: ino, name: parts.name()? }
        }
        opcode::STATFS => Op::Statfs { ino },
        _ => return Err(Errno::NOSYS),
    }))
}

fn new_mode(mode: u32, umask: u32) -> NewMode {
    NewMode { permissions: (mode & 0o7777) as u16, umask: (umask & 0o777) as u16 }
}

fn new_node(mode: u32, rdev: u32) -> Result<NewNode, Errno> {
    match FileKind::of_mode(mode) {
        Some(FileKind::Regular) => Ok(NewNode::Regular),
        Some(FileKind::Fifo) => Ok(NewNode::Fifo),
        Some(FileKind::Socket) => Ok(NewNode::Socket),
        Some(FileKind::CharDevice) => Ok(NewNode::CharDevice(rdev)),
        Some(FileKind::BlockDevice) => Ok(NewNode::BlockDevice(rdev)),
        Some(FileKind::Directory | FileKind::Symlink) | None => Err(Errno::INVAL),
    }
}

fn decode_rename(dir: Ino, to_dir: u64, flags: u32, parts: &mut Parts<'_>) -> Result<Op, Errno> {
    let mode = match flags {
        0 => RenameMode::Replace,
        1 => RenameMode::NoReplace,
        2 => RenameMode::Exchange,
        4 | 5 => RenameMode::Whiteout { replace: flags == 4 },
        _ => return Err(Errno::INVAL),
    };
    Ok(Op::Rename { dir, name: parts.name()?, to_dir: Ino(to_dir), to_name: parts.name()?, mode })
}

fn decode_setattr(ino: Ino, args: &wire::SetattrIn) -> Result<Op, Errno> {
    let has = |bit: u32| args.valid & bit != 0;
    let time = |set: u32, now: u32, sec: i64, nsec: u32| match (has(set), has(now)) {
        (_, true) => Ok(Some(SetTime::Now)),
        (true, false) if nsec < 1_000_000_000 => Ok(Some(SetTime::To(Time { sec, nsec }))),
        (true, false) => Err(Errno::INVAL),
        (false, false) => Ok(None),
    };
    let set = SetAttr {
        permissions: has(fattr::MODE).then_some((args.mode & 0o7777) as u16),
        uid: has(fattr::UID).then_some(args.uid),
        gid: has(fattr::GID).then_some(args.gid),
        size: has(fattr::SIZE).then_some(args.size),
        atime: time(fattr::ATIME, fattr::ATIME_NOW, args.atime, args.atimensec)?,
        mtime: time(fattr::MTIME, fattr::MTIME_NOW, args.mtime, args.mtimensec)?,
        protection: None,
        project: None,
        clear_setid: has(fattr::KILL_SUIDGID),
    };
    Ok(Op::Setattr { ino, handle: has(fattr::FH).then_some(Handle(args.fh)), set })
}

/// Decodes open, release and readdir requests.
fn decode_open(header: &InHeader, parts: &mut Parts<'_>) -> Result<Message, Errno> {
    let ino = Ino(header.nodeid);
    let (op, format) = match header.opcode {
        opcode::OPEN => {
            let args: wire::OpenIn = parts.record()?;
            let how = open_how(args.flags, args.open_flags);
            (Op::Open { ino, how }, file(&how, args.flags))
        }
        opcode::CREATE => {
            let args: wire::CreateIn = parts.record()?;
            let how = open_how(args.flags, args.open_flags);
            let op = Op::Create {
                dir: ino,
                name: parts.name()?,
                mode: new_mode(args.mode, args.umask),
                how,
                exclusive: args.flags & open::EXCLUSIVE != 0,
            };
            (op, file(&how, args.flags))
        }
        opcode::TMPFILE => {
            let args: wire::CreateIn = parts.record()?;
            let how = open_how(args.flags, args.open_flags);
            (
                Op::Tmpfile { dir: ino, mode: new_mode(args.mode, args.umask) },
                file(&how, args.flags),
            )
        }
        opcode::OPENDIR => (Op::Opendir { ino }, ReplyFormat::Dir(Caching::DropAndBypass)),
        opcode::RELEASE | opcode::RELEASEDIR => {
            let args: wire::ReleaseIn = parts.record()?;
            let handle = Handle(args.fh);
            if header.opcode == opcode::RELEASE {
                (Op::Release { ino, handle }, ReplyFormat::Plain)
            } else {
                (Op::Releasedir { ino, handle }, ReplyFormat::Plain)
            }
        }
        _ => {
            let args: wire::ReadIn = parts.record()?;
            let plus = header.opcode == opcode::READDIRPLUS;
            let op = Op::Readdir {
                ino,
                handle: Handle(args.fh),
                from: args.offset,
                plus,
                omit: Omit::Nothing,
                rewound: false,
            };
            let output = BufferSpec::Output(args.size.min(IO_BYTES_MAX) as usize);
            return Ok(Message::Operation(op, output, ReplyFormat::Entries { plus }));
        }
    };
    Ok(Message::Operation(op, BufferSpec::None, format))
}

fn file(how: &OpenHow, flags: u32) -> ReplyFormat {
    ReplyFormat::File {
        writes: how.access.writes(),
        direct: flags & open::DIRECT != 0,
        takes_copies: how.access.writes() && flags & open::DATA_SYNC == 0,
        has_atime: flags & rustix::fs::OFlags::NOATIME.bits() == 0,
        caching: Caching::DropAndBypass,
    }
}

fn open_how(flags: u32, open_flags: u32) -> OpenHow {
    let access = match flags & open::ACCESS {
        open::READ_ONLY if flags & open::EXECUTE != 0 => OpenAccess::Execute,
        open::READ_ONLY => OpenAccess::Read,
        open::WRITE_ONLY if flags & open::APPEND != 0 => OpenAccess::Append,
        open::WRITE_ONLY => OpenAccess::Write,
        _ if flags & open::APPEND != 0 => OpenAccess::ReadAppend,
        _ => OpenAccess::ReadWrite,
    };
    OpenHow {
        nonblocking: flags & rustix::fs::OFlags::NONBLOCK.bits() != 0,
        access,
        truncate: flags & open::TRUNCATE != 0,
        clear_setid: open_flags & wire::OPEN_KILL_SUIDGID != 0,
    }
}

/// The format of a read or write through a file with these flags.
fn data_format(flags: u32) -> ReplyFormat {
    if flags & open::DIRECT != 0 { ReplyFormat::Direct } else { ReplyFormat::Plain }
}

/// Decodes requests on file data.
fn decode_data(
    header: &InHeader,
    parts: &mut Parts<'_>,
    data_len: usize,
) -> Result<Message, Errno> {
    let ino = Ino(header.nodeid);
    Ok(plain(match header.opcode {
        opcode::READ => {
            let args: wire::ReadIn = parts.record()?;
            if args.size > IO_BYTES_MAX {
                return Err(Errno::INVAL);
            }
            let (handle, at, len) = (Handle(args.fh), args.offset, args.size);
            // A page cache read has no lock owner.
            let op = match args.read_flags & wire::READ_LOCKOWNER {
                0 => Op::ReadPages { ino, handle, at, len, stores: false },
                _ => Op::Read { ino, handle, at, len },
            };
            return Ok(Message::Operation(op, BufferSpec::None, data_format(args.flags)));
        }
        opcode::WRITE => {
            let args: wire::WriteIn = parts.record()?;
            if args.size as usize != data_len {
                return Err(Errno::INVAL);
            }
            let at = if args.write_flags & wire::WRITE_CACHE != 0 {
                WriteAt::Mapped(args.offset)
            } else if args.flags & open::APPEND != 0 {
                WriteAt::End
            } else {
                WriteAt::Offset(args.offset)
            };
            let op = Op::Write {
                ino,
                handle: Handle(args.fh),
                at,
                len: args.size,
                clear_setid: args.write_flags & wire::WRITE_KILL_SUIDGID != 0,
                // No FSYNC follows: the kernel sends one only after a cached write.
                sync: match args.flags & (open::DATA_SYNC | open::METADATA_SYNC) {
                    0 => None,
                    open::DATA_SYNC => Some(SyncScope::Data),
                    _ => Some(SyncScope::All),
                },
            };
            let format = match at {
                WriteAt::End => {
                    ReplyFormat::Append { at: args.offset, direct: args.flags & open::DIRECT != 0 }
                }
                _ => data_format(args.flags),
            };
            return Ok(Message::Operation(op, BufferSpec::Received(data_len), format));
        }
        opcode::FLUSH => {
            let args: wire::FlushIn = parts.record()?;
            let op = Op::Flush { ino, handle: Handle(args.fh) };
            return Ok(Message::Close(ino, args.lock_owner, op));
        }
        opcode::FSYNC | opcode::FSYNCDIR => {
            let args: wire::FsyncIn = parts.record()?;
            let data_only = args.fsync_flags & wire::FSYNC_DATA_ONLY != 0;
            Op::Fsync { ino, handle: Handle(args.fh), data_only }
        }
        opcode::FALLOCATE => {
            let args: wire::FallocateIn = parts.record()?;
            let mode = match args.mode {
                0 => FallocateMode::Allocate,
                1 => FallocateMode::AllocateKeepSize,
                3 => FallocateMode::PunchHole,
                0x10 => FallocateMode::Zero,
                0x11 => FallocateMode::ZeroKeepSize,
                _ => return Err(Errno::OPNOTSUPP),
            };
            let handle = Handle(args.fh);
            Op::Fallocate { ino, handle, at: args.offset, len: args.length, mode }
        }
        _ => {
            let args: wire::LseekIn = parts.record()?;
            let whence = match args.whence {
                3 => Whence::Data,
                4 => Whence::Hole,
                _ => return Err(Errno::INVAL),
            };
            Op::Lseek { ino, handle: Handle(args.fh), at: args.offset, whence }
        }
    }))
}

fn decode_lock(header: &InHeader, parts: &mut Parts<'_>) -> Result<Message, Errno> {
    let args: wire::LkIn = parts.record()?;
    let want = match (args.kind, header.opcode) {
        (_, opcode::GETLK) => LockCommand::Test,
        (wire::lock::NONE, _) => LockCommand::Unlock,
        (_, opcode::SETLK) => LockCommand::Try,
        _ => LockCommand::Wait,
    };
    let kind = match args.kind {
        wire::lock::SHARED | wire::lock::NONE => Kind::Shared,
        wire::lock::EXCLUSIVE => Kind::Exclusive,
        _ => return Err(Errno::INVAL),
    };
    let span = Span { first: args.start, last: args.end };
    if span.first > span.last {
        return Err(Errno::INVAL);
    }
    // The kernel can reuse a closed file's owner id before it sends RELEASE, so use the handle.
    let (family, id) = match args.lk_flags & wire::lock::FLOCK != 0 {
        true => (Family::Flock, args.fh),
        false => (Family::Fcntl, args.owner),
    };
    let lock = FileLock {
        file: File { ino: Ino(header.nodeid), family },
        owner: Owner { client: ClientId(0), id },
        kind,
        span,
        pid: args.pid,
        handle: args.fh,
    };
    Ok(Message::Lock(want, lock))
}

fn decode_xattr(header: &InHeader, parts: &mut Parts<'_>) -> Result<Message, Errno> {
    let ino = Ino(header.nodeid);
    let output = |size: u32| match size {
        0 => BufferSpec::None,
        _ => BufferSpec::Output((size as usize).min(XATTR_LIST_MAX)),
    };
    let (op, buffer) = match header.opcode {
        opcode::SETXATTR => {
            let args: wire::SetxattrIn = parts.record()?;
            let name = parts.xattr_name()?;
            let mode = match args.flags {
                0 => XattrMode::Any,
                1 => XattrMode::Create,
                2 => XattrMode::Replace,
                _ => return Err(Errno::INVAL),
            };
            let value = parts.0.get(..args.size as usize).ok_or(Errno::INVAL)?;
            if value.len() > VALUE_BYTES_MAX {
                return Err(Errno::TOOBIG);
            }
            (Op::Setxattr { ino, name, mode }, BufferSpec::Payload(Buffer::copy(value)))
        }
        opcode::GETXATTR => {
            let args: wire::GetxattrIn = parts.record()?;
            (Op::Getxattr { ino, name: parts.xattr_name()? }, output(args.size))
        }
        opcode::LISTXATTR => {
            let args: wire::GetxattrIn = parts.record()?;
            (Op::Listxattr { ino }, output(args.size))
        }
        _ => (Op::Removexattr { ino, name: parts.xattr_name()? }, BufferSpec::None),
    };
    Ok(Message::Operation(op, buffer, ReplyFormat::Plain))
}

/// The kernel's limit for a list of xattr names. It exceeds the longest value.
const XATTR_LIST_MAX: usize = 65536;

/// The errno for an operation's error.
pub(crate) fn errno(error: OpError) -> Errno {
    match error {
        OpError::NotPermitted => Errno::PERM,
        OpError::NotFound => Errno::NOENT,
        OpError::Interrupted => Errno::INTR,
        OpError::Io => Errno::IO,
        OpError::NoSuchAddress => Errno::NXIO,
        OpError::TooBig => Errno::TOOBIG,
        OpError::BadHandle => Errno::BADF,
        OpError::Again | OpError::Restarted | OpError::NotAtEnd => Errno::AGAIN,
        OpError::NoMemory => Errno::NOMEM,
        OpError::AccessDenied => Errno::ACCESS,
        OpError::Busy => Errno::BUSY,
        OpError::Exists => Errno::EXIST,
        OpError::CrossDevice => Errno::XDEV,
        OpError::NotDirectory => Errno::NOTDIR,
        OpError::IsDirectory => Errno::ISDIR,
        OpError::Invalid => Errno::INVAL,
        OpError::TooManyOpen => Errno::NFILE,
        OpError::FileTooBig => Errno::FBIG,
        OpError::NoSpace => Errno::NOSPC,
        OpError::ReadOnly => Errno::ROFS,
        OpError::TooManyLinks => Errno::MLINK,
        OpError::Range => Errno::RANGE,
        OpError::Deadlock => Errno::DEADLK,
        OpError::NoLocks => Errno::NOLCK,
        OpError::NameTooLong => Errno::NAMETOOLONG,
        OpError::NotEmpty => Errno::NOTEMPTY,
        OpError::Loop => Errno::LOOP,
        OpError::NoData | OpError::Offline(_) => Errno::NODATA,
        OpError::NotSupported => Errno::OPNOTSUPP,
        OpError::Stale => Errno::STALE,
        OpError::Quota => Errno::DQUOT,
    }
}

#[cfg(test)]
mod tests {
    use super::{BufferSpec, InHeader, Message, decode, opcode};
    use outrider_core::client::op::{NameBuf, NewMode, Op, OpenAccess, OpenHow, WriteAt};
    use outrider_core::format::Ino;
    use proptest::prelude::*;
    use rustix::io::Errno;

    fn header(opcode: u32) -> InHeader {
        InHeader { opcode, nodeid: 5, ..InHeader::default() }
    }

    fn words(words: &[u32], rest: &[u8]) -> Vec<u8> {
        let words = words.iter().flat_map(|word| word.to_ne_bytes());
        words.chain(rest.iter().copied()).collect()
    }

    fn operation(opcode: u32, body: &[u8], data_len: usize) -> Result<Op, Errno> {
        match decode(&header(opcode), body, data_len) {
            Message::Operation(op, _, _) | Message::Close(_, _, op) => Ok(op),
            Message::Refused(errno) => Err(errno),
            Message::Forget(_)
            | Message::Interrupt(_)
            | Message::Syncfs
            | Message::Trim(..)
            | Message::Copy(_)
            | Message::Call(_)
            | Message::Destroy
            | Message::Lock(..) => Err(Errno::PROTO),
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_or_are_rejected(
            opcode in 0..60u32,
            body in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..300),
            data_len in 0..300usize,
        ) {
            let message = decode(&header(opcode), &body, data_len);
            if let Message::Operation(_, BufferSpec::Output(output), _) = message {
                prop_assert!(output <= 1 << 20);
            }
        }
    }

    #[test]
    fn create_decodes_flags_mode_and_umask() {
        let flags = 0o1000 | 0o200 | 1;
        let body = words(&[flags, 0o104_755, 0o22, 1], b"name\0");
        let op = Op::Create {
            dir: Ino(5),
            name: NameBuf::parse(b"name").unwrap(),
            mode: NewMode { permissions: 0o4755, umask: 0o22 },
            how: OpenHow {
                access: OpenAccess::Write,
                truncate: true,
                clear_setid: true,
                nonblocking: false,
            },
            exclusive: true,
        };
        assert_eq!(operation(opcode::CREATE, &body, 0), Ok(op));
    }

    #[test]
    fn o_append_targets_eof_except_for_page_write_back() {
        for (write_flags, at) in [(0, WriteAt::End), (1, WriteAt::Mapped(9))] {
            let body = words(&[7, 0, 9, 0, 100, write_flags, 0, 0, 0o2000, 0], &[]);
            let Ok(Op::Write { at: given, len, .. }) = operation(opcode::WRITE, &body, 100) else {
                panic!("not a write");
            };
            assert_eq!((given, len), (at, 100));
            // Truncated data.
            assert_eq!(operation(opcode::WRITE, &body, 99), Err(Errno::INVAL));
        }
    }

    #[test]
    fn o_sync_and_o_dsync_make_writes_synchronous() {
        for (flags, expected) in [
            (0o2001, None),
            (0o10001, Some(super::SyncScope::Data)),
            (0o4_010_001, Some(super::SyncScope::All)),
        ] {
            let body = words(&[7, 0, 9, 0, 100, 0, 0, 0, flags, 0], &[]);
            let Ok(Op::Write { sync, .. }) = operation(opcode::WRITE, &body, 100) else {
                panic!("not a write");
            };
            assert_eq!(sync, expected, "{flags:o}");
        }
    }

    #[test]
    fn invalid_requests_map_to_errno() {
        let long = [&[b'n'; 256][..], b"\0"].concat();
        assert_eq!(operation(opcode::LOOKUP, &long, 0), Err(Errno::NAMETOOLONG));
        assert_eq!(operation(opcode::LOOKUP, b"unended", 0), Err(Errno::INVAL));
        let exchanged_whiteout = words(&[6, 0, 6, 0], b"a\0b\0");
        assert_eq!(operation(opcode::RENAME2, &exchanged_whiteout, 0), Err(Errno::INVAL));
        let collapse = words(&[1, 0, 0, 0, 4096, 0, 8, 0], &[]);
        assert_eq!(operation(opcode::FALLOCATE, &collapse, 0), Err(Errno::OPNOTSUPP));
        let directory = words(&[0o040_755, 0, 0, 0], b"d\0");
        assert_eq!(operation(opcode::MKNOD, &directory, 0), Err(Errno::INVAL));
        assert_eq!(operation(opcode::STATFS + 1000, &[], 0), Err(Errno::NOSYS));
    }
}
