//! A write that requires something of its file has no effect if another mount has been there first.

use super::Script;
use super::calls::{File, begin, begin_with, end, open, outcome, write};
use super::journals::stage::{OTHER, WRITER, pair};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::Platform;
use crate::sim::time::MINUTE;
use outrider_core::client::op::{Op, OpError, SetAttr, SetTime, WriteAt, WriteCondition};
use outrider_core::lock::client::epochs::Epoch;

/// The other mount takes the lock without a write, and then with one.
pub const BESIDE_ANOTHER_WRITER: Script =
    Script { name: "conditional writes beside another writer", run: beside_another_writer };

/// Writes one byte on this condition.
fn write_if(
    stage: &mut Cluster,
    File { host, ino, handle }: File,
    at: WriteAt,
    condition: WriteCondition,
) -> Result<Result<(), OpError>, Violation> {
    stage.world.with(host, |platform: &mut Platform, _| platform.plain_caller.write_if = condition);
    let op = Op::Write { ino, handle, at, len: 1, clear_setid: false, sync: None };
    let id = begin_with(&mut stage.world, host, op, b"w");
    Ok(outcome(&mut stage.world, host, id, MINUTE)?.expect("it ends").map(drop))
}

/// Reads the first page as for a writable mapping. Returns the grant.
fn map(stage: &mut Cluster, File { host, ino, handle }: File) -> Result<Epoch, Violation> {
    let read = Op::ReadPages { ino, handle, at: 0, len: 4096, stores: true };
    let id = begin(&mut stage.world, host, read);
    stage.until("the page is read", |world| {
        world.guest(host).is_some_and(|platform: &Platform| platform.has_ended(id))
    })?;
    let take = |platform: &mut Platform, _| (platform.reply_ttl(id).grant, platform.take(id));
    Ok(stage.world.with(host, take).expect("it runs").0)
}

/// Takes the write lock from the writer, whose kernel drops its pages for that.
fn take_lock(stage: &mut Cluster, File { host, ino, .. }: File) -> Result<(), Violation> {
    let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
    let id = begin(&mut stage.world, host, Op::Setattr { ino, handle: None, set });
    stage.until("the pages are recalled", |world| {
        world.guest(WRITER).is_some_and(|platform: &Platform| !platform.invalidations.is_empty())
    })?;
    stage.world.with(WRITER, |platform: &mut Platform, now| {
        while let Some(invalidation) = platform.invalidations.pop_front() {
            platform.mount.invalidated(now, &invalidation);
        }
    });
    end(&mut stage.world, host, id).map(drop)
}

fn beside_another_writer() -> Result<(), Violation> {
    let stage = &mut pair(15).start()?;
    let file = stage.file_with(WRITER, "file", b"0123")?;
    let other = open(&mut stage.world, OTHER, file)?;
    let unchanged = WriteCondition::UnchangedSince(map(stage, file)?);

    take_lock(stage, other)?;
    let late = write_if(stage, file, WriteAt::Mapped(0), unchanged)?;
    stage.require("a late page is written to an unchanged file", late.is_ok())?;
    let append = write_if(stage, file, WriteAt::Offset(4), WriteCondition::SizeIs(4))?;
    stage.require("a write at the end succeeds", append.is_ok())?;

    write(&mut stage.world, other, 1, b"other")?;
    let late = write_if(stage, file, WriteAt::Mapped(1), unchanged)?;
    stage.require("a late page fails in a changed file", late == Err(OpError::Io))?;
    let append = write_if(stage, file, WriteAt::Offset(5), WriteCondition::SizeIs(5))?;
    stage.require("a write at a former end fails", append == Err(OpError::NotAtEnd))?;

    stage.expect_file("file", b"wother");
    stage.audit()
}
