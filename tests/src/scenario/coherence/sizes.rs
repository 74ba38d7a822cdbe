//! The size that stat(2) shows beside a truncation on its own host.
//!
//! One thread truncates a file to rising even sizes, and after each call asks for the size through
//! the other host. A second thread there truncates it to a large odd size. So each answer must be
//! odd, or the even size that was just set.

use super::files::Files;
use super::hosts::{Hosts, Thread};
use super::{BUSY, SCENARIO};
use crate::check::Violation;
use crate::model::kernel::calls::{OpenFlags, Process, path};
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::sim::time::MILLI;
use outrider_core::format::Ino;
use std::cell::Cell;
use std::rc::Rc;

const SEEDS: u64 = 4;
const ODD_SIZE: u64 = 1_000_001;
/// The threads: one on the first host, and two on the second.
const RAISER: u32 = 2;
const READER: u32 = 4;
const RESIZER: u32 = 5;

/// The truncations of the second host: whether it is in one, and how many it has begun.
type Resizes = Cell<(bool, u64)>;

/// Runs a few seeds.
pub(in crate::scenario) fn first_seeds() -> Result<(), Violation> {
    (0..SEEDS).try_for_each(|seed| {
        let (cluster, files) = Files::make(seed, 1, 0);
        let (ino, resizes) = (files.of("one").ino, Rc::<Resizes>::default());
        let hosts = Hosts::new(seed, BUSY, move |boot| {
            let resizes = Rc::clone(&resizes);
            match boot.index {
                0 => boot.spawn(RAISER, async move |thread| {
                    raise(thread, ino, &resizes).await.expect("nothing fails");
                }),
                _ => boot.spawn(RESIZER, async move |thread| {
                    resize(thread, &resizes).await.expect("nothing fails");
                }),
            }
        });
        SCENARIO.run(&mut hosts.run_on(cluster.mounts(2).build())).violation.map_or(Ok(()), Err)
    })
}

async fn raise(mut thread: Thread, ino: Ino, resizes: &Resizes) -> Result<(), Failure> {
    let file = thread.process.open(&path("one/file"), OpenFlags::default()).await?;
    let (there, log) = (until(|| thread.log.kernel(1)).await, Rc::clone(&thread.log));
    let (reader, pin) = (Process::new(&there, Pid(READER)), there.pin(ino));
    for size in (2..).step_by(2).take_while(|_| log.goes_on()) {
        reader.idle(thread.process.ftruncate(&file, size)).await?;
        reader.idle(thread.pause(MILLI)).await;
        let (was_resizing, begun) = resizes.get();
        let seen = thread.process.idle(reader.getattr(&pin)).await?.size;
        // The mount cannot hold a reply for a truncation that begins after it is written.
        let is_known = was_resizing || resizes.get().1 == begun;
        if is_known && ![size, ODD_SIZE].contains(&seen) {
            log.fail(format!("stat shows {seen} after a truncation to {size}"));
        }
    }
    reader.exit();
    Ok(())
}

async fn resize(mut thread: Thread, resizes: &Resizes) -> Result<(), Failure> {
    let file = thread.process.open(&path("one/file"), OpenFlags::default()).await?;
    while thread.log.goes_on() {
        resizes.update(|(_, begun)| (true, begun + 1));
        thread.process.ftruncate(&file, ODD_SIZE).await?;
        resizes.update(|(_, begun)| (false, begun));
        thread.pause(2 * MILLI).await;
    }
    Ok(())
}
