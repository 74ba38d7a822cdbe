//! Bad objects: how they are found, recorded in the volume, and replaced.
//!
//! The records serve `status`, `sync` and the repair. The safety of a release rests on its
//! [`proof`] alone.
//!
//! # Invariants
//!
//! * A file whose copy is bad is entered in the index [`BAD`](crate::record::BAD), whether it is
//!   online or not. If it is online, the agent's retries then [`mend`] the copy.
//! * The entry goes with its record, or when the agent has found the whole copy good. Another
//!   command may have read a replica of the target.
//! * A bad catalog of the volume's chain stays recorded until a later sweep has ended.

use crate::content::{rewrite_list, rewrite_window};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::mutant::mutant;
use crate::names::Serial;
use crate::objects;
use crate::parallel::{self, lock};
use crate::proof;
use crate::record::{Attributes, Record, bad_attribute, retry_attribute};
use crate::report::log;
use crate::state::{self, BAD_CATALOG, SWEEP_REQUEST, State};
use crate::store::{Origin, Store};
use crate::volume::{Ino, Volume};
use indicatif::ProgressBar;
use rustix::io::Errno;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A missing, corrupt or unreadable object.
pub(crate) struct Fault {
    pub(crate) object: String,
    pub(crate) problem: String,
    pub(crate) is_rewritten: bool,
}

/// Records the bad catalogs of the volume's chain that this process has met, and asks for a sweep.
pub(crate) fn record_catalogs(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    let met = store.bad_catalogs().met();
    if met.is_empty() {
        return Ok(());
    }
    let state = State::read(volume)?;
    let chain = state.first().zip(state.head);
    let bad = met.keys().rfind(|it| chain.is_some_and(|(first, head)| (first..=head).contains(it)));
    mutant!(BadCatalogUnrecorded => let bad = None);
    if let Some(name) = bad
        && bad_catalog(volume, &state)?.is_none_or(|(known, _)| known < *name)
    {
        let request = state::barrier(volume)?.max(state.swept + 1);
        state::write(volume, SWEEP_REQUEST, &request)?;
        state::write(volume, BAD_CATALOG, &(name, request))?;
        volume.sync()?;
    }
    met.into_keys().for_each(|name| store.bad_catalogs().forget(name));
    Ok(())
}

/// A bad catalog that the chain still has, and the request for the sweep that replaces it.
pub(crate) fn bad_catalog(volume: &dyn Volume, state: &State) -> Result<Option<(Serial, u64)>> {
    let recorded: Option<(Serial, u64)> = state::read(volume, BAD_CATALOG)?;
    Ok(recorded.filter(|(name, _)| state.first().is_some_and(|first| first <= *name)))
}

/// Records that the copy of a version is bad, and has the agent mend it if the file is online.
pub(crate) fn mark(volume: &dyn Volume, ino: Ino, version: u64) -> Result<()> {
    let attempt = || {
        let (stat, found) = (volume.stat(ino)?, Attributes::list(volume, ino)?);
        if !found.bad.contains(&version) {
            volume.create_xattr(ino, &bad_attribute(version), &[])?;
        }
        if (stat.version, stat.offline_blocks) == (version, 0) && found.retries.is_empty() {
            volume.create_xattr(ino, &retry_attribute(0), &[])?;
        }
        Ok(())
    };
    unless_stale(attempt()).map(drop)
}

/// Records that a file's offline data has no good copy, if it has any.
pub(crate) fn mark_offline(volume: &dyn Volume, ino: Ino) -> Result<()> {
    let stat = unless_stale(volume.stat(ino))?.filter(|stat| stat.offline_blocks > 0);
    stat.map_or(Ok(()), |stat| mark(volume, ino, stat.version))
}

/// Has the agent read a copy again, if that is recorded as bad.
pub(crate) fn ask_to_recheck(volume: &dyn Volume, ino: Ino, found: &Attributes) -> Result<()> {
    match found.bad.is_empty() {
        true => Ok(()),
        false => volume.create_xattr(ino, &retry_attribute(0), &[]).map(drop),
    }
}

