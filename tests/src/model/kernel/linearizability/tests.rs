//! Linearizable and non-linearizable histories.

use super::{Operation, Outcome, Verdict, check};
use crate::model::OpOutput;
use crate::model::kernel::history::DIR_PERMISSIONS;
use crate::model::kernel::instance::MountInstance;
use crate::sim::trace::HostId;
use outrider_core::client::op::{
    Attr, Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Protection, Time};

const DIR: Ino = Ino(77);
const FILE: Ino = Ino(1000);
const MADE: Time = Time { sec: 1, nsec: 0 };

fn at(sec: i64) -> Time {
    Time { sec, nsec: 0 }
}

fn name() -> NameBuf {
    NameBuf::parse(b"x").unwrap()
}

fn file(size: u64, changed: i64) -> Attr {
    Attr {
        ino: FILE,
        kind: FileKind::Regular,
        permissions: 0o644,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        size,
        sectors: 8,
        protection: Protection::NONE,
        project: 0,
        atime: at(2),
        mtime: at(changed),
        ctime: at(changed),
        crtime: at(2),
    }
}

/// An operation over an interval of logical time. Its timestamp is the interval's start.
fn operation(host: u16, op: Op, (begun, ended): (u64, u64), outcome: Outcome) -> Operation {
    let mount = MountInstance { host: HostId(host), number: 1 };
    let (now, data) = (at(begun as i64), b"data".to_vec());
    Operation {
        mount,
        user: crate::model::User::ROOT,
        op,
        data,
        now,
        reply_capacity: None,
        begun,
        ended,
        outcome,
    }
}

fn known(reply: Reply) -> Outcome {
    Outcome::Known(Ok(OpOutput { reply, data: Vec::new() }))
}

fn failed(error: OpError) -> Outcome {
    Outcome::Known(Err(error))
}

fn create(host: u16, span: (u64, u64), outcome: Outcome) -> Operation {
    let how = OpenHow::new(OpenAccess::ReadWrite);
    let mode = NewMode { permissions: 0o644, umask: 0 };
    let op = Op::Create { dir: DIR, name: name(), mode, how, exclusive: true };
    operation(host, op, span, outcome)
}

fn created() -> Outcome {
    known(Reply::Created(file(0, 2), Handle(5)))
}

fn write(span: (u64, u64), outcome: Outcome) -> Operation {
    write_at(WriteAt::End, b"data", span, outcome)
}

fn write_at(at: WriteAt, data: &[u8], span: (u64, u64), outcome: Outcome) -> Operation {
    let len = data.len() as u32;
    let op = Op::Write { ino: FILE, handle: Handle(5), at, len, clear_setid: false, sync: None };
    Operation { data: data.to_vec(), ..operation(1, op, span, outcome) }
}

fn lookup(host: u16, span: (u64, u64), outcome: Outcome) -> Operation {
    operation(host, Op::Lookup { dir: DIR, name: name() }, span, outcome)
}

fn unlink(host: u16, span: (u64, u64), outcome: Outcome) -> Operation {
    operation(host, Op::Unlink { dir: DIR, name: name() }, span, outcome)
}

fn read(span: (u64, u64), bytes: &[u8]) -> Operation {
    let reply = Reply::Count(bytes.len() as u32);
    let outcome = Outcome::Known(Ok(OpOutput { reply, data: bytes.to_vec() }));
    let op = Op::Read { ino: FILE, handle: Handle(5), at: 0, len: 100 };
    operation(1, op, span, outcome)
}

fn found(size: u64, changed: i64) -> Outcome {
    known(Reply::Entry(file(size, changed)))
}

fn verdict(operations: &[Operation]) -> Verdict {
    check(operations, DIR, DIR_PERMISSIONS, MADE)
}

fn is_linearizable(operations: &[Operation]) -> bool {
    match verdict(operations) {
        Verdict::Linearizable => true,
        Verdict::NotLinearizable(_) => false,
        Verdict::Undecided => panic!("undecided"),
    }
}

