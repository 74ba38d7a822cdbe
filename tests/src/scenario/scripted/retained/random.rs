//! Mounts write random files, and one after another dies with writes in flight, sometimes together
//! with the leader. The survivors then write or zero the same blocks, or free them.
//!
//! # Invariants
//!
//! * No survivor writes a block that the dead mount may still write: a checker verifies that.
//! * Its files can be read a recovery window after its death, and written an I/O lifetime later.
//!   On a volume with marks, which the odd seeds have, its writes have no lifetime, and nothing
//!   waits.

use super::super::calls::{File, begin, call, fsync, write};
use super::super::journals::stage::{OTHER, WRITER};
use super::super::{Script, run};
use super::{
    IDLE, LATE, LIFETIME, NEW, RECOVERY, THIRD, close, ends, open, overwrite, put, read,
    start_with, within, without_marks,
};
use crate::check::Violation;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::formatted;
use crate::sim::disk::abandoned::UNTIL_FENCED;
use crate::sim::platform::TIMING;
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI, SECOND};
use crate::sim::trace::HostId;
use crate::trials::seeds;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{FallocateMode, Op, SetAttr};
use outrider_core::format::BLOCK_BYTES;
use std::time::Duration;

const HOSTS: [HostId; 3] = [WRITER, OTHER, THIRD];
/// Only every second file is written, so there are more ranges than a declaration holds.
const FILES: u64 = 80;
const DEATHS: u32 = 3;

/// See the module.
pub const HOSTS_DIE: Script =
    Script { name: "mounts die in random writes", run: || seeds(2).try_for_each(hosts_die) };

/// Runs [`HOSTS_DIE`] with one seed.
///
/// # Errors
///
/// The first violation.
pub fn hosts_die(seed: u64) -> Result<(), Violation> {
    // A write is submitted under the lease, and the servers count the lifetime from the eviction.
    let (volume, io_lifetime) = match seed.is_multiple_of(2) {
        true => (without_marks(), RECOVERY - TIMING.lease + LIFETIME),
        false => (formatted(WRITER.0), UNTIL_FENCED),
    };
    let (mut stage, mut rng) = (start_with(volume, true, io_lifetime)?, Rng::new(seed));
    let mut names = Vec::new();
    for number in 0..FILES {
        let file = put(&mut stage, HOSTS[(3 * number / FILES) as usize], &number.to_string())?;
        close(&mut stage, file)?;
        names.extend(number.is_multiple_of(2).then(|| number.to_string()));
    }
    run(&mut stage.world, SECOND * 2)?;
    for _ in 0..DEATHS {
        for _ in 0..rng.below(60) {
            work(&mut stage, &mut rng, &mut names)?;
        }
        die(&mut stage, &mut rng, &mut names).map_err(|violation| Violation {
            what: format!("seed {seed}: {}", violation.what),
            ..violation
        })?;
    }
    stage.audit_volume()
}

fn pick<T: Clone>(rng: &mut Rng, items: &[T]) -> T {
    rng.pick(items).expect("there are some").clone()
}

/// A mount creates, overwrites, extends or rewrites a file, and may sync it and leave it open.
fn work(stage: &mut Cluster, rng: &mut Rng, names: &mut Vec<String>) -> Result<(), Violation> {
    let host = pick(rng, &HOSTS);
    let file = if rng.below(5) == 0 {
        create(stage, host, names)?
    } else {
        open(stage, host, &pick(rng, names))?
    };
    if rng.below(4) == 0 {
        call(&mut stage.world, host, truncate(file))?;
    }
    write(&mut stage.world, file, rng.below(2) * BLOCK_BYTES as u64, &NEW)?;
    if rng.below(3) == 0 {
        call(&mut stage.world, host, fsync(file))?;
    }
    if rng.below(8) > 0 {
        close(stage, file)?;
    }
    let idle = if rng.below(20) == 0 { SECOND * 3 } else { MILLI * 20 };
    run(&mut stage.world, rng.span(MICRO, idle))
}

/// Creates a file that survives a crash.
fn create(stage: &mut Cluster, host: HostId, names: &mut Vec<String>) -> Result<File, Violation> {
    let name = format!("new {}", names.len());
    let file = put(stage, host, &name)?;
    call(&mut stage.world, host, fsync(file))?;
    names.push(name);
    Ok(file)
}

fn truncate(File { ino, .. }: File) -> Op {
    Op::Setattr { ino, handle: None, set: SetAttr { size: Some(0), ..SetAttr::default() } }
}

/// Begins to write the file's first block, with data or by zeroing a part of it.
fn modify(stage: &mut Cluster, rng: &mut Rng, file: File, data: &[u8]) -> u64 {
    let (File { host, ino, handle }, mode) = (file, FallocateMode::PunchHole);
    match rng.below(3) {
        0 => begin(&mut stage.world, host, Op::Fallocate { ino, handle, at: 8, len: 8, mode }),
        _ => overwrite(stage, file, data),
    }
}

/// A mount dies in its writes to some files, the newest among them, and another changes these.
fn die(stage: &mut Cluster, rng: &mut Rng, names: &mut Vec<String>) -> Result<(), Violation> {
    let at = rng.below(3) as usize;
    let (victim, survivor) = (HOSTS[at], HOSTS[(at + 1) % 3]);
    if rng.below(2) == 0 {
        run(&mut stage.world, IDLE)?;
    }
    if rng.below(2) == 0 {
        create(stage, victim, names)?;
    }
    let mut targets =
        [&names[names.len() - 1], &pick(rng, names), &pick(rng, names)].map(String::clone);
    // Often only the first write is in flight at the death.
    targets.rotate_left(rng.below(2) as usize);
    let files: Result<Vec<_>, _> = targets.iter().map(|name| open(stage, victim, name)).collect();
    for file in files? {
        modify(stage, rng, file, &LATE);
    }
    // The leader may die with a declaration unanswered.
    let leader = (rng.below(3) == 0).then(|| stage.leader());
    if let Some(leader) = leader {
        run(&mut stage.world, rng.span(MICRO, MILLI * 10))?;
        stage.world.crash(leader);
    }
    // It dies while it writes a mark, or data.
    let bytes = if rng.below(4) == 0 { &[] } else { &LATE[..1] };
    stage.world.run_until(SECOND * 6, |world| world.disk().is_writing_bytes(victim, bytes))?;
    stage.world.crash(victim);
    let died_at = stage.world.now();
    let mut files = Vec::new();
    for name in &targets {
        let file = open(stage, survivor, name)?;
        read(stage, file)?;
        files.push(file);
    }
    within(stage, died_at, RECOVERY + SECOND * 5)?;
    let mut calls = Vec::new();
    for file in &files {
        calls.extend(
            (rng.below(3) == 0).then(|| begin(&mut stage.world, survivor, truncate(*file))),
        );
        calls.push(modify(stage, rng, *file, &NEW));
    }
    // The victim may have held none of these locks. Then it is evicted only later.
    let retention = if stage.volume.has_marks() { Duration::ZERO } else { LIFETIME };
    let until = died_at.plus(RECOVERY + retention + SECOND * 5);
    for id in calls {
        ends(stage, survivor, id, until.since(stage.world.now()))?;
    }
    files.into_iter().try_for_each(|file| close(stage, file))?;
    let left = until.since(stage.world.now());
    run(&mut stage.world, left)?;
    stage.boot()?;
    stage.await_state(THIRD, MountState::Mounted)
}
