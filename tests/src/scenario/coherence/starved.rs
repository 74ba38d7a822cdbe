//! A thread gets no processor between a reply and applying it, for longer than any lock waits.
//!
//! Meanwhile another host renames the file or changes its mode: at once, or when the reply's TTL
//! has passed, and before or after the thread runs again.
//!
//! # Invariants
//!
//! * A walk that begins after the change does not find the old name, and sees the new mode.
//! * A listing of the directory, which was opened before, does not fail.

use super::exact_reads::{OTHER_USER, file_path, run_seeds};
use super::files::{Files, NAME, Own};
use super::hosts::{Hosts, Thread};
use crate::check::Violation;
use crate::model::kernel::calls::{Process, path};
use crate::model::kernel::threads::until;
use crate::model::kernel::{Failure, Pid};
use crate::model::name;
use crate::sim::rng::Chance;
use crate::sim::time::{MILLI, SECOND};
use crate::sim::world::World;
use outrider_core::client::op::{OpError, RenameMode};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The threads of the starved thread's host.
const STARVED: u32 = 2;
const WALKER: u32 = 4;

/// Longer than a TTL and the time that a lock allows for.
const LONG: Duration = Duration::from_secs(5);

/// The case of a seed.
#[derive(Debug, Clone, Copy)]
struct Case {
    file: Own,
    /// The late reply is that to a GETATTR, and the change a chmod.
    is_about_mode: bool,
    /// The directory is listed before the walk.
    is_listed: bool,
    starved_for: Duration,
    /// The time from the reply to the change.
    changed_after: Duration,
}

/// Runs each case.
pub(in crate::scenario) fn run() -> Result<(), Violation> {
    run_seeds(0..9, world)
}

fn world(seed: u64) -> World {
    let (cluster, files) = Files::make(seed, 1, 0);
    let (starved_for, changed_after) =
        [(LONG, 100 * MILLI), (2 * LONG, LONG), (LONG, LONG + 100 * MILLI)][seed as usize / 3];
    let (is_about_mode, is_listed) = (seed % 3 == 1, seed % 3 == 2);
    let case = Case { file: files.of("one"), is_about_mode, is_listed, starved_for, changed_after };

    let has_begun = Rc::new(Cell::new(false));
    let mut hosts = Hosts::new(seed, SECOND, move |boot| {
        let index = boot.index;
        let has_begun = Rc::clone(&has_begun);
        boot.spawn(STARVED, async move |thread| {
            let result = match index {
                0 => starve(&thread, case, &has_begun).await,
                _ => change(&thread, case, &has_begun).await,
            };
            thread.log.ok(result);
        });
    });
    hosts.tick = MILLI;
    hosts.behaviour.stalls = Chance::default();
    hosts.behaviour.starves = Chance::ALWAYS;
    hosts.run_on(cluster.mounts(2).build())
}

async fn starve(thread: &Thread, case: Case, has_begun: &Cell<bool>) -> Result<(), Failure> {
    let Thread { process, kernel, .. } = thread;
    let dir = kernel.pin(case.file.dir);
    let file = kernel.pin(case.file.ino);

    // Replies get a full TTL once the lock has been held for a while. That then expires.
    for pause in [SECOND, LONG] {
        process.stat(&file_path()).await?;
        process.idle(kernel.sleep(pause)).await;
    }

    has_begun.set(true);
    process.starve_after_next_reply(case.starved_for);
    if case.is_about_mode {
        process.getattr(&file).await?;
    } else {
        process.lookup_in(&dir, &name(NAME)).await?;
    }
    process.idle(kernel.sleep(3 * LONG)).await;
    Ok(())
}

async fn change(thread: &Thread, case: Case, has_begun: &Cell<bool>) -> Result<(), Failure> {
    let Thread { process, kernel, log, .. } = thread;
    process.idle(until(|| has_begun.get().then_some(()))).await;
    let runs_at = kernel.now().plus(case.starved_for + 50 * MILLI);
    let there = log.kernel(0).expect("it has booted");
    let walker = Process::new(&there, Pid(WALKER)).as_user(OTHER_USER);
    let mut listed = None;
    if case.is_listed {
        // From the second open on, a listing uses the kernel's pages and asks for attributes.
        let dir = there.pin(case.file.dir);
        walker.closedir(walker.opendir(&dir).await?);
        listed = Some(walker.opendir(&dir).await?);
    }
    walker.idle(process.idle(kernel.sleep(case.changed_after))).await;

    if case.is_about_mode {
        process.chmod(&file_path(), 0o600).await?;
    } else {
        process.rename(&file_path(), &path("one/new"), RenameMode::NoReplace).await?;
    }
    process.idle(until(|| (kernel.now() >= runs_at).then_some(()))).await;

    if let Some(mut dir) = listed {
        walker.getdents(&mut dir, usize::MAX).await?;
        walker.closedir(dir);
    }
    if case.is_about_mode {
        let mode = walker.inode_attributes(&there.pin(case.file.ino)).await?.permissions;
        log.require(log.epoch(), mode == 0o600, || format!("the mode is {mode:o} after a chmod"));
    } else {
        let is_gone = walker.stat(&file_path()).await == Err(Failure::Op(OpError::NotFound));
        log.require(log.epoch(), is_gone, || "the old name is found after a rename".to_owned());
    }
    walker.exit();
    Ok(())
}
