//! The encoding of calls, which the caller and the mount share. Programs use
//! [`Volume`](crate::Volume) instead.
//!
//! FUSE copies only the structure that an ioctl's number declares, so all calls use one flat ioctl,
//! [`IOCTL`], on any descriptor of the mount. Its [`IOCTL_BYTES`] hold a [`CallRecord`], a name and
//! a value on the way in, and a [`ReplyRecord`] and up to [`PAGE_BYTES`] on the way out. An
//! extended attribute cannot carry them: the kernel locks the inode to set one.
//!
//! # Invariants
//!
//! * Each call has one encoding. No input causes a panic.
//! * Every call needs `CAP_SYS_ADMIN` in the mount's user namespace. A caller whose capabilities
//!   the mount cannot see presents the *token*: a secret of the mount's process, which Linux gives
//!   only to callers with that capability. Any caller may show its own descriptor's checksums.

use outrider_core::client::op::archive::{ArchiveOp, ByteRange, Restored};
use outrider_core::client::op::checksums::{ChecksumAction, ChecksumOp};
use outrider_core::client::op::clones::{CloneMode, CloneOp};
use outrider_core::client::op::query::Link;
use outrider_core::client::op::tags::{Cursor, TagQuery};
use outrider_core::client::op::{Handle, XattrMode, XattrNameBuf};
use outrider_core::format::checksums::Unit;
use outrider_core::format::item::Time;
use outrider_core::format::tag_key::{IndexEntry, TotalName};
use outrider_core::format::wire::message::{Refusal, WaitKind, WaiterKey};
use outrider_core::format::{ClientId, Ino};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, opcode};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// The most bytes of a result in one reply, and of a value in a call.
pub const PAGE_BYTES: usize = 4096;
/// The size of the ioctl's argument.
pub const IOCTL_BYTES: usize = size_of::<CallRecord>() + 256 + PAGE_BYTES;
/// The number of the ioctl.
pub const IOCTL: Opcode = opcode::read_write::<[u8; IOCTL_BYTES]>(0xe8, 0x80);

/// The most numbers in a call.
const NUMBERS: usize = 12;

/// The secret that proves a capability.
pub type Token = [u8; 16];

outrider_core::record! {
    /// The header of a call. The name and the value follow.
    pub struct CallRecord [128] {
        /// The call.
        code: U32,
        /// Bytes of the name.
        name_len: U16,
        /// Bytes of the value.
        value_len: U16,
        /// Bytes of the result that the reply omits.
        skip: U32,
        /// Zero.
        reserved: U32,
        /// The token, or zeros.
        token: Token,
        /// The call's numbers, and then zeros.
        numbers: [U64; NUMBERS],
    }

    /// The header of a reply. A part of the result follows.
    pub struct ReplyRecord [8] {
        /// Bytes of the whole result.
        len: U32,
        /// The CRC-32C of the whole result. It shows whether the parts of several replies fit.
        crc: U32,
    }
}

/// A call. The method of [`Volume`](crate::Volume) with the same name describes it and its
/// arguments. `Stage` and `Move` are made on a descriptor of the source, and `Restore` on one of
/// the file. `Tags` fetches one page of [`Matches`](crate::Matches).
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the methods describe them")]
pub enum Call<'a> {
    Stat { ino: Ino },
    Extents { ino: Ino, block: u64 },
    ReadLink { ino: Ino },
    Getxattr { ino: Ino, name: XattrNameBuf },
    Listxattr { ino: Ino },
    Setxattr { ino: Ino, name: XattrNameBuf, mode: XattrMode, value: &'a [u8] },
    Removexattr { ino: Ino, name: XattrNameBuf },
    Seal { ino: Ino },
    Release { ino: Ino, range: ByteRange, version: u64 },
    Stage { from: u64, ino: Ino, range: ByteRange, version: u64 },
    Punch { ino: Ino, range: ByteRange, version: u64 },
    Restore(Restored),
    Move { range: ByteRange, ino: Ino, to: u64 },
    Waiters { from: WaiterKey },
    Refuse(Refusal),
    AwaitWaiters { seen: u64, timeout_ms: u32 },
    Names { ino: Ino, from: Link },
    Children { from: Link },
    Tags { query: TagQuery, from: Option<Cursor> },
}

/// The modes of `Setxattr`, by their numbers.
const MODES: [XattrMode; 3] = [XattrMode::Any, XattrMode::Create, XattrMode::Replace];