#[test]
fn later_operation_sees_earlier_one() {
    let seen = [create(1, (2, 3), created()), lookup(2, (4, 5), found(0, 2))];
    assert!(is_linearizable(&seen));
    let missed = [create(1, (2, 3), created()), lookup(2, (4, 5), failed(OpError::NotFound))];
    assert!(!is_linearizable(&missed));
}

#[test]
fn only_its_own_host_sees_the_size_in_the_middle_of_a_write() {
    let sees = |host, span, size| {
        let write = write_at(WriteAt::End, &[7; 5000], (4, 9), known(Reply::Count(5000)));
        is_linearizable(&[create(1, (2, 3), created()), write, lookup(host, span, found(size, 4))])
    };
    assert!(sees(1, (5, 6), 4096));
    assert!(!sees(2, (5, 6), 4096));
    assert!(!sees(1, (5, 6), 4097));
    assert!(!sees(1, (10, 11), 4096));
}

#[test]
fn overwrite_sets_the_times_before_the_size() {
    let sees = |outcome, host, span| {
        let first = write((4, 5), known(Reply::Count(4)));
        let overwrite = write_at(WriteAt::Offset(2), b"DATA", (6, 9), outcome);
        let stat = lookup(host, span, found(4, 6));
        is_linearizable(&[create(1, (2, 3), created()), first, overwrite, stat])
    };
    assert!(sees(known(Reply::Count(4)), 1, (7, 8)));
    assert!(!sees(known(Reply::Count(4)), 2, (7, 8)));
    assert!(!sees(known(Reply::Count(4)), 1, (10, 11)));
    assert!(sees(Outcome::Unknown, 2, (10, 11)));
}

#[test]
fn concurrent_operations_take_either_order() {
    for outcome in [found(0, 2), failed(OpError::NotFound)] {
        assert!(is_linearizable(&[create(1, (2, 9), created()), lookup(2, (4, 5), outcome)]));
    }
    // One mount sees the file, and another mount later does not.
    let both = [
        create(1, (2, 9), created()),
        lookup(2, (3, 4), found(0, 2)),
        lookup(3, (5, 6), failed(OpError::NotFound)),
    ];
    assert!(!is_linearizable(&both));
}

#[test]
fn only_one_exclusive_create_succeeds() {
    let exists = create(2, (2, 9), failed(OpError::Exists));
    assert!(is_linearizable(&[create(1, (2, 9), created()), exists.clone()]));
    assert!(!is_linearizable(&[exists]), "the file was never created");
    let other = Reply::Created(Attr { ino: Ino(1001), ..file(0, 2) }, Handle(6));
    assert!(!is_linearizable(&[create(1, (2, 9), created()), create(2, (2, 9), known(other))]));
}

#[test]
fn attributes_and_bytes_are_those_of_the_last_write() {
    let written = [create(1, (2, 3), created()), write((4, 5), known(Reply::Count(4)))];
    let and = |operation: Operation| [&written[..], &[operation]].concat();
    assert!(is_linearizable(&and(lookup(2, (6, 7), found(4, 4)))));
    assert!(!is_linearizable(&and(lookup(2, (6, 7), found(0, 2)))), "the attributes are stale");
    assert!(is_linearizable(&and(read((6, 7), b"data"))));
    assert!(!is_linearizable(&and(read((6, 7), b"dat"))));
    assert!(!is_linearizable(&and(read((6, 7), b"dada"))));
    let short = [create(1, (2, 3), created()), write((4, 5), known(Reply::Count(2)))];
    assert!(is_linearizable(&[&short[..], &[read((6, 7), b"da")]].concat()));
    assert!(!is_linearizable(&[&short[..], &[read((6, 7), b"data")]].concat()));
}

#[test]
fn interrupted_operation_has_no_effect() {
    let interrupted = create(1, (2, 3), failed(OpError::Interrupted));
    assert!(is_linearizable(&[interrupted.clone(), lookup(2, (4, 5), failed(OpError::NotFound))]));
    assert!(!is_linearizable(&[interrupted, lookup(2, (4, 5), found(0, 2))]));
}

