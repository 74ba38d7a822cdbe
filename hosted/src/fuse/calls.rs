//! The ioctls of archive agents: the [calls](outrider_api::call) of Outrider's API, and ScoutFS's
//! `STAT_MORE` and `MOVE_BLOCKS`, which versitygw uses.
//!
//! # Invariants
//!
//! * The kernel forwards an ioctl without checking the caller. Each needs `CAP_SYS_ADMIN` in the
//!   mount's user namespace, and then runs as root's; user ID 0 alone is not enough. The exceptions
//!   only describe their descriptor's file: `STAT_MORE`, and the calls for checksums and extents.
//! * A mount with `-o subdir` serves only those and `MOVE_BLOCKS`, which name files by descriptors.
//! * No input causes a panic.

use super::buffer::Buffer;
use super::credentials::verdict;
use super::wire::{IoctlIn, IoctlOut};
use crate::mount::continuity::Usage;
use crate::sys::mountinfo::mounts_of;
use crate::sys::procfs::Process;
use outrider_api::call::{
    Call, IOCTL, PAGE_BYTES, ReplyRecord, Token, parse_checksums, parse_clone, parse_release_held,
};
use outrider_core::client::op::archive::{ArchiveOp, ByteRange, InodeStatRecord};
use outrider_core::client::op::checksums::ChecksumAction;
use outrider_core::client::op::query::{QUERY_BYTES_MAX, Query};
use outrider_core::client::op::{
    Caller, Capability, Handle, Op, OpBuffer, Question, Reply, Verdict,
};
use outrider_core::crc32c::crc32c;
use outrider_core::format::Ino;
use outrider_core::format::key::FileBlock;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::ioctl::opcode::{read, write};
use rustix::process::Pid;
use std::io::Read;
use std::sync::LazyLock;
use zerocopy::{FromBytes, IntoBytes};

/// `struct scoutfs_ioctl_stat_more`: both sequence numbers, the data version, the online and the
/// offline blocks, and the creation time's seconds and its 32 bits of nanoseconds.
type StatMore = [u64; 7];
/// `struct scoutfs_ioctl_move_blocks`: the source's descriptor and offset, the length, the target's
/// offset, a data version, and flags.
type MoveBlocks = [u64; 6];

/// The numbers of the ioctls.
#[allow(clippy::unnecessary_cast, reason = "not all systems number ioctls in 32 bits")]
const NUMBERS: [u32; 3] =
    [IOCTL as u32, read::<StatMore>(0xe8, 5) as u32, write::<MoveBlocks>(0xe8, 13) as u32];

/// The names of the attributes that a call may change. The kernel acts on none of them.
const TAGGED: &[u8] = b"scoutfs.";

/// The [token](outrider_api::call) of this process; `None` if there is no source of randomness.
#[must_use]
pub fn token() -> Option<Token> {
    static TOKEN: LazyLock<Option<Token>> = LazyLock::new(|| {
        let mut token = Token::default();
        std::fs::File::open("/dev/urandom").ok()?.read_exact(&mut token).ok()?;
        Some(token)
    });
    *TOKEN
}

/// The format of the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallFormat {
    /// A part of the result, after this many bytes.
    Part(u32),
    StatMore,
    Empty,
}

/// A decoded ioctl whose caller has not been checked.
#[derive(Debug)]
pub(super) enum Unchecked {
    Call(Box<Checked>, Token),
    Unprivileged(Box<Checked>),
    StatMore(Ino),
    MoveBlocks { fd: u64, range: ByteRange, target: Ino, to: u64 },
}

/// An operation that may run as root's.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) op: Op,
    pub(super) buffer: Option<OpBuffer<Buffer>>,
    pub(super) format: CallFormat,
}

/// The facts about a mount that a check needs.
#[derive(Debug)]
pub(super) struct Scope {
    /// Its `major:minor`.
    pub(super) device: String,
    pub(super) is_subdir: bool,
}

fn output(bytes: usize) -> Option<OpBuffer<Buffer>> {
    Some(OpBuffer { buf: Buffer::new(bytes), len: 0 })
}

