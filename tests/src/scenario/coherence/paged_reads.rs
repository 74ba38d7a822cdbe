//! Programs read a file through the page cache, while it is changed on their host and on another.
//!
//! The threads of the first host stall wherever Linux can. Some read, one faults pages in, and one
//! lists the directory. A thread of the second host makes the changes, through either kernel.
//!
//! # Invariants
//!
//! * The file never holds a zero, so no read returns one.
//! * A read returns each overwrite that had completed when it began. So it does each append, if
//!   only the other host makes them.
//! * No read fails, except beside a truncation: if the mount cannot reach its own files, or if
//!   another change follows at once.

use super::files::Files;
use super::hosts::{Boot, Hosts, Log, Thread};
use super::{BUSY, SCENARIO};
use crate::check::Violation;
use crate::model::kernel::calls::{File, OpenFlags, Path, Process, path};
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::sim::rng::Chance;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::op::{OpError, OpenAccess, SetAttr, SetTime};
use outrider_core::format::item::Time;
use std::cell::Cell;
use std::rc::Rc;

/// The thread that makes the changes on the readers' host.
const LOCAL_WRITER: u32 = 20;
const READERS: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Changes {
    RemoteAppends,
    Sizes { reaches_own_files: bool },
    Contents,
}

/// What the threads share.
struct Shared {
    changes: Changes,
    /// No change follows a truncation for a second.
    rests_after_cuts: bool,
    /// A second thread appends on the readers' host meanwhile.
    has_second_writer: bool,
    /// The file's size after the last change that has completed, without that thread's bytes.
    size: Cell<u64>,
    /// Its first bytes then, as a number without a zero byte.
    version: Cell<u32>,
}

fn file_path() -> Path {
    path("one/file")
}

pub(in crate::scenario) fn followed() -> Result<(), Violation> {
    run(0..12, Changes::RemoteAppends)
}

pub(in crate::scenario) fn resized(reaches_own_files: bool) -> Result<(), Violation> {
    run(0..if reaches_own_files { 24 } else { 12 }, Changes::Sizes { reaches_own_files })
}

pub(in crate::scenario) fn reopened() -> Result<(), Violation> {
    run(0..12, Changes::Contents)
}

fn run(seeds: std::ops::Range<u64>, changes: Changes) -> Result<(), Violation> {
    seeds.into_iter().try_for_each(|seed| {
        let (cluster, _) = Files::make(seed, 1, 0);
        let rests_after_cuts = seed % 5 == 4;
        let has_second_writer = seed % 5 < 2 && matches!(changes, Changes::Sizes { .. });
        let shared = Rc::new(Shared {
            changes,
            rests_after_cuts,
            has_second_writer,
            size: Cell::new(0),
            version: Cell::new(0),
        });
        let mut hosts = Hosts::new(seed, BUSY, move |boot| start(boot, &shared));
        let behaviour = &mut hosts.behaviour;
        behaviour.reads_pages = true;
        behaviour.reaches_own_files = changes != Changes::Sizes { reaches_own_files: false };
        behaviour.stalls = Chance([20_000, 60_000, 150_000][seed as usize % 3]);
        behaviour.is_mount_slow = seed % 4 == 3;
        behaviour.reloads = Chance(if seed % 2 == 0 { 2_000 } else { 0 });

        let violation = SCENARIO.run(&mut hosts.run_on(cluster.mounts(2).build())).violation;
        violation.map_or(Ok(()), |mut found| {
            found.what += &format!(" in seed {seed}");
            Err(found)
        })
    })
}

fn start(boot: &mut Boot, shared: &Rc<Shared>) {
    let ids =
        if boot.index == 0 { 1..=READERS + 1 + u32::from(shared.has_second_writer) } else { 0..=0 };
    for id in ids {
        let shared = Rc::clone(shared);
        boot.spawn(id + 10, async move |mut thread| {
            let result = match id {
                0 if shared.changes == Changes::Contents => overwrite(&mut thread, &shared).await,
                0 => resize(&mut thread, &shared).await,
                1..=READERS => read(&mut thread, &shared).await,
                _ if id == READERS + 1 => look(&mut thread).await,
                _ => append(&mut thread).await,
            };
            thread.log.ok(result);
        });
    }
}

fn flags(access: OpenAccess) -> OpenFlags {
    OpenFlags { access: Some(access), append: access == OpenAccess::Append, ..OpenFlags::default() }
}

/// Opens the file, and reads it for a while, again and again.
async fn read(thread: &mut Thread, shared: &Shared) -> Result<(), Failure> {
    while thread.log.goes_on() {
        let file = thread.process.open(&file_path(), flags(OpenAccess::Read)).await?;
        let most = if shared.changes == Changes::Contents { 3 } else { 400 };
        let reads = if file.is_paged() { 1 + thread.rng.below(most) } else { 0 };
        for _ in 0..reads {
            if thread.log.goes_on() {
                read_once(thread, shared, &file).await?;
            }
        }
        thread.process.close(file).await?;
        thread
            .pause(if shared.changes == Changes::Contents { 200 * MILLI } else { 20 * MILLI })
            .await;
    }
    Ok(())
}