/// Reads a whole copy, and returns its faults. It marks the file for those that it has not
/// rewritten.
pub(crate) fn inspect(
    cx: &Context<'_>,
    (ino, record): (Ino, &Record),
    may_rewrite: bool,
    progress: &ProgressBar,
) -> Result<Vec<Fault>> {
    let (faults, mut windows) = (Mutex::new(Vec::new()), Vec::new());
    let handle = |error: Error, rewrite: &mut dyn FnMut() -> Result<bool>| {
        let Error::Object { name, mut problem } = error else { return Err(error) };
        let rewritten = if may_rewrite { rewrite() } else { Ok(false) };
        let is_rewritten = rewritten == Ok(true);
        let marked = if is_rewritten { Ok(()) } else { mark(cx.volume, ino, record.version) };
        match rewritten {
            Err(Error::Store(cause)) => {
                cx.store.check_readable()?;
                problem = format!("{problem}; cannot rewrite it: {cause}");
            }
            result => drop(result?),
        }
        match marked {
            Err(error) if error.is_transient() || error.is(Errno::ROFS) => {
                problem = format!("{problem}; cannot record that: {error}");
            }
            result => result?,
        }
        lock(&faults).push(Fault { object: name, problem, is_rewritten });
        Ok(())
    };
    let list = || objects::windows(cx.store, record);
    match with_backoff(cx, &record.id.object("list"), list) {
        Ok(found) => windows = found,
        Err(error) => handle(error, &mut || {
            Ok(rewrite_list(cx, ino, record)?.map(|found| windows = found).is_some())
        })?,
    }
    parallel::map(cx.policy.threads, &windows, |window| {
        let get = || objects::window_data(cx.store, record, window, Origin::Device).map(drop);
        let name = record.id.object(window.start());
        progress.inc(window.bytes());
        with_backoff(cx, &name, || cx.transfers.with_permit(get))
            .or_else(|error| handle(error, &mut || rewrite_window(cx, ino, record, window)))
    })?;
    Ok(std::mem::take(&mut *lock(&faults)))
}

/// Repeats a read for two minutes while the target fails it, but delivers its owner. A lasting
/// internal error is then the object's fault. Throttling and timeouts never are.
fn with_backoff<T>(cx: &Context<'_>, name: &str, read: impl Fn() -> Result<T>) -> Result<T> {
    for seconds in [1, 2, 4, 8, 15, 30, 60] {
        let cause = match read() {
            Err(Error::Store(cause)) => cause,
            result => return result,
        };
        cx.store.check_readable()?;
        if seconds > 8 && cause.contains("500 Internal Server Error") {
            return Err(objects::unreadable(name, &cause));
        }
        if cx.is_stopping.load(Ordering::Relaxed) {
            return Err(Error::Deposed);
        }
        cx.store.pause(Duration::from_secs(seconds));
    }
    read()
}

/// Rewrites the bad objects of a copy, and ends the doubt. Only an outage gives a transient error,
/// so a target that refuses this file's requests holds up no other.
pub(crate) fn mend(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<()> {
    let attempt = || {
        let faults = inspect(cx, (ino, record), true, &ProgressBar::hidden())?;
        for Fault { object, problem, is_rewritten } in faults {
            if !is_rewritten {
                return Err(Error::Object { name: object, problem });
            }
            log(&format!("inode {ino}: object {object}: {problem}; wrote it again"));
        }
        proof::prove(cx, ino, record)
    };
    match attempt() {
        Err(Error::Store(cause)) => {
            cx.store.check_readable()?;
            return Err(Error::Refused(format!("its copy cannot be read now: {cause}")));
        }
        result => result?,
    }
    cx.report().problems.retain(|old| old.ino != ino);
    let found = Attributes::list(cx.volume, ino)?;
    if cx.volume.stat(ino)?.version == record.version {
        found.remove_retries(cx.volume, ino)?;
    }
    let mut ended = found.bad.iter().filter(|bad| **bad <= record.version);
    ended.try_for_each(|bad| cx.volume.remove_xattr(ino, &bad_attribute(*bad)))
}

/// Whether a file has passed its [`proof`], if necessary after its copy was mended.
pub(crate) fn allows_release(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<bool> {
    let mark = || mark(cx.volume, ino, record.version);
    // It is left to the retries, lest each pass read it. It had none if it was marked offline.
    if Attributes::list(cx.volume, ino)?.bad.contains(&record.version) {
        return mark().map(|()| false);
    }
    mutant!(ReleaseUnread => return Ok(true));
    match proof::prove(cx, ino, record) {
        Err(Error::Object { .. }) => mark().and_then(|()| mend(cx, ino, record))?,
        Err(error) if matches!(error, Error::Refused(_)) || error.is(Errno::IO) => {
            return mark().and(Err(error));
        }
        result => result?,
    }
    Ok(true)
}