/// Decodes an ioctl on a descriptor of this inode. `None` if it is none of these.
pub(super) fn decode(ino: Ino, args: &IoctlIn, passed: &[u8]) -> Option<Result<Unchecked, Errno>> {
    let file = (ino, Handle(args.fh));
    Some(match NUMBERS.iter().position(|number| *number == args.cmd)? {
        0 => decode_call(file, passed),
        1 => Ok(Unchecked::StatMore(ino)),
        _ => decode_move(file, passed),
    })
}

fn decode_call((own, handle): (Ino, Handle), passed: &[u8]) -> Result<Unchecked, Errno> {
    if let Some((op, token)) = parse_checksums(passed)? {
        let (buffer, format) = (output(PAGE_BYTES), CallFormat::Part(0));
        let checked = Box::new(Checked { op: Op::Checksums(op), buffer, format });
        return Ok(match (op.action, op.ino == own) {
            (ChecksumAction::Show, true) => Unchecked::Unprivileged(checked),
            _ => Unchecked::Call(checked, token),
        });
    }
    if let Some((op, token)) = parse_clone((own, handle), passed)? {
        let checked = Checked { op: Op::Clone(op), buffer: None, format: CallFormat::Part(0) };
        return match Usage::of(handle) {
            Usage::List => Err(Errno::ISDIR),
            Usage::Read => Err(Errno::BADF),
            Usage::Write | Usage::ReadWrite => Ok(Unchecked::Call(Box::new(checked), token)),
        };
    }
    if let Some((op, token)) = parse_release_held(passed)? {
        let checked = Checked { op: Op::Archive(op), buffer: None, format: CallFormat::Part(0) };
        return Ok(Unchecked::Call(Box::new(checked), token));
    }
    let (call, record) = Call::parse(passed)?;
    let change = |op| (Op::Archive(op), None);
    let (op, buffer) = match call {
        Call::Stat { ino } => (Op::Archive(ArchiveOp::Stat { ino }), output(PAGE_BYTES)),
        Call::Extents { ino, block } => {
            (Op::Archive(ArchiveOp::Extents { ino, from: FileBlock(block) }), output(PAGE_BYTES))
        }
        Call::ReadLink { ino } => (Op::Readlink { ino }, output(PAGE_BYTES)),
        Call::Getxattr { ino, name } => (Op::Getxattr { ino, name }, output(QUERY_BYTES_MAX)),
        Call::Listxattr { ino } => (Op::Listxattr { ino }, output(QUERY_BYTES_MAX)),
        Call::Setxattr { ino, name, mode, value } if name.bytes().starts_with(TAGGED) => {
            let payload = OpBuffer { buf: Buffer::copy(value), len: value.len() };
            (Op::Setxattr { ino, name, mode }, Some(payload))
        }
        Call::Removexattr { ino, name } if name.bytes().starts_with(TAGGED) => {
            (Op::Removexattr { ino, name }, None)
        }
        Call::Setxattr { .. } | Call::Removexattr { .. } => return Err(Errno::INVAL),
        Call::Tags { query, from } => (Op::Tags { query, from }, output(PAGE_BYTES)),
        Call::Seal { ino } => change(ArchiveOp::Seal { ino }),
        Call::Release { ino, range, version } => {
            change(ArchiveOp::ReleaseUnheld { ino, range, version })
        }
        Call::Stage { from, ino, range, version } => {
            change(ArchiveOp::Stage { source: own, handle, from, ino, range, version })
        }
        Call::Punch { ino, range, version } => change(ArchiveOp::Punch { ino, range, version }),
        Call::Restore(to) => change(ArchiveOp::Restore { ino: own, to }),
        Call::Move { range, ino, to } => change(ArchiveOp::Move { source: own, range, ino, to }),
        Call::Names { ino, from } => (Op::Query(Query::Names { ino, from }), output(PAGE_BYTES)),
        Call::Children { from } => (Op::Query(Query::Children { from }), output(PAGE_BYTES)),
        Call::Waiters { from } => (Op::Query(Query::Waiters { from }), output(PAGE_BYTES)),
        Call::Refuse(refusal) => (Op::Query(Query::Refuse(refusal)), None),
        Call::AwaitWaiters { seen, timeout_ms } => {
            (Op::Query(Query::AwaitWaiters { seen, timeout_ms }), None)
        }
    };
    let format = CallFormat::Part(record.skip.get());
    // As with FIEMAP on other file systems, any descriptor shows its own extents.
    let is_own = matches!(op, Op::Archive(ArchiveOp::Extents { ino, .. }) if ino == own);
    let checked = Box::new(Checked { op, buffer, format });
    Ok(if is_own {
        Unchecked::Unprivileged(checked)
    } else {
        Unchecked::Call(checked, record.token)
    })
}

