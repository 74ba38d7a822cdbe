//! Scripts in which a mount has cached a file, and another takes its lock. Every cached read is
//! compared with the disk.

use super::calls::{File, begin_with, call, change, fsync, open, outcome, write};
use super::failed_calls::FileView;
use super::journals::stage::{OTHER, WRITER, pair};
use super::offline::agent::{BLOCK, content, read_op, write_op};
use super::{Script, run};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Platform, WriteFault};
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use outrider_core::client::node::MountState;
use outrider_core::client::op::archive::ByteRange;
use outrider_core::client::op::{FallocateMode, Op, SetAttr, WriteAt};

/// Reads a file. Returns the number of blocks that came from the cache.
fn read(stage: &mut Cluster, file: File) -> Result<u64, Violation> {
    let counts = |stage: &Cluster| {
        let cache = &stage.world.guest::<Platform>(file.host).expect("it runs").block_cache;
        (cache.hits, cache.differences)
    };
    let (before, _) = counts(stage);
    let result = stage.result(file.host, &read_op(file, ByteRange::ALL))?;
    let (hits, differences) = counts(stage);
    stage.require("the cached blocks equal those on the disk", differences == 0)?;
    stage.require("the read succeeds", result.is_ok()).map(|()| hits - before)
}

/// Creates a file whose overwrites need no sync. Returns it on the writer and on the other mount.
fn cached_file(stage: &mut Cluster, name: &str) -> Result<[File; 2], Violation> {
    let file = stage.file_with(WRITER, name, &content(1))?;
    write(&mut stage.world, file, 0, &content(5))?;
    let other = open(&mut stage.world, OTHER, file)?;
    read(stage, other).map(|_| [file, other])
}

/// Makes a call whose writes fail after they have reached the disk.
fn fail_late(stage: &mut Cluster, host: HostId, op: Op, data: &[u8]) -> Result<bool, Violation> {
    run(&mut stage.world, MILLI * 100)?;
    stage.world.with(host, |at: &mut Platform, _| at.write_fault = Some(WriteFault::FailsLate));
    let id = begin_with(&mut stage.world, host, op, data);
    let result = outcome(&mut stage.world, host, id, MINUTE)?;
    stage.world.with(host, |at: &mut Platform, _| at.write_fault = None);
    Ok(result.expect("it ends").is_err())
}

