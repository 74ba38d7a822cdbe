//! Programs open, read and close a file all the time, while it and its neighbour are overwritten on
//! their host and on another. A closed file keeps its pages when its lock leaves.
//!
//! # Invariants
//!
//! * A read returns each overwrite that had completed when it began, and no zero.
//! * No call fails.

use super::BUSY;
use super::exact_reads::{file_path, flags, list_and_stat, run_seeds};
use super::files::Files;
use super::hosts::{Boot, Hosts, Thread};
use crate::check::Violation;
use crate::model::kernel::calls::{File, OpenFlags, Process, path};
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::sim::rng::Chance;
use crate::sim::time::MILLI;
use crate::sim::world::World;
use outrider_core::client::op::{OpenAccess, SetAttr, SetTime};
use outrider_core::format::item::Time;
use std::cell::Cell;
use std::rc::Rc;

/// The thread that makes the changes on the readers' host.
const LOCAL_WRITER: u32 = 20;
const READERS: u32 = 4;

/// The file's first bytes after the last overwrite that has completed, as a number.
type Version = Cell<u32>;

/// Runs a few seeds.
pub(in crate::scenario) fn run() -> Result<(), Violation> {
    run_seeds(0..12, world)
}

fn world(seed: u64) -> World {
    let (cluster, _) = Files::make(seed, 1, 0);
    let version = Rc::<Version>::default();
    let mut hosts = Hosts::new(seed, BUSY, move |boot| start(boot, &version));

    let behaviour = &mut hosts.behaviour;
    behaviour.reads_pages = true;
    behaviour.stalls = Chance([20_000, 60_000, 150_000][seed as usize % 3]);
    behaviour.is_mount_slow = seed % 4 == 3;
    behaviour.reloads = Chance(if seed.is_multiple_of(2) { 2_000 } else { 0 });
    hosts.run_on(cluster.mounts(2).build())
}

fn start(boot: &mut Boot, version: &Rc<Version>) {
    let ids = if boot.index == 0 { 1..=READERS + 1 } else { 0..=0 };
    for id in ids {
        let version = Rc::clone(version);
        boot.spawn(id + 10, async move |mut thread| {
            let result = match id {
                0 => overwrite(&mut thread, &version).await,
                1..=READERS => read(&mut thread, &version).await,
                _ => list_and_stat(&mut thread).await,
            };
            thread.log.ok(result);
        });
    }
}

/// Opens the file, and reads it a few times, again and again.
async fn read(thread: &mut Thread, version: &Version) -> Result<(), Failure> {
    while thread.log.goes_on() {
        let file = thread.process.open(&file_path(), flags(OpenAccess::Read)).await?;
        let reads = if file.is_paged() { 1 + thread.rng.below(3) } else { 0 };
        for _ in 0..reads {
            read_once(thread, version, &file).await?;
            thread.pause(5 * MILLI).await;
        }
        thread.process.close(file).await?;
        // The file must often be closed by all readers while it is overwritten.
        thread.pause(600 * MILLI).await;
    }
    Ok(())
}

async fn read_once(thread: &Thread, version: &Version, file: &File) -> Result<(), Failure> {
    let log = &thread.log;
    let least = version.get();
    let bytes = thread.process.read_paged(file, 0, 3 * thread.kernel.page_bytes()).await?;

    log.require(log.epoch(), !bytes.contains(&0), || "a read returns zeros".to_owned());
    if let Some(seen) = bytes.first_chunk() {
        let seen = u32::from_be_bytes(*seen);
        log.require(log.epoch(), seen >= least, || {
            format!("a read returns {seen:x} after {least:x}")
        });
    }
    Ok(())
}

/// Overwrites the file's first bytes on either host, or changes a neighbour.
async fn overwrite(thread: &mut Thread, version: &Version) -> Result<(), Failure> {
    let there = until(|| thread.log.kernel(0)).await;
    let writers = [thread.process.clone(), Process::new(&there, Pid(LOCAL_WRITER))];
    let mut count = 0;
    while thread.log.goes_on() {
        let host = usize::from(thread.rng.below(4) == 0);
        let writer = &writers[host];
        let other = &writers[1 - host];
        let is_own = thread.rng.below(2) == 0;
        let name = if is_own { file_path() } else { path("one/neighbour") };
        count += 1;
        let data = format!("{count:04}").into_bytes();

        let write = async {
            let file =
                writer.open(&name, OpenFlags { create: true, ..flags(OpenAccess::Write) }).await?;
            writer.write_and_raise(&file, 0, &data).await?;
            // Otherwise the kernel would notice the change by itself.
            let mtime = Some(SetTime::To(Time::default()));
            writer.setattr(&name, SetAttr { mtime, ..SetAttr::default() }).await?;
            writer.close(file).await
        };
        other.idle(write).await?;
        if is_own {
            version.set(u32::from_be_bytes(*data.first_chunk().expect("it has four digits")));
        }
        writers[1].idle(thread.pause(100 * MILLI)).await;
    }
    writers[1].exit();
    Ok(())
}
