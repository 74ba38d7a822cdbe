//! Releasing marked files, oldest mark first, to keep the volume between its watermarks.
//!
//! # Invariants
//!
//! * Only the version that a mark names is released, and only while the volume owns the archive,
//!   its chain of catalogs is complete, and the file has just passed its [proof](crate::proof).
//! * No pinned file is released, unless its owner's pins exceed their limit. One that is pinned
//!   during its release is staged again at once.
//! * Space that only snapshots hold counts as free: no further release would bring it back.
//! * All of that is read from the volume and the target, so a deposed agent may still release.

mod pins;
mod requests;

pub(crate) use pins::{PIN_DEPTH_MAX, PIN_NAMES_MAX, Review};
pub(crate) use requests::{PINNED_BYTES, Requests};

use crate::context::Context;
use crate::doubt;
use crate::error::{Error, Result, unless_stale};
use crate::mutant::mutant;
use crate::objects;
use crate::owner::Owner;
use crate::parallel::{self, lock};
use crate::record::{Attributes, Mark, RELEASABLE, Record, move_mark};
use crate::stage::stage_whole;
use crate::state::State;
use crate::volume::{BLOCK, Ino, Stat, Volume};
use rustix::io::Errno;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// A pass goes on after this many files whose copies the target does not deliver.
const UNDELIVERED_MAX: usize = 16;
/// How long the usage may take to show a release of shared blocks, which the leader counts later.
const USAGE_LAG_MS: u64 = 5000;

const PINNED: &str = "it is pinned; run outrider archive unpin";
const IN_DOUBT: &str =
    "its copy is bad, or differs from it; root can see more in outrider archive status";
const IN_PROGRESS: &str = "another thread is releasing it";

/// Releases what the watermarks ask for, as far as files are marked. Returns the bytes released.
pub(crate) fn release(cx: &Context<'_>, now_ms: u64) -> Result<u64> {
    let (space, policy) = (cx.volume.space()?, &cx.policy);
    cx.room.store(space.percent(policy.high).saturating_sub(space.used), Ordering::Relaxed);
    lock(&cx.in_use).retain(|_, used_ms| now_ms < used_ms.saturating_add(policy.min_resident_ms));
    let held = cx.volume.held_bytes()?;
    let used = space.used.saturating_sub(held.unwrap_or(0));
    if is_outdated(cx, now_ms, used) {
        return Ok(0);
    }
    let mut wanted = used.saturating_sub(space.percent(policy.low));
    let is_starved = cx.is_starved.swap(false, Ordering::Relaxed);
    if is_starved {
        wanted = wanted.max((policy.window_bytes * 2).saturating_sub(held.unwrap_or(0)));
    }
    let is_high = used >= space.percent(policy.high) || is_starved;
    let is_pressed = wanted > 0 && (is_high || cx.is_pressed.load(Ordering::Relaxed));
    cx.is_pressed.store(is_pressed, Ordering::Relaxed);
    if !is_pressed || !may_release(cx)? {
        return Ok(0);
    }
    let (freed, mut after) = (AtomicU64::new(0), (0, 0));
    let undelivered = Mutex::new(Vec::new());
    let has_enough = || freed.load(Ordering::Relaxed) >= wanted;
    while !has_enough() && !cx.is_stopping.load(Ordering::Relaxed) {
        let mut entries = cx.volume.index(RELEASABLE, after)?;
        entries.retain(|(time_ms, _)| *time_ms < pins::PARKED);
        let Some(last) = entries.last() else { break };
        after = *last;
        parallel::map(policy.threads, &entries, |(time_ms, ino)| {
            if has_enough() {
                return Ok(());
            }
            match unless_stale(release_file(cx, now_ms, (*time_ms, *ino), &freed, wanted)) {
                Err(error @ Error::Store(_)) if lock(&undelivered).len() < UNDELIVERED_MAX => {
                    cx.store.check_readable().map(|()| lock(&undelivered).push(error))
                }
                Err(error @ Error::Store(_)) => Err(error),
                Err(error) if !error.is(Errno::BUSY) && !error.is_leased() => {
                    blame(cx, now_ms, *ino, error)
                }
                Ok(_) | Err(_) => Ok(()),
            }
        })?;
    }
    // Pins may put the low watermark out of reach.
    if has_enough() || !is_high && cx.report().pinned_bytes > 0 {
        cx.is_pressed.store(false, Ordering::Relaxed);
    }
    // Freed blocks are usable only when that is durable.
    cx.volume.sync()?;
    let freed = freed.into_inner();
    if held.is_some() && freed > 0 {
        // The releases themselves take some space.
        *lock(&cx.expected_usage) = Some((used.saturating_sub(freed - freed / 8), None));
    }
    lock(&undelivered).pop().map_or(Ok(freed), Err)
}

/// Whether this usage may still include what the last pass has released.
fn is_outdated(cx: &Context<'_>, now_ms: u64, used: u64) -> bool {
    let mut expected = lock(&cx.expected_usage);
    expected.take_if(|(usage, since_ms)| {
        used <= *usage || now_ms.abs_diff(*since_ms.get_or_insert(now_ms)) >= USAGE_LAG_MS
    });
    expected.is_some()
}