fn resize(File { ino, .. }: File, size: u64) -> Op {
    Op::Setattr { ino, handle: None, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

fn punch(File { ino, handle, .. }: File, at: u64, len: u64) -> Op {
    Op::Fallocate { ino, handle, at, len, mode: FallocateMode::PunchHole }
}

/// Changes of its neighbour or its times leave a file cached, and changes of its data do not.
pub const NEIGHBOUR: Script = Script { name: "a cached file's neighbour changes", run: neighbour };

fn neighbour() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let [file, cached] = cached_file(&mut stage, "file")?;
    let [neighbour, _] = cached_file(&mut stage, "neighbour")?;
    for round in 1..20 {
        write(&mut stage.world, cached, 0, &[round])?;
        write(&mut stage.world, neighbour, 5 * BLOCK + 7, &[round])?;
        for op in [resize(neighbour, 9), resize(neighbour, 99), punch(neighbour, 1, 2)] {
            call(&mut stage.world, WRITER, op)?;
        }
        change(&mut stage.world, file, round.into())?;
        let hits = read(&mut stage, cached)?;
        stage.require("the unchanged file stays cached", hits >= 2)?;
        write(&mut stage.world, file, 0, &content(10 * round))?;
        read(&mut stage, cached)?;
    }
    Ok(())
}

/// An overwrite and a zeroing reach the disk, and then fail.
pub const FAILED: Script = Script { name: "an overwrite of a cached file fails", run: failed };

fn failed() -> Result<(), Violation> {
    let (mut stage, new) = (Cluster::new(&[])?, content(20));
    let [file, cached] = cached_file(&mut stage, "file")?;
    for op in [write_op(file, WriteAt::Offset(0), &new), punch(file, 10, 10)] {
        let has_failed = fail_late(&mut stage, WRITER, op, &new)?;
        stage.require("the call fails", has_failed)?;
        read(&mut stage, cached)?;
    }
    Ok(())
}

/// A host overwrites a file and dies before its commit, alone or with the leader.
pub const HOST_DIES: Script =
    Script { name: "a host overwrites a cached file and dies", run: host_dies };

fn host_dies() -> Result<(), Violation> {
    for with_leader in [false, true] {
        // With marks, the reader's own relocation drops its copies too.
        for stage in [Cluster::new(&[])?, pair(15).without_marks().clients_max(8).start()?] {
            read_after_death(stage, with_leader)?;
        }
    }
    Ok(())
}

fn read_after_death(mut stage: Cluster, with_leader: bool) -> Result<(), Violation> {
    let [file, cached] = cached_file(&mut stage, "file")?;
    let version = stage.stat(OTHER, file.ino)?.data_version;
    overwrite_and_die(&mut stage, file, 20)?;
    if with_leader {
        stage.world.crash(stage.leader());
    }

    read(&mut stage, cached)?;
    let is_same = stage.stat(OTHER, file.ino)?.data_version == version;
    stage.require("the new version is lost", is_same)?;
    stage.holds(cached, &content(20))
}

fn overwrite_and_die(stage: &mut Cluster, file: File, first: u8) -> Result<(), Violation> {
    write(&mut stage.world, file, 0, &content(first))?;
    stage.until("it has written", |world| world.guest(file.host).is_some_and(Platform::is_idle))?;
    stage.world.crash(file.host);
    Ok(())
}

/// A reader unmounts, and then the writer withdraws after an overwrite.
pub const LEFT: Script = Script { name: "mounts leave a cached file", run: left };

fn left() -> Result<(), Violation> {
    let (mut stage, reader) = (pair(1).mounts(3).start()?, HostId(OTHER.0 + 1));
    let [file, cached] = cached_file(&mut stage, "file")?;
    call(&mut stage.world, reader, Op::Getattr { ino: file.ino })?;
    stage.world.with(reader, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(reader, MountState::Left)?;
    change(&mut stage.world, file, 5)?;
    let hits = read(&mut stage, cached)?;
    stage.require("the file stays cached", hits >= 2)?;
    write(&mut stage.world, file, 0, &content(20))?;
    stage.until("it has written", |world| world.guest(WRITER).is_some_and(Platform::is_idle))?;
    stage.world.with(WRITER, |at: &mut Platform, now| at.mount.handle_lost_write(now, true));
    read(&mut stage, cached)?;
    stage.holds(cached, &content(20))
}

/// A file is released, and staged from blocks whose earlier contents the other mount has cached.
pub const STAGED: Script = Script { name: "a cached file is released and staged", run: staged };

fn staged() -> Result<(), Violation> {
    for is_unsealed in [false, true] {
        let mut stage = Cluster::in_place()?;
        let [file, cached] = cached_file(&mut stage, "file")?;
        let source = stage.file_with(WRITER, "source", &content(50))?;
        let old_source = open(&mut stage.world, OTHER, source)?;
        read(&mut stage, old_source)?;
        write(&mut stage.world, source, 0, &content(5))?;
        [file, cached, old_source].into_iter().try_for_each(|it| stage.close_file(it))?;
        let sealed = stage.seal(WRITER, file.ino)?;
        stage.changes(WRITER, &sealed.release(ByteRange::ALL), 4)?;
        stage.changes(WRITER, &sealed.stage(source, ByteRange::ALL), 4)?;
        let cached = open(&mut stage.world, OTHER, file)?;
        if is_unsealed {
            write(&mut stage.world, cached, 0, &[5])?;
        }
        read(&mut stage, cached)?;
        stage.holds(cached, &content(5))?;
    }
    Ok(())
}

/// Both mounts read and change a few files at random. Writes fail, and hosts die.
pub const RANDOM: Script = Script { name: "cached files change at random", run: random };

fn random() -> Result<(), Violation> {
    for seed in 0..8 {
        let (mut stage, mut rng) = (pair(seed).start()?, Rng::new(seed));
        let files = ["a", "b", "c", "d"].into_iter().map(|name| cached_file(&mut stage, name));
        let (files, mut hits) = (files.collect::<Result<Vec<_>, _>>()?, 0);
        for _ in 0..400 {
            let file = open(&mut stage.world, rng.one_of(&[WRITER, OTHER]), rng.one_of(&files)[0])?;
            if rng.one_in(200) {
                overwrite_and_die(&mut stage, file, rng.below(200) as u8)?;
                stage.boot()?;
                continue;
            }
            match rng.one_in(4) {
                true => change_at_random(&mut stage, file, &mut rng)?,
                false => hits += read(&mut stage, file)?,
            }
            stage.close_file(file)?;
        }
        stage.require(&format!("most reads are cached, not {hits} blocks"), hits > 300)?;
    }
    Ok(())
}

fn change_at_random(stage: &mut Cluster, file: File, rng: &mut Rng) -> Result<(), Violation> {
    let (at, mut data) = (rng.below(5 * BLOCK), vec![0; rng.within(1..=2 * BLOCK) as usize]);
    rng.fill(&mut data);
    let op = match rng.below(40) {
        0 => {
            stage.world.crash(stage.leader());
            run(&mut stage.world, SECOND)?;
            return stage.boot();
        }
        1..3 => return stage.seal(file.host, file.ino).map(drop),
        3..6 => fsync(file),
        6..12 => resize(file, at),
        12..18 => punch(file, at, data.len() as u64),
        _ => write_op(file, WriteAt::Offset(at), &data),
    };
    if rng.one_in(8) {
        let before = FileView::before_call(stage, file)?;
        let case = format!("{op:?}");
        fail_late(stage, file.host, op, &data)?;
        return before.check_after(stage, file, &case).map(drop);
    }
    let id = begin_with(&mut stage.world, file.host, op, &data);
    let result = outcome(&mut stage.world, file.host, id, MINUTE)?;
    stage.require("the change succeeds", matches!(result, Some(Ok(_))))
}
