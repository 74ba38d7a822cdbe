//! The records of what the kernel holds.
//!
//! They follow the rules of [the client's records](outrider_core::format::reload), which have the
//! numbers below 64.

use super::open_file::{FileState, OpenFile, Usage};
use outrider_core::client::op::{Caller, Handle, Op, OpenAccess, OpenHow, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::Ino;
use outrider_core::format::reload::{Field, RestoreError, byte_fields, field_bytes, narrow, take};
use outrider_hal::Instant;

outrider_core::reload_records! {
    /// A record. A bitmap has a bit for each of 64 inodes, from `first` on.
    pub enum Record {
        /// An open file, under the kernel's handle.
        64 => OpenFile { handle: Handle, file: OpenFile }
        /// A file lock request without a reply.
        65 => LockCall { id: RequestId, thread: u32, has_signal: bool }
        /// The longest TTL of any reply, and when the last expires.
        66 => LongestTtl { ttl_ns: u64, expires_by: Instant }
        /// A cached directory entry.
        67 => Entry { dir: Ino, expiry: Instant, name: Box<[u8]> }
        /// A bitmap of inodes with cached attributes.
        68 => Attributes { first: Ino, bits: u64, expiry: Instant }
        /// A bitmap of inodes with cached ACLs.
        69 => Acls { first: Ino, bits: u64 }
        /// Bitmaps of inodes with cached pages, and of those whose pages may be dirty.
        70 => Pages { first: Ino, cached: u64, writable: u64 }
        /// An open file that may have pages. It follows the record of those.
        71 => PageUser { ino: Ino, handle: Handle, access: OpenAccess }
        /// A reply that its thread may not have applied, with its inode or 0. There is a record for
        /// the first inode of each of its locks, which covers either attributes or its entry.
        72 => Unapplied { thread: u32, deadline: Instant, ino: Ino, first: Ino, is_entry: bool }
        /// A handle and a thread whose write has failed.
        73 => FailedWrite { handle: Handle, thread: u32 }
        /// The epoch of the kernel's handles, and the last serial number. It precedes the open
        /// files.
        74 => KernelHandles { epoch: u16, serial: u64 }
        /// A bitmap of inodes with lost changes that no fsync has reported.
        75 => Unreported { first: Ino, bits: u64 }
        /// A file lock request that is repeated after an eviction.
        76 => RepeatableLock { request: (LockCommand, FileLock), id: RequestId }
        /// A handle that caches the listing of a directory.
        80 => Listing { dir: Ino, handle: Handle }
        /// A request that waits for offline data, with or without O_DIRECT.
        84 => Waiter {
            id: RequestId,
            op: WaitingOp,
            caller: Box<Caller>,
            waited_ms: u64,
            has_signal: bool,
            is_direct: bool,
        }
        /// The bundle has exported disks. Only the release before writes this, and it is ignored.
        85 => DiskExports { reserved: [u64; 2] }
        /// Bytes of an open file whose stores through a mapping are lost.
        86 => LostPages { ino: Ino, start: u64, end: u64 }
        /// The thread and the process group that have opened a directory, and whether another
        /// host's lock has refused its own.
        87 => Opener { handle: Handle, dir: Ino, thread: u32, group: u32, is_refused: bool }
        /// A wait for a file lock, between two attempts. It follows the record of its call.
        88 => ParkedLock { request: (LockCommand, FileLock), id: RequestId }
    }
}

type Parsed<T> = Result<T, RestoreError>;

macro_rules! one_word {
    ($( $type:ty: |$it:ident| $emit:expr, $parse:expr; )*) => { $(
        impl Field<Record> for $type {
            fn emit(&self, words: &mut impl Extend<u64>) {
                let $it = *self;
                words.extend([$emit]);
            }

            fn parse(words: &mut &[u64]) -> Parsed<$type> {
                let [$it] = take(words);
                $parse
            }
        }
    )* };
}

one_word! {
    Handle: |it| it.0, Ok(Handle(it));
    RequestId: |it| it.0, Ok(RequestId(it));
    OpenAccess: |it| access_number(it), parse_access(it);
}

/// The kinds of access, by their numbers.
const ACCESSES: [OpenAccess; 6] = [
    OpenAccess::Read,
    OpenAccess::Execute,
    OpenAccess::Write,
    OpenAccess::Append,
    OpenAccess::ReadWrite,
    OpenAccess::ReadAppend,
];

fn access_number(access: OpenAccess) -> u64 {
    ACCESSES.iter().take_while(|other| **other != access).count() as u64
}

fn parse_access(number: u64) -> Parsed<OpenAccess> {
    ACCESSES.get(narrow::<usize>(number)?).copied().ok_or(RestoreError::Unknown)
}

/// A name, which takes the rest of its record.
impl Field<Record> for Box<[u8]> {
    fn emit(&self, words: &mut impl Extend<u64>) {
        words.extend(byte_fields(self));
    }

    fn parse(words: &mut &[u64]) -> Parsed<Self> {
        Ok(field_bytes(std::mem::take(words)).take_while(|byte| *byte != 0).collect())
    }
}

impl Field<Record> for OpenFile {
    fn emit(&self, words: &mut impl Extend<u64>) {
        let OpenFile { ino, user, has_locked, has_error, state } = *self;
        let [state, own] = match state {
            FileState::Open(own) => [0, own.0],
            FileState::Detached | FileState::Reopening => [1, 0],
            FileState::Lost { held_lock } => [2 + u64::from(held_lock), 0],
        };
        words.extend([ino.0, user.into(), has_locked.into(), state, own, has_error.into()]);
    }

    fn parse(words: &mut &[u64]) -> Parsed<Self> {
        let [ino, user, has_locked, state, own, has_error] = take(words);
        let state = match state {
            0 => FileState::Open(Handle(own)),
            1 => FileState::Detached,
            2 | 3 => FileState::Lost { held_lock: state == 3 },
            _ => return Err(RestoreError::Unknown),
        };
        let (has_locked, has_error) = (has_locked != 0, has_error != 0);
        Ok(OpenFile { ino: Ino(ino), user: narrow(user)?, has_locked, has_error, state })
    }
}

impl Field<Record> for Box<Caller> {
    fn emit(&self, words: &mut impl Extend<u64>) {
        words.extend([self.uid, self.gid, self.pid, self.mapped.into()].map(u64::from));
    }

    fn parse(words: &mut &[u64]) -> Parsed<Self> {
        let [uid, gid, pid, mapped] = take(words);
        let caller = Caller::checked(narrow(uid)?, narrow(gid)?, narrow(pid)?);
        Ok(Box::new(Caller { mapped: mapped != 0, ..caller }))
    }
}

/// An operation that can go on waiting in another program: a read, or an open for writing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingOp(Box<Op>);

impl WaitingOp {
    /// `None` for any other operation.
    pub(in crate::mount) fn new(op: &Op) -> Option<WaitingOp> {
        WaitingOp::words(op).map(|_| WaitingOp(Box::new(op.clone())))
    }

    pub(in crate::mount) fn op(&self) -> Op {
        Op::clone(&self.0)
    }

    fn words(op: &Op) -> Option<[u64; 5]> {
        match *op {
            Op::Read { ino, handle, at, len } => Some([0, ino.0, handle.0, at, len.into()]),
            Op::ReadPages { ino, handle, at, len, stores: _ } => {
                Some([1, ino.0, handle.0, at, len.into()])
            }
            Op::Open { ino, how } if !how.truncate && Usage::from(how.access).writes() => {
                Some([access_number(how.access), ino.0, 0, 0, 0])
            }
            _ => None,
        }
    }
}

impl Field<Record> for WaitingOp {
    fn emit(&self, words: &mut impl Extend<u64>) {
        words.extend(WaitingOp::words(&self.0).expect("the operation was checked"));
    }

    fn parse(words: &mut &[u64]) -> Parsed<Self> {
        let [kind, ino, handle, at, len] = take(words);
        let (ino, handle, len) = (Ino(ino), Handle(handle), narrow(len)?);
        Ok(WaitingOp(Box::new(match kind {
            0 => Op::Read { ino, handle, at, len },
            1 => Op::ReadPages { ino, handle, at, len, stores: false },
            access => Op::Open { ino, how: OpenHow::new(parse_access(access)?) },
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_their_released_layout() {
        let (ino, first, handle, id, at) = (Ino(5), Ino(64), Handle(6), RequestId(8), Instant(9));
        let file =
            OpenFile { has_error: true, ..OpenFile::new(ino, 7, FileState::Open(Handle(4))) };
        let waiter = |op| {
            let op = WaitingOp::new(&op).unwrap();
            let caller = Box::new(Caller { mapped: true, ..Caller::checked(2, 3, 4) });
            Record::Waiter { id, op, caller, waited_ms: 9, has_signal: false, is_direct: true }
        };
        let (thread, access) = (7, OpenAccess::Append);
        for (record, words) in [
            (Record::OpenFile { handle, file }, &[64, 6, 5, 7, 0, 0, 4, 1][..]),
            (Record::LockCall { id, thread, has_signal: true }, &[65, 8, 7, 1]),
            (Record::LongestTtl { ttl_ns: 3, expires_by: at }, &[66, 3, 9]),
            (Record::Entry { dir: ino, expiry: at, name: [1, 2].into() }, &[67, 5, 9, 0x201]),
            (Record::Attributes { first, bits: 3, expiry: at }, &[68, 64, 3, 9]),
            (Record::Acls { first, bits: 3 }, &[69, 64, 3]),
            (Record::Pages { first, cached: 3, writable: 1 }, &[70, 64, 3, 1]),
            (Record::PageUser { ino, handle, access }, &[71, 5, 6, 3]),
            (
                Record::Unapplied { thread, deadline: at, ino, first, is_entry: true },
                &[72, 7, 9, 5, 64, 1],
            ),
            (Record::FailedWrite { handle, thread }, &[73, 6, 7]),
            (Record::KernelHandles { epoch: 2, serial: 3 }, &[74, 2, 3]),
            (Record::Unreported { first, bits: 3 }, &[75, 64, 3]),
            (Record::Listing { dir: ino, handle }, &[80, 5, 6]),
            (
                Record::Opener { handle, dir: ino, thread, group: 3, is_refused: true },
                &[87, 6, 5, 7, 3, 1],
            ),
            (
                waiter(Op::Read { ino, handle, at: 10, len: 11 }),
                &[84, 8, 0, 5, 6, 10, 11, 2, 3, 4, 1, 9, 0, 1],
            ),
            (
                waiter(Op::Open { ino, how: OpenHow::new(access) }),
                &[84, 8, 3, 5, 0, 0, 0, 2, 3, 4, 1, 9, 0, 1],
            ),
        ] {
            let mut fields = Vec::new();
            assert_eq!((record.emit(&mut fields), &fields[..]), (words[0], &words[1..]));
            assert_eq!(Record::parse(words[0], &words[1..]), Ok(Some(record)));
        }
        assert_eq!(Record::parse(69, &[64]), Ok(Some(Record::Acls { first, bits: 0 })));
        assert_eq!(Record::parse(69, &[64, 3, 1]), Err(RestoreError::Unknown));
    }
}
