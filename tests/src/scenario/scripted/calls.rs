//! Calls that a story makes at a mount, one after the other.
//!
//! What this module deliberately doesn't know: which story it is.

use crate::check::Violation;
use crate::model::{Done, User};
use crate::sim::platform::{Call, Platform};
use crate::sim::time::MINUTE;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    Handle, NameBuf, NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr, SetTime, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use std::time::Duration;

/// A file that a mount has open.
#[derive(Clone, Copy)]
pub(super) struct File {
    pub(super) host: HostId,
    pub(super) ino: Ino,
    pub(super) handle: Handle,
}

/// Begins a call at a mount; its number.
pub(super) fn begin(world: &mut World, host: HostId, op: Op) -> u64 {
    begin_with(world, host, op, &[])
}

/// The same, of one that brings bytes.
pub(super) fn begin_with(world: &mut World, host: HostId, op: Op, data: &[u8]) -> u64 {
    let call = Call { user: User::ROOT, now: Time { sec: 1, nsec: 0 }, op, data: data.to_vec() };
    world.with(host, |at: &mut Platform, _| at.call(call)).expect("it runs")
}

/// Waits for its end, with which it must have succeeded.
pub(super) fn end(world: &mut World, host: HostId, call: u64) -> Result<Done, Violation> {
    Ok(outcome(world, host, call, MINUTE)?.expect("it ends").expect("nothing fails"))
}

/// Waits so long for its end: how it has ended, if it has.
pub(super) fn outcome(
    world: &mut World,
    host: HostId,
    call: u64,
    how_long: Duration,
) -> Result<Option<Result<Done, OpError>>, Violation> {
    let has_ended = |at: &Platform| at.has_ended(call);
    world.run_until(how_long, |world| world.guest(host).is_some_and(has_ended))?;
    Ok(world.with(host, |at: &mut Platform, _| at.take(call)).flatten())
}

/// Begins a call, and waits for its success.
pub(super) fn call(world: &mut World, host: HostId, op: Op) -> Result<Done, Violation> {
    let call = begin(world, host, op);
    end(world, host, call)
}

/// Makes a file, and opens it.
pub(super) fn create(world: &mut World, host: HostId) -> Result<File, Violation> {
    create_named(world, host, &format!("of {host}"))
}

/// The same, of this name.
pub(super) fn create_named(world: &mut World, host: HostId, name: &str) -> Result<File, Violation> {
    let op = Op::Create {
        dir: ROOT,
        name: NameBuf::parse(name.as_bytes()).expect("a name"),
        mode: NewMode { permissions: 0o644, umask: 0 },
        how: OpenHow { access: OpenAccess::ReadWrite, truncate: false, clear_setid: false },
        exclusive: true,
    };
    match call(world, host, op)?.reply {
        Reply::Created(attr, handle) => Ok(File { host, ino: attr.ino, handle }),
        reply => panic!("{reply:?} to a creation"),
    }
}

/// Opens it at another mount.
pub(super) fn open(world: &mut World, host: HostId, file: File) -> Result<File, Violation> {
    let how = OpenHow { access: OpenAccess::ReadWrite, truncate: false, clear_setid: false };
    match call(world, host, Op::Open { ino: file.ino, how })?.reply {
        Reply::Opened(handle) => Ok(File { host, handle, ..file }),
        reply => panic!("{reply:?} to an opening"),
    }
}

/// Gives the file another time.
pub(super) fn change(world: &mut World, file: File, sec: i64) -> Result<(), Violation> {
    let mtime = Some(SetTime::To(Time { sec, nsec: 0 }));
    let set = SetAttr { mtime, ..SetAttr::default() };
    call(world, file.host, Op::Setattr { ino: file.ino, handle: None, set }).map(drop)
}

/// Writes to the file.
pub(super) fn write(world: &mut World, file: File, at: u64, data: &[u8]) -> Result<(), Violation> {
    let File { host, ino, handle } = file;
    let (at, len) = (WriteAt::Offset(at), data.len() as u32);
    let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: false };
    let call = begin_with(world, host, op, data);
    end(world, host, call).map(drop)
}

pub(super) fn fsync(File { ino, handle, .. }: File) -> Op {
    Op::Fsync { ino, handle, data_only: false }
}
