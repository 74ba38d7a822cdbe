//! Releasing marked files, oldest mark first, to keep the volume between its watermarks.
//!
//! # Invariants
//!
//! * Only the version that a mark names is released, and only while the volume owns the archive,
//!   its chain of catalogs is complete, and each object of the copy exists with its size.
//! * All of that is read from the volume and the target, so a deposed agent may still release.

use crate::context::Context;
use crate::copy;
use crate::error::{Error, Result, unless_stale};
use crate::objects;
use crate::parallel::{self, lock};
use crate::record::{Attributes, RELEASABLE, Record};
use crate::state::State;
use crate::volume::{BLOCK, Ino};
use rustix::io::Errno;
use std::sync::atomic::{AtomicU64, Ordering};

/// Releases what the watermarks ask for, as far as files are marked. Returns the bytes released.
pub(crate) fn release(cx: &Context<'_>, now_ms: u64) -> Result<u64> {
    let (space, policy) = (cx.volume.space()?, &cx.policy);
    let mut wanted = space.used.saturating_sub(space.percent(policy.low));
    let is_starved = cx.is_starved.swap(false, Ordering::Relaxed);
    if is_starved {
        wanted = wanted.max(policy.window_bytes * 2);
    }
    let is_high = space.used >= space.percent(policy.high) || is_starved;
    let is_pressed = wanted > 0 && (is_high || cx.is_pressed.load(Ordering::Relaxed));
    cx.is_pressed.store(is_pressed, Ordering::Relaxed);
    if !is_pressed || !may_release(cx)? {
        return Ok(0);
    }
    let (freed, mut after) = (AtomicU64::new(0), (0, 0));
    let has_enough = || freed.load(Ordering::Relaxed) >= wanted;
    while !has_enough() && !cx.is_stopping.load(Ordering::Relaxed) {
        let entries = cx.volume.index(RELEASABLE, after)?;
        let Some(last) = entries.last() else { break };
        after = *last;
        parallel::map(policy.threads, &entries, |(time_ms, ino)| {
            if has_enough() {
                return Ok(());
            }
            let attempt = || release_file(cx, now_ms, (*time_ms, *ino), &freed, wanted);
            match unless_stale(cx.own_changes.during(*ino, attempt)) {
                Err(error @ (Error::Store(_) | Error::Deposed)) => Err(error),
                Err(error) if !error.is(Errno::BUSY) => {
                    // The fault is the file's only if the mount works.
                    cx.volume.sync().map(|()| cx.report().add_problem(now_ms, *ino, &error))
                }
                Ok(_) | Err(_) => Ok(()),
            }
        })?;
    }
    if has_enough() {
        cx.is_pressed.store(false, Ordering::Relaxed);
    }
    // Freed blocks are usable only when that is durable.
    cx.volume.sync().map(|()| freed.load(Ordering::Relaxed))
}

fn may_release(cx: &Context<'_>) -> Result<bool> {
    if cx.report().is_target_unwritable() {
        return Ok(false);
    }
    let state = State::read(cx.volume)?;
    let (Some(head), Some(base)) = (state.head, state.base) else { return Ok(false) };
    for name in [head.object(), base.object()] {
        cx.store.size(&name)?.ok_or_else(|| objects::missing(cx.store, &name))?;
    }
    state.owns(cx.volume, cx.store)
}

fn release_file(
    cx: &Context<'_>,
    now_ms: u64,
    (time_ms, ino): (u64, Ino),
    freed: &AtomicU64,
    wanted: u64,
) -> Result<()> {
    let volume = cx.volume;
    let used_ms = lock(&cx.in_use).get(&ino).copied();
    if used_ms.is_some_and(|used_ms| now_ms < used_ms.saturating_add(cx.policy.min_resident_ms)) {
        return Ok(());
    }
    let marks = Attributes::list(volume, ino)?.marks;
    let Some(mark) = marks.into_iter().find(|mark| mark.time_ms == time_ms) else { return Ok(()) };
    let stat = volume.stat(ino)?;
    // No catalog keeps a file that has lost its names.
    if stat.version == mark.version
        && stat.nlink > 0
        && stat.online_blocks > 0
        && let Some(record) = Record::read(volume, ino, mark.version)?
    {
        // Counted early, so that the other threads do not begin more files than are needed.
        let bytes = stat.online_blocks * BLOCK;
        let count = |freed: u64| (freed < wanted).then_some(freed + bytes);
        if freed.fetch_update(Ordering::Relaxed, Ordering::Relaxed, count).is_err() {
            return Ok(());
        }
        check_objects(cx, ino, &record)
            .and_then(|()| volume.release(ino, mark.version))
            .inspect_err(|_| {
                freed.fetch_sub(bytes, Ordering::Relaxed);
            })?;
        let counters = &mut cx.report().counters;
        counters.released_files += 1;
        counters.released_bytes += bytes;
    }
    volume.remove_xattr(ino, &mark.attribute())
}

/// Makes sure that all objects of a copy exist, and rewrites those that do not.
fn check_objects(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<()> {
    let windows = match objects::windows(cx.store, record) {
        Err(error @ Error::Object { .. }) => copy::rewrite_list(cx, ino, record)?.ok_or(error)?,
        windows => windows?,
    };
    for window in &windows {
        let name = record.id.object(window.start());
        if cx.store.size(&name)? != Some(window.bytes()) {
            let error = objects::missing(cx.store, &name);
            if error.is_transient() || !copy::rewrite_window(cx, ino, record, window)? {
                return Err(error);
            }
            crate::report::log(&format!("inode {ino}: object {name} was missing; wrote it again"));
        }
    }
    Ok(())
}
