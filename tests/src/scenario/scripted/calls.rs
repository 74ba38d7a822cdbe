//! Helpers with which a script makes calls on a mount.

use crate::check::Violation;
use crate::model::{OpOutput, User};
use crate::sim::platform::{Call, Platform};
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, SetTime, WriteAt,
};
use outrider_core::file_locks::client::LockCommand;
use outrider_core::file_locks::{self, Family, FileLock, Kind, Owner, Span};
use outrider_core::format::item::Time;
use outrider_core::format::{ClientId, Ino};
use std::time::Duration;

/// A file that a mount has open.
#[derive(Clone, Copy)]
pub(super) struct File {
    pub(super) host: HostId,
    pub(super) ino: Ino,
    pub(super) handle: Handle,
}

/// Starts a call on a mount. Returns its id.
pub(super) fn begin(world: &mut World, host: HostId, op: Op) -> u64 {
    begin_with(world, host, op, &[])
}

/// Starts a call that carries data.
pub(super) fn begin_with(world: &mut World, host: HostId, op: Op, data: &[u8]) -> u64 {
    let call = Call { user: User::ROOT, now: Time { sec: 1, nsec: 0 }, op, data: data.to_vec() };
    world.with(host, |at: &mut Platform, _| at.call(call)).expect("it runs")
}

/// Waits for a call, which must succeed.
pub(super) fn end(world: &mut World, host: HostId, call: u64) -> Result<OpOutput, Violation> {
    Ok(outcome(world, host, call, MINUTE)?.expect("it ends").expect("nothing fails"))
}

/// Waits up to `how_long` for a call. Returns its result if it has completed.
pub(super) fn outcome(
    world: &mut World,
    host: HostId,
    call: u64,
    how_long: Duration,
) -> Result<Option<Result<OpOutput, OpError>>, Violation> {
    let has_ended = |at: &Platform| at.has_ended(call);
    world.run_until(how_long, |world| world.guest(host).is_some_and(has_ended))?;
    Ok(world.with(host, |at: &mut Platform, _| at.take(call)).flatten())
}

/// Begins a call, and waits for its success.
pub(super) fn call(world: &mut World, host: HostId, op: Op) -> Result<OpOutput, Violation> {
    let call = begin(world, host, op);
    end(world, host, call)
}

/// Creates and opens a file named after the host.
pub(super) fn create(world: &mut World, host: HostId) -> Result<File, Violation> {
    create_named(world, host, &format!("of {host}"))
}

/// Creates and opens a file with this name.
pub(super) fn create_named(world: &mut World, host: HostId, name: &str) -> Result<File, Violation> {
    let op = Op::Create {
        dir: ROOT,
        name: NameBuf::parse(name.as_bytes()).expect("a name"),
        mode: NewMode { permissions: 0o644, umask: 0 },
        how: OpenHow::new(OpenAccess::ReadWrite),
        exclusive: true,
    };
    match call(world, host, op)?.reply {
        Reply::Created(attr, handle) => Ok(File { host, ino: attr.ino, handle }),
        reply => panic!("unexpected reply to create: {reply:?}"),
    }
}

/// Opens the file on another mount.
pub(super) fn open(world: &mut World, host: HostId, file: File) -> Result<File, Violation> {
    let how = OpenHow::new(OpenAccess::ReadWrite);
    match call(world, host, Op::Open { ino: file.ino, how })?.reply {
        Reply::Opened(handle) => Ok(File { host, handle, ..file }),
        reply => panic!("unexpected reply to open: {reply:?}"),
    }
}

/// Sets the file's `mtime`.
pub(super) fn change(world: &mut World, file: File, sec: i64) -> Result<(), Violation> {
    let mtime = Some(SetTime::To(Time { sec, nsec: 0 }));
    let set = SetAttr { mtime, ..SetAttr::default() };
    call(world, file.host, Op::Setattr { ino: file.ino, handle: None, set }).map(drop)
}

/// Writes to the file.
pub(super) fn write(world: &mut World, file: File, at: u64, data: &[u8]) -> Result<(), Violation> {
    let File { host, ino, handle } = file;
    let (at, len) = (WriteAt::Offset(at), data.len() as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
    let call = begin_with(world, host, op, data);
    end(world, host, call).map(drop)
}

/// Writes the start of a file so that the next overwrite needs no sync.
pub(super) fn write_twice(world: &mut World, file: File, data: &[u8]) -> Result<(), Violation> {
    (0..2).try_for_each(|_| write(world, file, 0, data))
}

pub(super) fn fsync(File { ino, handle, .. }: File) -> Op {
    Op::Fsync { ino, handle, data_only: false }
}

/// Starts a call for an exclusive lock of the whole file.
pub(super) fn begin_lock(world: &mut World, file: File, want: LockCommand) -> u64 {
    let lock = FileLock {
        file: file_locks::File { ino: file.ino, family: Family::Fcntl },
        owner: Owner { client: ClientId(0), id: 7 },
        kind: Kind::Exclusive,
        span: Span::ALL,
        pid: 7,
        handle: file.handle.0,
    };
    world.with(file.host, |at: &mut Platform, _| at.lock_file(want, &lock)).expect("it runs")
}