/// Reports an error as a file's problem. The fault is the file's only if the mount works.
fn blame(cx: &Context<'_>, now_ms: u64, ino: Ino, error: Error) -> Result<()> {
    if error == Error::Deposed {
        return Err(error);
    }
    cx.volume.sync().map(|()| cx.add_problem(now_ms, ino, &error))
}

fn is_in_use(cx: &Context<'_>, now_ms: u64, ino: Ino) -> bool {
    let used_ms = lock(&cx.in_use).get(&ino).copied();
    used_ms.is_some_and(|used_ms| now_ms < used_ms.saturating_add(cx.policy.min_resident_ms))
}

fn may_release(cx: &Context<'_>) -> Result<bool> {
    if cx.report().is_target_unwritable() {
        return Ok(false);
    }
    let state = State::read(cx.volume)?;
    let (Some(head), Some(base)) = (state.head, state.base) else { return Ok(false) };
    for name in [head.object(), base.object()] {
        cx.store
            .size(&name)?
            .ok_or_else(|| cx.store.bad_catalogs().note(objects::missing(cx.store, &name)))?;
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
    if is_in_use(cx, now_ms, ino) {
        return Ok(());
    }
    let marks = Attributes::list(volume, ino)?.marks;
    let Some(mark) = marks.into_iter().find(|mark| mark.time_ms == time_ms) else { return Ok(()) };
    let stat = volume.stat(ino)?;
    let Some(record) = releasable(volume, ino, &stat, mark)? else {
        return volume.remove_xattr(ino, &mark.attribute());
    };
    // This pass meets the file again, after all that were used earlier.
    let read_ms = u64::try_from(stat.atime.0).unwrap_or(0).saturating_mul(1000);
    let read_ms = read_ms.min(cx.wall_ms(now_ms));
    if read_ms > time_ms {
        return move_mark(volume, ino, mark, read_ms);
    }
    // Counted early, so that the other threads do not begin more files than are needed.
    let bytes = stat.online_blocks * BLOCK;
    let count = |freed: u64| (freed < wanted).then_some(freed + bytes);
    if freed.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_err() {
        return Ok(());
    }
    let result = release_unless_pinned(cx, ino, &stat, mark, record);
    if result != Ok(None) {
        freed.fetch_sub(bytes, Ordering::Relaxed);
    }
    result.map(drop)
}

/// The record of the marked version, if the file has that, and has something to release.
fn releasable(volume: &dyn Volume, ino: Ino, stat: &Stat, mark: Mark) -> Result<Option<Record>> {
    // No catalog keeps a file that has lost its names.
    match stat.version == mark.version && stat.nlink > 0 && stat.online_blocks > 0 {
        true => Record::read(volume, ino, mark.version),
        false => Ok(None),
    }
}

/// Releases a file that is [releasable], or returns why it stays. A pinned file's mark is parked.
fn release_unless_pinned(
    cx: &Context<'_>,
    ino: Ino,
    stat: &Stat,
    mark: Mark,
    record: Record,
) -> Result<Option<&'static str>> {
    // Two proofs would keep the file open for each other.
    if !lock(&cx.releasing).insert(ino) {
        return Ok(Some(IN_PROGRESS));
    }
    let result = release_alone(cx, ino, stat, mark, record);
    lock(&cx.releasing).remove(&ino);
    result
}

fn release_alone(
    cx: &Context<'_>,
    ino: Ino,
    stat: &Stat,
    mark: Mark,
    record: Record,
) -> Result<Option<&'static str>> {
    let volume = cx.volume;
    if pins::is_pinned(volume, ino, stat.uid)? {
        return move_mark(volume, ino, mark, mark.time_ms | pins::PARKED).map(|()| Some(PINNED));
    }
    // Otherwise each pass would read a file that is in use.
    volume.check_release(ino, mark.version)?;
    if !is_safe(cx, ino, &record)? {
        return Ok(Some(IN_DOUBT));
    }
    volume.release(ino, mark.version)?;
    mutant!(LatePinIgnored => return end_release(cx, ino, stat, mark).map(|()| None));
    // The command that has set such a pin may have found the file online.
    if pins::is_pinned(volume, ino, stat.uid)? {
        return stage_whole(cx, ino, record).map(|()| Some(PINNED));
    }
    end_release(cx, ino, stat, mark).map(|()| None)
}

fn end_release(cx: &Context<'_>, ino: Ino, stat: &Stat, mark: Mark) -> Result<()> {
    let mut report = cx.report();
    report.counters.released_files += 1;
    report.counters.released_bytes += stat.online_blocks * BLOCK;
    drop(report);
    cx.volume.remove_xattr(ino, &mark.attribute())
}

/// Whether the volume's own archive has the file's online data.
fn is_safe(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<bool> {
    Ok(doubt::allows_release(cx, ino, record)?
        && Owner::expect(Owner::read(cx.store), &cx.volume.identity()).map(|()| true)?)
}
