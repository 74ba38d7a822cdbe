//! Scripts in which the power fails or a mount dies around a seal.

use super::super::calls::{File, begin, begin_with, call, change, fsync, outcome, write};
use super::super::journals::stage::{OTHER, WRITER, pair};
use super::super::settings::each_cut;
use super::super::{Script, run};
use super::agent::{BLOCK, blocks, content, read_op, write_op};
use super::{ALL, resize};
use crate::check::Violation;
use crate::fixtures::journals;
use crate::sim::cluster::volume::serverless_volume;
use crate::sim::cluster::{Builder, Cluster};
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::archive::{ArchiveOp, InodeStatRecord, STAT_SEALED};
use outrider_core::client::op::{Op, OpError, OpenAccess, OpenHow, Reply, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::quorum::BootId;
use outrider_core::format::super_block::Super;
use std::cell::Cell;

/// A file as a power cut leaves it.
struct Left {
    stat: InodeStatRecord,
    /// Whether every block that is online has the content of the copy.
    is_copy: bool,
}

/// Checks the volume in an image, and compares a file with its copy through a serverless mount.
fn left(image: DiskImage, volume: Super, ino: Ino, copy: &[u8]) -> Result<Left, Violation> {
    let snapshot = serverless_volume(&image, &volume);
    let mut stage = Builder::new(48).on((image, volume)).servers(0).build();
    let host = stage.add_mount_with(|it| it.serverless = snapshot);
    stage.audit_volume()?;
    stage.await_state(host, MountState::Mounted)?;
    let (stat, how) = (stage.stat(host, ino)?, OpenHow::new(OpenAccess::Read));
    let Reply::Opened(handle) = call(&mut stage.world, host, Op::Open { ino, how })?.reply else {
        panic!("unexpected reply to open");
    };
    let mut is_copy = stat.size.get() == copy.len() as u64;
    for (block, data) in (0..).zip(copy.chunks(BLOCK as usize)) {
        match stage.result(host, &read_op(File { host, ino, handle }, blocks(block, 1)))? {
            Ok(done) => is_copy &= done.data == data,
            Err(error) => stage.require("a snapshot does not wait", error == OpError::NoData)?,
        }
    }
    Ok(Left { stat, is_copy })
}

/// Lets a server replay the journals in an image, and checks the volume then. The check alone reads
/// only what is committed.
fn audit_replay(image: DiskImage, volume: Super) -> Result<(), Violation> {
    let has_entries = |image: &DiskImage| {
        let root = journals::newest_root(image, &volume).expect("a root survives");
        journals::read(image, &volume, &root).iter().any(|journal| !journal.runs.is_empty())
    };
    let rebooted = Builder::new(49).each_server(|it| it.boot = Some(BootId([0xff; 16])));
    let mut stage = rebooted.on((image, volume)).servers(1).build();
    for _ in 0..60 {
        if !has_entries(&stage.world.disk().image()) {
            return stage.audit_volume();
        }
        stage.wait(SECOND)?;
    }
    stage.require("the journals are replayed", false)
}

/// Starts with a committed file, whose mtime is not that of later writes.
fn start(data: &[u8]) -> Result<(Cluster, File), Violation> {
    start_on(Cluster::in_place()?, data)
}

fn start_on(mut stage: Cluster, data: &[u8]) -> Result<(Cluster, File), Violation> {
    let file = stage.file_with(WRITER, "file", data)?;
    change(&mut stage.world, file, 5)?;
    run(&mut stage.world, SECOND * 2)?;
    Ok((stage, file))
}

/// The reason for seals: without one, a power cut leaves new bytes under the old version and mtime.
pub const VERSION_GOES_BACK: Script =
    Script { name: "an unsealed file's version goes back", run: version_goes_back };

fn version_goes_back() -> Result<(), Violation> {
    let data = content(10);
    let (mut stage, file) = start(&data)?;
    let before = stage.stat(WRITER, file.ino)?;
    write(&mut stage.world, file, 0, &content(20))?;
    run(&mut stage.world, MILLI * 100)?;
    let Left { stat, is_copy } = left(stage.world.disk().image(), stage.volume, file.ino, &data)?;
    stage.require("the content has changed, but not the inode", !is_copy && stat == before)
}

/// The power fails at every write of a seal, a release, a stage and changes of the data. The
/// version of the copy never has other content, and each moved block has one owner.
pub const POWER_CUTS: Script =
    Script { name: "the power fails around a release and a stage", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    Cluster::in_place_both()?.into_iter().try_for_each(power_cuts_on)
}

fn power_cuts_on(stage: Cluster) -> Result<(), Violation> {
    let data = content(10);
    let (mut stage, mut file) = start_on(stage, &data)?;
    let (volume, ino) = (stage.volume, file.ino);
    stage.world.disk_mut().record();
    let sealed = stage.seal(WRITER, ino)?;
    let durable = left(stage.world.disk().durable().clone(), volume, ino, &data)?.stat;
    stage.require("an answered seal is durable", durable.flags.get() == STAT_SEALED)?;
    stage.close_file(file)?;
    stage.changes(WRITER, &sealed.release(blocks(1, 3)), 3)?;
    let source = stage.source(WRITER, &data)?;
    stage.changes(WRITER, &sealed.stage(source, ALL), 3)?;
    file = stage.open_at_once(WRITER, ino)?;
    write(&mut stage.world, file, 0, &content(20))?;
    call(&mut stage.world, WRITER, fsync(file))?;
    let recording = stage.world.disk_mut().take_recording().expect("it was recording");
    let (offline, changed) = (Cell::new(0), Cell::new(0));
    each_cut(&recording, |image| {
        audit_replay(image.clone(), volume)?;
        let Left { stat, is_copy } = left(image, volume, ino, &data)?;
        offline.set(offline.get() + u32::from(stat.offline_blocks.get() > 0));
        changed.set(changed.get() + u32::from(!is_copy));
        let is_new = stat.data_version.get() > sealed.version && stat.mtime != durable.mtime;
        stage.require("other content has another version and mtime", is_copy || is_new)
    })?;
    stage.require("the cuts cover all stages", offline.get() > 0 && changed.get() > 0)
}

/// Requires that a call waits, and then ends it with a signal.
pub(in super::super) fn waits(stage: &mut Cluster, host: HostId, op: &Op) -> Result<(), Violation> {
    let id = begin_with(&mut stage.world, host, op.clone(), b"x");
    run(&mut stage.world, MILLI * 50)?;
    stage.world.with(host, |at: &mut Platform, now| at.interrupt(now, id));
    let ended = outcome(&mut stage.world, host, id, SECOND * 2)?.map(Result::err);
    let is_right = ended == Some(Some(OpError::Interrupted));
    stage.require(&format!("{op:?} waits until a signal, not {ended:?}"), is_right)
}

/// Nothing can become durable. No sealed file and no moved block is written, also after the request
/// that has unsealed the file is gone. Other files are.
pub const NO_SYNC: Script = Script { name: "an unsealing cannot be synced", run: no_sync };

fn no_sync() -> Result<(), Violation> {
    let limits = MountLimits { journal_blocks: 0, ..MountLimits::small() };
    for is_moved in [false, true] {
        let mut stage = Cluster::with_limits(&[], limits)?;
        let other = stage.file_with(WRITER, "other", &content(10))?;
        let file = stage.file_with(WRITER, "file", &content(20))?;
        // No checksum is left, whose removal would wait too.
        [other, file]
            .into_iter()
            .try_for_each(|it| write(&mut stage.world, it, 0, &content(30)))?;
        stage.seal(WRITER, file.ino)?;
        if is_moved {
            write(&mut stage.world, file, 0, b"x")?;
        }
        (0..WRITER.0).for_each(|server| stage.world.crash(HostId(server)));
        let overwrite = write_op(file, WriteAt::Offset(0), b"x");
        if is_moved {
            let (source, range, ino, to) = (other.ino, blocks(1, 1), file.ino, 4 * BLOCK);
            stage.changes(WRITER, &Op::Archive(ArchiveOp::Move { source, range, ino, to }), 1)?;
        } else {
            waits(&mut stage, WRITER, &resize(file.ino, 9))?;
        }
        stage.answers(WRITER, &write_op(other, WriteAt::Offset(0), b"x"), Ok(Reply::Count(1)))?;
        waits(&mut stage, WRITER, &overwrite)?;
    }
    Ok(())
}

/// Nothing can become durable, so an eviction would bring the sealed versions back. Until then no
/// other data can be read from their files.
pub const TRUNCATED: Script = Script { name: "a sealed file is replaced", run: truncated };

fn truncated() -> Result<(), Violation> {
    let limits = MountLimits { journal_blocks: 0, ..MountLimits::small() };
    let (mut stage, data) = (Cluster::with_limits(&[], limits)?, content(10));
    let unsealed = stage.file_with(WRITER, "unsealed", &data)?;
    let online = stage.file_with(WRITER, "online", &data)?;
    stage.seal(WRITER, online.ino)?;
    let released = stage.released(WRITER, "released", &data)?;
    let released = stage.open_at_once(WRITER, released.ino)?;
    (0..WRITER.0).for_each(|server| stage.world.crash(HostId(server)));
    for file in [unsealed, released] {
        call(&mut stage.world, WRITER, resize(file.ino, 0))?;
    }
    let refill = |file| write_op(file, WriteAt::Offset(0), b"x");
    stage.answers(WRITER, &refill(unsealed), Ok(Reply::Count(1)))?;
    waits(&mut stage, WRITER, &refill(released))?;
    waits(&mut stage, WRITER, &resize(online.ino, 0))?;
    stage.holds(online, &data)
}

/// A mount dies with two files declared. The one that it may still write cannot be sealed until its
/// writes are over. The offline one is staged meanwhile.
pub const WRITER_DIES: Script = Script { name: "a mount dies before a seal", run: writer_dies };

fn writer_dies() -> Result<(), Violation> {
    let plan = pair(15).without_marks().certain_faults(&[]);
    let (mut stage, data) = (plan.start()?, content(10));
    let file = stage.file_with(WRITER, "file", &data)?;
    let sealed = stage.released(WRITER, "released", &data)?;
    stage.changes(WRITER, &sealed.release(ALL), 0)?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.world.crash(WRITER);
    stage.stat(OTHER, file.ino)?;
    let seal = begin(&mut stage.world, OTHER, Op::Archive(ArchiveOp::Seal { ino: file.ino }));
    let source = stage.source(OTHER, &data)?;
    stage.changes(OTHER, &sealed.stage(source, ALL), 4)?;
    let early = outcome(&mut stage.world, OTHER, seal, SECOND * 5)?;
    stage.require("the seal waits for the fence", early.is_none())?;
    let late = outcome(&mut stage.world, OTHER, seal, SECOND * 10)?;
    stage.require("the file is sealed then", matches!(late, Some(Ok(_))))
}