#[test]
fn unknown_outcome_takes_effect_once_or_never() {
    let unknown = create(1, (2, u64::MAX), Outcome::Unknown);
    let absent = |span| lookup(2, span, failed(OpError::NotFound));
    assert!(is_linearizable(&[unknown.clone(), absent((4, 5))]));
    assert!(is_linearizable(&[unknown.clone(), absent((4, 5)), lookup(2, (6, 7), found(0, 2))]));
    assert!(!is_linearizable(&[unknown, lookup(2, (4, 5), found(0, 2)), absent((6, 7))]));
}

#[test]
fn failed_write_may_leave_only_its_own_bytes() {
    let written = [create(1, (2, 3), created()), write((4, 5), known(Reply::Count(4)))];
    let and = |failed: Operation, bytes: &[u8]| {
        is_linearizable(&[&written[..], &[failed, read((8, 9), bytes)]].concat())
    };
    let over = |at| write_at(WriteAt::Offset(at), b"DATA", (6, 7), Outcome::Unknown);
    for bytes in [b"data", b"DATA", b"dATa"] {
        assert!(and(over(0), bytes));
    }
    for bytes in [&b"dxta"[..], b"dDta", b"DAT", b"DATA!"] {
        assert!(!and(over(0), bytes), "no operation wrote these bytes at this offset");
    }
    assert!(and(over(2), b"daDa") && !and(over(2), b"DAta"));
    assert!(!and(write((6, 7), Outcome::Unknown), b"dat\0"), "an append changes nothing before it");
    let set = |size| {
        let set = SetAttr { size, ..SetAttr::default() };
        let op = Op::Setattr { ino: FILE, handle: None, set };
        operation(1, op, (6, 7), Outcome::Unknown)
    };
    assert!(and(set(Some(2)), b"da\0\0") && !and(set(Some(2)), b"\0ata"));
    assert!(and(set(None), b"data") && !and(set(None), b"da\0\0"));
}

#[test]
fn estale_requires_unlinked_and_closed_inode() {
    let getattr = |host, span| operation(host, Op::Getattr { ino: FILE }, span, stale());
    fn stale() -> Outcome {
        failed(OpError::Stale)
    }
    let made = [create(1, (2, 3), created()), lookup(2, (4, 5), found(0, 2))];
    assert!(!is_linearizable(&[&made[..], &[getattr(2, (6, 7))]].concat()));
    let removed = [&made[..], &[unlink(2, (6, 7), known(Reply::Empty))]].concat();
    assert!(is_linearizable(&[&removed[..], &[getattr(2, (8, 9))]].concat()));
    assert!(
        !is_linearizable(&[&removed[..], &[getattr(1, (8, 9))]].concat()),
        "the file is open on that mount"
    );
    let remote = [&made[..], &[unlink(2, (6, 9), known(Reply::Empty)), getattr(2, (7, 8))]];
    assert!(is_linearizable(&remote.concat()), "the unlink may have come first");
}

#[test]
fn handles_do_not_survive_remount() {
    let next = |operation: Operation| {
        let mount = MountInstance { number: 2, ..operation.mount };
        Operation { mount, ..operation }
    };
    let how = OpenHow::new(OpenAccess::ReadWrite);
    let open = operation(1, Op::Open { ino: FILE, how }, (6, 7), known(Reply::Opened(Handle(5))));
    let made = [create(1, (2, 3), created()), lookup(2, (4, 5), found(0, 2))];
    assert!(is_linearizable(&[&made[..], &[next(open.clone())]].concat()));
    assert!(!is_linearizable(&[&made[..], &[open]].concat()), "the handle is already in use");
    let removed = [&made[..], &[unlink(2, (6, 7), known(Reply::Empty))]].concat();
    let getattr = operation(1, Op::Getattr { ino: FILE }, (8, 9), failed(OpError::Stale));
    assert!(
        is_linearizable(&[&removed[..], &[next(getattr)]].concat()),
        "the new mount has no open handle"
    );
}