impl<'a> Call<'a> {
    /// Its code and its numbers.
    fn numbers(&self) -> (u32, Vec<u64>) {
        match self {
            Call::Stat { ino } => (1, vec![ino.0]),
            Call::Extents { ino, block } => (2, vec![ino.0, *block]),
            Call::ReadLink { ino } => (3, vec![ino.0]),
            Call::Getxattr { ino, .. } => (4, vec![ino.0]),
            Call::Listxattr { ino } => (5, vec![ino.0]),
            Call::Setxattr { ino, mode, .. } => {
                (6, vec![ino.0, MODES.iter().take_while(|other| *other != mode).count() as u64])
            }
            Call::Removexattr { ino, .. } => (7, vec![ino.0]),
            Call::Tags { query, from } => tag_numbers(query, *from),
            Call::Seal { ino } => (8, vec![ino.0]),
            Call::Release { ino, range, version } => {
                (9, vec![ino.0, range.at, range.len, *version])
            }
            Call::Stage { from, ino, range, version } => {
                (10, vec![ino.0, range.at, range.len, *version, *from])
            }
            Call::Punch { ino, range, version } => (11, vec![ino.0, range.at, range.len, *version]),
            Call::Restore(to) => {
                let times = [to.mtime, to.ctime, to.crtime].into_iter().flat_map(time_numbers);
                (12, [to.size, to.version, to.offline.into()].into_iter().chain(times).collect())
            }
            Call::Move { range, ino, to } => (13, vec![ino.0, range.at, range.len, *to]),
            Call::Waiters { from } => {
                (14, vec![from.ino.0, from.block, from.kind as u64, from.client.0])
            }
            Call::Refuse(Refusal { ino, first, last, kinds, errno }) => {
                (15, vec![ino.0, *first, *last, (*kinds).into(), (*errno).into()])
            }
            Call::AwaitWaiters { seen, timeout_ms } => (16, vec![*seen, (*timeout_ms).into()]),
            Call::Names { ino, from } => (17, vec![ino.0, from.dir.0, from.pos]),
            Call::Children { from } => (18, vec![from.dir.0, from.pos]),
        }
    }

    /// Its name and its value.
    fn texts(&self) -> (&[u8], &[u8]) {
        match self {
            Call::Setxattr { name, value, .. } => (name.bytes(), value),
            Call::Getxattr { name, .. }
            | Call::Removexattr { name, .. }
            | Call::Tags { query: TagQuery::Search(name, _), .. } => (name.bytes(), &[]),
            _ => (&[], &[]),
        }
    }