fn decode_move((target, handle): (Ino, Handle), passed: &[u8]) -> Result<Unchecked, Errno> {
    let ([fd, at, len, to, _, flags], _) =
        MoveBlocks::read_from_prefix(passed).map_err(|_| Errno::INVAL)?;
    match (flags, Usage::of(handle)) {
        // The flag for staging. A stage needs the source's handle, which no descriptor shows.
        (1, _) => Err(Errno::OPNOTSUPP),
        (2.., _) => Err(Errno::INVAL),
        (_, Usage::List) => Err(Errno::ISDIR),
        (_, Usage::Read) => Err(Errno::BADF),
        _ if at.max(to).checked_add(len).is_none() => Err(Errno::OVERFLOW),
        _ => Ok(Unchecked::MoveBlocks { fd, range: ByteRange { at, len }, target, to }),
    }
}

impl Unchecked {
    /// Checks the caller. ENOKEY asks it for the token.
    pub(super) fn check(self, caller: &Caller, scope: &Scope) -> Result<Checked, Errno> {
        let is_admin = || verdict(caller, Question::Capable(Capability::SysAdmin));
        match self {
            Unchecked::Call(checked, shown) => match is_admin() {
                Verdict::No => Err(Errno::PERM),
                Verdict::Unknown if !is_token(shown) => Err(Errno::NOKEY),
                Verdict::Yes | Verdict::Unknown if scope.is_subdir => Err(Errno::REMOTE),
                Verdict::Yes | Verdict::Unknown => Ok(*checked),
            },
            Unchecked::Unprivileged(checked) => Ok(*checked),
            Unchecked::StatMore(ino) => {
                let op = Op::Archive(ArchiveOp::Stat { ino });
                Ok(Checked { op, buffer: output(PAGE_BYTES), format: CallFormat::StatMore })
            }
            Unchecked::MoveBlocks { .. } if is_admin() != Verdict::Yes => Err(Errno::PERM),
            Unchecked::MoveBlocks { fd, range, target: ino, to } => {
                let source = open_file(caller.pid, fd, &scope.device)?;
                let op = Op::Archive(ArchiveOp::Move { source, range, ino, to });
                Ok(Checked { op, buffer: None, format: CallFormat::Empty })
            }
        }
    }
}

/// Compares in constant time.
fn is_token(shown: Token) -> bool {
    token().is_some_and(|own| u128::from_ne_bytes(own) ^ u128::from_ne_bytes(shown) == 0)
}

/// The inode that a thread's descriptor has open, in the file system with this device number. Only
/// `/proc` is read, so no file system can block this. As on ScoutFS, it may be open only for
/// reading, but not through a read-only mount.
fn open_file(thread: u32, fd: u64, device: &str) -> Result<Ino, Errno> {
    let process = Process::thread(thread).ok_or(Errno::BADF)?;
    let info = process.read(&format!("fdinfo/{fd}")).map_err(|_| Errno::BADF)?;
    let field = |name: &str, radix| {
        let text = info.lines().find_map(|line| line.strip_prefix(name));
        text.and_then(|text| u64::from_str_radix(text.trim(), radix).ok()).ok_or(Errno::BADF)
    };
    let (mount, flags) = (field("mnt_id:", 10)?, field("flags:", 8)?);
    let pid = Pid::from_raw(thread.cast_signed()).ok_or(Errno::BADF)?;
    let table = mounts_of(pid).map_err(|_| Errno::BADF)?;
    let entry = table.iter().find(|entry| u64::from(entry.id) == mount && entry.device == device);
    if entry.ok_or(Errno::XDEV)?.flags.split(',').any(|flag| flag == "ro") {
        return Err(Errno::ROFS);
    }
    match OFlags::from_bits_retain(flags as u32).contains(OFlags::PATH) {
        true => Err(Errno::BADF),
        false => Ok(Ino(field("ino:", 10)?)),
    }
}