async fn read_once(thread: &mut Thread, shared: &Shared, file: &File) -> Result<(), Failure> {
    let (size, version) = (shared.size.get(), shared.version.get());
    let at = match shared.changes {
        Changes::RemoteAppends | Changes::Sizes { .. } => {
            size.saturating_sub(thread.rng.below(2 * thread.kernel.page_bytes()))
        }
        Changes::Contents => 0,
    };
    let is_fault = thread.rng.below(8) == 0;
    let read = match is_fault {
        true => thread.process.fault(file, at).await.map(|()| Vec::new()),
        false => thread.process.read_paged(file, at, 3 * thread.kernel.page_bytes()).await,
    };
    let may_be_refused = match shared.changes {
        Changes::Sizes { reaches_own_files } => !(reaches_own_files && shared.rests_after_cuts),
        Changes::RemoteAppends | Changes::Contents => false,
    };
    let bytes = match read {
        Err(Failure::Op(OpError::Interrupted)) if may_be_refused => Vec::new(),
        read => read?,
    };

    check(&thread.log, !bytes.contains(&0), || format!("a read at {at} returns zeros"));
    if shared.changes == Changes::RemoteAppends && !is_fault {
        let end = at + bytes.len() as u64;
        check(&thread.log, end >= size, || format!("a read ends at {end} of {size} bytes"));
    }
    if let Some(seen) = bytes.first_chunk().filter(|_| shared.changes == Changes::Contents) {
        let seen = u32::from_be_bytes(*seen);
        check(&thread.log, seen >= version, || {
            format!("a read returns {seen:x} after {version:x}")
        });
    }
    match thread.rng.below(3) {
        // It computes, which `/proc` does not show.
        0 => thread.kernel.sleep(thread.rng.span(MILLI, 5 * MILLI)).await,
        1 => thread.pause(5 * MILLI).await,
        _ => thread.kernel.sleep(MILLI / 4).await,
    }
    Ok(())
}

fn check(log: &Log, holds: bool, what: impl FnOnce() -> String) {
    log.require(log.epoch(), holds, what);
}

/// Gets the file's attributes in other ways.
async fn look(thread: &mut Thread) -> Result<(), Failure> {
    while thread.log.goes_on() {
        match thread.rng.below(2) {
            0 => thread.process.stat(&file_path()).await?,
            _ => thread.process.list(&path("one")).await?,
        }
        thread.pause(100 * MILLI).await;
    }
    Ok(())
}

/// Appends a few bytes now and then. It closes the file, so that it can come to rest.
async fn append(thread: &mut Thread) -> Result<(), Failure> {
    while thread.log.goes_on() {
        let file = thread.process.open(&file_path(), flags(OpenAccess::Append)).await?;
        for _ in 0..thread.rng.below(8) {
            thread.process.write_and_raise(&file, 0, b"local").await?;
            thread.pause(20 * MILLI).await;
        }
        thread.process.close(file).await?;
        thread.pause(400 * MILLI).await;
    }
    Ok(())
}

/// The thread's own process, and one on the readers' host.
async fn writers(thread: &Thread) -> [Process; 2] {
    let there = until(|| thread.log.kernel(0)).await;
    [thread.process.clone(), Process::new(&there, Pid(LOCAL_WRITER))]
}

/// Appends and truncates, on either host. A writer keeps the file open for a few changes.
async fn resize(thread: &mut Thread, shared: &Shared) -> Result<(), Failure> {
    let writers = writers(thread).await;
    let page_bytes = writers[1].kernel().page_bytes();
    while thread.log.goes_on() {
        let mut files = Vec::new();
        for (writer, other) in writers.iter().zip(writers.iter().rev()) {
            files.push(other.idle(writer.open(&file_path(), flags(OpenAccess::Append))).await?);
        }
        for _ in 0..thread.rng.below(12) {
            let is_remote_only = shared.changes == Changes::RemoteAppends;
            let host = if is_remote_only { 0 } else { thread.rng.below(2) as usize };
            let (writer, file, other) = (&writers[host], &files[host], &writers[1 - host]);
            let size = shared.size.get();
            // An unprivileged mount cannot keep a truncation from defeating a short read.
            let may_cut = host == 0 || shared.changes == Changes::Sizes { reaches_own_files: true };
            let size = if may_cut && !is_remote_only && thread.rng.chance(Chance(300_000)) {
                let size = size.saturating_sub(thread.rng.below(page_bytes));
                other.idle(writer.ftruncate(file, size)).await.map(|()| size)?
            } else {
                let data = vec![b'x'; 1 + thread.rng.below(page_bytes.min(8192) / 2) as usize];
                other.idle(writer.write_and_raise(file, 0, &data)).await?;
                size + data.len() as u64
            };
            if size < shared.size.replace(size) && shared.rests_after_cuts {
                writers[1].idle(thread.process.idle(thread.kernel.sleep(SECOND))).await;
            }
            writers[1].idle(thread.pause(10 * MILLI)).await;
        }
        for (host, file) in files.into_iter().enumerate() {
            writers[1 - host].idle(writers[host].close(file)).await?;
        }
        writers[1].idle(thread.pause(300 * MILLI)).await;
    }
    writers[1].exit();
    Ok(())
}

/// Overwrites the file's first bytes on either host, or changes a neighbour.
async fn overwrite(thread: &mut Thread, shared: &Shared) -> Result<(), Failure> {
    let writers = writers(thread).await;
    let mut count = 0;
    while thread.log.goes_on() {
        let host = usize::from(thread.rng.below(4) == 0);
        let (writer, other) = (&writers[host], &writers[1 - host]);
        let is_own = thread.rng.below(3) == 0;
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
            shared
                .version
                .set(u32::from_be_bytes(*data.first_chunk().expect("it has four digits")));
        }
        writers[1].idle(thread.pause(100 * MILLI)).await;
    }
    writers[1].exit();
    Ok(())
}