    /// The call with this code. Numbers that it does not use, or that are out of range, are left to
    /// the comparison with its encoding.
    fn of(code: u32, n: [u64; NUMBERS], name: &[u8], value: &'a [u8]) -> Result<Call<'a>, Errno> {
        let (ino, range, version) = (Ino(n[0]), ByteRange { at: n[1], len: n[2] }, n[3]);
        let name = || XattrNameBuf::parse(name).map_err(|_| Errno::INVAL);
        Ok(match code {
            1 => Call::Stat { ino },
            2 => Call::Extents { ino, block: n[1] },
            3 => Call::ReadLink { ino },
            4 => Call::Getxattr { ino, name: name()? },
            5 => Call::Listxattr { ino },
            6 => {
                let mode = *MODES.get(n[1] as usize).ok_or(Errno::INVAL)?;
                Call::Setxattr { ino, name: name()?, mode, value }
            }
            7 => Call::Removexattr { ino, name: name()? },
            8 => Call::Seal { ino },
            9 => Call::Release { ino, range, version },
            10 => Call::Stage { from: n[4], ino, range, version },
            11 => Call::Punch { ino, range, version },
            12 => Call::Restore(Restored {
                size: n[0],
                version: n[1],
                offline: n[2] != 0,
                mtime: parse_time([n[3], n[4], n[5]])?,
                ctime: parse_time([n[6], n[7], n[8]])?,
                crtime: parse_time([n[9], n[10], n[11]])?,
            }),
            13 => Call::Move { range, ino, to: n[3] },
            14 => {
                let kind = WaitKind::parse(n[2] as u8).ok_or(Errno::INVAL)?;
                Call::Waiters { from: WaiterKey { ino, block: n[1], kind, client: ClientId(n[3]) } }
            }
            15 => {
                let (kinds, errno) = (n[3] as u8, n[4] as u16);
                let refusal = Refusal { ino, first: n[1], last: n[2], kinds, errno };
                Call::Refuse(Some(refusal).filter(Refusal::is_valid).ok_or(Errno::INVAL)?)
            }
            16 => Call::AwaitWaiters { seen: n[0], timeout_ms: n[1] as u32 },
            17 => Call::Names { ino, from: Link { dir: Ino(n[1]), pos: n[2] } },
            18 => Call::Children { from: Link { dir: ino, pos: n[1] } },
            32..=35 => {
                let [has_cursor, x, y, z, bounds @ .., _, _] = n;
                let (first, last) = (&bounds[..3], &bounds[3..]);
                let entry =
                    |n: &[u64]| IndexEntry { major: n[0] as u8, minor: n[1], ino: Ino(n[2]) };
                let total = |n: &[u64]| TotalName([n[0], n[1], n[2]]);
                let query = match code {
                    32 => TagQuery::Hidden(Ino(first[0])),
                    33 => TagQuery::Search(name()?, Ino(first[0])),
                    34 => TagQuery::Index(entry(first), entry(last)),
                    _ => TagQuery::Totals(total(first), total(last)),
                };
                Call::Tags { query, from: (has_cursor != 0).then_some(Cursor([x, y, z])) }
            }
            _ => return Err(Errno::NOTTY),
        })
    }

    fn record(&self, skip: u32, token: Token) -> CallRecord {
        let ((code, numbers), (name, value)) = (self.numbers(), self.texts());
        CallRecord {
            code: code.into(),
            name_len: (name.len() as u16).into(),
            value_len: (value.len() as u16).into(),
            skip: skip.into(),
            reserved: 0.into(),
            token,
            numbers: std::array::from_fn(|at| numbers.get(at).copied().unwrap_or(0).into()),
        }
    }

    /// The ioctl's argument. E2BIG if the value is longer than [`PAGE_BYTES`].
    pub fn emit(&self, skip: u32, token: Token) -> Result<[u8; IOCTL_BYTES], Errno> {
        let (name, value) = self.texts();
        if value.len() > PAGE_BYTES {
            return Err(Errno::TOOBIG);
        }
        let used = [self.record(skip, token).as_bytes(), name, value].concat();
        let mut bytes = [0; IOCTL_BYTES];
        bytes[..used.len()].copy_from_slice(&used);
        Ok(bytes)
    }

    /// Parses the ioctl's argument. ENOTTY for an unknown call, and EINVAL for a malformed one.
    pub fn parse(bytes: &'a [u8]) -> Result<(Call<'a>, CallRecord), Errno> {
        let (record, rest) = CallRecord::read_from_prefix(bytes).map_err(|_| Errno::INVAL)?;
        let (name, rest) = rest.split_at_checked(record.name_len.into()).ok_or(Errno::INVAL)?;
        let value = rest.get(..record.value_len.into()).filter(|it| it.len() <= PAGE_BYTES);
        let numbers = record.numbers.map(U64::get);
        let call = Call::of(record.code.get(), numbers, name, value.ok_or(Errno::INVAL)?)?;
        let is_canonical = call.record(record.skip.get(), record.token) == record;
        is_canonical.then_some((call, record)).ok_or(Errno::INVAL)
    }
}

/// The code of a call on checksums. That is no variant of [`Call`], which programs match in full.
const CHECKSUMS: u32 = 48;

fn checksums_record(op: &ChecksumOp, token: Token) -> CallRecord {
    let [action, unit, includes] = match op.action {
        ChecksumAction::Show => [0, 0, 0],
        ChecksumAction::Verify => [1, 0, 0],
        ChecksumAction::Add { unit, includes } => [2, unit.map_or(0, Unit::bytes), includes.into()],
        ChecksumAction::Off => [3, 0, 0],
    };
    let numbers =
        [op.ino.0, op.from, op.end, action, unit, includes, 0, 0, 0, 0, 0, 0].map(U64::new);
    CallRecord { code: CHECKSUMS.into(), token, numbers, ..CallRecord::new_zeroed() }
}

/// The ioctl's argument for a call on checksums.
#[must_use]
pub fn emit_checksums(op: &ChecksumOp, token: Token) -> [u8; IOCTL_BYTES] {
    argument(&checksums_record(op, token))
}

/// Parses the ioctl's argument, if it is a call on checksums. EINVAL for a malformed one.
pub fn parse_checksums(bytes: &[u8]) -> Result<Option<(ChecksumOp, Token)>, Errno> {
    let (record, _) = CallRecord::read_from_prefix(bytes).map_err(|_| Errno::INVAL)?;
    let [ino, from, end, action, unit, includes, ..] = record.numbers.map(U64::get);
    let action = match action {
        _ if record.code != CHECKSUMS => return Ok(None),
        0 => ChecksumAction::Show,
        1 => ChecksumAction::Verify,
        2 => ChecksumAction::Add { unit: Unit::of_bytes(unit), includes: includes != 0 },
        _ => ChecksumAction::Off,
    };
    let op = ChecksumOp { ino: Ino(ino), from, end, action };
    let is_canonical = checksums_record(&op, record.token) == record;
    is_canonical.then_some(Some((op, record.token))).ok_or(Errno::INVAL)
}

/// The code of a clone into the descriptor's file, which is no variant of [`Call`] either.
const CLONE: u32 = 49;

/// The numbers are the source, its offset, the target's offset, the length, and 1 for a whole file.
fn clone_record(source: Ino, part: Option<(ByteRange, u64)>, token: Token) -> CallRecord {
    let [from, to, len, whole] =
        part.map_or([0, 0, u64::MAX, 1], |(it, to)| [it.at, to, it.len, 0]);
    let numbers = [source.0, from, to, len, whole, 0, 0, 0, 0, 0, 0, 0].map(U64::new);
    CallRecord { code: CLONE.into(), token, numbers, ..CallRecord::new_zeroed() }
}

/// The ioctl's argument for a clone of a range to an offset, or else of the whole source.
#[must_use]
pub fn emit_clone(source: Ino, part: Option<(ByteRange, u64)>, token: Token) -> [u8; IOCTL_BYTES] {
    argument(&clone_record(source, part, token))
}

/// Parses the argument of an ioctl on this open file, if it is a clone. EINVAL for a malformed one.
pub fn parse_clone(
    (ino, handle): (Ino, Handle),
    bytes: &[u8],
) -> Result<Option<(CloneOp, Token)>, Errno> {
    let (record, _) = CallRecord::read_from_prefix(bytes).map_err(|_| Errno::INVAL)?;
    let [source, from, to, len, whole, ..] = record.numbers.map(U64::get);
    let (mode, part) = match whole {
        _ if record.code != CLONE => return Ok(None),
        0 => (CloneMode::Step, Some((ByteRange { at: from, len }, to))),
        _ => (CloneMode::Whole, None),
    };
    let op = CloneOp { source: Ino(source), from, ino, handle, to, len, mode };
    let is_valid = clone_record(op.source, part, record.token) == record
        && from.max(to).checked_add(len).is_some();
    is_valid.then_some(Some((op, record.token))).ok_or(Errno::INVAL)
}

/// The code of a release that includes blocks of snapshots. Its numbers are those of a release.
const RELEASE_HELD: u32 = 50;

fn release_held_record(ino: Ino, range: ByteRange, version: u64, token: Token) -> CallRecord {
    let plain = Call::Release { ino, range, version }.record(0, token);
    CallRecord { code: RELEASE_HELD.into(), ..plain }
}

/// The ioctl's argument for such a release.
#[must_use]
pub fn emit_release_held(
    ino: Ino,
    range: ByteRange,
    version: u64,
    token: Token,
) -> [u8; IOCTL_BYTES] {
    argument(&release_held_record(ino, range, version, token))
}

/// Parses the ioctl's argument, if it is such a release. EINVAL for a malformed one.
pub fn parse_release_held(bytes: &[u8]) -> Result<Option<(ArchiveOp, Token)>, Errno> {
    let (record, _) = CallRecord::read_from_prefix(bytes).map_err(|_| Errno::INVAL)?;
    if record.code != RELEASE_HELD {
        return Ok(None);
    }
    let [ino, at, len, version, ..] = record.numbers.map(U64::get);
    let (ino, range) = (Ino(ino), ByteRange { at, len });
    let is_canonical = release_held_record(ino, range, version, record.token) == record;
    let op = ArchiveOp::Release { ino, range, version };
    is_canonical.then_some(Some((op, record.token))).ok_or(Errno::INVAL)
}

/// The ioctl's argument for a call without a name or a value.
fn argument(record: &CallRecord) -> [u8; IOCTL_BYTES] {
    let mut bytes = [0; IOCTL_BYTES];
    bytes[..size_of::<CallRecord>()].copy_from_slice(record.as_bytes());
    bytes
}

/// The code of a query about tags, and its numbers: whether it has a cursor, that, and its bounds.
fn tag_numbers(query: &TagQuery, from: Option<Cursor>) -> (u32, Vec<u64>) {
    let entry = |it: &IndexEntry| [it.major.into(), it.minor, it.ino.0];
    let (code, first, last) = match query {
        TagQuery::Hidden(ino) => (32, [ino.0, 0, 0], [0; 3]),
        TagQuery::Search(_, first) => (33, [first.0, 0, 0], [0; 3]),
        TagQuery::Index(first, last) => (34, entry(first), entry(last)),
        TagQuery::Totals(first, last) => (35, first.0, last.0),
    };
    let cursor = from.map_or([0; 3], |from| from.0);
    (code, [&[from.is_some().into()][..], &cursor, &first, &last].concat())
}

fn time_numbers(time: Option<Time>) -> [u64; 3] {
    time.map_or([0; 3], |time| [1, time.sec.cast_unsigned(), time.nsec.into()])
}

fn parse_time([is_set, sec, nsec]: [u64; 3]) -> Result<Option<Time>, Errno> {
    let time = Time { sec: sec.cast_signed(), nsec: nsec as u32 };
    (nsec < 1_000_000_000).then_some((is_set != 0).then_some(time)).ok_or(Errno::INVAL)
}