/// Appends the reply body. `bytes` is the contents of the operation's buffer.
pub(super) fn encode(reply: &Reply, format: CallFormat, bytes: &[u8], body: &mut Vec<u8>) {
    body.extend(IoctlOut::default().as_bytes());
    match format {
        CallFormat::Part(skip) => {
            let result = match reply {
                Reply::Bytes => bytes,
                Reply::Offset(number) => &number.to_le_bytes(),
                _ => &[],
            };
            let rest = result.get(skip as usize..).unwrap_or_default();
            let (len, crc) = ((result.len() as u32).into(), crc32c(result).into());
            body.extend(ReplyRecord { len, crc }.as_bytes());
            body.extend(&rest[..rest.len().min(PAGE_BYTES)]);
        }
        CallFormat::StatMore => {
            let Ok((stat, _)) = InodeStatRecord::read_from_prefix(bytes) else { return };
            let InodeStatRecord { meta_seq, data_seq, data_version, crtime, .. } = stat;
            let numbers =
                [meta_seq, data_seq, data_version, stat.online_blocks, stat.offline_blocks];
            body.extend(numbers.map(|number| number.get()).as_bytes());
            body.extend(crtime.sec.get().as_bytes());
            body.extend([crtime.nsec.get() as u32, 0].as_bytes());
        }
        CallFormat::Empty => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_api::call::emit_checksums;
    use outrider_core::client::op::checksums::ChecksumOp;
    use proptest::prelude::*;

    fn ioctl(cmd: u32, passed: &[u8]) -> Option<Result<Unchecked, Errno>> {
        decode(Ino(9), &IoctlIn { cmd, ..IoctlIn::default() }, passed)
    }

    #[test]
    fn scoutfs_numbers_are_the_originals() {
        assert_eq!(NUMBERS[1..], [0x8038_e805, 0x4030_e80d]);
    }

    #[test]
    fn hidden_caller_needs_the_token_and_the_whole_volume() {
        let checked = |token, is_subdir| {
            let argument = Call::Seal { ino: Ino(5) }.emit(0, token).unwrap();
            let call = ioctl(NUMBERS[0], &argument).unwrap().unwrap();
            let scope = Scope { device: String::new(), is_subdir };
            call.check(&Caller::checked(0, 0, 0), &scope).map(|checked| checked.op)
        };
        let own = token().unwrap();
        assert_eq!(checked(own, false), Ok(Op::Archive(ArchiveOp::Seal { ino: Ino(5) })));
        assert_eq!(checked(own, true), Err(Errno::REMOTE));
        assert_eq!(checked([0; 16], false), Err(Errno::NOKEY));
    }

    #[test]
    fn only_the_own_extents_need_no_privilege() {
        let is_allowed = |ino| {
            let argument = Call::Extents { ino: Ino(ino), block: 0 }.emit(0, [0; 16]).unwrap();
            matches!(ioctl(NUMBERS[0], &argument), Some(Ok(Unchecked::Unprivileged(_))))
        };
        assert_eq!([9, 5].map(is_allowed), [true, false]);
    }

    #[test]
    fn only_showing_the_own_checksums_needs_no_privilege() {
        use ChecksumAction::{Off, Show, Verify};
        let is_allowed = |(ino, action)| {
            let op = ChecksumOp { ino: Ino(ino), from: 0, end: 1, action };
            let call = ioctl(NUMBERS[0], &emit_checksums(&op, [0; 16])).unwrap().unwrap();
            let scope = Scope { device: String::new(), is_subdir: false };
            call.check(&Caller::checked(0, 0, 0), &scope).is_ok()
        };
        let calls = [(9, Show), (5, Show), (9, Verify), (9, Off)];
        assert_eq!(calls.map(is_allowed), [true, false, false, false]);
    }

    proptest! {
        #[test]
        fn arbitrary_ioctls_of_a_hidden_caller_are_refused(
            cmd in prop_oneof![Just(NUMBERS[0]), Just(NUMBERS[2])],
            code in 0..24u8,
            rest in prop::collection::vec(prop_oneof![30 => Just(0), 1 => any::<u8>()], 0..300),
        ) {
            let decoded = ioctl(cmd, &[&[code][..], &rest].concat()).unwrap();
            let scope = Scope { device: String::new(), is_subdir: false };
            let checked = decoded.and_then(|it| it.check(&Caller::checked(0, 0, 0), &scope));
            prop_assert!(checked.is_err());
        }
    }
}
